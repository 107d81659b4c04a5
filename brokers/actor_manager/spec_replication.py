"""Replicates the actors that are to outlive their owner node to that node's successor.

These are detached actors and actors with survives="node", if they have restarts left. After every
change the owner node sends the actor's spec, incarnation, worker and journal location
(REPLICATE_ACTOR), or says that the actor no longer qualifies (FORGET_ACTOR). In a failover the
successor takes the actors over from these replicas (brokers/failover/actors.py).
"""

from collections.abc import Callable, Iterable
from typing import Any, Never

from msgspec import Struct

from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.protocol.rows import ActorAge
from zray.protocol.specs import decode_actor, encode_actor

from ..processes.jobs import JOB_VARIABLE
from ..processes.outbox import Outbox
from .manager import ALIVE, Actor

Job = dict[str, Any]
"""The details that a worker needs about its job."""


class Replica(Struct, frozen=True):
    """The successor's copy of another node's actor.

    Args:
        pid: the pid of the worker in which the actor may keep running, or 0.
    """

    actor: Actor
    job: Job | None
    pid: int


class SpecReplication:
    """The actors that this node replicates to its successor, and its replicas of other nodes'
    actors.

    Args:
        job_of: returns the details of a job, given its id in hex.
        pid_of: returns the pid of a local or remote worker.
        clock: the boot clock, which measures the age of an actor.
    """

    def __init__(
        self,
        job_of: Callable[[str], Job | None],
        pid_of: Callable[[ProcessId], int] = lambda _worker: 0,
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._clock = clock
        self.draining_node: NodeId = b""
        """This node's id while it drains. A restart that its departure causes is then a move."""
        self._job_of = job_of
        self._pid_of = pid_of
        self.successor: NodeId = b""
        """This node's successor, or b"" if it has none or none is known."""
        self.replicated: set[ActorId] = set()
        """The actors that the successor has a replica of."""
        self._former: tuple[NodeId, set[ActorId]] = b"", set()
        """The last successor and its actors, until the GCS has confirmed the next one."""
        self.replicas: dict[NodeId, dict[ActorId, Replica]] = {}
        """The replicas of other nodes' actors, by owner node."""
        self._journals: dict[NodeId, set[ActorId]] = {}
        """By owner node: the actors whose journal has an up-to-date replica on this node."""
        self.outbox: Outbox[Never] = Outbox()

    # -- as the owner node -----------------------------------------------------------------------

    def set_successor(self, successor: NodeId, actors: Iterable[Actor]) -> None:
        """Set the successor, or reset it after a lost link, and send it all actors again."""
        if self.successor:
            self._former = self.successor, self.replicated
        self.successor, self.replicated = successor, set()
        former, stale = self._former
        for actor in actors:
            self.actor_changed(actor)
            if successor and actor.journal_node == former:
                stale.discard(actor.actor)  # FORGET_ACTOR could delete the primary copy.
        if successor:
            # That node may become the successor again, and must not use stale replicas then.
            self._former = b"", set()
            for actor_id in sorted(stale - self.replicated if former == successor else stale):
                self.outbox.send(former, peer_messages.ForgetActor(actor_id))

    def actor_changed(self, actor: Actor) -> None:
        """Replicate an actor whose incarnation, worker or remaining restarts have changed."""
        if not actor.outlives_owner_node:
            self.actor_ended(actor.actor)
        elif self.successor:
            self.replicated.add(actor.actor)
            worker = _worker_of(actor)
            assert actor.arguments is not None
            self.outbox.send(
                self.successor,
                peer_messages.ReplicateActor(
                    actor.actor,
                    actor.owner,
                    actor.class_id,
                    encode_actor(actor.spec, actor.lifecycle),
                    actor.arguments,
                    actor.incarnation,
                    actor.restarts_left,
                    None if worker is None else (worker, self._pid_of(worker)),
                    actor.moves_from or actor.journal_node,
                    self._job_of(actor.spec.env_vars[JOB_VARIABLE]),
                    actor.is_moving or self._moves_with_drain(worker),
                    ActorAge(actor.epoch, self._clock() - actor.born_at),
                ),
            )

    def _moves_with_drain(self, worker: ProcessId | None) -> bool:
        return bool(self.draining_node) and (
            worker is None or node_of(worker) == self.draining_node
        )

    def actor_ended(self, actor_id: ActorId) -> None:
        """Delete the replica of an actor that is dead or can no longer restart."""
        if actor_id in self.replicated:
            self.replicated.discard(actor_id)
            self.outbox.send(self.successor, peer_messages.ForgetActor(actor_id))

    # -- as the successor ------------------------------------------------------------------------

    def node_joined(self, node: NodeId) -> None:
        """Drop the replicas of a node that has reconnected. It will send them all again."""
        self.replicas.pop(node, None)
        self._journals.pop(node, None)

    @property
    def owner_nodes(self) -> list[NodeId]:
        """The nodes from which this one has a spec or a journal."""
        return [*(self.replicas | self._journals)]

    def journal_replicated(self, owner_node: NodeId, actor_id: ActorId) -> None:
        """Record that this node has a complete replica of the owner node's copy of a journal."""
        self._journals.setdefault(owner_node, set()).add(actor_id)

    def journal_deleted(self, actor_id: ActorId) -> None:
        for actors in self._journals.values():
            actors.discard(actor_id)

    def has_journal(self, owner_node: NodeId, actor_id: ActorId) -> bool:
        return actor_id in self._journals.get(owner_node, ())

    def store_replica(self, owner_node: NodeId, row: peer_messages.ReplicateActor) -> Actor | None:
        """Handle REPLICATE_ACTOR: store a replica, and return the one that it replaces."""
        actor_id = row.actor
        spec, lifecycle = decode_actor(row.options)
        actor = Actor(actor_id, row.owner, row.class_id, spec, row.arguments, lifecycle)
        actor.incarnation, actor.restarts_left = row.incarnation, row.restarts_left
        actor.journal_node, actor.is_moving = row.journal_at, row.is_moving
        if row.age is not None:
            actor.epoch, actor.born_at = row.age.epoch, self._clock() - row.age.seconds
        pid = 0
        if row.worker is not None:
            actor.worker, pid = row.worker
            actor.state = ALIVE
        actor.watchers.clear()
        replicas = self.replicas.setdefault(owner_node, {})
        before = replicas.get(actor_id)
        replicas[actor_id] = Replica(actor, row.job, pid)
        if before is not None and actor.journal_node not in (before.actor.journal_node, owner_node):
            # The actor has moved, and replicates to its owner node from now on.
            self._journals.get(owner_node, set()).discard(actor_id)
        return None if before is None else before.actor

    def remove_replica(self, owner_node: NodeId, actor_id: ActorId) -> Actor | None:
        """Handle FORGET_ACTOR: remove and return a replica."""
        replica = self.replicas.get(owner_node, {}).pop(actor_id, None)
        self._journals.get(owner_node, set()).discard(actor_id)
        return None if replica is None else replica.actor

    def pop_replicas(self, owner_node: NodeId) -> list[Replica]:
        """Remove and return the replicas of a dead node's actors, sorted by id."""
        replicas = self.replicas.pop(owner_node, {})
        for actor_id in self._journals.pop(owner_node, set()) & replicas.keys():
            replicas[actor_id].actor.has_replica = True
        return [replicas[actor_id] for actor_id in sorted(replicas)]


def _worker_of(actor: Actor) -> ProcessId | None:
    """Return the worker in which an actor can keep running through a failover, or None.

    An actor in a shared worker must restart, because no other node could tell whether it is still
    there. So must an actor in a placement group, which may end with the owner node.
    """
    if actor.state != ALIVE or not actor.keeps_worker:
        return None
    return actor.worker
