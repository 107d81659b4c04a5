"""The clock of an actor's stored timers, which neither a step nor a skew of the wall clock moves.

The clock begins at the time of day and advances with the boot clock, which counts a suspend. Its
*mark* is stored with the due times, and sets the clock of a later incarnation in one of two
ways:

- In the same life of the actor, its age gives the time that has passed. The owner node measures the
  age with its boot clock, and its successor goes on with that.
- After a revival only the wall clock can tell. The clock never goes back behind the mark, so a
  slower machine stalls no timer.
"""

import time

from zray.host.boot_clock import boot_time, suspended_s
from zray.journal.checkpoints import ClockMark

_AGREEMENT_S = 2.0
"""The wall clock is preferred if it agrees this well with the age, which a message has delayed."""


class TimerClock:
    """The clock of one incarnation.

    Args:
        epoch: identifies the actor's life, from its creation or revival. None if it is unknown.
        born_at: the beginning of that life on this machine's boot clock.
    """

    def __init__(self, epoch: float | None, born_at: float) -> None:
        self._epoch, self._born_at = epoch, born_at
        self._offset = _wall_offset()
        self.is_used = False
        """Whether any due time refers to this clock."""

    def now(self) -> float:
        self.is_used = True
        return boot_time() + self._offset

    def from_monotonic(self, monotonic: float) -> float:
        self.is_used = True
        return monotonic + suspended_s() + self._offset

    def to_monotonic(self, reading: float) -> float:
        self.is_used = True
        return reading - self._offset - suspended_s()

    def mark(self) -> ClockMark:
        now = self.now()
        return ClockMark(now, now - time.time(), self._epoch, self._born_at + self._offset)

    def restore(self, mark: ClockMark) -> None:
        """Go on from the mark of an earlier incarnation."""
        self._offset = _wall_offset() + mark.lead_s
        by_age = mark.born_at - self._born_at
        is_same_life = self._epoch is not None and mark.epoch == self._epoch
        if is_same_life and abs(by_age - self._offset) > _AGREEMENT_S:
            self._offset = by_age
        self.advance_to(mark.at)

    def advance_to(self, reading: float) -> None:
        """Record that an earlier incarnation has seen this time."""
        self._offset += max(0.0, reading - self.now())


def _wall_offset() -> float:
    wall_time = time.time()  # First, so that a pause here makes no timer early.
    return wall_time - boot_time()
