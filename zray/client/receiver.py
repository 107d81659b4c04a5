"""Reads messages and applies them to the session, in the thread that waits for them.

Handing each reply from one Python thread to another costs more than the network does, so this is
the leader/followers pattern: the first waiting thread reads the transport itself, the others sleep
(leader_follower.py), and a reader that has its result promotes one of them.
"""

import logging
import os
import time
from collections.abc import Callable, Collection
from threading import get_ident
from typing import TYPE_CHECKING

from zray import errors
from zray.interrupts.reentrancy import REENTRANT
from zray.protocol import messages, outcome
from zray.protocol.codec import Decoder, kinds_of, name_of
from zray.protocol.ids import node_of, return_number, task_number_of
from zray.protocol.refusals import CallHead, RunHead, head_of
from zray.serialization.exceptions import encode_exception

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.requests import RequestQueue
    from zray.client.sender import Sender
    from zray.client.timers import Timers
    from zray.net.zmtp import Message
    from zray.session.reference_counter import RefKey

_log = logging.getLogger("zray")
_WAIT_SLICE_MS = 500
_POLL_S = 0.001
"""A wait with a shorter timeout is a poll."""
_DECODER = Decoder[messages.ToClient | messages.ToWorker](
    [*kinds_of(messages.ToClient), *kinds_of(messages.ToWorker)]
)


class Receiver:
    """The receiving side of one client."""

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        sender: Sender,
        *,
        requests: RequestQueue,
        hooks: Hooks,
    ) -> None:
        self._connection = connection
        self._session = connection.session
        self._transport = connection.transport
        self._timers = timers
        self._sender = sender
        self._requests = requests
        self._hooks = hooks
        self.reads = 0
        """How often a waiting thread has become the reader."""
        self.io_thread_reads = False
        self.awaited: dict[int, tuple[Collection[RefKey], bool]] = {}
        """The objects that each thread waits for, and whether it needs them all, without a timeout.
        The state API and the detection of deadlocks read this."""

    def wait_until(
        self,
        ready: Callable[[], bool],
        timeout_s: float | None = None,
        *,
        first: RefKey | None = None,
        only: RefKey | None = None,
        keys: Collection[RefKey] = (),
        needs_all: bool = True,
    ) -> bool:
        """Flush, then receive until ready() is true or the timeout expires; return ready().

        Args:
            ready: a quick check, which the reader calls after every message.
            timeout_s: None waits for ever.
            first: the first of the awaited objects.
            only: the one object that can make ready() true, if there is one. Other messages then
                need not wake this thread.
            keys: all awaited objects, if there are others than `first`.
            needs_all: False if some of them are enough.
        """
        if ready():
            return True
        connection, hooks, sender = self._connection, self._hooks, self._sender
        if connection.closed or connection.node_died is not None or os.getpid() != connection.pid:
            connection.check_usable()
        # A finished object that only has to be fetched arrives without the loop's help.
        loop = hooks.reader_loop
        if timeout_s is None and loop is not None and first not in self._session.results:
            loop.before_untimed_wait()
        if (
            connection.lock._is_owned()
            or connection.send_lock._is_owned()
            or connection.read_lock._is_owned()
            or self._requests.refused_reentry
        ):
            self._refuse_reentry()
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        thread, keys = get_ident(), keys if keys or first is None else (first,)
        if hooks.turns is not None and hooks.turns.suspend(ready, timeout_s, keys, needs_all):
            return ready()
        try:
            self.awaited[thread] = keys, needs_all and timeout_s is None
            if hooks.before_wait is not None:
                hooks.before_wait()
            is_worker = connection.role == "worker"
            if is_worker or any(sender.unsent):
                sender.flush()
            if not is_worker and (timeout_s is None or timeout_s >= _POLL_S):
                return self._wait(ready, deadline, only)
            return self._poll_or_block(ready, timeout_s, deadline, first, only)
        except BaseException:
            connection.after_interrupt()
            raise
        finally:
            self.awaited.pop(thread, None)

    def pause(self, duration_s: float) -> None:
        """Wait between two lookups of an actor, whose creator may first need the caller's shard."""
        if self._hooks.turns is None or not self._hooks.turns.pause(duration_s):
            self.wait_until(bool, duration_s)

    def _refuse_reentry(self) -> None:
        """Raise if a finalizer or signal handler would wait for the code that it interrupted."""
        connection = self._connection
        connection.refuse_reentry()
        is_in_read = connection.read_lock._is_owned() and self._transport.was_interrupted
        is_in_rpc = self._requests.refused_reentry and connection.rpc_lock._is_owned()
        if (is_in_read or is_in_rpc) and connection.is_reentered():
            raise errors.ReentrantWaitError(REENTRANT)

    def wait_for_work(self, ready: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait like wait_until() in an idle worker, which neither flushes nor counts as blocked."""
        return self._wait(ready, None if timeout_s is None else time.monotonic() + timeout_s)

    def _poll_or_block(
        self,
        ready: Callable[[], bool],
        timeout_s: float | None,
        deadline: float | None,
        first: RefKey | None,
        only: RefKey | None,
    ) -> bool:
        """Handle a poll, and a wait in a worker, which releases its CPU if the wait lasts."""
        if timeout_s is not None and timeout_s < _POLL_S:
            self.read_pending()  # The deadline may pass before the first read.
            if ready() or timeout_s == 0:
                return ready()
        if (worker := self._hooks.worker) is None:
            return self._wait(ready, deadline, only)
        is_queued = is_remote_call = False
        if isinstance(first, int):
            session, number = self._session, task_number_of(first)
            if (route := session.actors.by_number.get(number)) is None:
                is_queued = session.tasks.is_queued(number)
            elif (process := route.process) is not None:
                is_remote_call = node_of(process) != session.node
        delay_s = worker.blocked_after_s(is_queued, is_remote_call)
        if delay_s is None or (timeout_s is not None and timeout_s <= delay_s):
            return self._wait(ready, deadline, only)
        if delay_s > 0:
            if self._wait(ready, time.monotonic() + delay_s, only):
                return True
        else:
            self.read_pending()
            if ready():
                return True
        worker.on_blocked(True)
        try:
            return self._wait(ready, deadline, only)
        finally:
            worker.on_blocked(False)

    def _wait(
        self, ready: Callable[[], bool], deadline: float | None, only: RefKey | None = None
    ) -> bool:
        followers, read_lock = self._connection.followers, self._connection.read_lock
        try:
            while True:
                if read_lock.acquire(False):
                    return self._lead(ready, deadline)
                if self._hooks.check_interrupt is not None:
                    self._hooks.check_interrupt()
                if self.io_thread_reads:
                    self._connection.wakeup.set()  # The I/O thread gives way to user threads.
                left_s = 0.2 if deadline is None else deadline - time.monotonic()
                if left_s <= 0:
                    return ready()
                followers.wait(only, min(left_s, 0.2), lambda: ready() or not read_lock.locked())
                if ready():
                    return True
        finally:
            if followers.waiting or self._hooks.reader_loop or any(self._session.needs_reader):
                self._promote_reader()

    def _promote_reader(self) -> None:
        """Find the next reader. A follower does this too, because its leader may have left."""
        if not (self._connection.read_lock.locked() or self._connection.followers.promote_next()):
            if self._hooks.reader_loop is not None:
                self._hooks.reader_loop.released()
            else:
                self._wake_io_thread_if_needed()

    def _wake_io_thread_if_needed(self) -> None:
        if self._hooks.reader_loop is None and any(self._session.needs_reader):
            self._connection.wakeup.set()

    def _lead(self, ready: Callable[[], bool], deadline: float | None) -> bool:
        """Read until ready() or the deadline, then release the read lock."""
        self.reads += 1
        connection = self._connection
        try:
            while not ready():
                if connection.closed or connection.node_died is not None:
                    connection.check_usable()
                if self._hooks.check_interrupt is not None:
                    self._hooks.check_interrupt()
                if not self._read_one(deadline):
                    is_ready = ready()
                    break
            else:
                is_ready = True
            if self._transport.arrived:  # _handle_next() flushes only after the last message.
                self._flush_consequences()
            return is_ready
        except BaseException:
            if self._session.has_unsent:
                self._timers.arm()
            raise
        finally:
            connection.read_lock.release()

    def _read_one(self, deadline: float | None) -> bool:
        """Block for one message and handle it; return False if the deadline has passed."""
        timeout = _WAIT_SLICE_MS
        if deadline is not None:
            left_s = deadline - time.monotonic()
            if left_s <= 0:
                return False
            timeout = min(timeout, max(1, int(left_s * 1000)))
        transport = self._transport
        if self._timers.reconcile_at is None:
            transport.timeout_s = timeout / 1000
            if transport.poll(blocking=True):
                self._handle_next()
            return True
        transport.timeout_s = min(timeout, 10) / 1000
        if transport.poll(blocking=True):
            self._handle_next()
        self._sender.reconcile_if_due()
        return True

    def _handle_next(self) -> None:
        """Handle the oldest message, and only then remove it from the queue.

        After an interrupt the message is handled again, so the session's handlers are idempotent.
        """
        arrived = self._transport.arrived
        received = arrived[0]
        error = None
        try:
            self._dispatch(*received)
        except MemoryError:
            raise  # The message is not at fault, so it stays.
        except Exception as first:
            error = self._retry(received, first)
        if arrived and arrived[0] is received:
            arrived.popleft()
        if not arrived and any(self._session.follow_ups):
            self._sender.flush()
        followers = self._connection.followers
        if followers.waiting or followers.listener:
            followers.notify(self._session.results)
        if error is not None:
            raise error

    def _flush_consequences(self) -> None:
        """Send what the handled messages have released, such as tasks that waited for them."""
        if self._session.has_unsent:
            self._sender.flush()

    def _retry(self, received: Message, first: Exception) -> Exception | None:
        """Handle a message again: a malformed one fails twice, an interrupt is returned."""
        arrived = self._transport.arrived
        try:
            if arrived and arrived[0] is received:
                self._dispatch(*received)
        except Exception as second:  # Another process's mistake must not fail this one's get().
            self._log_malformed(received, second)
            self._answer_malformed(received, second)
            return None
        return first

    def _dispatch(self, sender: bytes, header: bytes, payloads: list[bytes]) -> None:
        session, lock = self._session, self._connection.lock
        message = _DECODER.decode(header)
        if isinstance(message, messages.ToWorker):
            if self._hooks.worker is not None:
                self._hooks.worker.on_work(sender, message, payloads)
                if session.references.arrivals:
                    with lock:
                        session.after_arrival(more_follow=True)
            return
        lock.acquire()
        try:
            session.handle(sender, message, payloads)
            if session.references.arrivals:
                session.after_arrival(more_follow=True)
        except BaseException:
            lock.repair()
            raise
        finally:
            lock.release()
        if session.dead_workers or session.tasks.leases.is_turn_running:
            self._timers.session_changed()

    def _log_malformed(self, received: Message, error: Exception) -> None:
        self._session.unhandled += 1
        count = self._session.unhandled
        if count.bit_count() == 1:  # Only at powers of two, so that a flood cannot fill the log.
            sender, header, _payloads = received
            kind = _DECODER.type_of(header)
            name = "message" if kind is None else name_of(kind)
            _log.warning(
                "zray: refused a malformed %s of process %s (%d so far): %r",
                *(name, sender.hex(), count, error),
            )

    def _answer_malformed(self, received: Message, error: Exception) -> None:
        """End the wait of a process whose calls or tasks this one cannot read."""
        sender, header, _payloads = received
        kind, connection = _DECODER.type_of(header), self._connection
        answer: messages.ToClient
        if kind is messages.Call and (call := head_of(header, CallHead)):
            text = f"the actor's process has refused this call: {error}"
            refusal = errors.RemoteProtocolError(text, peer=sender.hex())
            result = outcome.error(encode_exception(refusal, where="actor"))
            numbers = [
                return_number(each.number, index)
                for each in call.calls
                for index in range(max(1, each.returns))
            ]
            answer = messages.Replies(numbers, [result] * len(numbers), True)
        elif kind in (messages.Run, messages.StartActor) and sender == connection.node:
            # The node retries or fails the work of a worker that has ended.
            connection.node_lost(f"it has sent work that this process cannot read: {error}")
            return
        elif kind is messages.Run and (run := head_of(header, RunHead)):
            answer = messages.TasksReturned(run.first, run.low, run.high)  # The node gets them.
        else:
            return
        with connection.lock:
            self._session.outbox.message(sender, answer)
        self._sender.flush()

    # -- reading without a wait ------------------------------------------------------------------

    def read_pending(self, messages_max: int = 1 << 30) -> bool:
        """Handle what has arrived, unless another thread reads; False if more may be waiting."""
        connection = self._connection
        if not connection.read_lock.acquire(False):
            return True
        try:
            return self.read_locked(messages_max)
        finally:
            connection.read_lock.release()
            if not connection.followers.promote_next():
                self._wake_io_thread_if_needed()

    def read_in_background(self, messages_max: int = 1 << 30) -> None:
        """Do as read_pending() does, and wake the event loop that would have read the messages."""
        self.read_pending(messages_max)
        if self._hooks.reader_loop is not None:
            self._hooks.reader_loop.released()

    def read_locked(self, messages_max: int) -> bool:
        """Do as read_pending() does. The caller holds the read lock."""
        for _ in range(messages_max):
            if not self._transport.poll():
                return True
            self._handle_next()
        self._flush_consequences()
        return False

    def read_once(self, deadline: float) -> int:
        """Poll the sockets once, and return how many messages were handled before the deadline.

        This is for an embedding loop: unread data keeps its descriptor readable. If another thread
        is reading, this does nothing, and that thread wakes the loop when it has finished.
        """
        connection, transport = self._connection, self._transport
        if not connection.read_lock.acquire(False):
            return 0
        count = 0
        try:
            while transport.poll():
                self._handle_next()
                count += 1
                if not transport.arrived or time.monotonic() >= deadline:
                    break
            return count
        finally:
            connection.read_lock.release()
            if connection.followers.waiting:
                connection.followers.promote_next()

    def read_control(self) -> None:
        """Handle the messages on the control channel."""
        self._connection.read_control(may_wait=self._hooks.reader_loop is None)

    def drain_outbound(self, timeout_s: float, bytes_max: int = 0) -> None:
        """Wait until at most `bytes_max` are left in the send buffers, or the timeout expires.

        The thread receives meanwhile, because two processes may be waiting for each other.
        """
        deadline, read_lock = time.monotonic() + timeout_s, self._connection.read_lock
        while self._transport.backlog_bytes > bytes_max and time.monotonic() < deadline:
            if read_lock.acquire(timeout=0.01):
                try:
                    self._read_one(min(deadline, time.monotonic() + 0.01))
                finally:
                    read_lock.release()
                    self._wake_io_thread_if_needed()
        self._flush_consequences()
