"""Backs off from slow workers, so that other workers get the next tasks.

A worker that was much slower than a speculative attempt of the same task stays alive but gets no
work for a while. If its CPU is needed, the node forks another worker. The number of suspended
workers is limited to the pool size: if more are slow, the node itself is slow.
"""

from __future__ import annotations

from zray.protocol.limits import SLOW_WORKER_REST_S

from ..processes.jobs import ends_with
from .state import Books
from .types import IDLE, WorkerState


class Resting:
    """The slow workers of one node.

    Args:
        count_max: the number of workers that may be suspended at a time.
    """

    def __init__(self, state: Books, count_max: int) -> None:
        self._books = state
        self._count_max = count_max
        self._slow: set[bytes] = set()
        """The slow workers that are still finishing or aborting a task."""
        self._until: dict[bytes, float] = {}

    def is_slow(self, worker: WorkerState) -> None:
        """Give a worker no more tasks. A remote worker is returned to its node."""
        worker.recalled = True
        if worker.lender is None:
            self._slow.add(worker.process)

    def takes(self, worker: WorkerState) -> bool:
        """Suspend a drained worker if it is marked as slow. Return whether it was suspended."""
        if worker.process not in self._slow:
            return False
        self._slow.discard(worker.process)
        if len(self._until) >= self._count_max or ends_with(worker.env) in self._books.ended_jobs:
            return False
        worker.state = IDLE  # The worker joins no idle pool, so it gets no work.
        worker.shape = None
        worker.recalled = False
        self._until[worker.process] = self._books.now + SLOW_WORKER_REST_S
        return True

    def wake(self, job: str | None = None) -> None:
        """Resume the workers whose backoff has ended, and all workers of the ended `job`."""
        state = self._books
        for process, until in list(self._until.items()):
            worker = state.workers[process]
            if state.now >= until or ends_with(worker.env) == job:
                del self._until[process]
                state.put_idle(worker)
                pool = state.idle[worker.env]
                pool.insert(0, pool.pop())  # Make it the last choice among the idle workers.

    def worker_died(self, process: bytes) -> None:
        self._slow.discard(process)
        self._until.pop(process, None)

    def check(self) -> None:
        workers = self._books.workers
        assert self._slow <= workers.keys(), "a dead worker is marked as slow"
        for process in self._until:
            worker = workers[process]
            assert worker.state == IDLE, f"a suspended worker is {worker.state}"
            assert worker not in self._books.idle.get(worker.env, ()), (
                "a suspended worker is in the pool"
            )
