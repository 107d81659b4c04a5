"""Bounds the wait of an actor or a bundle for the tasks that it would shut out.

A program may submit tasks, create an actor, submit more tasks, and wait for them all. It would
deadlock if the actor waited only for the earlier tasks. But a program that replaces each finished
task would starve an actor that waited for all tasks. The wait therefore lasts for two *epochs*. The
first has the tasks from before the actor, and the second those that arrive during the first. An
epoch ends when the low watermark, the arrival time of the oldest unfinished task, has passed it.
"""

from math import inf

IN_TRANSIT_S = 0.25
"""The children of a blocked task, and the tasks that depend on a finished one, reach the queue
within this time."""
_EPOCHS = 2


class Epochs:
    """The wait of one claim."""

    def __init__(self, now: float) -> None:
        self._left = _EPOCHS
        self._cutoff = now
        """The tasks that have arrived until this time belong to the current epoch."""
        self._drained_at = inf

    def must_wait(self, watermark: float, now: float) -> bool:
        """Return whether the claim still yields. `watermark` is inf if only leases run tasks."""
        self._drained_at = min(self._drained_at, now) if watermark > self._cutoff else inf
        if self._left and now - self._drained_at > IN_TRANSIT_S:
            if watermark == inf:
                return False  # The lease may run one long task, so its later tasks keep an epoch.
            self._left -= 1
            self._cutoff = max(now, watermark + IN_TRANSIT_S)  # A burst stays in one epoch.
            self._drained_at = inf
        return self._left > 0
