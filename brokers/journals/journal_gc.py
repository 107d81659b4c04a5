"""Garbage collection of the journals in a node's directory.

A journal outlives its actor if the notice of the actor's death does not reach this node: the owner
node died, a link was down, or this node ran an earlier incarnation or was an earlier successor. The
collector goes through the journals a few at a time and asks each actor's owner node whether the
actor is dead.

An unreachable owner node is never a reason to delete a journal, which may be the last copy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zray.errors import ActorUnavailableError
from zray.protocol import knobs
from zray.protocol.ids import ActorId

from ..processes.loop import SWEEP_S

if TYPE_CHECKING:
    from ..cluster import Cluster


ROUND_S = 2.0
"""The pause between two passes over the directory."""

_BATCH = knobs.waits(25, tiny=1)
"""The number of journals checked at once, so that thousands of them cause no burst of requests."""


class JournalCollector:
    """The journal collector of one node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node = cluster, cluster.node
        self._pending: set[ActorId] = set()
        self._node.loop.spawn(self._run())

    async def _run(self) -> None:
        loop = self._node.loop
        while True:
            await loop.sleep(ROUND_S)
            # A deletion of its state may have removed the journal of an actor that was moving.
            actors = {*self._cluster.journals.stored(), *self._node.restart_pins.awaited_actors()}
            for count, actor in enumerate(sorted(actors), 1):
                loop.spawn(self._collect(actor))
                if count % _BATCH == 0:
                    knobs.reached("_BATCH")
                    await loop.sleep(SWEEP_S)

    async def _collect(self, actor: ActorId) -> None:
        if await self._is_dead(actor):
            self._cluster.journals.on_actor_died(actor)
            self._node.restart_pins.release(actor)  # The journal made its worker keep them.

    async def _is_dead(self, actor: ActorId) -> bool:
        cluster, membership = self._cluster, self._cluster.membership
        if membership.is_dead(membership.owner_node_of(actor)):
            return True  # The owner node died without a successor.
        owner_node = cluster.successors.owner_node_of(actor)
        if owner_node == membership.own:
            return actor not in self._node.actor_manager.actors
        if not owner_node or actor in self._pending:
            return False
        self._pending.add(actor)
        try:
            incarnations = await cluster.remote_actors.incarnations(owner_node, actor)
        except ActorUnavailableError:
            return False
        finally:
            self._pending.remove(actor)
        # A lost link to the owner node is also reported as "dead", and proves nothing.
        return not incarnations and cluster.successors.owner_node_of(actor) == owner_node
