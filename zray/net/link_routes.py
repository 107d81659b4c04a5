"""Carries packets in both directions of every connection, directly or through other nodes.

A route keeps packets in order, and may lose any of them; the streams above it retransmit.

A remote driver may be able to connect to a single node only. That node then forwards its packets,
and keeps no state for that (source routing):

    FORWARD    [hop]                from either end: pass the packet on to this connection of yours
    FORWARDED  [hop, key, address]  to the other end: the packet came by this connection of mine,
                                    from the holder of this key at this IP address

A hop is a node's advertised address, or the routing id of an accepted connection. The forwarding
node vouches for the key, so only the holder of a node's key may send FORWARDED. The receiver looks
up the key's role in its own list.

Two remote drivers always talk through a node. The hop is then the other driver's outbound-only
address, which names its id. The node passes the packet back along the route by which that driver
reaches it, so a second node may wrap it in another FORWARDED. A driver's list lacks the keys of
other drivers, so the first node also vouches for the key's role and member (_DriverOrigin).
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from zray.errors import RemoteProtocolError, SecurityError
from zray.protocol import link_packets as packets
from zray.protocol.codec import matches
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.roles import Role

from .peer_dealers import PeerDealers
from .peer_router import Payload, PeerRouter, Sender

CONTROL = b" control"
"""Follows a link's name in the name of its control connection."""

_FORWARD = bytes((packets.MARKER, packets.FORWARD))
_FORWARDED = bytes((packets.MARKER, packets.FORWARDED))


class Route(Struct, frozen=True, gc=False):
    """The way to a peer.

    Args:
        connection: the name of a dialled connection, or the routing id of an accepted one.
        hop: the next connection if the node at the other end is to forward packets, or b"".
    """

    connection: bytes
    is_dialled: bool
    hop: bytes = b""

    @property
    def is_between_drivers(self) -> bool:
        return packets.is_outbound_only(self.hop.decode("latin-1"))


class ReturnPath(Struct):
    """The routes by which the packets of an incoming stream have last arrived."""

    route: Route
    control: Route | None = None


class _DriverOrigin(NamedTuple):
    """The fields of a FORWARDED from one remote driver to another."""

    hop: bytes
    key: bytes
    address: str
    is_gateway: bool
    member: str


Arrival = tuple[Route, Sender, bytes, list[Payload]]
"""A message with the route back to its sender."""


class Routes:
    """All connections of one node to its peers.

    Args:
        address: the node's advertised address.
        is_driver: whether the node is a client or a gateway. An outbound-only node always is.
    """

    def __init__(
        self, router: PeerRouter, dealers: PeerDealers, address: str, *, is_driver: bool = False
    ) -> None:
        self.router = router
        self.dealers = dealers
        self.address = address
        self.is_outbound_only = packets.is_outbound_only(address)
        self.is_driver = is_driver or self.is_outbound_only
        self.nodes: dict[bytes, bytes] = {}
        """The dialled connection of each linked full node, by its advertised address."""
        self.drivers: set[str] = set()
        """The outbound-only address of each linked remote driver. The node forwards packets only
        to ``nodes``, and among ``drivers``."""
        self.return_paths: dict[str, ReturnPath] = {}
        """The way back to each peer, by its outbound-only address."""
        self.has_unread = False
        """Whether the router has a message that its descriptor will not signal."""

    def is_open(self, route: Route) -> bool:
        """Return whether the first connection of a route is up."""
        if route.is_dialled:
            return self.dealers.is_connected(route.connection)
        return self.router.is_open(route.connection)

    def send(self, route: Route, header: bytes, payloads: Sequence[Payload] = ()) -> None:
        """Send a packet, or drop it if the connection is down or full."""
        connection, is_dialled, hop = route.connection, route.is_dialled, route.hop
        if hop:
            header, payloads = _FORWARD + hop, (header, *payloads)
        if is_dialled:
            if self.dealers.is_connected(connection):
                self.dealers.send(connection, header, payloads)
        elif self.router.reply(connection, header, payloads):
            self.has_unread = True
            self.dealers.wake()

    def control_route(self, route: Route) -> Route | None:
        """Return the twin of a dialled route on a second connection, or None until that is up.

        The connection is dialled on demand, because most pairs of nodes exchange no leases.
        """
        control = route.connection + CONTROL
        if self.dealers.is_connected(control):
            return Route(control, True, route.hop)
        try:
            self.dealers.connect_beside(control, route.connection)
        except SecurityError:
            return None  # The first connection reports the revoked key.
        return None

    def receive(self, *, serves_handshakes: bool) -> Arrival | None:
        """Return the next message for this node, and forward those for others.

        A forwarded or invalid message is returned without a header, so that the caller can bound
        the work of one iteration.
        """
        if self.dealers.replies:
            connection, key, header, payloads = self.dealers.replies.popleft()
            route, sender = Route(connection, True), self.router.holder_of(key)
            if sender is None or header[:1] != _FORWARD[:1]:
                return route, _NOBODY, b"", payloads
        else:
            received = self.router.receive() if serves_handshakes else self.router.receive_data()
            if received is None:
                self.has_unread = False
                return None
            sender, header, payloads = received
            route = Route(sender.stream, False)
        start = header[:2]
        if start == _FORWARD:
            self._forward(route, sender, header[2:], payloads)
            return route, _NOBODY, b"", payloads
        if start == _FORWARDED:
            return self._unwrap(route, sender, header[2:], payloads) or (route, _NOBODY, b"", [])
        return route, sender, header, payloads

    def _forward(self, origin: Route, sender: Sender, hop: bytes, frames: list[Payload]) -> None:
        prefix = bytes(frames[0][: packets.PREFIX.size]) if frames else b""
        if origin.is_dialled:
            if sender.role is not Role.NODE:
                return
            onward, back = Route(hop, False), self._address_of(origin.connection)
        elif not packets.is_packet(prefix) or prefix[packets.SOURCE_AT] != sender.peer:
            return
        elif hop in self.nodes:
            onward, back = Route(self.nodes[hop], True), origin.connection
            if prefix[packets.KIND_AT] == packets.DATAGRAM:
                onward = self.control_route(onward) or onward
        else:
            self._forward_to_driver(sender, hop.decode("latin-1"), frames)
            return
        self.send(onward, _FORWARDED + packb((back, sender.key, sender.address)), frames)

    def _forward_to_driver(self, sender: Sender, hop: str, frames: list[Payload]) -> None:
        back, path = packets.outbound_only_address(sender.peer), self.return_paths.get(hop)
        if path is None or hop not in self.drivers or back not in self.drivers:
            return
        onward = path.route
        is_datagram = frames[0][packets.KIND_AT] == packets.DATAGRAM
        if is_datagram and path.control is not None and self.is_open(path.control):
            onward = path.control
        is_gateway = sender.role is Role.GATEWAY
        origin = _DriverOrigin(back.encode(), sender.key, sender.address, is_gateway, sender.member)
        self.send(onward, _FORWARDED + packb(tuple(origin)), frames)

    def _address_of(self, connection: bytes) -> bytes:
        link = connection.removesuffix(CONTROL)
        if link in self.nodes:
            return link
        return next((address for address, each in self.nodes.items() if each == link), link)

    def _unwrap(
        self, route: Route, forwarder: Sender, packed: bytes, frames: list[Payload]
    ) -> Arrival | None:
        origin = _vouched_origin(forwarder, packed)
        if not (frames and matches(origin, tuple[bytes, bytes, str])):
            return self._unwrap_from_driver(route, origin, frames)
        hop, key, address = origin
        header = bytes(frames[0])
        if header.startswith(_FORWARDED):
            inner = _vouched_origin(self.router.holder_of(key) or _NOBODY, header[2:])
            return self._unwrap_from_driver(route, inner, frames[1:])
        if not packets.is_packet(header):
            return None
        sender = self.router.holder_of(key, header[packets.SOURCE_AT], address)
        back = Route(route.connection, route.is_dialled, hop)
        return None if sender is None else (back, sender, header, frames[1:])

    def _unwrap_from_driver(
        self, route: Route, fields: Any, frames: list[Payload]
    ) -> Arrival | None:
        header = bytes(frames[0]) if frames else b""
        if not (self.is_driver and matches(fields, _DriverOrigin) and packets.is_packet(header)):
            return None
        origin, source = _DriverOrigin(*fields), header[packets.SOURCE_AT]
        role = Role.GATEWAY if origin.is_gateway else Role.CLIENT
        sender = Sender(source, role, origin.key, origin.address, b"", origin.member)
        return Route(route.connection, route.is_dialled, origin.hop), sender, header, frames[1:]


def _vouched_origin(forwarder: Sender, packed: bytes) -> Any:
    """Return the fields of a FORWARDED, or None unless the holder of a node's key has sent it."""
    try:
        return unpack_plain(packed) if forwarder.role is Role.NODE else None
    except RemoteProtocolError:
        return None


_NOBODY = Sender(b"", Role.CALLER, b"", "", b"")
