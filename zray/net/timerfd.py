"""A timer that can be polled: Linux's timerfd, which the os module lacks before Python 3.13."""

import os
import struct

from zray.host.syscalls import call_libc, libc

_MONOTONIC = 1
_ABSOLUTE = 1
_TIMES = struct.Struct("qqqq")
"""struct itimerspec: the interval and the expiry time, each in seconds and nanoseconds."""


class Timer:
    """A descriptor that is readable from the time given to set() until clear()."""

    def __init__(self) -> None:
        self._descriptor = call_libc("timerfd_create", _MONOTONIC, os.O_CLOEXEC | os.O_NONBLOCK)
        self._due: float | None = None

    def fileno(self) -> int:
        """Return the descriptor, or -1 after close()."""
        return self._descriptor

    def set(self, due: float) -> None:
        """Expire at ``due`` (time.monotonic()), unless an earlier time is already set.

        A caller that wakes early sets the timer again, which is cheaper than a system call for
        every change.
        """
        if self._due is not None and self._due <= due:
            return
        self._due = due
        seconds, fraction = divmod(max(due, 0.0), 1.0)
        # A time of zero would disarm the timer.
        times = _TIMES.pack(0, 0, int(seconds), max(int(fraction * 1e9), 1))
        libc().timerfd_settime(self._descriptor, _ABSOLUTE, times, None)

    def clear(self) -> None:
        """Reset an expired timer."""
        self._due = None
        try:
            os.read(self._descriptor, 8)
        except BlockingIOError:
            return  # The timer has since been set to a later time.

    def close(self) -> None:
        """Close the descriptor. The call is idempotent."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
