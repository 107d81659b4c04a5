"""Totals by function, and the errors of user code grouped by kind, for reports to the node.

A successful run costs nothing here, because totals are computed when events are sent. An error is
recorded whether or not its caller retrieves it.
"""

import time
from collections.abc import Iterable
from threading import Lock
from types import TracebackType

from msgspec import Struct

from zray.errors import TaskCancelledError, TaskError
from zray.protocol import knobs
from zray.protocol.events import OTHER
from zray.protocol.limits import (
    ERROR_KINDS_MAX,
    ERROR_MESSAGE_CHARACTERS_MAX,
    ERROR_TRACEBACK_BYTES_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
)
from zray.protocol.rows import ErrorRow, FunctionRow
from zray.protocol.sizes import truncated

Run = tuple[str, bool, int, int, float]
"""(name, whether it is an actor call, number of runs, number of failures, seconds)."""
_ELLIPSIS = "…".encode()


class _ErrorGroup(Struct):
    """Errors of one type that one function raised at the same source line."""

    message: str
    traceback: str
    count: int
    first_time: float


class Totals(Struct):
    """Cumulative counters for the runs of one function."""

    ran: int = 0
    failed: int = 0
    busy_s: float = 0.0


class ErrorStats:
    """The errors of one worker since its last report. Any thread may call record()."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._errors: dict[tuple[str, str, str], _ErrorGroup] = {}
        self._left_out = 0
        self._seen: set[tuple[str, str, str]] = set()
        self.has_new_kind = False
        """An error since take() is this worker's first of its kind."""

    def record(self, error: BaseException, where: str) -> bool:
        """Record an exception from user code; return whether it is the first since take().

        Args:
            where: the name of the function or method.
        """
        if isinstance(error, TaskCancelledError):
            return False  # A cancellation is intentional.
        kind = _kind(error)
        group_key = (where, kind, _source_line(error.__traceback__))
        with self._lock:
            if group_key in self._errors or len(self._errors) >= ERROR_KINDS_MAX:
                return self._add(group_key, ("", ""))
        # Format outside of the lock, because that runs the exception's own code, and before the row
        # exists, so that it cannot be sent without its traceback.
        report = TaskError.from_exception(error, function_name=where, pid=0, node_id="")
        text = report.traceback_text.encode(errors="replace")
        if len(text) > ERROR_TRACEBACK_BYTES_MAX:
            knobs.reached("ERROR_TRACEBACK_BYTES_MAX")
            text = _ELLIPSIS + text[len(_ELLIPSIS) - ERROR_TRACEBACK_BYTES_MAX :]
        details = (_message(report.summary, kind), text.decode(errors="ignore"))
        with self._lock:
            return self._add(group_key, details)

    def _add(self, group_key: tuple[str, str, str], details: tuple[str, str]) -> bool:
        is_first = not self._errors and not self._left_out
        row = self._errors.get(group_key)
        if row is not None:
            row.count += 1
        elif len(self._errors) >= ERROR_KINDS_MAX:
            knobs.reached("ERROR_KINDS_MAX")
            self._left_out += 1
        else:
            self._errors[group_key] = _ErrorGroup(*details, 1, time.time())
            if group_key not in self._seen and len(self._seen) < ERROR_KINDS_MAX:
                self._seen.add(group_key)
                self.has_new_kind = True
        return is_first

    def take(self) -> tuple[list[ErrorRow], int]:
        """Remove and return a row for each kind of error, and the number of errors left out."""
        with self._lock:
            errors, self._errors = self._errors, {}
            left_out, self._left_out = self._left_out, 0
            self.has_new_kind = False
        rows = [
            (*group_key, row.message, row.traceback, row.count, row.first_time)
            for group_key, row in errors.items()
        ]
        return rows, left_out


def totals_by_function(runs: Iterable[Run]) -> list[FunctionRow]:
    """Return [name, is an actor call, runs, failures, seconds] for each function."""
    totals: dict[tuple[str, bool], Totals] = {}
    for name, is_call, ran, failed, busy_s in runs:
        row = totals.get((name, is_call))
        if row is None:
            if len(totals) >= FUNCTIONS_COUNTED_MAX:
                knobs.reached("FUNCTIONS_COUNTED_MAX")
                name = OTHER
            row = totals.setdefault((name, is_call), Totals())
        row.ran += ran
        row.failed += failed
        row.busy_s += busy_s
    return [
        (short_name(name), is_call, row.ran, row.failed, row.busy_s)
        for (name, is_call), row in totals.items()
    ]


def short_name(name: str, *, keeps_end: bool = False) -> str:
    """Return a name as events and statistics have it."""
    if len(name) <= FUNCTION_NAME_CHARACTERS_MAX:  # Every event passes here.
        return name
    return truncated(
        name,
        FUNCTION_NAME_CHARACTERS_MAX,
        lambda: knobs.reached("FUNCTION_NAME_CHARACTERS_MAX"),
        keeps_end=keeps_end,
    )


def _kind(error: BaseException) -> str:
    """Return the class name of an error, or that of its cause if it came from another task."""
    if isinstance(error, TaskError):
        report = vars(error).get("task_error", error)
        error = report.cause or error
    return short_name(type(error).__name__)


def _message(summary: str, kind: str) -> str:
    """Return the summary line of an error without its class name."""
    text = _packable(summary.removeprefix(kind).removeprefix(": "))
    return truncated(
        text, ERROR_MESSAGE_CHARACTERS_MAX, lambda: knobs.reached("ERROR_MESSAGE_CHARACTERS_MAX")
    )


def _packable(text: str) -> str:
    """Return text that can be packed. File names may contain bytes that are not UTF-8."""
    return text.encode(errors="replace").decode()


def _source_line(traceback: TracebackType | None) -> str:
    """Return the file and line that raised. Errors are grouped by this and not by message."""
    if traceback is None:
        return ""
    while traceback.tb_next is not None:
        traceback = traceback.tb_next
    name = traceback.tb_frame.f_code.co_filename
    return f"{_packable(short_name(name, keeps_end=True))}:{traceback.tb_lineno}"
