"""Decides when a silent GCS process is killed and replaced by the spare.

A healthy process sends something four times a second. The timeout is short enough that no lease
expires. It doubles with each replacement, so that a process that is slow for a reason (a large
commit, a busy machine) can finish. A stall of the node itself does not count as silence.
"""

from zray.protocol import knobs

STOPPED = ("T", "t")
"""The /proc states of a process that a signal or a debugger has stopped."""

WORKING = ("R", "D")
"""The states of a process that runs or waits for the disk, which a replacement would have to do
too."""

STOPPED_S = 0.5
"""The timeout for a stopped process, which will not continue by itself."""

SILENT_S = 1.2
SILENT_S_MAX = knobs.tunes(5.0)
"""The cap on that timeout, which doubles with each replacement."""
WORKING_S = 6.0
_STALL_S = 0.4
"""A longer gap between two checks means that this node has stalled."""

_STEADY_S = 30.0


class Watchdog:
    """The silence timer of the GCS process. `now` is monotonic time in seconds."""

    def __init__(self, now: float) -> None:
        self._active_at = self._checked_at = now
        self._replaced_at = float("-inf")
        self._timeout_s = SILENT_S

    def on_activity(self, now: float) -> None:
        """Record that the process has sent something or has just started to serve."""
        self._active_at = max(self._active_at, now)

    def silent_for(self, now: float) -> float:
        """Return how long the process has been silent. Call this several times a second.

        The gap before a late call does not count, because the messages of that time are still
        unread.
        """
        pause_s = now - self._checked_at
        self._checked_at = now
        if pause_s > _STALL_S:
            self._active_at = min(now, self._active_at + pause_s)
        if now - self._replaced_at > _STEADY_S:
            self._timeout_s = SILENT_S
        return now - self._active_at

    def is_hung(self, silent_s: float, state: str) -> bool:
        """Return whether this much silence justifies replacing a process in this state."""
        if state in STOPPED:
            return silent_s >= STOPPED_S
        return silent_s >= (WORKING_S if state in WORKING else self._timeout_s)

    def on_replaced(self, now: float) -> None:
        """Record a replacement, and double the timeout until a process has run steadily."""
        self._replaced_at = self._active_at = now
        self._timeout_s = min(2 * self._timeout_s, SILENT_S_MAX)
