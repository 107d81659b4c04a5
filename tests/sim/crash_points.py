"""Crash points: kills a worker or node at a named step of the journal protocol.

A kill at a random time nearly always hits a process that is waiting, and misses the short windows
around a journal write or a reply.
"""

import random
from typing import Protocol

WORKER_POINTS = (
    *("publish: before", "publish: after", "cell", "checkpoint: before", "checkpoint: after"),
    *("cut: before", "cut: after", "send: before", "send: after", "start: before", "start: after"),
)
SHARD_POINTS = tuple(
    f"{step}: {when}"
    for step in ("checkpoint", "sync", "database", "cut", "send", "call")
    for when in ("before", "after")
)
"""The points of a real worker with a journal: its commit, the fdatasync() of a durable one, the
move of a shard's rows to its database, the journal's truncation, its replies, and its calls."""
NODE_POINTS = (
    *("copy: sent", "copy: arrives", "kept: sent", "kept: arrives"),
    *("give: sent", "give: arrives", "over: sent", "over: arrives"),
    *("leave: sent", "leave: arrives"),
)
_PASSES = (0, 0, 1, 3, 10, 30)


class Crashable(Protocol):
    """A worker or node that can die at a crash point."""

    def crash_at(self, point: str) -> None:
        """Die immediately."""


class CrashPoints:
    """The armed crash points of one run."""

    def __init__(self) -> None:
        self._left: dict[str, list[int]] = {}
        """By crash point, the number of passes left before each planned crash."""
        self.fired: list[str] = []

    def plan(self, rng: random.Random, *, nodes: bool) -> str:
        """Arm a random crash point, and return a description for the trace."""
        point = rng.choice(NODE_POINTS if nodes else WORKER_POINTS)
        passes = rng.choice(_PASSES)
        self.add(point, passes)
        return f"{point}, {passes} passes later"

    def add(self, point: str, passes: int) -> None:
        """Arm a crash point, which fires after it has been passed `passes` times."""
        self._left.setdefault(point, []).append(passes)

    def clear(self) -> None:
        self._left.clear()

    def __bool__(self) -> bool:
        return bool(self._left)

    def reached(self, point: str, who: Crashable) -> None:
        """Count one pass of a crash point, and kill the caller if the point fires."""
        left = self._left.get(point)
        if left is None:
            return
        if left[0] > 0:
            left[0] -= 1
            return
        del left[0]
        if not left:
            del self._left[point]
        self.fired.append(point)
        who.crash_at(point)
