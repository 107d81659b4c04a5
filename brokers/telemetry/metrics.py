"""The user-defined metrics of a node: counters, histograms and gauges.

A series is a name with its tags. Counters and histograms are summed over processes and outlive
them. A gauge is deleted when the process that last set it dies. Updates of series beyond
METRIC_SERIES_MAX are only counted.
"""

from collections.abc import Iterable
from typing import Any

from msgspec import Struct
from msgspec.structs import astuple

from zray.protocol import knobs
from zray.protocol.limits import METRIC_SERIES_MAX
from zray.protocol.metrics import GAUGE, Metric


class Series(Struct):
    """One series: its row in the format of METRICS, and the process and time of its last update."""

    row: Metric
    process: bytes
    updated_at: float


class Metrics:
    """All series of one node."""

    def __init__(self) -> None:
        self._series: dict[tuple[Any, ...], Series] = {}
        self.dropped = 0
        """The number of updates that were dropped because there were too many series."""

    def update(self, process: bytes, rows: Iterable[Metric], now: float) -> None:
        """Merge the updates that a process has reported."""
        for row in rows:
            key = (row.kind, row.name, tuple(row.tags), tuple(row.boundaries))
            series = self._series.get(key)
            if series is None and len(self._series) >= METRIC_SERIES_MAX:
                knobs.reached("METRIC_SERIES_MAX")
                self.dropped += 1
            elif series is None:
                self._series[key] = Series(row, process, now)
            else:
                if row.kind != GAUGE:
                    pairs = zip(series.row.values, row.values, strict=True)
                    row.values = [old + new for old, new in pairs]
                series.row, series.process, series.updated_at = row, process, now

    def process_died(self, process: bytes) -> None:
        """Delete the gauges that a dead process was the last to set."""
        for key, series in list(self._series.items()):
            if key[0] == GAUGE and series.process == process:
                del self._series[key]

    def rows(self) -> list[list[Any]]:
        """Return each row with the time of its last update, which orders gauges across nodes."""
        return [[*astuple(series.row), series.updated_at] for series in self._series.values()]
