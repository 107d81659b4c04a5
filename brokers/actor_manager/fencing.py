"""Fencing: delays restarts until an unreachable remote worker has certainly stopped.

The owner node records which remote worker runs each of its actors. If that worker becomes
unreachable, callers are told at once. But the actor restarts, and its name becomes free, only after
the worker has certainly stopped: either its node has said so, or the last lease that this node
granted has expired. leases.py explains why that is sufficient.
"""

import math

from msgspec import Struct

from zray.protocol.ids import ActorId, ProcessId


class Stopped(Struct, frozen=True):
    """The worker has stopped, so its actors may restart."""

    worker: ProcessId


class FreeName(Struct, frozen=True):
    """The name of this dead actor may be reused."""

    actor: ActorId


Command = Stopped | FreeName


class _RemoteWorker(Struct):
    """A worker on another node that runs actors of this node."""

    actors: set[ActorId]
    is_shared: bool
    dead_actors: list[ActorId] | None = None
    """The dead actors whose names stay reserved until the worker has stopped."""


class ActorFences:
    """The remote workers that run this node's actors."""

    def __init__(self) -> None:
        self._workers: dict[ProcessId, _RemoteWorker] = {}
        self._worker_of: dict[ActorId, ProcessId] = {}
        self._fences: dict[ProcessId, float] = {}
        """The time until which each unreachable worker may still run."""
        self.commands: list[Command] = []

    def actor_started(self, actor: ActorId, worker: ProcessId, *, is_shared: bool) -> None:
        """Record that an actor is starting in a remote worker."""
        self._remove_actor(actor)
        self._worker_of[actor] = worker
        remote = self._workers.setdefault(worker, _RemoteWorker(set(), is_shared))
        remote.actors.add(actor)

    def actor_died(self, actor: ActorId) -> bool:
        """Record an actor's death. Return whether its name is free now; if not, FreeName
        follows."""
        worker = self._worker_of.get(actor)
        remote = None if worker is None else self._workers[worker]
        self._remove_actor(actor)
        # A reachable shared worker stays alive, and has itself confirmed the end of the actor.
        if remote is None or (remote.is_shared and worker not in self._fences):
            return True
        remote.dead_actors = [*(remote.dead_actors or ()), actor]
        assert worker is not None
        self._workers[worker] = remote
        return False

    def _remove_actor(self, actor: ActorId) -> None:
        worker = self._worker_of.pop(actor, None)
        if worker is None:
            return
        remote = self._workers[worker]
        remote.actors.discard(actor)
        if not remote.actors and worker not in self._fences and not remote.dead_actors:
            del self._workers[worker]

    def worker_lost(self, worker: ProcessId, until: float, now: float) -> None:
        """Record that a worker is unreachable and may keep running until `until`."""
        remote = self._workers.get(worker)
        if remote is None:
            self.commands.append(Stopped(worker))
        elif until <= now:
            self.worker_stopped(worker)
        elif worker not in self._fences:
            self._fences[worker] = until

    def worker_stopped(self, worker: ProcessId) -> None:
        """Lift the fence of a worker that has certainly stopped."""
        self._fences.pop(worker, None)
        remote = self._workers.pop(worker, None)
        if remote is not None:
            for actor in remote.actors:
                del self._worker_of[actor]
            self.commands.extend(FreeName(actor) for actor in remote.dead_actors or ())
        self.commands.append(Stopped(worker))

    def tick(self, now: float) -> None:
        """Lift the fences that have expired."""
        if self._fences:
            for worker in [each for each, until in self._fences.items() if until <= now]:
                self.worker_stopped(worker)

    @property
    def next_due(self) -> float:
        """The time at which the next fence expires."""
        return min(self._fences.values()) if self._fences else math.inf

    def check(self) -> None:
        for actor, worker in self._worker_of.items():
            assert actor in self._workers[worker].actors
        for worker, remote in self._workers.items():
            assert remote.actors or remote.dead_actors or worker in self._fences, (
                "an unused worker is still tracked"
            )
            assert all(self._worker_of.get(actor) == worker for actor in remote.actors)
