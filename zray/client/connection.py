"""The client shell: sockets and threads around one session.

What    Client connects a driver or worker to its node. The thread that waits in get reads the
        inbox itself (handing each reply from one Python thread to another costs more than the
        network); a background thread answers the node's lifeline, flushes what lingers, and
        reads the inbox only while something needs it and nobody waits.
Never   runs user code in its own thread.
"""

import contextlib
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sized
from functools import partial
from typing import Any

from zray import errors
from zray.client.cyclic_gc import Cycles
from zray.client.ends import or_nothing
from zray.client.inbox_loop import InboxLoop
from zray.client.io_thread import Background
from zray.client.leader_follower import Turns
from zray.client.rpc import Question, Questions
from zray.client.sender import Sender
from zray.client.store_client import Objects
from zray.host import node_directory
from zray.interrupts.reentrancy import REENTRANT, is_within_another_call
from zray.net import unix_stream
from zray.net.direct_transport import Edges
from zray.net.endpoints import ipc_endpoint
from zray.net.retry import patiently, start_thread
from zray.net.rpc_stream import Calls
from zray.net.wakeup_fd import Wake
from zray.net.zmtp import Message
from zray.protocol import frames, messages, outcome
from zray.protocol.ids import JOB_VARIABLE, task_number_of
from zray.protocol.limits import BLOCKED_AFTER_S, LEASED_IN_CLUSTER_US, WORKER_START_TIMEOUT_S
from zray.serialization.exceptions import encode_exception
from zray.session.reference_counter import Key
from zray.session.session import Session
from zray.store.client_locks import lock_as_client

_log = logging.getLogger("zray")
_WAIT_SLICE_MS = 500
_LOOK_S = 0.001
_BUSY_S = 0.0005
"""Who has sent something less than this ago will want its lease in a moment."""
_UNPIN_READS_MAX = 64
_REFUSALS_SHOWN = 3

LifelineRule = Callable[..., None]
"""Takes the fields of a message on the lifeline."""


def _error_outcome(what: str, reason: str) -> bytes:
    error: errors.ZrayError
    if what == "actor":
        error = errors.ActorDiedError(reason)
    else:
        error = errors.WorkerCrashedError(reason)
    return outcome.error(encode_exception(error, where="node"))


class Client(Sender):
    """A process's connection to its node, and all it does through it.

    Args:
        directory: the node's directory, which holds ``node.sock`` and the mailboxes.
        process: this process's 8 random bytes.
        role: "driver" or "worker".
        details: what HELLO tells of this process.
    """

    def __init__(
        self, directory: str, process: bytes, role: str, details: dict[str, Any] | None = None
    ) -> None:
        super().__init__()
        self.directory = directory
        self.process = process
        self.role = role
        self.pid = os.getpid()
        self.turns = Turns()
        self.closed = False
        self.node_died: str | None = None
        self._failed = False
        """It is our own background thread that has ended, not the node."""
        self.lifeline_rules: dict[int, LifelineRule] = {}
        self.on_blocked: Callable[[bool], None] | None = None
        self.patience_s: Callable[[bool], float | None] = lambda _queued: BLOCKED_AFTER_S
        """In a worker: how long a thread waits before on_blocked is told, None: it need not be.
        Given whether it waits for a task that nobody is known to have begun."""
        self.before_wait: Callable[[], None] | None = None
        self.worker_message: Callable[[bytes, list[Any], list[bytes]], None] | None = None
        self.program_failed: bool | None = False
        """Whether it ends with an error, which the list of jobs says of it; None: it ends now, and
        its exit status is still to come."""
        self.check_interrupt: Callable[[], None] | None = None
        """Set while a cancelled task runs: raises in the thread that runs it."""
        self.inbox_loop: InboxLoop | None = None
        """Set where an event loop reads the inbox."""
        self.on_due: Callable[[], None] | None = None
        """Called by the background thread when the time of due_in() is over."""
        self.on_held_up: Callable[[], None] | None = None
        """In a worker: called by the background thread when what runs there holds up results."""
        self.on_look: Callable[[], None] | None = None
        """In a worker: called by the background thread whenever it was asked to look, and has."""
        self.on_life_told: Callable[[], None] = lambda: None
        """Called where user code is told what the next life of its actor would not be told."""
        self.before_passing: Callable[[list[Any]], None] | None = None
        """Called with what a call to an actor needs, references above all, before it leaves."""
        self.was_cut_off = False
        """An exception has ended a call half way: the background thread looks what is left."""
        self.reads = 0
        """How often a thread has begun to read the inbox for itself."""
        self._patience_s = WORKER_START_TIMEOUT_S if role == "worker" else 0.0
        self.wake = patiently(Wake, self._patience_s)
        self.questions = Questions(self)
        self.background = Background(self)
        self._cycles = Cycles(self.background.arm)
        with or_nothing(vars(self)):
            self._connect(details or {})
        self.thread = self.background.thread

    def _connect(self, details: dict[str, Any]) -> None:
        endpoint = ipc_endpoint(self.directory, self.process.hex())
        # A worker that gave up would take what was sent to it along; a program is told at once.
        patience_s = self._patience_s
        edges = partial(Edges, endpoint, self.process, on_stuck=self.wake.set)
        self.inbox = self.peers = patiently(edges, patience_s)
        connect = partial(unix_stream.connect, os.path.join(self.directory, "node.sock"))
        self.lifeline = patiently(connect, patience_s)
        hello = {"endpoint": endpoint, **details}
        self.lifeline.send(frames.pack(messages.HELLO, self.process, self.role, self.pid, hello))
        reply = self.lifeline.receive()
        if reply is None:
            raise errors.NodeStartError(
                "the node closed the connection at HELLO: it belongs to another user, or it is"
                " shutting down"
            )
        welcome = frames.unpack(reply)
        if welcome[1] != messages.WELCOME:
            raise errors.RemoteProtocolError(f"the answer to HELLO was message {welcome[1]}")
        self.welcome: dict[str, Any] = welcome[3]
        self.node: bytes = self.welcome["node"]
        self.inbox.authorize(self.welcome["secret"], self.node)
        self.calls = Calls(patiently(connect, patience_s).socket)
        self.calls.send([frames.pack(messages.HELLO, self.process, "calls", self.pid, {})])
        patiently(partial(self.peers.connect_node, self.welcome["endpoint"]), patience_s)
        self.peers.forward = self._forward
        self.session = Session(self.process, self.node, _error_outcome)
        if self.role == "driver":
            self.allow_pipelining()
        if self.welcome["in_cluster"]:
            self.session.tasks.leases.backlog_us = LEASED_IN_CLUSTER_US
        self.lock.mend = self.session.mend
        self.unsent: tuple[Sized, ...] = (
            *self.session.gathered,
            self.forwarded,
            self.calls.unsent,
        )
        """Where nothing lies in a driver, flush() has nothing to do."""
        descriptors = (self.lifeline.descriptors.popleft(), self.lifeline.descriptors.popleft())
        self.objects = Objects(
            self, descriptors, self.welcome["capacity"], self.welcome["disk_extents"]
        )
        patiently(partial(lock_as_client, descriptors[1], self.process), patience_s)
        self.lifeline_rules[messages.UNPIN] = self._unpin
        self.lifeline_rules[messages.RECLAIM_STORE] = self._reclaim_store
        self.lifeline_rules[messages.RECALL] = self._recall

    def allow_pipelining(self) -> None:
        """Let several tasks at a time use leases. A task may not: its siblings need the workers."""
        self.session.tasks.leases.capacity = self.welcome["resources"]

    @property
    def job(self) -> bytes:
        """Id of the job that this process works for: that of its driver; empty before a job."""
        if self.role == "worker":
            return bytes.fromhex(os.environ.get(JOB_VARIABLE, ""))
        return self.process

    def start(self) -> None:
        """Start the background thread: everything is wired."""
        start_thread(self.thread, self._patience_s)

    # -- asking ------------------------------------------------------------------------------

    def due_in(self, seconds: float) -> None:
        """Have on_due called in so many seconds, once (any thread)."""
        self.background.due_in(seconds)

    def call(self, kind: int, *fields: Any) -> None:
        """Send a one-way call to the node, behind all that was queued before it."""
        with self.lock:
            self.session.outbox.call(kind, *fields)
        self.flush()

    def request(self, kind: int, *fields: Any) -> Any:
        """Ask the node and return its answer; raises the error it answers with."""
        return self.questions.ask(Question(), kind, *fields)

    # -- waiting -----------------------------------------------------------------------------

    def wait_until(
        self,
        ready: Callable[[], bool],
        timeout_s: float | None = None,
        *,
        first: Key | None = None,
        only: Key | None = None,
    ) -> bool:
        """Read messages until ready() or the time is over; returns ready().

        Args:
            ready: called after every message, by the thread that reads: it is quick.
            timeout_s: None: for ever.
            first: what is awaited; where it is much, the first of it.
            only: its outcome alone makes it ready: no other message need wake this thread.
        """
        if ready():
            return True
        if self.closed or self.node_died is not None or os.getpid() != self.pid:
            self.check_usable()
        if timeout_s is None and self.inbox_loop is not None and first not in self.session.results:
            self.inbox_loop.before_endless()  # What only lies elsewhere comes without the loop.
        if (
            self.lock._is_owned()
            or self.send_lock._is_owned()
            or (self.io_lock._is_owned() and self.inbox.was_cut_off)
            or (self.questions.has_refused and self.questions.lock._is_owned())
        ) and self.is_interrupted():
            raise errors.ReentrantWaitError(REENTRANT)
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        try:
            if self.before_wait is not None:
                self.before_wait()
            if self.on_blocked is None and (timeout_s is None or timeout_s >= _LOOK_S):
                if any(self.unsent):
                    self.flush()
                return self._wait(ready, deadline, only)
            if self.on_blocked is not None or any(self.unsent):
                self.flush()
            return self._wait_and_report(ready, timeout_s, deadline, first, only)
        except BaseException:
            self.put_right()
            raise

    def _wait_and_report(
        self,
        ready: Callable[[], bool],
        timeout_s: float | None,
        deadline: float | None,
        first: Key | None,
        only: Key | None,
    ) -> bool:
        """Wait for a moment, or where others gain by knowing that this thread does."""
        if timeout_s is not None and timeout_s < _LOOK_S:
            # The time may be over before the first look: whoever polls would never see anything.
            self.read_pending()
            if ready() or timeout_s == 0:
                return ready()
        block = self.on_blocked
        if block is None:
            return self._wait(ready, deadline, only)
        patience_s = self.patience_s(first is not None and self._is_queued(first))
        if patience_s is None or (timeout_s is not None and timeout_s <= patience_s):
            return self._wait(ready, deadline, only)
        if patience_s > 0:
            if self._wait(ready, time.monotonic() + patience_s, only):
                return True
        else:
            self.read_pending()  # It may lie here unread.
            if ready():
                return True
        block(True)
        try:
            return self._wait(ready, deadline, only)
        finally:
            block(False)

    def _is_queued(self, key: Key) -> bool:
        """Whether it is to come of a task that the node has and nobody is known to have begun."""
        return isinstance(key, int) and self.session.tasks.is_queued(task_number_of(key))

    def _wait(
        self, ready: Callable[[], bool], deadline: float | None, only: Key | None = None
    ) -> bool:
        turns = self.turns
        try:
            while True:
                if self.io_lock.acquire(False):
                    return self._read_until(ready, deadline)
                if self.check_interrupt is not None:
                    self.check_interrupt()
                if self.background.serves:
                    self.wake.set()  # It makes way for us.
                left = 0.2 if deadline is None else deadline - time.monotonic()
                if left <= 0:
                    return ready()
                turns.wait(only, min(left, 0.2), lambda: ready() or not self.io_lock.locked())
                if ready():
                    return True
        finally:
            if turns.waiting or self.inbox_loop is not None or any(self.session.served):
                self._hand_over_reading()

    def _hand_over_reading(self) -> None:
        """Find another reader. The thread whose reading has ended this wait may have left too."""
        if not (self.io_lock.locked() or self.turns.pass_on()):
            if self.inbox_loop is not None:
                self.inbox_loop.released()
            else:
                self._nobody_reads()

    def _read_until(self, ready: Callable[[], bool], deadline: float | None) -> bool:
        """Read messages until ready() or the deadline, then release the lock for reading."""
        self.reads += 1
        try:
            while not ready():
                if self.closed or self.node_died is not None:
                    self.check_usable()
                if self.check_interrupt is not None:
                    self.check_interrupt()
                if not self._read_one(deadline):
                    is_ready = ready()
                    break
            else:
                is_ready = True
            if self.inbox.arrived:  # Who has what it waited for leaves the rest unread.
                self._send_what_followed()
            return is_ready
        except BaseException:
            if self.session.has_unsent:
                self.background.arm()
            raise
        finally:
            self.io_lock.release()

    def _nobody_reads(self) -> None:
        """See to it that somebody does where anything may come."""
        if self.inbox_loop is None and any(self.session.served):
            self.wake.set()

    def _read_one(self, deadline: float | None) -> bool:
        """Block for one message and obey it; False when the time is over."""
        timeout = _WAIT_SLICE_MS
        if deadline is not None:
            left = deadline - time.monotonic()
            if left <= 0:
                return False
            timeout = min(timeout, max(1, int(left * 1000)))
        inbox = self.inbox
        if self.background.reconcile_at is None:
            inbox.timeout_s = timeout / 1000
            if inbox.look(blocking=True):
                self._obey()
            return True
        inbox.timeout_s = min(timeout, 10) / 1000
        if inbox.look(blocking=True):
            self._obey()
        self.background.reconcile_when_due()
        return True

    def _obey(self) -> None:
        """Obey the first message that has arrived. It goes when all of it is done.

        An exception from outside leaves it there, to be obeyed once more: what was done of it is
        passed over then.
        """
        arrived = self.inbox.arrived
        received = arrived[0]
        error = None
        try:
            self._apply(*received)
        except MemoryError:
            raise  # It is no fault of the message, which stays.
        except Exception as first:
            error = self._obey_again(received, first)
        if arrived and arrived[0] is received:
            arrived.popleft()
        if not arrived and any(self.session.followed):
            self.flush()
        if self.turns.waiting:
            self.turns.news(self.session.results)
        if error is not None:
            raise error

    def _send_what_followed(self) -> None:
        """Send what the messages so far have brought about: tasks whose arguments came, say."""
        if self.session.has_unsent:
            self.flush()

    def _obey_again(self, received: Message, first: Exception) -> Exception | None:
        """Tell a malformed message from an exception of a time limit, which is returned."""
        arrived = self.inbox.arrived
        try:
            if arrived and arrived[0] is received:
                self._apply(*received)
        except Exception as second:  # Whoever sent it, our own gets must go on.
            self._refuse(received, second)
            return None
        return first

    def _apply(self, sender: bytes, header: bytes, payloads: list[bytes]) -> None:
        session = self.session
        try:
            message = frames.unpack(header)
        except errors.RemoteProtocolError:
            session.unhandled += 1
            return
        if message[frames.KIND] in _WORKER_KINDS:
            if self.worker_message is not None:
                self.worker_message(sender, message, payloads)
                if session.references.news:
                    with self.lock:
                        session.after_arrival(more_follow=True)
            return
        lock = self.lock
        lock.acquire()
        try:
            session.handle(sender, message, payloads)
            if session.references.news:
                session.after_arrival(more_follow=True)
        except BaseException:
            lock.mend()
            raise
        finally:
            lock.release()
        if session.lost or session.tasks.leases.turn_runs:
            self.background.obeyed()

    def _refuse(self, received: Message, error: Exception) -> None:
        self.session.unhandled += 1
        if self.session.unhandled <= _REFUSALS_SHOWN:
            name = messages.NAMES[frames.unpack(received[1])[frames.KIND]]
            # On stderr, unless the program has said where its log goes.
            who = received[0].hex()
            _log.warning("zray: refused a malformed %s of process %s: %r", name, who, error)

    def read_pending(self, messages_max: int = 1 << 30) -> bool:
        """Obey what has arrived, without waiting; False where there may be more.

        Does nothing where another thread reads: it obeys all there is.
        """
        if not self.io_lock.acquire(False):
            return True
        try:
            return self.read_all(messages_max)
        finally:
            self.io_lock.release()
            if not self.turns.pass_on():
                self._nobody_reads()

    def read_all(self, messages_max: int) -> bool:
        """Do as read_pending() does, in the thread that holds the lock for reading."""
        for _ in range(messages_max):
            if not self.inbox.look():
                return True
            self._obey()
        self._send_what_followed()
        return False

    def drain_outbound(self, timeout_s: float, bytes_max: int = 0) -> None:
        """Wait until the kernel has taken what was sent but for bytes_max, or the time is over.

        It reads meanwhile: two processes may wait for each other.
        """
        deadline = time.monotonic() + timeout_s
        while self.inbox.backlog_bytes > bytes_max and time.monotonic() < deadline:
            if self.io_lock.acquire(timeout=0.01):
                try:
                    self._read_one(min(deadline, time.monotonic() + 0.01))
                finally:
                    self.io_lock.release()
                    self._nobody_reads()
        self._send_what_followed()

    # -- the node's word, in the background thread ---------------------------------------------

    def _unpin(self, objects: list[bytes]) -> None:
        self.objects.kept_views.clear()
        # The slower of two runs may have made it when we expected nothing, and so read nothing.
        self.read_pending(_UNPIN_READS_MAX)
        with self.lock:
            self.session.references.collect()
            forgotten = self.session.references.unpin(objects)
            self.session.outbox.call(messages.UNPINNED, forgotten)
        self.flush()

    def _reclaim_store(self) -> None:
        self.objects.give_back()
        self._cycles.begin()

    def _recall(self, worker: bytes) -> None:
        with self.lock:
            busy = time.monotonic() - self.background.last_flush < _BUSY_S
            self.session.tasks.leases.revoked(worker, busy=busy)
        self.background.obeyed()
        self.flush()

    # -- the end -------------------------------------------------------------------------------

    def run_duties(self, now: float) -> None:
        """Do the periodic work of a subclass, in the background thread or the program's loop."""

    def is_interrupted(self) -> bool:
        """Whether a finalizer or handler calls us in the middle of our own work in this thread.

        Asked where this thread holds a lock of ours. Without such a call it is one that an
        exception has left locked, and is let go of.
        """
        if is_within_another_call(sys._getframe(1)):
            return True
        self.inbox.let_go()
        for lock in (self.lock, self.send_lock, self.questions.lock, self.io_lock):
            lock.let_go()
        return False

    def put_right(self) -> None:
        """An exception leaves a call of ours: let go of what this thread would hold for ever.

        One from outside may come between the taking of a lock and the place that gives it back.
        What it has cut off is completed by whoever comes next, or by the background thread.
        """
        if (
            self.lock._is_owned()
            or self.send_lock._is_owned()
            or self.questions.lock._is_owned()
            or self.io_lock._is_owned()
            or self.inbox.is_mine
        ):
            self.is_interrupted()
            self.turns.pass_on()
        elif not self.inbox.was_cut_off:
            return
        self.was_cut_off = True
        self.wake.set()

    def thread_failed(self, error: BaseException) -> None:
        """The background thread could not go on: neither can this session, nor a worker."""
        traceback.print_exception(error)
        if self.role == "worker":
            sys.stderr.flush()
            os._exit(1)
        self._failed = True
        self.node_lost(f"zray's own thread has ended in this process ({error!r})")

    def check_usable(self) -> None:
        """Raise a typed error where this client can't be used (any more)."""
        if os.getpid() != self.pid:
            raise errors.ForkedProcessError(
                "zray was initialised before this process was forked, and its sockets do not"
                " survive a fork: call zray.init() in the child, or start it with 'spawn'"
            )
        if self.node_died is not None:
            raise self.died_error()
        if self.closed:
            raise errors.NotInitializedError(
                "zray.shutdown() was called, and what was made before it, refs and handles too, has"
                " ended: call zray.init(), and make it again"
            )

    def died_error(self) -> errors.ZrayError:
        """Return what a call raises once the node, or our own thread, has ended."""
        if self._failed:
            return errors.InternalError(
                f"{self.node_died}: call zray.shutdown(), then zray.init() again"
            )
        return errors.NodeDiedError(f"the node at {self.directory} is gone: {self.node_died}")

    def node_lost(self, reason: str) -> None:
        """The node does not answer any more: end every wait, and what follows in a worker."""
        if self.closed or self.node_died is not None:
            return
        self.node_died = reason + node_directory.last_words(self.directory)
        self.turns.wake_all()
        with self.lock:
            for callbacks in self.session.callbacks.values():
                for callback in callbacks:
                    callback()
            self.session.callbacks.clear()
        rule = self.lifeline_rules.get(messages.EXIT)
        if rule is not None:
            rule(reason)

    def close(self, *, node_ends: bool = False) -> None:
        """Say goodbye, stop the thread, close every socket. Safe to call twice.

        Args:
            node_ends: the node ends with us: references need not be given up one by one.
        """
        if self.closed and not self.thread.is_alive() and self.inbox.closed:
            return
        if self.node_died is None and not self.closed:
            if node_ends:
                self.session.references.garbage.clear()
            with contextlib.suppress(OSError):
                self.flush()
                self.questions.say_goodbye()
        self.closed = True
        self.wake.set()
        if self.thread.is_alive() and threading.current_thread() is not self.thread:
            self.thread.join(2.0)
            if not self.thread.is_alive():
                self.background.read_lifeline()  # What tasks printed last.
        self._dismiss_waiters()
        self.objects.kept_views.clear()  # The node would retain their extents.
        self.objects.close()
        self.lifeline.close()
        self.calls.close()
        if self.io_lock.acquire(timeout=1.0):
            self.inbox.close()
            self.io_lock.release()
        self.wake.close()

    def _dismiss_waiters(self) -> None:
        """End every wait of this session with the error that it is closed."""
        self.turns.wake_all()
        if self.io_lock.locked():  # Another thread waits for messages: send it one.
            self.peers.connect(self.process, self.inbox.endpoint)
            self.peers.send(self.process, frames.pack(messages.PING))
        with self.lock:
            callbacks = [each for group in self.session.callbacks.values() for each in group]
            self.session.callbacks.clear()
            # A ref of this session must not answer once the session is over.
            self.session.results.clear()
        for callback in callbacks:
            callback()

    def forked(self) -> None:
        """In a forked child: let go of the parent's lifeline, whose EOF means its death."""
        self.closed = True
        self.lifeline.close()
        self.calls.close()
        self.objects.forked()


_WORKER_KINDS = frozenset((messages.RUN, messages.CALL, messages.START_ACTOR, messages.CONSUMED))
