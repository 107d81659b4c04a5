"""The receiving side of the peer links: delivers each stream in order, without gaps or repeats.

A stream ends if either side ends it, if its key is revoked, or if it has had no connection for the
links' timeout. A bare message, which is not a packet, belongs to no stream and is delivered as it
comes: Raft does its own retransmission, and other releases must get an error about their version.

An ended stream leaves a tombstone, as in TCP's TIME_WAIT. It lasts longer than its sender may
retransmit the first message, so no stream opens twice.
"""

import time
from collections import Counter, OrderedDict, deque
from typing import NamedTuple

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol import link_packets as packets
from zray.protocol.ids import NodeId
from zray.protocol.link_batches import unpack_batch
from zray.protocol.link_fragments import Reassembler
from zray.protocol.link_packets import MARKER, PREFIX
from zray.protocol.link_streams import OVERHEAD_BYTES, ReceiveStream
from zray.protocol.roles import Role

from .link_routes import ReturnPath, Route, Routes
from .peer_links import OPENING_S, TICK_S_MAX, PeerLinks
from .peer_router import LinkMessage, Payload, Sender

_ENDED_MAX = knobs.waits(65_536)
"""The number of tombstones of one member. Its new streams wait until one has expired."""
_TOMBSTONE_S = knobs.rebuilds(2 * OPENING_S)
"""The lifetime of a tombstone. The second half covers packets that are still in transit."""
_STREAMS_PER_PEER_MAX = knobs.waits(32)
"""The number of streams of one peer, which has several only while it dials this node by several
addresses. Further ones wait."""
_SKIPPED_MAX = knobs.waits(256, tiny=2)
"""The number of packets without a message for the caller that one call handles. Further ones wait
for the next call."""
_PREFIX_BYTES = PREFIX.size


class _Incoming:
    """One incoming stream."""

    def __init__(self, sender: Sender, route: Route) -> None:
        self.sender = sender
        self.stream = ReceiveStream()
        self.fragments = Reassembler()
        self.path = ReturnPath(route)
        self.epoch = 0
        self.silent_s = 0.0
        self.is_rejected = False


class _Tombstone(NamedTuple):
    route: Route
    member: str
    expires_at: float


class PeerInbox:
    """The messages that other nodes send to this one.

    Poll ``descriptors`` for reading. If one is readable or ``has_pending`` is true, call receive()
    until it returns None, and then empty ``departed``. Call tick() a few times a second.
    """

    def __init__(self, routes: Routes, links: PeerLinks) -> None:
        self._routes = routes
        self._router = routes.router
        self._links = links
        self._own = links.own
        self.address = routes.address
        self.port = routes.router.port
        self.descriptors = routes.router.descriptors
        self.departed: deque[Sender] = deque()
        """The senders of ended streams and of closed connections. The caller removes them."""
        self._batch: deque[LinkMessage] = deque()
        """The messages of the last packet that receive() has not returned yet."""
        self._streams: dict[bytes, _Incoming] = {}
        self._by_peer: dict[NodeId, list[_Incoming]] = {}
        self._ended: OrderedDict[bytes, _Tombstone] = OrderedDict()
        self._ended_counts: Counter[str] = Counter()
        """The number of tombstones of each member."""
        self._uptime_s = 0.0
        """The clock of the tombstones. It omits stalls, during which old packets stay queued."""
        self._resets: list[tuple[Route, bytes]] = []
        self._ticked_at = time.monotonic()

    @property
    def server_key(self) -> bytes:
        """The key that peers pass to PeerLinks.connect(). It changes with a key rotation."""
        return self._router.server_key

    @property
    def refused(self) -> Counter[str]:
        """The number of rejected connections and handshakes, by reason."""
        return self._router.refused

    @property
    def has_pending(self) -> bool:
        """Whether receive() has work that no descriptor signals."""
        routes = self._routes
        is_queued = bool(self._batch or routes.dealers.replies or self.departed)
        return is_queued or routes.has_unread or self._router.has_departures

    def is_drained(self) -> bool:
        """Return whether the caller may poll again without another receive(), handshakes aside."""
        routes = self._routes
        if self._batch or routes.dealers.replies or self.departed or not self._router.is_drained():
            return False
        routes.has_unread = False
        return True

    @property
    def has_departures(self) -> bool:
        """Whether a connection has closed, which only receive() with handshakes reports."""
        return self._router.has_departures

    # -- receiving -------------------------------------------------------------------------------

    def receive(self, *, serves_handshakes: bool = True) -> LinkMessage | None:
        """Return the next message as (sender, header, payloads), or None.

        Args:
            serves_handshakes: False is faster, for a caller that has seen only the first descriptor
                become readable.
        """
        batch = self._batch
        if batch:
            return batch.popleft()
        for _ in range(_SKIPPED_MAX):
            arrival = self._routes.receive(serves_handshakes=serves_handshakes)
            if arrival is None:
                while self._router.departed:
                    self.departed.append(self._router.departed.popleft())
                    self._routes.dealers.wake()  # The links may now see that the peer has exited.
                return None
            route, sender, header, payloads = arrival
            if packets.is_packet(header):
                self._on_packet(route, sender, header, payloads)
                if batch:
                    return batch.popleft()
                if not serves_handshakes and self.is_drained():
                    return None
            elif header and not (route.is_dialled or header.startswith(packets.OWN_VERSION_NOTICE)):
                return sender, header, payloads
        knobs.reached("_SKIPPED_MAX")
        self._routes.has_unread = True
        self._routes.dealers.wake()
        return None

    def _on_packet(
        self, route: Route, sender: Sender, packet: bytes, payloads: list[Payload]
    ) -> None:
        _, kind, source, destination, stream_id, epoch, number = PREFIX.unpack_from(packet)
        if kind >= packets.ACK:
            self._links.on_reply(route, packet)
            return None
        incoming = self._streams.get(stream_id)
        if incoming is None:
            is_ours = destination in (self._own, packets.ANY_NODE)
            if not is_ours or stream_id in self._ended or kind == packets.END:
                self._reply(route, packets.RESET, stream_id)
                return None
            if kind != packets.DATA or number:
                self._reply(route, packets.GAP, stream_id, epoch)
                return None
            incoming = self._open(route, sender, source, stream_id)
        if incoming is None or (sender.key != incoming.sender.key and not _rekey(incoming, sender)):
            return None
        incoming.silent_s = 0.0
        header = packet[_PREFIX_BYTES:]
        if kind == packets.DATAGRAM:
            incoming.path.control = route
            if header:
                self._batch.append((incoming.sender, header, payloads))
            else:
                self._links.on_keepalive(incoming.sender.peer, route, number)
            return
        if epoch >= incoming.epoch:  # Otherwise the packet is a straggler on an abandoned route.
            incoming.epoch = epoch
            if route != incoming.path.route:
                incoming.path = ReturnPath(route)
                self._links.set_return_path(incoming.sender.peer, incoming.path)
        stream = incoming.stream
        if kind == packets.DATA:
            try:
                reply = self._on_data(incoming, epoch, number, header, payloads)
            except RemoteProtocolError:
                self.refuse(incoming.sender, "malformed packet")
                return
        elif kind == packets.PROBE:
            reply = stream.on_probe(number)
        else:
            self._close(incoming)
            reply = packets.RESET
        if reply is not None:
            echo = header[: packets.TIMESTAMP.size] if kind == packets.PROBE else b""
            self._routes.send(route, self._prefix(reply, stream_id, epoch, stream.received) + echo)

    def _on_data(
        self, incoming: _Incoming, epoch: int, number: int, body: bytes, following: list[Payload]
    ) -> int | None:
        """Accept the new messages of a batch, and return the reply, if one is due."""
        last_reply = None
        for frames in unpack_batch(body, following):
            nbytes = OVERHEAD_BYTES + sum(map(len, frames))
            is_next, reply = incoming.stream.on_data(epoch, number, nbytes)
            # A gateway's messages are small, and its key must not claim the memory for fragments.
            if is_next and not frames[0] and incoming.sender.role is not Role.GATEWAY:
                if whole := incoming.fragments.add(frames[1:]):
                    self._batch.append((incoming.sender, bytes(whole[0]), whole[1:]))
            elif is_next:
                self._batch.append((incoming.sender, bytes(frames[0]), frames[1:]))
            last_reply = reply or last_reply
            number += 1
        return last_reply

    def _reply(
        self, route: Route, kind: int, stream_id: bytes, epoch: int = 0, number: int = 0
    ) -> None:
        self._routes.send(route, self._prefix(kind, stream_id, epoch, number))

    def _prefix(self, kind: int, stream_id: bytes, epoch: int = 0, number: int = 0) -> bytes:
        return PREFIX.pack(MARKER, kind, self._own, packets.ANY_NODE, stream_id, epoch, number)

    # -- the life of a stream --------------------------------------------------------------------

    def _open(
        self, route: Route, sender: Sender, source: NodeId, stream_id: bytes
    ) -> _Incoming | None:
        """Accept a stream if its sender may use the name ``source``."""
        if route.is_between_drivers:
            # The forwarding node has checked the name, but each node binds names on its own.
            others = self._by_peer.get(source, ())
            is_allowed = all(each.sender.member == sender.member for each in others)
        elif route.is_dialled:
            # The server of a connection announces no name in the handshake.
            holder = self._router.holder_of(sender.key, source)
            is_allowed = self._routes.is_outbound_only and holder is not None
        else:
            is_allowed = source == sender.peer
        if not is_allowed:
            return None
        for other in list(self._by_peer.get(source, ())):
            if other.sender.member != sender.member:  # A node has taken its name from a client.
                self.end(other.sender.stream)
        if len(self._by_peer.get(source, ())) >= _STREAMS_PER_PEER_MAX:
            knobs.reached("_STREAMS_PER_PEER_MAX")
            return None
        if self._ended_counts[sender.member] >= _ENDED_MAX:
            knobs.reached("_ENDED_MAX")
            return None
        named = Sender(source, sender.role, sender.key, sender.address, stream_id, sender.member)
        incoming = self._streams[stream_id] = _Incoming(named, route)
        self._by_peer.setdefault(source, []).append(incoming)
        self._links.set_return_path(source, incoming.path)
        return incoming

    def _close(self, incoming: _Incoming) -> None:
        sender = incoming.sender
        del self._streams[sender.stream]
        if self._batch and self._batch[0][0].stream == sender.stream:
            self._batch.clear()
        expires_at = self._uptime_s + _TOMBSTONE_S
        self._ended[sender.stream] = _Tombstone(incoming.path.route, sender.member, expires_at)
        self._ended_counts[sender.member] += 1
        others = self._by_peer[sender.peer]
        others.remove(incoming)
        if not others:
            del self._by_peer[sender.peer]
        self._links.set_return_path(sender.peer, others[-1].path if others else None)
        self.departed.append(sender)
        self._routes.dealers.wake()

    def end(self, stream_id: bytes) -> None:
        """End a stream. Its sender is told with the next tick, which paces its next attempt."""
        incoming = self._streams.get(stream_id)
        if incoming is not None:
            self._close(incoming)
            self._resets.append((incoming.path.route, stream_id))

    def _route_to(self, sender: Sender) -> Route:
        incoming = self._streams.get(sender.stream)
        if incoming is not None:
            return incoming.path.route
        tombstone = self._ended.get(sender.stream)
        return Route(sender.stream, False) if tombstone is None else tombstone.route

    def reject(self, sender: Sender, reason: str) -> None:
        """Tell a sender why it is not admitted. This needs no new connection."""
        packet = self._prefix(packets.REJECT, sender.stream) + reason.encode()
        self._routes.send(self._route_to(sender), packet)
        if sender.stream in self._streams:
            self._streams[sender.stream].is_rejected = True

    def refuse(self, sender: Sender, reason: str) -> None:
        """End the stream and the connection of a sender that has violated the protocol."""
        route, incoming = self._route_to(sender), self._streams.get(sender.stream)
        self.end(sender.stream)
        if incoming is not None and incoming.is_rejected:
            return  # Closing the connection would discard the reason.
        if not route.is_dialled and not route.hop:
            self._router.refuse(route.connection, reason)

    def tick(self) -> None:
        """End the streams that have timed out or lost their key. The errors are PeerRouter's."""
        now = time.monotonic()
        elapsed_s, self._ticked_at = min(now - self._ticked_at, TICK_S_MAX), now
        self._uptime_s += elapsed_s
        self._expire_tombstones()
        while self._resets:
            route, stream_id = self._resets.pop()
            self._reply(route, packets.RESET, stream_id)
        for stream_id, incoming in list(self._streams.items()):
            route = incoming.path.route
            if route.hop or not self._routes.is_open(route):
                incoming.silent_s += elapsed_s
            if incoming.silent_s > self._links.timeout_s:
                self.end(stream_id)
        self._router.tick()
        for stream_id, incoming in list(self._streams.items()):
            # The forwarding node enforces the revocation of another driver's key.
            is_listed = not incoming.path.route.is_between_drivers
            if is_listed and self._router.holder_of(incoming.sender.key) is None:
                self.end(stream_id)

    def _expire_tombstones(self) -> None:
        while self._ended and next(iter(self._ended.values())).expires_at <= self._uptime_s:
            knobs.reached("_TOMBSTONE_S")
            _stream_id, tombstone = self._ended.popitem(last=False)
            self._ended_counts[tombstone.member] -= 1
            if not self._ended_counts[tombstone.member]:
                del self._ended_counts[tombstone.member]

    def close(self) -> None:
        self._router.close()


def _rekey(incoming: _Incoming, new: Sender) -> bool:
    """Let a stream go on under another key of the same member, after a key rotation."""
    old = incoming.sender
    if (new.member, new.role) != (old.member, old.role):
        return False
    incoming.sender = Sender(old.peer, old.role, new.key, new.address, old.stream, old.member)
    return True
