"""Warns a driver, once and with advice, about work at this node that can never start.

The monitor checks the queued tasks, actors and placement groups for resource deadlocks and for
requests that are infeasible on every node. It does not report work that another node might run.
"""

from collections.abc import Hashable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct

from zray.protocol import peer_messages
from zray.protocol.autoscaling import Shape
from zray.protocol.device_packing import Budget, pack
from zray.protocol.ids import node_of, object_id
from zray.protocol.units import CPU, RESOURCE_UNITS

from ..processes.jobs import job_of
from ..processes.loop import SWEEP_S
from ..resources.node_selection import ANYWHERE, NodeConstraints, why_infeasible, why_unreachable
from . import deadlock, pending_reasons

if TYPE_CHECKING:
    from ..node import Node


class _QueuedWork(Struct, frozen=True, eq=False):
    """A group of queued items with the same requirements."""

    job: str
    name: str
    needs: tuple[tuple[str, int], ...]
    work_id: bytes
    where: NodeConstraints = ANYWHERE
    count: int = 1
    bundles: tuple[Mapping[str, int], ...] = ()
    """The unplaced bundles of a placement group. `needs` is their sum, which may span nodes."""

    @property
    def key(self) -> Hashable:
        """Return the key that deduplicates warnings. All placement groups of a job share one."""
        return (self.job, self.name, self.needs) if self.work_id else self.job


class DeadlockMonitor:
    """The periodic deadlock check of one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._debouncer = deadlock.DeadlockDebouncer()
        node.loop.call_every(SWEEP_S, self.tick)

    def tick(self) -> None:
        """Warn about work that has been stuck for a while. Called twice a second."""
        node = self._node
        waits = list(self._queued_work())
        if not waits:
            self._debouncer.update(node.loop.now, ())
            return
        available = self._eventually_free()
        lacking: dict[Hashable, tuple[_QueuedWork, list[str]]] = {}
        for wait in waits:
            if wait.key not in lacking and (short := self._lacking(wait, available)) is not None:
                lacking[wait.key] = wait, short
        for key in self._debouncer.update(node.loop.now, lacking):
            self._warn(*lacking[key])

    def _eventually_free(self) -> dict[str, int]:
        node = self._node
        # An actor without handles exits after its queued calls.
        actors, hosted = node.actor_manager.actors, node.actor_manager.by_worker.items()
        ending = {
            worker for worker, ids in hosted if any(actors[each].unreferenced for each in ids)
        }
        holders = [
            deadlock.ResourceHolder(
                worker.grant.amounts,
                is_actor=worker.hosts_actors and worker_id not in ending,
                is_blocked=worker.blocked,
            )
            for worker_id, worker in node.scheduler.workers.items()
            if worker.grant is not None
        ]
        holders += [
            deadlock.ResourceHolder(
                {name: units for name, units in held.grant.amounts.items() if name != CPU},
                is_actor=False,
                is_blocked=False,
            )
            for held in node.scheduler.exiting_workers.held.values()
        ]
        return deadlock.eventually_free(node.resources.offered, holders)

    def _lacking(self, wait: _QueuedWork, available: Mapping[str, int]) -> list[str] | None:
        """Return the insufficient resources, [] if infeasible, or None if the work can run."""
        needs = dict(wait.needs)
        node, shape = self._node, Shape.of(needs, wait.where.rules)
        if node.autoscaler.is_adding_node([shape], node.loop.now):
            return None
        table = node.scheduler.spillback.table
        is_in_group = wait.where.group or wait.bundles
        if not is_in_group and why_infeasible(wait.where.request(needs), table):
            return []
        if table.has_others():
            return None  # Only the other nodes know when their resources will be free.
        return deadlock.lacking(needs, available) or self._fragmented(wait, available) or None

    def _fragmented(self, wait: _QueuedWork, available: Mapping[str, int]) -> list[str]:
        """Return the resources whose free units are split over devices, and will stay so."""
        resources, requests = self._node.resources, wait.bundles or (dict(wait.needs),)
        return [
            name
            for name, free in resources.offered_devices.items()
            if available.get(name) == sum(free)
            and pack(free, [each[name] for each in requests if each.get(name)], Budget()) is None
        ]

    # -- queued work -----------------------------------------------------------------------------

    def _queued_work(self) -> Iterator[_QueuedWork]:
        scheduler = self._node.scheduler
        for scheduling_key in scheduler.queues.next_keys():
            first = scheduler.queues.by_key[scheduling_key][0]
            yield _QueuedWork(
                job_of(scheduling_key.env),
                f"task {first.name_of(first.low)}",
                tuple(sorted(scheduling_key.amounts.items())),
                object_id(first.task_class.client, first.first + first.low),
                scheduling_key.where,
                scheduler.queues.counts[scheduling_key],
            )
        for task_class in scheduler.leases.waiting:
            scheduling_key = task_class.scheduling_key
            yield _QueuedWork(
                job_of(scheduling_key.env),
                f"task {task_class.name}",
                tuple(sorted(scheduling_key.amounts.items())),
                task_class.client,
                scheduling_key.where,
            )
        for request in scheduler.worker_requests:
            actor = self._node.actor_manager.actors.get(request.actor)
            if actor is not None and not request.is_remote:
                yield _QueuedWork(
                    job_of(request.env),
                    f"actor {actor.spec.class_name}",
                    tuple(sorted(request.needs.items())),
                    request.actor,
                    request.where,
                )
        yield from self._groups()

    def _groups(self) -> Iterator[_QueuedWork]:
        """Yield the feasible pending groups. The placement group manager reports the others."""
        groups = self._node.placement_groups
        for job in groups.table.waiting:
            for spec, problem, others in groups.waiting(job):
                placed = groups.table.placed(spec.group)
                unplaced = (each for at, each in enumerate(spec.bundles) if at not in placed)
                bundles = tuple(amounts for amounts, _labels in unplaced)
                needs = Shape.sum_of(bundles).amounts
                if not problem:
                    name = f"placement group {spec.name or spec.group.hex()}"
                    yield _QueuedWork(
                        job.hex(), name, needs, b"", count=others + 1, bundles=bundles
                    )

    def _actors_hold(self, names: list[str]) -> bool:
        return any(
            worker.grant is not None and worker.grant.amounts.get(name)
            for worker in self._node.scheduler.workers.values()
            if worker.hosts_actors
            for name in names
        )

    # -- warnings --------------------------------------------------------------------------------

    def _advice(self, needed: str, short: list[str]) -> str:
        if self._actors_hold(short):
            return (
                f"the actors that hold {needed} do not end by themselves. End an actor that"
                " is not needed (zray.kill, or drop its handles), let actors that mostly"
                " wait ask for less (num_cpus=0), or start the node with more"
            )
        if pending_reasons.reserving_groups(self._node, short):
            return (
                f"placement groups keep {needed} reserved until they are removed. Call"
                " remove_placement_group() on one that is not needed, or start the node with more"
            )
        return (
            f"the tasks that hold {needed} are blocked, possibly on this work. Request less"
            " for the work that they wait for, or start the node with more"
        )

    def _warn(self, wait: _QueuedWork, short: list[str]) -> None:
        node = self._node
        more = f" and {wait.count - 1} more like it" if wait.count > 1 else ""
        if wait.bundles:
            reason, _next_steps = pending_reasons.local_shortage(node, dict(wait.needs))
            reason += node.autoscaler.explain([*map(Shape.of, wait.bundles)], node.loop.now)
        else:
            reason, _next_steps = pending_reasons.lacking(node, dict(wait.needs), wait.where)
        if short:
            needed = " and ".join(
                f"{units / RESOURCE_UNITS:g} {name}" for name, units in wait.needs if name in short
            )
            advice = self._advice(needed, short)
        elif why_unreachable(wait.where.request(dict(wait.needs)), node.scheduler.spillback.table):
            advice = "check the network and the firewalls between the two nodes"
        else:
            advice = "ask for less, or add a node that has it"
        text = f"{wait.name}{more} can't begin: {reason}; {advice}"
        if wait.work_id:
            text += f". `zray-node why {wait.work_id.hex()}` says more"
        lines = [("node", True, text)]
        job_node = node_of(bytes.fromhex(wait.job)) if wait.job else node.node_id
        if node.cluster is not None and job_node != node.node_id:
            node.cluster.members.send(job_node, peer_messages.Output(wait.job, lines))
        else:
            node.log_forwarder.show(wait.job, lines, option="errors")
