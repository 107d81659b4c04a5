"""Admission control: whether work gets its resources now, and what blocked tasks give up.

A blocked task releases its CPUs and keeps its other resources. Recovery work (a retry after a
crash, or lineage reconstruction) may overcommit those as well. The blocked task may be waiting for
that very work, for example while it holds the only GPU, and the two would deadlock. The resources
of a task that is not blocked are never overcommitted.
"""

from collections.abc import Callable, Mapping

from ..resources.node_resources import Grant
from .state import SchedulerState
from .types import WorkerState

OBJECT_WAIT_S = 1.0
"""Recovery work may use the resources of a task that has waited this long for an object. By then
the object is probably lost."""
ANY_WAIT_S = 30.0
"""The same limit for any other wait, such as for a task that in turn waits for the lost object."""


class Admission:
    """The admission control of one node."""

    def __init__(
        self,
        state: SchedulerState,
        awaits_object: Callable[[bytes], bool],
        awaits_memory: Callable[[bytes], bool],
    ) -> None:
        self._state = state
        self.awaits_object = awaits_object
        """Returns whether a process waits for an object that is not on this node."""
        self.awaits_memory = awaits_memory
        """Returns whether a process waits only for space in the object store."""
        self._keeping_cpus: dict[bytes, bool] = {}
        """The blocked workers that keep their CPUs. The value is True if the last tick() found the
        worker waiting for something other than memory."""

    def fits(self, amounts: Mapping[str, int], *, is_recovery: bool) -> bool:
        """Return whether acquire() would succeed."""
        resources = self._state.resources
        return resources.fits(amounts) or (
            is_recovery and resources.fits_overcommitted(amounts, self._long_blocked_grants())
        )

    def acquire(self, amounts: Mapping[str, int], *, is_recovery: bool) -> Grant | None:
        """Take all of these amounts, or take nothing and return None."""
        grant = self._state.resources.acquire(amounts)
        if grant is None and is_recovery:
            return self._state.resources.acquire_overcommitted(amounts, self._long_blocked_grants())
        return grant

    def worker_blocked(self, worker: WorkerState) -> None:
        """Release the CPUs of a blocked worker, unless it waits for space in the object store.

        In that case each task that started in its place would need memory for its own arguments,
        until every task had a part of its arguments and none could run.
        """
        if worker.grant is None:
            return
        if self.awaits_memory(worker.process):
            self._keeping_cpus[worker.process] = False
        else:
            self._state.resources.release_cpus(worker.grant)

    def tick(self) -> bool:
        """Release the CPUs of workers that no longer wait for memory. Return whether any were.

        A worker must be seen so twice, because the first time it may be about to report that it is
        unblocked.
        """
        released = False
        for process, seen_before in list(self._keeping_cpus.items()):
            worker = self._state.workers.get(process)
            if worker is None or not worker.blocked or worker.grant is None:
                del self._keeping_cpus[process]
            elif self.awaits_memory(process):
                self._keeping_cpus[process] = False
            elif seen_before:
                del self._keeping_cpus[process]
                self._state.resources.release_cpus(worker.grant)
                released = True
            else:
                self._keeping_cpus[process] = True
        return released

    def _long_blocked_grants(self) -> list[Grant]:
        now = self._state.now
        return [
            worker.grant
            for worker in self._state.workers.values()
            if worker.blocked
            and worker.grant is not None
            and now - worker.blocked_at >= OBJECT_WAIT_S
            and (now - worker.blocked_at >= ANY_WAIT_S or self.awaits_object(worker.process))
        ]
