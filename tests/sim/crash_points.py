"""Deaths at named steps: kills at random find a process that waits.

What    Points has the steps at which somebody is to die, and how often the step is passed before.
        Whoever comes by such a step says so, and dies there.
Never   decides who comes by.
"""

from __future__ import annotations

import random
from typing import Protocol

OF_WORKERS = (
    *("publish: before", "publish: after", "cell", "checkpoint: before", "checkpoint: after"),
    *("cut: before", "cut: after", "send: before", "send: after", "start: before", "start: after"),
)
OF_NODES = (
    *("copy: sent", "copy: arrives", "kept: sent", "kept: arrives"),
    *("give: sent", "give: arrives", "over: sent", "over: arrives"),
    *("leave: sent", "leave: arrives"),
)
_PASSES = (0, 0, 1, 3, 10, 30)


class Mortal(Protocol):
    """A worker or a node."""

    def dies_at(self, point: str) -> None:
        """Be killed, now."""


class Points:
    """The deaths of one run."""

    def __init__(self) -> None:
        self._left: dict[str, list[int]] = {}
        """By step, how often it is passed still before somebody dies there."""

    def plan(self, luck: random.Random, *, nodes: bool) -> str:
        """Have somebody die at a step from now on; returns what is planned."""
        point = luck.choice(OF_NODES if nodes else OF_WORKERS)
        passes = luck.choice(_PASSES)
        self.add(point, passes)
        return f"{point}, {passes} passes later"

    def add(self, point: str, passes: int) -> None:
        """Have somebody die at a step when it was passed so many times."""
        self._left.setdefault(point, []).append(passes)

    def __bool__(self) -> bool:
        return bool(self._left)

    def reached(self, point: str, who: Mortal) -> None:
        """Somebody has come to a step."""
        left = self._left.get(point)
        if left is None:
            return
        if left[0] > 0:
            left[0] -= 1
            return
        del left[0]
        if not left:
            del self._left[point]
        who.dies_at(point)
