"""Backs off from slow workers, so that other workers get the next tasks.

A worker that was much slower than a speculative attempt of the same task stays alive but gets no
work for a while. If its CPU is needed, the node forks another worker. The number of suspended
workers is limited to the pool size: if more are slow, the node itself is slow.
"""

from zray.protocol.limits import SLOW_WORKER_BACKOFF_S

from ..processes.jobs import ends_with
from .state import SchedulerState
from .types import IDLE, WorkerState


class SlowWorkers:
    """The slow workers of one node.

    Args:
        count_max: the number of workers that may be suspended at a time.
    """

    def __init__(self, state: SchedulerState, count_max: int) -> None:
        self._state = state
        self._count_max = count_max
        self._slow: set[bytes] = set()
        """The slow workers that are still finishing or aborting a task."""
        self._suspended_until: dict[bytes, float] = {}

    def mark_slow(self, worker: WorkerState) -> None:
        """Give a worker no more tasks. A remote worker is returned to its node."""
        worker.is_revoked = True
        if worker.grantor is None:
            self._slow.add(worker.process)

    def suspend_if_slow(self, worker: WorkerState) -> bool:
        """Suspend a drained worker if it is marked as slow. Return whether it was suspended."""
        if worker.process not in self._slow:
            return False
        self._slow.discard(worker.process)
        if (
            len(self._suspended_until) >= self._count_max
            or ends_with(worker.env) in self._state.ended_jobs
        ):
            return False
        worker.state = IDLE  # The worker joins no idle pool, so it gets no work.
        worker.scheduling_key = None
        worker.is_revoked = False
        self._suspended_until[worker.process] = self._state.now + SLOW_WORKER_BACKOFF_S
        return True

    def resume(self, job: str | None = None) -> None:
        """Resume the workers whose backoff has ended, and all workers of the ended `job`."""
        state = self._state
        for process, until in list(self._suspended_until.items()):
            worker = state.workers[process]
            if state.now >= until or ends_with(worker.env) == job:
                del self._suspended_until[process]
                state.put_idle(worker)
                pool = state.idle[worker.env]
                pool.insert(0, pool.pop())  # Make it the last choice among the idle workers.

    def worker_died(self, process: bytes) -> None:
        self._slow.discard(process)
        self._suspended_until.pop(process, None)

    def check(self) -> None:
        workers = self._state.workers
        assert self._slow <= workers.keys(), "a dead worker is marked as slow"
        for process in self._suspended_until:
            worker = workers[process]
            assert worker.state == IDLE, f"a suspended worker is {worker.state}"
            assert worker not in self._state.idle.get(worker.env, ()), (
                "a suspended worker is in the pool"
            )
