"""Lets the due timers of a shard enter at the rate at which they finish (a sliding window).

A *tick* is the call of a timer. If ticks queue for one resource, such as the shard's thread or a
pool of connections, they finish in order, and further ones would only take memory. Ticks that wait
for something else must not hold up other timers. So a tick stops counting once a later one has
finished, and all stop counting if none finishes for a while.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import takewhile

from zray.protocol import knobs

_TICKS_MAX = knobs.waits(4096, tiny=4)
"""The number of unfinished ticks at which a shard lets its further due timers wait."""
_STALLED_POLLS = knobs.tunes(20, tiny=2)
"""The polls without a finished tick after which the window empties. A count, unlike a time, does
not pass while one slow method has the shard's thread."""


class TickWindow:
    """A state machine without I/O. `unanswered` has the numbers of the shard's pending calls."""

    def __init__(self, unanswered: Container[int]) -> None:
        self._unanswered = unanswered
        self._due: set[bytes] = set()
        """The timers whose turns have yet to make their calls."""
        self.ticks: dict[int, None] = {}
        self._stalled_polls = 0

    def on_due(self, timer_id: bytes) -> None:
        self._due.add(timer_id)

    def on_turn(self, timer_id: bytes) -> None:
        self._due.discard(timer_id)

    def on_tick(self, number: int) -> None:
        self.ticks[number] = None

    def room(self, *, is_poll: bool) -> int:
        """Return how many timers may enter. After 0, the caller polls at a fixed interval."""
        if len(self._due) + len(self.ticks) >= _TICKS_MAX:
            newest = [*takewhile(self._unanswered.__contains__, reversed(self.ticks))]
            if len(newest) < len(self.ticks):
                self.ticks = dict.fromkeys(reversed(newest))
        if (room := _TICKS_MAX - len(self._due) - len(self.ticks)) <= 0:
            knobs.reached("_TICKS_MAX")
            self._stalled_polls += is_poll
            if self._stalled_polls < _STALLED_POLLS:
                return 0
            self._due, self.ticks, room = set(), {}, _TICKS_MAX
        self._stalled_polls = 0
        return room
