"""Speculative execution of stragglers, for functions with speculate=True.

A task that has run four times as long as is typical for its function gets a second attempt if a CPU
is idle. The straggler's own CPU counts as idle if its worker does not use it. So a worker that
swaps or is stopped is detected even while other tasks wait for a CPU, and a long computation is
left alone.

The attempt that finishes first wins. The other one is superseded: its worker interrupts it, stays
alive and sends no outcome, because the error of the interrupted attempt could reach the caller
before the result. Callers know nothing of speculation.

A task has at most two attempts at a time. Speculative attempts have a budget of 5 % of the total
running time.
"""

from collections import OrderedDict, deque
from copy import copy
from typing import Any, Protocol

from msgspec import Struct

from zray.protocol import messages
from zray.protocol.limits import SPECULATION_SHARE, STRAGGLER_S, STRAGGLER_TIMES

from .feasibility import Feasibility
from .slow_workers import SlowWorkers
from .state import SchedulerState
from .task_durations import TaskDurations
from .types import (
    Kill,
    Range,
    SchedulingKey,
    Superseded,
    Task,
    TaskClass,
    Withdrawn,
    WorkerState,
    without,
)
from .work_stealing import WorkStealing

SPECULATIVE_SUFFIX = " (second run)"
"""The suffix of the function name in the timeline and in task listings."""
_SLOW_FACTOR = 2
"""If the first attempt takes this many times as long as the second, its worker is marked as slow.
"""


class _Race(Struct):
    """The state of a task that has two attempts."""

    first_worker: bytes
    """The worker of the first attempt."""
    expected_s: float
    """The expected duration of the speculative attempt."""


class _Queue(Protocol):
    def __call__(self, work: Range, /, *, front: bool) -> None: ...


class Speculation:
    """The speculative attempts of one node.

    Args:
        work_stealing: takes the unstarted tasks away from a straggler's worker.
        pool_size: the number of workers that the node keeps when it is idle.
        queue: queues a range.
    """

    def __init__(
        self,
        state: SchedulerState,
        feasibility: Feasibility,
        *,
        work_stealing: WorkStealing,
        pool_size: int,
        queue: _Queue,
    ) -> None:
        self._state = state
        self._feasibility = feasibility
        self._work_stealing = work_stealing
        self.durations = TaskDurations(state)
        self.slow_workers = SlowWorkers(state, pool_size)
        self._queue = queue
        self.share_max = SPECULATION_SHARE
        self._races: dict[Task, _Race] = {}
        self._aborted_after_s: dict[Task, float] = {}
        """The tasks whose speculative attempt exceeded the budget, with the time that it ran."""
        self._total_s = self._speculative_s = 0.0
        """The total duration of all finished attempts, and of the speculative ones among them."""
        self._started = self._won = 0

    # -- detecting stragglers --------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether a running task may become a straggler."""
        return bool(self.durations.means) and any(
            worker.superseded is not None or _may_straggle(worker)
            for worker in self._state.workers.values()
        )

    def tick(self) -> None:
        """Start speculative attempts, and abort those that exceed the budget."""
        if not self.durations.means:
            return
        stragglers: list[WorkerState] = []
        for worker in list(self._state.workers.values()):
            if worker.superseded is not None:
                if self._state.now - worker.superseded.since > STRAGGLER_S:
                    self._release_cpus(worker)  # The worker was told to abort and does not respond.
            elif _may_straggle(worker) and self._is_straggler(worker):
                stragglers.append(worker)
        if stragglers or self._races:
            budget_s = self._budget_s()
            if budget_s < 0:
                self._abort_over_budget(budget_s)
            for worker in stragglers:
                if self.durations.leaves_cpu_idle(worker):
                    self._release_cpus(worker)
                elif worker.grant is not None:
                    # The worker has resumed, perhaps by SIGCONT.
                    self._state.resources.reacquire_cpus(worker.grant)
                budget_s -= self._speculate(worker, budget_s)

    def _is_straggler(self, worker: WorkerState) -> bool:
        work = worker.outstanding[0]
        typical_s = self.durations.typical_s(work.task_class)
        if (
            typical_s is None
            or worker.blocked
            or worker.blameless
            or work.is_reconstruction  # Lineage reconstruction could not tell two attempts apart.
            or _first_task(work) in self._races
            or self._state.queues.was_cancelled(*_first_task(work))
        ):
            return False
        limit_s = max(STRAGGLER_S, STRAGGLER_TIMES * typical_s)
        running_s = self.durations.running_s(worker)
        if running_s >= limit_s / 2:
            self.durations.request_cpu_sample(worker, resample=running_s >= limit_s)
            if not worker.is_being_stolen_from:
                self._work_stealing.steal_rest(worker)
        return running_s >= limit_s

    def _speculate(self, worker: WorkerState, budget_s: float) -> float:
        """Start a speculative attempt if a CPU and the budget allow it. Return its expected
        duration.
        """
        work = worker.outstanding[0]
        task = _first_task(work)
        typical_s = self.durations.typical_s(work.task_class) or 0.0
        expected_s = max(typical_s, 2 * self._aborted_after_s.get(task, 0.0))
        has_cpu = self._is_cpu_idle(work.scheduling_key) or self.durations.leaves_cpu_idle(worker)
        if expected_s > budget_s or not has_cpu:
            return 0.0
        self._started += 1
        self._races[task] = _Race(worker.process, expected_s)
        attempt = work.head(work.low + 1)
        attempt.task_class = copy(work.task_class)
        attempt.task_class.name += SPECULATIVE_SUFFIX
        # If it were pipelined, it might queue behind the straggler itself.
        attempt.one_at_a_time = True
        self._queue(attempt, front=True)
        return expected_s

    def _is_cpu_idle(self, key: SchedulingKey) -> bool:
        """Return whether this node or another has an idle CPU that no other work waits for."""
        state = self._state
        if state.worker_requests or state.queues.task_count:
            return False
        workers = state.running.get(key, OrderedDict()).values()
        return (
            self._feasibility.fits_here(key)
            or any(not (worker.outstanding or worker.is_revoked) for worker in workers)
            or self._feasibility.fits_on_other_node(key, state.now)
        )

    def _release_cpus(self, worker: WorkerState) -> None:
        """Release the CPUs of a worker that is stalled or runs a superseded attempt."""
        if worker.grant is not None:
            self._state.resources.release_cpus(worker.grant)

    # -- the time budget -------------------------------------------------------------------------

    def _budget_s(self) -> float:
        """Return the remaining budget, after the expected cost of the attempts in progress."""
        speculative_s, all_s = self._speculative_s, self._total_s
        running: dict[Task, float] = {}
        for worker in self._state.workers.values():
            if _may_straggle(worker):
                running_s = self.durations.running_s(worker)
                all_s += running_s
                task = _first_task(worker.outstanding[0])
                if self._is_speculative(worker, task):
                    running[task] = running_s
        for task, race in self._races.items():
            speculative_s += max(race.expected_s, running.pop(task, 0.0))
        return self.share_max * all_s - speculative_s - sum(running.values())

    def _is_speculative(self, worker: WorkerState, task: Task) -> bool:
        if worker.superseded is not None and worker.superseded.task == task:
            return worker.superseded.is_speculative
        race = self._races.get(task)
        return race is not None and race.first_worker != worker.process

    def _abort_over_budget(self, budget_s: float) -> None:
        """Abort speculative attempts that are slow as well, which shows that the task itself is
        long.
        """
        for task, race in list(self._races.items()):
            attempts = self._workers_running(task)
            for worker in attempts:
                running_s = self.durations.running_s(worker)
                is_speculative = worker.process != race.first_worker
                if (
                    budget_s < 0
                    and is_speculative
                    and running_s > race.expected_s
                    and len(attempts) > 1
                ):
                    del self._races[task]
                    self._aborted_after_s[task] = running_s
                    self._supersede(worker, task, is_speculative=True)
                    budget_s += running_s
                    break

    # -- finished attempts -----------------------------------------------------------------------

    def tasks_finished(
        self, worker: WorkerState, task_class: TaskClass, batch: tuple[int, int, int], busy_us: int
    ) -> None:
        """Record that a worker has finished items of a batch, and decide any race among them.

        Args:
            batch: (first, low, high): the batch's first task number, and the finished items.
            busy_us: the time that the items took.
        """
        if worker.grant is not None and not worker.blocked:
            # The worker's CPUs may have been released while it was stalled. It now runs the next
            # task.
            self._state.resources.reacquire_cpus(worker.grant)
        first, low, high = batch
        busy_s = busy_us / 1e6
        self._total_s += busy_s

        def is_done(task: Task) -> bool:
            client, batch_first, item = task
            return client == task_class.client and batch_first == first and low <= item < high

        superseded = worker.superseded
        if superseded is not None and is_done(superseded.task):
            worker.superseded = None
            self._speculative_s += busy_s if superseded.is_speculative else 0.0
            return
        self.durations.tasks_finished(worker, task_class, busy_s, high - low)
        for task in [*filter(is_done, self._races)]:
            self._finish_race(task, worker, busy_s)
        for task in [*filter(is_done, self._aborted_after_s)]:
            del self._aborted_after_s[task]

    def _finish_race(self, task: Task, winner: WorkerState, busy_s: float) -> None:
        race = self._races.pop(task)
        if winner.process != race.first_worker:
            self._won += 1
            self._speculative_s += busy_s
            first = self._state.workers.get(race.first_worker)
            if (
                first is not None
                and first.runs(task)
                and self.durations.running_s(first) > _SLOW_FACTOR * busy_s
            ):
                self.slow_workers.mark_slow(first)
        self._drop_queued(task)
        for worker in self._workers_running(task):
            if worker is not winner:
                self._supersede(worker, task, is_speculative=worker.process != race.first_worker)

    def _drop_queued(self, task: Task) -> None:
        while self._state.queues.remove(*task):
            pass

    def _supersede(self, worker: WorkerState, task: Task, *, is_speculative: bool) -> None:
        worker.superseded = Superseded(task, self._state.now, is_speculative)
        self._state.commands.notify(worker.process, messages.Superseded(*task))

    def _workers_running(self, task: Task) -> list[WorkerState]:
        return [worker for worker in self._state.workers.values() if worker.runs(task)]

    def task_cancelled(self, task: Task, *, force: bool) -> None:
        """Reduce a cancelled task to one attempt, which will report the cancellation."""
        race = self._races.pop(task, None)
        if race is None:
            return
        attempts = self._workers_running(task)
        # Prefer to keep the second attempt. The first may be stalled and never report.
        attempts.sort(key=lambda worker: worker.process == race.first_worker)
        keep_count = 0 if self._state.queues.contains(*task) else 1
        for worker in attempts[keep_count:]:
            self._supersede(worker, task, is_speculative=worker.process != race.first_worker)
            if force:
                worker.blameless = worker.retiring = True
                self._state.commands.append(Kill(worker.process, "its task was cancelled"))

    def worker_died(self, worker: WorkerState) -> None:
        """Drop a dead worker's attempt if the task has another one, so that the task is not
        retried.
        """
        head = _first_task(worker.outstanding[0]) if worker.outstanding else None
        if head is not None and _may_straggle(worker):
            running_s = self.durations.running_s(worker)
            self._total_s += running_s
            self._speculative_s += running_s if self._is_speculative(worker, head) else 0.0
        self.durations.worker_died(worker.process)
        self.slow_workers.worker_died(worker.process)
        dropped = [] if worker.superseded is None else [worker.superseded.task]
        for task in [task for task in self._races if worker.runs(task)]:
            if self._state.queues.contains(*task) or self._workers_running(task):
                dropped.append(task)
            del self._races[task]
        for task in dropped:
            worker.outstanding = deque(without(worker.outstanding, task))
            # The later tasks had not started, so none of them is blamed.
            worker.blameless |= task == head
        worker.superseded = None

    def filter_stolen(self, worker: WorkerState, stolen: list[Range]) -> list[Range]:
        """Return the ranges stolen from a worker, without a task that has been superseded."""
        superseded = worker.superseded
        if superseded is None or not any(work.contains(*superseded.task) for work in stolen):
            return stolen
        worker.superseded = None
        return without(stolen, superseded.task)

    def client_died(self, client: bytes) -> None:
        self.durations.client_died(client)
        self._races = {task: race for task, race in self._races.items() if task[0] != client}
        self._aborted_after_s = {
            task: tried for task, tried in self._aborted_after_s.items() if task[0] != client
        }

    # -- statistics and invariants ---------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return the number, the successes and the cost of speculative attempts."""
        share = self._speculative_s / self._total_s if self._total_s else 0.0
        return {
            "begun": self._started,
            "ended_first": self._won,
            "seconds": self._speculative_s,
            "share": share,
        }

    def check(self) -> None:
        self.slow_workers.check()
        for task in self._races:
            assert self._state.queues.contains(*task) or self._workers_running(task), (
                f"{task} is nowhere"
            )
        for worker in self._state.workers.values():
            if worker.superseded is not None:
                # A withdrawn range counts too, because its worker still reports the attempt.
                task = worker.superseded.task
                held = any(Range.contains(work, *task) for work in worker.outstanding)
                assert held or worker.blameless, "a finished attempt is superseded"


def _first_task(work: Range) -> Task:
    return work.task_class.client, work.first, work.low


def _may_straggle(worker: WorkerState) -> bool:
    """Whether a worker runs a task of a function whose stragglers get a second run."""
    if not worker.outstanding or not worker.outstanding[0].task_class.speculates:
        return False
    return not isinstance(worker.outstanding[0], Withdrawn)
