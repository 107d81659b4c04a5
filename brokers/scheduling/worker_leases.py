"""The node's side of worker leases, by which a client sends tasks directly to a worker.

A client that asks for a lease gets an idle worker or waits for a leased one. If no lease could end
in its favor, it is refused, and its tasks go through the queues. A waiting client has a claim like
any other work (claims.py). The wait is bounded, because only queued tasks can spill to other
nodes or count as demand for the autoscaler.

The node never takes a leased worker away; it asks the lessee to return it. The lessee then keeps
the worker for a turn of a few milliseconds (zray/session/worker_leases.py), because returning it
after each task would cost every task two more messages and two more wakeups.

Tasks with a GPU, a placement constraint, max_calls or automatic resources get no lease, because the
node must see each of them.
"""

from collections.abc import Callable, Mapping

from zray.protocol import messages
from zray.protocol.limits import LEASE_TURN_S, LEASE_WAIT_S

from ..processes.jobs import is_plain
from ..resources.bundles import needs_devices
from ..resources.node_selection import ANYWHERE
from .claims import Claims
from .state import SchedulerState
from .types import LEASED, RUNNING, LeaseReply, TaskClass, WorkerState


class WorkerLeases:
    """The leased workers of one node, and the clients that wait for a lease."""

    def __init__(self, state: SchedulerState, claims: Claims, schedule: Callable[[], None]) -> None:
        self._state, self._claims, self._schedule = state, claims, schedule
        self.waiting = state.lease_requests
        """The lease requests in arrival order. A request waits only while a worker will be free
        soon."""
        self._stalled_since: float | None = None
        """The first tick since the waiting requests last made progress."""
        self._lease_count = 0
        self._revoked_for_queue = False
        """A lease has been revoked for the queues. If its task is long, another lease may end
        sooner."""

    def request(self, client: bytes, class_number: int) -> None:
        """Handle LEASE: grant an idle worker, queue the request, or refuse it."""
        state = self._state
        task_class = state.classes.get((client, class_number))
        if (
            task_class is None
            or task_class.max_calls
            or task_class.auto_resources
            or needs_devices(task_class.scheduling_key.amounts)
            or task_class.scheduling_key.where is not ANYWHERE
            or not self._fits_after_tasks(task_class.scheduling_key.amounts)
        ):
            state.commands.append(LeaseReply(client, class_number, None, False))
            return
        if any(worker.lessee == client for worker in state.workers.values()):
            self._grant_another(task_class)
            return
        if not self.waiting:
            self._stalled_since = None
        self.waiting.append(task_class)
        self._schedule()

    def _fits_after_tasks(self, amounts: Mapping[str, int]) -> bool:
        """Return whether these units are free here once the tasks that are not blocked end."""
        resources = self._state.resources
        if resources.fits(amounts):
            return True
        held = [
            worker.grant.amounts
            for worker in self._state.workers.values()
            if worker.grant is not None and worker.pooled and not worker.blocked
        ]
        return all(
            units <= resources.available.get(name, 0) + sum(each.get(name, 0) for each in held)
            for name, units in amounts.items()
        )

    def tick(self, now: float) -> None:
        """Refuse the waiting clients if none has been served for LEASE_WAIT_S."""
        if self._stalled_since is None:
            self._stalled_since = now
        elif now - self._stalled_since >= LEASE_WAIT_S:
            self._refuse_waiting()

    def _grant_another(self, task_class: TaskClass) -> None:
        """Grant an additional lease only if a worker is idle and no other work wants it."""
        is_spare = not self.waiting and self._claims.is_spare(task_class.scheduling_key.amounts)
        worker = self._idle_for(task_class) if is_spare else None
        if worker is None:
            self._state.commands.append(LeaseReply(*task_class.key, None, False))
        else:
            self._grant(task_class, worker)

    def _idle_for(self, task_class: TaskClass) -> WorkerState | None:
        state, key = self._state, task_class.scheduling_key
        fits = state.resources.fits(key.amounts) and not state.memory_is_low
        return state.take_idle(key.env) if fits and state.allowances.get(task_class, 1) else None

    def is_leased_to(self, client: bytes, process: bytes) -> bool:
        worker = self._state.workers.get(process)
        return worker is not None and worker.state == LEASED and worker.lessee == client

    def client_died(self, client: bytes) -> None:
        for task_class in [each for each in self.waiting if each.client == client]:
            self.waiting.remove(task_class)

    def serve(self) -> None:
        """Grant leases to waiting clients. Refuse them if no worker will be free soon."""
        for task_class in list(self.waiting):
            if (worker := self._idle_for(task_class)) is not None:
                if task_class is self.waiting[0]:
                    self._stalled_since = None
                self.waiting.remove(task_class)
                self._grant(task_class, worker)
                self._claims.started(task_class)
        if self.waiting and not self._revoke_for_waiting() and not self._is_free_soon():
            self._refuse_waiting()

    def _grant(self, task_class: TaskClass, worker: WorkerState) -> None:
        state = self._state
        worker.grant = state.resources.acquire(task_class.scheduling_key.amounts)
        worker.state = LEASED
        worker.known_classes.clear()
        worker.lessee = task_class.client
        self._lease_count += 1
        worker.lease_number = self._lease_count
        worker.is_revoked = len(self.waiting) > self._revoked_count()
        if worker.is_revoked:
            worker.revoked_at = state.now
        state.commands.append(LeaseReply(*task_class.key, worker.process, worker.is_revoked))

    def _revoked_count(self) -> int:
        """Count the revoked leases whose end will free a CPU.

        A blocked task does not count: it has already released its CPU, and may depend on the very
        tasks that wait for a lease.
        """
        return sum(
            worker.is_revoked and worker.state == LEASED and not worker.blocked
            for worker in self._state.workers.values()
        )

    def _revoke_for_waiting(self) -> bool:
        """Revoke one lease for each waiting client. Return False if no worker will become free."""
        state = self._state
        revoked = self._revoked_count()
        while revoked < len(self.waiting) and self.revoke_oldest():
            revoked += 1
        for task_class in self.waiting:
            key = task_class.scheduling_key
            if state.allowances.get(task_class, 1) and state.resources.fits(key.amounts):
                # Only a process is missing, and dispatch from the queues will fork one.
                return bool(state.forking.get(() if is_plain(key.env) else key.env))
        return revoked > 0

    def _is_free_soon(self) -> bool:
        """Return whether some workers run queued tasks, and none has done so for longer than a
        turn.

        Without this test, sixteen callers would push each other into the queues, where each task
        costs a switch to another job's worker. Throughput would fall to a quarter, and some callers
        would starve.
        """
        now = self._state.now
        busy = [
            worker
            for worker in self._state.workers.values()
            if worker.state == RUNNING and worker.outstanding and worker.grantor is None
        ]
        return bool(busy) and all(
            now - worker.reported_at < LEASE_TURN_S and not worker.blocked for worker in busy
        )

    @property
    def needs_tick(self) -> bool:
        """Whether a client or the queues wait for a lease whose task may turn out to be long."""
        return bool(self.waiting) or (
            self._revoked_for_queue
            and (self._state.queues.task_count > 0 or any(self._claims.waiting()))
        )

    def revoke_for_queue(self) -> None:
        """Revoke one lease for the queues. If that does not help, the next call revokes another."""
        self._revoked_for_queue = self.revoke_oldest()

    def revoke_oldest(self) -> bool:
        """Revoke the oldest lease that is neither revoked nor blocked. Return False if there is
        none.
        """
        oldest: WorkerState | None = None
        for worker in self._state.workers.values():
            if (
                worker.state == LEASED
                and not worker.is_revoked
                and not worker.blocked
                and (oldest is None or worker.lease_number < oldest.lease_number)
            ):
                oldest = worker
        if oldest is None:
            return False
        oldest.is_revoked, oldest.revoked_at = True, self._state.now
        assert oldest.lessee is not None
        self._state.commands.notify(oldest.lessee, messages.RevokeLease(oldest.process))
        return True

    def release_stopped(self, is_stopped: Callable[[bytes], bool]) -> None:
        """Free the CPUs of the revoked leases that a stopped client cannot return."""
        resources, has_released = self._state.resources, False
        for worker in self._state.workers.values():
            grant, lessee = worker.grant, worker.lessee
            if grant and lessee and worker.is_revoked and is_stopped(lessee):
                # The worker may still have a task, so only CPUs may be overcommitted.
                resources.release_cpus(grant)
                has_released = True
        if has_released:
            self._schedule()

    def _refuse_waiting(self) -> None:
        """Refuse all waiting clients. Their tasks then go through the queues."""
        for task_class in self.waiting:
            self._state.commands.append(LeaseReply(*task_class.key, None, False))
            self._claims.withdraw(task_class)
        self.waiting.clear()
