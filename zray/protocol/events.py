"""The field names of events, and the decoding of event batches."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from .packing import unpackb

OTHER = "other"
"""The name under which a node counts all functions beyond FUNCTIONS_COUNTED_MAX."""

_EXECUTED = (
    *("task", "function", "worker", "started_at", "duration_s"),
    *("failed", "count", "pid"),
)
"""The fields for one task or call, or for ``count`` consecutive ones that start with ``task``.

``failed`` is true if any of them raised. A failed task that the node scheduled also gets its own
task_failed event. Workers pack the values in this order (actors/telemetry/events.py).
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
"""The field names of each kind of event, in wire order."""


def fields_by_name(names: tuple[str, ...], values: Sequence[Any]) -> dict[str, Any]:
    """Return the values of one event by name."""
    # A newer worker may send kinds and values that this release has no name for.
    surplus = tuple(f"value_{index}" for index in range(len(names), len(values)))
    return dict(zip(names + surplus, values, strict=False))


def decode_events(batches: Iterable[Sequence[Any]], cursor: int | None) -> Iterator[dict[str, Any]]:
    """Yield the events of some batches as rows of the state API, without the node column.

    Args:
        batches: [number of the first event, packed events] for each batch, oldest first.
        cursor: the number of the first event to yield, or None to yield all.
    """
    for first, packed in batches:
        for number, record in enumerate(_records(packed), start=first):
            if (cursor is None or number >= cursor) and _is_event(record):
                kind, at, *values = record
                fields = {
                    name: value.hex() if type(value) is bytes else value
                    for name, value in fields_by_name(EVENT_FIELDS.get(kind, ()), values).items()
                }
                yield {"kind": kind, "time": at, "fields": fields}


def newest_events(
    reply: Mapping[str, Any], cursor: int | None, limit: int
) -> tuple[list[dict[str, Any]], int]:
    """Return the newest ``limit`` events in a node's reply, and the number of omitted events.

    Args:
        reply: a dict with "batches", and with the number of events that the node has "left_out".
        cursor: as for decode_events().
    """
    rows = list(decode_events(reply["batches"], cursor))
    surplus = max(0, len(rows) - limit)
    return rows[surplus:], surplus + reply["left_out"]


def _records(packed: bytes) -> list[Any]:
    """Return the events of a batch, or an empty list if a worker sent a malformed batch."""
    try:
        records = unpackb(packed, strict_map_key=False)
    except Exception:  # msgpack raises a dozen types for malformed input.
        records = None
    return records if isinstance(records, list) else []


def _is_event(record: Any) -> bool:
    return (
        type(record) is list
        and len(record) >= 2
        and type(record[0]) is str
        and type(record[1]) in (int, float)
    )
