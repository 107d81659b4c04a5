"""What ran on this node and what went wrong there, summed up since it began.

What    Functions has a row for each function: how many ran, how many of these raised, and how long
        all took; rows only grow. Failures has one for each kind of error that user code has raised,
        and for each kind of death of a worker or actor.
Never   keeps more than its bounds, or counts task by task: it is told of batches.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

from zray._records import define
from zray.protocol.events import OTHER
from zray.protocol.limits import (
    ERRORS_KEPT_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
)

RAISED, WORKER_DIED, ACTOR_DIED = "RAISED", "WORKER_DIED", "ACTOR_DIED"


@define
class Sums:
    """Of one function."""

    ran: int = 0
    failed: int = 0
    busy_s: float = 0.0


class Functions:
    """The sums of a node by (name, whether it is a method of an actor)."""

    def __init__(self) -> None:
        self.by_name: dict[tuple[str, bool], Sums] = {}

    def ran(self, name: str, is_method: bool, *, ran: int, failed: int, busy_s: float) -> None:
        """So many runs have ended, and took so long together."""
        sums = self.by_name.get((name, is_method))
        if sums is None:
            name = name[:FUNCTION_NAME_CHARACTERS_MAX]
            if len(self.by_name) >= FUNCTIONS_COUNTED_MAX:
                name = OTHER
            sums = self.by_name.setdefault((name, is_method), Sums())
        sums.ran += ran
        sums.failed += failed
        sums.busy_s += busy_s

    def summed(self, rows: Iterable[list[Any]]) -> None:
        """Add what a worker has summed up: is_tally() says how."""
        for name, is_method, ran, failed, busy_s in rows:
            self.ran(name, is_method, ran=ran, failed=failed, busy_s=busy_s)


@define
class Failure:
    """One kind of error or death.

    Args:
        kind: RAISED, WORKER_DIED or ACTOR_DIED.
        function: the function, method or class.
        type: of the error.
        place: file and line that raised.
        message: of the last one.
        traceback: of the last one, where it has any.
        count: how often.
        first_at: seconds since 1970.
        last_at: the same.
        worker: where the last one was.
        pid: of that.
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
    """What went wrong on a node, the latest kinds last."""

    def __init__(self) -> None:
        self.by_kind: OrderedDict[tuple[str, str, str, str], Failure] = OrderedDict()
        self.left_out = 0
        """Errors that are in no row."""

    def add(self, new: Failure) -> None:
        """It has happened (again)."""
        alike = (new.kind, new.function, new.type, new.place)
        known = self.by_kind.pop(alike, None)
        if known is not None:
            new.count += known.count
            new.first_at = known.first_at
        self.by_kind[alike] = new
        if len(self.by_kind) > ERRORS_KEPT_MAX:
            _alike, oldest = self.by_kind.popitem(last=False)
            self.left_out += oldest.count

    def raised(self, worker: bytes, pid: int, rows: Iterable[list[Any]], now: float) -> None:
        """Add what a worker's user code has raised: is_tally() says how."""
        for function, kind, place, message, traceback, count, at in rows:
            its = (function, kind, place, message, traceback, count)
            self.add(Failure(RAISED, *its, min(at, now), now, worker, pid))

    def died(
        self, kind: str, function: str, reason: str, *, worker: bytes, pid: int, now: float
    ) -> None:
        """A worker or actor has died, and nobody had wanted it so."""
        error = "WorkerCrashedError" if kind == WORKER_DIED else "ActorDiedError"
        self.add(Failure(kind, function, error, "", reason, "", 1, now, now, worker, pid))
