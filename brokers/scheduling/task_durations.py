"""Measures the tasks of functions with speculate=True, to detect stragglers.

It tracks the typical duration of each function, how long each worker has run its current task, and
whether the worker used its CPU meanwhile. Time spent blocked in get() does not count.
"""

from __future__ import annotations

from zray._records import define

from .state import Books
from .types import Look, TaskClass, WorkerState

_KNOWN = 3
"""The number of finished tasks after which the mean is trusted."""
_REMEMBERED = 32
"""The window of the moving average, in tasks."""
_OUTLIER = 10
"""A sample is capped at this many times the mean, so a task that was stopped for an hour cannot
distort it."""
_IDLE_SHARE = 0.25
"""A worker that uses less than this fraction of a CPU leaves it idle."""


class _Usual:
    """A moving average that is robust against a few stragglers."""

    __slots__ = ("count", "mean_s")

    def __init__(self) -> None:
        self.count = 0
        self.mean_s = 0.0

    def observe(self, took_s: float, count: int) -> None:
        if self.count:
            took_s = min(took_s, _OUTLIER * self.mean_s)
        self.count += count
        self.mean_s += (took_s - self.mean_s) * min(1.0, count / min(self.count, _REMEMBERED))


@define
class _Wait:
    """The time that a worker's current task has spent blocked."""

    reported: float
    """The time of the worker's last report, which identifies the task that this entry is about."""
    since: float | None = None
    total_s: float = 0.0


@define
class _Used:
    """The first sample of a worker's CPU time during its current task."""

    reported: float
    at: float
    cpu_s: float
    is_idle: bool = False


class RunningTimes:
    """The task durations of one node."""

    def __init__(self, state: Books) -> None:
        self._books = state
        self.usual: dict[tuple[bytes, int], _Usual] = {}
        """The mean duration of each task class with speculate=True. If this is empty, speculation
        has nothing to do."""
        self._waits: dict[bytes, _Wait] = {}
        self._used: dict[bytes, _Used] = {}

    def declared(self, task_class: TaskClass) -> None:
        self.usual[task_class.key] = _Usual()

    def client_died(self, client: bytes) -> None:
        for key in [key for key in self.usual if key[0] == client]:
            del self.usual[key]

    def worker_died(self, process: bytes) -> None:
        self._waits.pop(process, None)
        self._used.pop(process, None)

    # -- finished tasks --------------------------------------------------------------------------

    def ended(self, worker: WorkerState, task_class: TaskClass, busy_s: float, count: int) -> None:
        """Record that a worker has finished `count` tasks in `busy_s` seconds."""
        waited = self._waits.pop(worker.process, None)
        if waited is not None:
            busy_s = max(0.0, busy_s - waited.total_s)
        mean = self.usual.get(task_class.key)
        if mean is not None:
            mean.observe(busy_s / count, count)

    def usual_s(self, task_class: TaskClass) -> float | None:
        """Return the typical duration of a task, or None if too few tasks have finished."""
        mean = self.usual.get(task_class.key)
        return None if mean is None or mean.count < _KNOWN else mean.mean_s

    # -- running tasks ---------------------------------------------------------------------------

    def blocked(self, worker: WorkerState) -> None:
        if worker.outstanding and worker.outstanding[0].task_class.speculates:
            wait = self._waits.get(worker.process)
            if wait is None or wait.reported != worker.reported:
                wait = self._waits[worker.process] = _Wait(worker.reported)
            wait.since = self._books.now

    def unblocked(self, worker: WorkerState) -> None:
        wait = self._waits.get(worker.process)
        if wait is not None and wait.since is not None:
            wait.total_s += self._books.now - wait.since
            wait.since = None
            # Sample again, because a blocked task uses no CPU.
            self._used.pop(worker.process, None)

    def running_s(self, worker: WorkerState) -> float:
        """Return how long a worker has run its current task, not counting blocked time."""
        now = self._books.now
        wait = self._waits.get(worker.process)
        if wait is None or wait.reported != worker.reported:
            return now - worker.reported
        waits_s = 0.0 if wait.since is None else now - wait.since
        return now - worker.reported - wait.total_s - waits_s

    def look(self, worker: WorkerState, *, again: bool) -> None:
        """Request a sample of a local worker's CPU time. It takes two to show whether it is
        idle."""
        sample = self._used.get(worker.process)
        is_new = sample is None or sample.reported != worker.reported
        if worker.lender is None and (again or is_new):
            self._books.commands.append(Look(worker.process))

    def looked(self, process: bytes, cpu_s: float) -> None:
        """Record the total CPU time that a worker has used since it started."""
        worker, now = self._books.workers.get(process), self._books.now
        if worker is None:
            return
        sample = self._used.get(process)
        if sample is None or sample.reported != worker.reported:
            self._used[process] = _Used(worker.reported, now, cpu_s)
        else:
            sample.is_idle = cpu_s - sample.cpu_s < _IDLE_SHARE * (now - sample.at)

    def leaves_cpu_idle(self, worker: WorkerState) -> bool:
        """Return whether a worker leaves its CPU idle although its task is not blocked."""
        sample = self._used.get(worker.process)
        return sample is not None and sample.reported == worker.reported and sample.is_idle
