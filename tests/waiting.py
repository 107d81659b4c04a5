"""Polls a condition until a deadline. Tests use this instead of fixed sleeps."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until[T](
    condition: Callable[[], T],
    timeout_s: float = 30.0,
    *,
    what: str = "",
    interval_s: float = 0.005,
) -> T:
    """Call ``condition`` until it returns a true value, and return that value.

    Args:
        condition: called without arguments; its exceptions propagate.
        timeout_s: seconds until the wait fails with AssertionError.
        what: describes the condition in the failure message.
        interval_s: the first polling interval, which doubles up to 0.1 s.
    """
    deadline = time.monotonic() + timeout_s
    while not (seen := condition()):
        left_s = deadline - time.monotonic()
        if left_s <= 0:
            name = what or getattr(condition, "__qualname__", repr(condition))
            raise AssertionError(f"after {timeout_s} s still waiting for {name}; last saw {seen!r}")
        time.sleep(min(interval_s, left_s))
        interval_s = min(interval_s * 2, 0.1)
    return seen
