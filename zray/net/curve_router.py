"""An authenticated TCP port: a ROUTER socket behind CURVE (RFC 26) and ZAP (RFC 27).

The peer port, the bulk port and the gateway's port are all built on this class. It combines
authentication (curve.py) with connection limits (tcp_connections.py), identifies the peer of each
connection, closes the connections of revoked keys, and rotates the port's own key without dropping
connections. A peer's claims about itself are trusted only as far as its key supports them.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection

import zmq
from msgspec import Struct

from zray.protocol import knobs

from .addresses import advertised, check_binding
from .curve import PEER_ROLES, ClusterKeys, Role, ZapHandler, secure_server
from .listeners import Borrowed, Listeners, Overlay, PathListener
from .poller import READABLE, new_poller
from .tcp_connections import CONNECTIONS_MAX, Connection, ConnectionTracker
from .tickets import TicketHandler, require_ticket

PEER_PROPERTY = "X-zray"
"""The handshake metadata property that carries a peer's name."""

_PEER_BYTES_MAX = knobs.raises(64)
"""The length of the name that a peer announces. A longer name closes its connection."""
_NAMES_MAX = knobs.rebuilds(4096)
"""The number of peer names whose owner is remembered. Beyond it, a name without a connection is
forgotten, and belongs to the next member that uses it."""
_KEEPALIVE_IDLE_S = 10
_KEEPALIVE_INTERVAL_S = 5
_KEEPALIVE_PROBES = 3
_UNACKNOWLEDGED_MS = 4000
"""TCP drops a dialled connection whose data stays unacknowledged for this long."""
_CONNECT_MS = 1800
_RECONNECT_MS = 50
_RECONNECT_MS_MAX = knobs.tunes(400)
"""The cap of the exponential backoff between two attempts to connect."""

Socket = zmq.Socket[bytes]


class PeerInfo(Struct, frozen=True):
    """The authenticated peer of a connection.

    Args:
        peer: the name that the peer announced, or b"".
        role: the role of its key; NODE if the port has no keys.
        key: its public key (Z85); b"" if the port has no keys.
        member: the owner of that key; "" if the port has no keys.
        address: its IP address.
    """

    peer: bytes
    role: Role
    key: bytes
    member: str
    address: str


class CurveRouter:
    """A ROUTER socket with authentication and connection limits.

    Poll ``descriptors`` for reading. When one is readable, drain ``socket``, call serve() until it
    returns False, and empty ``ended``. Call tick() several times a second.

    Args:
        context: a context without other ports, because a context has only one ZAP handler.
        keys: the cluster's keys. None is allowed only on loopback, and admits every local program.
        host: the IP address to bind, "localhost", a wildcard address, or a unix socket's path.
        port: the port, or 0 for any free one.
        frame_bytes_max: the size limit of a frame. A larger frame closes its connection.
        queue_messages_max: the messages queued per peer before TCP applies backpressure.
        handshake_s: the handshake timeout.
        role: the role whose key the port presents.
        admits: the roles that may connect.
        probes: whether peers send an empty message right after the handshake, as announce()
            arranges. Third-party clients may instead stay silent for hours or start with a large
            message.
        socket_type: another type than ROUTER, for the bridges of topics.
        is_allowed: returns whether the member with this name may connect.
        replies_max: the outgoing messages queued per peer. The default suits a silent port.
        keepalive_s: the idle time after which TCP probes a connection.
        is_insecure: whether other hosts may reach the port without keys. Only a bridge may be.
        listeners: the listening sockets to use, instead of binding ``host`` and ``port``.
        has_tickets: whether peers present a ticket of ``tickets`` instead of a key. A peer's key
            is then the name, in hex, of the node that the ticket was for.

    Raises SecurityError if other hosts could reach a port without keys, and OSError if the address
    cannot be bound.
    """

    def __init__(
        self,
        context: zmq.Context[Socket],
        keys: ClusterKeys | None,
        *,
        host: str,
        port: int,
        frame_bytes_max: int,
        queue_messages_max: int,
        handshake_s: float,
        connections_max: int = CONNECTIONS_MAX,
        role: Role = Role.NODE,
        admits: Collection[Role] = PEER_ROLES,
        probes: bool = True,
        socket_type: int = zmq.ROUTER,
        is_allowed: Callable[[str], bool] | None = None,
        replies_max: int = 1,
        keepalive_s: int = _KEEPALIVE_IDLE_S,
        is_insecure: bool = False,
        listeners: Overlay | Borrowed | None = None,
        has_tickets: bool = False,
    ) -> None:
        is_path = host.startswith("/")
        if not (is_path or is_insecure or has_tickets):
            check_binding(host, keys)
        self._keys = keys
        self._role = role
        self._has_silent_peers = socket_type == zmq.PUSH
        self._admits = admits
        self._revision = 0 if keys is None else keys.revision
        self.server_key = b"" if keys is None else keys.pair(role).public
        """The public key that peers must expect. It changes with a key rotation."""
        self._peers: dict[int, tuple[Connection, PeerInfo]] = {}
        self._name_owners: OrderedDict[bytes, tuple[str, Role]] = OrderedDict()
        self._host = host
        self._listeners = listeners or (PathListener(host) if is_path else Listeners(host, port))
        # RFC 27 requires the handler before the bind, so that no peer connects unchecked.
        self._zap: ZapHandler | None = None
        self.tickets: TicketHandler | None = None
        try:
            self.tickets = TicketHandler(context) if has_tickets else None
            self._zap = None if keys is None else ZapHandler(context, keys, admits, is_allowed)
            self.socket = context.socket(socket_type)
        except BaseException:
            self._listeners.close()
            raise
        self._handler = self._zap or self.tickets
        self._set_options(frame_bytes_max, queue_messages_max, handshake_s)
        self.socket.setsockopt(zmq.SNDHWM, replies_max)
        self.socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, keepalive_s)
        self._connections = ConnectionTracker(
            context,
            self.socket,
            connections_max=connections_max,
            probes=probes,
            has_keys=keys is not None,
        )
        self.port = self._connections.port = self._listeners.port
        self._connections.path = host if is_path else ""
        self.is_ipv6 = self._listeners.is_ipv6
        try:
            if keys is not None:
                secure_server(self.socket, keys.pair(role))
            elif has_tickets:
                require_ticket(self.socket)
            self._listeners.attach(self.socket)
        except BaseException:
            self._close_sockets()
            raise
        self._control = new_poller()
        for each in (self._connections, *((self._handler,) if self._handler else ())):
            self._control.register(each.descriptor, READABLE)
        self._arrivals = new_poller()
        self.descriptors = (int(self.socket.get(zmq.FD)), self._control.fileno())
        self._arrivals.register(self.descriptors[0], READABLE)
        self.ended = self._connections.ended
        """The routing ids of closed connections, in order after their last messages. The caller
        removes them."""

    def _set_options(self, frame_bytes_max: int, queue_max: int, handshake_s: float) -> None:
        socket = self.socket
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.RCVHWM, queue_max)
        socket.setsockopt(zmq.MAXMSGSIZE, frame_bytes_max)
        socket.setsockopt(zmq.HANDSHAKE_IVL, int(handshake_s * 1000))
        # ZMTP heartbeats stay off: with a bounded queue they close connections that are merely
        # slow, and they have crashed processes with an assertion. Leases detect dead nodes, and TCP
        # keepalive detects dead connections.
        enable_keepalive(socket)

    def address(self, advertise: str | None) -> str:
        """Return the endpoint to advertise. Raise ValueError if ``advertise`` has a bad port."""
        return advertised(self._host, self.port, advertise)

    def overlay(self) -> Overlay:
        """Return the ``listeners`` for a router that takes over this one's new connections.

        Call present_active_key() when that router's context has ended.
        """
        assert isinstance(self._listeners, Listeners)
        return Overlay(self._listeners)

    # -- on every event loop iteration -----------------------------------------------------------

    def serve(self) -> bool:
        """Handle handshakes, connects and disconnects, and return whether there were any."""
        if not self._control.poll(0):
            return False
        had_handshakes = self._handler is not None and self._handler.serve()
        return self._connections.serve() or had_handshakes

    def identify(self, routing_id: bytes, frame: zmq.Frame) -> tuple[Connection, PeerInfo | None]:
        """Identify a connection by its first message. The peer is None if it was rejected.

        The properties set by libzmq and ZAP come first in the metadata, so a peer cannot override
        its User-Id or descriptor with properties of its own.
        """
        descriptor = int(frame.get(zmq.SRCFD))
        connection = self._connections.identify(routing_id, descriptor)
        key = b"" if self._handler is None else str(frame.get("User-Id")).encode()
        peer_info = self.authorize(key, _announced_name(frame), str(frame.get("Peer-Address")))
        if isinstance(peer_info, str):
            self.disconnect(connection, peer_info)
            return connection, None
        self._peers[descriptor] = connection, peer_info
        return connection, peer_info

    def authorize(self, key: bytes, peer: bytes, address: str) -> PeerInfo | str:
        """Return the holder of an authenticated key under a name, or the reason to refuse it."""
        if len(peer) > _PEER_BYTES_MAX:
            knobs.reached("_PEER_BYTES_MAX")
            return "name too long"
        role, member = Role.NODE, ""
        if self._keys is not None:
            listed_role = self._keys.role_of(key, retired=True)
            if listed_role is None or listed_role not in self._admits:
                return "revoked key"
            role, member = listed_role, self._keys.member_of(key)
        peer_info = PeerInfo(peer, role, key, member, address)
        return "name of another" if peer and not self._claim_name(peer_info) else peer_info

    def _claim_name(self, peer_info: PeerInfo) -> bool:
        """Bind a peer name to the first member that uses it; return whether the peer may use it.

        A node may take a name from a member of another role. A name lasts for one incarnation of a
        node.
        """
        claimant = peer_info.member, peer_info.role
        owner = self._name_owners.setdefault(peer_info.peer, claimant)
        self._name_owners.move_to_end(peer_info.peer)
        if owner != claimant:
            if peer_info.role is not Role.NODE or owner[1] is Role.NODE:
                return False
            self.reserve_name(peer_info.peer, peer_info.key)
        if len(self._name_owners) > _NAMES_MAX:
            self._forget_a_name(keep=peer_info.peer)
        return True

    def _forget_a_name(self, *, keep: bytes) -> None:
        """Forget the oldest name without a connection, of the member that has the most of those."""
        knobs.reached("_NAMES_MAX")
        is_open = self._connections.is_open
        in_use = {keep, *(info.peer for each, info in self._peers.values() if is_open(each))}
        unused = {name: owner for name, owner in self._name_owners.items() if name not in in_use}
        for greediest, _count in Counter(unused.values()).most_common(1):
            del self._name_owners[next(name for name in unused if unused[name] == greediest)]

    def reserve_name(self, peer: bytes, key: bytes) -> None:
        """Reserve a peer name for the owner of ``key``, and disconnect any impostor."""
        if self._keys is None:
            return
        owner = self._keys.member_of(key), self._keys.role_of(key, retired=True) or Role.NODE
        self._name_owners[peer] = owner
        self._name_owners.move_to_end(peer)
        for connection, peer_info in self._peers.values():
            is_impostor = peer_info.peer == peer and (peer_info.member, peer_info.role) != owner
            if is_impostor and self._connections.is_open(connection):
                self.disconnect(connection, "name of another")

    def disconnect(self, connection: Connection, reason: str) -> None:
        """Shut a connection down. The caller must discard its unread messages."""
        self._connections.disconnect(connection.descriptor, reason)

    def shut_down(self, connection: Connection) -> None:
        """Close a connection that is no longer needed, without counting it as rejected."""
        if self._connections.is_open(connection):
            self._connections.shut_down(connection.descriptor)

    # -- periodic work ---------------------------------------------------------------------------

    def tick(self, *, drained: bool) -> list[bytes]:
        """Enforce the traffic limits and apply key changes.

        Args:
            drained: whether all complete messages have been received (see ConnectionTracker.tick).

        Returns the routing ids of the connections that were closed because of a revoked key. Raises
        SecurityError if the key directory has become unusable; open connections then stay, and new
        ones are rejected until it is repaired.
        """
        # Querying the socket itself would consume the event of its edge-triggered descriptor.
        self._connections.tick(drained=drained and not self._arrivals.poll(0))
        keys = self._keys
        if keys is None:
            return []
        keys.reload()
        if keys.revision == self._revision:
            return []
        self._revision = keys.revision
        revoked: list[bytes] = []
        for descriptor, (connection, peer_info) in list(self._peers.items()):
            if not self._connections.is_open(connection):
                del self._peers[descriptor]
            elif keys.role_of(peer_info.key, retired=True) is not peer_info.role:
                del self._peers[descriptor]
                self.disconnect(connection, "revoked key")
                revoked.append(connection.routing_id)
        if self._has_silent_peers:
            self._disconnect_silent_peers(keys)
        self.present_active_key()
        return revoked

    def _disconnect_silent_peers(self, keys: ClusterKeys) -> None:
        """Make all peers authenticate again if one's key is revoked: only a message tells whose."""
        assert self._zap is not None
        if any(keys.role_of(key, retired=True) is None for key in self._zap.admitted):
            self._zap.admitted.clear()
            self._connections.disconnect_unidentified("revoked key")

    def present_active_key(self) -> None:
        """Present the active key to new connections. Open connections keep the old key."""
        if self._keys is None:
            return
        pair = self._keys.pair(self._role)
        if pair.public == self.server_key:
            return
        self.socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret)
        if self._listeners.renew(self.socket):
            self.server_key = pair.public

    @property
    def refused(self) -> Counter[str]:
        """The number of rejected connections and handshakes, by reason (any thread)."""
        # Copy each counter atomically, because the port's thread keeps counting.
        counts = Counter(dict(self._connections.refused))
        if self._handler is not None:
            counts.update(dict(self._handler.refused))
        return counts

    def __len__(self) -> int:
        return len(self._connections)

    def close(self, linger_ms: int = 0) -> None:
        self._close_sockets(linger_ms)
        self._control.close()
        self._arrivals.close()

    def _close_sockets(self, linger_ms: int = 0) -> None:
        self._connections.close(linger_ms)
        self._listeners.close()
        if self._handler is not None:
            self._handler.close()


def enable_keepalive(socket: Socket) -> None:
    """Enable TCP keepalive, which detects a dead host within half a minute."""
    socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
    socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, _KEEPALIVE_IDLE_S)
    socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, _KEEPALIVE_INTERVAL_S)
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, _KEEPALIVE_PROBES)


def redial_quickly(socket: Socket) -> None:
    """Make a connecting socket replace a stuck connection, and keep trying at a steady rate.

    TCP doubles its pause after each lost segment, so it could stay silent for longer than a lease
    after the network has returned.
    """
    socket.setsockopt(zmq.TCP_MAXRT, _UNACKNOWLEDGED_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, _CONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL, _RECONNECT_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, _RECONNECT_MS_MAX)
    enable_keepalive(socket)


def announce(socket: Socket, peer: bytes) -> None:
    """Configure an unconnected socket to announce its name in the handshake."""
    socket.setsockopt(zmq.METADATA, f"{PEER_PROPERTY}:{peer.hex()}".encode())
    # An initial empty message lets the port identify the connection before any traffic.
    socket.setsockopt(zmq.PROBE_ROUTER, 1)


def _announced_name(frame: zmq.Frame) -> bytes:
    """Return the name in the handshake's metadata, or b""."""
    try:
        return bytes.fromhex(str(frame.get(PEER_PROPERTY)))
    except zmq.ZMQError, ValueError:
        return b""  # A third-party client need not have a name.
