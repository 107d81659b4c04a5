"""Handlers for the INSPECT queries that a node answers without asking other nodes."""

import os
import time
from collections import Counter
from collections.abc import Callable, Generator
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.end_reasons import KILLED
from zray.protocol.ids import node_of
from zray.protocol.roles import Role
from zray.protocol.units import MEMORY, RESOURCE_UNITS
from zray.protocol.version import own_release

from ..gcs.records import ActorRecord
from ..objects.reconstruction import count_not_repeatable
from ..processes.jobs import job_of
from ..resources.bundles import outside_groups
from ..resources.load_table import DEAD, NodeLoad
from ..scheduling.types import Range
from . import device_rows
from .health import problems
from .incremental import Steps, in_steps
from .state_rows import amounts, object_row

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node


_WHERE = {
    "IN_MEMORY": "memory",
    "ON_DISK": "disk",
    "ELSEWHERE": "elsewhere",
    "INLINE": "inline",
    "PENDING": "pending",
}


def inspect(node: Node, name: str, arguments: dict[str, Any]) -> Steps[Any]:
    """Return the reply to a query, in plain msgpack types."""
    handler = _HANDLERS.get(name)
    if handler is None:
        raise RemoteProtocolError(f"unknown query {name!r}")
    result = handler(node, arguments)
    return (yield from result) if isinstance(result, Generator) else result


def _status(node: Node, _arguments: dict[str, Any]) -> Steps[dict[str, Any]]:
    objects = yield from _count_objects(node)
    actors = yield from _count_actors(node)
    copies = None if node.cluster is None else node.cluster.journal_copies
    return {
        "node": node.node_id.hex(),
        "pid": os.getpid(),
        "directory": node.directory,
        "started_at": node.started_at,
        "uptime_s": time.time() - node.started_at,
        "embedded": node.embedded,
        "release": own_release().name,
        "protocol": own_release().newest,
        "cluster_version": node.version.current,
        "load_average": list(os.getloadavg()),
        "resources": {
            "total": amounts(node.resources.total),
            "available": amounts(node.resources.available),
        },
        "devices": device_rows.report(node),
        "scheduler": node.scheduler.statistics(),
        "actor_counts": actors,
        "calls_shed": node.local_tables.function_stats.calls_shed,
        "object_counts": objects,
        "store": node.store.statistics(),
        "gcs": node.local_tables.statistics(),
        "drivers": len(node.processes.drivers),
        "cluster": _cluster(node, {}),
        "malformed_messages": node.malformed(),
        "problems": list(problems(node, not_repeatable=objects["not_repeatable"])),
        "losses": _losses(node),
        "limits_reached": [[*mark, count] for mark, count in knobs.marks.copy().items()],
        "autoscaler": [
            each._asdict() | {"resources": amounts(each.resources)}
            for each in node.autoscaler.types(node.loop.now)
        ],
        "uses": _usage_notes(node),
        "replicated_journals": 0 if copies is None else len(copies.other_copies()),
        "under_replicated_actors": [
            {
                "actor_id": actor.actor.hex(),
                "class_name": actor.spec.class_name,
                "name": actor.spec.name or "",
            }
            for actor in ([] if copies is None else copies.under_replicated())
        ],
    }


def _sole_journals(node: Node, _arguments: dict[str, Any]) -> list[str]:
    """Return the actors with survives="node" that may not survive a stop of this node."""
    copies = {} if node.cluster is None else node.cluster.journal_copies.other_copies()
    return [actor.hex() for actor, other in copies.items() if not other]


def _awaits_vote(node: Node, _arguments: dict[str, Any]) -> bool:
    """Return whether this node was started as a voter, and the leader has yet to add it."""
    registration = None if node.cluster is None else node.cluster.gcs_service.registration
    return registration is not None and registration.is_pending


def _stop_wait(node: Node, _arguments: dict[str, Any]) -> dict[str, Any] | None:
    return node.planned_stops.describe_wait()


def _usage_notes(node: Node) -> list[dict[str, Any]]:
    """Return {"name", "text"} for the functions and classes that use far more than requested."""
    memory_bytes = node.resources.total.get(MEMORY, 0) // RESOURCE_UNITS
    return node.scheduler.auto_resources.usage.advice(memory_bytes)


def _count_objects(node: Node) -> Steps[dict[str, int]]:
    counts: dict[str, int] = dict.fromkeys(
        ("objects", "stored_objects", "stored_bytes", "spilled_objects", "spilled_bytes"), 0
    )
    entries = node.objects.entries
    for part in in_steps(list(entries), times=16):
        for entry in filter(None, map(entries.get, part)):
            counts["objects"] += not entry.is_actor
            if entry.offset >= 0:
                counts["stored_objects"] += 1
                counts["stored_bytes"] += entry.nbytes
            if entry.file is not None:
                counts["spilled_objects"] += 1
                counts["spilled_bytes"] += entry.nbytes
        yield
    lineage = node.objects.reconstruction
    counts["made_again"], counts["not_repeatable"] = lineage.run_count, 0
    for tasks in in_steps(list(lineage.tasks.values()), times=16):
        counts["not_repeatable"] += count_not_repeatable(tasks)
        yield
    return counts


def _count_actors(node: Node) -> Steps[dict[str, int]]:
    """Return the number of actors in each state."""
    counts: Counter[str] = Counter()
    for actors in in_steps(list(node.actor_manager.actors.values()), times=16):
        counts.update(actor.state for actor in actors)
        yield
    return dict(counts)


def _losses(node: Node) -> list[dict[str, Any]]:
    """Return the recently lost nodes, newest first."""
    return [
        {"node_id": lost.node.hex(), "at": lost.at, "reason": lost.reason}
        for lost in reversed(node.cluster.lost_nodes if node.cluster is not None else ())
    ]


def _cluster(node: Node, _arguments: dict[str, Any]) -> dict[str, Any] | None:
    """Return this node's addresses, its peers, and the state of its joining."""
    cluster = node.cluster
    if cluster is None:
        return None
    gcs = cluster.gcs
    return {
        "address": cluster.inbox.address,
        "bulk_address": cluster.remote_objects.bulk_port.address,
        "keys": node.settings["cluster"].get("keys"),
        "role": node.role,
        # A full node may wait for the GCS in the background, but a driver's own node may not.
        "has_joined": bool(cluster.members.nodes)
        and (node.role is Role.NODE or cluster.is_settled),
        "waiting": "" if cluster.gcs_proxy is None else cluster.gcs_service.describe_wait(),
        "gcs": gcs.leader_tracker.leader.removeprefix("tcp://") if gcs.is_located else None,
        "voters": [each.removeprefix("tcp://") for each in gcs.leader_tracker.voters],
        "nodes": (node.role is Role.NODE) + len(_other_loads(node)),
        "drivers_elsewhere": len(cluster.members) - len(cluster.members.nodes),
        "joining": sorted(cluster.members.joining.values()),
        "refused": dict(cluster.rejections.by_address),
        "silent": sorted(cluster.rejections.silent),
        "security": _security(cluster),
        "transfers": cluster.remote_objects.statistics(),
        "direct_links": cluster.direct_links.statistics(),
        "lineage": cluster.lineage.statistics(),
        "successor": cluster.successor_registration.successor.hex(),
        "resources": _resources(node, {}),
    }


def _seen_keys(node: Node, _arguments: dict[str, Any]) -> dict[str, str]:
    return {} if node.cluster is None else node.cluster.key_list_sharing.seen


def _advertised(node: Node, _arguments: dict[str, Any]) -> list[dict[str, str]]:
    """Return the addresses of the other live nodes, in the order in which they were linked."""
    cluster = node.cluster
    if cluster is None:
        return []
    linked = [
        {
            "node": each.node.hex(),
            "address": each.address,
            "bulk_address": each.details.bulk.address,
            "hostname": each.details.hostname,
            "dialled": each.link.decode(),
        }
        for each in cluster.members.nodes
    ]
    return linked + [
        {"node": other.hex(), "address": row.address}
        for other, row in cluster.membership.living.items()
        if row.role is Role.NODE
        and other not in cluster.members
        and row.address != cluster.inbox.address
    ]


def _security(cluster: Cluster) -> dict[str, Any]:
    """Return the rejected peers and the version of the key list that rejects them."""
    keys = cluster.keys
    return {
        "roster_version": None if keys is None else keys.acl.version,
        "unreadable_keys": cluster.key_list_sharing.error,
        "refused_connections": dict(cluster.inbox.refused),
        "refused_bulk_connections": cluster.remote_objects.bulk.refused_connections,
        "refused_messages": cluster.members.refused,
        "shut_out": cluster.rejections.rows(),
    }


def _nodes(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    """Return rows for this node, the other nodes and, if "dead" is set, the lost ones."""
    address = "tcp://127.0.0.1:0" if node.cluster is None else node.cluster.inbox.address
    table = node.scheduler.spillback.table
    own = {
        "node": node.node_id,
        "address": address,
        "hostname": os.uname().nodename,
        "directory": node.directory,
        "leaving": None if node.cluster is None else node.cluster.draining.waits_for,
    }
    load = node.scheduler.spillback.load_report(node.loop.now)
    others = sorted(_other_nodes(node), key=itemgetter("node"))
    # A node that has not reported its resources yet is omitted, because no work can go there.
    known = [(row, table.rows[row["node"]]) for row in others if row["node"] in table.rows]
    if node.role is Role.NODE:
        known.insert(0, (own, load))
    lost = _lost_nodes(node) if arguments.get("dead") else []
    return [*(_node_row(row, load) for row, load in known), *lost]


def _lost_nodes(node: Node) -> list[dict[str, Any]]:
    """Return a row for each lost node, newest first."""
    if node.cluster is None:
        return []
    lost = {each.node: each for each in node.cluster.lost_nodes}
    return [
        {
            **_address_columns(each.address),
            "NodeID": each.node.hex(),
            "Alive": False,
            "alive": False,
            "NodeName": each.details.hostname,
            "NodeManagerHostname": each.details.hostname,
            "Directory": each.details.directory,
            "State": DEAD,
            "DeathReason": each.reason,
            "Resources": {},
            "Labels": {},
        }
        for each in reversed(lost.values())
        if each.node not in node.cluster.members
    ]


def _address_columns(address: str) -> dict[str, Any]:
    host, _colon, port = address.removeprefix("tcp://").rpartition(":")
    return {
        "NodeManagerAddress": host.strip("[]"),
        "NodeManagerPort": int(port or 0),
        "MetricsExportPort": 0,  # A node has no such port: the dashboard serves all metrics.
    }


def _other_nodes(node: Node) -> list[dict[str, Any]]:
    """Return the id and address of each other node. The load table has its resources."""
    if node.cluster is None:
        return []
    return [
        {
            "node": each.node,
            "address": each.address,
            "directory": each.details.directory,
            "hostname": each.details.hostname,
            "leaving": node.cluster.draining.others.get(each.node),
        }
        for each in node.cluster.members.nodes
    ]


def _node_row(row: dict[str, Any], load: NodeLoad) -> dict[str, Any]:
    """Return a node's row with Ray's column names, plus some of zray's own."""
    return {
        **_address_columns(row["address"]),
        "NodeID": row["node"].hex(),
        "Alive": load.state != DEAD,
        "alive": load.state != DEAD,
        "NodeName": row["hostname"],
        "NodeManagerHostname": row["hostname"],
        "Directory": row["directory"],
        "State": load.state,
        "Leaving": row["leaving"],
        "Resources": amounts(load.total),
        "Available": amounts(load.available),
        "QueuedTasks": load.queue_tasks,
        "WaitSeconds": load.wait_us / 1e6,
        "Labels": dict(load.labels),
    }


def _resources(node: Node, _arguments: dict[str, Any]) -> dict[str, dict[str, float]]:
    """Return the total and the available resources of the cluster."""
    total, available = Counter(node.resources.total), Counter(node.resources.available)
    for other in _other_loads(node):
        total.update(other.total)
        available.update(other.available)
    return {"total": amounts(total), "available": amounts(available)}


def _other_loads(node: Node) -> list[NodeLoad]:
    table = node.scheduler.spillback.table
    return [row for node_id, row in table.rows.items() if node_id != table.own]


def _totals(node: Node, _arguments: dict[str, Any]) -> list[dict[str, int]]:
    """Return the total resources of each node in units, this node first."""
    return [
        dict(node.resources.total),
        *(outside_groups(other.total) for other in _other_loads(node)),
    ]


def _actors(node: Node, _arguments: dict[str, Any]) -> Steps[list[dict[str, Any]]]:
    rows = []
    for at, record in enumerate(node.local_tables.actors()):
        if at % 32 == 31:
            yield
        rows.append(
            {
                "actor_id": record.actor_id.hex(),
                "class_name": record.class_name,
                "state": record.state.upper(),
                "name": record.name,
                "namespace": record.namespace,
                "incarnation": record.incarnation,
                "worker": record.worker_id.hex(),
                "detached": record.detached,
                "served_by_pid": _pid_of_program(node, record),
                "job_id": record.job_id.hex(),
            }
        )
    return rows


def _pid_of_program(node: Node, record: ActorRecord) -> int:
    """Return the pid of the program that serves an actor, or 0 if it runs in a worker."""
    process = node.processes.by_id.get(record.worker_id)
    return process.pid if process is not None and process.role == "driver" else 0


def _workers(node: Node, _arguments: dict[str, Any]) -> list[dict[str, Any]]:
    rows = []
    grants = node.scheduler.remote_grants.leases
    for worker_id, worker in node.scheduler.workers.items():
        process = node.workers.by_process.get(worker_id)
        rows.append(
            {
                "worker": worker_id.hex(),
                "pid": process.pid if process else 0,
                "state": worker.state,
                "blocked": worker.blocked,
                "runs": process.label if process else "",
                "outstanding_tasks": sum(w.high - w.low for w in worker.outstanding),
                "hosts_actor": not worker.pooled and worker_id not in grants,
                "job": job_of(worker.env),
                "node": node_of(worker_id).hex(),
                "lent_to": grants[worker_id].requester.hex() if worker_id in grants else "",
            }
        )
    return rows


def _tasks(node: Node, _arguments: dict[str, Any]) -> list[dict[str, Any]]:
    rows = [_task_row(work, "QUEUED") for work in node.scheduler.queues.all_ranges()]
    for worker_id, worker in node.scheduler.workers.items():
        rows += [
            {**_task_row(work, "AT_WORKER"), "worker": worker_id.hex()}
            for work in worker.outstanding
        ]
    return rows


def _task_row(work: Range, state: str) -> dict[str, Any]:
    return {
        "name": work.task_class.name,
        "state": state,
        "count": work.high - work.low,
        "client": work.task_class.client.hex(),
    }


def _objects(node: Node, arguments: dict[str, Any]) -> list[dict[str, Any]]:
    entries = islice(node.objects.entries.items(), int(arguments.get("limit", 1000)))
    rows = (object_row(node, *each) for each in entries)
    return [
        {
            "object_id": row["object_id"],
            "bytes": row["size_bytes"],
            "where": _WHERE[row["state"]],
            "holders": row["holders"],
            "pinned_by": row["pinned_by"],
        }
        for row in rows
    ]


def _jobs(node: Node, _arguments: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "job_id": job.job_id.hex(),
            "state": job.state,
            "pid": job.driver_pid,
            "entrypoint": job.entrypoint,
            "started_at": job.started_at,
            "ended_at": job.ended_at,
        }
        for job in node.local_tables.jobs()
    ]


def _was_killed(node: Node, arguments: dict[str, Any]) -> bool:
    """Return whether a program has killed the last actor of this node that had a name."""
    manager = node.actor_manager
    actor = manager.recent_names.holders(arguments["name"]).get(arguments["namespace"], b"")
    return (death := manager.dead.get(actor)) is not None and death.reason == KILLED


def _missing_actor(node: Node, arguments: dict[str, Any]) -> str:
    """Explain why get_actor() has found no actor, from the actors that this node has managed."""
    manager, requested = node.actor_manager, arguments["namespace"]
    if reason := node.journaled_names.why_missing(arguments["name"], requested):
        return reason
    holders = manager.recent_names.holders(arguments["name"])
    living = [namespace for namespace, actor in holders.items() if actor in manager.actors]
    if living and requested not in holders:
        return f"it lives in another namespace: pass namespace={living[-1]!r}"
    advice = 'An actor outlives its handles and its driver only with lifetime="detached"'
    latest = holders.get(requested) or next(reversed(list(holders.values())), b"")
    if death := manager.dead.get(latest):
        cause = death.cause if isinstance(death.cause, str) else "it exited, or its __init__ failed"
        return f"it has ended ({cause}). {advice}"
    return (
        "this node knows no actor of that name; zray.util.list_named_actors(all_namespaces=True)"
        f" shows those of the cluster. {advice}"
    )


_HANDLERS: dict[str, Callable[[Node, dict[str, Any]], Any]] = {
    "status": _status,
    "nodes": _nodes,
    "resources": _resources,
    "totals": _totals,
    "cluster": _cluster,
    "advertised": _advertised,
    "seen_keys": _seen_keys,
    "actors": _actors,
    "missing_actor": _missing_actor,
    "was_killed": _was_killed,
    "sole_journals": _sole_journals,
    "awaits_vote": _awaits_vote,
    "stop_wait": _stop_wait,
    "workers": _workers,
    "tasks": _tasks,
    "objects": _objects,
    "jobs": _jobs,
}
