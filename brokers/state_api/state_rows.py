"""Builds one node's rows for each table of the state API.

A table is produced lazily as blocks. A block of tasks stands for consecutive task numbers, so a
million queued tasks are a few thousand blocks, and only the requested ones become rows.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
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
from .filters import StateQuery
from .incremental import Steps, ends_step, in_steps
from .task_rows import Block, ProcessStates

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor, Death
    from ..actor_manager.restarts import Restart
    from ..cluster import Cluster
    from ..node import Node
    from ..objects.types import ObjectEntry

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


def select(node: Node, query: StateQuery, states: ProcessStates) -> Steps[list[dict[str, Any]]]:
    """Return this node's rows for a query, with one row beyond the limit if there are more.

    Args:
        states: the state that each of the node's processes has reported.
    """
    key = query.table.key
    rows: list[dict[str, Any]] = []
    seen: set[str] = set()
    for at, block in enumerate(_BLOCKS[query.table.name](node, query, states)):
        if block is None or ends_step(at):
            yield
        if block is None or not query.matches(block.row, without=key if block.client else ""):
            continue
        for number, row in enumerate(_rows_of(block, query)):
            if ends_step(number):
                yield
            row_key = row[key] if key else ""
            if row_key in seen:
                continue  # A retry, or a task that both a worker and its node report.
            if key:
                seen.add(row_key)
            rows.append(query.project(row))
            if len(rows) > query.limit:
                return rows
    return rows


def _rows_of(block: Block, query: StateQuery) -> Iterator[dict[str, Any]]:
    if not block.client:
        yield block.row
        return
    key = query.table.key
    numbers: range | list[int] = range(block.number, block.number + block.count)
    required_id = query.value_of(key)
    if required_id is not None:
        numbers = [number for number in _number_in(required_id, block) if number in numbers]
    for number in numbers:
        if number in block.without:
            continue
        row = {**block.row, key: object_id(block.client, number).hex()}
        if not query.has_filter(key) or query.matches(row):
            yield row


def _number_in(text: Any, block: Block) -> list[int]:
    """Return the number in an id as a list, which is empty unless the block's client owns it."""
    try:
        task_id = bytes.fromhex(str(text))
    except ValueError:
        return []
    if len(task_id) != OBJECT_ID_BYTES or owner_of(task_id) != block.client:
        return []
    return [number_of(task_id)]


def count(node: Node, query: StateQuery, states: ProcessStates) -> Steps[list[list[Any]]]:
    """Return [values of the grouping columns, count, since, id] for each group of a summary.

    The last two describe the group's longest-running or longest-waiting task, if that is known.
    """
    groups: dict[tuple[str, ...], list[Any]] = {}
    columns = query.table.counted_by
    query.is_count = True
    for at, block in enumerate(_BLOCKS[query.table.name](node, query, states)):
        if block is None or ends_step(at):
            yield
        if block is not None and query.matches(block.row):
            size = block.count - len(block.without) if block.client else block.row.get("count", 1)
            if size:
                group = tuple(str(block.row[column]) for column in columns)
                _key, total, oldest_ms, oldest_id = groups.get(group) or (None, 0, None, "")
                since = block.row.get("since_ms")
                if not oldest_id or (
                    since is not None and (oldest_ms is None or since < oldest_ms)
                ):
                    oldest_ms, oldest_id = since, _id_of(block)
                groups[group] = [list(group), total + size, oldest_ms, oldest_id]
    return list(groups.values())


def _id_of(block: Block) -> str:
    """Return the id of the first task of a block."""
    if block.client:
        return object_id(block.client, block.number).hex()
    return str(block.row.get("task_id", ""))


# -- actors ----------------------------------------------------------------------------------------


def _actors(node: Node, query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    copies = {} if node.cluster is None else node.cluster.journal_copies.other_copies()
    for actor in list(node.actor_manager.actors.values()):
        yield Block(_actor_row(node, actor, copies.get(actor.actor, b"")))
    if not query.may_match("state", "DEAD"):
        return
    for record in node.local_tables.actors():
        if record.state == "dead":
            death = node.actor_manager.dead.get(record.actor_id)
            yield Block(record_row(record) | ({} if death is None else _death_columns(node, death)))


def _actor_row(node: Node, actor: Actor, other_copy: NodeId) -> dict[str, Any]:
    worker = actor.worker
    process = None if worker is None else node.sender.process_of(worker)
    spec = actor.spec
    lacks_arguments = actor.arguments is None
    return {
        "actor_id": actor.actor.hex(),
        "class_name": spec.class_name,
        "state": "DEPENDENCIES_UNREADY" if lacks_arguments else _ACTOR_STATES[actor.reported_state],
        "name": spec.name or "",
        "ray_namespace": spec.namespace,
        "job_id": spec.env_vars.get(JOB_VARIABLE, ""),
        "node_id": "" if worker is None else node_of(worker).hex(),
        "pid": 0 if process is None else process.pid,
        "home_id": node.node_id.hex(),
        "worker_id": "" if worker is None else worker.hex(),
        "is_detached": spec.detached,
        "is_served": actor.is_served,
        "isolation": spec.isolation,
        "num_restarts": actor.restart_count,
        "restarts_left": actor.restarts_left,
        "restarts": _restart_rows(node, () if actor.restarts is None else actor.restarts.history),
        "restart_in_s": actor.backoff_left_s(node.loop.now),
        "end_reason": "",
        "death_cause": "",
        "journal": _journal(node, actor, other_copy) if actor.spec.is_journaled else None,
        "required_resources": amounts(spec.placement),
    }


def _restart_rows(node: Node, history: Iterable[Restart]) -> list[dict[str, Any]]:
    return [
        {
            "time_ms": task_rows.ago(node.loop.now - each.at),
            "reason": each.reason,
            "message": each.message,
            "worker_id": each.worker.hex(),
            "delay_s": round(each.delay_s, 3),
        }
        for each in history
    ]


def _journal(node: Node, actor: Actor, other_copy: NodeId) -> dict[str, Any]:
    """Describe a journal. `other_copy` is the node that has it besides this one, or b""."""
    linked = () if node.cluster is None else node.cluster.members
    holders = (actor.journal_node, node.node_id if actor.has_replica else b"", other_copy)
    copies = [each for each in dict.fromkeys(holders) if each == node.node_id or each in linked]
    durable = actor.spec.durable
    return {
        "recovery": actor.spec.recovery,
        "survives": actor.spec.survives or "process",
        "durable": durable is not None and (_printable(durable.directory) or True),
        "node_id": actor.journal_node.hex(),
        "copies": [each.hex() for each in copies],
    }


def _death_columns(node: Node, death: Death) -> dict[str, Any]:
    columns = {
        "is_served": death.is_served,
        "isolation": "service" if death.is_served else "shared" if death.is_shared else "process",
        "restarts": _restart_rows(node, death.history),
        "end_reason": death.reason,
    }
    return {**columns, "death_cause": death.summary} if death.summary else columns


def record_row(record: ActorRecord) -> dict[str, Any]:
    """Return an actor's row from its stored record, which does not say whether it was served."""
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
        "is_served": None,
        "isolation": None,
        "num_restarts": record.incarnation,
        "restarts_left": record.restarts_left,
        "restarts": [],
        "restart_in_s": None,
        "end_reason": "",
        "death_cause": record.death_cause,
        "journal": None,
        "required_resources": {},
    }


# -- objects ---------------------------------------------------------------------------------------


def _objects(node: Node, query: StateQuery, _states: ProcessStates) -> Iterator[Block | None]:
    if query.largest:
        yield from _largest_objects(node, query)
        return
    entries = node.objects.entries
    for part in in_steps(list(entries)):
        present = [(each, entries[each]) for each in part if each in entries]
        for entry_id, entry in present:
            if not entry.is_actor:
                yield Block(object_row(node, entry_id, entry))


def _largest_objects(node: Node, query: StateQuery) -> Iterator[Block | None]:
    """Yield the largest objects that match the filters, largest first."""
    entries = node.objects.entries
    largest: list[tuple[int, ObjectId]] = []

    def is_selected(entry_id: ObjectId) -> bool:
        entry = entries.get(entry_id)
        if entry is None or entry.is_actor:
            return False
        return not query.filters or query.matches(object_row(node, entry_id, entry))

    for part in in_steps(list(entries), times=1 if query.filters else 16):
        sizes = [(entries[each].nbytes, each) for each in part if is_selected(each)]
        largest = nlargest(query.limit + 1, [*largest, *sizes])
        yield None
    for _nbytes, entry_id in largest:
        entry = entries.get(entry_id)
        if entry is not None and not entry.is_actor:
            yield Block(object_row(node, entry_id, entry))


def object_row(node: Node, object_id: ObjectId, entry: ObjectEntry) -> dict[str, Any]:
    """Return the row for an entry of the object directory."""
    state = (
        "IN_MEMORY"
        if entry.offset >= 0
        else "ON_DISK"
        if entry.file is not None
        else "ELSEWHERE"
        if entry.locations
        else "INLINE"
        if entry.outcome is not None
        else "PENDING"
    )
    return {
        "object_id": object_id.hex(),
        "size_bytes": entry.nbytes,
        "state": state,
        "node_id": node.node_id.hex(),
        "owner_id": owner_of(object_id).hex(),
        "holders": {holder.hex(): units for holder, units in entry.holders.items()},
        "pinned_by": [process.hex() for process in entry.pinned],
        "places": [place.hex() for place in entry.locations],
    }


# -- nodes, jobs, workers --------------------------------------------------------------------------


def _nodes(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    yield Block(own_node_row(node))


def own_node_row(node: Node) -> dict[str, Any]:
    """Return this node's row."""
    load = node.scheduler.spillback.load_report(node.loop.now)
    cluster = node.cluster
    address = "" if cluster is None else cluster.inbox.address
    return node_row(
        node.node_id,
        address,
        load,
        state=load.state,
        state_message="" if load.state == ALIVE else "it takes no new work",
        node_ip=host_of(address),
        node_name=os.uname().nodename,
        is_head_node=_is_head(cluster),
        directory=node.directory,
        pid=os.getpid(),
        start_time_ms=int(node.started_at * 1000),
        **usage.host_usage(),
        **({} if cluster is None else _transfer_columns(cluster)),
        versions=installed(),
    )


def _transfer_columns(cluster: Cluster) -> dict[str, Any]:
    port = cluster.remote_objects.bulk_port
    return {
        "bulk_address": port.address,
        "transfer_lanes": port.lanes,
        "encrypt_objects": cluster.keys is not None and not port.plain_port,
        "plain_port": port.plain_port,
    }


def _is_head(cluster: Cluster | None) -> bool:
    """Return whether this node has the GCS leader or is not in a cluster."""
    return cluster is None or cluster.gcs.leader_tracker.is_leader_local


def silent_node_row(node: Node, silent: NodeId, reason: str) -> dict[str, Any]:
    """Return the row of a node that did not reply, from this node's knowledge of it."""
    member = None if node.cluster is None else node.cluster.members.get(silent)
    address = "" if member is None else member.address
    return node_row(
        silent,
        address,
        node.scheduler.spillback.table.rows.get(silent),
        state="SILENT",
        state_message=reason,
        node_ip=host_of(address) if address else "",
        node_name="" if member is None else member.details.hostname,
        directory="" if member is None else member.details.directory,
        versions={} if member is None else {"zray": member.details.release.name},
    )


def node_row(node: NodeId, address: str, load: NodeLoad | None, **columns: Any) -> dict[str, Any]:
    """Return a node's row from its load report and any further ``columns``."""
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
        "transfer_lanes": 0,
        "encrypt_objects": False,
        "plain_port": 0,
        "versions": {},
        **columns,
    }


def host_of(address: str) -> str:
    """Return the host of "tcp://HOST:PORT", or the loopback address if there is none."""
    return address.removeprefix("tcp://").rpartition(":")[0].strip("[]") or "127.0.0.1"


def amounts(units: Mapping[str, int]) -> dict[str, float]:
    """Convert units to amounts, omitting the internal resources of placement groups."""
    return {name: each / RESOURCE_UNITS for name, each in outside_groups(units).items()}


def _jobs(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    for job in node.local_tables.jobs():
        yield Block(job_row(job))


def job_row(job: Any) -> dict[str, Any]:
    """Return the row of a JobRecord."""
    return {
        "job_id": job.job_id.hex(),
        "status": job.state.upper(),
        "exit_code": job.exit_code,
        "entrypoint": job.entrypoint,
        "start_time": int(job.started_at * 1000),
        "end_time": int(job.ended_at * 1000),
        "node_id": node_of(job.job_id).hex(),
        "driver_pid": job.driver_pid,
        "namespace": job.namespace,
        "message": job.message,
        "is_detached": False,
        "parent_job_id": job.parent_job,
    }


def _workers(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    grants = node.scheduler.remote_grants.leases
    for worker_id, worker in list(node.scheduler.workers.items()):
        if worker.grantor is not None:
            continue
        process = node.workers.by_process.get(worker_id)
        yield Block(
            {
                "worker_id": worker_id.hex(),
                "pid": process.pid if process else 0,
                "state": "BLOCKED" if worker.blocked else worker.state,
                "runs": process.label if process else "",
                "node_id": node.node_id.hex(),
                "job_id": job_of(worker.env),
                "outstanding_tasks": sum(work.high - work.low for work in worker.outstanding),
                "lent_to": grants[worker_id].requester.hex() if worker_id in grants else "",
                **usage.process_usage(process.pid if process else 0),
            }
        )


def _functions(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    for (name, is_method), sums in list(node.local_tables.function_stats.by_name.items()):
        yield Block(
            {
                "name": name,
                "type": "ACTOR_TASK" if is_method else "NORMAL_TASK",
                "ran": sums.ran,
                "failed": sums.failed,
                "busy_s": sums.busy_s,
            }
        )


def _errors(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
    for each in reversed(list(node.local_tables.failures.by_kind.values())):
        yield Block(
            {
                "kind": each.kind,
                "function": each.function,
                "type": each.type,
                "message": each.message,
                "count": each.count,
                "last_time_ms": int(each.last_at * 1000),
                "node_id": node.node_id.hex(),
                "worker_pid": each.pid,
                "worker_id": each.worker.hex(),
                "place": each.place,
                "first_time_ms": int(each.first_at * 1000),
                "traceback": each.traceback,
            }
        )


def _groups(node: Node, _query: StateQuery, _states: ProcessStates) -> Iterator[Block]:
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


_BLOCKS: dict[str, Callable[[Node, StateQuery, ProcessStates], Iterator[Block | None]]] = {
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


def _printable(path: str) -> str:
    return path.encode(errors="backslashreplace").decode()
