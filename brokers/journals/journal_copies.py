"""Keeps two up-to-date copies of the journal of each actor with survives="node".

The owner node starts re-replication when an incarnation has started and after a failover, so an
idle actor does not depend on its next call. If the executing node is dead and the actor waits for a
worker, the owner node replicates its own copy to its successor. journal_replication.py moves the
bytes. `zray-node drain`, `stop` and `status` read the number of copies from here.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zray.protocol.ids import ActorId, NodeId

from ..actor_manager.manager import ALIVE, Actor, ActorManager

if TYPE_CHECKING:
    from ..actor_manager.spec_replication import SpecReplication
    from ..peers.members import LocalNode
    from .journal_replication import JournalReplication


@dataclass(eq=False)
class JournalCopies:
    """One node's view of where the up-to-date copies of journals are."""

    _local: LocalNode
    _manager: ActorManager
    _specs: SpecReplication
    _replication: JournalReplication

    def __post_init__(self) -> None:
        self.owned: dict[ActorId, Actor] = {}
        """This node's actors with survives="node"."""

    def actor_changed(self, actor_id: ActorId) -> None:
        """Start or stop replication after an actor of this node has started, moved or died."""
        actor = self._manager.actors.get(actor_id)
        if actor is None:
            if self.owned.pop(actor_id, None) is not None:
                self._replication.stop(actor_id)
        elif actor.spec.survives_node:
            self.owned[actor_id] = actor
            if not (is_source := self._is_source(actor)):
                self._replication.stop(actor_id)  # The successor must not get a stale copy.
            if is_source or actor.state == ALIVE or not actor.has_replica:
                self._request(actor)

    def tick(self) -> None:
        """Request the copies that are still missing. Called a few times a second."""
        for actor in self.owned.values():
            if not actor.has_replica or self._is_source(actor):
                self._request(actor)

    def _is_source(self, actor: Actor) -> bool:
        """Return whether this node has the primary copy, which it replicates to its successor."""
        journal_node = actor.journal_node
        return journal_node == self._local.node_id or (
            actor.has_replica and self._local.membership.is_dead(journal_node)
        )

    def _request(self, actor: Actor) -> None:
        source = self._local.node_id if self._is_source(actor) else actor.journal_node
        if _has_state(actor) and (source == self._local.node_id or source in self._local.members):
            self._replication.request(actor.actor, source)

    def other_copies(self) -> dict[ActorId, NodeId]:
        """Map each actor whose redundancy depends on this node to the node with its other copy.

        The value is b"" if no reachable node is known to have an up-to-date copy.
        """
        nodes = self._replication.replica_nodes()
        for actor in self.owned.values():
            if not actor.restarts_left:
                nodes.pop(actor.actor, None)  # No restart can use a copy.
            elif _has_state(actor) and self._is_source(actor):
                nodes.setdefault(actor.actor, b"")  # Replication may not have started yet.
            elif _has_state(actor):
                # Before ALIVE, the transfer to the executing node may be incomplete.
                is_current = actor.has_replica and actor.state == ALIVE
                nodes[actor.actor] = actor.journal_node if is_current else b""
        for owner_node, actor in self._standing_by():
            nodes.setdefault(actor.actor, owner_node)  # The actor may also run on this node.
        return {
            actor: node if node in self._local.members else b""
            for actor, node in nodes.items()
            if node is not None
        }

    def under_replicated(self) -> list[Actor]:
        """Return the actors with fewer than two known copies that this node owns or takes over."""
        nodes = self.other_copies()
        actors = [*self.owned.values(), *(actor for _node, actor in self._standing_by())]
        return [actor for actor in actors if nodes.get(actor.actor) == b""]

    def _standing_by(self) -> Iterator[tuple[NodeId, Actor]]:
        """Yield the actors that this node would take over, each with its owner node."""
        for owner_node, replicas in self._specs.replicas.items():
            for replica in replicas.values():
                if replica.actor.spec.survives_node:
                    yield owner_node, replica.actor


def _has_state(actor: Actor) -> bool:
    return actor.state == ALIVE or actor.lifecycle.has_journal
