"""Worker leases: a client that works synchronously has a worker, and its tasks pass no queue.

What    A client asks; it gets an idle worker, or waits for one that somebody else has, or
        is refused where no lease could end for it: then its tasks go through the queue. Queue and
        waiting clients take turns, so that neither starves. Who has a lease that others wait for
        keeps it for a turn of a few milliseconds (zray/session/worker_leases.py): giving it back
        after each task would cost every task two messages and two wake-ups more.
Never   takes a worker from its lessee by itself: it asks for it.
"""

from __future__ import annotations

from collections import deque

from zray.protocol import messages
from zray.protocol.limits import LEASE_TURN_S

from ..processes.jobs import is_plain
from ..resources.bundles import names_devices
from ..resources.node_selection import ANYWHERE
from .state import Books
from .types import LEASED, RUNNING, Granted, TaskClass, WorkerState


class WorkerLeases:
    """Who has which worker, and who waits for one."""

    def __init__(self, books: Books) -> None:
        self._books = books
        self.waiting: deque[TaskClass] = deque()
        """In the order asked; only while somebody has a lease."""
        self.goes_first = False
        """The next worker that is free is for who waits here, not for the queue."""
        self._given = 0
        self._is_awaited = False
        """The queue has asked for a lease back: if its task is long another one may end sooner."""

    def ask(self, client: bytes, class_number: int) -> None:
        """LEASE: grant an idle worker, wait for one, or refuse."""
        books = self._books
        task_class = books.classes.get((client, class_number))
        if (
            task_class is None
            or task_class.max_calls
            or task_class.learns
            or books.has_claims
            or names_devices(task_class.shape.amounts)
            or task_class.shape.where is not ANYWHERE
        ):
            books.commands.append(Granted(client, class_number, None, False))
            return
        if any(worker.lessee == client for worker in books.workers.values()):
            self._grant_another(task_class)
            return
        self.waiting.append(task_class)
        self.serve()

    def _grant_another(self, task_class: TaskClass) -> None:
        """Answer a client that has a worker: an idle one that nobody waits for, or none."""
        worker = None if self.waiting else self._idle_for(task_class)
        if worker is None:
            self._books.commands.append(Granted(*task_class.key, None, False))
        else:
            self._grant(task_class, worker)

    def _idle_for(self, task_class: TaskClass) -> WorkerState | None:
        books, shape = self._books, task_class.shape
        has_room = books.resources.fits(shape.amounts) and not books.is_short
        return books.take_idle(shape.env) if has_room else None

    def has(self, client: bytes, process: bytes) -> bool:
        """Return whether this client has a lease of this worker."""
        worker = self._books.workers.get(process)
        return worker is not None and worker.state == LEASED and worker.lessee == client

    def client_died(self, client: bytes) -> None:
        """Nobody waits for it any more."""
        self.waiting = deque(each for each in self.waiting if each.client != client)

    def serve(self) -> None:
        """Grant what can be granted; who can't be helped by any lease's end is refused."""
        if not self.waiting:
            return
        books = self._books
        if books.has_claims:
            self._refuse()
            return
        while self.waiting:
            task_class = self.waiting[0]
            worker = self._idle_for(task_class)
            if worker is None:
                break
            self.waiting.popleft()
            self._grant(task_class, worker)
            if self.goes_first:
                self.goes_first = False  # Now the queue; what that can't use is for us again.
                return
        if self.waiting and not self._recall_for_waiting() and not self._is_free_soon():
            self._refuse()

    def _grant(self, task_class: TaskClass, worker: WorkerState) -> None:
        books = self._books
        worker.grant = books.resources.acquire(task_class.shape.amounts)
        worker.state = LEASED
        worker.lessee = task_class.client
        self._given += 1
        worker.lease = self._given
        worker.recalled = len(self.waiting) > self._recalled()
        books.commands.append(Granted(*task_class.key, worker.process, worker.recalled))

    def _recalled(self) -> int:
        """Count the leases whose end is asked for and gives back a CPU.

        A task that waits has lent its CPU, and may wait for the very tasks that wait for a lease.
        """
        return sum(
            worker.recalled and worker.state == LEASED and not worker.blocked
            for worker in self._books.workers.values()
        )

    def _recall_for_waiting(self) -> bool:
        """One recall for each that waits; False: there is no lease that could end for them."""
        books = self._books
        recalled = self._recalled()
        while recalled < len(self.waiting) and self.recall():
            recalled += 1
        head = self.waiting[0].shape
        if books.resources.fits(head.amounts):
            # What it lacks is a process: the queue forks one.
            return bool(books.forking.get(() if is_plain(head.env) else head.env))
        return recalled > 0

    def _is_free_soon(self) -> bool:
        """Whether workers run tasks of the queue, and none for longer than a turn.

        Else sixteen callers would send each other to the queue, where each task costs a switch to
        another job's worker: a quarter of the calls, and some callers with next to none.
        """
        now = self._books.now
        busy = [
            worker
            for worker in self._books.workers.values()
            if worker.state == RUNNING and worker.outstanding and worker.lender is None
        ]
        return bool(busy) and all(
            now - worker.reported < LEASE_TURN_S and not worker.blocked for worker in busy
        )

    @property
    def needs_tick(self) -> bool:
        """Whether somebody waits for a lease whose task may turn out to be long."""
        return bool(self.waiting) or (self._is_awaited and self._books.queues.task_count > 0)

    def recall_for_queue(self) -> None:
        """Ask for one lease back; called again, for the next one, where that did not help."""
        self._is_awaited = self.recall()

    def recall(self) -> bool:
        """Ask for the oldest lease back that is not asked for yet; False: there is none."""
        oldest: WorkerState | None = None
        for worker in self._books.workers.values():
            if (
                worker.state == LEASED
                and not worker.recalled
                and not worker.blocked
                and (oldest is None or worker.lease < oldest.lease)
            ):
                oldest = worker
        if oldest is None:
            return False
        oldest.recalled = True
        assert oldest.lessee is not None
        self._books.commands.tell(oldest.lessee, messages.RECALL, oldest.process)
        return True

    def _refuse(self) -> None:
        """Their tasks go through the queue."""
        for task_class in self.waiting:
            self._books.commands.append(Granted(*task_class.key, None, False))
        self.waiting.clear()

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        assert not (self.waiting and self._books.has_claims), "a lease is waited for beside actors"
