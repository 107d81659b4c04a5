"""Builds this node's report for the autoscaler: its waiting work, and whether it must stay."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol.autoscaling import LONG_TASK_S, Backlog, Demand, NodeReport, Shape
from zray.protocol.ids import node_of

from ..placement_groups.strategies import STRICT_PACK, STRICT_SPREAD
from ..resources.node_selection import NodeConstraints
from ..scheduling.types import TRIAL, Range, SchedulingKey, WorkerState

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_SAMPLED_RANGES = 1000


async def report(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Handle the autoscaler's poll, which also carries its status."""
    if node.cluster is None:
        raise errors.RemoteProtocolError("this node is in no cluster")
    if arguments.get("status") is not None:
        node.autoscaler.update(arguments["status"], node.loop.now)
    scheduler = node.scheduler
    # Every node mirrors all placement groups, so only the polling node reports them.
    groups = _groups(node) if arguments.get("with_groups") else ()
    row = NodeReport(
        node.node_id,
        scheduler.feasibility.labels,
        dict(node.resources.total),
        dict(node.resources.available),
        accepts_work=scheduler.state.accepts_work,
        pinned_by=_pinned_by(node, node.cluster),
        grant_count=scheduler.queues.start_count + scheduler.remote_grants.grant_count,
        backlogs=list(_backlogs(node)),
        demands=[*_actors(node), *groups],
        needed_nodes=sorted(set(_needed_nodes(node))),
        observers=[key for key, each in node.processes.by_id.items() if each.role == "observer"],
        devices=node.resources.offered_devices,
    )
    return [row]


def _pinned_by(node: Node, cluster: Cluster) -> str:
    scheduler = node.scheduler
    leases = scheduler.remote_grants.leases.values()
    reasons = {
        "a voter": cluster.gcs_proxy is not None,
        "a driver": node.processes.drivers,
        "actors": node.actor_manager.actors or any(lease.for_actor for lease in leases),
        "a placement group": node.placement_groups.reservations.bundles,
        "journals": cluster.journals.stored(),
        "tasks of its own": scheduler.queues.task_count
        or any(worker.outstanding for worker in scheduler.workers.values()),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _needed_nodes(node: Node) -> Iterator[bytes]:
    for worker_id, worker in node.scheduler.workers.items():
        for work in islice(worker.outstanding, 1):
            is_long = node.loop.now - worker.reported_at > LONG_TASK_S
            if is_long or not _may_use_new_node(work.scheduling_key.where):
                yield node_of(worker_id)


def _may_use_new_node(where: NodeConstraints) -> bool:
    return not where.group and (where.soft or not where.node)


def _backlogs(node: Node) -> Iterator[Backlog]:
    queues = node.scheduler.queues
    busy: defaultdict[SchedulingKey, list[WorkerState]] = defaultdict(list)
    for worker in node.scheduler.workers.values():
        if worker.outstanding and not worker.blocked:
            busy[worker.outstanding[0].scheduling_key].append(worker)
    for key in {*queues.waiting_keys(), *busy}:
        if key.throttle != TRIAL and _may_use_new_node(key.where):
            ages_s = sorted(node.loop.now - worker.reported_at for worker in busy[key]) or [0.0]
            mean_s = _mean_s(list(islice(queues.by_key.get(key, ()), _SAMPLED_RANGES)))
            task_s = max(mean_s, ages_s[len(ages_s) // 2])
            shape = Shape.of(key.amounts, key.where.rules)
            yield Backlog(shape, queues.counts.get(key, 0), len(busy[key]), task_s, mean_s > 0)


def _mean_s(ranges: list[Range]) -> float:
    """Return the mean duration of those tasks whose functions have been measured, or 0."""
    total_us, count = 0.0, 0
    for work in ranges:
        if (measured := work.task_class).is_measured:
            total_us += (work.high - work.low) * measured.estimate_us
            count += work.high - work.low
    return total_us / max(count, 1) / 1e6


def _actors(node: Node) -> Iterator[Demand]:
    shapes: Counter[Shape] = Counter()
    seen: set[tuple[Shape, Shape]] = set()
    for request in node.scheduler.worker_requests:
        if not request.is_remote and _may_use_new_node(request.where):
            held = Shape.of(request.resources, request.where.rules)
            at_start = Shape.of(request.needs, request.where.rules)
            # Resources that an actor needs only for its start then serve the next actor.
            shapes[held if (held, at_start) in seen else at_start] += 1
            seen.add((held, at_start))
    return (Demand((shape,), count) for shape, count in shapes.items())


def _groups(node: Node) -> Iterator[Demand]:
    table = node.placement_groups.table
    for alike in (groups for kinds in table.waiting.values() for groups in kinds.values()):
        spec = table.specs[next(iter(alike))]
        placed = table.placed(spec.group)
        bundles = [each for index, each in enumerate(spec.requests) if index not in placed]
        shapes = tuple(Shape.of(each.amounts, each.rules) for each in bundles)
        if spec.strategy == STRICT_PACK:
            amounts = [each.amounts for each in bundles]
            shapes = (Shape.sum_of(amounts, (rule for each in bundles for rule in each.rules)),)
        spread_from = tuple(placed.values()) if spec.strategy == STRICT_SPREAD else None
        if shapes:
            yield Demand(shapes, len(alike), spread_from)
