"""The nodes that this node has a link to, with messages and requests in both directions.

A message leaves at the end of the iteration unless the borrow barrier holds it back
(borrow_barrier.py). A node whose link overflows is added to ``overflowed``, and
brokers/cluster.py then treats it as lost.
"""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate

from msgspec import Struct

from zray.errors import ClusterError, ZrayError
from zray.protocol import knobs
from zray.protocol.codec import encode, kinds_of
from zray.protocol.ids import NodeId, node_of
from zray.protocol.link_packets import Lane
from zray.protocol.peer_messages import (
    FindHeld,
    Held,
    NodeDetails,
    PeerMessage,
    Refused,
    Reply,
    Request,
)
from zray.protocol.roles import Role

from ..processes.requests import PendingRequests
from .borrow_barrier import BorrowBarrier

if TYPE_CHECKING:
    from zray.net.peer_links import PeerLinks
    from zray.net.peer_router import Payload, Sender

    from ..processes.loop import Loop
    from .membership import Membership

_log = logging.getLogger(__name__)

_WORK = Lane.WORK
_CONGESTED_MESSAGES = knobs.waits(100)
"""Messages that can wait do so while a lane's queue is longer than this."""
_CONGESTED_BYTES = knobs.waits(1 << 20)
"""The same limit on the size of that queue."""
TASKS = b"tasks"
"""The sender of the tasks that this node gives to remote workers, and of their lineage. With turns
of its own, that copy of their arguments would take half of a full link."""


class Member(Struct):
    """Another node of the cluster."""

    node: bytes
    address: str
    details: NodeDetails
    link: bytes
    """The name of the outgoing link. It is the address, because the link may be dialled before the
    node's id is known."""
    streams: tuple[bytes, ...] = ()
    """The ids of the incoming streams. There are two if the node has dialled two addresses."""
    role: Role = Role.NODE
    key: bytes = b""
    """The public key that the node has presented."""
    least_lag_s: float = math.inf
    """The least difference between the arrival of a worker's report and its time on that node."""
    begun_messages: set[bytes] = set()
    """The state of relay.admit_fragment()."""


class LostNode(Struct):
    """The record of a lost member."""

    at: float
    """The wall-clock time of the loss."""
    node: NodeId
    reason: str
    address: str
    details: NodeDetails
    nodes_before: int
    """The number of full nodes among the members just before the loss."""


@dataclass(eq=False, repr=False)
class Members(dict[NodeId, Member]):
    """The linked nodes, by node id."""

    _loop: Loop
    links: PeerLinks
    _membership: Membership
    flush_refs: Callable[[], None]
    """Sends the pending ADD_REF and STORED_AT messages, which precede any work."""
    buffer: Callable[[NodeId, bytes, tuple[Payload, ...]], bool]
    """Keeps a message for a node that has no link yet, or returns False if it was lost."""

    def __post_init__(self) -> None:
        self.barrier = BorrowBarrier()
        self.losses: Counter[bytes] = Counter()
        """The number of times that the link to each node was lost. It is sent in LINK_HELLO."""
        self.refused = 0
        """The number of rejected messages from other nodes."""
        self.joining: dict[bytes, str] = {}
        """The address of each link whose handshake has not completed."""
        self.overflowed: set[NodeId] = set()
        """The nodes whose link has rejected a message. Later messages would be invalid without it.
        """
        self.requests = PendingRequests(self._loop)
        self.handlers: dict[type[PeerMessage], Callable[..., None]] = {}
        self.open_handlers: dict[type[PeerMessage], Callable[..., None]] = {}
        for kind in kinds_of(Reply):
            self.on(kind, self._on_reply)

    @property
    def nodes(self) -> list[Member]:
        """The members that run work, which excludes clients and gateways."""
        return [each for each in self.values() if each.role is Role.NODE]

    def round_trip_s(self, node: NodeId) -> float:
        """Return the recent minimum round trip to a node, or 0 if none has been measured."""
        member = self.get(node)
        return 0.0 if member is None else self.links.round_trip_s(member.link)

    def has_left(self, peer: bytes) -> bool:
        """Return whether a peer was a member. The end of a link may overtake its last messages."""
        was_member = peer in self.losses or self._membership.is_dead(peer)
        return was_member and peer not in self

    # -- handlers, which dispatch.py calls -------------------------------------------------------

    def on[M: PeerMessage](
        self, kind: type[M], handler: Callable[Concatenate[NodeId, M, ...], None]
    ) -> None:
        """Register the handler of a member's message. It also gets the payloads, as arguments."""
        assert kind not in self.handlers
        self.handlers[kind] = handler

    def on_any_peer[M: PeerMessage](
        self, kind: type[M], handler: Callable[Concatenate[Sender, M, ...], None]
    ) -> None:
        """Register the handler of a message whose sender needs a valid key, but no membership."""
        assert kind not in self.open_handlers
        self.open_handlers[kind] = handler

    def spawn_on[M: PeerMessage](
        self, kind: type[M], handler: Callable[[NodeId, M], Coroutine[Any, None, None]]
    ) -> None:
        """Register a handler that may wait."""

        def spawn(peer: NodeId, message: M) -> None:
            self._loop.spawn(handler(peer, message))

        self.on(kind, spawn)

    def on_request[Q: Request](
        self, kind: type[Q], handler: Callable[[NodeId, Q], Awaitable[Reply]]
    ) -> None:
        """Register the coroutine that returns the reply to a member's request."""

        async def answer(peer: NodeId, message: Q) -> None:
            try:
                reply = await handler(peer, message)
            except Exception as error:  # The requester may be waiting without a timeout.
                self.refuse(peer, error)
                reply = Refused(error=ascii(error))
            reply.request = message.request
            if peer in self:
                self.send(peer, reply)

        self.spawn_on(kind, answer)

    def _on_reply(self, peer: NodeId, reply: Reply) -> None:
        self.requests.on_reply(peer, reply.request, reply)

    def refuse(self, peer: bytes, error: Exception) -> None:
        """Count and log a message of another node whose handler has failed."""
        self.refused += 1
        if self.refused < 100:
            bug = None if isinstance(error, ZrayError) else error
            _log.warning(f"refused a message of node {peer.hex()}: {error!r}", exc_info=bug)

    # -- sending ---------------------------------------------------------------------------------

    def send(
        self,
        node: NodeId,
        message: PeerMessage,
        payloads: tuple[Payload, ...] = (),
        flush_by: float = 0.0,
        sender: bytes = b"",
    ) -> bool:
        """Send to another node. Return False if it is gone or its link is full.

        Args:
            flush_by: the time until which the message may wait for others (PeerLinks.send()).
            sender: the process whose turn the message takes, which lets others overtake it.
                Otherwise a message about a worker follows that worker's messages or tasks.
        """
        if not sender and (worker := getattr(message, "worker", None)):
            self.fence(TASKS if node_of(worker) == node else worker)
        if message.uses_barrier:
            return self.send_header(node, encode(message), payloads, flush_by, sender)
        return self.deliver(node, encode(message), payloads, message.lane, flush_by, sender)

    def fence(self, sender: bytes) -> None:
        """Make all later messages follow those that have been sent for a process so far."""
        if self.links.has_backlog or self.barrier.waiting_bytes:
            for node, member in self.items():
                self.links.fence(member.link, sender)
                if node in self.barrier.waiting_bytes:
                    self.barrier.admit(node, partial(self.links.fence, member.link, sender))

    async def request[R: Reply](
        self, node: NodeId, message: Request, reply_type: type[R], timeout_s: float = math.inf
    ) -> R:
        """Send a request to a member, and return its reply.

        Raises:
            ClusterError: the node has no link, its link has ended, it has refused the request, or
                the timeout has expired.
        """

        def send(request: int) -> None:
            message.request = request
            self.send(node, message)

        if node not in self:
            raise ClusterError("there is no link to it")
        reply = await self.requests.request(node, send, timeout_s)
        if isinstance(reply, Refused):
            raise ClusterError(f"it has refused the request: {reply.error}")
        if not isinstance(reply, reply_type):
            raise ClusterError("it has sent the wrong kind of reply")
        return reply

    async def confirm_delivery(self, node: NodeId) -> bool:
        """Return whether a member has handled the earlier messages of its current link.

        The node's own messages stay in order, so the reply to an empty request is a cumulative
        acknowledgement. Those of a process need a fence() first.
        """
        try:
            await self.request(node, FindHeld(ids=[]), Held)
        except ClusterError:
            return False
        return True

    def send_header(
        self,
        node: NodeId,
        header: bytes,
        payloads: tuple[Payload, ...],
        flush_by: float = 0.0,
        sender: bytes = b"",
    ) -> bool:
        """Send a packed message, after earlier references have been counted by their owner
        nodes."""
        self.flush_refs()
        if self.barrier.is_open or self.barrier.admit(
            node,
            partial(self.deliver, node, header, payloads, sender=sender),
            len(header) + sum(map(len, payloads)),
        ):
            return self.deliver(node, header, payloads, _WORK, flush_by, sender)
        return True

    def deliver(
        self,
        node: NodeId,
        header: bytes,
        payloads: Sequence[Payload],
        lane: Lane = _WORK,
        flush_by: float = 0.0,
        sender: bytes = b"",
    ) -> bool:
        """Send past the barrier, or buffer the message if the node has no link yet."""
        member = self.get(node)
        if member is None:
            return self.buffer(node, header, tuple(payloads))
        sent = self.links.send(member.link, header, payloads, lane, flush_by, sender)
        if not sent:
            self.mark_overflowed(node)
        return sent

    def mark_overflowed(self, node: NodeId) -> None:
        """Mark a node whose link is full. It is treated as lost after this iteration."""
        self.overflowed.add(node)
        self._loop.is_dirty = True

    def send_on_link(
        self, link: bytes, lane: Lane, message: PeerMessage, payloads: tuple[Payload, ...] = ()
    ) -> bool:
        """Send on a link whose peer need not be a member. Return False if it is full or gone."""
        return self.links.send(link, encode(message), payloads, lane)

    def is_congested(self, link: bytes, lane: Lane = Lane.WORK) -> bool:
        """Return whether a lane's queue is so long that messages that can wait should wait."""
        messages_len, nbytes = self.links.queued(link, lane)
        if messages_len > _CONGESTED_MESSAGES:
            knobs.reached("_CONGESTED_MESSAGES")
        elif nbytes > _CONGESTED_BYTES:
            knobs.reached("_CONGESTED_BYTES")
        else:
            return False
        return True


class LocalNode(Struct, frozen=True):
    """This node's identity, event loop and view of the cluster, which its components share."""

    node_id: NodeId
    role: Role
    loop: Loop
    members: Members
    """The nodes that it has a link to."""
    membership: Membership
    """The nodes that the GCS lists, and its own lease."""
