"""What a worker ran and what was raised in it, summed up by function until its node is told.

What    Tally counts the runs that the node does not see, those without an event too, and keeps
        what user code has raised, whoever asks for the outcome: alike errors are one row.
Never   costs a run anything: it counts when events leave, and looks at errors alone.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from threading import Lock
from types import TracebackType
from typing import Any

from zray._records import define
from zray.errors import TaskCancelledError, TaskError
from zray.protocol.events import OTHER
from zray.protocol.limits import (
    ERROR_KINDS_MAX,
    ERROR_MESSAGE_CHARACTERS_MAX,
    ERROR_TRACEBACK_BYTES_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
)

Run = tuple[str, bool, int, int, float]
"""(name, whether it is a call of an actor, how many ran, how many of these raised, seconds)."""


@define
class _ErrorGroup:
    """Errors of one type that one function raised at the same source line."""

    message: str
    traceback: str
    count: int
    first_time: float


@define
class Totals:
    """Cumulative counters for the runs of one function."""

    ran: int = 0
    failed: int = 0
    busy_s: float = 0.0


class Tally:
    """The sums of one worker since its node was told last. Any thread calls raised()."""

    def __init__(self) -> None:
        self._noting = Lock()
        self._errors: dict[tuple[str, str, str], _ErrorGroup] = {}
        self._left_out = 0

    def raised(self, error: BaseException, where: str) -> bool:
        """Note what user code has raised; returns whether it is the first since take().

        Args:
            error: with its traceback.
            where: the function or method.
        """
        if isinstance(error, TaskCancelledError):
            return False  # Somebody wanted it so.
        kind = _kind(error)
        alike = (where, kind, _place(error.__traceback__))
        with self._noting:
            if alike in self._errors or len(self._errors) >= ERROR_KINDS_MAX:
                return self._note(alike, ("", ""))
        # Outside of the lock: the exception's own code says what it is. And before there is a row:
        # one without its traceback could leave.
        report = TaskError.from_exception(error, function_name=where, pid=0, node_id="")
        text = report.traceback_text.encode(errors="replace")[-ERROR_TRACEBACK_BYTES_MAX:]
        told = (_message(report.summary, kind), text.decode(errors="ignore"))
        with self._noting:
            return self._note(alike, told)

    def _note(self, alike: tuple[str, str, str], told: tuple[str, str]) -> bool:
        is_first = not self._errors and not self._left_out
        row = self._errors.get(alike)
        if row is not None:
            row.count += 1
        elif len(self._errors) >= ERROR_KINDS_MAX:
            self._left_out += 1
        else:
            self._errors[alike] = _ErrorGroup(*told, 1, time.time())
        return is_first

    def take(self) -> tuple[list[list[Any]], int]:
        """Return a row for each kind of error, and how many errors are in none; forget them."""
        with self._noting:
            errors, self._errors = self._errors, {}
            left_out, self._left_out = self._left_out, 0
        rows = [
            [*alike, row.message, row.traceback, row.count, row.first_time]
            for alike, row in errors.items()
        ]
        return rows, left_out


def summed(runs: Iterable[Run]) -> list[list[Any]]:
    """Return [name, whether calls of actors, ran, failed, seconds] for each function."""
    sums: dict[tuple[str, bool], Totals] = {}
    for name, is_call, ran, failed, busy_s in runs:
        row = sums.get((name, is_call))
        if row is None:
            if len(sums) >= FUNCTIONS_COUNTED_MAX:
                name = OTHER
            row = sums.setdefault((name, is_call), Totals())
        row.ran += ran
        row.failed += failed
        row.busy_s += busy_s
    return [
        [name[:FUNCTION_NAME_CHARACTERS_MAX], is_call, row.ran, row.failed, row.busy_s]
        for (name, is_call), row in sums.items()
    ]


def _kind(error: BaseException) -> str:
    """Return the class of an error: of one that came from another task, that of its cause."""
    if isinstance(error, TaskError):
        report = vars(error).get("task_error", error)
        error = report.cause or error
    return type(error).__name__[:FUNCTION_NAME_CHARACTERS_MAX]


def _message(summary: str, kind: str) -> str:
    """Return the first line of what an error says, without its class."""
    text = summary.removeprefix(kind).removeprefix(": ")[:ERROR_MESSAGE_CHARACTERS_MAX]
    return _packable(text)


def _packable(text: str) -> str:
    """Return a text that a message takes: names of files may have bytes that are no UTF-8."""
    return text.encode(errors="replace").decode()


def _place(traceback: TracebackType | None) -> str:
    """Return the file and line that raised: what differs in their messages alone is alike."""
    if traceback is None:
        return ""
    while traceback.tb_next is not None:
        traceback = traceback.tb_next
    name = traceback.tb_frame.f_code.co_filename
    return f"{_packable(name[-FUNCTION_NAME_CHARACTERS_MAX:])}:{traceback.tb_lineno}"
