"""Users' own figures on this node: sums of counters and histograms, last values of gauges.

What    A series is a name with its tags. What processes have added stays when they are gone; a
        gauge goes with the process that has set it last.
Never   keeps more than METRIC_SERIES_MAX series: further ones are counted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zray._records import define
from zray.protocol.limits import METRIC_SERIES_MAX
from zray.protocol.metrics import GAUGE


@define
class Series:
    """One figure: its row as METRICS has it, and who has changed it last, and when."""

    row: list[Any]
    process: bytes
    at: float


class Metrics:
    """The figures of one node."""

    def __init__(self) -> None:
        self._series: dict[tuple[Any, ...], Series] = {}
        self.left_out = 0
        """Changes of series beyond the bound."""

    def took(self, process: bytes, rows: Iterable[list[Any]], now: float) -> None:
        """A process tells what has changed."""
        for row in rows:
            kind, name, _text, tags, boundaries, values = row
            key = (kind, name, tuple(map(tuple, tags)), tuple(boundaries))
            known = self._series.get(key)
            if known is None and len(self._series) >= METRIC_SERIES_MAX:
                self.left_out += 1
            elif known is None:
                self._series[key] = Series(row, process, now)
            else:
                if kind != GAUGE:
                    *_, totals = known.row
                    values[:] = [old + new for old, new in zip(totals, values, strict=True)]
                known.row, known.process, known.at = row, process, now

    def process_died(self, process: bytes) -> None:
        """What it has measured last is true no more."""
        for key, series in list(self._series.items()):
            if key[0] == GAUGE and series.process == process:
                del self._series[key]

    def rows(self) -> list[list[Any]]:
        """Return the row of each series, and when it has changed last: gauges of nodes differ."""
        return [[*series.row, series.at] for series in self._series.values()]
