"""Buffers the user's metrics until they are sent to the node.

Counters and histograms accumulate their changes, and gauges keep their last value. The changes are
sent half a second after the first one and at shutdown, so an update never waits for the node.
"""

import math
import threading
from bisect import bisect_left
from collections.abc import Mapping, Sequence

from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.protocol import knobs, messages
from zray.protocol.limits import EVENTS_DELAY_S, METRIC_ROWS_MAX, METRIC_TEXT_MAX
from zray.protocol.metrics import COUNTER, GAUGE, HISTOGRAM, Metric
from zray.protocol.sizes import truncated

Key = tuple[int, str, str, tuple[tuple[str, str], ...], tuple[float, ...]]
"""(kind, name, description, tags, boundaries)."""


class Metrics:
    """The unsent metric changes of one process. Any thread may update them."""

    def __init__(self, sender: Sender, timers: Timers) -> None:
        self._sender = sender
        self._timers = timers
        # The lock is reentrant because a finalizer or signal handler may update a metric too.
        self._lock = threading.RLock()
        self._changed: dict[Key, list[float]] = {}

    def count(self, name: str, description: str, tags: Mapping[str, str], value: float) -> None:
        with self._lock:
            self._series((COUNTER, name, description, tuple(tags.items()), ()), 1)[0] += value

    def set(self, name: str, description: str, tags: Mapping[str, str], value: float) -> None:
        with self._lock:
            self._series((GAUGE, name, description, tuple(tags.items()), ()), 1)[0] = value

    def observe(
        self,
        name: str,
        description: str,
        tags: Mapping[str, str],
        value: float,
        *,
        boundaries: Sequence[float],
    ) -> None:
        """Add a value to a histogram."""
        key = (HISTOGRAM, name, description, tuple(tags.items()), tuple(boundaries))
        with self._lock:
            values = self._series(key, len(boundaries) + 2)
            # NaN belongs in the overflow bucket.
            values[len(boundaries) if math.isnan(value) else bisect_left(boundaries, value)] += 1
            values[-1] += value

    def _series(self, key: Key, count: int) -> list[float]:
        if not self._changed:
            self._timers.report_in(EVENTS_DELAY_S)
        return self._changed.setdefault(key, [0.0] * count)

    def send(self) -> None:
        """Send the changes to the node (any thread)."""
        with self._lock:
            changed, self._changed = self._changed, {}
        rows = [
            Metric(
                kind,
                name,
                _sanitize(text),
                [(key, _distinct_value(value)) for key, value in tags],
                boundaries,
                values,
            )
            for (kind, name, text, tags, boundaries), values in changed.items()
        ]
        if len(rows) > METRIC_ROWS_MAX:
            knobs.reached("METRIC_ROWS_MAX")
        for start in range(0, len(rows), METRIC_ROWS_MAX):
            self._sender.notify(messages.Metrics(rows[start : start + METRIC_ROWS_MAX]))


def _sanitize(text: str) -> str:
    """Truncate a text and make it valid UTF-8."""
    text = truncated(text, METRIC_TEXT_MAX, lambda: knobs.reached("METRIC_TEXT_MAX"))
    return text.encode(errors="replace").decode()


def _distinct_value(value: str) -> str:
    """Sanitize a tag's value, which may be very long or a raw file name, and keep it distinct."""
    if (text := _sanitize(value)) == value:
        return value
    from hashlib import blake2b  # Few programs get here, so the others do not import it.

    digest = blake2b(value.encode(errors="surrogatepass"), digest_size=8).hexdigest()
    return f"{text[: METRIC_TEXT_MAX - len(digest) - 1]}…{digest}"
