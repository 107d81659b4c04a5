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

from __future__ import annotations

from collections import deque
from copy import copy
from typing import Any, Protocol

from zray._records import define
from zray.protocol import messages
from zray.protocol.limits import SECOND_RUNS_SHARE, STRAGGLER_S, STRAGGLER_TIMES

from .feasibility import Places
from .slow_workers import Resting
from .state import Books
from .task_durations import RunningTimes
from .types import Kill, Range, Shape, Superseded, Task, TaskClass, Withdrawn, WorkerState, without
from .work_stealing import Rebalancing

SECOND = " (second run)"
"""The suffix of the function name in the timeline and in task listings."""
_MUCH_SLOWER = 2
"""If the first attempt takes this many times as long as the second, its worker is marked as slow.
"""


@define
class _Twice:
    """The state of a task that has two attempts."""

    first: bytes
    """The worker of the first attempt."""
    expected_s: float
    """The expected duration of the speculative attempt."""


class _Queue(Protocol):
    def __call__(self, work: Range, /, *, front: bool) -> None: ...


class Stragglers:
    """The speculative attempts of one node.

    Args:
        work_stealing: takes the unstarted tasks away from a straggler's worker.
        pool_size: the number of workers that the node keeps when it is idle.
        queue: queues a range.
    """

    def __init__(
        self,
        state: Books,
        feasibility: Places,
        *,
        rebalancing: Rebalancing,
        pool_size: int,
        queue: _Queue,
    ) -> None:
        self._books = state
        self._places = feasibility
        self._rebalancing = rebalancing
        self.times = RunningTimes(state)
        self.resting = Resting(state, pool_size)
        self._queue = queue
        self.share_max = SECOND_RUNS_SHARE
        self._twice: dict[Task, _Twice] = {}
        self._tried: dict[Task, float] = {}
        """The tasks whose speculative attempt exceeded the budget, with the time that it ran."""
        self._all_s = self._second_s = 0.0
        """The total duration of all finished attempts, and of the speculative ones among them."""
        self._begun = self._won = 0

    # -- detecting stragglers --------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether a running task may become a straggler."""
        return bool(self.times.usual) and any(
            worker.superseded is not None or _may_be_one(worker)
            for worker in self._books.workers.values()
        )

    def run(self) -> None:
        """Start speculative attempts, and abort those that exceed the budget."""
        if not self.times.usual:
            return
        stragglers: list[WorkerState] = []
        for worker in list(self._books.workers.values()):
            if worker.superseded is not None:
                if self._books.now - worker.superseded.since > STRAGGLER_S:
                    self._lend_cpu(worker)  # The worker was told to abort and does not respond.
            elif _may_be_one(worker) and self._is_straggler(worker):
                stragglers.append(worker)
        if stragglers or self._twice:
            budget_s = self._left_s()
            if budget_s < 0:
                self._end_costly(budget_s)
            for worker in stragglers:
                if self.times.leaves_cpu_idle(worker):
                    self._lend_cpu(worker)
                elif worker.grant is not None:
                    # The worker has resumed, perhaps by SIGCONT.
                    self._books.resources.reclaim(worker.grant)
                budget_s -= self._run_again(worker, budget_s)

    def _is_straggler(self, worker: WorkerState) -> bool:
        work = worker.outstanding[0]
        typical_s = self.times.usual_s(work.task_class)
        if (
            typical_s is None
            or worker.blocked
            or worker.blameless
            or work.is_again  # Lineage reconstruction could not tell two attempts apart.
            or _first_of(work) in self._twice
            or self._books.queues.was_cancelled(*_first_of(work))
        ):
            return False
        limit_s = max(STRAGGLER_S, STRAGGLER_TIMES * typical_s)
        running_s = self.times.running_s(worker)
        if running_s >= limit_s / 2:
            self.times.look(worker, again=running_s >= limit_s)
            if not worker.reclaiming:
                self._rebalancing.reclaim_rest(worker)
        return running_s >= limit_s

    def _run_again(self, worker: WorkerState, budget_s: float) -> float:
        """Start a speculative attempt if a CPU and the budget allow it. Return its expected
        duration.
        """
        work = worker.outstanding[0]
        task = _first_of(work)
        typical_s = self.times.usual_s(work.task_class) or 0.0
        expected_s = max(typical_s, 2 * self._tried.get(task, 0.0))
        has_cpu = self._is_cpu_idle(work.shape) or self.times.leaves_cpu_idle(worker)
        if expected_s > budget_s or not has_cpu:
            return 0.0
        self._begun += 1
        self._twice[task] = _Twice(worker.process, expected_s)
        attempt = work.head(work.low + 1)
        attempt.task_class = copy(work.task_class)
        attempt.task_class.name += SECOND
        attempt.alone = True  # If it were pipelined, it might queue behind the straggler itself.
        self._queue(attempt, front=True)
        return expected_s

    def _is_cpu_idle(self, key: Shape) -> bool:
        """Return whether this node or another has an idle CPU that no other work waits for."""
        state = self._books
        if state.claims or state.queues.task_count:
            return False
        workers = state.running.get(key, {}).values()
        return (
            self._places.fits_here(key)
            or any(not (worker.outstanding or worker.recalled) for worker in workers)
            or self._places.has_room_elsewhere(key, state.now)
        )

    def _lend_cpu(self, worker: WorkerState) -> None:
        """Release the CPUs of a worker that is stalled or runs a superseded attempt."""
        if worker.grant is not None:
            self._books.resources.lend(worker.grant)

    # -- the time budget -------------------------------------------------------------------------

    def _left_s(self) -> float:
        """Return the remaining budget, after the expected cost of the attempts in progress."""
        speculative_s, all_s = self._second_s, self._all_s
        running: dict[Task, float] = {}
        for worker in self._books.workers.values():
            if _may_be_one(worker):
                running_s = self.times.running_s(worker)
                all_s += running_s
                task = _first_of(worker.outstanding[0])
                if self._is_second(worker, task):
                    running[task] = running_s
        for task, race in self._twice.items():
            speculative_s += max(race.expected_s, running.pop(task, 0.0))
        return self.share_max * all_s - speculative_s - sum(running.values())

    def _is_second(self, worker: WorkerState, task: Task) -> bool:
        if worker.superseded is not None and worker.superseded.task == task:
            return worker.superseded.is_second
        race = self._twice.get(task)
        return race is not None and race.first != worker.process

    def _end_costly(self, budget_s: float) -> None:
        """Abort speculative attempts that are slow as well, which shows that the task itself is
        long.
        """
        for task, race in list(self._twice.items()):
            attempts = self._runs_of(task)
            for worker in attempts:
                running_s = self.times.running_s(worker)
                is_speculative = worker.process != race.first
                if (
                    budget_s < 0
                    and is_speculative
                    and running_s > race.expected_s
                    and len(attempts) > 1
                ):
                    del self._twice[task]
                    self._tried[task] = running_s
                    self._supersede(worker, task, is_second=True)
                    budget_s += running_s
                    break

    # -- finished attempts -----------------------------------------------------------------------

    def progressed(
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
            self._books.resources.reclaim(worker.grant)
        first, low, high = batch
        busy_s = busy_us / 1e6
        self._all_s += busy_s

        def is_done(task: Task) -> bool:
            client, batch_first, item = task
            return client == task_class.client and batch_first == first and low <= item < high

        superseded = worker.superseded
        if superseded is not None and is_done(superseded.task):
            worker.superseded = None
            self._second_s += busy_s if superseded.is_second else 0.0
            return
        self.times.ended(worker, task_class, busy_s, high - low)
        for task in [*filter(is_done, self._twice)]:
            self._decided(task, worker, busy_s)
        for task in [*filter(is_done, self._tried)]:
            del self._tried[task]

    def _decided(self, task: Task, winner: WorkerState, busy_s: float) -> None:
        race = self._twice.pop(task)
        if winner.process != race.first:
            self._won += 1
            self._second_s += busy_s
            first = self._books.workers.get(race.first)
            if (
                first is not None
                and first.runs(task)
                and self.times.running_s(first) > _MUCH_SLOWER * busy_s
            ):
                self.resting.is_slow(first)
        self._drop_queued(task)
        for worker in self._runs_of(task):
            if worker is not winner:
                self._supersede(worker, task, is_second=worker.process != race.first)

    def _drop_queued(self, task: Task) -> None:
        while self._books.queues.remove(*task):
            pass

    def _supersede(self, worker: WorkerState, task: Task, *, is_second: bool) -> None:
        worker.superseded = Superseded(task, self._books.now, is_second)
        self._books.commands.tell(worker.process, messages.SUPERSEDED, *task)

    def _runs_of(self, task: Task) -> list[WorkerState]:
        return [worker for worker in self._books.workers.values() if worker.runs(task)]

    def cancelled(self, task: Task, *, force: bool) -> None:
        """Reduce a cancelled task to one attempt, which will report the cancellation."""
        race = self._twice.pop(task, None)
        if race is None:
            return
        attempts = self._runs_of(task)
        # Prefer to keep the second attempt. The first may be stalled and never report.
        attempts.sort(key=lambda worker: worker.process == race.first)
        keep_count = 0 if self._books.queues.holds(*task) else 1
        for worker in attempts[keep_count:]:
            self._supersede(worker, task, is_second=worker.process != race.first)
            if force:
                worker.blameless = worker.retiring = True
                self._books.commands.append(Kill(worker.process, "its task was cancelled"))

    def worker_died(self, worker: WorkerState) -> None:
        """Drop a dead worker's attempt if the task has another one, so that the task is not
        retried.
        """
        head = _first_of(worker.outstanding[0]) if worker.outstanding else None
        if head is not None and _may_be_one(worker):
            running_s = self.times.running_s(worker)
            self._all_s += running_s
            self._second_s += running_s if self._is_second(worker, head) else 0.0
        self.times.worker_died(worker.process)
        self.resting.worker_died(worker.process)
        dropped = [] if worker.superseded is None else [worker.superseded.task]
        for task in [task for task in self._twice if worker.runs(task)]:
            if self._books.queues.holds(*task) or self._runs_of(task):
                dropped.append(task)
            del self._twice[task]
        for task in dropped:
            worker.outstanding = deque(without(worker.outstanding, task))
            # The later tasks had not started, so none of them is blamed.
            worker.blameless |= task == head
        worker.superseded = None

    def given_back(self, worker: WorkerState, stolen: list[Range]) -> list[Range]:
        """Return the ranges stolen from a worker, without a task that has been superseded."""
        superseded = worker.superseded
        if superseded is None or not any(work.holds(*superseded.task) for work in stolen):
            return stolen
        worker.superseded = None
        return without(stolen, superseded.task)

    def client_died(self, client: bytes) -> None:
        self.times.client_died(client)
        self._twice = {task: race for task, race in self._twice.items() if task[0] != client}
        self._tried = {task: tried for task, tried in self._tried.items() if task[0] != client}

    # -- statistics and invariants ---------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return the number, the successes and the cost of speculative attempts."""
        share = self._second_s / self._all_s if self._all_s else 0.0
        return {
            "begun": self._begun,
            "ended_first": self._won,
            "seconds": self._second_s,
            "share": share,
        }

    def check(self) -> None:
        self.resting.check()
        for task in self._twice:
            assert self._books.queues.holds(*task) or self._runs_of(task), f"{task} is nowhere"
        for worker in self._books.workers.values():
            if worker.superseded is not None:
                held = any(work.holds(*worker.superseded.task) for work in worker.outstanding)
                assert held or worker.blameless, "a finished attempt is superseded"


def _first_of(work: Range) -> Task:
    return work.task_class.client, work.first, work.low


def _may_be_one(worker: WorkerState) -> bool:
    """Whether a worker runs a task of a function whose stragglers get a second run."""
    if not worker.outstanding or not worker.outstanding[0].task_class.speculates:
        return False
    return not isinstance(worker.outstanding[0], Withdrawn)
