"""Measures the tasks of functions with speculate=True, to detect stragglers.

It tracks the typical duration of each function, how long each worker has run its current task, and
whether the worker used its CPU meanwhile. Time spent blocked in get() does not count.
"""

from msgspec import Struct

from .state import SchedulerState
from .types import SampleCpuTime, TaskClass, WorkerState

_SAMPLES_MIN = 3
"""The number of finished tasks after which the mean is trusted."""
_WINDOW = 32
"""The window of the moving average, in tasks."""
_OUTLIER_FACTOR = 10
"""A sample is capped at this many times the mean, so a task that was stopped for an hour cannot
distort it."""
_IDLE_SHARE = 0.25
"""A worker that uses less than this fraction of a CPU leaves it idle."""


class _RobustMean:
    """A moving average that is robust against a few stragglers."""

    __slots__ = ("count", "mean_s")

    def __init__(self) -> None:
        self.count = 0
        self.mean_s = 0.0

    def observe(self, took_s: float, count: int) -> None:
        if self.count:
            took_s = min(took_s, _OUTLIER_FACTOR * self.mean_s)
        self.count += count
        self.mean_s += (took_s - self.mean_s) * min(1.0, count / min(self.count, _WINDOW))


class _BlockedTime(Struct):
    """The time that a worker's current task has spent blocked."""

    reported: float
    """The time of the worker's last report, which identifies the task that this entry is about."""
    since: float | None = None
    total_s: float = 0.0


class _CpuSample(Struct):
    """The first sample of a worker's CPU time during its current task."""

    reported: float
    at: float
    cpu_s: float
    is_idle: bool = False


class TaskDurations:
    """The task durations of one node."""

    def __init__(self, state: SchedulerState) -> None:
        self._state = state
        self.means: dict[tuple[bytes, int], _RobustMean] = {}
        """The mean duration of each task class with speculate=True. If this is empty, speculation
        has nothing to do."""
        self._blocked_times: dict[bytes, _BlockedTime] = {}
        self._cpu_samples: dict[bytes, _CpuSample] = {}

    def class_declared(self, task_class: TaskClass) -> None:
        self.means[task_class.key] = _RobustMean()

    def client_died(self, client: bytes) -> None:
        for key in [key for key in self.means if key[0] == client]:
            del self.means[key]

    def worker_died(self, process: bytes) -> None:
        self._blocked_times.pop(process, None)
        self._cpu_samples.pop(process, None)

    # -- finished tasks --------------------------------------------------------------------------

    def tasks_finished(
        self, worker: WorkerState, task_class: TaskClass, busy_s: float, count: int
    ) -> None:
        """Record that a worker has finished `count` tasks in `busy_s` seconds."""
        waited = self._blocked_times.pop(worker.process, None)
        if waited is not None:
            busy_s = max(0.0, busy_s - waited.total_s)
        mean = self.means.get(task_class.key)
        if mean is not None:
            mean.observe(busy_s / count, count)

    def typical_s(self, task_class: TaskClass) -> float | None:
        """Return the typical duration of a task, or None if too few tasks have finished."""
        mean = self.means.get(task_class.key)
        return None if mean is None or mean.count < _SAMPLES_MIN else mean.mean_s

    # -- running tasks ---------------------------------------------------------------------------

    def blocked(self, worker: WorkerState) -> None:
        if worker.outstanding and worker.outstanding[0].task_class.speculates:
            wait = self._blocked_times.get(worker.process)
            if wait is None or wait.reported != worker.reported_at:
                wait = self._blocked_times[worker.process] = _BlockedTime(worker.reported_at)
            wait.since = self._state.now

    def unblocked(self, worker: WorkerState) -> None:
        wait = self._blocked_times.get(worker.process)
        if wait is not None and wait.since is not None:
            wait.total_s += self._state.now - wait.since
            wait.since = None
            # Sample again, because a blocked task uses no CPU.
            self._cpu_samples.pop(worker.process, None)

    def running_s(self, worker: WorkerState) -> float:
        """Return how long a worker has run its current task, not counting blocked time."""
        now = self._state.now
        wait = self._blocked_times.get(worker.process)
        if wait is None or wait.reported != worker.reported_at:
            return now - worker.reported_at
        waits_s = 0.0 if wait.since is None else now - wait.since
        return now - worker.reported_at - wait.total_s - waits_s

    def request_cpu_sample(self, worker: WorkerState, *, resample: bool) -> None:
        """Request a sample of a local worker's CPU time. It takes two to show whether it is
        idle."""
        sample = self._cpu_samples.get(worker.process)
        is_new = sample is None or sample.reported != worker.reported_at
        if worker.grantor is None and (resample or is_new):
            self._state.commands.append(SampleCpuTime(worker.process))

    def on_cpu_sample(self, process: bytes, cpu_s: float) -> None:
        """Record the total CPU time that a worker has used since it started."""
        worker, now = self._state.workers.get(process), self._state.now
        if worker is None:
            return
        sample = self._cpu_samples.get(process)
        if sample is None or sample.reported != worker.reported_at:
            self._cpu_samples[process] = _CpuSample(worker.reported_at, now, cpu_s)
        else:
            sample.is_idle = cpu_s - sample.cpu_s < _IDLE_SHARE * (now - sample.at)

    def leaves_cpu_idle(self, worker: WorkerState) -> bool:
        """Return whether a worker leaves its CPU idle although its task is not blocked."""
        sample = self._cpu_samples.get(worker.process)
        return sample is not None and sample.reported == worker.reported_at and sample.is_idle
