"""What this worker ran that the node did not see: leased tasks and calls of actors.

What    EventBuffer keeps a row for each run. Stretch makes one row of quick calls that follow each
        other, and takes no time for each of them. Events packs the rows and sends them as EVENTS,
        with their sums by function and what was raised: half a second after the first of them,
        when the node asks, and at the worker's end.
Never   lets a run wait: what does not fit is dropped and counted. Nothing wakes where nothing ran.
Spec    docs/explanation/architecture.md, "The GCS and lineage"; brokers/telemetry/events.py, its
        ring.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgpack

from zray.client.core_worker import Runtime
from zray.protocol import messages
from zray.protocol.events import OTHER
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_BATCH_MAX,
    EVENTS_LINGER_S,
    EVENTS_UNSENT_MAX,
    FUNCTION_NAME_CHARACTERS_MAX,
    FUNCTIONS_COUNTED_MAX,
    USES_TOLD_MAX,
)

from .resource_usage import Usage
from .task_stats import Run, Tally, Totals, summed

TASK = "task_executed"
CALL = "call_executed"

_LONG_S = 0.001
"""Runs of this length are kept when the room for shorter ones has gone."""

_ERRORS_TOGETHER = 32
"""Kinds of errors in one message."""

Row = tuple[str, str, bytes, int, float, float, int, int]
"""(kind, name, client, number of the first, began, ended, count, how many of them raised)."""


class EventBuffer:
    """Rows that wait to be sent. Any thread calls ran(), one at a time take().

    There is no lock: a row is added in one step, and only take() removes any.

    Args:
        rows_max: rows kept between two take(), a quarter of them for long runs; what runs beyond
            them is counted.
        remind: called (by the running thread) with the first run after a take().
    """

    def __init__(self, rows_max: int, remind: Callable[[], None]) -> None:
        self._rows: list[Row] = []
        self._rows_max = rows_max
        self._crowded = rows_max * 3 // 4
        self._remind = remind
        self._reminded = False
        self._dropped = 0
        self._missed: dict[tuple[str, str], Totals] = {}
        """Runs without a row, as sums that only grow: any thread adds to them."""
        self._told: dict[tuple[str, str], Totals] = {}
        """What of these missed() has returned."""

    def ran(
        self,
        kind: str,
        name: str,
        client: bytes,
        number: int,
        began: float,
        ended: float,
        count: int = 1,
        failed: int = 0,
    ) -> None:
        """Note that user code has run.

        Args:
            kind: TASK or CALL.
            name: of the function or method.
            client: whose task or call it was.
            number: that of the task or call, the first of ``count``.
            began: seconds of time.monotonic().
            ended: the same.
            count: how many tasks or calls ran.
            failed: how many of them raised.
        """
        rows = self._rows
        if len(rows) < self._crowded or self._has_room(ended - began):
            rows.append((kind, name, client, number, began, ended, count, failed))
        else:
            self._dropped += count
            self._miss(kind, name, count, failed, ended - began)
        # Behind the append: take() clears it before it looks at the rows.
        if not self._reminded:
            self._reminded = True
            self._remind()

    def _has_room(self, duration_s: float) -> bool:
        return duration_s >= _LONG_S and len(self._rows) < self._rows_max

    def _miss(self, kind: str, name: str, count: int, failed: int, busy_s: float) -> None:
        sums = self._missed.get((kind, name))
        if sums is None:
            if len(self._missed) >= FUNCTIONS_COUNTED_MAX:
                name = OTHER
            sums = self._missed.setdefault((kind, name), Totals())
        sums.ran += count
        sums.failed += failed
        sums.busy_s += busy_s

    def missed(self) -> list[Run]:
        """Return the sums of the runs that have had no row since it was asked last."""
        found: list[Run] = []
        for (kind, name), sums in list(self._missed.items()):
            now = Totals(sums.ran, sums.failed, sums.busy_s)
            told = self._told.get((kind, name), Totals())
            if now.ran > told.ran:
                self._told[kind, name] = now
                ran, failed = now.ran - told.ran, now.failed - told.failed
                found.append((name, kind == CALL, ran, failed, now.busy_s - told.busy_s))
        return found

    def take(self) -> tuple[list[Row], int]:
        """Return the rows and how many runs are in none, and forget them."""
        self._reminded = False
        count = len(self._rows)
        rows = self._rows[:count]
        del self._rows[:count]
        dropped, self._dropped = self._dropped, 0
        return rows, dropped


class Stretch:
    """Quick calls of one method that one thread runs one after the other: one row for all.

    Two looks at the clock and a row for each call would be a tenth of the cost of calls that
    wait in a queue. Whoever runs them begins a stretch where ``name`` is another one, counts its
    calls in ``count``, and closes it when it is 0.3 ms old, when nothing is left to run, or when
    a call has raised.

    Args:
        ran: where the row goes: EventBuffer.ran.
    """

    __slots__ = ("_client", "_number", "_ran", "began", "count", "name")

    def __init__(self, ran: Callable[..., None]) -> None:
        self._ran = ran
        self._client = b""
        self._number = 0
        self.name = ""
        """The method's; empty: there is no stretch."""
        self.began = 0.0
        self.count = 0

    def begin(self, name: str, client: bytes, number: int, now: float) -> None:
        """A call of another method than the last one begins (the caller counts it)."""
        if self.count:
            self.close(now)
        self.name, self._client, self._number, self.began = name, client, number, now

    def close(self, now: float, *, failed: bool = False) -> None:
        """No call of it runs any more; the last one may have raised."""
        if self.count:
            client, number, count, self.count = self._client, self._number, self.count, 0
            self._ran(CALL, self.name, client, number, self.began, now, count, int(failed))
        self.name = ""


class Events:
    """The events of one worker: a buffer, and its way to the node."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._worker = runtime.connection.process.hex()
        self._pid = os.getpid()
        self._sending = threading.Lock()
        self.buffer = EventBuffer(EVENTS_UNSENT_MAX, self._first)
        self.ran = self.buffer.ran
        self.tally = Tally()
        self.usage: Usage | None = None
        """Set in a worker: what a program that serves actors uses is its own affair."""
        self._used: list[list[Any]] = []
        self.stretch = Stretch(self.ran)
        """That of the main thread."""

    def _first(self) -> None:
        self._runtime.timers.report_in(EVENTS_LINGER_S)

    def raised(self, error: BaseException, where: str) -> None:
        """User code has raised this in a function or method (any thread)."""
        if self.tally.raised(error, where):
            self._first()

    def used(self, name: str, is_class: bool, used: list[int]) -> None:
        """A function or class has used this: it goes with the next events."""
        if len(self._used) < USES_TOLD_MAX:
            self._used.append([name[:FUNCTION_NAME_CHARACTERS_MAX], is_class, *used])

    def send(self, question: int | None = None) -> None:
        """Send what has gathered (any thread).

        Args:
            question: of an EVENTS_WANTED: answered even where there is nothing to send.
        """
        with self._sending:
            for _part in self.send_in_parts(question):
                continue

    def send_in_parts(self, question: int | None = None) -> Iterator[None]:
        """Do the same, and let the caller do something else between two messages."""
        self._runtime.send_reports()
        rows, dropped = self.buffer.take()
        # One offset for all of them: the wall clock may be set while they wait.
        offset = time.time() - time.monotonic()
        call = self._runtime.sender.notify
        for at in range(0, len(rows), EVENTS_BATCH_MAX):
            # In parts: the thread that runs user code must not wait for the packing of all.
            part = rows[at : at + EVENTS_BATCH_MAX]
            call(
                messages.EVENTS, self._pack(part, offset), _tally(0, summed(map(_run, part))), None
            )
            yield
        if self.usage is not None and rows:
            self.usage.called(
                (name, ended - began)
                for kind, name, _client, _number, began, ended, _count, _failed in rows
                if kind == CALL
            )
        if self._used:
            used, self._used = self._used, []
            call(messages.EVENTS, b"", [*_tally(0, []), used], None)
        errors, left_out = self.tally.take()
        for at in range(0, len(errors), _ERRORS_TOGETHER):
            part_of_errors = errors[at : at + _ERRORS_TOGETHER]
            call(messages.EVENTS, b"", _tally(0, [], part_of_errors), None)
        if dropped or left_out or question is not None:
            missed = summed(self.buffer.missed())
            call(messages.EVENTS, b"", _tally(dropped, missed, [], left_out), question)

    def _pack(self, rows: list[Row], offset: float) -> bytes:
        worker, pid = self._worker, self._pid
        packed: bytes = msgpack.packb(
            [
                (
                    kind,
                    ended + offset,
                    object_id(client, number),
                    name[:FUNCTION_NAME_CHARACTERS_MAX],
                    worker,
                    began + offset,
                    ended - began,
                    failed > 0,
                    count,
                    pid,
                )
                for kind, name, client, number, began, ended, count, failed in rows
            ]
        )
        return packed


def _run(row: Row) -> Run:
    kind, name, _client, _number, began, ended, count, failed = row
    return name, kind == CALL, count, failed, ended - began


def _tally(
    dropped: int, functions: list[Any], errors: list[Any] | None = None, left_out: int = 0
) -> list[Any]:
    """Return the field of EVENTS that is_tally() describes."""
    return [dropped, functions, errors or [], left_out]
