"""Explains why a task or an actor has no worker yet.

An explanation gives the position in the queue, the missing resources and their holders, and whether
any node could ever satisfy the request.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from zray.protocol import knobs
from zray.protocol.autoscaling import Shape
from zray.protocol.device_packing import lacking_devices
from zray.protocol.ids import node_of, object_id
from zray.protocol.packing import packb
from zray.protocol.runtime_env import preload_of, setup_timeout_s
from zray.protocol.sizes import listed
from zray.protocol.units import CPU, RESOURCE_UNITS

from ..resources.bundles import without_group
from ..resources.node_selection import why_infeasible, why_unreachable
from ..scheduling.types import LEASED, Range, WorkerState

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor
    from ..node import Node
    from ..resources.node_selection import NodeConstraints

Row = dict[str, Any]
_HOLDERS_FOLLOWED_MAX = knobs.counts(3)
"""`why` follows this many of the workers that hold a resource. Its text counts them all."""
_LISTED_MAX = knobs.counts(5)
"""A reason lists this many holders or nodes, and counts the others."""
_NODES_FOLLOWED_MAX = knobs.counts(2)
"""`why` asks this many of the nodes that could run a task. Its text counts them all."""


def row(kind: str, state: str, text: str, **more: Any) -> Row:
    """Return an explanation. Its "next" entry lists the targets to explain after it."""
    return {"kind": kind, "state": state, "text": text, "next": [], **more}


def scheduled(node: Node, client: bytes, number: int) -> Row | None:
    """Explain a task that the scheduler has, or return None if it does not have it."""
    scheduler = node.scheduler
    for worker_id, worker in scheduler.workers.items():
        for position, work in enumerate(worker.outstanding):
            if work.task_class.client == client and _contains(work, number):
                return _at_worker(node, worker_id, worker, position, work, number)
    for queue in (*scheduler.queues.by_key.values(), *scheduler.queues.parked.values()):
        ahead = 0
        for work in queue:
            if work.task_class.client == client and _contains(work, number):
                ahead += number - work.first - work.low
                scheduling_key, total = (
                    work.scheduling_key,
                    sum(each.high - each.low for each in queue),
                )
                reason, next_steps = lacking(node, scheduling_key.amounts, scheduling_key.where)
                others = f" behind {ahead} of {total} tasks of its kind" if ahead else ""
                return row(
                    "task",
                    "PENDING_NODE_ASSIGNMENT",
                    f"queued at node {node.node_id.hex()}{others}: {reason}",
                    name=work.name_of(number - work.first),
                    queue_position=ahead + 1,
                    queue_len=total,
                    next=next_steps,
                )
            ahead += work.high - work.low
    return None


def _contains(work: Range, number: int) -> bool:
    return work.low <= number - work.first < work.high


def _at_worker(
    node: Node,
    worker_id: bytes,
    worker: WorkerState,
    position: int,
    work: Range,
    number: int,
) -> Row:
    ahead = sum(each.high - each.low for each in list(worker.outstanding)[:position])
    ahead += number - work.first - work.low
    executing_node = node_of(worker_id)
    origin = f", leased from node {executing_node.hex()}" if executing_node != node.node_id else ""
    since_s = node.loop.now - worker.reported_at
    place = f"worker {worker_id.hex()}{origin}"
    text = (
        (f"handed to {place}, behind {ahead} tasks that it has not reported on for {since_s:.1f} s")
        if ahead
        else f"at {place}"
    )
    return row(
        "task",
        "SUBMITTED_TO_WORKER" if ahead else "RUNNING",
        text,
        name=work.name_of(number - work.first),
        next=[[executing_node, worker_id, object_id(work.task_class.client, number)]],
    )


def for_lease(node: Node, client: bytes, name: str) -> Row:
    """Explain a task whose caller is waiting for a worker lease."""
    reason = "the node is about to answer"
    next_steps: list[list[bytes]] = []
    for task_class in node.scheduler.leases.waiting:
        if task_class.client == client:
            scheduling_key = task_class.scheduling_key
            reason, next_steps = lacking(node, scheduling_key.amounts, scheduling_key.where)
    text = f"its caller waits for a worker that it may call directly: {reason}"
    return row("task", "PENDING_NODE_ASSIGNMENT", text, name=name, next=next_steps)


def actor(node: Node, waiting: Actor, state: str) -> Row:
    """Explain an actor that has no worker."""
    scheduler = node.scheduler
    reason = "its worker is about to be started"
    next_steps: list[list[bytes]] = []
    parked = scheduler.state.parked_requests.get(waiting.actor)
    for position, request in enumerate(scheduler.worker_requests if parked is None else [parked]):
        if request.actor == waiting.actor:
            reason, next_steps = lacking(node, request.needs, request.where)
            if position:
                reason = (
                    f"number {position + 1} of {len(scheduler.worker_requests)} in the"
                    f" queue: {reason}"
                )
    if waiting.actor in node.actor_manager.shared_workers.waiting:
        reason = "a shared worker is about to be started"
    name = waiting.spec.class_name
    if left_s := waiting.backoff_left_s(node.loop.now):
        cause = waiting.cause if isinstance(waiting.cause, str) else "it has crashed"
        text = f"it backs off for {left_s:.1f} s more before restart {waiting.incarnation}: {cause}"
        return row("actor", state, text, name=name)
    return row("actor", state, f"it has no worker yet: {reason}", name=name, next=next_steps)


# -- missing resources ---------------------------------------------------------------------------


def lacking(
    node: Node, needs: Mapping[str, int], where: NodeConstraints
) -> tuple[str, list[list[bytes]]]:
    """Return why work that needs these units cannot start, and the targets to explain next."""
    if not where.group:
        reason, next_steps = _shortage(node, needs, where)
        shapes: Sequence[Shape] = [Shape.of(needs, where.rules)]
    elif (unplaced := _unplaced_group(node, where.group)) is not None:
        (reason, next_steps), spec = unplaced, node.placement_groups.table.specs.get(where.group)
        shapes = () if spec is None else spec.shapes
    else:
        return _shortage(node, needs, where)
    return reason + node.autoscaler.explain(shapes, node.loop.now), next_steps


def _shortage(
    node: Node, needs: Mapping[str, int], where: NodeConstraints
) -> tuple[str, list[list[bytes]]]:
    spillback = node.scheduler.spillback
    infeasible = why_infeasible(where.request(needs), spillback.table)
    if infeasible and why_unreachable(where.request(needs), spillback.table):
        return infeasible, []
    if infeasible:
        return f"no node can ever run it in the current cluster: {infeasible}", []
    if not node.scheduler.feasibility.may_run_here(where, needs):
        remote, next_steps = _remote_options(node, needs, where)
        requested = " and ".join(
            f"{_amount(units)} {name}" for name, units in without_group(needs).items()
        )
        return f"it needs {requested or 'a node'} on another node; {remote}", next_steps
    if _has_room(node, needs):
        return _startup_reason(node), []
    local, next_steps = local_shortage(node, needs)
    if spillback.table.has_others():
        remote, others = _remote_options(node, needs, where)
        return f"{local}; {remote}", [*next_steps, *others]
    return local, next_steps


def _has_room(node: Node, needs: Mapping[str, int]) -> bool:
    return node.resources.fits(needs) and node.scheduler.claims.reserved.keys().isdisjoint(needs)


def at_this_node(node: Node, needs: Mapping[str, int]) -> Row:
    """Explain why this node has not granted a worker with these units."""
    if _has_room(node, needs):
        return row("node", "ROOM", f"what it needs is free here, {_startup_reason(node)}")
    text, next_steps = local_shortage(node, needs)
    return row("node", "FULL", text, next=next_steps)


def _unplaced_group(node: Node, group: bytes) -> tuple[str, list[list[bytes]]] | None:
    """Explain work whose placement group is not placed yet, or return None if it is."""
    rows = node.placement_groups.rows([group])
    if not rows:
        return f"this node does not know its placement group {group.hex()} yet", []
    state, problem = rows[0]["state"], rows[0]["problem"]
    if state == "CREATED":
        return None
    name = f"its placement group {group.hex()} is {state}"
    if problem:
        return f"{name}: no nodes can ever hold it in the current cluster: {problem}", []
    free = node.resources.available
    bundles = [each["resources"] for each in rows[0]["bundles"] if not each["node"]]
    short = {name for each in bundles for name, units in each.items() if units > free.get(name, 0)}
    devices = node.resources.offered_devices
    short.update(name for each in bundles for name in lacking_devices(devices, each))
    holders, next_steps = _holders(node, sorted(short))
    held = f"; here {' and '.join(sorted(short))} is {holders}" if holders else ""
    total = len(rows[0]["bundles"])
    return f"{name}: there is no room yet for {len(bundles)} of {total} bundles{held}", next_steps


def local_shortage(node: Node, needs: Mapping[str, int]) -> tuple[str, list[list[bytes]]]:
    """Describe the resources that this node lacks, and their holders."""
    free, total = node.resources.offered, node.resources.offered_total
    requested = without_group(needs)
    short = {name: units for name, units in needs.items() if units > free.get(name, 0)}
    devices = node.resources.offered_devices
    split = {
        name: f", split over single devices as {' + '.join(map(_amount, filter(None, each)))}"
        for name, each in devices.items()
        if not short and name in needs and any(units % RESOURCE_UNITS for units in each)
    }
    short = short or {name: needs[name] for name in split or needs}
    amounts = [
        f"{_amount(units)} {plain} of which {_amount(max(0, free.get(name, 0)))} of"
        f" {_amount(total.get(name, 0))} are free{split.get(name, '')}"
        for name, units in short.items()
        for plain in without_group({name: units})
    ]
    holders, next_steps = _holders(node, list(short))
    described = " and ".join(
        amounts or [f"{_amount(units)} {name}" for name, units in requested.items()]
    )
    return "; ".join(filter(None, [f"it needs {described}", holders])), next_steps


def _amount(units: int) -> str:
    return f"{units / RESOURCE_UNITS:g}"


def _remote_options(
    node: Node, needs: Mapping[str, int], where: NodeConstraints
) -> tuple[str, list[list[bytes]]]:
    """Describe the other nodes that could run the work. Full ones are explained next."""
    spillback = node.scheduler.spillback
    request = where.request(needs)
    table = spillback.table
    able = [
        each
        for each in table.candidates
        if each != table.own
        and (not request.node or request.soft or each == request.node)
        and request.may_run_on(table, each)
    ]
    if not able:
        return "no other node could run it", []
    free = [each.hex() for each in able if table.fits_now(each, needs)]
    if free:
        return f"a worker was requested from node {_listed(free)}, which has room", []
    more = f" and {len(able) - 1} more" if len(able) > 1 else ""
    if len(able) > _NODES_FOLLOWED_MAX:
        knobs.reached("_NODES_FOLLOWED_MAX")
    next_steps = [[each, each, packb(dict(needs))] for each in able[:_NODES_FOLLOWED_MAX]]
    return f"no room at node {able[0].hex()}{more}, which could run it", next_steps


def _startup_reason(node: Node) -> str:
    scheduler = node.scheduler
    if scheduler.failed_starts:
        return node.workers.failed_starts.describe(scheduler.failed_starts)
    starting = sum(scheduler.forking.values())
    if any(setup_timeout_s(dict(env)) for env in scheduler.forking):
        return (
            f"{starting} workers are being started; they first install the packages of a"
            " runtime_env, or run its py_executable"
        )
    modules = sorted({name for env in scheduler.forking for name in preload_of(dict(env))})
    if modules:
        return f"{starting} workers are being started; the node first imports {', '.join(modules)}"
    if starting:
        return f"{starting} workers are being started"
    return "what it needs is free: it begins in a moment"


def _holders(node: Node, short: list[str]) -> tuple[str, list[list[bytes]]]:
    """Describe the holders of these resources, and return them with the blocked ones first."""
    names: Counter[str] = Counter()
    blocked: list[list[bytes]] = []
    others: list[list[bytes]] = []
    for worker_id, worker in node.scheduler.workers.items():
        grant = worker.grant
        if grant is None or not any(
            grant.amounts.get(name) and not (name == CPU and worker.blocked) for name in short
        ):
            continue
        names[_holder_name(node, worker_id, worker)] += 1
        (blocked if worker.blocked else others).append([node.node_id, worker_id, b""])
    for held in node.scheduler.exiting_workers.held.values():
        if any(held.grant.amounts.get(name) for name in short if name != CPU):
            names["an ended task or actor whose processes are still exiting"] += 1
    for kept in node.scheduler.kept_grants.by_name.values():
        if kept.grant is not None and any(map(kept.grant.amounts.get, short)):
            names["a restarting actor"] += 1
    for claim in node.scheduler.claims.by_name.values():
        if claim.is_reserving and any(map(claim.needs.get, short)):
            names[f"the reservation for a larger request of job {claim.job or 'unknown'}"] += 1
    if groups := reserving_groups(node, short):
        names["a placement group"] = groups
    if not names:
        return "", []
    described = _listed(
        [f"{name}" if n == 1 else f"{n} × {name}" for name, n in names.most_common()]
    )
    more = f"; {len(blocked)} of these are blocked" if blocked else ""
    if len(blocked) + len(others) > _HOLDERS_FOLLOWED_MAX:
        knobs.reached("_HOLDERS_FOLLOWED_MAX")
    return f"held by {described}{more}", [*blocked, *others][:_HOLDERS_FOLLOWED_MAX]


def reserving_groups(node: Node, names: list[str]) -> int:
    """Return how many placement groups have reserved some of these resources at this node."""
    bundles = node.placement_groups.reservations.bundles.values()
    return len({each.group for each in bundles if any(map(each.grant.amounts.get, names))})


def _holder_name(node: Node, worker_id: bytes, worker: WorkerState) -> str:
    remote_lease = node.scheduler.remote_grants.leases.get(worker_id)
    if remote_lease is not None:
        return f"a worker leased to node {remote_lease.requester.hex()}"
    process = node.workers.by_process.get(worker_id)
    name = process.label if process is not None and process.label else "a worker"
    if worker.state == LEASED:
        return f"a leased worker ({name})"
    return f"actor {name}" if not worker.pooled else name


def _listed(names: list[str]) -> str:
    return listed(names, _LISTED_MAX, lambda: knobs.reached("_LISTED_MAX"))
