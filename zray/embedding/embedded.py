"""The interface between zray and a foreign event loop: one descriptor and one function.

Embedded puts the transport, the control channel, the wakeup descriptor and a timer into one epoll
object. The program's loop thus needs no list of sockets and no timeout, and sees no edge-triggered
descriptor. Each call of process() reads messages, runs the calls of served objects, runs callbacks,
and then does the work of the I/O thread. It checks the clock after each call, because one message
may bring a thousand, and it leaves the descriptor readable if work remains.

A callback or a served method may run a nested event loop, such as a modal dialog, which calls
process() again. The timer is therefore set before any user code runs, so that such a loop wakes.

With reconnect=True, an Embedded outlives its sessions. A lost session stays installed and fails new
calls until reconnect.py has opened the next one, whose descriptors join the same epoll object.
"""

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import select
import sys
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from types import FrameType, TracebackType
from typing import Any

from zray import errors
from zray.actor import ActorHandle
from zray.client import global_state
from zray.client.asyncio_futures import settle_arrived
from zray.client.core_worker import CoreWorker
from zray.client.hooks import Embedding, ReaderLoop
from zray.groups.fan_out import is_interrupting
from zray.interrupts.locks import OwnedRLock
from zray.net.poller import READABLE, is_readable, new_poller
from zray.net.timerfd import Timer
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import knobs

from .admission import Admission
from .callbacks import Callbacks
from .reconnect import Reconnector
from .serving import ServedObject, ServedObjects

_log = logging.getLogger("zray")
_ITERATION_S = 0.001
"""The time budget of process(). A call that has started runs to its end."""
_READ_S = 0.0005
"""The part of that budget for reading, which leaves time to run the calls that were read."""
_PERIODIC_DELAY_S = 0.01
"""The delay allowed for periodic work while calls arrive singly. It costs as much as a call."""
_NESTING_MAX = knobs.waits(16)
"""Deeper calls of process() run no user code, so that a queue of them cannot overflow the stack."""
_DRAIN_POLL_S = 0.005
"""The interval at which a drain checks for work that has ended without a message."""
_CLOSE_ROUNDS_MAX = knobs.raises(100)
"""How often the callbacks of a closing embed() may react to a cancellation with a new call, before
.remote() raises."""
_LOOP_GRACE_S = 2.0
"""How long close() waits for an asyncio loop in another thread, which may be waiting for it."""
_RESUME_ITERATIONS = 4
"""The loop iterations after which a coroutine has resumed, even through gather() or wait_for()."""


def _closed() -> int:
    return -1


def _is_inside_process(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code not in _RUNS_CALLBACKS:
        frame = frame.f_back
    return frame is not None


def _deadline_after(drain: Any) -> float:
    if isinstance(drain, bool) or not isinstance(drain, int | float) or not drain >= 0:
        raise errors.OptionError(
            f"drain={drain!r}: it must be a number of seconds, 0 or more", option="drain"
        )
    return time.monotonic() + drain


def _cancellation() -> errors.TaskCancelledError:
    return errors.TaskCancelledError(
        "the session was closed before this call had finished: close(drain=SECONDS) waits longer"
    )


def _closed_error() -> errors.NotInitializedError:
    return errors.NotInitializedError(
        "the session of zray.embed() is closed: get results before close(), or in a callback"
    )


def _refuse_on(loop: weakref.ref[asyncio.AbstractEventLoop]) -> None:
    """Keep a coroutine that outlives a reconnecting session from starting a private node."""
    running = asyncio._get_running_loop()
    if running is not None and running is loop():
        raise errors.NotInitializedError(
            "the session of zray.embed() is closed: call zray.embed() or zray.init() again"
        )


class Embedded:
    """A zray session that the program's own loop drives. zray.embed() creates it.

    Watch its fileno() like a socket, and call process() when it is readable. Alternatively, use
    ``async with`` in asyncio, or call run() in a dedicated thread.
    """

    fileno: Callable[[], int]
    """Returns the descriptor to watch for reading, or -1 after close().

    It is a C function, because pollers call it before every wait.
    """

    def __init__(
        self, runtime: CoreWorker, *, reconnect: bool = False, max_in_flight: int | None = None
    ) -> None:
        self._max_in_flight = max_in_flight
        self._process_lock = OwnedRLock()
        """Held during process() and close(), so that only one thread runs them at a time."""
        self._run_lock = OwnedRLock()
        """Held by the thread that is in run()."""
        self._processing_thread: int | None = None
        """The thread that is in process()."""
        self._thread = threading.get_ident()
        """The thread that last called process(), and is expected to call it again."""
        self._depth = 0
        """The number of nested calls of process() that are running."""
        self._is_in_nested_loop = False
        """User code inside process() waits for the descriptor, which must therefore be woken."""
        self._unraised: errors.ZrayError | None = None
        self._is_woken = False
        self._next_poll_at = 0.0
        """The time at which to poll the other descriptors, even under constant traffic."""
        self._is_closing = False
        """The loop no longer drives the session: close() does, or has finished."""
        self._drain_until = 0.0
        self._draining: set[int] | None = None
        """During a drain, the calls that were unfinished when it began and still are."""
        self._drain_task: asyncio.Task[None] | None = None
        self._cancelled = 0
        """The number of cancelled calls that close() has not returned yet."""
        self._reconnect_callbacks: list[Callable[[], object]] = []
        self.callbacks = Callbacks(self._wake)
        self._timer, self._wakeup = Timer(), WakeupFd()
        self._epoll = new_poller()
        self.fileno = self._epoll.fileno
        for descriptor in (self._timer.fileno(), self._wakeup.fileno()):
            self._epoll.register(descriptor, READABLE)
        self._reconnector = Reconnector(runtime, self._wakeup.set) if reconnect else None
        self._attach(runtime, ServedObjects(runtime, self._wake))

    def _attach(self, runtime: CoreWorker, served: ServedObjects) -> None:
        connection = runtime.connection
        self._runtime, self._served = runtime, served
        self._admission = Admission(runtime, self._max_in_flight)
        self._transport_fd = connection.transport.descriptor
        self._control_fd = connection.control.fileno()
        self._session_fds = [self._transport_fd, self._control_fd, connection.wakeup.fileno()]
        """Empty once the loss of the session has been handled."""
        for descriptor in self._session_fds:
            self._epoll.register(descriptor, READABLE)
        connection.control.socket.setblocking(False)
        connection.transport.set_spinning(False)  # The CPU time of a service is its own.
        runtime.hooks.embedding = Embedding(
            self.callbacks,
            reconnects=self._reconnector is not None,
            failed_call=self._admission.failed_call,
            renewals_of=served.renewals_of,
        )
        runtime.hooks.reader_loop = ReaderLoop(
            self._will_flush, connection.wakeup.set, self._refuse_deadlock, self._before_shutdown
        )
        connection.wakeup.set()  # Connecting may have left work to do.

    @property
    def is_connected(self) -> bool:
        """Whether the session is open and its node was alive at the last process()."""
        connection = self._runtime.connection
        return not connection.closed and connection.node_died is None

    @property
    def has_capacity(self) -> bool:
        """Whether to take new work: connected, below max_in_flight, and not closing.

        Check it before each poll to pause a socket. The descriptor is readable when it may change.
        """
        is_open = self._draining is None and not self._is_closing
        return is_open and self.is_connected and self._admission.has_capacity()

    @property
    def in_flight(self) -> int:
        """The number of this program's tasks and actor calls that have no result yet."""
        return self._admission.in_flight() if self.is_connected else 0

    async def wait_for_capacity(self) -> None:
        """Let the ready tasks run, and return once has_capacity is true or the session is closing.

        It reserves nothing, so only a call that follows without another await is sure to have room.
        """

        def is_ready() -> bool:
            return self.has_capacity or self._is_closing or self._draining is not None

        await asyncio.sleep(0)  # The handler of the previous request has yet to make its call.
        while not is_ready():
            woken: concurrent.futures.Future[None] = concurrent.futures.Future()
            woken.set_running_or_notify_cancel()
            self.callbacks.call_when(is_ready, partial(woken.set_result, None))
            await asyncio.wrap_future(woken)

    def add_reconnect_callback(self, callback: Callable[[], object]) -> None:
        """Have process() call ``callback()`` after each reconnect, for example to set timers.

        Raises:
            OptionError: the session does not reconnect.
        """
        if self._reconnector is None:
            raise errors.OptionError(
                "this session does not reconnect: pass reconnect=True to zray.embed()",
                option="reconnect",
            )
        self._reconnect_callbacks.append(callback)

    # -- the event loop's interface --------------------------------------------------------------

    def process(self) -> None:
        """Do the pending work for about a millisecond, without blocking.

        Callbacks and the methods of served objects run here. If one of them runs a nested event
        loop that calls process(), other callbacks and the methods of other objects run meanwhile.

        Raises:
            NodeDiedError: once, when the node has died, unless the session reconnects. The
                callbacks of all pending calls have run by then, with the same error.
        """
        # An asynchronous exception may have left the flag set, so check the stack too.
        if self._processing_thread is not None and _is_inside_process(sys._getframe(1)):
            self._process_nested()
            return
        if not self._process_lock.acquire(False):
            return  # Another thread is in process().
        try:
            if not self._is_closing:
                self._processing_thread = self._thread = threading.get_ident()
                self.callbacks.loop = asyncio._get_running_loop()
                self._process(time.monotonic())
                if self._unraised is not None:
                    error, self._unraised = self._unraised, None
                    raise error
        except BaseException:
            self._runtime.connection.after_interrupt()
            self._wakeup.set()  # The interrupted work remains to be done.
            raise
        finally:
            self._processing_thread, self._is_in_nested_loop = None, False
            try:
                if self._is_closing:
                    self._close()
            finally:
                self._process_lock.release_all()

    def _process_nested(self) -> None:
        """Do as process() does, below user code. Only the outermost call closes or raises."""
        is_in_user_code = self.callbacks.running or self._running_method()
        if self._epoll.closed or not is_in_user_code or is_interrupting(self._runtime):
            return  # A signal handler may have interrupted zray's own code.
        service, self._is_in_nested_loop = self._served.service, False
        self._depth += 1
        try:
            with contextlib.nullcontext() if service is None else service.suspended_call():
                if self._depth <= _NESTING_MAX:
                    self._process(time.monotonic())
                else:
                    knobs.reached("_NESTING_MAX")
                    self._runtime.receiver.read_pending()
                    self._poll_others()
        except BaseException:
            self._runtime.connection.after_interrupt()
            self._wakeup.set()
            raise
        finally:
            self._depth -= 1
            self._is_in_nested_loop = True

    def _process(self, started_at: float) -> None:
        runtime, service, callbacks = self._runtime, self._served.service, self.callbacks
        connection, timers, deadline = runtime.connection, runtime.timers, started_at + _ITERATION_S
        if connection.closed or connection.node_died is not None:
            self._process_disconnected(deadline)
            return
        connection.was_interrupted = False
        # Read the transport first, as the most urgent source. The others stay readable.
        count = runtime.receiver.read_once(started_at + _READ_S)
        is_fast_path = count > 0 and started_at < self._next_poll_at
        if not is_fast_path:
            self._next_poll_at = started_at + _ITERATION_S
            self._poll_others()
            if not self.is_connected:
                self._process_disconnected(deadline)
                return
        if count or callbacks or (service is not None and service.has_work):
            self._timer.set(started_at + _PERIODIC_DELAY_S)
        has_more = service is not None and service.work(deadline)
        callbacks.run_until(deadline)
        if not self.is_connected or self._runtime is not runtime:
            self._wakeup.set()
            return
        if is_fast_path and not (
            has_more
            or callbacks
            or timers.armed
            or any(runtime.sender.unsent)
            or connection.transport.has_message()
        ):
            return
        runtime.periodic.end_iteration()
        if has_more or callbacks or (count and connection.transport.has_message()):
            self._wakeup.set()
            return
        left_ms = timers.sleep_ms()
        if left_ms is not None:
            self._timer.set(time.monotonic() + left_ms / 1000)

    def _poll_others(self) -> None:
        """Handle the events of all descriptors except the transport."""
        runtime = self._runtime
        for descriptor, _events in self._epoll.poll(0):
            if descriptor == self._timer.fileno():
                self._timer.clear()
            elif descriptor == self._wakeup.fileno():
                self._wakeup.clear()
            elif descriptor == self._control_fd:
                runtime.receiver.read_control()
            elif descriptor != self._transport_fd:
                runtime.connection.wakeup.clear()
        self._is_woken = False  # Reset this last: an earlier waker's work is about to run.

    # -- losing the node -------------------------------------------------------------------------

    def _process_disconnected(self, deadline: float) -> None:
        connection, reconnector = self._runtime.connection, self._reconnector
        if os.getpid() != connection.pid:
            connection.check_usable()  # The session belongs to the parent of this forked child.
        is_news = bool(self._session_fds)
        if is_news:
            self._on_node_lost()
        self._poll_others()
        if reconnector is not None and (session := reconnector.take()) is not None:
            self._runtime.log_dropped_errors()
            self._attach(session.runtime, session.served)
            global_state.replace_session(session.runtime, session.node)
            directory = session.runtime.connection.directory
            _log.warning("zray: connected again, to the node at %s", directory)
            for callback in self._reconnect_callbacks:
                self.callbacks.call_soon(callback)
        must_raise = is_news and reconnector is None and self._draining is None
        if self.callbacks:
            self._timer.set(time.monotonic() + _PERIODIC_DELAY_S)
        if must_raise:
            self.callbacks.run_queued()  # The program may never call process() again.
        self.callbacks.run_until(deadline)
        if self.callbacks:
            self._wakeup.set()
        if must_raise:
            self._unraised = connection.died_error()

    def _on_node_lost(self) -> None:
        """Fail all calls, and release the session's descriptors, which would stay readable."""
        runtime, admission = self._runtime, self._admission
        error = runtime.connection.died_error()
        admission.reject_all(runtime.connection.died_error)
        admission.fail_unfinished(error)
        admission.fail_stored_results(error)
        if self._served.service is not None:
            self._served.service.on_node_lost()
        descriptors, self._session_fds = self._session_fds, []
        try:
            for descriptor in descriptors:
                self._epoll.unregister(descriptor)
            runtime.close()
        finally:
            if self._reconnector is not None and self._draining is None:
                self._reconnector.start(self._served)
                _log.warning("zray: reconnecting, because %s", error)

    # -- hooks for the core worker ---------------------------------------------------------------

    def _wake(self) -> None:
        """Make the descriptor readable, so that process() is called (any thread)."""
        if not self._is_woken and (
            self._processing_thread != threading.get_ident() or self._is_in_nested_loop
        ):
            self._is_woken = True
            self._wakeup.set()

    def _will_flush(self) -> bool:
        """Return whether the caller is on the loop's thread, whose next process() will flush."""
        if threading.get_ident() != self._thread:
            return False
        self._wake()
        return True

    def _refuse_deadlock(self) -> None:
        """Raise LoopWaitError if a wait without a timeout would deadlock the loop."""
        if self._runtime.connection.closed or self._runtime.connection.node_died is not None:
            return  # The wait itself reports this.
        waiter, loop = None, asyncio._get_running_loop()
        if self._processing_thread == threading.get_ident():
            waiter = self.callbacks.running or self._running_method()
        elif loop is not None and loop is self.callbacks.loop:
            waiter = self._running_method()
        if waiter is not None:
            raise errors.LoopWaitError(
                f"{waiter} waits without a timeout for a result, inside the loop that has to"
                " receive it: use `await ref` in an async method, or"
                " ref.add_done_callback(); or give a timeout, which blocks the loop until"
                " then"
            )

    def _running_method(self) -> str | None:
        """Return the name of the running method of a served object, or None."""
        execution = (
            worker.execution() if (worker := self._runtime.hooks.worker) is not None else None
        )
        return None if execution is None else execution.name

    # -- serving objects -------------------------------------------------------------------------

    def serve(
        self,
        name: str,
        value: Any,
        *,
        namespace: str | None = None,
        data_only: bool = False,
        replica: bool = False,
    ) -> ActorHandle:
        """Expose an object of this program as a named actor.

        zray.get_actor(name) finds it from now on. Its methods run in process(), and its async
        methods on the caller's asyncio loop. It stays an actor until close(), or until any process
        calls zray.kill() on it. Neither affects the object itself or ends the program. With
        reconnect=True, each new session serves the object again.

        Args:
            name: the actor's name.
            value: any object whose class has public methods, which the cluster may then call.
            namespace: the namespace of the name; by default, this program's.
            data_only: whether to accept only calls whose arguments are plain data (numbers, text,
                bytes, lists, dicts, arrays), and to reject pickles, which can run code. Handles
                choose the right encoding automatically.
            replica: whether other programs may serve the same name, also with replica=True. Each
                caller uses one replica, and moves to another when that one stops.

        Raises:
            NameTakenError: a live actor has that name, and not both are replicas.
            NodeDiedError: the session is not connected.
            OptionError: the value is a class or a handle, has no callable methods, or has async
                methods while the caller is not on an asyncio loop.
        """
        namespace = namespace or self._runtime.job.namespace
        return self._served.serve(
            ServedObject(name, value, namespace=namespace, data_only=data_only, replica=replica)
        )

    def _set_paused(self, value: Any, is_paused: bool) -> None:
        """Stop or resume the calls of a served object, for the backpressure of a bridge."""
        for served, actor in self._served.live().items():
            if served.value is value and self._served.service is not None:
                self._served.service.set_paused(actor, is_paused)

    # -- other ways to drive the session ---------------------------------------------------------

    def run(self) -> None:
        """Call process() until close(), in a dedicated thread.

        Raises NodeDiedError as process() does.
        """
        with self._run_lock:
            poll = select.poll()
            poll.register(self.fileno(), select.POLLIN)
            while not self._is_closing:
                poll.poll()
                self.process()

    async def __aenter__(self) -> Embedded:
        loop = self.callbacks.loop = asyncio.get_running_loop()
        loop.add_reader(self.fileno(), self._process_on_loop)
        return self

    def _process_on_loop(self) -> None:
        try:
            self.process()
        except errors.NodeDiedError as error:  # The coroutines get it from their awaits.
            _log.error("zray: %s; embed(reconnect=True) would connect again", error)

    async def __aexit__(self, *_error: object) -> None:
        await self._close_on_loop()

    def __enter__(self) -> Embedded:
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _traceback: TracebackType | None,
    ) -> None:
        self.close()

    # -- shutdown --------------------------------------------------------------------------------

    def close(self, drain: float = 0.0) -> int:
        """End the session, and stop the node if embed() started it. The call is idempotent.

        Served objects stop accepting calls. Calls that are unfinished after the drain fail with
        TaskCancelledError, and every remaining callback runs before this method returns.

        Inside a callback or a served method, the session closes when process() returns. In a
        coroutine, use aclose(): this method blocks the loop, and leaves running async methods to
        finish afterwards. In both cases it returns 0, and the next close() returns the count.

        Args:
            drain: how many seconds to keep running callbacks and served methods, until this
                program's calls and the calls that its objects have accepted are finished.

        Returns the number of those calls that were cancelled.
        """
        self._drain_until = _deadline_after(drain)
        if os.getpid() != self._runtime.connection.pid:
            return 0  # A forked child owns none of this.
        if self._processing_thread is not None and _is_inside_process(sys._getframe(1)):
            self._is_closing = True
            return 0
        loop = self.callbacks.loop
        if loop is not None and loop.is_running() and loop is not asyncio._get_running_loop():
            closed = asyncio.run_coroutine_threadsafe(self._close_on_loop(), loop)
            with contextlib.suppress(TimeoutError, concurrent.futures.CancelledError):
                closed.result(min(drain + _LOOP_GRACE_S, threading.TIMEOUT_MAX))
        self._is_closing = True
        self._wakeup.set()  # This makes run() return.
        with self._run_lock, self._process_lock:
            self._close()
            cancelled, self._cancelled = self._cancelled, 0
        return cancelled

    async def aclose(self, drain: float = 0.0) -> int:
        """Do as close() does, while the asyncio loop keeps running."""
        self._drain_until = _deadline_after(drain)
        await self._close_on_loop()
        cancelled, self._cancelled = self._cancelled, 0
        return cancelled

    async def _close_on_loop(self) -> None:
        try:
            # A coroutine that has just got a result may make another call, so check twice.
            idle_checks = 0
            while not self._is_closing and time.monotonic() < self._drain_until and idle_checks < 2:
                idle_checks = idle_checks + 1 if self._advance_drain() else 0
                self.process()
                await asyncio.sleep(_DRAIN_POLL_S)
        finally:
            self._drain_until, self._is_closing = 0.0, True
            with self._run_lock, self._process_lock:
                self._close()
        for _ in range(_RESUME_ITERATIONS):
            await asyncio.sleep(0)  # asyncio.run() would cancel the waiters before they resume.

    def _before_shutdown(self) -> None:
        """Handle zray.shutdown() as close() without a drain, even inside a callback."""
        if not self._epoll.closed:
            self._is_closing = True
            self._wakeup.set()
            with self._process_lock:
                self._cancel_and_detach()

    def _advance_drain(self) -> bool:
        """Retire the served objects whose turn has come, and return whether all work is done."""
        admission, service = self._admission, self._served.service
        if self._draining is None:
            if self.is_connected:
                self._runtime.receiver.read_pending()  # Calls that were sent by now still run.
            self._draining = admission.unfinished()
            if self._reconnector is not None:
                self._reconnector.stop()
        if not self.is_connected:
            return not self.callbacks
        if any(library.queued_calls() for library in (*self._runtime.libraries.values(),)):
            return False
        if service is not None and (live := self._served.live()):
            # The program's earlier calls may call back, and only a replica has a substitute.
            self._draining &= admission.unfinished()
            service.retire(live[each] for each in live if each.is_replica or not self._draining)
        return not (self.callbacks or admission.in_flight() or self._served.live())

    def _close(self) -> None:
        """Drain and end the session. The caller holds the process lock."""
        if self._epoll.closed:
            return
        self._processing_thread = self._thread = threading.get_ident()
        loop, service, is_deferred = asyncio._get_running_loop(), self._served.service, False
        try:
            while (left_s := self._drain_until - time.monotonic()) > 0:
                if self._advance_drain():
                    break
                if loop is not None and service is not None and service.has_calls_on(loop):
                    self._drain_task = loop.create_task(self._close_on_loop())
                    is_deferred, self._is_closing = True, False
                    break
                if is_readable(self.fileno(), min(left_s, _DRAIN_POLL_S)):
                    self._process(time.monotonic())
        finally:
            try:
                if not is_deferred:
                    self._cancel_and_detach()
            finally:
                self._processing_thread = None
                if not is_deferred and global_state.runtime_if_ready() is self._runtime:
                    global_state.shutdown()

    def _cancel_and_detach(self) -> None:
        """Fail the unfinished calls, run all callbacks, and leave the program's loop."""
        if self._epoll.closed:
            return
        if self._reconnector is not None:
            self._reconnector.stop()
        admission = self._admission
        try:
            self._cancel_unfinished()
            refused_before = admission.refused
            for _ in range(_CLOSE_ROUNDS_MAX):
                self.callbacks.run_queued()
            if len(self.callbacks):
                knobs.reached("_CLOSE_ROUNDS_MAX")
            self._cancelled += admission.refused - refused_before if self.is_connected else 0
            settle_arrived()
        finally:
            admission.reject_all(_closed_error)
            self._detach()
            admission.fail_stored_results(_closed_error())
            admission.lift_limits()

    def _cancel_unfinished(self) -> None:
        runtime, admission, service = self._runtime, self._admission, self._served.service
        if self.is_connected:
            runtime.deferred.finish()
            runtime.receiver.read_pending()
        if not self.is_connected:
            admission.reject_all(runtime.connection.died_error)
            admission.fail_unfinished(runtime.connection.died_error())
            return
        self.callbacks.run_queued()  # These have values, and their new calls are still sent.
        for library in (*runtime.libraries.values(),):
            library.finish(node_ends=False)
        admission.reject_all(_cancellation)
        self._cancelled += admission.in_flight()
        if service is not None:
            self._cancelled += service.close()
        admission.cancel_awaited_calls()
        admission.fail_unfinished(_cancellation())

    def _detach(self) -> None:
        if self._epoll.closed:
            return
        loop = self.callbacks.loop
        if loop is not None and not loop.is_closed():
            if self._reconnector is not None:
                global_state.before_implicit_init = partial(_refuse_on, weakref.ref(loop))
            if loop.is_running() and loop is not asyncio._get_running_loop():
                loop.call_soon_threadsafe(loop.remove_reader, self.fileno())
            else:
                loop.remove_reader(self.fileno())
        self.fileno = _closed
        self._epoll.close()
        self._timer.close()
        self._wakeup.close()
        self.callbacks.close()

    def __repr__(self) -> str:
        state = "closed" if self._epoll.closed else f"at {self._runtime.connection.directory}"
        return f"<zray embedded in this process, {state}>"


_RUNS_CALLBACKS = (Embedded.process.__code__, Embedded._close.__code__)
