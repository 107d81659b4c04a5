"""Keeps the resources of a crashed actor for its next incarnation.

The node that ran the actor keeps its grant, so no other work can take it during the restart or its
backoff. The owner node remembers the dead worker. It then asks that worker's node for a successor,
or returns the worker if the actor has ended or goes elsewhere.
"""

from collections.abc import Callable, Collection

from msgspec import Struct

from ..resources.node_resources import Grant
from .exiting_workers import ExitingWorkers
from .state import SchedulerState
from .types import ReturnWorker, WorkerRequest


class KeptGrant(Struct):
    """The place of an actor's last incarnation."""

    worker: bytes
    """The dead worker, or the actor itself if it shares a worker."""
    grant: Grant | None
    """None if the worker ran on another node."""
    peer: bytes = b""
    """That other node, or else the owner node if it is not this one."""


class KeptGrants:
    """The grants of one node that wait for a restart.

    Args:
        has_processes: returns whether a worker or any of its descendants may still run.
    """

    def __init__(
        self,
        state: SchedulerState,
        exiting_workers: ExitingWorkers,
        has_processes: Callable[[bytes], bool],
    ) -> None:
        self._state, self._exiting_workers = state, exiting_workers
        self._has_processes = has_processes
        self.by_name: dict[bytes, KeptGrant] = {}
        """By the name of the WorkerRequest. Until another node asks, that is the dead worker."""

    def keep(self, name: bytes, kept: KeptGrant) -> None:
        self.release(name)
        self.by_name[name] = kept
        if kept.grant is not None:
            self._state.resources.reacquire_cpus(kept.grant)  # The actor may have been blocked.

    def attach(self, request: WorkerRequest) -> None:
        """Let a request use the grant under its name, or release that if it has another size."""
        grant = self.by_name[request.actor].grant
        if grant is not None and grant.amounts == request.resources:
            request.has_kept_grant = request.is_admitted = True
        else:
            self.release(request.actor)

    def is_ready(self, name: bytes) -> bool:
        """Return whether no process of the last incarnation can still use the grant's devices."""
        kept = self.by_name[name]
        return not (kept.grant and kept.grant.gpu_ids and self._has_processes(kept.worker))

    def take(self, name: bytes) -> Grant | None:
        return self.by_name.pop(name).grant

    def release(self, name: bytes) -> bool:
        """Give up a kept grant. Return whether there was one."""
        if (kept := self.by_name.pop(name, None)) is None:
            return False
        if kept.grant is None:
            self._state.commands.append(ReturnWorker(kept.worker, kept.peer))
            return True
        self._exiting_workers.release_grant(kept.worker, kept.grant, is_exiting=True)
        for request in self._state.worker_requests:
            request.has_kept_grant &= request.actor != name
        return True

    def evict(self, grants: Collection[int]) -> None:
        for name, kept in list(self.by_name.items()):
            if kept.grant is not None and kept.grant.number in grants:
                self.release(name)

    def node_lost(self, node: bytes) -> None:
        for name in [name for name, kept in self.by_name.items() if kept.peer == node]:
            self.release(name)
