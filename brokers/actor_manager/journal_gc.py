"""Garbage collection of the journals in a node's directory.

A journal outlives its actor if the notice of the actor's death does not reach this node: the owner
node died, a link was down, or this node ran an earlier incarnation or was an earlier successor. The
collector goes through the journals a few at a time and asks each actor's owner node whether the
actor is dead.

An unreachable owner node is never a reason to delete a journal, which may be the last copy.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zray.protocol.ids import ActorId, NodeId

from ..peers.membership import Membership
from .termination import OnSettled

ROUND_S = 2.0
"""The shortest time between two listings of the directory."""

_BATCH = 25
"""The number of journals checked per tick, so that thousands of them cause no burst of requests."""


class JournalCollector:
    """The journal collector of one node.

    Args:
        stored: returns the actors that have a journal in this node's directory.
        owner_node_of: returns the node to ask about an actor, or b"" or None if there is none now.
        is_alive_here: returns whether an actor that this node owns is alive.
        query: RemoteActors.query().
        remove: deletes the journal of an actor.
    """

    def __init__(
        self,
        membership: Membership,
        *,
        stored: Callable[[], list[ActorId]],
        owner_node_of: Callable[[ActorId], NodeId | None],
        is_alive_here: Callable[[ActorId], bool],
        query: Callable[[ActorId, OnSettled], None],
        remove: Callable[[ActorId], None],
    ) -> None:
        self._membership = membership
        self._stored = stored
        self._owner_node_of = owner_node_of
        self._is_alive_here = is_alive_here
        self._query = query
        self._remove = remove
        self._queue: list[ActorId] = []
        self._pending: set[ActorId] = set()
        self._next_round = 0.0

    def tick(self, now: float) -> None:
        """Check the next journals; called a few times a second."""
        if not self._queue and now >= self._next_round:
            self._next_round = now + ROUND_S
            self._queue = self._stored()
        for _ in range(min(_BATCH, len(self._queue))):
            self._check(self._queue.pop())

    def _check(self, actor: ActorId) -> None:
        membership, owner_node = self._membership, self._owner_node_of(actor)
        if membership.is_dead(membership.owner_node_of(actor)):
            self._remove(actor)  # The owner node died without a successor.
        elif owner_node == membership.own:
            if not self._is_alive_here(actor):
                self._remove(actor)
        elif owner_node and actor not in self._pending:
            self._pending.add(actor)
            self._query(actor, partial(self._on_reply, actor, owner_node))

    def _on_reply(
        self, actor: ActorId, owner_node: NodeId, incarnations: int, error: Exception | None
    ) -> None:
        self._pending.discard(actor)
        # A lost link to the owner node is also reported as "dead", and proves nothing.
        if not incarnations and error is None and self._owner_node_of(actor) == owner_node:
            self._remove(actor)
