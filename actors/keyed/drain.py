"""Decides when a shard may change its code, and which calls it starts until then.

The code that has begun an *open* call (open_calls.py) must finish it. Any other turn can be undone,
and the new code runs it again. The shard first pauses: it starts only the calls that the running
turns may need. If open calls outlast that pause, all keys go on with the old code, and the shard
pauses again after those calls.
"""

from collections.abc import Set as AbstractSet
from enum import Enum, auto

_PAUSES_PER_UPGRADE = 3
"""An upgrade gives up after this many times the length of its pause."""


class Step(Enum):
    """The next step of a shard that is to change its code."""

    PAUSE = auto()
    GO_ON = auto()
    CHANGE = auto()
    GIVE_UP = auto()


class Drain:
    """One change of code."""

    def __init__(self, now: float, pause_s: float, *, may_give_up: bool) -> None:
        self.began_at = now
        self._pause_s, self._pause_end = pause_s, now + pause_s
        self._end = now + pause_s * _PAUSES_PER_UPGRADE if may_give_up else float("inf")
        self._slow: set[int] = set()
        """The open calls that have outlasted the pause."""

    @property
    def is_paused(self) -> bool:
        return not self._slow

    @property
    def due_at(self) -> float:
        """The time of the next step(), unless a turn ends first."""
        return min(self._pause_end, self._end) if self.is_paused else self._end

    def step(self, now: float, open_calls: AbstractSet[int], *, has_turns: bool) -> Step:
        if self._slow and open_calls.isdisjoint(self._slow):
            self._slow, self._pause_end = set(), now + self._pause_s
        if not open_calls and (not has_turns or now >= self.due_at):
            return Step.CHANGE
        if now >= self._end:
            return Step.GIVE_UP
        if self.is_paused and now >= self._pause_end:
            self._slow = {*open_calls}
        return Step.PAUSE if self.is_paused else Step.GO_ON
