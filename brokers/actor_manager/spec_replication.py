"""Actors that outlive their home: what its successor needs of each, kept there as it changes.

What    A home tells its successor how each such actor was made, which life it is in, and where its
        journal lies (ACTOR_KEPT), or that it is over (ACTOR_OVER). When the home is dead the
        successor takes these actors on: taken() has them.
Never   starts an actor; decides who succeeds whom (the GCS does).
Spec    docs/explanation/recovery.md, "When its home is lost".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Never

from zray.protocol.ids import ActorId, NodeId, ProcessId
from zray.protocol.peer_messages import ACTOR_KEPT, ACTOR_OVER
from zray.protocol.specs import ActorSpec

from ..processes.jobs import JOB_VARIABLE
from ..processes.outbox import Outbox
from .manager import ALIVE, Actor

Job = dict[str, Any]
"""What a worker of a job must know of it."""


class Inheritance:
    """What one node leaves to its successor, and what it keeps of others.

    Args:
        job_of: returns what is known of a job (in hex).
        pid_of: returns that of a worker, of whichever node.
    """

    def __init__(
        self,
        job_of: Callable[[str], Job | None],
        pid_of: Callable[[ProcessId], int] = lambda _worker: 0,
    ) -> None:
        self._job_of = job_of
        self._pid_of = pid_of
        self.successor: NodeId = b""
        """Of this node; b"": there is none, or nobody knows."""
        self.left: set[ActorId] = set()
        """Actors that the successor knows of."""
        self.kept: dict[NodeId, dict[ActorId, tuple[Actor, Job | None]]] = {}
        """By the home that has told of them."""
        self.pids: dict[ProcessId, int] = {}
        """Of the workers that these may live on in."""
        self.outbox: Outbox[Never] = Outbox()

    # -- a home ------------------------------------------------------------------------------------

    def named(self, successor: NodeId, actors: Iterable[Actor]) -> None:
        """There is another successor, or none; or the link to it was cut: it is told all anew."""
        self.successor = successor
        self.left.clear()
        for actor in actors:
            self.changed(actor)

    def changed(self, actor: Actor) -> None:
        """An actor of this node has another life, place or number of restarts."""
        if not actor.outlives_home:
            self.ended(actor.actor)
        elif self.successor:
            self.left.add(actor.actor)
            worker = _worker_of(actor)
            self.outbox.send(
                self.successor,
                ACTOR_KEPT,
                actor.actor,
                actor.owner,
                actor.class_id,
                actor.details,
                actor.arguments,
                actor.incarnation,
                actor.restarts_left,
                None if worker is None else [worker, self._pid_of(worker)],
                actor.journal_at,
                self._job_of(actor.details["env"][JOB_VARIABLE]),
            )

    def ended(self, identity: ActorId) -> None:
        """An actor of this node is dead, or has no other life."""
        if identity in self.left:
            self.left.discard(identity)
            self.outbox.send(self.successor, ACTOR_OVER, identity)

    # -- its successor -----------------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """A node is there, perhaps again: it tells all anew."""
        self.kept.pop(node, None)

    def keep(
        self,
        home: NodeId,
        identity: ActorId,
        owner: ProcessId,
        class_id: bytes,
        details: ActorSpec,
        arguments: bytes,
        *life: Any,
    ) -> Actor | None:
        """ACTOR_KEPT; returns what was kept of it before."""
        actor = Actor(identity, owner, class_id, details, arguments)
        actor.incarnation, actor.restarts_left, place, actor.journal_at, job = life
        if place is not None:
            worker, pid = place
            actor.worker, actor.state = worker, ALIVE
            self.pids[worker] = pid
        actor.watchers.clear()
        kept = self.kept.setdefault(home, {})
        before = kept.get(identity)
        kept[identity] = actor, job
        return None if before is None else self._forgot(before[0], actor.worker)

    def _forgot(self, actor: Actor, worker: ProcessId | None = None) -> Actor:
        if actor.worker is not None and actor.worker != worker:
            self.pids.pop(actor.worker, None)
        return actor

    def over(self, home: NodeId, identity: ActorId) -> Actor | None:
        """ACTOR_OVER; returns what was kept of it."""
        kept = self.kept.get(home, {}).pop(identity, None)
        return None if kept is None else self._forgot(kept[0])

    def taken(self, home: NodeId) -> list[tuple[Actor, Job | None]]:
        """Return the actors of a dead home in the order of their ids, and keep them no more."""
        kept = self.kept.pop(home, {})
        return [kept[identity] for identity in sorted(kept)]


def _worker_of(actor: Actor) -> ProcessId | None:
    """Return the worker in which an actor may live on under another home; None: it begins anew.

    Of one that shares its worker nobody else could say whether it lives there still, and a
    placement group may end with its home.
    """
    if actor.state != ALIVE or actor.shared or actor.group:
        return None
    return actor.worker
