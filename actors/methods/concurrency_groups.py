"""Gives each concurrency group of an async actor its own event loop and thread.

A method that blocks therefore delays no other group. The main thread only dequeues the calls. The
calls of one group start in order.
"""

import threading
import time
from collections.abc import Callable

from .dispatcher import Dispatcher
from .event_loop import EventLoop
from .instance import Instance

_CLOSE_S = 1.0
"""The total time that an ending actor waits for methods that block its loops."""


class GroupLoops:
    """The event loops of one actor. Each starts on its group's first call."""

    def __init__(
        self, dispatcher: Dispatcher, on_loop_exit: Callable[[BaseException], None]
    ) -> None:
        self._dispatcher, self._on_loop_exit = dispatcher, on_loop_exit
        self._lock = threading.Lock()
        self._loops: dict[str, EventLoop] = {}

    def _loop_of(self, group: str) -> EventLoop:
        with self._lock:  # Two threads of a shared worker may dispatch.
            loop = self._loops.get(group)
            if loop is None:
                loop = self._loops[group] = EventLoop(self._dispatcher, self._on_loop_exit)
                loop.start_thread()
        return loop

    @property
    def default(self) -> EventLoop:
        return self._loop_of("")

    def run_inside(self, function: Callable[[], None]) -> None:
        """Run a function on the loop of the default group and wait for it."""
        self.default.run_inside(function)

    def dispatch(self, instance: Instance) -> None:
        for group in self._dispatcher.ready_groups(instance):
            self._loop_of(group.name).wake(instance, group)

    def loops(self) -> list[EventLoop]:
        """Return the loops that have started (any thread)."""
        return list(self._loops.values())

    def abandon(self, _instance: Instance) -> None:
        """Stop the loops, which then cancel their tasks."""
        for loop in self.loops():
            loop.stop()

    def close(self) -> None:
        """Cancel the remaining calls, and wait briefly for their finally clauses."""
        until = time.monotonic() + _CLOSE_S
        for loop in self.loops():
            loop.stop()
        for loop in self.loops():
            loop.join(max(0.0, until - time.monotonic()))
