"""A sliding window over lifetime counters, so that a health check reports only recent events."""

from collections import Counter, deque
from collections.abc import Callable

RECENT_S = 30.0
"""An event is a problem for at most this long. A cause that persists produces new events."""
SAMPLE_S = 5.0

Totals = dict[str, Counter[str]]
"""For each kind of event, the counts by reason or name."""


class RecentCounts:
    """The growth of some counters within the window.

    Args:
        totals: returns a copy of the counters.
    """

    def __init__(self, totals: Callable[[], Totals]) -> None:
        self._totals = totals
        self._samples = deque[Totals]([{}], maxlen=round(RECENT_S / SAMPLE_S))

    def sample(self) -> None:
        """Advance the window. Called every SAMPLE_S."""
        self._samples.append(self._totals())

    def counts(self) -> Totals:
        oldest = self._samples[0]
        return {kind: each - oldest.get(kind, Counter()) for kind, each in self._totals().items()}
