"""A timer that can be polled: Linux's timerfd."""

import os
import time


class Timer:
    """A descriptor that is readable from the time given to set() until clear()."""

    def __init__(self) -> None:
        self._descriptor = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_NONBLOCK)
        self._due: float | None = None

    def fileno(self) -> int:
        """Return the descriptor, or -1 after close()."""
        return self._descriptor

    def set(self, due: float) -> None:
        """Expire at ``due`` (time.monotonic()), unless the timer is closed or is due earlier.

        A caller that wakes early sets the timer again, which is cheaper than a system call for
        every change.
        """
        if self._descriptor < 0 or (self._due is not None and self._due <= due):
            return
        self._due = due
        due_ns = max(int(due * 1e9), 1)  # A time of zero would disarm the timer.
        os.timerfd_settime_ns(self._descriptor, flags=os.TFD_TIMER_ABSTIME, initial=due_ns)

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
