"""The lineage of dead homes: their successor makes again what was lost with them.

What    When all nodes have said what they have of a dead home's objects, InheritedLineage reads the
        copy of that home's lineage, a little in each wake, and finds the task of each object that
        is held. From then on such a task is known as if it had been submitted here: what it needs
        is held, its record is in this node's own lineage.
Never   runs a task, or decides when one runs (brokers/objects/reconstruction.py).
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
"""In each wake; one takes a millisecond or two, and the node's other work waits no longer."""
_OBJECTS = 20
"""Whose tasks are found in one step."""


class InheritedLineage:
    """What was submitted at the dead homes whose books this node has.

    Args:
        node: their successor.
        copies: what it keeps of others' lineage.
        open_books: called with the homes whose lost objects can be asked for.
    """

    def __init__(
        self, node: NodeParts, copies: LineageCopies, open_books: Callable[[list[NodeId]], None]
    ) -> None:
        self._node = node
        self._copies = copies
        self._open = open_books
        self._work: deque[Iterator[None]] = deque()
        self._classes: dict[tuple[ProcessId, int], TaskClass] = {}
        self._looked_for: set[ObjectId] = set()
        """Objects that were asked for late, and whose tasks are being looked for."""
        node.objects.reconstruction.recall = self._recall

    @property
    def has_more(self) -> bool:
        """Whether serve() has something to do."""
        return bool(self._work)

    def serve(self) -> None:
        """Do a little of what is to be done."""
        for _ in range(_STEPS):
            if not self._work:
                return
            try:
                next(self._work[0])
            except StopIteration:
                self._work.popleft()

    def gathered(self, homes: list[NodeId]) -> None:
        """All that is left of the objects of dead homes is known."""
        self._work.append(self._find_all(homes))

    def _find_all(self, homes: list[NodeId]) -> Iterator[None]:
        objects = self._node.objects
        lost = (None, objects.copies_died_outcome)
        wanted = [
            identity
            for identity, entry in objects.homes.objects_of(homes)
            if entry.outcome in lost or entry.nbytes  # A small value can't be lost any more.
        ]
        if wanted:
            yield from self._read(homes)
        for low in range(0, len(wanted), _OBJECTS):
            for identity in wanted[low : low + _OBJECTS]:
                self._find(identity)
            yield
        self._open(homes)

    def _read(self, homes: list[NodeId]) -> Iterator[None]:
        for home in homes:
            for job, lineage in self._copies.of_dead(home).items():
                while not lineage.is_read and self._lives(job):
                    lineage.read_on()
                    yield

    def _lives(self, job: str) -> bool:
        """Whether a job goes on: what it has made is of use to nobody else."""
        node = self._node
        if not job or job in node.scheduler.ended_jobs or node.cluster is None:
            return False
        home = node_of(bytes.fromhex(job))
        return home == node.process or home in node.cluster.members

    def _recall(self, identity: ObjectId) -> bool:
        """Somebody asks for an object of which nobody had said that it holds it."""
        node = self._node
        if not node.objects.homes.is_inherited(identity):
            return False
        if identity in self._looked_for:
            return False
        self._looked_for.add(identity)
        self._work.append(self._find_late(identity))
        return True

    def _find_late(self, identity: ObjectId) -> Iterator[None]:
        yield from self._read([node_of(identity)])
        self._find(identity)
        objects = self._node.objects
        entry = objects.entries.get(identity)
        if entry is not None:
            objects.reconstruction.wanted(identity, entry)
        self._looked_for.discard(identity)

    # -- tasks -------------------------------------------------------------------------------------

    def _find(self, identity: ObjectId) -> None:
        """Find the value of an object, or its task, after those of what that needs."""
        node = self._node
        if node.objects.homes.is_lost(identity):
            for lineage in self._copies.of_dead(node_of(identity)).values():
                value = lineage.value(identity)
                if value is not None:
                    node.objects.homes.found(identity, value)
                    return
        reconstruction = node.objects.reconstruction
        found: dict[ObjectId, tuple[Batch, int] | None] = {}
        ahead = [identity]
        while ahead:
            each = ahead[-1]
            task = task_of(each)
            if task in reconstruction.origins:
                ahead.pop()
            elif task not in found:
                found[task] = batch = self._batch(task)
                if batch is not None and not batch[0].why_not:
                    submitted, item = batch
                    inputs = submitted.inputs[item]
                    ahead += [one for one in inputs if node.objects.homes.is_inherited(one)]
            else:
                ahead.pop()
                batch = found[task]
                # Who needs it holds what can't run again.
                if batch is not None and not batch[0].why_not:
                    reconstruction.origin(task, *batch)
        task = task_of(identity)
        known = reconstruction.origins.get(task)
        batch = found.get(task) if known is None else (known.batch, known.item)
        if batch is not None:
            reconstruction.made(identity, *batch)

    def _batch(self, task: ObjectId) -> tuple[Batch, int] | None:
        """Return what had submitted a task, and which item of that it is."""
        client, number = owner_of(task), task_number_of(number_of(task))
        for job, lineage in self._copies.of_dead(node_of(task)).items():
            row = lineage.find(client, number) if self._lives(job) else None
            if row is not None:
                first, record = row
                known = self._node.objects.reconstruction.batches.get(object_id(client, first))
                batch = known or self._submitted(job, lineage, record)
                return None if batch is None else (batch, number - first)
        return None

    def _submitted(self, job: str, lineage: SealedLineage, record: bytes) -> Batch | None:
        """Write a dead node's record into this one's lineage, from which it can run."""
        node = self._node
        _kind, client, row, payload = unpackb(record)
        class_number, first, count, low, high, mode, retries = row[:7]
        task_class = self._classes.get((client, class_number))
        if task_class is None:
            spec = lineage.classes.get((client, class_number))
            if spec is None:
                return None  # It was beyond the cap.
            task_class = self._classes[client, class_number] = TaskClass(client, class_number, spec)
            node.catalog.class_declared(job, client, class_number, spec)
        work = Range(task_class, first, count, low, high, mode, payload, retries)
        work.record = node.catalog.renew(job, record)
        return batch_of(object_id(client, first), work)
