"""A descriptor that becomes readable at a given time, for loops that only know descriptors.

What    Timer wraps Linux' timerfd: os has it from Python 3.13 on, before that the C library.
Never   is set more often than needed: an earlier time than the one awaited stays.
"""

from __future__ import annotations

import os
import struct

from zray._syscalls import call_libc, libc

_MONOTONIC = 1
_ABSOLUTE = 1
_TIMES = struct.Struct("qqqq")
"""Interval and time, each in seconds and nanoseconds."""


class Timer:
    """Readable from the time of set() on, until clear()."""

    def __init__(self) -> None:
        self._descriptor = call_libc("timerfd_create", _MONOTONIC, os.O_CLOEXEC | os.O_NONBLOCK)
        self._due: float | None = None

    def fileno(self) -> int:
        """Return the descriptor, -1 where it is closed."""
        return self._descriptor

    def set(self, due: float) -> None:
        """Be readable from ``due`` on, in seconds of time.monotonic(); or earlier, as set before.

        Who is woken early looks, and sets it anew: that costs less than a system call each time.
        """
        if self._due is not None and self._due <= due:
            return
        self._due = due
        seconds, fraction = divmod(max(due, 0.0), 1.0)
        # A time of zero would switch it off.
        times = _TIMES.pack(0, 0, int(seconds), max(int(fraction * 1e9), 1))
        libc().timerfd_settime(self._descriptor, _ABSOLUTE, times, None)

    def clear(self) -> None:
        """Make it unreadable: its time has come."""
        self._due = None
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return  # It was set anew, to a later time.

    def close(self) -> None:
        """Give the descriptor back. Safe to call twice."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
