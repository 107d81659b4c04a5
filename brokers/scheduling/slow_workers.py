"""Slow workers rest: others of this node get the next tasks.

What    A worker that was much slower than another one with the same task lives on, and gets
        nothing for a while. Where its CPU is wanted the node starts another worker.
Never   keeps more of them back than the node has in its pool: then it is the node that is slow.
"""

from __future__ import annotations

from zray.protocol.limits import SLOW_WORKER_REST_S

from ..processes.jobs import ends_with
from .state import Books
from .types import IDLE, WorkerState


class Resting:
    """The slow workers of one node.

    Args:
        books: of its scheduler.
        count_max: how many may rest at a time.
    """

    def __init__(self, books: Books, count_max: int) -> None:
        self._books = books
        self._count_max = count_max
        self._slow: set[bytes] = set()
        """What they run they may end, or are about to stop."""
        self._until: dict[bytes, float] = {}

    def is_slow(self, worker: WorkerState) -> None:
        """It gets nothing more; one of another node goes back there."""
        worker.recalled = True
        if worker.lender is None:
            self._slow.add(worker.process)

    def takes(self, worker: WorkerState) -> bool:
        """Whether a worker that has nothing to do rests, rather than be idle."""
        if worker.process not in self._slow:
            return False
        self._slow.discard(worker.process)
        if len(self._until) >= self._count_max or ends_with(worker.env) in self._books.ended_jobs:
            return False
        worker.state = IDLE  # And in no pool: nobody finds it.
        worker.shape = None
        worker.recalled = False
        self._until[worker.process] = self._books.now + SLOW_WORKER_REST_S
        return True

    def wake(self, job: str | None = None) -> None:
        """Those that have rested may work again; of a job that has ended, all."""
        books = self._books
        for process, until in list(self._until.items()):
            worker = books.workers[process]
            if books.now >= until or ends_with(worker.env) == job:
                del self._until[process]
                books.put_idle(worker)
                pool = books.idle[worker.env]
                pool.insert(0, pool.pop())  # The last that is taken.

    def worker_died(self, process: bytes) -> None:
        """It needs no rest."""
        self._slow.discard(process)
        self._until.pop(process, None)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        workers = self._books.workers
        assert self._slow <= workers.keys(), "a dead worker is slow"
        for process in self._until:
            worker = workers[process]
            assert worker.state == IDLE, f"{worker.state} while it rests"
            assert worker not in self._books.idle.get(worker.env, ()), "it rests, and is idle"
