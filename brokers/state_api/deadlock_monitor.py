"""Tells a driver of what waits at this node and can't begin by itself, with what to do.

What    Looks at the queues now and then: tasks, actors and placement groups that need more than is
        free when all tasks have ended, because actors hold it, and what no node could ever run.
Never   says it twice, or guesses: what another node could run is left to that one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass

from zray.protocol import peer_messages
from zray.protocol.ids import node_of, object_id
from zray.protocol.units import RESOURCE_UNITS

from ..processes.jobs import job_of
from ..resources.node_selection import ANYWHERE, Where, shortage
from . import deadlock, pending_reasons
from .interfaces import Parts


@dataclass(frozen=True, slots=True, eq=False)
class _Wait:
    """Things of one kind that wait."""

    job: str
    name: str
    needs: tuple[tuple[str, int], ...]
    identity: bytes
    where: Where = ANYWHERE
    count: int = 1

    @property
    def key(self) -> Hashable:
        """The key that deduplicates warnings. All placement groups of a job share one."""
        return (self.job, self.name, self.needs) if self.identity else self.job


class EndlessWaits:
    """The waits at one node.

    Args:
        node: which.
    """

    def __init__(self, node: Parts) -> None:
        self._node = node
        self._endless = deadlock.Endless()

    def look(self) -> None:
        """Tell of what has waited without an end for a while (twice a second)."""
        node = self._node
        waits = list(self._waits())
        if not waits:
            self._endless.look(node.loop.now, ())
            return
        in_time = self._free_in_time()
        lacking: dict[Hashable, tuple[_Wait, list[str]]] = {}
        for wait in waits:
            if wait.key not in lacking and (short := self._lacking(wait, in_time)) is not None:
                lacking[wait.key] = wait, short
        for key in self._endless.look(node.loop.now, lacking):
            self._tell(*lacking[key])

    def _free_in_time(self) -> dict[str, int]:
        node = self._node
        # An actor without handles ends when what was sent to it has run.
        actors, hosted = node.dispatcher.actors, node.dispatcher.by_worker.items()
        ending = {
            worker for worker, ids in hosted if any(actors[each].unreferenced for each in ids)
        }
        holders = [
            deadlock.Holder(
                worker.grant.amounts,
                is_actor=not worker.pooled and identity not in ending,
                waits=worker.blocked,
            )
            for identity, worker in node.scheduler.workers.items()
            if worker.grant is not None
        ]
        return deadlock.free_in_time(node.resources.offered, holders)

    def _lacking(self, wait: _Wait, in_time: Mapping[str, int]) -> list[str] | None:
        """Return what there will not be enough of; [] where no node has it, None: it will begin."""
        needs = dict(wait.needs)
        table = self._node.scheduler.borrowing.table
        if not wait.where.group and shortage(wait.where.request(needs), table):
            return []
        if table.has_others():
            return None  # Who holds what there, and for how long, that node alone knows.
        return deadlock.lacking(needs, in_time) or None

    # -- what waits ------------------------------------------------------------------------------

    def _waits(self) -> Iterator[_Wait]:
        scheduler = self._node.scheduler
        for shape in scheduler.queues.shapes_waiting():
            first = scheduler.queues.by_shape[shape][0]
            yield _Wait(
                job_of(shape.env),
                f"task {first.name_of(first.low)}",
                tuple(sorted(shape.amounts.items())),
                object_id(first.task_class.client, first.first + first.low),
                shape.where,
                scheduler.queues.counts[shape],
            )
        for task_class in scheduler.leases.waiting:
            shape = task_class.shape
            yield _Wait(
                job_of(shape.env),
                f"task {task_class.name}",
                tuple(sorted(shape.amounts.items())),
                task_class.client,
                shape.where,
            )
        for claim in scheduler.claims:
            actor = self._node.dispatcher.actors.get(claim.actor)
            if actor is not None and not claim.is_loan:
                needs = dict(claim.placement)
                for name, units in claim.resources.items():
                    needs[name] = max(units, needs.get(name, 0))
                yield _Wait(
                    job_of(claim.env),
                    f"actor {actor.details['class']}",
                    tuple(sorted(needs.items())),
                    claim.actor,
                    claim.where,
                )
        yield from self._groups()

    def _groups(self) -> Iterator[_Wait]:
        """Yield the groups that wait; of those no nodes could hold
        brokers/placement_groups/manager.py tells."""
        groups = self._node.placement_groups
        for job in groups.table.waiting:
            for spec, problem, others in groups.waiting(job):
                placed = groups.table.placed(spec.group)
                needs: Counter[str] = Counter()
                for index, (amounts, _labels) in enumerate(spec.bundles):
                    needs.update({} if index in placed else amounts)
                if not problem:
                    name = f"placement group {spec.name or spec.group.hex()}"
                    yield _Wait(
                        job.hex(), name, tuple(sorted(needs.items())), b"", count=others + 1
                    )

    def _actors_hold(self, names: list[str]) -> bool:
        return any(
            worker.grant is not None and worker.grant.amounts.get(name)
            for worker in self._node.scheduler.workers.values()
            if not worker.pooled
            for name in names
        )

    # -- what is said ----------------------------------------------------------------------------

    def _advice(self, asked: str, short: list[str]) -> str:
        if self._actors_hold(short):
            return (
                f"what holds {asked} does not end by itself. End an actor that is not needed"
                " (zray.kill, or drop its handles), let actors that mostly wait ask for less"
                " (num_cpus=0), or start the node with more"
            )
        if pending_reasons.reserving_groups(self._node, short):
            return (
                f"placement groups keep {asked} reserved until they are removed. Call"
                " remove_placement_group() on one that is not needed, or start the node with more"
            )
        return (
            f"the tasks that hold {asked} wait themselves, for this perhaps. Let what they"
            " wait for ask for less, or start the node with more"
        )

    def _tell(self, wait: _Wait, short: list[str]) -> None:
        node = self._node
        more = f" and {wait.count - 1} more like it" if wait.count > 1 else ""
        why, _following = pending_reasons.lacking(node, dict(wait.needs), wait.where)
        if short:
            asked = " and ".join(
                f"{units / RESOURCE_UNITS:g} {name}" for name, units in wait.needs if name in short
            )
            advice = self._advice(asked, short)
        else:
            advice = "ask for less, or add a node that has it"
        text = f"{wait.name}{more} can't begin: {why}; {advice}"
        if wait.identity:
            text += f". `zray-node why {wait.identity.hex()}` says more"
        lines = [("node", True, text)]
        home = node_of(bytes.fromhex(wait.job)) if wait.job else node.process
        if node.others is not None and home != node.process:
            node.others.members.send(home, peer_messages.OUTPUT, wait.job, lines)
        else:
            node.printed.show(wait.job, lines, option="errors")
