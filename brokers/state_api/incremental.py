"""Runs long computations in time slices, so that a query never stalls the node's event loop.

A computation is a generator that yields at least every half millisecond and returns its result. It
delays one iteration of the loop by at most SLICE_S plus one step.
"""

import time
from collections import deque
from collections.abc import Generator, Iterable, Iterator
from itertools import islice

from zray.protocol import knobs

from ..processes.futures import Future
from ..processes.loop import Loop

type Steps[T] = Generator[None, None, T]
"""A computation that yields wherever it may be paused, and returns a T."""

SLICE_S = 0.003
"""The time that computations may take in each iteration of the event loop."""
_STEP_ROWS = knobs.waits(64, tiny=2)
"""The rows that a computation handles in one step. The next step takes the rest."""


class TimeSlicer:
    """Runs the computations of one node round-robin."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._turns: deque[Future[None]] = deque()
        self._is_scheduling = False

    async def run[T](self, steps: Steps[T]) -> T:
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


def in_steps[T](rows: Iterable[T], *, times: int = 1) -> Iterator[list[T]]:
    """Yield the rows of each step, so that the caller can pause between them.

    Args:
        times: multiplies the size of a step, for rows that take less time.
    """
    rest, size = iter(rows), times * _STEP_ROWS
    while part := list(islice(rest, size)):
        if len(part) == size:
            knobs.reached("_STEP_ROWS")
        yield part


def ends_step(index: int, *, times: int = 1) -> bool:
    """Return whether a computation must yield at the row with this index."""
    if (index + 1) % (times * _STEP_ROWS):
        return False
    knobs.reached("_STEP_ROWS")
    return True
