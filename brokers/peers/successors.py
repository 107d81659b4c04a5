"""Who answers for the ids of a node that may be dead: itself, its successor, or nobody.

What    The table of nodes names successors (membership.py). One of them is asked only when it has
        said itself that it has the books (INHERITS): it may hear of a death later than we do.
        Of a home that is out of reach nobody knows at first whether it is dead: who needs it waits.
Never   sends anything, or decides who succeeds whom.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable

from zray.protocol.ids import NodeId, node_of

from .membership import Membership


class Successors:
    """The homes of ids as one node knows them.

    Args:
        membership: who is alive, and who has whose books.
        linked: the nodes that can be reached.
        head: returns the node beside which the GCS runs: nobody says who succeeds it.
    """

    def __init__(
        self, membership: Membership, linked: Container[NodeId], head: Callable[[], NodeId]
    ) -> None:
        self._membership = membership
        self._linked = linked
        self._head = head
        self._said: dict[NodeId, NodeId] = {}
        """Dead homes, and who has said that it has their books."""

    def said(self, node: NodeId, homes: Iterable[NodeId]) -> None:
        """INHERITS, or this node has taken them on: a node has the books of dead ones."""
        self._said.update(dict.fromkeys(homes, node))

    def home(self, identity: bytes) -> NodeId | None:
        """Return the node to ask about an id; b"": nobody knows of it; None: somebody will."""
        first = node_of(identity)
        if first in self._linked or first == self._membership.own:
            return first
        home = self._membership.home_of(first)
        if home == self._membership.own:  # It may be about to take on what was there.
            return home if self._said.get(first) == home else None
        if home in self._linked:
            return home if self._said.get(first) == home else None
        return None if self._membership.has_keeper(first, self._head()) else b""
