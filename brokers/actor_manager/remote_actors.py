"""Asks the owner node of a remote actor whether the actor is alive.

The GCS maps a name to an actor, but only the owner node knows whether that actor is alive. The
query travels on the peer link, so it arrives after this node's earlier references and kills. The
owner node replies once no termination is in progress (termination.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, node_of

from .termination import KILLED

if TYPE_CHECKING:
    from ..cluster import Cluster


OWNER_NODE_TIMEOUT_S = 10.0
"""The longest wait for an unreachable owner node to reconnect or to fail over."""
_POLL_S = 0.05
_UNREACHABLE = "its owner node is unreachable"


class RemoteActors:
    """This node's queries about the actors of other nodes, and its replies to theirs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node = cluster, cluster.node
        cluster.members.on_request(peer_messages.ActorRequest, self._on_request)
        cluster.members.spawn_on(peer_messages.WatchActor, self._on_watch)
        cluster.members.spawn_on(peer_messages.KillActor, self._on_kill)

    async def at_owner_node(
        self,
        actor: ActorId,
        request: Callable[[NodeId, ActorId], Awaitable[int]],
        *,
        is_idempotent: bool = True,
    ) -> int:
        """Make a request once an actor's owner node is reachable. Return 0 if the actor has none.

        If the link ends before the reply, an idempotent request is repeated after that node has
        reconnected or failed over.

        Raises:
            ActorUnavailableError: the node has neither reconnected nor failed over in time.
        """
        cluster, loop = self._cluster, self._node.loop
        deadline = loop.now + OWNER_NODE_TIMEOUT_S + cluster.membership.extra_wait_s
        while (owner_node := cluster.successors.owner_node_of(actor)) != b"":
            if owner_node is not None:
                try:
                    return await request(owner_node, actor)
                except errors.ActorUnavailableError as error:
                    if error.reason != _UNREACHABLE or not is_idempotent:
                        raise
            else:
                cluster.membership.want_link(node_of(actor), loop.now)
            if loop.now >= deadline:
                raise _unreachable_error(actor, cluster.membership.owner_node_of(actor))
            await loop.sleep(_POLL_S)
        return 0

    async def incarnations(self, owner_node: NodeId, actor: ActorId) -> int:
        """Return an actor's number of incarnations, or 0 if it is dead or has no owner node.

        Raises:
            ActorUnavailableError: the link has ended, or the actor's termination takes too long.
        """
        cluster, node = self._cluster, self._node
        if owner_node == node.node_id:
            await cluster.gcs.tables.wait_registered(actor)
            return await node.actor_terminations.settled(actor, node.loop.now)
        try:
            request = peer_messages.ActorRequest(actor=actor)
            reply = await cluster.members.request(owner_node, request, peer_messages.ActorReply)
        except errors.ClusterError:
            if cluster.successors.owner_node_of(actor) == b"":
                return 0
            raise _unreachable_error(actor, owner_node) from None
        if reply.error:
            raise errors.ActorUnavailableError(reply.error, actor_id=actor.hex())
        return reply.incarnations

    # -- as the owner node -----------------------------------------------------------------------

    async def _on_request(
        self, _peer: NodeId, message: peer_messages.ActorRequest
    ) -> peer_messages.ActorReply:
        try:
            incarnations = await self.incarnations(self._node.node_id, message.actor)
        except errors.ActorUnavailableError as error:
            return peer_messages.ActorReply(error=str(error))
        return peer_messages.ActorReply(incarnations=incarnations)

    async def _on_watch(self, peer: NodeId, message: peer_messages.WatchActor) -> None:
        await self._cluster.gcs.tables.wait_registered(message.actor)
        self._node.actor_manager.watch(peer, message.actor)

    async def _on_kill(self, _peer: NodeId, message: peer_messages.KillActor) -> None:
        await self._cluster.gcs.tables.wait_registered(message.actor)
        self._node.actor_manager.kill(
            message.actor,
            KILLED,
            no_restart=message.no_restart,
            deletes_state=message.deletes_state,
        )


def _unreachable_error(actor: ActorId, owner_node: NodeId) -> Exception:
    text = (
        f"node {owner_node.hex()}, which owns actor {actor.hex()}, can't be reached now, and no"
        " other node knows whether the actor is alive; look at the network between the nodes, then"
        " try again"
    )
    return errors.ActorUnavailableError(text, actor_id=actor.hex(), reason=_UNREACHABLE)
