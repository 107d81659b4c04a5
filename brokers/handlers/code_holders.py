"""The mark phase of the code collector on one node: finds the entries that the node still needs.

Specs name most entries: those of task classes, lineage, actors, journals, workers and jobs.

Values name the classes, closures and source texts that were sent by value. The job that has sent
such an entry *pins* it, which covers its own arguments and lineage. A value can outlive that job,
however, so the node searches its objects and its kept arguments, and asks each of its processes to
search the pickles that it holds (zray/client/code_holders.py).
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs, messages, peer_messages
from zray.protocol.code_ids import ids_in_pickle, ids_in_text
from zray.protocol.ids import NodeId, node_of
from zray.protocol.journal_records import JournalRecord
from zray.protocol.messages import CodeSearch
from zray.protocol.rows import FunctionUse
from zray.protocol.specs import TaskSpec, code_of_actor

from ..code.objects import named_by_objects
from ..processes.futures import gather
from ..processes.jobs import job_of
from ..processes.registry import Process
from ..processes.requests import PendingRequests

if TYPE_CHECKING:
    from ..actor_manager.manager import Actor
    from ..cluster import Cluster
    from ..node import Node

_IDS_PER_MESSAGE = knobs.tunes(20_000, tiny=8)
_JOB_PINS_MAX = knobs.rebuilds(4096, tiny=8)
"""The classes and closures that a node pins for one job. The values of workers that start later
contain theirs."""
_SILENCE_S = knobs.tunes(600.0)
"""A process that has not answered for this long is a problem in `status`."""


class CodeHolders:
    """This service reports which function-table entries a node and its processes still use."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pins: dict[str, set[bytes]] = {}
        """The pinned entries of each job. The job's own node and the sender's node have them."""
        self._requests = PendingRequests(node.loop)
        self._asked_at: dict[Process, float] = {}

    def join(self, cluster: Cluster) -> None:
        cluster.members.on(peer_messages.PinCode, self._on_remote_pin)
        cluster.members.on_request(peer_messages.FindCode, self._on_find)

    # -- pins ------------------------------------------------------------------------------------

    def pin(self, job: str, code_ids: list[bytes]) -> None:
        """Keep entries for as long as a job has a driver, a worker or an actor."""
        self._pins.setdefault(job, set()).update(code_ids)
        cluster = self._node.cluster
        if cluster is not None and cluster.remote_functions.is_remote_job(job):
            owner_node = node_of(bytes.fromhex(job))
            if owner_node in cluster.members:
                cluster.members.send(owner_node, peer_messages.PinCode(job, code_ids))

    def has_room(self, job: str) -> bool:
        """Return whether a new worker of a job may pin its classes and closures."""
        if len(self._pins.get(job, ())) < _JOB_PINS_MAX:
            return True
        knobs.reached("_JOB_PINS_MAX")
        return False

    def _on_remote_pin(self, _peer: NodeId, message: peer_messages.PinCode) -> None:
        self._pins.setdefault(message.job, set()).update(message.code)

    def _pinned(self) -> set[bytes]:
        node = self._node
        jobs = {
            *node.processes.jobs,
            *(job_of(each.env) for each in node.scheduler.workers.values()),
        }
        jobs.update(each.job for each in node.objects.reconstruction.batches.values())
        self._pins = {job: pins for job, pins in self._pins.items() if job in jobs}
        return set().union(*self._pins.values())

    # -- questions -------------------------------------------------------------------------------

    async def needed_on(
        self,
        other: NodeId,
        code_ids: set[bytes],
        search: CodeSearch,
        *,
        callable_only: bool = False,
    ) -> set[bytes]:
        """Do needed() on any node. Raises ClusterError if that node is out of reach."""
        cluster = self._node.cluster
        if cluster is None or other == self._node.node_id:
            return await self.needed(code_ids, search)
        needed: set[bytes] = set()
        for page in _pages(code_ids):
            request = peer_messages.FindCode(code=page, search=search, callable_only=callable_only)
            reply = await cluster.members.request(other, request, peer_messages.CodeFound)
            needed.update(reply.code)
        return needed

    async def _on_find(
        self, _peer: NodeId, message: peer_messages.FindCode
    ) -> peer_messages.CodeFound:
        if message.callable_only:
            return peer_messages.CodeFound(code=sorted(self._callable().intersection(message.code)))
        needed = await self.needed(set(message.code), message.search)
        return peer_messages.CodeFound(code=sorted(needed))

    async def needed(self, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        """Return those of the entries that this node needs."""
        node = self._node
        if search is CodeSearch.SPECS:
            cluster = node.cluster
            inherited = [] if cluster is None else await cluster.lineage_failover.task_specs()
            return code_ids & {*self._named_by_specs(inherited), *self._pinned()}
        # Values move from processes to the node, when they are shared or handed over.
        askable = [each for each in node.processes.by_id.values() if _may_hold_code(each)]
        answers = await gather(*(self._ask(each, code_ids, search) for each in askable))
        named = await named_by_objects(node.store, node.loop)
        for arguments in self._kept_arguments():
            named.update(ids_in_pickle(arguments))
        return code_ids & named.union(*answers)

    async def _ask(self, process: Process, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        node, needed = self._node, set[bytes]()
        self._asked_at.setdefault(process, node.loop.now)

        def send(page: list[bytes], request: int) -> None:
            node.sender.notify(process.process_id, messages.FindCode(request, page, search))

        for page in _pages(code_ids):
            try:
                asked = partial(send, page)
                needed.update(await self._requests.request(process.process_id, asked, float("inf")))
            except errors.ClusterError:
                break  # It has died. The node has whatever it has handed over.
        self._asked_at.pop(process, None)
        return needed

    def problems(self) -> Iterator[str]:
        for process, asked_at in self._asked_at.items():
            if self._node.loop.now - asked_at > _SILENCE_S:
                yield (
                    f"unused code and uploads are not deleted, because {process} does not answer:"
                    " continue or end that process"
                )

    def on_found(self, process: Process, message: messages.CodeFound) -> None:
        self._requests.on_reply(process.process_id, message.request, message.code)

    def process_died(self, process_id: bytes) -> None:
        self._requests.peer_lost(process_id, "it has died")

    # -- for the workers (actors/tasks/loaded_functions.py) --------------------------------------

    async def dropped(self, uses: Sequence[FunctionUse]) -> list[FunctionUse]:
        """Return those of a worker's functions that no process on their owner's node can call."""
        node, cluster = self._node, self._node.cluster

        async def ask(other: NodeId) -> list[FunctionUse]:
            asked = [each for each in uses if node_of(each.owner) == other]
            held = {each.function_id for each in asked}
            if cluster is None or other == node.node_id:
                # A task on a leased worker may overtake the registration of its class.
                latest, held = dict(sorted(node.scheduler.classes)), self._callable()
                asked = [
                    each
                    for each in asked
                    if each.class_no < latest.get(each.owner, 0)
                    or each.owner not in node.processes.by_id
                ]
            elif other in cluster.members or other in cluster.membership.living:
                with suppress(errors.ClusterError):  # The worker asks again later.
                    held = await self.needed_on(other, held, CodeSearch.SPECS, callable_only=True)
            else:
                held.clear()
            return [each for each in asked if each.function_id not in held]

        answers = await gather(*map(ask, sorted({node_of(each.owner) for each in uses})))
        return [each for answer in answers for each in answer]

    def _callable(self) -> set[bytes]:
        classes, dropped = self._node.scheduler.classes, self._node.scheduler.dropped
        return {each.spec.function_id for key, each in classes.items() if key not in dropped}

    # -- what this node has ----------------------------------------------------------------------

    def _actors(self) -> Iterator[Actor]:
        """Yield this node's actors, and those that it would take over."""
        yield from self._node.actor_manager.actors.values()
        if (cluster := self._node.cluster) is not None:
            for replicas in cluster.spec_replication.replicas.values():
                yield from (replica.actor for replica in replicas.values())

    def _kept_arguments(self) -> Iterator[bytes]:
        yield from (actor.arguments for actor in self._actors() if actor.arguments)
        yield from self._node.handovers.kept.arguments()

    def _named_by_specs(self, inherited: Iterable[TaskSpec]) -> set[bytes]:
        node, scheduler = self._node, self._node.scheduler
        classes = {*scheduler.classes.values()}
        classes.update(work.task_class for work in scheduler.queues.all_ranges())
        classes.update(each.task_class for each in node.objects.reconstruction.batches.values())
        for worker in scheduler.workers.values():
            classes.update(work.task_class for work in worker.outstanding)
        tasks = [*(each.spec for each in classes), *inherited]
        records = [*node.revival.catalog.records.values()]
        if node.revival.store is not None:
            records += [each.record for each in node.revival.store.manifests.values()]
        actors: list[Actor | JournalRecord] = [*self._actors(), *records]

        texts = {text for spec in tasks for text in spec.env_vars.values()}
        texts.update(text for worker in scheduler.workers.values() for _name, text in worker.env)
        texts.update(map(repr, [*node.processes.jobs.values(), *(each.job for each in records)]))
        named = {spec.function_id for spec in tasks}
        for each in actors:
            named |= code_of_actor(each.class_id, each.spec, each.lifecycle)
        return named.union(*map(ids_in_text, texts))


def _may_hold_code(process: Process) -> bool:
    """Return False for an observer, and for a worker that has not run anything."""
    return process.role == "driver" or process.knows_job


def _pages(code_ids: set[bytes]) -> Iterator[list[bytes]]:
    ordered = sorted(code_ids)
    for start in range(0, len(ordered), _IDS_PER_MESSAGE):
        yield ordered[start : start + _IDS_PER_MESSAGE]
