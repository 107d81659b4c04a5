"""What a foreign loop needs of zray: one descriptor, and one function to call.

What    Embedded drives the session of this process: process() does what is due, and no thread of
        ours does. fileno() is readable whenever there is something to do, timers included. An
        asyncio loop calls process() by itself.
Never   blocks in process(), or does more there than for about a millisecond: what is left keeps
        the descriptor readable.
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
from zray.client.core_worker import Runtime
from zray.client.hooks import ReaderLoop
from zray.interrupts.locks import OwnLock
from zray.net.poller import READABLE, new_poller
from zray.net.timerfd import Timer

from .callbacks import Callbacks
from .serving import serve

if TYPE_CHECKING:
    from zray.actors.embedded.service import Service

_TURN_S = 0.001
"""For so long process() works; what it has begun it ends."""
_READ_S = 0.0005
"""Of that, for reading: what has arrived is to be run as well."""
_LATE_S = 0.01
"""What is due in time may wait so long while calls come one by one: it costs as much as they do."""


def _closed() -> int:
    return -1


def _is_in_a_turn(frame: FrameType | None) -> bool:
    """Return whether the calling code runs in process()."""
    while frame is not None and frame.f_code is not Embedded.process.__code__:
        frame = frame.f_back
    return frame is not None


class Embedded:
    """zray in this process, driven by the program's own loop. zray.embed() makes it.

    Watch it like a socket (it has a fileno()) and call process() when it is readable; or use it
    in asyncio with ``async with``; or give run() to a thread.
    """

    fileno: Callable[[], int]
    """Returns the descriptor to watch for reading; -1 once it is closed.

    A function of C, since pollers call it each time before they wait.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._turn = OwnLock()
        """Held while process() works: one thread at a time, and none while we close."""
        self._running = OwnLock()
        """Held by the thread that is in run()."""
        self._working: int | None = None
        """The thread that is in process()."""
        self._thread = threading.get_ident()
        """Which was there last, and comes again."""
        self._is_woken = False
        self._look_at = 0.0
        """When to look at what else makes us readable, though messages come without end."""
        self._is_closing = False
        self._told_of_death = False
        self._service: Service | None = None
        """From the first serve() on."""
        self.callbacks = Callbacks(self._wake)
        self._timer = Timer()
        self._epoll = new_poller()
        self.fileno = self._epoll.fileno
        self._inbox = runtime.connection.transport.descriptor
        self._lifeline = runtime.connection.control.fileno()
        for descriptor in (
            self._inbox,
            self._lifeline,
            runtime.connection.wakeup.fileno(),
            self._timer.fileno(),
        ):
            self._epoll.register(descriptor, READABLE)
        runtime.connection.control.socket.setblocking(False)
        runtime.hooks.embedding_loop = self.callbacks
        runtime.hooks.reader_loop = ReaderLoop(
            self._sends_soon, runtime.connection.wakeup.set, self._refuse_endless, self._let_go
        )
        runtime.connection.wakeup.set()  # What connecting has left to do.

    # -- the whole of what a loop uses -------------------------------------------------------------

    def process(self) -> None:
        """Do what is due, for about a millisecond; never blocks.

        Callbacks and methods of served objects run here. One that calls process() is in it already:
        that does nothing.

        Raises:
            NodeDiedError: once, when the node has ended. Whoever waits for an outcome gets the
                same error; after that there is nothing to do here but close().
        """
        # An exception from outside may have left the mark of a turn that is over: the stack knows.
        if self._working is not None and _is_in_a_turn(sys._getframe(1)):
            return
        if not self._turn.acquire(False):
            return  # Another thread is at it.
        try:
            if not self._is_closing:
                self._working = self._thread = threading.get_ident()
                self.callbacks.loop = asyncio._get_running_loop()
                self._process(time.monotonic())
        except BaseException:
            self._runtime.connection.after_interrupt()
            self._runtime.connection.wakeup.set()  # What it has kept us from is still to be done.
            raise
        finally:
            self._working = None
            try:
                if self._is_closing:
                    self._close()
            finally:
                self._turn.let_go()

    def _process(self, began: float) -> None:
        if self._runtime.connection.closed and self._runtime.connection.node_died is None:
            # In a forked child: the session is its parent's.
            self._runtime.connection.check_usable()
        runtime, service, callbacks = self._runtime, self._service, self.callbacks
        timers, end = runtime.timers, began + _TURN_S
        runtime.connection.was_interrupted = False
        # First what is there mostly, and awaited. All else keeps our descriptor readable.
        count = (
            0
            if runtime.connection.node_died is not None
            else runtime.receiver.read_once(began + _READ_S)
        )
        is_short = count > 0 and began < self._look_at
        if not is_short:
            self._look_at = began + _TURN_S
            self._look()
        has_more = service is not None and service.work(end)
        callbacks.call(end)
        if runtime.connection.node_died is not None:
            self._node_died()
            return
        if is_short and not (
            has_more
            or callbacks
            or timers.armed
            or any(runtime.sender.unsent)
            or runtime.connection.transport.has_message()
        ):
            self._timer.set(began + _LATE_S)
            return
        runtime.periodic.end_iteration()
        if has_more or callbacks or (count and runtime.connection.transport.has_message()):
            runtime.connection.wakeup.set()
            return
        left_ms = timers.sleep_ms()
        if left_ms is not None:
            self._timer.set(time.monotonic() + left_ms / 1000)

    def _look(self) -> None:
        """Hear what makes us readable, but for the inbox."""
        runtime = self._runtime
        for descriptor, _events in self._epoll.poll(0):
            if descriptor == self._lifeline:
                runtime.receiver.read_control()
            elif descriptor == self._timer.fileno():
                self._timer.clear()
            elif descriptor != self._inbox:
                runtime.connection.wakeup.clear()
        self._is_woken = False  # Behind that: who wakes us in between has left what we see now.

    def _node_died(self) -> None:
        """The lifeline stays readable for ever: watch what can still bring something."""
        if self.callbacks:
            self._runtime.connection.wakeup.set()
        if self._told_of_death:
            return
        self._told_of_death = True
        for descriptor in (self._lifeline, self._runtime.connection.transport.descriptor):
            self._epoll.unregister(descriptor)
        raise self._runtime.connection.died_error()

    # -- what others tell us -----------------------------------------------------------------------

    def _wake(self) -> None:
        """There is something to do in process() (any thread)."""
        if not self._is_woken and self._working != threading.get_ident():
            self._is_woken = True
            self._runtime.connection.wakeup.set()

    def _sends_soon(self) -> bool:
        """Whether the caller is on the loop, which comes back to us and sends what has gathered."""
        if threading.get_ident() != self._thread:
            return False
        self._wake()
        return True

    def _refuse_endless(self) -> None:
        """Somebody waits without a timeout: raise where the loop would stand still for ever."""
        if self._runtime.connection.closed or self._runtime.connection.node_died is not None:
            return  # They are told of that.
        where, loop = None, asyncio._get_running_loop()
        if self._working == threading.get_ident():
            where = self.callbacks.running or self._method()
        elif loop is not None and loop is self.callbacks.loop:
            where = self._method()
        if where is not None:
            raise errors.LoopWaitError(
                f"{where} waits without a timeout for what is not here, in the loop that has to"
                " bring it: use `await ref` in an async method, or ref.add_done_callback(); or give"
                " a timeout, and the loop stands still until then"
            )

    def _method(self) -> str | None:
        """Return which method of a served object calls; None: none."""
        execution = current() if (current := self._runtime.hooks.execution) is not None else None
        return None if execution is None else execution.name

    # -- what is called ----------------------------------------------------------------------------

    def serve(
        self, name: str, value: Any, *, namespace: str | None = None, data_only: bool = False
    ) -> ActorHandle:
        """Let the cluster call the methods of an object that lives here.

        zray.get_actor(name) finds it from now on; its methods run in process(), async ones on the
        asyncio loop of the caller. It is an actor until close(), or until zray.kill() takes it out
        of service, here or elsewhere. The object stays the program's, and the program goes on.

        Args:
            name: of the actor.
            value: any object whose class has public methods: those may be called.
            namespace: where its name is; None: this program's.
            data_only: take calls whose arguments are data (numbers, text, bytes, lists, dicts,
                arrays) and refuse pickles, which are code. Handles send what fits by themselves.

        Raises:
            NameTakenError: an actor of that name lives.
            OptionError: it is a class, a handle, or has nothing that may be called; or it has async
                methods, and the caller is not on an asyncio loop.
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

    # -- other ways to drive it --------------------------------------------------------------------

    def run(self) -> None:
        """Process until close(): for a thread that has nothing else to do.

        Raises NodeDiedError when the node has ended and everybody was told.
        """
        with self._running:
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

    # -- the end -----------------------------------------------------------------------------------

    def close(self) -> None:
        """End the session, and the node that embed() has started. Safe to call twice.

        What is served ends, callbacks that wait are not called. In a callback or a method it takes
        effect when process() ends, so that the result of a method is sent before.
        """
        if os.getpid() != self._runtime.connection.pid:
            return  # In a forked child nothing of it is ours.
        self._is_closing = True
        if self._working is not None and _is_in_a_turn(sys._getframe(1)):
            return
        self._runtime.connection.wakeup.set()  # Whoever is in run() leaves it.
        with self._running, self._turn:
            self._close()

    def _close(self) -> None:
        runtime = self._runtime
        if self._epoll.closed:
            return
        if self._service is not None and not runtime.connection.closed:
            self._service.close()
        if _global_state.runtime_if_ready() is runtime:
            _global_state.shutdown()
        self._let_go()

    def _let_go(self) -> None:
        """The session ends: leave the program's loop."""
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
