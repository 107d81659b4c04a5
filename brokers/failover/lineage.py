"""Prepares lineage reconstruction for the objects of a dead owner node, on its successor.

Once all nodes have reported what they have of those objects, the successor indexes its replica of
the dead node's lineage in small steps, and finds the task of each referenced object. Such a task is
then treated as if it had been submitted here: its inputs are pinned, and its record is copied into
this node's lineage. brokers/objects/reconstruction.py decides when it runs.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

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

from ..lineage.inherited_index import SealedLineage
from ..lineage.replicas import LineageCopies
from ..objects.reconstruction import Batch
from ..scheduling.types import Range, TaskClass
from .object_recovery import batch_of

if TYPE_CHECKING:
    from ..interfaces import NodeParts

_STEPS = 4
"""The steps per event loop iteration. Each takes a millisecond or two."""
_OBJECTS = 20
"""The number of objects whose tasks are looked up in one step."""


class InheritedLineage:
    """Recovers the tasks of the dead owner nodes that this node has taken over.

    Args:
        replicas: the replicas of other nodes' lineage.
        on_done: called with the dead nodes once their lost objects can be requested.
    """

    def __init__(
        self, node: NodeParts, replicas: LineageCopies, on_done: Callable[[list[NodeId]], None]
    ) -> None:
        self._node = node
        self._copies = replicas
        self._open = on_done
        self._work: deque[Iterator[None]] = deque()
        self._classes: dict[tuple[ProcessId, int], TaskClass] = {}
        self._looked_for: set[ObjectId] = set()
        """The objects that were requested after the failover, and whose tasks are being looked up.
        """
        node.objects.reconstruction.recall = self._recall

    @property
    def has_more(self) -> bool:
        """Whether serve() has work to do."""
        return bool(self._work)

    def serve(self) -> None:
        """Run a few steps of the pending lookups."""
        for _ in range(_STEPS):
            if not self._work:
                return
            try:
                next(self._work[0])
            except StopIteration:
                self._work.popleft()

    def gathered(self, dead_nodes: list[NodeId]) -> None:
        """Start the lookups, now that all nodes have reported on these dead nodes' objects."""
        self._work.append(self._find_all(dead_nodes))

    def _find_all(self, dead_nodes: list[NodeId]) -> Iterator[None]:
        objects = self._node.objects
        lost = (None, objects.copies_died_outcome)
        needed = [
            result_id
            for result_id, entry in objects.homes.objects_of(dead_nodes)
            # A small value that is known here can't be lost.
            if entry.outcome in lost or entry.nbytes
        ]
        if needed:
            yield from self._read(dead_nodes)
        for low in range(0, len(needed), _OBJECTS):
            for result_id in needed[low : low + _OBJECTS]:
                self._find(result_id)
            yield
        self._open(dead_nodes)

    def _read(self, dead_nodes: list[NodeId]) -> Iterator[None]:
        for dead_node in dead_nodes:
            for job, index in self._copies.of_dead(dead_node).items():
                while not index.is_read and self._lives(job):
                    index.read_on()
                    yield

    def _lives(self, job: str) -> bool:
        """Return whether a job is still running. The objects of an ended job need no recovery."""
        node = self._node
        if not job or job in node.scheduler.ended_jobs or node.cluster is None:
            return False
        owner_node = node_of(bytes.fromhex(job))
        return owner_node == node.process or owner_node in node.cluster.members

    def _recall(self, object_id: ObjectId) -> bool:
        """Start a lookup for an object that no node had reported. Return whether it started."""
        node = self._node
        if not node.objects.homes.is_inherited(object_id):
            return False
        if object_id in self._looked_for:
            return False
        self._looked_for.add(object_id)
        self._work.append(self._find_late(object_id))
        return True

    def _find_late(self, object_id: ObjectId) -> Iterator[None]:
        yield from self._read([node_of(object_id)])
        self._find(object_id)
        objects = self._node.objects
        entry = objects.entries.get(object_id)
        if entry is not None:
            objects.reconstruction.wanted(object_id, entry)
        self._looked_for.discard(object_id)

    # -- tasks -------------------------------------------------------------------------------------

    def _find(self, object_id: ObjectId) -> None:
        """Recover an object's value, or register its task after the tasks of its inputs."""
        node = self._node
        if node.objects.homes.is_lost(object_id):
            for index in self._copies.of_dead(node_of(object_id)).values():
                value = index.value(object_id)
                if value is not None:
                    node.objects.homes.found(object_id, value)
                    return
        reconstruction = node.objects.reconstruction
        batches: dict[ObjectId, tuple[Batch, int] | None] = {}
        stack = [object_id]
        while stack:
            current = stack[-1]
            task = task_of(current)
            if task in reconstruction.origins:
                stack.pop()
            elif task not in batches:
                batches[task] = batch = self._batch(task)
                if batch is not None and not batch[0].why_not:
                    submitted, item = batch
                    inputs = submitted.inputs[item]
                    stack += [
                        input_id for input_id in inputs if node.objects.homes.is_inherited(input_id)
                    ]
            else:
                stack.pop()
                batch = batches[task]
                # If a task can't run again, the tasks that need its result pin that result.
                if batch is not None and not batch[0].why_not:
                    reconstruction.origin(task, *batch)
        task = task_of(object_id)
        known = reconstruction.origins.get(task)
        batch = batches.get(task) if known is None else (known.batch, known.item)
        if batch is not None:
            reconstruction.made(object_id, *batch)

    def _batch(self, task: ObjectId) -> tuple[Batch, int] | None:
        """Return the batch that contains a task, and the task's index in it."""
        client, number = owner_of(task), task_number_of(number_of(task))
        for job, index in self._copies.of_dead(node_of(task)).items():
            row = index.find(client, number) if self._lives(job) else None
            if row is not None:
                first, record = row
                known = self._node.objects.reconstruction.batches.get(object_id(client, first))
                batch = known or self._submitted(job, index, record)
                return None if batch is None else (batch, number - first)
        return None

    def _submitted(self, job: str, index: SealedLineage, record: bytes) -> Batch | None:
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
            node.catalog.class_declared(job, client, class_number, spec)
        work = Range(task_class, first, count, low, high, mode, payload, retries)
        work.record = node.catalog.renew(job, record)
        return batch_of(object_id(client, first), work)
