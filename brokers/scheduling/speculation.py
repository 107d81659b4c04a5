"""Stragglers get a second run: of functions whose author says speculate=True.

What    A task that has run four times as long as its function's tasks usually take begins a second
        time where a CPU is idle. The run that ends first counts. The other one is superseded: it
        stops, its outcome reaches nobody, and its worker lives on. Second runs take a twentieth of
        the time of all runs at most.
Never   runs a task more than twice at a time, or one that has not begun; hands out work itself.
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
"""Behind the function's name in the timeline, and wherever tasks are listed."""
_MUCH_SLOWER = 2
"""A worker that took so many times as long as the second run is slow, not its task long."""


@define
class _Twice:
    """A task with two runs."""

    first: bytes
    """The worker of the first one."""
    expected_s: float
    """What the second one is to take."""


class _Queue(Protocol):
    def __call__(self, work: Range, /, *, front: bool) -> None: ...


class Stragglers:
    """The second runs of one node's tasks.

    Args:
        books: of the node's scheduler.
        places: where there is room.
        rebalancing: takes back what a straggler's worker has not begun.
        pool_size: how many workers the node has when it is idle.
        queue: has a range wait for a worker.
    """

    def __init__(
        self,
        books: Books,
        places: Places,
        *,
        rebalancing: Rebalancing,
        pool_size: int,
        queue: _Queue,
    ) -> None:
        self._books = books
        self._places = places
        self._rebalancing = rebalancing
        self.times = RunningTimes(books)
        self.resting = Resting(books, pool_size)
        self._queue = queue
        self.share_max = SECOND_RUNS_SHARE
        self._twice: dict[Task, _Twice] = {}
        self._tried: dict[Task, float] = {}
        """Tasks whose second run took longer than there was time for: how long."""
        self._all_s = self._second_s = 0.0
        """What all runs that are over have taken, and the second ones among them."""
        self._begun = self._won = 0

    # -- time ------------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether something runs that may become a straggler."""
        return bool(self.times.usual) and any(
            worker.superseded is not None or _may_be_one(worker)
            for worker in self._books.workers.values()
        )

    def run(self) -> None:
        """Time has passed: begin second runs, and end those that take too long."""
        if not self.times.usual:
            return
        found: list[WorkerState] = []
        for worker in list(self._books.workers.values()):
            if worker.superseded is not None:
                if self._books.now - worker.superseded.since > STRAGGLER_S:
                    self._lend_cpu(worker)  # It was told to stop, and stands still.
            elif _may_be_one(worker) and self._is_straggler(worker):
                found.append(worker)
        if found or self._twice:
            left_s = self._left_s()
            if left_s < 0:
                self._end_costly(left_s)
            for worker in found:
                if self.times.leaves_cpu_idle(worker):
                    self._lend_cpu(worker)
                elif worker.grant is not None:
                    self._books.resources.reclaim(worker.grant)  # It goes on, perhaps by SIGCONT.
                left_s -= self._run_again(worker, left_s)

    def _is_straggler(self, worker: WorkerState) -> bool:
        work = worker.outstanding[0]
        usual_s = self.times.usual_s(work.task_class)
        if (
            usual_s is None
            or worker.blocked
            or worker.blameless
            or work.is_again  # Its home waits for it, and would not know two runs apart.
            or _first_of(work) in self._twice
            or self._books.queues.was_cancelled(*_first_of(work))
        ):
            return False
        limit_s = max(STRAGGLER_S, STRAGGLER_TIMES * usual_s)
        running_s = self.times.running_s(worker)
        if running_s >= limit_s / 2:
            self.times.look(worker, again=running_s >= limit_s)
            if not worker.reclaiming:
                self._rebalancing.reclaim_rest(worker)
        return running_s >= limit_s

    def _run_again(self, worker: WorkerState, left_s: float) -> float:
        """Give a straggler its second run, if there is room; returns what that is to take."""
        work = worker.outstanding[0]
        task = _first_of(work)
        usual_s = self.times.usual_s(work.task_class) or 0.0
        expected_s = max(usual_s, 2 * self._tried.get(task, 0.0))
        has_cpu = self._is_cpu_idle(work.shape) or self.times.leaves_cpu_idle(worker)
        if expected_s > left_s or not has_cpu:
            return 0.0
        self._begun += 1
        self._twice[task] = _Twice(worker.process, expected_s)
        again = work.head(work.low + 1)
        again.task_class = copy(work.task_class)
        again.task_class.name += SECOND
        again.alone = True  # Behind another task it might wait for the very worker that is slow.
        self._queue(again, front=True)
        return expected_s

    def _is_cpu_idle(self, shape: Shape) -> bool:
        """Whether there is a CPU that nobody has, here or elsewhere, and that nobody waits for."""
        books = self._books
        if books.claims or books.queues.task_count:
            return False
        borrowed = books.running.get(shape, {}).values()
        return (
            self._places.fits_here(shape)
            or any(not (worker.outstanding or worker.recalled) for worker in borrowed)
            or self._places.has_room_elsewhere(shape, books.now)
        )

    def _lend_cpu(self, worker: WorkerState) -> None:
        """A worker does not use its CPU, or for nothing: others may."""
        if worker.grant is not None:
            self._books.resources.lend(worker.grant)

    # -- what it costs ---------------------------------------------------------------------------

    def _left_s(self) -> float:
        """Return how long second runs may still take, beside what those that run are to take."""
        second_s, all_s = self._second_s, self._all_s
        begun: dict[Task, float] = {}
        for worker in self._books.workers.values():
            if _may_be_one(worker):
                running_s = self.times.running_s(worker)
                all_s += running_s
                task = _first_of(worker.outstanding[0])
                if self._is_second(worker, task):
                    begun[task] = running_s
        for task, twice in self._twice.items():
            second_s += max(twice.expected_s, begun.pop(task, 0.0))
        return self.share_max * all_s - second_s - sum(begun.values())

    def _is_second(self, worker: WorkerState, task: Task) -> bool:
        if worker.superseded is not None and worker.superseded.task == task:
            return worker.superseded.is_second
        twice = self._twice.get(task)
        return twice is not None and twice.first != worker.process

    def _end_costly(self, left_s: float) -> None:
        """A second run that takes long as well: then it is the task that is long."""
        for task, twice in list(self._twice.items()):
            runs = self._runs_of(task)
            for worker in runs:
                running_s = self.times.running_s(worker)
                is_second = worker.process != twice.first
                if left_s < 0 and is_second and running_s > twice.expected_s and len(runs) > 1:
                    del self._twice[task]
                    self._tried[task] = running_s
                    self._supersede(worker, task, is_second=True)
                    left_s += running_s
                    break

    # -- ends ------------------------------------------------------------------------------------

    def progressed(
        self, worker: WorkerState, task_class: TaskClass, batch: tuple[int, int, int], busy_us: int
    ) -> None:
        """Items [low, high) of a batch are done at a worker.

        Args:
            worker: which has run them.
            task_class: their function.
            batch: its first number, low and high.
            busy_us: what they took.
        """
        if worker.grant is not None and not worker.blocked:
            # It had lent its CPU while it did not use it, and goes on with what is next.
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
        twice = self._twice.pop(task)
        if winner.process != twice.first:
            self._won += 1
            self._second_s += busy_s
            first = self._books.workers.get(twice.first)
            if (
                first is not None
                and first.runs(task)
                and self.times.running_s(first) > _MUCH_SLOWER * busy_s
            ):
                self.resting.is_slow(first)
        self._drop_queued(task)
        for worker in self._runs_of(task):
            if worker is not winner:
                self._supersede(worker, task, is_second=worker.process != twice.first)

    def _drop_queued(self, task: Task) -> None:
        while self._books.queues.remove(*task):
            pass

    def _supersede(self, worker: WorkerState, task: Task, *, is_second: bool) -> None:
        worker.superseded = Superseded(task, self._books.now, is_second)
        self._books.commands.tell(worker.process, messages.SUPERSEDED, *task)

    def _runs_of(self, task: Task) -> list[WorkerState]:
        return [worker for worker in self._books.workers.values() if worker.runs(task)]

    def cancelled(self, task: Task, *, force: bool) -> None:
        """Its caller wants it to end: only one run of it is left for that, which will say so."""
        twice = self._twice.pop(task, None)
        if twice is None:
            return
        runs = self._runs_of(task)
        # The first one may stand still: it would never say that it has ended.
        runs.sort(key=lambda worker: worker.process == twice.first)
        left = 0 if self._books.queues.holds(*task) else 1
        for worker in runs[left:]:
            self._supersede(worker, task, is_second=worker.process != twice.first)
            if force:
                worker.blameless = worker.retiring = True
                self._books.commands.append(Kill(worker.process, "its task was cancelled"))

    def worker_died(self, worker: WorkerState) -> None:
        """A run has ended with its worker: where there is another one, that goes on."""
        head = _first_of(worker.outstanding[0]) if worker.outstanding else None
        if head is not None and _may_be_one(worker):
            running_s = self.times.running_s(worker)
            self._all_s += running_s
            self._second_s += running_s if self._is_second(worker, head) else 0.0
        self.times.worker_died(worker.process)
        self.resting.worker_died(worker.process)
        over = [] if worker.superseded is None else [worker.superseded.task]
        for task in [task for task in self._twice if worker.runs(task)]:
            if self._books.queues.holds(*task) or self._runs_of(task):
                over.append(task)
            del self._twice[task]
        for task in over:
            worker.outstanding = deque(without(worker.outstanding, task))
            worker.blameless |= task == head  # Those behind it had not begun.
        worker.superseded = None

    def given_back(self, worker: WorkerState, found: list[Range]) -> list[Range]:
        """Return what others may run of what a worker has given back: nothing that is over."""
        superseded = worker.superseded
        if superseded is None or not any(work.holds(*superseded.task) for work in found):
            return found
        worker.superseded = None
        return without(found, superseded.task)

    def client_died(self, client: bytes) -> None:
        """Nobody waits for its tasks; what runs them is killed."""
        self.times.client_died(client)
        self._twice = {task: twice for task, twice in self._twice.items() if task[0] != client}
        self._tried = {task: tried for task, tried in self._tried.items() if task[0] != client}

    # -- for people and tests --------------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return what came of second runs, and what they cost."""
        share = self._second_s / self._all_s if self._all_s else 0.0
        return {
            "begun": self._begun,
            "ended_first": self._won,
            "seconds": self._second_s,
            "share": share,
        }

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        self.resting.check()
        for task in self._twice:
            assert self._books.queues.holds(*task) or self._runs_of(task), f"{task} is nowhere"
        for worker in self._books.workers.values():
            if worker.superseded is not None:
                held = any(work.holds(*worker.superseded.task) for work in worker.outstanding)
                assert held or worker.blameless, "a run that is over is superseded"


def _first_of(work: Range) -> Task:
    return work.task_class.client, work.first, work.low


def _may_be_one(worker: WorkerState) -> bool:
    """Whether a worker runs a task of a function whose stragglers get a second run."""
    if not worker.outstanding or not worker.outstanding[0].task_class.speculates:
        return False
    return not isinstance(worker.outstanding[0], Withdrawn)
