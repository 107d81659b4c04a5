"""The interface between zray and a foreign event loop: one descriptor and one function.

Embedded puts the transport, the control channel, the wakeup descriptor and a timer into one epoll
object. The program's loop thus needs no list of sockets and no timeout, and sees no edge-triggered
descriptor. Each call of process() reads messages, runs the calls of served objects, runs callbacks,
and then does the work of the I/O thread. It checks the clock after each call, because one message
may bring a thousand, and it leaves the descriptor readable if work remains.
"""

from __future__ import annotations

import asyncio
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any

from zray import _global_state, errors
from zray.actor import ActorHandle
from zray.client.core_worker import CoreWorker
from zray.client.hooks import ReaderLoop
from zray.interrupts.locks import OwnedRLock
from zray.net.poller import READABLE, new_poller
from zray.net.timerfd import Timer

from .callbacks import Callbacks
from .serving import serve

if TYPE_CHECKING:
    from zray.actors.embedded.service import Service

_ITERATION_S = 0.001
"""The time budget of process(). A call that has started runs to its end."""
_READ_S = 0.0005
"""The part of that budget for reading, which leaves time to run the calls that were read."""
_PERIODIC_DELAY_S = 0.01
"""The delay allowed for periodic work while calls arrive singly. It costs as much as a call."""


def _closed() -> int:
    return -1


def _is_inside_process(frame: FrameType | None) -> bool:
    while frame is not None and frame.f_code is not Embedded.process.__code__:
        frame = frame.f_back
    return frame is not None


class Embedded:
    """A zray session that the program's own loop drives. zray.embed() creates it.

    Watch its fileno() like a socket, and call process() when it is readable. Alternatively, use
    ``async with`` in asyncio, or call run() in a dedicated thread.
    """

    fileno: Callable[[], int]
    """Returns the descriptor to watch for reading, or -1 after close().

    It is a C function, because pollers call it before every wait.
    """

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._process_lock = OwnedRLock()
        """Held during process() and close(), so that only one thread runs them at a time."""
        self._run_lock = OwnedRLock()
        """Held by the thread that is in run()."""
        self._processing_thread: int | None = None
        """The thread that is in process()."""
        self._thread = threading.get_ident()
        """The thread that last called process(), and is expected to call it again."""
        self._is_woken = False
        self._next_poll_at = 0.0
        """The time at which to poll the other descriptors, even under constant traffic."""
        self._is_closing = False
        self._has_reported_death = False
        self._service: Service | None = None
        """Created by the first serve()."""
        self.callbacks = Callbacks(self._wake)
        self._timer = Timer()
        self._epoll = new_poller()
        self.fileno = self._epoll.fileno
        self._transport_fd = runtime.connection.transport.descriptor
        self._control_fd = runtime.connection.control.fileno()
        for descriptor in (
            self._transport_fd,
            self._control_fd,
            runtime.connection.wakeup.fileno(),
            self._timer.fileno(),
        ):
            self._epoll.register(descriptor, READABLE)
        runtime.connection.control.socket.setblocking(False)
        runtime.hooks.embedding_loop = self.callbacks
        runtime.hooks.reader_loop = ReaderLoop(
            self._will_flush, runtime.connection.wakeup.set, self._refuse_deadlock, self._detach
        )
        runtime.connection.wakeup.set()  # Connecting may have left work to do.

    # -- the event loop's interface --------------------------------------------------------------

    def process(self) -> None:
        """Do the pending work for about a millisecond, without blocking.

        Callbacks and the methods of served objects run here. If one of them calls process(), that
        call does nothing.

        Raises:
            NodeDiedError: once, when the node has died. Every pending result fails with the same
                error, and only close() remains to be called.
        """
        # An asynchronous exception may have left the flag set, so check the stack too.
        if self._processing_thread is not None and _is_inside_process(sys._getframe(1)):
            return
        if not self._process_lock.acquire(False):
            return  # Another thread is in process().
        try:
            if not self._is_closing:
                self._processing_thread = self._thread = threading.get_ident()
                self.callbacks.loop = asyncio._get_running_loop()
                self._process(time.monotonic())
        except BaseException:
            self._runtime.connection.after_interrupt()
            self._runtime.connection.wakeup.set()  # The interrupted work remains to be done.
            raise
        finally:
            self._processing_thread = None
            try:
                if self._is_closing:
                    self._close()
            finally:
                self._process_lock.release_all()

    def _process(self, started_at: float) -> None:
        if self._runtime.connection.closed and self._runtime.connection.node_died is None:
            # This is a forked child, and the session belongs to its parent.
            self._runtime.connection.check_usable()
        runtime, service, callbacks = self._runtime, self._service, self.callbacks
        timers, deadline = runtime.timers, started_at + _ITERATION_S
        runtime.connection.was_interrupted = False
        # Read the transport first, as the most urgent source. The others stay readable.
        count = (
            0
            if runtime.connection.node_died is not None
            else runtime.receiver.read_once(started_at + _READ_S)
        )
        is_fast_path = count > 0 and started_at < self._next_poll_at
        if not is_fast_path:
            self._next_poll_at = started_at + _ITERATION_S
            self._poll_others()
        has_more = service is not None and service.work(deadline)
        callbacks.run_until(deadline)
        if runtime.connection.node_died is not None:
            self._on_node_died()
            return
        if is_fast_path and not (
            has_more
            or callbacks
            or timers.armed
            or any(runtime.sender.unsent)
            or runtime.connection.transport.has_message()
        ):
            self._timer.set(started_at + _PERIODIC_DELAY_S)
            return
        runtime.periodic.end_iteration()
        if has_more or callbacks or (count and runtime.connection.transport.has_message()):
            runtime.connection.wakeup.set()
            return
        left_ms = timers.sleep_ms()
        if left_ms is not None:
            self._timer.set(time.monotonic() + left_ms / 1000)

    def _poll_others(self) -> None:
        """Handle the events of all descriptors except the transport."""
        runtime = self._runtime
        for descriptor, _events in self._epoll.poll(0):
            if descriptor == self._control_fd:
                runtime.receiver.read_control()
            elif descriptor == self._timer.fileno():
                self._timer.clear()
            elif descriptor != self._transport_fd:
                runtime.connection.wakeup.clear()
        self._is_woken = False  # Reset this last: an earlier waker's work is about to run.

    def _on_node_died(self) -> None:
        """Stop polling the dead node's descriptors, which stay readable, and raise once."""
        if self.callbacks:
            self._runtime.connection.wakeup.set()
        if self._has_reported_death:
            return
        self._has_reported_death = True
        for descriptor in (self._control_fd, self._runtime.connection.transport.descriptor):
            self._epoll.unregister(descriptor)
        raise self._runtime.connection.died_error()

    # -- hooks for the core worker ---------------------------------------------------------------

    def _wake(self) -> None:
        """Make the descriptor readable, so that process() is called (any thread)."""
        if not self._is_woken and self._processing_thread != threading.get_ident():
            self._is_woken = True
            self._runtime.connection.wakeup.set()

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
        execution = current() if (current := self._runtime.hooks.execution) is not None else None
        return None if execution is None else execution.name

    # -- serving objects -------------------------------------------------------------------------

    def serve(
        self, name: str, value: Any, *, namespace: str | None = None, data_only: bool = False
    ) -> ActorHandle:
        """Expose an object of this program as a named actor.

        zray.get_actor(name) finds it from now on. Its methods run in process(), and its async
        methods on the caller's asyncio loop. It stays an actor until close(), or until any process
        calls zray.kill() on it. Neither affects the object itself or ends the program.

        Args:
            name: the actor's name.
            value: any object whose class has public methods, which the cluster may then call.
            namespace: the namespace of the name; by default, this program's.
            data_only: whether to accept only calls whose arguments are plain data (numbers, text,
                bytes, lists, dicts, arrays), and to reject pickles, which can run code. Handles
                choose the right encoding automatically.

        Raises:
            NameTakenError: a live actor has that name.
            OptionError: the value is a class or a handle, has no callable methods, or has async
                methods while the caller is not on an asyncio loop.
        """
        if self._service is None:
            from zray.actors.embedded.service import Service

            self._service = Service(self._runtime, self._wake)
        return serve(
            self._runtime,
            self._service,
            value,
            name=name,
            namespace=namespace,
            data_only=data_only,
        )

    # -- other ways to drive the session ---------------------------------------------------------

    def run(self) -> None:
        """Call process() until close(), in a dedicated thread.

        Raises NodeDiedError when the node has died and all callbacks have run.
        """
        with self._run_lock:
            poll = select.poll()
            poll.register(self.fileno(), select.POLLIN)
            death = None
            while not self._is_closing:
                poll.poll()
                try:
                    self.process()
                except errors.NodeDiedError as error:
                    death = error
                if death is not None and not self.callbacks:
                    raise death

    async def __aenter__(self) -> Embedded:
        loop = self.callbacks.loop = asyncio.get_running_loop()
        loop.add_reader(self.fileno(), self.process)
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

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

    def close(self) -> None:
        """End the session, and stop the node if embed() started it. The call is idempotent.

        Served objects stop being actors, and queued callbacks are dropped. Inside a callback or a
        method, the call takes effect when process() returns, so the method's result is still sent.
        """
        if os.getpid() != self._runtime.connection.pid:
            return  # A forked child owns none of this.
        self._is_closing = True
        if self._processing_thread is not None and _is_inside_process(sys._getframe(1)):
            return
        self._runtime.connection.wakeup.set()  # This makes run() return.
        with self._run_lock, self._process_lock:
            self._close()

    def _close(self) -> None:
        runtime = self._runtime
        if self._epoll.closed:
            return
        if self._service is not None and not runtime.connection.closed:
            self._service.close()
        if _global_state.runtime_if_ready() is runtime:
            _global_state.shutdown()
        self._detach()

    def _detach(self) -> None:
        """Detach from the program's loop when the session ends."""
        self._is_closing = True
        if self._epoll.closed:
            return
        loop = self.callbacks.loop
        if loop is not None and not loop.is_closed():
            if loop.is_running() and loop is not asyncio._get_running_loop():
                loop.call_soon_threadsafe(loop.remove_reader, self.fileno())
            else:
                loop.remove_reader(self.fileno())
        self.fileno = _closed
        self._epoll.close()
        self._timer.close()
        self.callbacks.clear()

    def __repr__(self) -> str:
        state = "closed" if self._epoll.closed else f"at {self._runtime.connection.directory}"
        return f"<zray embedded in this process, {state}>"
