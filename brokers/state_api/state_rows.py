"""The rows of the state API that one node has: tasks, actors, objects, nodes, jobs, workers.

What    select() gives the rows that a question asks for, count() how many there are of each kind.
        A block is a row that stands for tasks with consecutive numbers: a million queued tasks
        are some thousand blocks, and only those asked for become rows.
Never   changes anything, or looks at more rows than the limit asks for and its filters need.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from heapq import nlargest
from typing import TYPE_CHECKING, Any

from zray.net.versions import installed
from zray.protocol.ids import (
    OBJECT_ID_BYTES,
    NodeId,
    ObjectId,
    node_of,
    number_of,
    object_id,
    owner_of,
)
from zray.protocol.units import RESOURCE_UNITS

from ..gcs.records import ActorRecord
from ..processes.jobs import JOB_VARIABLE, job_of
from ..resources.bundles import outside_groups
from ..resources.load_table import ALIVE, NodeLoad
from . import task_rows, usage
from .filters import Wanted
from .incremental import Steps, in_steps
from .interfaces import Others, Parts
from .task_rows import Block, Said

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor
    from ..objects.types import Entry

_ACTOR_STATES = {
    "PENDING": "PENDING_CREATION",
    "STARTING": "PENDING_CREATION",
    "ALIVE": "ALIVE",
    "RESTARTING": "RESTARTING",
}
_RECORD_STATES = {
    "pending": "PENDING_CREATION",
    "alive": "ALIVE",
    "restarting": "RESTARTING",
    "dead": "DEAD",
}


_TOGETHER = 64
"""Rows that are looked at in one step."""


def select(node: Parts, wanted: Wanted, said: Said) -> Steps[list[dict[str, Any]]]:
    """Return this node's rows of a class; one more than the limit where there are more.

    Args:
        node: whose.
        wanted: class, filters, limit and detail.
        said: what the node's processes say of themselves, by process.
    """
    key = wanted.of.key
    found: list[dict[str, Any]] = []
    seen: set[str] = set()
    for at, block in enumerate(_BLOCKS[wanted.of.name](node, wanted, said)):
        if block is None or at % _TOGETHER == _TOGETHER - 1:
            yield
        if block is None or not wanted.admits(block.row, without=key if block.client else ""):
            continue
        for number, row in enumerate(_rows_of(block, wanted)):
            if number % _TOGETHER == _TOGETHER - 1:
                yield
            identity = row[key] if key else ""
            if identity in seen:
                continue  # A retry, or what a worker and its node both tell of.
            if key:
                seen.add(identity)
            found.append(wanted.shown(row))
            if len(found) > wanted.limit:
                return found
    return found


def _rows_of(block: Block, wanted: Wanted) -> Iterator[dict[str, Any]]:
    if not block.client:
        yield block.row
        return
    key = wanted.of.key
    numbers: range | list[int] = range(block.number, block.number + block.count)
    one = wanted.value_of(key)
    if one is not None:
        numbers = [number for number in _number_in(one, block) if number in numbers]
    for number in numbers:
        if number in block.without:
            continue
        row = {**block.row, key: object_id(block.client, number).hex()}
        if not wanted.has_filter(key) or wanted.admits(row):
            yield row


def _number_in(text: Any, block: Block) -> list[int]:
    """Return the number that an id names, where it is of the block's owner."""
    try:
        identity = bytes.fromhex(str(text))
    except ValueError:
        return []
    if len(identity) != OBJECT_ID_BYTES or owner_of(identity) != block.client:
        return []
    return [number_of(identity)]


def count(node: Parts, wanted: Wanted, said: Said) -> Steps[list[list[Any]]]:
    """Return [values of the columns that a summary counts by, how many, since when, id] of each.

    The last two are those of the task that has run or waited for longest, as far as is known.
    """
    found: dict[tuple[str, ...], list[Any]] = {}
    columns = wanted.of.counted_by
    wanted.is_count = True
    for at, block in enumerate(_BLOCKS[wanted.of.name](node, wanted, said)):
        if block is None or at % _TOGETHER == _TOGETHER - 1:
            yield
        if block is not None and wanted.admits(block.row):
            many = block.count - len(block.without) if block.client else block.row.get("count", 1)
            if many:
                group = tuple(str(block.row[column]) for column in columns)
                _key, total, oldest_ms, oldest_id = found.get(group) or (None, 0, None, "")
                since = block.row.get("since_ms")
                if not oldest_id or (
                    since is not None and (oldest_ms is None or since < oldest_ms)
                ):
                    oldest_ms, oldest_id = since, _id_of(block)
                found[group] = [list(group), total + many, oldest_ms, oldest_id]
    return list(found.values())


def _id_of(block: Block) -> str:
    """Return the id of a task, the first of those that a block stands for."""
    if block.client:
        return object_id(block.client, block.number).hex()
    return str(block.row.get("task_id", ""))


# -- actors ----------------------------------------------------------------------------------------


def _actors(node: Parts, wanted: Wanted, _said: Said) -> Iterator[Block]:
    for actor in list(node.dispatcher.actors.values()):
        yield Block(_actor_row(node, actor))
    if not wanted.asks_for("state", "DEAD"):
        return
    for record in node.catalog.actors():
        if record.state == "dead":
            death = node.dispatcher.dead.get(record.actor_id)
            served = None if death is None else death.is_served
            yield Block(record_row(record, is_served=served))


def _actor_row(node: Parts, actor: Actor) -> dict[str, Any]:
    worker = actor.worker
    process = None if worker is None else node.post.process_of(worker)
    details = actor.details
    waits = actor.arguments is None
    return {
        "actor_id": actor.actor.hex(),
        "class_name": details["class"],
        "state": "DEPENDENCIES_UNREADY" if waits else _ACTOR_STATES[actor.reported_state],
        "name": details["name"] or "",
        "ray_namespace": details["namespace"] or "",
        "job_id": details["env"].get(JOB_VARIABLE, ""),
        "node_id": "" if worker is None else node_of(worker).hex(),
        "pid": 0 if process is None else process.pid,
        "home_id": node.process.hex(),
        "worker_id": "" if worker is None else worker.hex(),
        "is_detached": details["detached"],
        "is_served": actor.is_served,
        "num_restarts": actor.incarnation,
        "death_cause": "",
        "required_resources": amounts(details["placement"]),
    }


def record_row(record: ActorRecord, *, is_served: bool | None = None) -> dict[str, Any]:
    """Return the row of an actor that only a record tells of, which does not say who served it."""
    return {
        "actor_id": record.actor_id.hex(),
        "class_name": record.class_name,
        "state": _RECORD_STATES[record.state],
        "name": record.name,
        "ray_namespace": record.namespace,
        "job_id": record.job_id.hex(),
        "node_id": node_of(record.worker_id).hex() if record.worker_id else "",
        "pid": record.worker_pid,
        "home_id": record.node_id.hex(),
        "worker_id": record.worker_id.hex(),
        "is_detached": record.detached,
        "is_served": is_served,
        "num_restarts": record.incarnation,
        "death_cause": record.death_cause,
        "required_resources": {},
    }


# -- objects ---------------------------------------------------------------------------------------


def _objects(node: Parts, wanted: Wanted, _said: Said) -> Iterator[Block | None]:
    if wanted.largest:
        yield from _largest_objects(node, wanted)
        return
    entries = node.objects.entries
    for part in in_steps(list(entries)):
        found = [(each, entries[each]) for each in part if each in entries]
        for identity, entry in found:
            if not entry.is_actor:
                yield Block(object_row(node, identity, entry))


def _largest_objects(node: Parts, wanted: Wanted) -> Iterator[Block | None]:
    """Yield the largest objects alone, of those that the filters admit: the largest first."""
    entries = node.objects.entries
    largest: list[tuple[int, ObjectId]] = []

    def is_wanted(identity: ObjectId) -> bool:
        entry = entries.get(identity)
        if entry is None or entry.is_actor:
            return False
        return not wanted.filters or wanted.admits(object_row(node, identity, entry))

    for part in in_steps(list(entries), _TOGETHER if wanted.filters else 1000):
        sizes = [(entries[each].nbytes, each) for each in part if is_wanted(each)]
        largest = nlargest(wanted.limit + 1, [*largest, *sizes])
        yield None
    for _nbytes, identity in largest:
        entry = entries.get(identity)
        if entry is not None and not entry.is_actor:
            yield Block(object_row(node, identity, entry))


def object_row(node: Parts, identity: ObjectId, entry: Entry) -> dict[str, Any]:
    """Return the row of an object, or of the handles of an actor."""
    state = (
        "IN_MEMORY"
        if entry.offset >= 0
        else "ON_DISK"
        if entry.file is not None
        else "ELSEWHERE"
        if entry.places
        else "INLINE"
        if entry.outcome is not None
        else "PENDING"
    )
    return {
        "object_id": identity.hex(),
        "size_bytes": entry.nbytes,
        "state": state,
        "node_id": node.process.hex(),
        "owner_id": owner_of(identity).hex(),
        "holders": {holder.hex(): units for holder, units in entry.holders.items()},
        "pinned_by": [process.hex() for process in entry.pinned],
        "places": [place.hex() for place in entry.places],
    }


# -- nodes, jobs, workers --------------------------------------------------------------------------


def _nodes(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    yield Block(own_node_row(node))


def own_node_row(node: Parts) -> dict[str, Any]:
    """Return this node's row."""
    load = node.scheduler.borrowing.report(node.loop.now)
    others = node.others
    address = "" if others is None else others.inbox.address
    return node_row(
        node.process,
        address,
        load,
        state=load.state,
        state_message="" if load.state == ALIVE else "it takes no new work",
        node_ip=host_of(address),
        node_name=os.uname().nodename,
        is_head_node=_is_head(others),
        directory=node.directory,
        pid=os.getpid(),
        start_time_ms=int(node.started_at * 1000),
        **usage.of_machine(),
        bulk_address="" if others is None else others.objects_elsewhere.address,
        versions=installed(),
    )


def _is_head(others: Others | None) -> bool:
    """Whether the GCS leads beside this node, or it is alone."""
    gcs = None if others is None else others.gcs()
    return others is None or (gcs is not None and gcs.whereabouts.is_here)


def silent_node_row(node: Parts, silent: NodeId, reason: str) -> dict[str, Any]:
    """Return the row of a node that says nothing, from what is known here."""
    member = None if node.others is None else node.others.members.get(silent)
    address = "" if member is None else member.address
    return node_row(
        silent,
        address,
        node.scheduler.borrowing.table.rows.get(silent),
        state="SILENT",
        state_message=reason,
        node_ip=host_of(address) if address else "",
        node_name="" if member is None else member.details["hostname"],
        directory="" if member is None else member.details["directory"],
    )


def node_row(node: NodeId, address: str, load: NodeLoad | None, **more: Any) -> dict[str, Any]:
    """Return the row of a node: ``more`` has what is known of it besides its load."""
    return {
        "node_id": node.hex(),
        "is_head_node": False,
        "resources_total": {} if load is None else amounts(load.total),
        "resources_available": {} if load is None else amounts(load.available),
        "labels": {} if load is None else dict(load.labels),
        "queued_tasks": 0 if load is None else load.queue_tasks,
        "wait_s": 0.0 if load is None else load.wait_us / 1e6,
        "address": address,
        "pid": 0,
        "start_time_ms": 0,
        "clock_ahead_s": 0.0,
        **usage.UNKNOWN,
        "bulk_address": "",
        "versions": {},
        **more,
    }


def host_of(address: str) -> str:
    """Return the host of "tcp://HOST:PORT"; this machine where there is no address."""
    return address.removeprefix("tcp://").rpartition(":")[0].strip("[]") or "127.0.0.1"


def amounts(units: Mapping[str, int]) -> dict[str, float]:
    """Return resources as people count them, without what groups have reserved of them."""
    return {name: each / RESOURCE_UNITS for name, each in outside_groups(units).items()}


def _jobs(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    for job in node.catalog.jobs():
        yield Block(job_row(job))


def job_row(job: Any) -> dict[str, Any]:
    """Return the row of a JobRecord."""
    return {
        "job_id": job.job_id.hex(),
        "status": job.state.upper(),
        "entrypoint": job.entrypoint,
        "start_time": int(job.started_at * 1000),
        "end_time": int(job.ended_at * 1000),
        "node_id": node_of(job.job_id).hex(),
        "driver_pid": job.driver_pid,
        "namespace": job.namespace,
        "message": job.message,
    }


def _workers(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    loans = node.scheduler.lending.lent
    for identity, worker in list(node.scheduler.workers.items()):
        if worker.lender is not None:
            continue
        process = node.workers.by_process.get(identity)
        yield Block(
            {
                "worker_id": identity.hex(),
                "pid": process.pid if process else 0,
                "state": "BLOCKED" if worker.blocked else worker.state,
                "runs": process.label if process else "",
                "node_id": node.process.hex(),
                "job_id": job_of(worker.env),
                "outstanding_tasks": sum(work.high - work.low for work in worker.outstanding),
                "lent_to": loans[identity].borrower.hex() if identity in loans else "",
                **usage.of_process(process.pid if process else 0),
            }
        )


def _functions(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    for (name, is_method), sums in list(node.catalog.sums.by_name.items()):
        yield Block(
            {
                "name": name,
                "type": "ACTOR_TASK" if is_method else "NORMAL_TASK",
                "ran": sums.ran,
                "failed": sums.failed,
                "busy_s": sums.busy_s,
            }
        )


def _errors(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    for each in reversed(list(node.catalog.failures.by_kind.values())):
        yield Block(
            {
                "kind": each.kind,
                "function": each.function,
                "type": each.type,
                "message": each.message,
                "count": each.count,
                "last_time_ms": int(each.last_at * 1000),
                "node_id": node.process.hex(),
                "worker_pid": each.pid,
                "worker_id": each.worker.hex(),
                "place": each.place,
                "first_time_ms": int(each.first_at * 1000),
                "traceback": each.traceback,
            }
        )


def _groups(node: Parts, _wanted: Wanted, _said: Said) -> Iterator[Block]:
    for group in node.placement_groups.rows():
        yield Block(
            {
                "placement_group_id": group["group"],
                "name": group["name"],
                "state": group["state"],
                "strategy": group["strategy"],
                "creator_job_id": group["job"],
                "is_detached": group["detached"],
                "problem": group["problem"],
                "bundles": [
                    {**each, "resources": amounts(each["resources"])} for each in group["bundles"]
                ],
            }
        )


_BLOCKS: dict[str, Callable[[Parts, Wanted, Said], Iterator[Block | None]]] = {
    "tasks": task_rows.blocks,
    "actors": _actors,
    "objects": _objects,
    "functions": _functions,
    "errors": _errors,
    "nodes": _nodes,
    "jobs": _jobs,
    "workers": _workers,
    "placement_groups": _groups,
    "events": task_rows.events,
}
