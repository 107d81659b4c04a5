"""Prepares lineage reconstruction for the objects of a dead owner node, on its successor.

Once all nodes have reported what they have of those objects, the successor indexes its replica of
the dead node's lineage in small steps, and finds the task of each referenced object. Such a task is
then treated as if it had been submitted here: its inputs are pinned, and its record is copied into
this node's lineage. brokers/objects/reconstruction.py decides when it runs.
"""

from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

from zray.protocol import knobs, outcome
from zray.protocol.attempts import split_attempt
from zray.protocol.ids import (
    NodeId,
    ObjectId,
    ProcessId,
    node_of,
    number_of,
    object_id,
    owner_of,
    task_number_of,
    task_of,
)
from zray.protocol.packing import unpackb
from zray.protocol.specs import TaskSpec

from ..lineage.inherited_index import LineageIndex
from ..objects.reconstruction import LineageBatch
from ..objects.shared_values import store_recovered_value
from ..scheduling.types import Range, TaskClass
from .object_recovery import batch_of

if TYPE_CHECKING:
    from ..cluster import Cluster

_STEPS_PER_ITERATION = knobs.tunes(4, tiny=1)
"""The steps per event loop iteration. Each takes a millisecond or two."""
_OBJECTS_PER_STEP = knobs.tunes(20, tiny=1)
"""The number of objects whose tasks are looked up in one step."""


class LineageFailover:
    """Recovers the tasks of the dead owner nodes that this node has taken over."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node, self._replicas = cluster, cluster.node, cluster.lineage
        self._work: deque[Iterator[None]] = deque()
        self._classes: dict[tuple[ProcessId, int], TaskClass] = {}
        self._late_lookups: set[ObjectId] = set()
        """The objects that were requested after the failover, and whose tasks are being looked up.
        """
        self._node.objects.reconstruction.recover_lineage = self._start_late_lookup

    def _enqueue(self, lookup: Iterator[None]) -> None:
        self._work.append(lookup)
        if len(self._work) == 1:
            self._node.loop.spawn(self._run())

    async def _run(self) -> None:
        """Run the lookups in order, a few steps in each iteration of the event loop."""
        while self._work:
            await self._node.loop.sleep(0)
            for step, _ in enumerate(self._work[0], 1):
                if step % _STEPS_PER_ITERATION == 0:
                    await self._node.loop.sleep(0)
            self._work.popleft()

    def on_reports_complete(self, dead_nodes: list[NodeId]) -> None:
        """Start the lookups, now that all nodes have reported on these dead nodes' objects."""
        self._enqueue(self._find_all(dead_nodes))

    def _find_all(self, dead_nodes: list[NodeId]) -> Iterator[None]:
        objects = self._node.objects
        lost = (None, objects.all_copies_lost_outcome)
        needed = [
            result_id
            for result_id, entry in objects.ownership.objects_of(dead_nodes)
            # A small value that is known here can't be lost.
            if entry.outcome in lost or entry.nbytes
        ]
        if needed:
            yield from self._build_indexes(dead_nodes)
        for low in range(0, len(needed), _OBJECTS_PER_STEP):
            for result_id in needed[low : low + _OBJECTS_PER_STEP]:
                self._find(result_id)
            yield
        self._cluster.remote_objects.ownership_transfer.finish_failover(dead_nodes)

    def _build_indexes(self, dead_nodes: list[NodeId]) -> Iterator[None]:
        for dead_node in dead_nodes:
            for job, index in self._replicas.indexes_of(dead_node).items():
                while not index.is_complete and self._is_job_running(job):
                    index.index_next_blob()
                    yield

    async def task_specs(self) -> list[TaskSpec]:
        """Return the task classes in the lineage that dead nodes have left of running jobs."""
        _own, *dead_nodes = self._cluster.membership.nodes_represented_by(self._node.node_id)
        for _step in self._build_indexes(dead_nodes):
            await self._node.loop.sleep(0)
        return [
            TaskSpec(*spec)
            for dead_node in dead_nodes
            for job, index in self._replicas.indexes_of(dead_node).items()
            if self._is_job_running(job)
            for spec in index.classes.values()
        ]

    def may_recover(self, dead_node: NodeId) -> bool:
        """Return whether a running job may still ask for an object in a dead node's lineage."""
        return any(map(self._is_job_running, self._replicas.indexes_of(dead_node)))

    def _is_job_running(self, job: str) -> bool:
        """Return whether a job is still running. The objects of an ended job need no recovery."""
        node = self._node
        if not job or job in node.scheduler.ended_jobs or node.cluster is None:
            return False
        owner_node = node_of(bytes.fromhex(job))
        return owner_node == node.node_id or owner_node in node.cluster.members

    def _start_late_lookup(self, object_id: ObjectId) -> bool:
        """Start a lookup for an object that no node had reported. Return whether it started."""
        node = self._node
        if not node.objects.ownership.is_taken_over(object_id):
            return False
        if object_id in self._late_lookups:
            return False
        self._late_lookups.add(object_id)
        self._enqueue(self._find_late(object_id))
        return True

    def _find_late(self, object_id: ObjectId) -> Iterator[None]:
        yield from self._build_indexes([node_of(object_id)])
        self._find(object_id)
        self._node.objects.reconstruction.on_lookup_ended(object_id)
        self._late_lookups.discard(object_id)

    # -- tasks -------------------------------------------------------------------------------------

    def _find(self, object_id: ObjectId) -> None:
        """Recover an object's value, or register its task after the tasks of its inputs."""
        node = self._node
        if node.objects.ownership.is_lost(object_id) and (value := self._outcome(object_id)):
            if value[0] != outcome.REMOTE:
                store_recovered_value(node.store, object_id, value)
                return
            entry = node.objects.entries[object_id]
            entry.attempt, entry.is_accepted, entry.was_read = split_attempt(value)[1], True, True
        reconstruction = node.objects.reconstruction
        batches: dict[ObjectId, tuple[LineageBatch, int] | None] = {}
        stack = [object_id]
        while stack:
            current = stack[-1]
            task = task_of(current)
            if task in reconstruction.tasks:
                stack.pop()
            elif task not in batches:
                batches[task] = batch = self._batch(task)
                if batch is not None and not batch[0].unrepeatable_reason:
                    submitted, item = batch
                    inputs = submitted.inputs[item]
                    stack += [
                        input_id
                        for input_id in inputs
                        if node.objects.ownership.is_taken_over(input_id)
                    ]
            else:
                stack.pop()
                batch = batches[task]
                # If a task can't run again, the tasks that need its result pin that result.
                if batch is not None and not batch[0].unrepeatable_reason:
                    attempts = reconstruction.record_task(task, *batch).reconstructible_inputs
                    for each in attempts:
                        if (value := self._outcome(each)) and value[0] == outcome.REMOTE:
                            attempts[each] = split_attempt(value)[1]
        task = task_of(object_id)
        known = reconstruction.tasks.get(task)
        batch = batches.get(task) if known is None else (known.batch, known.item)
        if batch is not None:
            reconstruction.record_output(object_id, *batch)

    def _outcome(self, object_id: ObjectId) -> bytes | None:
        """Return what a dead node has recorded when an object's reference was shared."""
        indexes = self._replicas.indexes_of(node_of(object_id)).values()
        return next(filter(None, (index.value(object_id) for index in indexes)), None)

    def _batch(self, task: ObjectId) -> tuple[LineageBatch, int] | None:
        """Return the batch that contains a task, and the task's index in it."""
        client, number = owner_of(task), task_number_of(number_of(task))
        for job, index in self._replicas.indexes_of(node_of(task)).items():
            row = index.find(client, number) if self._is_job_running(job) else None
            if row is not None:
                first, record = row
                known = self._node.objects.reconstruction.batches.get(object_id(client, first))
                batch = known or self._import_batch(job, index, record)
                return None if batch is None else (batch, number - first)
        return None

    def _import_batch(self, job: str, index: LineageIndex, record: bytes) -> LineageBatch | None:
        """Copy a dead node's batch into this node's lineage, so that it can be resubmitted."""
        node = self._node
        _kind, client, row, payload = unpackb(record)
        class_number, first, count, low, high, mode, retries = row[:7]
        task_class = self._classes.get((client, class_number))
        if task_class is None:
            spec = index.classes.get((client, class_number))
            if spec is None:
                return None  # The record of its task class was lost to the size limit.
            task_class = self._classes[client, class_number] = TaskClass(client, class_number, spec)
            node.local_tables.class_declared(job, client, class_number, spec)
        work = Range(task_class, first, count, low, high, mode, payload, retries)
        work.record = node.local_tables.reappend_lineage(job, record)
        return batch_of(object_id(client, first), work)
