"""Releases the dead nodes that this node has taken over, once nothing of them is left.

An id names the node on which it was created, so the GCS must keep a dead node's successor for as
long as an object or an actor has such an id. Only the successor knows that.
"""

import contextlib
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs
from zray.protocol.ids import NodeId, node_of

from ..gcs import commands

if TYPE_CHECKING:
    from ..cluster import Cluster

_CHECK_S = 5.0
_NEW_NODES_MIN = knobs.tunes(8, tiny=1)
"""A check reads the whole directory, so it waits until this node has taken over this many more."""
_RELEASES_MAX = knobs.tunes(100, tiny=1)
"""The nodes that one command releases."""


class Inheritance:
    """The dead nodes for which this node answers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node = cluster, cluster.node
        self._kept_count = 0
        """The number of dead nodes that the last check has found in use."""
        cluster.node.loop.spawn(self._run())

    async def _run(self) -> None:
        membership = self._cluster.membership
        while True:
            await self._node.loop.sleep(_CHECK_S)
            _own, *dead_nodes = membership.nodes_represented_by(membership.own)
            # A node without a link may have yet to report its references.
            if len(dead_nodes) >= self._kept_count + _NEW_NODES_MIN and membership.is_fully_linked:
                with contextlib.suppress(errors.GcsError):  # The next check tries again.
                    await self._release_unused(dead_nodes)

    async def _release_unused(self, dead_nodes: list[NodeId]) -> None:
        cluster, node = self._cluster, self._node
        transfer = cluster.remote_objects.ownership_transfer
        used = {*map(node_of, node.objects.entries), *map(node_of, node.actor_manager.actors)}
        may_recover = cluster.lineage_failover.may_recover
        unused = [each for each in dead_nodes if each not in used and not may_recover(each)]
        released = [*filter(transfer.is_settled, unused)][:_RELEASES_MAX]
        kept = sorted({*dead_nodes} - {*released})
        incarnation = cluster.membership.incarnation
        await cluster.gcs_tables.request(
            commands.Inheritance(node.node_id, incarnation, kept, released)
        )
        self._kept_count = len(dead_nodes) - len(unused)

    def forget(self, dead_node: NodeId) -> None:
        """Forget a node that its successor has released, or whose row the GCS has pruned."""
        self._cluster.successors.forget(dead_node)
        self._node.objects.ownership.successors.pop(dead_node, None)
        if not self._cluster.membership.is_dead(dead_node):
            self._node.scheduler.feasibility.table.forget(dead_node)
