"""Lost objects are made again: from which record, and by whom.

What    Notes which submitted task has made a large object, when the object is registered, and puts
        the task in the queue once more when brokers/objects/reconstruction.py says so.
Never   decides what is made again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgpack

from zray import errors
from zray.protocol import outcome
from zray.protocol.arguments import dependencies
from zray.protocol.ids import (
    ObjectId,
    ProcessId,
    node_of,
    number_of,
    object_id,
    owner_of,
    task_number_of,
    task_of,
)

from ..objects.reconstruction import BEYOND_CAP, OWNER_DIED, RUNS_ONCE, Batch
from ..objects.types import RunAgain
from ..processes.jobs import job_of
from ..processes.outcomes import error_outcome
from ..scheduling.types import Range, WorkerState

if TYPE_CHECKING:
    from ..interfaces import NodeParts

_RENEWED_BYTES = 16 << 20
"""Of records that are written anew at a time: it takes some 20 ms."""


def why_lost(reason: str) -> bytes:
    """Return the outcome of an object that is lost, and can't be made again for this reason."""
    kind = errors.OwnerDiedError if reason == OWNER_DIED else errors.ObjectLostError
    return error_outcome(
        kind(f"every node that had this object is gone, and it can't be made again: {reason}")
    )


def made_here(node: NodeParts, process: ProcessId, identity: ObjectId) -> None:
    """REGISTER: a process of ours has written a large object."""
    if process != owner_of(identity) and _may_be_needed(node, identity):
        worker = node.scheduler.workers.get(process)
        if worker is not None:
            _note(node, identity, (worker,))


def made_there(node: NodeParts, peer: bytes, identity: ObjectId) -> None:
    """STORED_AT: a worker that we have borrowed has."""
    if _may_be_needed(node, identity):
        borrowed = node.scheduler.borrowing.borrowed
        _note(node, identity, [each for each in borrowed.values() if each.lender == peer])


def shared(
    node: NodeParts, process: ProcessId, identity: ObjectId = b"", found: bytes | None = None
) -> None:
    """References leave a process. They may outlive this node where its job does.

    So what is known of the objects goes to who keeps this node's lineage: their tasks, which may
    have been submitted a moment ago, or (``found``) the value of one, where that is small.
    """
    worker = node.scheduler.workers.get(process)
    if worker is None or node.cluster is None or not node.cluster.lineage.copying.copies:
        return
    job = job_of(worker.env)
    if job and node_of(bytes.fromhex(job)) != node.process:
        if found is not None and found[0] not in (outcome.STORED, outcome.ELSEWHERE):
            node.catalog.value_shared(job, identity, found)
        is_pending = found is None and owner_of(identity) == process if identity else False
        number = task_number_of(number_of(identity)) if is_pending else 0
        node.cluster.lineage.shared(process, number)


def is_spare(node: NodeParts, identity: ObjectId, peer: bytes = b"") -> bool:
    """Whether what a task has made again is not needed: it was made beside what was lost.

    Args:
        node: its home.
        identity: of the object.
        peer: who keeps it, if that is another node.
    """
    entry = node.objects.entries.get(identity)
    if entry is None:
        return True
    is_lost = entry.outcome in (None, node.objects.copies_died_outcome)
    return not is_lost and peer not in entry.kept_at


def _may_be_needed(node: NodeParts, identity: ObjectId) -> bool:
    """Whether an object is at home here, and may lie elsewhere."""
    cluster = node.cluster
    return cluster is not None and bool(cluster.members) and not node.objects.is_foreign(identity)


def _note(node: NodeParts, identity: ObjectId, workers: Iterable[WorkerState]) -> None:
    reconstruction = node.objects.reconstruction
    if identity in reconstruction.made_by:
        return
    client, number = owner_of(identity), task_number_of(number_of(identity))
    for worker in workers:
        for work in worker.outstanding:
            if work.task_class.client == client and 0 <= number - work.first < work.count:
                task = object_id(client, work.first)
                batch = reconstruction.batches.get(task) or batch_of(task, work)
                reconstruction.made(identity, batch, number - work.first)
                return


def batch_of(task: ObjectId, work: Range) -> Batch:
    """Return what is to be known of a submitted batch, whose first task this is."""
    why_not = RUNS_ONCE if work.task_class.runs_once else "" if work.record >= 0 else BEYOND_CAP
    inputs = () if why_not else _inputs(work)
    job = job_of(work.shape.env)
    nbytes = len(work.payload)
    return Batch(task, job, work.record, work.task_class, work.first, inputs, why_not, nbytes)


def _inputs(work: Range) -> list[tuple[ObjectId, ...]]:
    """Return what each task of a batch can't run without."""
    if work.mode & 1:
        return [dependencies(work.payload)] * work.count
    calls: list[bytes] = msgpack.unpackb(work.payload)
    return list(map(dependencies, calls))


def made_by_lease(
    node: NodeParts, process: ProcessId, identity: ObjectId, class_number: int, arguments: bytes
) -> None:
    """LEASED_TASK: who has a lease of this worker had sent it a task, which made this.

    No such task is in the lineage before one of its results can be lost.
    """
    client = owner_of(identity)
    task_class = node.scheduler.classes.get((client, class_number))
    if (
        task_class is None
        or not node.scheduler.leases.has(client, process)
        or not _may_be_needed(node, identity)
        or task_of(identity) in node.objects.reconstruction.origins
    ):
        return
    first, retries = task_number_of(number_of(identity)), task_class.spec.max_retries
    job = job_of(task_class.shape.env)
    row = [class_number, first, 1, 0, 1, 0, retries]
    work = Range(task_class, first, 1, 0, 1, 0, arguments, retries)
    work.record = node.catalog.tasks_submitted(job, client, [row], [arguments])
    batch = batch_of(task_of(identity), work)
    node.objects.reconstruction.made(identity, batch, 0)


def run_again(node: NodeParts, command: RunAgain) -> None:
    """Put lost tasks in the queue once more."""
    batch: Batch = command.batch
    task_class, first = batch.task_class, batch.first
    numbers = range(first + command.low, first + command.high)

    def fail(reason: str) -> None:
        node.objects.reconstruction.failed(task_class.client, numbers, reason)

    packed = node.catalog.submitted(batch.job, batch.position)
    if packed is None:
        fail(BEYOND_CAP)
        return
    _kind, _client, row, payload = msgpack.unpackb(packed)
    _class, _first, count, _low, _high, mode, _retries = row[:7]
    mode += 2 * command.returns
    retries = task_class.spec.max_retries
    work = Range(task_class, first, count, command.low, command.high, mode, payload, retries)
    work.record = batch.position
    if not node.scheduler.places.could_run(work.shape):
        fail(f"no node that is there could run its task {work.name_of(work.low)}")
        return
    node.scheduler.run_again(work)


def keep_lineage(node: NodeParts) -> None:
    """A few times a second: keep what lineage needs, within its bounds.

    Records that a ledger's cap is about to cost are written anew. Where all that are needed have
    more than half of the cap, the oldest are given up. And what is held for lineage alone has no
    more bytes than the store's memory, and none that somebody else wants when the disk is full.
    """
    reconstruction, store = node.objects.reconstruction, node.store
    if not reconstruction.origins:
        return
    spare_max = 0 if store.disk_error is not None else store.segment.capacity_bytes
    spare_bytes = sum(reconstruction.spare_values().values())
    if spare_bytes > spare_max:
        reconstruction.forget_values(spare_bytes - spare_max)
    for job, cut in node.catalog.lineage_soon_cut().items():
        living = reconstruction.living(job)
        excess = sum(each.nbytes for each in living) - node.catalog.lineage_bytes_max // 2
        old: dict[int, Batch] = {}
        for batch in living:
            if excess > 0:
                excess -= batch.nbytes
                reconstruction.forget(batch)
            elif batch.position < cut:
                old[batch.position] = batch
        _renew(node, job, old)


def _renew(node: NodeParts, job: str, old: dict[int, Batch]) -> None:
    """Write records anew at the end of their ledger."""
    nbytes = 0
    while old and nbytes < _RENEWED_BYTES:
        found = node.catalog.submissions(job, min(old))
        nbytes += sum(map(len, found.values()))
        if min(old) not in found:
            node.objects.reconstruction.forget(old.pop(min(old)))
            continue
        for position in sorted(old.keys() & found.keys()):
            old.pop(position).position = node.catalog.renew(job, found[position])
