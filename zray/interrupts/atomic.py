"""Runs several steps with no bytecode between them, so that no interrupt can separate them.

Every step must be a function implemented in C. The package's docstring explains the design.
"""

from collections import deque
from collections.abc import Callable
from operator import call
from typing import Any

run_all = deque[object](maxlen=0).extend
called: Any = call
"""run_all(map(called, functions, arguments)) is atomically() for functions of one argument. It
costs half as much, and is used on hot paths."""


def atomically(*steps: Callable[[], object]) -> None:
    """Call C functions in order. An exception skips the rest, so put a step that can fail first."""
    run_all(map(called, steps))


def move[T](source: deque[T], target: deque[T]) -> None:
    """Atomically move the first item of one queue to the end of another."""
    target.extend(map(call, (source.popleft,)))


def succeeds_on_retry(attempt: Callable[[], object]) -> bool:
    """Retry an operation that has just raised, and return whether it succeeds.

    If it does, the first exception was an interrupt, such as a time limit, and must propagate.
    """
    try:
        attempt()
    except Exception:
        return False
    return True
