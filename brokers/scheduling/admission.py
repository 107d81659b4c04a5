"""Admission control: whether work gets its resources now, and what blocked tasks give up.

A blocked task releases its CPUs and keeps its other resources. Recovery work (a retry after a
crash, or lineage reconstruction) may overcommit those as well. The blocked task may be waiting for
that very work, for example while it holds the only GPU, and the two would deadlock. The resources
of a task that is not blocked are never overcommitted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ..resources.node_resources import Grant
from .state import Books
from .types import WorkerState

OBJECT_S = 1.0
"""Recovery work may use the resources of a task that has waited this long for an object. By then
the object is probably lost."""
ANYTHING_S = 30.0
"""The same limit for any other wait, such as for a task that in turn waits for the lost object."""


class Room:
    """The admission control of one node."""

    def __init__(self, state: Books) -> None:
        self._books = state
        self.awaits_object: Callable[[bytes], bool] = lambda _process: False
        """Returns whether a process waits for an object that is not on this node. Set by the node.
        """
        self.awaits_memory: Callable[[bytes], bool] = lambda _process: False
        """Returns whether a process waits only for space in the object store. Set by the node."""
        self._keeping: dict[bytes, bool] = {}
        """The blocked workers that keep their CPUs. The value is True if the last tick() found the
        worker waiting for something other than memory."""

    def has(self, amounts: Mapping[str, int], *, was_lost: bool) -> bool:
        """Return whether acquire() would succeed."""
        resources = self._books.resources
        return resources.fits(amounts) or (
            was_lost and resources.fits_beside(amounts, self._held_by_waiting())
        )

    def take(self, amounts: Mapping[str, int], *, was_lost: bool) -> Grant | None:
        """Take all of these amounts, or take nothing and return None."""
        grant = self._books.resources.acquire(amounts)
        if grant is None and was_lost:
            return self._books.resources.acquire_beside(amounts, self._held_by_waiting())
        return grant

    def waits(self, worker: WorkerState) -> None:
        """Release the CPUs of a blocked worker, unless it waits for space in the object store.

        In that case each task that started in its place would need memory for its own arguments,
        until every task had a part of its arguments and none could run.
        """
        if worker.grant is None:
            return
        if self.awaits_memory(worker.process):
            self._keeping[worker.process] = False
        else:
            self._books.resources.lend(worker.grant)

    def look(self) -> bool:
        """Release the CPUs of workers that no longer wait for memory. Return whether any were.

        A worker must be seen so twice, because the first time it may be about to report that it is
        unblocked.
        """
        released = False
        for process, seen_before in list(self._keeping.items()):
            worker = self._books.workers.get(process)
            if worker is None or not worker.blocked or worker.grant is None:
                del self._keeping[process]
            elif self.awaits_memory(process):
                self._keeping[process] = False
            elif seen_before:
                del self._keeping[process]
                self._books.resources.lend(worker.grant)
                released = True
            else:
                self._keeping[process] = True
        return released

    def _held_by_waiting(self) -> list[Grant]:
        now = self._books.now
        return [
            worker.grant
            for worker in self._books.workers.values()
            if worker.blocked
            and worker.grant is not None
            and now - worker.blocked_at >= OBJECT_S
            and (now - worker.blocked_at >= ANYTHING_S or self.awaits_object(worker.process))
        ]
