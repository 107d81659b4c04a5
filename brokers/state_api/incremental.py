"""Long answers, worked out a little in each wake of the node, so that nobody waits for them.

What    An answer is a generator that yields where it may pause, at least every half a millisecond
        of work, and returns the answer. Slices runs those that are under way, in turns.
Never   holds up the node for longer than SLICE_S and one such step.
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
"""Yields where it may pause, and returns a T."""
Done = Callable[[Any, Exception | None], None]
"""Called once with the answer, or why there is none."""

SLICE_S = 0.003
"""Of each wake of the node."""
_TOGETHER = 64


class Slices:
    """The answers of one node that are under way."""

    def __init__(self) -> None:
        self._open: deque[tuple[Steps[Any], Done]] = deque()

    def __bool__(self) -> bool:
        return bool(self._open)

    def begin(self, steps: Steps[Any], done: Done) -> None:
        """Work out an answer; a short one is there when this returns."""
        if not self._is_over(steps, done):
            self._open.append((steps, done))

    def go_on(self, until: float) -> bool:
        """Work until one answer is there, or the time is over; returns whether one is.

        Args:
            until: seconds of time.perf_counter().
        """
        while self._open and time.perf_counter() < until:
            steps, done = self._open.popleft()
            if self._is_over(steps, done):
                return True
            self._open.append((steps, done))
        return False

    def _is_over(self, steps: Steps[Any], done: Done) -> bool:
        try:
            next(steps)
        except StopIteration as over:
            done(over.value, None)
        except errors.ZrayError as error:  # Of a disk that can't be read, say.
            done(None, error)
        else:
            return False
        return True


def in_steps(rows: Iterable[T], together: int = _TOGETHER) -> Iterator[list[T]]:
    """Yield rows so many at a time: their reader may pause between two lists."""
    rest = iter(rows)
    while part := list(islice(rest, together)):
        yield part
