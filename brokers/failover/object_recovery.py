"""Connects lineage reconstruction to the scheduler and to the lineage log.

When a large object is registered, this module records which submitted task created it. When
brokers/objects/reconstruction.py decides to reconstruct the object, it reads the task's record and
resubmits the task.
"""

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

import msgpack

from zray import errors
from zray.protocol import knobs, peer_messages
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
from zray.protocol.rows import Batch

from ..objects.reconstruction import BEYOND_CAP, OWNER_DIED, RUNS_ONCE, LineageBatch
from ..objects.types import AnnounceAttempt, RemoveRemoteRef, Resubmit
from ..processes.jobs import job_of
from ..processes.outcomes import error_outcome
from ..scheduling.types import Range, WorkerState

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_REAPPEND_BYTES = knobs.tunes(16 << 20)
"""The bytes of records to reappend in one call, which takes about 20 ms."""


def lost_object_outcome(reason: str) -> bytes:
    """Return the error outcome of a lost object that can't be reconstructed for this reason."""
    kind = errors.OwnerDiedError if reason == OWNER_DIED else errors.ObjectLostError
    return error_outcome(
        kind(f"every node that had this object is gone, and it can't be made again: {reason}")
    )


def join(cluster: Cluster) -> None:
    cluster.members.on(peer_messages.StoredAt, partial(_on_stored_at, cluster.node))


def _on_stored_at(node: Node, peer: bytes, message: peer_messages.StoredAt) -> None:
    objects, object_id = node.objects, message.object
    if message.holder == node.node_id and is_redundant_result(node, object_id, peer):
        if (entry := objects.entries.get(object_id)) is not None:
            objects.commands.append(AnnounceAttempt(peer, object_id, entry.attempt))
        objects.commands.append(RemoveRemoteRef(peer, object_id))
        return
    fields = (message.nbytes, message.holder, message.contained, message.attempt)
    objects.on_stored_at(peer, object_id, *fields, is_contested=message.is_contested)
    if message.nbytes >= 0:
        on_remote_object_created(node, peer, message.object)


def on_local_object_created(node: Node, process: ProcessId, object_id: ObjectId) -> None:
    """Record the task that created a large object on a local worker (REGISTER)."""
    if process != owner_of(object_id) and _may_need_lineage(node, object_id):
        worker = node.scheduler.workers.get(process)
        if worker is not None:
            _record_creator(node, object_id, (worker,))


def on_remote_object_created(node: Node, peer: bytes, object_id: ObjectId) -> None:
    """Record the task that created a large object on a remote worker (STORED_AT)."""
    if _may_need_lineage(node, object_id):
        workers = node.scheduler.spillback.remote_workers.values()
        _record_creator(node, object_id, (each for each in workers if each.grantor == peer))


def on_refs_shared(
    node: Node,
    process: ProcessId,
    object_id: ObjectId = b"",
    packed_outcome: bytes | None = None,
) -> None:
    """Replicate the lineage of refs that a worker passes on, if its job outlives this node.

    The lineage is either the tasks, which may have been submitted a moment ago, or the outcome of
    one object: its small value, or REMOTE with the attempt id of its large one.
    """
    worker = node.scheduler.workers.get(process)
    if worker is None or node.cluster is None or not node.cluster.lineage.replication.copies:
        return
    job = job_of(worker.env)
    if job and node_of(bytes.fromhex(job)) != node.node_id:
        if packed_outcome is not None:
            node.local_tables.value_shared(job, object_id, packed_outcome)
        node.cluster.lineage.on_ref_shared(process)


def is_redundant_result(node: Node, object_id: ObjectId, peer: bytes = b"") -> bool:
    """Return whether a reconstructed result is redundant, because only a sibling result was lost.

    Args:
        node: the object's owner node.
        peer: the node that stores the new result, if it is not this one.
    """
    entry = node.objects.entries.get(object_id)
    if entry is None:
        return True
    is_lost = entry.outcome in (None, node.objects.all_copies_lost_outcome)
    return not is_lost and peer not in entry.primary_nodes


def _may_need_lineage(node: Node, object_id: ObjectId) -> bool:
    """Return whether this node owns an object that could be lost with another node."""
    cluster = node.cluster
    return cluster is not None and bool(cluster.members) and not node.objects.is_foreign(object_id)


def _record_creator(node: Node, result_id: ObjectId, workers: Iterable[WorkerState]) -> None:
    reconstruction = node.objects.reconstruction
    if result_id in reconstruction.producers:
        return
    client, number = owner_of(result_id), task_number_of(number_of(result_id))
    for worker in workers:
        for work in worker.outstanding:
            if work.task_class.client == client and 0 <= number - work.first < work.count:
                task = object_id(client, work.first)
                batch = reconstruction.batches.get(task) or batch_of(task, work)
                reconstruction.record_output(result_id, batch, number - work.first)
                return


def batch_of(task: ObjectId, work: Range) -> LineageBatch:
    """Return the lineage of a submitted batch. `task` is the id of its first task."""
    why_not = RUNS_ONCE if work.task_class.runs_once else "" if work.record >= 0 else BEYOND_CAP
    inputs = () if why_not else _inputs(work)
    job = job_of(work.scheduling_key.env)
    nbytes = len(work.payload)
    return LineageBatch(
        task, job, work.record, work.task_class, work.first, inputs, why_not, nbytes
    )


def _inputs(work: Range) -> list[tuple[ObjectId, ...]]:
    """Return the dependencies of each task of a batch."""
    if work.mode & 1:
        return [dependencies(work.payload)] * work.count
    calls: list[bytes] = msgpack.unpackb(work.payload)
    return list(map(dependencies, calls))


def handle_leased_task(
    node: Node,
    process: ProcessId,
    object_id: ObjectId,
    class_number: int,
    arguments: bytes,
) -> None:
    """Handle LEASED_TASK: record a task that was sent directly to a leased worker.

    Such a task bypasses the node, so it enters the lineage only once it has a result that can be
    lost.
    """
    client = owner_of(object_id)
    task_class = node.scheduler.classes.get((client, class_number))
    if (
        task_class is None
        or not node.scheduler.leases.is_leased_to(client, process)
        or not _may_need_lineage(node, object_id)
        or task_of(object_id) in node.objects.reconstruction.tasks
    ):
        return
    first, retries = task_number_of(number_of(object_id)), task_class.spec.max_retries
    job = job_of(task_class.scheduling_key.env)
    row = Batch(class_number, first, 1, 0, 1, 0, retries)
    work = Range(task_class, first, 1, 0, 1, 0, arguments, retries)
    work.record = node.local_tables.tasks_submitted(job, client, [row], [arguments])
    batch = batch_of(task_of(object_id), work)
    node.objects.reconstruction.record_output(object_id, batch, 0)


def resubmit(node: Node, command: Resubmit) -> None:
    """Queue lost tasks for reconstruction. They wait for capacity like any task."""
    batch: LineageBatch = command.batch
    task_class, first = batch.task_class, batch.first
    numbers = range(first + command.low, first + command.high)
    packed = node.local_tables.read_lineage_record(batch.job, batch.position)
    if packed is None:
        node.objects.reconstruction.failed(task_class.client, numbers, BEYOND_CAP)
        return
    _kind, _client, row, payload = msgpack.unpackb(packed)
    _class, _first, count, _low, _high, mode, _retries = row[:7]
    mode += 2 * command.returns
    retries = task_class.spec.max_retries
    work = Range(task_class, first, count, command.low, command.high, mode, payload, retries)
    work.record = batch.position
    node.scheduler.resubmit(work)


def maintain_lineage(node: Node) -> None:
    """Keep the needed lineage within its limits. Call this a few times a second.

    Needed records that the log is about to drop are appended again. If they exceed half of the
    log's limit, the oldest are given up. Values that are pinned only for lineage may take as many
    bytes as the store's memory, and none while the disk is full.
    """
    reconstruction, store = node.objects.reconstruction, node.store
    if not reconstruction.tasks:
        return
    spare_max = 0 if store.disk_error is not None else store.segment.capacity_bytes
    spare_bytes = sum(reconstruction.lineage_only_values().values())
    if spare_bytes > spare_max:
        reconstruction.evict_values(spare_bytes - spare_max)
    for job, cut in node.local_tables.lineage_eviction_positions().items():
        living = reconstruction.needed_batches(job)
        excess = sum(each.nbytes for each in living) - node.local_tables.lineage_bytes_max // 2
        old: dict[int, LineageBatch] = {}
        for batch in living:
            if excess > 0:
                excess -= batch.nbytes
                reconstruction.evict(batch)
            elif batch.position < cut:
                old[batch.position] = batch
        _reappend(node, job, old)


def _reappend(node: Node, job: str, old: dict[int, LineageBatch]) -> None:
    """Append records again at the end of their log."""
    nbytes = 0
    while old and nbytes < _REAPPEND_BYTES:
        records = node.local_tables.read_lineage_records(job, min(old))
        nbytes += sum(map(len, records.values()))
        if min(old) not in records:
            node.objects.reconstruction.evict(old.pop(min(old)))
            continue
        for position in sorted(old.keys() & records.keys()):
            old.pop(position).position = node.local_tables.reappend_lineage(job, records[position])
