"""Cumulative statistics of a node: runs per function, and errors and deaths grouped by kind.

Workers report sums for whole batches, so the node does no work per task. Both tables are bounded.
"""

from collections import OrderedDict
from collections.abc import Iterable

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.events import OTHER
from zray.protocol.limits import (
    ERRORS_KEPT_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
)
from zray.protocol.rows import ErrorRow, FunctionRow

RAISED, WORKER_DIED, ACTOR_DIED = "RAISED", "WORKER_DIED", "ACTOR_DIED"
UNHANDLED, CALLS_LOST = "UNHANDLED", "CALLS_LOST"


class FunctionTotals(Struct):
    """The number of runs and failures of one function, and their total time."""

    ran: int = 0
    failed: int = 0
    busy_s: float = 0.0


class FunctionStats:
    """The totals of each function, by (name, whether it is an actor method)."""

    def __init__(self) -> None:
        self.by_name: dict[tuple[str, bool], FunctionTotals] = {}
        self.calls_shed = 0
        """The calls that overloaded actors have skipped."""

    def add(self, name: str, is_method: bool, *, ran: int, failed: int, busy_s: float) -> None:
        """Add finished runs and their total time."""
        totals = self.by_name.get((name, is_method))
        if totals is None:
            name = name[:FUNCTION_NAME_CHARACTERS_MAX]
            if len(self.by_name) >= FUNCTIONS_COUNTED_MAX:
                knobs.reached("FUNCTIONS_COUNTED_MAX")
                name = OTHER
            totals = self.by_name.setdefault((name, is_method), FunctionTotals())
        totals.ran += ran
        totals.failed += failed
        totals.busy_s += busy_s

    def add_rows(self, rows: Iterable[FunctionRow]) -> None:
        """Add the totals that a worker has reported."""
        for name, is_method, ran, failed, busy_s in rows:
            self.add(name, is_method, ran=ran, failed=failed, busy_s=busy_s)


class Failure(Struct):
    """One kind of error or death.

    Args:
        kind: RAISED, WORKER_DIED, ACTOR_DIED, UNHANDLED or CALLS_LOST.
        function: the function, method or class.
        type: the name of the exception's type.
        place: the file and line that raised.
        message: the message of the last occurrence.
        traceback: the traceback of the last occurrence, if it has one.
        count: the number of occurrences.
        first_at: the Unix time of the first occurrence.
        last_at: the Unix time of the last occurrence.
        worker: the worker of the last occurrence.
        pid: the pid of that worker.
    """

    kind: str
    function: str
    type: str
    place: str
    message: str
    traceback: str
    count: int
    first_at: float
    last_at: float
    worker: bytes
    pid: int


class Failures:
    """The errors and deaths on a node by kind, the most recent kind last."""

    def __init__(self) -> None:
        self.by_kind: OrderedDict[tuple[str, str, str, str], Failure] = OrderedDict()
        self.dropped = 0
        """The number of errors that no row accounts for."""

    def add(self, new: Failure) -> None:
        """Merge occurrences into their kind's row. Beyond the limit, evict the oldest row."""
        key = (new.kind, new.function, new.type, new.place)
        existing = self.by_kind.pop(key, None)
        if existing is not None:
            new.count += existing.count
            new.first_at = existing.first_at
        self.by_kind[key] = new
        if len(self.by_kind) > ERRORS_KEPT_MAX:
            knobs.reached("ERRORS_KEPT_MAX")
            _key, oldest = self.by_kind.popitem(last=False)
            self.dropped += oldest.count

    def add_errors(
        self, worker: bytes, pid: int, rows: Iterable[ErrorRow], now: float, *, kind: str = RAISED
    ) -> None:
        """Add the errors that a process has reported."""
        for function, error, place, message, traceback, count, first_at in rows:
            fields = (function, error, place, message, traceback, count)
            self.add(Failure(kind, *fields, min(first_at, now), now, worker, pid))

    def add_loss(self, function: str, text: str, count: int, *, sender: bytes, now: float) -> None:
        """Record calls that may not have run, and whose sender has exited."""
        function = function[:FUNCTION_NAME_CHARACTERS_MAX]
        self.add(Failure(CALLS_LOST, function, "", "", text, "", count, now, now, sender, 0))

    def add_death(
        self, kind: str, function: str, reason: str, *, worker: bytes, pid: int, now: float
    ) -> None:
        """Record the unexpected death of a worker or an actor."""
        error = "WorkerCrashedError" if kind == WORKER_DIED else "ActorDiedError"
        self.add(Failure(kind, function, error, "", reason, "", 1, now, now, worker, pid))
