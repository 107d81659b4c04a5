"""The events of a node: what their values are called, and how those come out of a batch.

What    EVENT_FIELDS has the names by kind; opened() takes batches apart for whoever has asked for
        those since a mark.
Never   sends or keeps an event (brokers/telemetry/events.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from .packing import unpackb

OTHER = "other"
"""What functions are counted as beyond FUNCTIONS_COUNTED_MAX names."""

_EXECUTED = (
    *("task", "function", "worker", "started_at", "duration_s"),
    *("failed", "count", "pid"),
)
"""Of one task or call, or of ``count`` that ran one after the other, ``task`` being the first.

``failed``: whether one of them raised; of those that the node scheduled, each that did is a
task_failed besides. Workers pack these themselves (actors/telemetry/events.py), in this order.
"""

EVENT_FIELDS: Mapping[str, tuple[str, ...]] = {
    "node_started": ("node", "resources"),
    "worker_started": ("worker", "pid"),
    "worker_died": ("worker", "pid", "reason"),
    "job_started": ("job", "pid", "entrypoint"),
    "job_finished": ("job", "state"),
    "task_submitted": ("job", "first", "count", "function"),
    "task_executed": _EXECUTED,
    "call_executed": _EXECUTED,
    "events_dropped": ("worker", "pid", "count"),
    "task_retried": ("task", "function", "attempt", "reason"),
    "task_failed": ("task", "function", "reason"),
    "actor_state": ("actor", "state", "worker", "incarnation", "reason"),
    "object_spilled": ("object", "size_bytes"),
    "object_lost": ("object", "reason"),
}
"""Names of the values of each kind of event, in their order."""


def named(names: tuple[str, ...], values: Sequence[Any]) -> dict[str, Any]:
    """Return the values of one event by name."""
    # A newer worker may send kinds and values that this release has no name for.
    surplus = tuple(f"value_{index}" for index in range(len(names), len(values)))
    return dict(zip(names + surplus, values, strict=False))


def opened(batches: Iterable[Sequence[Any]], mark: int | None) -> Iterator[dict[str, Any]]:
    """Yield the events of batches from a mark on, as rows of the state API without their node.

    Args:
        batches: [number of the first event, packed events] of each, the oldest first.
        mark: of the first event that is wanted; None: all are.
    """
    for first, packed in batches:
        for number, record in enumerate(_records(packed), start=first):
            if (mark is None or number >= mark) and _is_event(record):
                kind, at, *values = record
                fields = {
                    name: value.hex() if type(value) is bytes else value
                    for name, value in named(EVENT_FIELDS.get(kind, ()), values).items()
                }
                yield {"kind": kind, "time": at, "fields": fields}


def newest(
    its: Mapping[str, Any], mark: int | None, limit: int
) -> tuple[list[dict[str, Any]], int]:
    """Return the newest events that a node has told since a mark, and how many are left out.

    Args:
        its: the answer of the node, "batches" and how many it has "left_out" itself.
        mark: as for opened().
        limit: how many at most.
    """
    rows = list(opened(its["batches"], mark))
    surplus = max(0, len(rows) - limit)
    return rows[surplus:], surplus + its["left_out"]


def _records(packed: bytes) -> list[Any]:
    """Return the events of a batch; of a garbled one, as a worker may have packed it, none."""
    try:
        records = unpackb(packed, strict_map_key=False)
    except Exception:  # msgpack raises a dozen types for malformed input
        records = None
    return records if isinstance(records, list) else []


def _is_event(record: Any) -> bool:
    return (
        type(record) is list
        and len(record) >= 2
        and type(record[0]) is str
        and type(record[1]) in (int, float)
    )
