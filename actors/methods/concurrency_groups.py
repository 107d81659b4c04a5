"""Event loops of one async actor with concurrency groups: one for each group that is called.

What    Each group has a loop in a thread of its own, so that a method that blocks holds up no
        other group. The main thread runs none of them: it takes the calls.
Never   starts calls of one group out of order.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from zray.client.task_context import Execution

from ..work_queue import ActorCall
from .event_loop import EventLoop
from .instance import Instance

_CLOSE_S = 1.0
"""How long an actor's end waits for methods that block, all loops together."""


class GroupLoops:
    """The loops of one actor.

    Args:
        make: a loop, whose thread has not started.
        failed: told of a call that names no method or group: the actor, the call, and why.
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
            self._loops = {**self._loops, group: loop}  # Others may be reading.
        return loop

    @property
    def default(self) -> EventLoop:
        """The loop of the default group."""
        return self._loop_of("")

    def run_inside(self, function: Callable[[], None]) -> None:
        """Run a function on the loop of the default group and wait for it."""
        self.default.run_inside(function)

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Take a call; it begins when its group has room."""
        try:
            group = instance.method(call.method).group
        except BaseException as error:
            self._failed(instance, call, error)
            return
        self._loop_of(group).submit(instance, call)

    def loops(self) -> list[EventLoop]:
        """Return the loops that have begun (any thread)."""
        return list(self._loops.values())

    # -- from other threads ------------------------------------------------------------------------

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Cancel a call that runs: CancelledError where it awaits."""
        found = (loop.cancel(client, number) for loop in self.loops())
        return next(filter(None, found), None)

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        """Return a call that has been taken and has not begun."""
        found = (loop.find_waiting(client, number) for loop in self.loops())
        return next(filter(None, found), None)

    def waiting(self) -> list[ActorCall]:
        """Return the calls that have been taken and have not begun."""
        return [call for loop in self.loops() for call in loop.waiting()]

    def abandon(self, instance: Instance) -> None:
        """The actor was killed: cancel what runs, forget what waits."""
        for loop in self.loops():
            loop.abandon(instance)
            loop.stop()

    def close(self) -> None:
        """The actor ends: what is left is cancelled, and runs its finally clauses."""
        until = time.monotonic() + _CLOSE_S
        for loop in self.loops():
            loop.stop()
        for loop in self.loops():
            loop.join(max(0.0, until - time.monotonic()))
