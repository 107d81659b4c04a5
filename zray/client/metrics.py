"""Users' own figures in one process, until its node is told of them.

What    Metrics adds up what counters and histograms were given since the last message, and has the
        last value of each gauge. They leave half a second after the first change, and at the end.
Never   lets who counts something wait for the node.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_left
from collections.abc import Mapping, Sequence

from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.protocol import messages
from zray.protocol.limits import EVENTS_LINGER_S, METRIC_ROWS_MAX, METRIC_TEXT_MAX
from zray.protocol.metrics import COUNTER, GAUGE, HISTOGRAM

Key = tuple[int, str, str, tuple[tuple[str, str], ...], tuple[float, ...]]
"""(kind, name, description, tags, boundaries)."""


class Metrics:
    """The figures of one process. Any thread changes them."""

    def __init__(self, sender: Sender, timers: Timers) -> None:
        self._sender = sender
        self._timers = timers
        # The collector or a signal may come in the middle, and run code that counts something too.
        self._lock = threading.RLock()
        self._changed: dict[Key, list[float]] = {}

    def count(self, name: str, text: str, tags: Mapping[str, str], value: float) -> None:
        """Add to a counter."""
        with self._lock:
            self._of((COUNTER, name, text, tuple(tags.items()), ()), 1)[0] += value

    def set(self, name: str, text: str, tags: Mapping[str, str], value: float) -> None:
        """Set a gauge."""
        with self._lock:
            self._of((GAUGE, name, text, tuple(tags.items()), ()), 1)[0] = value

    def observe(
        self,
        name: str,
        text: str,
        tags: Mapping[str, str],
        value: float,
        *,
        boundaries: Sequence[float],
    ) -> None:
        """Add a value to a histogram."""
        key = (HISTOGRAM, name, text, tuple(tags.items()), tuple(boundaries))
        with self._lock:
            values = self._of(key, len(boundaries) + 2)
            # NaN is below no boundary.
            values[len(boundaries) if math.isnan(value) else bisect_left(boundaries, value)] += 1
            values[-1] += value

    def _of(self, key: Key, count: int) -> list[float]:
        if not self._changed:
            self._timers.report_in(EVENTS_LINGER_S)
        return self._changed.setdefault(key, [0.0] * count)

    def send(self) -> None:
        """Tell the node what has changed (any thread)."""
        with self._lock:
            changed, self._changed = self._changed, {}
        rows = [
            [
                *(kind, name, _fitted(text), [[key, _fitted(value)] for key, value in tags]),
                *(list(boundaries), values),
            ]
            for (kind, name, text, tags, boundaries), values in changed.items()
        ]
        for at in range(0, len(rows), METRIC_ROWS_MAX):
            self._sender.notify(messages.METRICS, rows[at : at + METRIC_ROWS_MAX])


def _fitted(text: str) -> str:
    """Return what a node takes of a text: a tag may have no end, or be a file's name."""
    return text[:METRIC_TEXT_MAX].encode(errors="replace").decode()
