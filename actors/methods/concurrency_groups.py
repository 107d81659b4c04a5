"""Gives each concurrency group of an async actor its own event loop and thread.

A method that blocks therefore delays no other group. The main thread only dequeues the calls. The
calls of one group start in order.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from zray.client.task_context import Execution

from ..work_queue import ActorCall
from .event_loop import EventLoop
from .instance import Instance

_CLOSE_S = 1.0
"""The total time that an ending actor waits for methods that block its loops."""


class GroupLoops:
    """The event loops of one actor. Each starts on its group's first call.

    Args:
        make: creates a loop whose thread has not started.
        failed: called with the actor, the call and the error if a method or group does not exist.
    """

    def __init__(
        self,
        make: Callable[[], EventLoop],
        failed: Callable[[Instance, ActorCall, BaseException], None],
    ) -> None:
        self._make = make
        self._failed = failed
        self._loops: dict[str, EventLoop] = {}

    def _loop_of(self, group: str) -> EventLoop:
        loop = self._loops.get(group)
        if loop is None:
            loop = self._make()
            loop.start_thread()
            self._loops = {**self._loops, group: loop}  # Other threads may be iterating.
        return loop

    @property
    def default(self) -> EventLoop:
        return self._loop_of("")

    def run_inside(self, function: Callable[[], None]) -> None:
        """Run a function on the loop of the default group and wait for it."""
        self.default.run_inside(function)

    def submit(self, instance: Instance, call: ActorCall) -> None:
        try:
            group = instance.method(call.method).group
        except BaseException as error:
            self._failed(instance, call, error)
            return
        self._loop_of(group).submit(instance, call)

    def loops(self) -> list[EventLoop]:
        """Return the loops that have started (any thread)."""
        return list(self._loops.values())

    # -- from other threads ------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Raise CancelledError in a running call, and return its execution."""
        executions = (loop.cancel(client, number) for loop in self.loops())
        return next(filter(None, executions), None)

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        calls = (loop.find_waiting(client, number) for loop in self.loops())
        return next(filter(None, calls), None)

    def waiting(self) -> list[ActorCall]:
        return [call for loop in self.loops() for call in loop.waiting()]

    def abandon(self, instance: Instance) -> None:
        """Cancel a killed actor's running calls and drop its waiting ones."""
        for loop in self.loops():
            loop.abandon(instance)
            loop.stop()

    def close(self) -> None:
        """Cancel the remaining calls, and wait briefly for their finally clauses."""
        until = time.monotonic() + _CLOSE_S
        for loop in self.loops():
            loop.stop()
        for loop in self.loops():
            loop.join(max(0.0, until - time.monotonic()))
