"""Detects calls that interact with other processes.

Replay cannot repeat an interaction, so a checkpoint must follow the call before its reply leaves.
"""

from __future__ import annotations

from sys import modules

from zray.client.core_worker import CoreWorker
from zray.client.receiver import Receiver

from .checkpoint import NUMPY_RNG_MODULE
from .context_switch import ContextSwitcher


class InteractionTracker:
    """Detects task submissions, actor calls, borrowed references and waits by their counters."""

    def __init__(self, runtime: CoreWorker, waits: Receiver | ContextSwitcher) -> None:
        self.tasks, self.references = runtime.session.tasks, runtime.session.references
        self.waits = waits
        self.unreplayable = 0
        self.baseline = 0
        """The actor has interacted if count() differs from this value."""

    def count(self) -> int:
        """Return the sum of all counters. The per-call path inlines this method."""
        count = self.tasks.next_number + self.references.restored + self.waits.reads
        return count + self.unreplayable + (NUMPY_RNG_MODULE in modules)

    def has_interacted(self) -> bool:
        """Return whether the actor has interacted since the baseline was taken."""
        return self.count() != self.baseline

    def reset(self) -> None:
        """Take a new baseline."""
        self.baseline = self.count()

    def mark_unreplayable(self) -> None:
        """Force a checkpoint after the running call."""
        self.unreplayable += 1
