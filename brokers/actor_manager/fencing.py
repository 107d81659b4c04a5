"""Fencing: delays restarts until an unreachable remote worker has certainly stopped.

The owner node records which remote worker runs each of its actors. If that worker becomes
unreachable, callers are told at once. But the actor restarts, and its name becomes free, only after
the worker has certainly stopped: either its node has said so, or the last lease that this node
granted has expired. leases.py explains why that is sufficient.
"""

from __future__ import annotations

from zray._records import define, frozen
from zray.protocol.ids import ActorId, ProcessId


@frozen
class Stopped:
    """The worker has stopped, so its actors may restart."""

    worker: ProcessId


@frozen
class FreeName:
    """The name of this dead actor may be reused."""

    actor: ActorId


Command = Stopped | FreeName


@define
class _Host:
    """A worker on another node that runs actors of this node."""

    actors: set[ActorId]
    is_shared: bool
    until: float | None = None
    """If the worker is unreachable, the time until which it may still run."""
    dead: list[ActorId] | None = None
    """The dead actors whose names stay reserved until the worker has stopped."""


class ActorFences:
    """The remote workers that run this node's actors."""

    def __init__(self) -> None:
        self._hosts: dict[ProcessId, _Host] = {}
        self._places: dict[ActorId, ProcessId] = {}
        self.commands: list[Command] = []

    def started(self, actor: ActorId, worker: ProcessId, *, is_shared: bool) -> None:
        """Record that an actor is starting in a remote worker."""
        self._leave(actor)
        self._places[actor] = worker
        remote = self._hosts.setdefault(worker, _Host(set(), is_shared))
        remote.actors.add(actor)

    def ended(self, actor: ActorId) -> bool:
        """Record an actor's death. Return whether its name is free now; if not, FreeName
        follows."""
        worker = self._places.get(actor)
        remote = None if worker is None else self._hosts[worker]
        self._leave(actor)
        # A reachable shared worker stays alive, and has itself confirmed the end of the actor.
        if remote is None or (remote.is_shared and remote.until is None):
            return True
        remote.dead = [*(remote.dead or ()), actor]
        assert worker is not None
        self._hosts[worker] = remote
        return False

    def _leave(self, actor: ActorId) -> None:
        worker = self._places.pop(actor, None)
        if worker is None:
            return
        remote = self._hosts[worker]
        remote.actors.discard(actor)
        if not remote.actors and remote.until is None and not remote.dead:
            del self._hosts[worker]

    def lost(self, worker: ProcessId, until: float, now: float) -> None:
        """Record that a worker is unreachable and may keep running until `until`."""
        remote = self._hosts.get(worker)
        if remote is None:
            self.commands.append(Stopped(worker))
        elif until <= now:
            self.stopped(worker)
        elif remote.until is None:
            remote.until = until

    def stopped(self, worker: ProcessId) -> None:
        """Lift the fence of a worker that has certainly stopped."""
        remote = self._hosts.pop(worker, None)
        if remote is not None:
            for actor in remote.actors:
                del self._places[actor]
            self.commands.extend(FreeName(actor) for actor in remote.dead or ())
        self.commands.append(Stopped(worker))

    def tick(self, now: float) -> None:
        """Lift the fences that have expired."""
        due = [
            worker
            for worker, remote in self._hosts.items()
            if remote.until is not None and remote.until <= now
        ]
        for worker in due:
            self.stopped(worker)

    @property
    def next_due(self) -> float:
        """The time at which the next fence expires."""
        ends = [remote.until for remote in self._hosts.values() if remote.until is not None]
        return min(ends, default=float("inf"))

    def check(self) -> None:
        for actor, worker in self._places.items():
            assert actor in self._hosts[worker].actors
        for worker, remote in self._hosts.items():
            assert remote.actors or remote.dead or remote.until is not None, (
                "an unused worker is still tracked"
            )
            assert all(self._places.get(actor) == worker for actor in remote.actors)
