"""Who is there, and the way to each: what a room is handed that speaks to other nodes.

What    Members has a row for each node that this one is linked to, and sends to them: at once, or
        when the fence of the objects lets a message go. A node that does not take what it is sent
        is noted in ``overflowed``, and brokers/cluster.py does what follows.
Never   decides who belongs to the cluster (membership.py), or what is said.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from zray._records import define
from zray.net.peer_dealers import Links
from zray.net.peer_router import Payload
from zray.protocol import frames, peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.roles import Role

from ..processes.loop import Loop

_CLOGGED_MESSAGES = 100
_CLOGGED_BYTES = 1 << 20


@define
class Member:
    """Another node of the cluster."""

    node: bytes
    address: str
    details: dict[str, Any]
    link: bytes
    """What Links knows it by: the address, where we dialled before we knew who is there."""
    stream: bytes = b""
    """Of the link it sends on: what comes on an older one is of an earlier life."""
    role: Role = Role.NODE
    key: bytes = b""
    """The public key it has shown."""


@define
class LostNode:
    """A member that is gone."""

    at: float
    """The time of day."""
    node: NodeId
    reason: str
    address: str
    details: dict[str, Any]


class Fence(Protocol):
    """What a message to another node may have to wait for."""

    def may_go(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Return whether a message may be sent now; where not, the fence sends it when it may."""

    def keep_early(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Keep a message for a node that is not a member yet; False where it was one."""


class Members(dict[NodeId, Member]):
    """The other nodes that are there, by their ids.

    Args:
        links: that they are reached by.
        loop: of this node.
    """

    fence: Fence
    """Set before anything is sent."""

    def __init__(self, links: Links, loop: Loop) -> None:
        super().__init__()
        self.links = links
        self.joining: dict[bytes, str] = {}
        """Addresses that we dial without knowing who is there, by their links."""
        self.overflowed: set[NodeId] = set()
        """Nodes that did not take a message: without it nothing they are told makes sense."""
        self._loop = loop

    @property
    def nodes(self) -> list[Member]:
        """Those that lend and run: neither clients nor gateways."""
        return [each for each in self.values() if each.role is Role.NODE]

    def send(
        self, node: NodeId, kind: int, *fields: Any, payloads: tuple[Payload, ...] = ()
    ) -> bool:
        """Send to another node; False where it is gone, or does not read."""
        header = frames.pack(kind, *fields, payloads=len(payloads))
        if kind in peer_messages.UNFENCED:
            return self.deliver(node, header, payloads)
        return self.send_header(node, header, payloads)

    def send_header(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Send what is packed already, when what was held before it is counted."""
        if self.fence.may_go(node, header, payloads):
            return self.deliver(node, header, payloads)
        return True

    def deliver(self, node: NodeId, header: bytes, payloads: Sequence[Payload]) -> bool:
        """Hand a message to the link now, or keep it where the link is to come."""
        member = self.get(node)
        if member is None:
            return self.fence.keep_early(node, header, tuple(payloads))
        sent = self.links.send(member.link, header, payloads)
        if not sent:
            self.overflows(node)
        return sent

    def overflows(self, node: NodeId) -> None:
        """A node does not take what it is sent: it is lost after this wake."""
        self.overflowed.add(node)
        self._loop.stirred = True

    def send_by(
        self, link: bytes, kind: int, *fields: Any, payloads: tuple[Payload, ...] = ()
    ) -> bool:
        """Send by a link to whoever is there, member or not; False where it is full, or gone."""
        return self.links.send(link, frames.pack(kind, *fields, payloads=len(payloads)), payloads)

    def is_clogged(self, link: bytes) -> bool:
        """Return whether so much waits for a link already that what can wait should."""
        messages_len, nbytes = self.links.queued(link)
        return messages_len > _CLOGGED_MESSAGES or nbytes > _CLOGGED_BYTES
