"""Detects calls that replay cannot repeat, such as those that submit a task.

A checkpoint must follow such a call before its reply leaves. The common interactions are journaled
instead (interaction_log.py), and do not count here.
"""

from collections.abc import Generator
from contextlib import contextmanager
from sys import modules

from zray.client.core_worker import CoreWorker
from zray.client.receiver import Receiver

from .context_switch import ContextSwitcher
from .rng_state import NUMPY_RNG_MODULE, TORCH_RNG_MODULE


class InteractionTracker:
    """Detects submissions, borrowed references, waits and new RNGs by their counters."""

    def __init__(self, runtime: CoreWorker, waits: Receiver | ContextSwitcher) -> None:
        self.tasks, self.references = runtime.session.tasks, runtime.session.references
        self.waits = waits
        self.unreplayable = 0
        self.baseline = 0
        """The actor has interacted if count() differs from this value."""
        self._suspended = (False, 0)

    def count(self) -> int:
        """Return the sum of all counters. The per-call path inlines this method."""
        count = self.tasks.next_number + self.references.restored + self.waits.reads
        count += (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)
        return count + self.unreplayable

    def has_interacted(self) -> bool:
        """Return whether the actor has interacted since the baseline was taken."""
        return self.count() != self.baseline

    def reset(self) -> None:
        """Take a new baseline."""
        self.baseline = self.count()

    def mark_unreplayable(self) -> None:
        """Force a checkpoint after the running call."""
        self.unreplayable += 1

    def suspend(self) -> None:
        """Ignore what happens until resume(), except mark_unreplayable() and new RNGs."""
        self._suspended = self.has_interacted(), self._marks()

    def resume(self) -> None:
        had_interacted, marks = self._suspended
        self.baseline = self.count() - (had_interacted or self._marks() != marks)

    @contextmanager
    def suspended(self) -> Generator[None]:
        self.suspend()
        try:
            yield
        finally:
            self.resume()

    def _marks(self) -> int:
        return self.unreplayable + (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)
