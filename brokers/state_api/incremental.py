"""Runs long computations in time slices, so that a query never stalls the node's event loop.

A computation is a generator that yields at least every half millisecond and returns its result. It
delays one iteration of the loop by at most SLICE_S plus one step.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import TypeVar

from ..processes.futures import Future
from ..processes.loop import Loop

T = TypeVar("T")
Steps = Generator[None, None, T]
"""A computation that yields wherever it may be paused, and returns a T."""

SLICE_S = 0.003
"""The time that computations may take in each iteration of the event loop."""
_STEP_ROWS = 64


class TimeSlicer:
    """Runs the computations of one node round-robin."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._turns: deque[Future[None]] = deque()
        self._is_scheduling = False

    async def run(self, steps: Steps[T]) -> T:
        """Return the result of a computation. One that never yields does not wait."""
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            self._turns.append(turn := Future[None]())
            if not self._is_scheduling:
                self._loop.spawn(self._schedule())
            await turn

    async def _schedule(self) -> None:
        self._is_scheduling = True
        while self._turns:
            await self._loop.sleep(0)
            until = time.perf_counter() + SLICE_S
            while self._turns and time.perf_counter() < until:
                self._turns.popleft().complete()
        self._is_scheduling = False


def in_steps(rows: Iterable[T], size: int = _STEP_ROWS) -> Iterator[list[T]]:
    """Yield the rows in lists of ``size``, so that the caller can pause between them."""
    rest = iter(rows)
    while part := list(islice(rest, size)):
        yield part
