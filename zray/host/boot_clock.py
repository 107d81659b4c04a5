"""A monotonic clock that, unlike time.monotonic(), also runs while the machine is suspended."""

import time

RESUME_CHECK_S = 2.0
"""The longest sleep of a process that waits for this clock. A poll does not count a suspend."""


def boot_time() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def suspended_s() -> float:
    """Return the total time of all suspends. A pause in this function only lowers the result."""
    return boot_time() - time.monotonic()
