"""Lets the due timers of a shard enter at the rate at which they finish (a sliding window).

A *tick* is the call of a timer. If ticks queue for one resource, such as the shard's thread or a
pool of connections, they finish in order, and further ones would only take memory. Ticks that wait
for something else must not hold up other timers. So a tick stops counting once a later one has
finished, and all stop counting if none finishes for a while.
"""

from collections.abc import Collection
from itertools import takewhile

from zray.protocol import knobs

_TICKS_MAX = knobs.waits(4096, tiny=4)
"""The number of unfinished ticks at which a shard lets its further due timers wait."""
_STALLED_POLLS = knobs.tunes(20, tiny=2)
"""The polls without any progress after which the window empties. A count, unlike a time, does
not pass while one slow method has the shard's thread."""


class TickWindow:
    """A state machine without I/O. `unanswered` has the numbers of the shard's pending calls."""

    def __init__(self, unanswered: Collection[int]) -> None:
        self._unanswered = unanswered
        self._due: set[bytes] = set()
        """The timers whose turns have yet to make their calls."""
        self._counted: dict[int, None] = {}
        self.ticks: set[int] = set()
        """All unanswered ticks, and some answered ones."""
        self._stalled_polls = 0
        self._is_busy = False
        """Whether the last scan has freed little, so that only a poll is worth another one."""

    def on_due(self, timer_id: bytes) -> None:
        self._due.add(timer_id)

    def on_turn(self, timer_id: bytes) -> None:
        self._due.discard(timer_id)
        self._stalled_polls = 0

    def on_tick(self, number: int) -> None:
        self._counted[number] = None
        if len(self.ticks) > 2 * len(self._unanswered):  # Amortized.
            self.ticks = {*filter(self._unanswered.__contains__, self.ticks)}
        self.ticks.add(number)

    def room(self, *, is_poll: bool) -> int:
        """Return how many timers may enter. After 0, the caller polls at a fixed interval."""
        if len(self._due) + len(self._counted) >= _TICKS_MAX and (is_poll or not self._is_busy):
            newest = [*takewhile(self._unanswered.__contains__, reversed(self._counted))]
            self._counted = dict.fromkeys(reversed(newest))
            self._is_busy = 2 * (len(self._due) + len(newest)) > _TICKS_MAX
        if (room := _TICKS_MAX - len(self._due) - len(self._counted)) <= 0:
            knobs.reached("_TICKS_MAX")
            self._stalled_polls += is_poll
            if self._stalled_polls < _STALLED_POLLS:
                return 0
            self._due, self._counted, room = set(), {}, _TICKS_MAX
        self._stalled_polls = 0
        return room
