"""Measures the free memory of the node and the memory of each worker, for the OOM policy.

It samples with every sweep of the node, and more often as free memory shrinks.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING

from .scheduling.oom_policy import reserve_of
from .scheduling.scheduler import Scheduler

if TYPE_CHECKING:
    from zray.store.available_memory import AvailableMemory

    from .processes.worker_pool import WorkerPool

SWEEP_S = 0.5
"""The interval of the node's sweep, which takes a sample anyway."""


class MemoryMonitor:
    """The memory monitor of one node.

    Args:
        available_memory: reads the memory that the host and its cgroups have left.
        limit_bytes: the limit for all workers together, or 0 for none.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        workers: WorkerPool,
        available_memory: AvailableMemory,
        *,
        limit_bytes: int = 0,
    ) -> None:
        self._scheduler = scheduler
        self._workers = workers
        self._available_memory = available_memory
        self._limit_bytes = limit_bytes
        self.due = inf
        """The time of the next sample. Infinity means the next sweep."""

    def sample(self, now: float) -> None:
        """Measure the memory and pass the result to the OOM policy."""
        scheduler, self.due = self._scheduler, inf
        limits = [
            (each.left_bytes, each.limit_bytes) for each in self._available_memory.headrooms()
        ]
        if self._limit_bytes:
            used = sum(self._sizes(self._workers.by_process).values())
            limits.append((self._limit_bytes - used, self._limit_bytes))
        if not limits:
            return
        left, limit = min(limits, key=lambda each: each[0] - reserve_of(each[1]))
        watched = scheduler.oom_policy.workers_to_measure(left, limit)
        was_holding_back = scheduler.state.memory_is_low or scheduler.oom_policy.has_held_back
        interval_s = scheduler.oom_policy.on_sample(left, limit, self._sizes(watched), now)
        self.due = now + interval_s if interval_s < SWEEP_S else inf
        if was_holding_back and not scheduler.state.memory_is_low:
            scheduler.schedule()

    def _sizes(self, processes: Iterable[bytes]) -> dict[bytes, int]:
        return {each: self._workers.memory_bytes(each) for each in list(processes)}
