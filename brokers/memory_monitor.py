"""Measures the free memory of the node and the memory of each worker, for the OOM policy.

What    Looks with each sweep, and sooner the less is left.
Never   decides who waits or is stopped.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING

from .scheduling.oom_policy import reserve_of
from .scheduling.scheduler import Scheduler

if TYPE_CHECKING:
    from zray.store.available_memory import MemoryRoom

    from .processes.worker_pool import Workers

SWEPT_S = 0.5
"""The node looks as often by itself."""


class WorkersMemory:
    """The memory of one node's workers.

    Args:
        scheduler: of the node.
        workers: their processes.
        room: what the machine and its control groups leave.
        limit_bytes: what all workers may have together; 0: as much as there is.
    """

    def __init__(
        self, scheduler: Scheduler, workers: Workers, room: MemoryRoom, *, limit_bytes: int = 0
    ) -> None:
        self._scheduler = scheduler
        self._workers = workers
        self._room = room
        self._limit_bytes = limit_bytes
        self.due = inf
        """When to look again; infinite: with the next sweep."""

    def look(self, now: float) -> None:
        """Have the scheduler know how much is left."""
        scheduler, self.due = self._scheduler, inf
        rooms = [(room.left_bytes, room.limit_bytes) for room in self._room.rooms()]
        if self._limit_bytes:
            used = sum(self._sizes(self._workers.by_process).values())
            rooms.append((self._limit_bytes - used, self._limit_bytes))
        if not rooms:
            return
        left, limit = min(rooms, key=lambda room: room[0] - reserve_of(room[1]))
        watched = scheduler.shortage.watched(left, limit)
        waits = scheduler.books.is_short or scheduler.shortage.is_held
        after_s = scheduler.shortage.looked(left, limit, self._sizes(watched), now)
        self.due = now + after_s if after_s < SWEPT_S else inf
        if waits and not scheduler.books.is_short:
            scheduler.pump()

    def _sizes(self, processes: Iterable[bytes]) -> dict[bytes, int]:
        return {each: self._workers.memory_bytes(each) for each in list(processes)}
