"""The queue of callbacks that Embedded.process() runs."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

_log = logging.getLogger("zray")


class Callbacks:
    """A thread-safe callback queue, like that of an asyncio loop.

    A callback that raises is logged, and the others still run.

    Args:
        wake: called from any thread when a callback is queued.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._waiting: deque[tuple[Context, Callable[..., object], tuple[Any, ...]]] = deque()
        self._conditions: list[tuple[Callable[[], bool], Callable[[], object]]] = []
        self._is_closed = False
        self.loop: asyncio.AbstractEventLoop | None = None
        """The asyncio loop that calls process(), if any."""
        self.running: str | None = None
        """The name of the running callback."""
        self.after_read: Callable[[], object] | None = None
        """A hook that runs in each iteration right after reading, before any other callback. It
        lets a proxy forward results with the lowest latency."""

    def __len__(self) -> int:
        return len(self._waiting)

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> None:
        """Queue callback(*args) for process() (any thread)."""
        self._waiting.append((context or copy_context(), callback, args))
        if self._is_closed:
            self.run_queued()
        else:
            self._wake()

    call_soon_threadsafe = call_soon

    def serves_loop(self, running: object) -> bool:
        """Return whether callbacks for this asyncio loop, or for no loop, belong in process()."""
        return running is None or (running is self.loop and not self._is_closed)

    def call_when(self, ready: Callable[[], bool], callback: Callable[[], object]) -> None:
        """Call back once ready() is true. Each process() evaluates it (any thread)."""
        if self._is_closed:
            callback()
            return
        self._conditions.append((ready, callback))
        self._wake()

    def run_until(self, deadline: float) -> None:
        """Run callbacks until the queue is empty or time.monotonic() reaches ``deadline``."""
        if self.after_read is not None:
            self.after_read()
        if self._conditions:
            self._check_conditions()
        while self._waiting:
            self._call_next()
            if time.monotonic() >= deadline:
                return

    def run_queued(self) -> None:
        """Run the callbacks that are queued now, but none that these queue."""
        for _ in range(len(self._waiting)):
            if self._waiting:
                self._call_next()

    def _check_conditions(self) -> None:
        for watched in list(self._conditions):
            ready, callback = watched
            if ready():
                self._conditions.remove(watched)
                self.call_soon(callback)

    def _call_next(self) -> None:
        context, callback, args = self._waiting.popleft()
        outer = self.running  # A callback may run a nested event loop.
        self.running = getattr(callback, "__qualname__", None) or repr(callback)
        try:
            context.run(callback, *args)
        except Exception:
            _log.exception("zray: %r raised; the other callbacks still run", callback)
        finally:
            self.running = outer

    def close(self) -> None:
        """Run the remaining callbacks. From now on, call_soon() calls its callback at once."""
        self._is_closed = True
        watched, self._conditions = self._conditions, []
        for _ready, callback in watched:
            callback()
        self.run_queued()
