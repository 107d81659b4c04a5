"""Times the syncs of one thread, so that a health check can name a slow disk."""

import time

SLOW_S = 1.0
"""A sync that takes longer counts as slow."""
_REMEMBERED_S = 10.0


class SyncTimer:
    """A context manager around each sync. Any thread may read the times."""

    def __init__(self) -> None:
        self.started_at: float | None = None
        """The monotonic time at which the running sync began."""
        self._slow_s = 0.0
        self._slow_until = float("-inf")

    def __enter__(self) -> None:
        self.started_at = time.monotonic()

    def __exit__(self, *_error: object) -> None:
        now = time.monotonic()
        if (took_s := self.running_s(now)) > SLOW_S:
            self._slow_s = took_s
            self._slow_until = now + _REMEMBERED_S
        self.started_at = None

    def running_s(self, now: float) -> float:
        started_at = self.started_at
        return 0.0 if started_at is None else max(0.0, now - started_at)

    def slow_s(self, now: float) -> float:
        """Return the duration of a slow sync that is running or has just ended, or else 0."""
        running_s = self.running_s(now)
        ended_s = self._slow_s if now < self._slow_until else 0.0
        return max(ended_s, running_s if running_s > SLOW_S else 0.0)
