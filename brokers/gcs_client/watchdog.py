"""How long the head waits for a GCS process that says nothing, while another one is ready.

What    Silence hears whenever the GCS has said anything, which it does four times a second, and
        says when it is to be replaced: early enough that no lease ends, and later each time, so
        that one that is slow for a reason (a large commit, a busy machine) gets to its end.
Never   reads a clock, or takes its own node's standing still for the silence of another.
"""

from __future__ import annotations

STOPPED = ("T", "t")
"""States of a process that a signal or a debugger has stopped, in the letters of /proc."""

WORKING = ("R", "D")
"""It runs, or waits for a disk: whoever took its place would have to do the same."""

STOPPED_S = 0.5
"""Of a process that a signal or a debugger has stopped: it does not go on by itself."""

SILENT_S = 1.2
SILENT_S_MAX = 5.0
WORKING_S = 6.0
_DEAF_S = 0.4
"""Between two looks; after a longer pause it is we who have not listened."""

_STEADY_S = 30.0


class Silence:
    """See the module's docstring.

    Args:
        now: monotonic time in seconds, as in every method.
    """

    def __init__(self, now: float) -> None:
        self._heard_at = self._looked_at = now
        self._replaced_at = float("-inf")
        self._patience_s = SILENT_S

    def heard(self, now: float) -> None:
        """It has said something, or has just begun to serve."""
        self._heard_at = max(self._heard_at, now)

    def lasts(self, now: float) -> float:
        """Return for how long it has been silent while we listened; called several times a second.

        A call that comes late counts for nothing: what was said meanwhile is about to be read.
        """
        pause_s = now - self._looked_at
        self._looked_at = now
        if pause_s > _DEAF_S:
            self._heard_at = min(now, self._heard_at + pause_s)
        if now - self._replaced_at > _STEADY_S:
            self._patience_s = SILENT_S
        return now - self._heard_at

    def is_over_long(self, silent_s: float, state: str) -> bool:
        """Return whether such a silence of a process in this state is a reason to replace it."""
        if state in STOPPED:
            return silent_s >= STOPPED_S
        return silent_s >= (WORKING_S if state in WORKING else self._patience_s)

    def replaced(self, now: float) -> None:
        """It was: the next one gets more time, unless this one had served for long."""
        self._replaced_at = self._heard_at = now
        self._patience_s = min(2 * self._patience_s, SILENT_S_MAX)
