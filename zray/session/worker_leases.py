"""Worker leases: the submitter sends tasks straight to workers and bypasses the node's queue.

A task of a few milliseconds would spend a third of its time passing through the node, which wakes
twice for it. A client therefore leases idle workers (brokers/scheduling/worker_leases.py is the
node's side). There is one policy: short tasks are pipelined to the leased worker with the least
queued time, up to a bound, and the rest goes to the node. A synchronous caller is a pipeline of
depth one; rounds of tasks, sliding windows and threads need no rules of their own.

- Admission. Tasks use leases if the node's workers could finish all pending tasks of their function
  within the bound, by the durations that workers have reported. An idle lease also takes any single
  task. Full batches go to the node, whose cost per batch they amortize.
- Acquisition. A batch that finds no idle lease requests another and waits for the node's reply: in
  the queue it would take the very worker that it asks for. Refusals cause exponential backoff.
- Release. A lease is returned if it is idle, if the node revokes it, or if this process gives the
  node work for several workers. A revoked lease lasts until the end of a *turn* (LEASE_TURN_S), so
  that competing submitters alternate without two more messages for every task.

Only drivers and actors pipeline, because a task's siblings need the same workers. In a cluster the
bound is lower, because other nodes can help with a larger backlog.

The submitter takes references to stored arguments on the worker's behalf (TRANSFER_REFS), so the
worker needs no request before it starts.

A worker that is stuck in a long task requeues the tasks after it (actors/tasks/requeue.py), so a
wrong estimate delays other tasks by milliseconds and cannot deadlock them. If a leased worker dies,
it is unknown which of its queued tasks had started, and all are retried. A task with max_retries=0
or several returns therefore takes only an idle lease.

This is a state machine without I/O. All methods need the session's lock.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.interrupts.atomic import atomically
from zray.protocol import knobs, messages
from zray.protocol.codec import encode_unbounded
from zray.protocol.ids import OWNER_VARIABLE, ProcessId
from zray.protocol.known_classes import must_start_over
from zray.protocol.limits import (
    BATCH_TASKS,
    LEASED_BACKLOG_US,
    LEASED_TASK_US,
    WORKER_WAKEUP_US,
)
from zray.protocol.units import CPU, RESOURCE_UNITS

if TYPE_CHECKING:
    from .batches import SchedulingKey, TaskBatch, TaskClass
    from .outbox import Outbox
    from .reference_counter import ReferenceCounter, RefKey

_BACKOFF_MIN = 2
_BACKOFF_MAX = knobs.tunes(256)
"""The least and the most submissions between a refusal and the next request."""
_FORK_AFTER_BACKOFF = 32
"""The node forks workers only for its own queue, so at this backoff it gets the tasks once."""


class Lease:
    """A worker that this process may send tasks to."""

    def __init__(self, worker: ProcessId, scheduling_key: SchedulingKey) -> None:
        self.worker = worker
        self.scheduling_key = scheduling_key
        self.batches: dict[int, TaskBatch] = {}
        """The batches in flight by their first number, in order."""
        self.is_stalled = False
        """The worker has requeued tasks: it takes no more until the running one has finished."""
        self.is_revoked = False
        """Other work waits for the worker, so the lease lasts only until the end of the turn."""
        self.is_draining = False
        """The lease takes no more tasks and is returned after the last one."""
        self.was_used = True
        self.known_classes: set[int] = set()
        self.transferred: set[RefKey] = set()
        """The references of the last batch. The worker pins those that repeat."""

    @property
    def queued_us(self) -> float:
        """The estimated time of the tasks in flight; infinite if nothing may follow them."""
        total = 0.0
        for batch in self.batches.values():
            if self.is_stalled or not batch.task_class.may_pipeline:
                return float("inf")
            total += batch.count * batch.task_class.estimate_us
        return total


class WorkerLeases:
    """The leases of one process.

    Args:
        batches: all pending batches, by their first number.
        enqueue: sends items of a batch to the node.
    """

    def __init__(
        self,
        outbox: Outbox,
        references: ReferenceCounter,
        batches: dict[int, TaskBatch],
        enqueue: Callable[..., None],
    ) -> None:
        self._outbox = outbox
        self._references = references
        self._batches = batches
        self._enqueue = enqueue
        self.owner = b""
        """The process or actor with which this process's tasks end, as LEASED has named it."""
        self.held: dict[ProcessId, Lease] = {}
        self.requested: dict[SchedulingKey, TaskClass] = {}
        """The pending requests, each with the class that the reply will name."""
        self.waiting: dict[int, TaskBatch] = {}
        """The batches that wait for the reply to a lease request, in order."""
        self.is_turn_running = False
        """A lease is revoked: the I/O layer must call end_turn() after LEASE_TURN_S."""
        self.capacity: Mapping[str, int] = {}
        """The node's resources. While this is empty, only one task at a time uses a lease."""
        self.backlog_us: float = LEASED_BACKLOG_US
        """The bound on the queued time of each worker."""
        self.record_lineage: Callable[[TaskBatch], None] = lambda _batch: None
        """Records the lineage of tasks that take references, which the node does not see."""
        self._pause = self._backoff = _BACKOFF_MIN
        """The number of admitted submissions that must pass before the next request."""
        self._revoked_early: set[ProcessId] = set()
        self._declined: ProcessId | None = None
        """The worker of the last grant, if that was returned unused."""

    # -- the policy ------------------------------------------------------------------------------

    def plan(self, task_class: TaskClass, count: int) -> list[int]:
        """Return the sizes of the batches for submit(), or nothing if the tasks go to the node."""
        scheduling_key = task_class.scheduling_key
        if count == 1 and self._idle(scheduling_key) is not None:
            return [1]
        parts = self._admit(task_class, count)
        if not parts:
            self._pause = max(self._pause, _BACKOFF_MIN)
            self.bypassed(task_class, count)
            return []
        if self._pause:
            self._pause -= 1
            if not (self._usable(scheduling_key) or scheduling_key in self.requested):
                return []
        size, longer = divmod(count, parts)
        return [size + 1] * longer + [size] * (parts - longer)

    def _admit(self, task_class: TaskClass, count: int) -> int:
        """Return how many workers the tasks are worth, or 0 if they exceed the bound."""
        if count + len(self._batches) >= BATCH_TASKS:
            return 0
        pending = count + sum(b.count for b in self._batches.values() if b.task_class is task_class)
        if pending == 1:
            return 1
        workers = self._workers(task_class)
        cpus = min(workers, max(1, self.capacity.get(CPU, 0) // RESOURCE_UNITS))
        if (
            not task_class.may_pipeline
            or pending >= BATCH_TASKS
            or pending * task_class.estimate_us > cpus * self.backlog_us
        ):
            return 0
        return min(count, workers, 1 + int(count * task_class.estimate_us / WORKER_WAKEUP_US))

    def _workers(self, task_class: TaskClass) -> int:
        """Return how many of these tasks the node can run at a time."""
        needs, capacity = task_class.spec.resources, self.capacity
        fit = [capacity.get(name, 0) // units for name, units in needs.items() if units]
        return min(fit, default=BATCH_TASKS if capacity else 0)

    def submit(self, batch: TaskBatch) -> None:
        """Send an admitted batch to the best lease, let it wait for one, or give it to the node."""
        task_class = batch.task_class
        lease = self._idle(task_class.scheduling_key)
        if lease is None:
            leases = self._usable(task_class.scheduling_key)
            if self._request(task_class, leases):
                self.waiting[batch.first] = batch
                return
            queued = {each: each.queued_us for each in leases if task_class.may_pipeline}
            lease = min(queued, key=queued.__getitem__, default=None)
            bound_us = self.backlog_us
            if lease is not None and lease.is_revoked:
                bound_us = min(bound_us, LEASED_TASK_US)
            if lease is None or queued[lease] > bound_us:
                self._to_node(batch)
                return
        self._run_on(lease, batch)

    def bypassed(self, task_class: TaskClass, count: int) -> None:
        """Return all leases if the tasks that go to the node are worth several workers.

        The node would not revoke them if it had given all of the tasks to one other worker.
        """
        if count >= BATCH_TASKS or (
            count > 1 and count * task_class.estimate_us > LEASED_TASK_US / 4
        ):
            self._release_all()

    def _idle(self, scheduling_key: SchedulingKey) -> Lease | None:
        for lease in self.held.values():
            if (
                not lease.batches
                and lease.scheduling_key == scheduling_key
                and not lease.is_draining
            ):
                return lease
        return None

    def _usable(self, scheduling_key: SchedulingKey) -> list[Lease]:
        return [
            each
            for each in self.held.values()
            if each.scheduling_key == scheduling_key and not each.is_draining
        ]

    def _request(self, task_class: TaskClass, leases: list[Lease]) -> bool:
        """Request another lease if that is worthwhile; return whether a request is pending."""
        if task_class.scheduling_key not in self.requested:
            is_enough = leases and (
                self.is_turn_running or len(leases) >= self._workers(task_class)
            )
            if self._pause or is_enough:
                return False
            requested = partial(self.requested.setdefault, task_class.scheduling_key, task_class)
            self._outbox.call(messages.Lease(task_class.number), then=(requested,))
        return True

    def _to_node(self, batch: TaskBatch) -> None:
        self._enqueue(batch, 0, batch.count, then=(partial(self.waiting.pop, batch.first, None),))

    def _run_on(self, lease: Lease, batch: TaskBatch) -> None:
        task_class, references = batch.task_class, self._references
        lease.batches[batch.first] = batch
        lease.was_used = True
        batch.target = lease.worker
        steps: list[Callable[[], object]] = [partial(setattr, batch, "sent", True)]
        if self.waiting:
            steps.append(partial(self.waiting.pop, batch.first, None))
        spec, is_first = None, False
        if task_class.number not in lease.known_classes:
            spec, is_first = task_class.spec, must_start_over(lease.known_classes)
            if self.owner:  # A retry through the node must have the same idempotency keys.
                spec = spec._replace(env_vars={**spec.env_vars, OWNER_VARIABLE: self.owner.hex()})
            steps.append(partial(lease.known_classes.add, task_class.number))
        transferred: list[tuple[bytes, bytes]] = []
        if batch.keepalive:
            self.record_lineage(batch)
            refs: list[Any] = batch.keepalive
            keys = {ref.key for task_refs in refs for ref in task_refs}
            transferred, notify_node = references.transfer(lease.worker, keys - lease.transferred)
            lease.transferred = keys
            steps += notify_node
        header = encode_unbounded(messages.Run(
            references.process, task_class.number, spec,
            batch.first, batch.count, 0, batch.count, batch.mode, [], transferred, is_first,
        ))  # fmt: skip
        row = (lease.worker, header, (batch.payload,))
        atomically(partial(self._outbox.messages.append, row), *steps)

    # -- events ----------------------------------------------------------------------------------

    def finished(self, batch: TaskBatch) -> None:
        """Remove a batch that has all its outcomes or has left its worker."""
        self.waiting.pop(batch.first, None)
        lease = self.held.get(batch.target or b"")
        if lease is not None:
            if lease.is_stalled and next(iter(lease.batches), None) == batch.first:
                lease.is_stalled = False
            lease.batches.pop(batch.first, None)
            if lease.is_draining and not lease.batches:
                self._release(lease)
            if self.waiting:
                self._submit_waiting()

    def on_stalled(self, worker: ProcessId) -> None:
        """Pause a worker that has requeued tasks, and free the idle workers for them."""
        for lease in list(self.held.values()):
            if lease.worker == worker:
                lease.is_stalled = True
            elif not lease.batches:
                self._release(lease)

    def on_leased(
        self, scheduling_key: SchedulingKey, worker: ProcessId | None, *, is_revoked: bool
    ) -> None:
        """Handle LEASED: the node has granted a worker, or refused with None."""
        if worker and worker == self._declined and scheduling_key not in self.requested:
            return  # An exception interrupted this message after the lease was returned.
        self._declined = None
        self.requested.pop(scheduling_key, None)
        if worker is None:
            self._pause = self._backoff
            self._backoff = min(2 * self._backoff, _BACKOFF_MAX)
            if self._pause == _FORK_AFTER_BACKOFF:
                self._release_all()
        else:
            lease = self.held.setdefault(worker, Lease(worker, scheduling_key))
            self._backoff = _BACKOFF_MIN
            if is_revoked or worker in self._revoked_early:
                lease.is_revoked = self.is_turn_running = True
                self._revoked_early.discard(worker)
        if not self.requested:
            self._revoked_early.clear()  # No LEASED is on its way, so these have crossed a return.
        self._submit_waiting()
        unused = self.held.get(worker or b"")
        if unused is not None and not unused.batches and (unused.is_revoked or self._pause):
            declined = partial(setattr, self, "_declined", worker)
            released = partial(self.held.pop, unused.worker)
            self._outbox.call(messages.ReturnLease(unused.worker), then=(released, declined))

    def _submit_waiting(self) -> None:
        for batch in list(self.waiting.values()):
            self.submit(batch)

    def on_revoked(self, worker: ProcessId, *, busy: bool) -> None:
        """Handle REVOKE_LEASE: return an idle lease now, and one in use after LEASE_TURN_S."""
        lease = self.held.get(worker)
        if lease is None:
            # REVOKE_LEASE is sent only once, on another channel than LEASED, and may overtake it.
            # If it has crossed a RETURN_LEASE instead, the next lease may end early, which is
            # harmless.
            self._revoked_early.add(worker)
        elif not lease.batches and (self._batches or not busy):
            self._release(lease)  # This process's queued tasks may be waiting for this very worker.
        else:
            lease.is_revoked = self.is_turn_running = True

    def end_turn(self) -> None:
        """Return the revoked leases after their tasks have finished."""
        self.is_turn_running = False
        for lease in list(self.held.values()):
            if lease.is_revoked:
                self._release(lease)

    def release_idle(self) -> None:
        """Return the leases that have been idle since the last sweep."""
        for lease in list(self.held.values()):
            if not lease.batches:
                if not lease.was_used:
                    self._release(lease)
                    self._pause = max(self._pause, _BACKOFF_MIN)
                lease.was_used = False

    def _release_all(self) -> None:
        self._pause = max(self._pause, _BACKOFF_MIN)
        for batch in list(self.waiting.values()):
            self._to_node(batch)
        for lease in list(self.held.values()):
            self._release(lease)

    def _release(self, lease: Lease) -> None:
        lease.is_draining = True
        if not lease.batches:
            released = partial(self.held.pop, lease.worker)
            self._outbox.call(messages.ReturnLease(lease.worker), then=(released,))

    def withdraw(self, batch: TaskBatch) -> None:
        """Give a waiting batch to the node, which can cancel its tasks one by one."""
        if batch.first in self.waiting:
            self._to_node(batch)

    def repair_after_interrupt(self) -> None:
        """Complete what an asynchronous exception has left half done."""
        for lease in list(self.held.values()):
            sent = [b for b in self._batches.values() if b.target == lease.worker and b.sent]
            lease.batches = {batch.first: batch for batch in sent}
            if not sent:
                lease.is_stalled = False
                if lease.is_draining:
                    self._release(lease)
        self._submit_waiting()

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        for worker, lease in self.held.items():
            assert lease.worker == worker
            assert lease.batches or not lease.is_draining, "a drained lease was not returned"
            for first, batch in lease.batches.items():
                assert self._batches.get(first) is batch, "a finished batch is still in flight"
                assert batch.target == worker, "a lease has the batch of another worker"
        for first, batch in self.waiting.items():
            scheduling_key = batch.task_class.scheduling_key
            assert self._batches.get(first) is batch, "a finished batch still waits"
            assert scheduling_key in self.requested, "a batch waits without a request"
            assert self._idle(scheduling_key) is None, "a batch waits beside an idle lease"
