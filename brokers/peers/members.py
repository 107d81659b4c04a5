"""The nodes that this node has a link to, and sending to them.

A message leaves at once unless the borrow barrier holds it back
(brokers/objects/borrow_barrier.py). A node whose link overflows is added to ``overflowed``, and
brokers/cluster.py then treats it as lost.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Protocol

from msgspec import Struct

from zray.errors import ClusterError
from zray.net.peer_links import PeerLinks
from zray.net.peer_router import Payload
from zray.protocol import frames, peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.link_packets import Lane
from zray.protocol.roles import Role

from ..processes.loop import Loop
from ..processes.requests import PendingRequests

_CONGESTED_MESSAGES = 100
_CONGESTED_BYTES = 1 << 20
_LANES = {
    peer_messages.RENEW_ACTOR_LEASE: Lane.LEASE,
    peer_messages.ACTOR_LEASE_RENEWED: Lane.LEASE,
    peer_messages.GCS_LEADER: Lane.GCS,
    peer_messages.TRANSFER: Lane.TRANSFER,
}
"""The messages that may overtake those of Lane.WORK."""


class Member(Struct):
    """Another node of the cluster."""

    node: bytes
    address: str
    details: dict[str, Any]
    link: bytes
    """The name of the outgoing link. It is the address, because the link may be dialled before the
    node's id is known."""
    streams: tuple[bytes, ...] = ()
    """The ids of the incoming streams. There are two if the node has dialled two addresses."""
    role: Role = Role.NODE
    key: bytes = b""
    """The public key that the node has presented."""


class LostNode(Struct):
    """The record of a lost member."""

    at: float
    """The wall-clock time of the loss."""
    node: NodeId
    reason: str
    address: str
    details: dict[str, Any]


class SendBarrier(Protocol):
    """A barrier that may hold back messages to other nodes."""

    def admit(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Return whether a message may be sent now. If not, the barrier sends it later."""

    def buffer_until_joined(
        self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]
    ) -> bool:
        """Buffer a message for a node that is not a member yet. Return False for a former
        member."""


class Members(dict[NodeId, Member]):
    """The linked nodes, by node id."""

    barrier: SendBarrier
    """Must be set before anything is sent."""

    def __init__(self, links: PeerLinks, loop: Loop) -> None:
        super().__init__()
        self.links = links
        self.joining: dict[bytes, str] = {}
        """The address of each link whose handshake has not completed."""
        self.overflowed: set[NodeId] = set()
        """The nodes whose link has rejected a message. Later messages would be invalid without it.
        """
        self.requests = PendingRequests(loop)
        self._loop = loop

    @property
    def nodes(self) -> list[Member]:
        """The members that run work, which excludes clients and gateways."""
        return [each for each in self.values() if each.role is Role.NODE]

    def send(
        self, node: NodeId, kind: int, *fields: Any, payloads: tuple[Payload, ...] = ()
    ) -> bool:
        """Send to another node. Return False if it is gone or its link is full."""
        header = frames.pack(kind, *fields, payloads=len(payloads))
        if kind in peer_messages.BARRIER_EXEMPT:
            return self.deliver(node, header, payloads, _LANES.get(kind, Lane.WORK))
        return self.send_header(node, header, payloads)

    async def request(
        self, node: NodeId, kind: int, *fields: Any, timeout_s: float = math.inf
    ) -> Any:
        """Send a request to a member, and return its reply.

        Raises:
            ClusterError: the node has no link, its link has ended, or the timeout has expired.
        """
        if node not in self:
            raise ClusterError("there is no link to it")
        return await self.requests.request(
            node, lambda request: self.send(node, kind, request, *fields), timeout_s
        )

    def on_reply(self, node: NodeId, request: int, *fields: Any) -> None:
        self.requests.on_reply(node, request, fields)

    def send_header(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Send a packed message, after earlier references have been counted by their owner
        nodes."""
        if self.barrier.admit(node, header, payloads):
            return self.deliver(node, header, payloads)
        return True

    def deliver(
        self, node: NodeId, header: bytes, payloads: Sequence[Payload], lane: Lane = Lane.WORK
    ) -> bool:
        """Send past the barrier, or buffer the message if the node has no link yet."""
        member = self.get(node)
        if member is None:
            return self.barrier.buffer_until_joined(node, header, tuple(payloads))
        sent = self.links.send(member.link, header, payloads, lane)
        if not sent:
            self.mark_overflowed(node)
        return sent

    def mark_overflowed(self, node: NodeId) -> None:
        """Mark a node whose link is full. It is treated as lost after this iteration."""
        self.overflowed.add(node)
        self._loop.is_dirty = True

    def send_on_link(
        self, link: bytes, lane: Lane, kind: int, *fields: Any, payloads: tuple[Payload, ...] = ()
    ) -> bool:
        """Send on a link whose peer need not be a member. Return False if it is full or gone."""
        header = frames.pack(kind, *fields, payloads=len(payloads))
        return self.links.send(link, header, payloads, lane)

    def is_congested(self, link: bytes, lane: Lane = Lane.WORK) -> bool:
        """Return whether a lane's queue is so long that messages that can wait should wait."""
        messages_len, nbytes = self.links.queued(link, lane)
        return messages_len > _CONGESTED_MESSAGES or nbytes > _CONGESTED_BYTES
