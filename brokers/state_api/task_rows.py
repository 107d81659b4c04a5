"""Builds one node's rows for the tables of tasks and events.

Tasks come from three sources: the scheduler's queues and workers, the reports of processes
(unresolved arguments, leased tasks and actor calls), and the events of finished tasks.
"""

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import OBJECT_ID_BYTES, is_external_process, node_of, number_of, owner_of
from zray.protocol.units import RESOURCE_UNITS

from ..processes.jobs import job_of
from ..resources.bundles import without_group
from ..scheduling.types import Range
from ..telemetry.events import SchedulingEvent
from .filters import StateQuery
from .incremental import Steps

if TYPE_CHECKING:
    from ..node import Node

EVENTS_SCANNED_MAX = knobs.counts(20_000)
"""The newest events in which a query looks for finished tasks. More would stall the node."""

ProcessStates = Mapping[bytes, Mapping[str, Any]]
"""The state that each process has reported (zray/client/debug_state.py)."""

_NO_NUMBERS: frozenset[int] = frozenset()
_SUMMED = ("name", "func_or_class_name", "type", "state")
"""The columns that the per-function statistics can supply."""


class Block(Struct):
    """One row, or one row for each of ``count`` consecutive tasks of a client.

    Args:
        row: the columns, without the id if the block stands for many tasks.
        client: the submitter of the tasks, or b"" if the row is complete.
        number: the number of the first task.
        count: the number of tasks, including those in ``without``.
        without: the task numbers that have a row of their own.
    """

    row: dict[str, Any]
    client: bytes = b""
    number: int = 0
    count: int = 1
    without: frozenset[int] = _NO_NUMBERS


def blocks(node: Node, query: StateQuery, states: ProcessStates) -> Iterator[Block | None]:
    """Yield the pending and running tasks, then the finished ones. None is a pause point."""
    yield from _scheduled(node, states)
    yield from _reported(node, states)
    if query.may_match("state", "FINISHED") or query.may_match("state", "FAILED"):
        if query.is_count and all(column in _SUMMED for column, _operator, _value in query.filters):
            yield from _totals(node)
        else:
            yield from _finished(node)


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


# -- tasks that the scheduler has ----------------------------------------------------------------


def _scheduled(node: Node, states: ProcessStates) -> Iterator[Block | None]:
    scheduler = node.scheduler
    for process_id, worker in list(scheduler.workers.items()):
        process = node.sender.process_of(process_id)
        location = {
            "node_id": node_of(process_id).hex(),
            "worker_id": process_id.hex(),
            "worker_pid": 0 if process is None else process.pid,
        }
        for position, work in enumerate(list(worker.outstanding)):
            low = work.low
            waiting = {**location, "since_ms": _waits_since(node, work)}
            if position == 0:
                # A remote worker reports to its own node, so estimate the start time here.
                reported = {
                    "since_s": node.loop.now - worker.reported_at if worker.reported_at else None
                }
                running = {
                    **location,
                    **_since(reported),
                    **_start_time(states.get(process_id, {}), work),
                }
                yield from _of_range(work, low, low + 1, "RUNNING", running)
                low += 1
            if low < work.high:
                yield from _of_range(work, low, work.high, "SUBMITTED_TO_WORKER", waiting)
    local_columns = {"node_id": node.node_id.hex()}
    for work in list(scheduler.queues.all_ranges()):
        waiting = {**local_columns, "since_ms": _waits_since(node, work)}
        yield from _of_range(work, work.low, work.high, "PENDING_NODE_ASSIGNMENT", waiting)


def _waits_since(node: Node, work: Range) -> int | None:
    return ago(node.loop.now - work.submitted_at) if work.submitted_at else None


def _start_time(state: Mapping[str, Any], work: Range) -> dict[str, Any]:
    """Return the start time of the range's running task, if the worker has reported it."""
    for run in state.get("running", ()):
        number = number_of(run["task"]) - work.first
        if owner_of(run["task"]) == work.task_class.client and work.low <= number < work.high:
            return _since(run)
    return {}


def _waiting_since(run: Mapping[str, Any]) -> dict[str, Any]:
    since_s = run.get("since_s")
    return {} if since_s is None else {"since_ms": ago(since_s)}


def _since(run: Mapping[str, Any]) -> dict[str, Any]:
    if run.get("since_s") is None:
        return {}
    started_ms = ago(run["since_s"])
    return {"since_ms": started_ms, "start_time_ms": started_ms}


def ago(seconds: float) -> int:
    """Return the time that many seconds ago, in ms since 1970."""
    return int((time.time() - seconds) * 1000)


def _of_range(
    work: Range, low: int, high: int, state: str, columns: dict[str, Any]
) -> Iterator[Block]:
    client = work.task_class.client
    needs = {
        name: units / RESOURCE_UNITS
        for name, units in without_group(work.scheduling_key.amounts).items()
    }
    job = job_of(work.scheduling_key.env)
    for name, items in work.by_name(range(low, high)):
        row = _row(
            name, state, "NORMAL_TASK", client, job_id=job, required_resources=needs, **columns
        )
        yield Block(row, client, work.first + items[0], len(items))


# -- tasks that processes report -----------------------------------------------------------------


def _reported(node: Node, states: ProcessStates) -> Iterator[Block]:
    for process_id, state in states.items():
        process = node.processes.by_id.get(process_id)
        if process is None:
            continue
        process_columns = {"job_id": node.job_of(process), "node_id": node.node_id.hex()}
        worker_columns = {
            **process_columns,
            "worker_id": process_id.hex(),
            "worker_pid": process.pid,
        }
        for run in state.get("running", ()):
            if run["direct"]:
                yield _of_run(run, "RUNNING", {**worker_columns, **_since(run)})
        for run in state.get("queued", ()):
            yield _of_run(run, "SUBMITTED_TO_WORKER", {**worker_columns, **_waiting_since(run)})
        for run in state.get("held", ()):
            yield _of_run(run, "PENDING_ARGS_AVAIL", {**process_columns, **_waiting_since(run)})
        for run in state.get("unsent", ()):
            yield _of_run(run, "PENDING_NODE_ASSIGNMENT", process_columns)


def _of_run(run: Mapping[str, Any], state: str, columns: dict[str, Any]) -> Block:
    kind = "ACTOR_TASK" if run["actor"] else "NORMAL_TASK"
    row = _row(
        run["name"], state, kind, owner_of(run["task"]), count=run.get("count", 1), **columns
    )
    row["actor_id"] = run["actor"].hex()
    return _single_task(row, run["task"])


def _single_task(row: dict[str, Any], task: bytes) -> Block:
    row["task_id"] = task.hex()
    return Block(row)


# -- finished tasks ------------------------------------------------------------------------------


def _finished(node: Node) -> Iterator[Block | None]:
    """Yield the finished tasks, newest first, so a task_failed precedes its task_executed."""
    failed: dict[bytes, set[int]] = {}
    left = EVENTS_SCANNED_MAX
    for first, _at, packed in node.local_tables.events.packed():
        for event in reversed(node.local_tables.events.parse_batch(first, packed)):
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
            knobs.reached("EVENTS_SCANNED_MAX")
            return
        yield None


def _failed(node: Node, function: str, task: bytes, at_s: float) -> Block:
    row = _row(
        function,
        "FAILED",
        "NORMAL_TASK",
        owner_of(task),
        end_time_ms=int(at_s * 1000),
        node_id=node.node_id.hex(),
        job_id=_job_of(node, owner_of(task)),
    )
    return _single_task(row, task)


def _totals(node: Node) -> Iterator[Block | None]:
    """Yield the totals of each function, which are exact even if events were dropped."""
    for (name, is_method), sums in list(node.local_tables.function_stats.by_name.items()):
        kind = "ACTOR_TASK" if is_method else "NORMAL_TASK"
        for state, count in (("FINISHED", sums.ran - sums.failed), ("FAILED", sums.failed)):
            if count:
                yield Block(_row(name, state, kind, b"", count=count))


def _job_of(node: Node, client: bytes) -> str:
    """Return the job of a submitter, or "" if it was a worker that has exited."""
    process = node.processes.by_id.get(client)
    if process is not None:
        return node.job_of(process)
    return client.hex() if is_external_process(client) else ""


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
        return _single_task(row, task)
    return Block(row, client, first, count, without)


def newest_events(node: Node, limit: int) -> Steps[list[list[SchedulingEvent]]]:
    """Return the newest event batches, newest first. Each batch is in chronological order."""
    batches: list[list[SchedulingEvent]] = []
    for first, _at, packed in node.local_tables.events.packed():
        batches.append(node.local_tables.events.parse_batch(first, packed))
        limit -= len(batches[-1])
        if limit <= 0:
            break
        yield
    return batches


def _is_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES


def is_span(fields: dict[str, Any]) -> bool:
    """Return whether an event is a valid record of an execution.

    Workers pack these events themselves, so a malformed one must cost only its own row.
    """
    return (
        _is_id(fields.get("task"))
        and isinstance(fields.get("started_at"), int | float)
        and isinstance(fields.get("duration_s"), int | float)
        and type(fields.get("count")) is int
        and 0 < fields["count"] <= EVENTS_SCANNED_MAX
        and {"function", "worker", "pid", "failed"} <= fields.keys()
    )


def events(node: Node, query: StateQuery, _states: ProcessStates) -> Iterator[Block | None]:
    """Yield the newest events, newest first. None is a pause point."""
    left = EVENTS_SCANNED_MAX if query.filters else query.limit + 1
    for first, _at, packed in node.local_tables.events.packed():
        for event in reversed(node.local_tables.events.parse_batch(first, packed)):
            fields = {
                name: value.hex() if isinstance(value, bytes) else value
                for name, value in event.fields.items()
            }
            of_event = {"kind": event.kind, "time": event.at_s, "fields": fields}
            yield Block({**of_event, "node_id": node.node_id.hex()})
            left -= 1
        if left <= 0:
            return
        yield None
