"""Resolves which node to ask about an id whose original node may be dead.

The GCS node table names the successor of a dead node (membership.py). That successor is asked only
after it has announced the failover itself (FAILOVER_BEGIN), because it may learn of the death later
than this node. While an owner node is unreachable and not yet declared dead, callers wait.
"""

from collections.abc import Callable, Container, Iterable

from zray.protocol.ids import NodeId, node_of

from .membership import Membership


class Successors:
    """The owner nodes that this node can currently ask.

    Args:
        linked: the reachable nodes.
        head: returns the node that runs the only GCS process. No failover follows its death.
    """

    def __init__(
        self, membership: Membership, linked: Container[NodeId], head: Callable[[], NodeId]
    ) -> None:
        self._membership = membership
        self._linked = linked
        self._head = head
        self._announced: dict[NodeId, NodeId] = {}
        """For each dead node, the successor that has announced its failover."""

    def announced(self, node: NodeId, dead_nodes: Iterable[NodeId]) -> None:
        """Record that a node, possibly this one, has taken over dead nodes."""
        self._announced.update(dict.fromkeys(dead_nodes, node))

    def forget(self, dead_node: NodeId) -> None:
        self._announced.pop(dead_node, None)

    def has_live_owner(self, node: NodeId) -> bool:
        """Return whether a lost node may come back, or has or may get a successor."""
        return self._membership.has_live_owner(node, self._head())

    def owner_node_of(self, any_id: bytes) -> NodeId | None:
        """Return the node to ask about an id: b"" if there is none, and None if it is not known
        yet.
        """
        original = node_of(any_id)
        if original in self._linked or original == self._membership.own:
            return original
        owner_node = self._membership.owner_node_of(original)
        if owner_node == self._membership.own:  # This node may not have finished the failover yet.
            return owner_node if self._announced.get(original) == owner_node else None
        if owner_node in self._linked:
            return owner_node if self._announced.get(original) == owner_node else None
        return None if self.has_live_owner(original) else b""
