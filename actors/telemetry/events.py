"""Records the runs that the node does not see: leased tasks and actor calls.

Events are sent with their totals by function and their errors: half a second after the first one,
when the node requests them, and when the worker exits. Recording never blocks a run. Events that do
not fit are dropped, but still counted, so the totals are exact. An idle worker sets no timer.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs, messages
from zray.protocol.events import OTHER
from zray.protocol.ids import object_id
from zray.protocol.limits import (
    EVENTS_BATCH_MAX,
    EVENTS_DELAY_S,
    EVENTS_UNSENT_MAX,
    FUNCTIONS_COUNTED_MAX,
    USAGE_ROWS_MAX,
)
from zray.protocol.packing import packb
from zray.protocol.rows import ErrorRow, TaskStats, Usage

from .resource_usage import UsageMonitor
from .task_stats import ErrorStats, Run, Totals, short_name, totals_by_function

TASK = "task_executed"
CALL = "call_executed"

_LONG_S = 0.001
"""Runs at least this long are still recorded after the space for short ones is used up."""

Row = tuple[str, str, bytes, int, float, float, int, int]
"""(kind, name, client, first number, start, end, count, number of failures)."""


class EventBuffer:
    """The unsent events. Any thread may call record(), but only one at a time take().

    It needs no lock, because appending is atomic and only take() removes rows.

    Args:
        rows_max: the capacity, of which a quarter is reserved for long runs.
        remind: called by the recording thread for the first run after a take().
    """

    def __init__(self, rows_max: int, remind: Callable[[], None]) -> None:
        self._rows: list[Row] = []
        self._rows_max = rows_max
        self._short_rows_max = rows_max * 3 // 4
        self._remind = remind
        self._reminded = False
        self._dropped = 0
        self._missed: dict[tuple[str, str], Totals] = {}
        """The cumulative totals of the runs that got no row. Any thread adds to them."""
        self._reported: dict[tuple[str, str], Totals] = {}
        """The part of those totals that missed() has already returned."""

    def record(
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
        """Record a run of user code.

        Args:
            kind: TASK or CALL.
            number: the number of the first of `count` tasks or calls.
            began: the start in time.monotonic().
            ended: the end in time.monotonic().
            failed: the number of them that raised.
        """
        rows = self._rows
        if len(rows) < self._short_rows_max or self._accepts_long(ended - began):
            rows.append((kind, name, client, number, began, ended, count, failed))
        else:
            self._dropped += count
            self._count_missed(kind, name, count, failed, ended - began)
        # After the append, because take() clears the flag before it reads the rows.
        if not self._reminded:
            self._reminded = True
            self._remind()

    def _accepts_long(self, duration_s: float) -> bool:
        return duration_s >= _LONG_S and len(self._rows) < self._rows_max

    def _count_missed(self, kind: str, name: str, count: int, failed: int, busy_s: float) -> None:
        totals = self._missed.get((kind, name))
        if totals is None:
            if len(self._missed) >= FUNCTIONS_COUNTED_MAX:
                knobs.reached("FUNCTIONS_COUNTED_MAX")
                name = OTHER
            totals = self._missed.setdefault((kind, name), Totals())
        totals.ran += count
        totals.failed += failed
        totals.busy_s += busy_s

    def missed(self) -> list[Run]:
        """Return the totals of the runs that got no row since the last call."""
        runs: list[Run] = []
        for (kind, name), totals in list(self._missed.items()):
            now = Totals(totals.ran, totals.failed, totals.busy_s)
            reported = self._reported.get((kind, name), Totals())
            if now.ran > reported.ran:
                self._reported[kind, name] = now
                ran, failed = now.ran - reported.ran, now.failed - reported.failed
                runs.append((name, kind == CALL, ran, failed, now.busy_s - reported.busy_s))
        return runs

    def take(self) -> tuple[list[Row], int]:
        """Remove and return the rows, and the number of runs that were dropped."""
        self._reminded = False
        count = len(self._rows)
        rows = self._rows[:count]
        del self._rows[:count]
        dropped, self._dropped = self._dropped, 0
        return rows, dropped


class CoalescedSpan:
    """Coalesces consecutive quick calls of one method in one thread into a single event.

    Two clock readings and a row for each call would be a tenth of the cost of a queued call. The
    executor begins a span when `name` changes and increments `count` for each call. It closes the
    span after 0.3 ms, when the queue is empty, or when a call raises.

    Args:
        record: receives the row; see EventBuffer.record().
    """

    __slots__ = ("_client", "_number", "_record", "began", "count", "name")

    def __init__(self, record: Callable[..., None]) -> None:
        self._record = record
        self._client = b""
        self._number = 0
        self.name = ""
        """The method's name, or "" if no span is open."""
        self.began = 0.0
        self.count = 0

    def begin(self, name: str, client: bytes, number: int, now: float) -> None:
        """Close any open span and begin one for another method. The caller counts the call."""
        if self.count:
            self.close(now)
        self.name, self._client, self._number, self.began = name, client, number, now

    def close(self, now: float, *, failed: bool = False) -> None:
        """Record the open span, if any. `failed` means that its last call raised."""
        if self.count:
            client, number, count, self.count = self._client, self._number, self.count, 0
            self._record(CALL, self.name, client, number, self.began, now, count, int(failed))
        self.name = ""


class EventReporter:
    """Buffers the events of one worker and sends them to the node."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._worker = runtime.connection.process.hex()
        self._pid = os.getpid()
        self._sending = threading.Lock()
        self.buffer = EventBuffer(EVENTS_UNSENT_MAX, self._schedule_report)
        self.record = self.buffer.record
        self.errors = ErrorStats()
        self.usage: UsageMonitor | None = None
        """Set only in a worker. An embedding program's usage is not measured."""
        self._used: list[tuple[str, bool, Usage]] = []
        self._shed = 0
        """The calls that were shed since the last report. The runtime's lock guards it."""
        self.span = CoalescedSpan(self.record)
        """The main thread's span."""

    def _schedule_report(self) -> None:
        self._runtime.timers.report_in(EVENTS_DELAY_S)

    def record_error(self, error: BaseException, where: str) -> None:
        """Record an exception from user code (any thread)."""
        if self.errors.record(error, where):
            self._schedule_report()
        if self.errors.has_new_kind:  # It leaves with the reply, which may cause a kill.
            runtime, (rows, left_out) = self._runtime, self.errors.take()
            with runtime.lock:
                for message in _error_messages(rows, left_out):
                    runtime.session.outbox.call(message)

    def record_shed(self) -> None:
        """Count a call that an overloaded actor has skipped (any thread)."""
        with self._runtime.lock:
            self._shed = count = self._shed + 1
        if count == 1:
            self._schedule_report()

    def record_usage(self, name: str, is_class: bool, used: Usage) -> None:
        """Queue the resource usage of a function or class for the next report."""
        self._used.append((short_name(name), is_class, used))
        if len(self._used) == USAGE_ROWS_MAX:
            self._schedule_report()

    def send(self, request_id: int | None = None) -> None:
        """Send the buffered events (any thread).

        Args:
            request_id: the id of an EVENTS_REQUEST, which is answered even if there are no events.
        """
        with self._sending:
            for _part in self.send_in_parts(request_id):
                continue

    def send_in_parts(self, request_id: int | None = None) -> Iterator[None]:
        """Do as send() does, but yield between messages."""
        self._runtime.send_reports()
        rows, dropped = self.buffer.take()
        # Use one offset for all rows, because the wall clock may be adjusted meanwhile.
        offset = time.time() - time.monotonic()
        notify = self._runtime.sender.notify
        if dropped:
            knobs.reached("EVENTS_UNSENT_MAX")
        if len(rows) > EVENTS_BATCH_MAX:
            knobs.reached("EVENTS_BATCH_MAX")
        for at in range(0, len(rows), EVENTS_BATCH_MAX):
            # Pack in parts, so that user code does not wait for the GIL for long.
            part = rows[at : at + EVENTS_BATCH_MAX]
            notify(
                messages.Events(
                    self._pack(part, offset),
                    TaskStats(functions=totals_by_function(map(_run_of, part))),
                    None,
                )
            )
            yield
        if self.usage is not None and rows:
            self.usage.calls_finished(
                (name, ended - began)
                for kind, name, _client, _number, began, ended, _count, _failed in rows
                if kind == CALL
            )
        used, self._used = self._used, []
        for at in range(0, len(used), USAGE_ROWS_MAX):
            if at:
                knobs.reached("USAGE_ROWS_MAX")
            notify(messages.Events(b"", TaskStats(usage=used[at : at + USAGE_ROWS_MAX])))
        for message in _error_messages(*self.errors.take()):
            notify(message)
        if self._shed:
            with self._runtime.lock:
                shed, self._shed = self._shed, 0
            notify(messages.Events(b"", TaskStats(calls_shed=shed)))
        if dropped or request_id is not None:
            missed = totals_by_function(self.buffer.missed())
            notify(messages.Events(b"", TaskStats(dropped, missed), request_id))

    def _pack(self, rows: list[Row], offset: float) -> bytes:
        worker, pid = self._worker, self._pid
        packed = packb(
            [
                (
                    kind,
                    ended + offset,
                    object_id(client, number),
                    short_name(name),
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


def _run_of(row: Row) -> Run:
    kind, name, _client, _number, began, ended, count, failed = row
    return name, kind == CALL, count, failed, ended - began


def _error_messages(rows: list[ErrorRow], left_out: int) -> Iterator[messages.Events]:
    if rows:
        yield messages.Events(b"", TaskStats(errors=rows))
    if left_out:
        yield messages.Events(b"", TaskStats(0, [], [], left_out))
