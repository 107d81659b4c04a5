"""Runs long computations in time slices, so that a query never stalls the node's event loop.

A computation is a generator that yields at least every half millisecond and returns its result. It
delays one iteration of the loop by at most SLICE_S plus one step.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

from zray import errors

T = TypeVar("T")
Steps = Generator[None, None, T]
"""A computation that yields wherever it may be paused, and returns a T."""
Done = Callable[[Any, Exception | None], None]
"""A callback that is called once, with the result or with an error."""

SLICE_S = 0.003
"""The time that computations may take in each iteration of the event loop."""
_STEP_ROWS = 64


class TimeSlicer:
    """Runs the computations of one node round-robin."""

    def __init__(self) -> None:
        self._running: deque[tuple[Steps[Any], Done]] = deque()

    def __bool__(self) -> bool:
        return bool(self._running)

    def start(self, steps: Steps[Any], done: Done) -> None:
        """Start a computation. One that never yields completes before this returns."""
        if not self._step(steps, done):
            self._running.append((steps, done))

    def run_until(self, until: float) -> bool:
        """Run until a computation completes or time is up. Return whether one completed.

        Args:
            until: the deadline, in seconds of time.perf_counter().
        """
        while self._running and time.perf_counter() < until:
            steps, done = self._running.popleft()
            if self._step(steps, done):
                return True
            self._running.append((steps, done))
        return False

    def _step(self, steps: Steps[Any], done: Done) -> bool:
        try:
            next(steps)
        except StopIteration as over:
            done(over.value, None)
        except errors.ZrayError as error:  # For example, a disk that cannot be read.
            done(None, error)
        else:
            return False
        return True


def in_steps(rows: Iterable[T], size: int = _STEP_ROWS) -> Iterator[list[T]]:
    """Yield the rows in lists of ``size``, so that the caller can pause between them."""
    rest = iter(rows)
    while part := list(islice(rest, size)):
        yield part
