"""The task runs of the last two minutes, for the dashboard's task stream.

A span is [worker, function, start, duration, number of runs, whether any raised]. Its times are on
the clock of the queried node.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

from zray.protocol import knobs

RETENTION_S = knobs.rebuilds(125.0)
"""The age at which a span has left the task stream's axis."""
SPANS_MAX = knobs.rebuilds(8000)
"""The spans that a new browser gets. The nodes keep older ones, for zray.timeline()."""

Span = list[Any]
_STARTED_AT, _DURATION_S = 2, 3
"""Positions in a span, which the page receives as a JSON array."""


class Spans:
    """The spans of all workers, in order of arrival."""

    def __init__(self) -> None:
        self.recent: deque[Span] = deque(maxlen=SPANS_MAX)

    def add_events(
        self, events: Mapping[str, Iterable[dict[str, Any]]], ahead_s: Mapping[str, float]
    ) -> list[Span]:
        """Add the spans of new events, and return them.

        Args:
            events: the events, by node.
            ahead_s: the offset of each node's clock from that of the queried node.
        """
        new = [
            _span(row["fields"], ahead_s.get(node, 0.0))
            for node, rows in events.items()
            for row in rows
            if row["kind"] in ("task_executed", "call_executed") and _is_complete(row["fields"])
        ]
        new.sort(key=lambda span: span[_STARTED_AT])
        if len(self.recent) + len(new) > SPANS_MAX:
            knobs.reached("SPANS_MAX")
        self.recent.extend(new)
        return new

    def expire(self, now: float) -> None:
        while (
            self.recent
            and self.recent[0][_STARTED_AT] + self.recent[0][_DURATION_S] < now - RETENTION_S
        ):
            knobs.reached("RETENTION_S")
            self.recent.popleft()


def _is_complete(fields: Mapping[str, Any]) -> bool:
    """Return whether an event has all fields of a span. Workers pack these unchecked."""
    numbers = (fields.get("started_at"), fields.get("duration_s"), fields.get("count"))
    return (
        all(isinstance(each, int | float) for each in numbers)
        and {
            "worker",
            "function",
            "failed",
        }
        <= fields.keys()
    )


def _span(fields: Mapping[str, Any], ahead_s: float) -> Span:
    return [
        str(fields["worker"]),
        str(fields["function"]),
        round(fields["started_at"] - ahead_s, 4),
        round(fields["duration_s"], 6),
        fields["count"],
        int(bool(fields["failed"])),
    ]
