"""Schedules callbacks in the main loop of a shard's worker, which may be an asyncio loop."""

import asyncio
import contextvars
import itertools
import time
from collections.abc import Callable
from heapq import heappop, heappush
from threading import get_ident

from .. import current_task
from ..execution_context import ExecutionContext

Callback = Callable[[], object]
_STALE_MIN = 64


class Hub:
    """The callbacks of one shard. `loop` is None unless its class has async methods."""

    def __init__(self, context: ExecutionContext, loop: asyncio.AbstractEventLoop | None) -> None:
        self._context, self.loop, self.thread = context, loop, context.main_thread
        self.variables = contextvars.copy_context()
        """The context variables with which each callback and each turn starts."""
        self.variables.run(current_task.local.set, None)
        self.is_closed = False
        self._scheduled: set[Callback] = set()
        self._heap: list[tuple[float, int, Callback]] = []
        self._due_at: dict[Callback, float] = {}
        self._order = itertools.count()

    def variables_for_key(self) -> contextvars.Context:
        """Return the context variables of a new activation."""
        variables = self.variables.copy()
        variables.run(current_task.separate_decimal_context)
        return variables

    def soon(self, callback: Callback) -> None:
        """Call a function once, however often it is scheduled until then (any thread)."""
        if callback in self._scheduled or self.is_closed:
            return
        self._scheduled.add(callback)
        is_main = get_ident() == self._context.main_thread
        if self.loop is not None:
            schedule = self.loop.call_soon if is_main else self.loop.call_soon_threadsafe
            schedule(self._call, callback, context=self.variables.copy())
        elif is_main:
            self._context.queue.items.append(lambda: self._call(callback))
        else:
            self._context.call_soon(lambda: self._call(callback))

    def _call(self, callback: Callback) -> None:
        self._scheduled.discard(callback)
        try:
            if not self.is_closed:
                callback()
        except Exception as error:
            self.crash(error)

    def crash(self, error: BaseException) -> None:
        """Restart the shard after a fault of zray's own code, which asyncio would only log."""
        self._context.report_failure("a shard", error)
        self._context.crash(1)

    def at(self, due_at: float, callback: Callback) -> None:
        """Call a function once, at the earliest time.monotonic() that it is scheduled for."""
        if due_at < self._due_at.get(callback, float("inf")):
            self._due_at[callback] = due_at
            heappush(self._heap, entry := (due_at, next(self._order), callback))
            if self._heap[0] is entry:
                self._set_alarm()

    def cancel(self, callback: Callback) -> None:
        """Undo at()."""
        self._due_at.pop(callback, None)
        if len(self._heap) > 2 * len(self._due_at) + _STALE_MIN:
            self._prune()

    def _prune(self) -> None:
        self._heap[:] = sorted(each for each in self._heap if self._due_at.get(each[2]) == each[0])

    def _set_alarm(self) -> None:
        runtime = self._context.runtime
        with runtime.lock:
            runtime.timers.set_alarm(self._on_alarm, self._heap[0][0])

    def _on_alarm(self) -> None:
        self.soon(self._run_due)

    def _run_due(self) -> None:
        heap, now = self._heap, time.monotonic()
        while heap and heap[0][0] <= now:
            due_at, _order, callback = heappop(heap)
            if self._due_at.get(callback) == due_at:
                del self._due_at[callback]
                self.soon(callback)
        if len(heap) > 2 * len(self._due_at):
            self._prune()
        if heap:
            self._set_alarm()
