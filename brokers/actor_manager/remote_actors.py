"""Asks the owner node of a remote actor whether the actor is alive.

The GCS maps a name to an actor, but only the owner node knows whether that actor is alive. The
query travels on the peer link, so it arrives after this node's earlier references and kills. The
owner node replies once no termination is in progress (termination.py).
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, node_of

from ..peers.members import LocalNode
from ..peers.successors import Successors
from .manager import ActorManager
from .termination import KILLED, ActorTerminations

OWNER_NODE_TIMEOUT_S = 10.0
"""The longest wait for an unreachable owner node to reconnect or to fail over."""
_POLL_S = 0.05
_UNREACHABLE = "its owner node is unreachable"


@dataclass(eq=False)
class RemoteActors:
    """This node's queries about the actors of other nodes, and its replies to theirs."""

    _local: LocalNode
    _successors: Successors
    _manager: ActorManager
    _terminations: ActorTerminations
    wait_registered: Callable[[ActorId], Awaitable[None]]
    """Waits while this node is registering an actor with the GCS."""

    def __post_init__(self) -> None:
        self._local.members.on_request(peer_messages.ActorRequest, self._on_request)
        self._local.members.spawn_on(peer_messages.WatchActor, self._on_watch)
        self._local.members.spawn_on(peer_messages.KillActor, self._on_kill)

    def is_own(self, actor: ActorId) -> bool:
        return self._successors.owner_node_of(actor) == self._local.node_id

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
        loop = self._local.loop
        deadline = loop.now + OWNER_NODE_TIMEOUT_S + self._local.membership.extra_wait_s
        while (owner_node := self._successors.owner_node_of(actor)) != b"":
            if owner_node is not None:
                try:
                    return await request(owner_node, actor)
                except errors.ActorUnavailableError as error:
                    if error.reason != _UNREACHABLE or not is_idempotent:
                        raise
            else:
                self._local.membership.want_link(node_of(actor), loop.now)
            if loop.now >= deadline:
                raise _unreachable_error(actor, self._local.membership.owner_node_of(actor))
            await loop.sleep(_POLL_S)
        return 0

    async def incarnations(self, owner_node: NodeId, actor: ActorId) -> int:
        """Return an actor's number of incarnations, or 0 if it is dead or has no owner node.

        Raises:
            ActorUnavailableError: the link has ended, or the actor's termination takes too long.
        """
        if owner_node == self._local.node_id:
            await self.wait_registered(actor)
            return await self._terminations.settled(actor, self._local.loop.now)
        try:
            request = peer_messages.ActorRequest(actor=actor)
            reply = await self._local.members.request(owner_node, request, peer_messages.ActorReply)
        except errors.ClusterError:
            if self._successors.owner_node_of(actor) == b"":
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
            incarnations = await self.incarnations(self._local.node_id, message.actor)
        except errors.ActorUnavailableError as error:
            return peer_messages.ActorReply(error=str(error))
        return peer_messages.ActorReply(incarnations=incarnations)

    async def _on_watch(self, peer: NodeId, message: peer_messages.WatchActor) -> None:
        await self.wait_registered(message.actor)
        self._manager.watch(peer, message.actor)

    async def _on_kill(self, _peer: NodeId, message: peer_messages.KillActor) -> None:
        await self.wait_registered(message.actor)
        self._manager.kill(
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
