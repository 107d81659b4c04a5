"""The tasks that one node knows of, as blocks of rows; and its events.

What    What waits in its queues and at workers, what its processes say of themselves (arguments
        that are not there, leased tasks, calls of actors), and what has ended, from its events.
Never   makes a row for each of many tasks that are alike: a block stands for them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Any

from zray._records import define
from zray.protocol.ids import OBJECT_ID_BYTES, is_guest, node_of, number_of, owner_of
from zray.protocol.units import RESOURCE_UNITS

from ..processes.jobs import job_of
from ..resources.bundles import as_asked
from ..scheduling.types import Range
from ..telemetry.events import SchedulingEvent
from .filters import Wanted
from .incremental import Steps
from .interfaces import Parts

EVENTS_SCANNED_MAX = 20_000
"""Events that a question about tasks looks at: more would hold up the node."""

Said = Mapping[bytes, Mapping[str, Any]]
"""What processes say of themselves (zray/client/debug_state.py), by process."""

_NO_NUMBERS: frozenset[int] = frozenset()
_SUMMED = ("name", "func_or_class_name", "type", "state")
"""Columns that the sums of functions have."""


@define
class Block:
    """A row, or one for each of the tasks ``number`` to ``number + count`` of ``client``.

    Args:
        row: its columns, without the id where it stands for many.
        client: whose tasks they are; b"" where the row is whole.
        number: of the first.
        count: how many, those of ``without`` counted.
        without: numbers that have a row of their own.
    """

    row: dict[str, Any]
    client: bytes = b""
    number: int = 0
    count: int = 1
    without: frozenset[int] = _NO_NUMBERS


def blocks(node: Parts, wanted: Wanted, said: Said) -> Iterator[Block | None]:
    """Yield what waits and runs, then what has ended, the newest first; None is a pause."""
    yield from _scheduled(node, said)
    yield from _said(node, said)
    if wanted.asks_for("state", "FINISHED") or wanted.asks_for("state", "FAILED"):
        if wanted.is_count and all(
            column in _SUMMED for column, _operator, _value in wanted.filters
        ):
            yield from _sums(node)
        else:
            yield from _ended(node)


def _row(name: str, state: str, kind: str, client: bytes, **more: Any) -> dict[str, Any]:
    return {
        "task_id": "",
        "name": name,
        "func_or_class_name": name,
        "type": kind,
        "state": state,
        "job_id": "",
        "node_id": "",
        "worker_id": "",
        "worker_pid": 0,
        "actor_id": "",
        "count": 1,
        "owner_id": client.hex(),
        "required_resources": {},
        "since_ms": None,
        "start_time_ms": None,
        "end_time_ms": None,
        **more,
    }


# -- the scheduler's -------------------------------------------------------------------------------


def _scheduled(node: Parts, said: Said) -> Iterator[Block | None]:
    scheduler = node.scheduler
    for identity, worker in list(scheduler.workers.items()):
        process = node.post.process_of(identity)
        place = {
            "node_id": node_of(identity).hex(),
            "worker_id": identity.hex(),
            "worker_pid": 0 if process is None else process.pid,
        }
        for position, work in enumerate(list(worker.outstanding)):
            low = work.low
            waits = {**place, "since_ms": _waits_since(node, work)}
            if position == 0:
                # A worker of another node says what it runs there.
                reported = {"since_s": node.loop.now - worker.reported if worker.reported else None}
                runs = {**place, **_since(reported), **_began(said.get(identity, {}), work)}
                yield from _of_range(work, low, low + 1, "RUNNING", runs)
                low += 1
            if low < work.high:
                yield from _of_range(work, low, work.high, "SUBMITTED_TO_WORKER", waits)
    here = {"node_id": node.process.hex()}
    for work in list(scheduler.queues.all_ranges()):
        waits = {**here, "since_ms": _waits_since(node, work)}
        yield from _of_range(work, work.low, work.high, "PENDING_NODE_ASSIGNMENT", waits)


def _waits_since(node: Parts, work: Range) -> int | None:
    return _ago(node.loop.now - work.since) if work.since else None


def _began(state: Mapping[str, Any], work: Range) -> dict[str, Any]:
    """Return when a worker has begun what it runs of a range, as far as it has said so."""
    for run in state.get("running", ()):
        number = number_of(run["task"]) - work.first
        if owner_of(run["task"]) == work.task_class.client and work.low <= number < work.high:
            return _since(run)
    return {}


def _waiting_since(said: Mapping[str, Any]) -> dict[str, Any]:
    since_s = said.get("since_s")
    return {} if since_s is None else {"since_ms": _ago(since_s)}


def _since(run: Mapping[str, Any]) -> dict[str, Any]:
    if run.get("since_s") is None:
        return {}
    began = _ago(run["since_s"])
    return {"since_ms": began, "start_time_ms": began}


def _ago(seconds: float) -> int:
    """Return when that was, in ms since 1970."""
    return int((time.time() - seconds) * 1000)


def _of_range(
    work: Range, low: int, high: int, state: str, place: dict[str, Any]
) -> Iterator[Block]:
    client = work.task_class.client
    needs = {name: units / RESOURCE_UNITS for name, units in as_asked(work.shape.amounts).items()}
    job = job_of(work.shape.env)
    for name, items in work.by_name(range(low, high)):
        row = _row(
            name, state, "NORMAL_TASK", client, job_id=job, required_resources=needs, **place
        )
        yield Block(row, client, work.first + items[0], len(items))


# -- what processes say ----------------------------------------------------------------------------


def _said(node: Parts, said: Said) -> Iterator[Block]:
    for identity, state in said.items():
        process = node.processes.by_id.get(identity)
        if process is None:
            continue
        own = {"job_id": node.job_of(process), "node_id": node.process.hex()}
        at = {**own, "worker_id": identity.hex(), "worker_pid": process.pid}
        for run in state.get("running", ()):
            if run["direct"]:
                yield _of_run(run, "RUNNING", {**at, **_since(run)})
        for run in state.get("queued", ()):
            yield _of_run(run, "SUBMITTED_TO_WORKER", {**at, **_waiting_since(run)})
        for run in state.get("held", ()):
            yield _of_run(run, "PENDING_ARGS_AVAIL", {**own, **_waiting_since(run)})
        for run in state.get("unsent", ()):
            yield _of_run(run, "PENDING_NODE_ASSIGNMENT", own)


def _of_run(run: Mapping[str, Any], state: str, at: dict[str, Any]) -> Block:
    kind = "ACTOR_TASK" if run["actor"] else "NORMAL_TASK"
    row = _row(run["name"], state, kind, owner_of(run["task"]), count=run.get("count", 1), **at)
    row["actor_id"] = run["actor"].hex()
    return _whole(row, run["task"])


def _whole(row: dict[str, Any], task: bytes) -> Block:
    row["task_id"] = task.hex()
    return Block(row)


# -- what has ended --------------------------------------------------------------------------------


def _ended(node: Parts) -> Iterator[Block | None]:
    """Yield what the events tell, the newest first: of what failed its node tells after it ran."""
    failed: dict[bytes, set[int]] = {}
    left = EVENTS_SCANNED_MAX
    for first, _at, packed in node.catalog.events.packed():
        for event in reversed(node.catalog.events.opened(first, packed)):
            left -= 1
            if event.kind == "task_failed" and _is_id(event.fields.get("task")):
                task = event.fields["task"]
                failed.setdefault(owner_of(task), set()).add(number_of(task))
                yield _failed(node, event.fields["function"] or "", task, event.at_s)
            elif event.kind in ("task_executed", "call_executed") and is_span(event.fields):
                block = _executed(event.kind, event.fields, failed)
                block.row["job_id"] = _job_of(node, bytes.fromhex(block.row["owner_id"]))
                yield block
        if left <= 0:
            return
        yield None


def _failed(node: Parts, function: str, task: bytes, at_s: float) -> Block:
    row = _row(
        function,
        "FAILED",
        "NORMAL_TASK",
        owner_of(task),
        end_time_ms=int(at_s * 1000),
        node_id=node.process.hex(),
        job_id=_job_of(node, owner_of(task)),
    )
    return _whole(row, task)


def _sums(node: Parts) -> Iterator[Block | None]:
    """Yield how many have ended of each function, which is exact whatever the ring has dropped."""
    for (name, is_method), sums in list(node.catalog.sums.by_name.items()):
        kind = "ACTOR_TASK" if is_method else "NORMAL_TASK"
        for state, count in (("FINISHED", sums.ran - sums.failed), ("FAILED", sums.failed)):
            if count:
                yield Block(_row(name, state, kind, b"", count=count))


def _job_of(node: Parts, client: bytes) -> str:
    """Return the job of who submitted a task, where that is a driver or is there still."""
    process = node.processes.by_id.get(client)
    if process is not None:
        return node.job_of(process)
    return client.hex() if is_guest(client) else ""


def _executed(kind: str, fields: dict[str, Any], failed: dict[bytes, set[int]]) -> Block:
    task, worker = fields["task"], str(fields["worker"])
    client, first, count = owner_of(task), number_of(task), fields["count"]
    is_call = kind == "call_executed"
    known = failed.get(client, _NO_NUMBERS)
    without = frozenset(number for number in known if first <= number < first + count)
    raised = bool(fields["failed"]) and not without
    row = _row(
        str(fields["function"]),
        "FAILED" if raised else "FINISHED",
        "ACTOR_TASK" if is_call else "NORMAL_TASK",
        client,
        node_id=worker[:8] + "00000000",
        worker_id=worker,
        worker_pid=fields["pid"],
        start_time_ms=int(fields["started_at"] * 1000),
        end_time_ms=int((fields["started_at"] + fields["duration_s"]) * 1000),
    )
    if is_call:
        row["count"] = count
        return _whole(row, task)
    return Block(row, client, first, count, without)


def newest_events(node: Parts, limit: int) -> Steps[list[list[SchedulingEvent]]]:
    """Return the newest batches of events, the newest batch first; each begins with its oldest."""
    found: list[list[SchedulingEvent]] = []
    for first, _at, packed in node.catalog.events.packed():
        found.append(node.catalog.events.opened(first, packed))
        limit -= len(found[-1])
        if limit <= 0:
            break
        yield
    return found


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES


def is_span(fields: dict[str, Any]) -> bool:
    """Return whether an event says what ran.

    A worker packs these itself: what is no event of a task costs its row, nothing else.
    """
    return (
        _is_id(fields.get("task"))
        and isinstance(fields.get("started_at"), int | float)
        and isinstance(fields.get("duration_s"), int | float)
        and type(fields.get("count")) is int
        and 0 < fields["count"] <= EVENTS_SCANNED_MAX
        and {"function", "worker", "pid", "failed"} <= fields.keys()
    )


def events(node: Parts, wanted: Wanted, _said: Said) -> Iterator[Block | None]:
    """Yield the newest events, the newest first; None is a pause."""
    left = EVENTS_SCANNED_MAX if wanted.filters else wanted.limit + 1
    for first, _at, packed in node.catalog.events.packed():
        for event in reversed(node.catalog.events.opened(first, packed)):
            fields = {
                name: value.hex() if isinstance(value, bytes) else value
                for name, value in event.fields.items()
            }
            of_event = {"kind": event.kind, "time": event.at_s, "fields": fields}
            yield Block({**of_event, "node_id": node.process.hex()})
            left -= 1
        if left <= 0:
            return
        yield None
