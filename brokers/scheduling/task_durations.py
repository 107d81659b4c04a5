"""How long tasks run, of functions whose stragglers get a second run.

What    How long the tasks of a function usually take, how long a worker has run the one it is at,
        and whether it used its CPU for that. What a task waits in get is no running time.
Never   decides what follows; keeps anything of other functions.
"""

from __future__ import annotations

from zray._records import define

from .state import Books
from .types import Look, TaskClass, WorkerState

_KNOWN = 3
"""After so many tasks it is known how long one takes."""
_REMEMBERED = 32
"""Of the later ones each counts as one of so many."""
_OUTLIER = 10
"""None counts for more than so many usual ones: one that stood still for an hour says nothing."""
_IDLE_SHARE = 0.25
"""Of a CPU: who uses less leaves it idle."""


class _Usual:
    """A mean that a few stragglers do not move much."""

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
    """What the task that a worker runs has waited."""

    reported: float
    """When the worker had last reported: of a later task this says nothing."""
    since: float | None = None
    total_s: float = 0.0


@define
class _Used:
    """What a worker had used when it was looked at for the first time during a task."""

    reported: float
    at: float
    cpu_s: float
    is_idle: bool = False


class RunningTimes:
    """Of the tasks of one node."""

    def __init__(self, books: Books) -> None:
        self._books = books
        self.usual: dict[tuple[bytes, int], _Usual] = {}
        """By function; there are no others. Where there is none nothing needs to be looked at."""
        self._waits: dict[bytes, _Wait] = {}
        self._used: dict[bytes, _Used] = {}

    def declared(self, task_class: TaskClass) -> None:
        """A client has such a function."""
        self.usual[task_class.key] = _Usual()

    def client_died(self, client: bytes) -> None:
        """Nobody calls its functions any more."""
        for key in [key for key in self.usual if key[0] == client]:
            del self.usual[key]

    def worker_died(self, process: bytes) -> None:
        """Nothing runs there any more."""
        self._waits.pop(process, None)
        self._used.pop(process, None)

    # -- functions -------------------------------------------------------------------------------

    def ended(self, worker: WorkerState, task_class: TaskClass, busy_s: float, count: int) -> None:
        """A worker has run so many tasks of a function."""
        waited = self._waits.pop(worker.process, None)
        if waited is not None:
            busy_s = max(0.0, busy_s - waited.total_s)
        usual = self.usual.get(task_class.key)
        if usual is not None:
            usual.observe(busy_s / count, count)

    def usual_s(self, task_class: TaskClass) -> float | None:
        """Return how long a task of a function takes; None: too few have ended."""
        usual = self.usual.get(task_class.key)
        return None if usual is None or usual.count < _KNOWN else usual.mean_s

    # -- what runs -------------------------------------------------------------------------------

    def blocked(self, worker: WorkerState) -> None:
        """The task that a worker runs waits."""
        if worker.outstanding and worker.outstanding[0].task_class.speculates:
            wait = self._waits.get(worker.process)
            if wait is None or wait.reported != worker.reported:
                wait = self._waits[worker.process] = _Wait(worker.reported)
            wait.since = self._books.now

    def unblocked(self, worker: WorkerState) -> None:
        """It goes on."""
        wait = self._waits.get(worker.process)
        if wait is not None and wait.since is not None:
            wait.total_s += self._books.now - wait.since
            wait.since = None
            self._used.pop(worker.process, None)  # While it waited it used no CPU.

    def running_s(self, worker: WorkerState) -> float:
        """Return how long a worker has run the task that it is at."""
        now = self._books.now
        wait = self._waits.get(worker.process)
        if wait is None or wait.reported != worker.reported:
            return now - worker.reported
        waits_s = 0.0 if wait.since is None else now - wait.since
        return now - worker.reported - wait.total_s - waits_s

    def look(self, worker: WorkerState, *, again: bool) -> None:
        """Find out whether a worker of this node uses its CPU: it takes two looks."""
        used = self._used.get(worker.process)
        is_new = used is None or used.reported != worker.reported
        if worker.lender is None and (again or is_new):
            self._books.commands.append(Look(worker.process))

    def looked(self, process: bytes, cpu_s: float) -> None:
        """So much CPU time a worker has used since it began."""
        worker, now = self._books.workers.get(process), self._books.now
        if worker is None:
            return
        used = self._used.get(process)
        if used is None or used.reported != worker.reported:
            self._used[process] = _Used(worker.reported, now, cpu_s)
        else:
            used.is_idle = cpu_s - used.cpu_s < _IDLE_SHARE * (now - used.at)

    def leaves_cpu_idle(self, worker: WorkerState) -> bool:
        """Whether a worker does not use its CPU, though its task does not wait in get."""
        used = self._used.get(worker.process)
        return used is not None and used.reported == worker.reported and used.is_idle
