"""A node's peer port: the ROUTER that accepts the connections of other members.

Every message comes with its sender's authenticated key, and a reply can go back on the same
connection. peer_inbox.py builds streams on these connections.
"""

from collections import Counter, deque
from collections.abc import Sequence

import zmq
from msgspec import Struct
from zmq.backend import Socket as _Backend

from zray.net.curve import ClusterKeys, Role
from zray.net.curve_router import CurveRouter
from zray.net.tcp_connections import CONNECTIONS_MAX, Connection
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S

LINK_FRAME_BYTES_MAX = knobs.raises(32 * 1024 * 1024)
"""The size of one frame between nodes (ZMQ_MAXMSGSIZE). A larger frame closes its connection, so
nodes fragment larger messages."""

LINK_QUEUE_MESSAGES_MAX = knobs.waits(1000, tiny=8)
"""The high-water mark of a link in each direction, at which libzmq applies backpressure."""

ZERO_COPY_BYTES_MIN = knobs.tunes(64 * 1024)
"""Below this size, a copy costs less than keeping the memory alive."""

_CONTROL_EVERY = knobs.tunes(256, tiny=2)
"""Under sustained traffic, handshakes are served once per this many messages."""
_REPLIES_MAX = knobs.rebuilds(65_536)
"""The high-water mark of the packets queued for one accepted connection, which is several windows.
Further ones are dropped, and their stream retransmits them."""
# Call pyzmq's C layer directly: its Python layer costs more than the message.
_recv = _Backend.recv
_send = _Backend.send
_get = _Backend.get
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_DONTWAIT = 1
_MORE = 3

Payload = bytes | memoryview
"""A large payload is a memoryview that keeps libzmq's buffer alive."""


class Sender(Struct, frozen=True):
    """The sender of a message.

    Args:
        peer: the name that it announced, or b"". Only the first member to use a name may use it.
        role: the role of its key; NODE if the port has no keys.
        key: its public key (Z85); b"" if the port has no keys.
        address: its IP address.
        stream: the unique id of the message's stream, or of its connection if it has no stream.
        member: the owner of the key; "" if the port has no keys.
    """

    peer: bytes
    role: Role
    key: bytes
    address: str
    stream: bytes
    member: str = ""


LinkMessage = tuple[Sender, bytes, list[Payload]]


class _Inbound:
    """An inbound connection. Its messages are dropped if ``sender`` is None."""

    __slots__ = ("connection", "sender")

    def __init__(self, connection: Connection, sender: Sender | None) -> None:
        self.connection = connection
        self.sender = sender


class PeerRouter:
    """The ROUTER that the PeerDealers of other nodes send to.

    Poll ``descriptors`` for reading. When one is readable, call receive() until it returns None,
    and then empty ``departed``. Call tick() several times a second.

    Args:
        advertise: the "HOST" or "HOST:PORT" at which peers reach the port, if it differs from the
            bound address.

    The other arguments and the errors are those of CurveRouter.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        keys: ClusterKeys | None,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        advertise: str | None = None,
        connections_max: int = CONNECTIONS_MAX,
        role: Role = Role.NODE,
    ) -> None:
        self._port = CurveRouter(
            context,
            keys,
            host=host,
            port=port,
            frame_bytes_max=LINK_FRAME_BYTES_MAX,
            queue_messages_max=LINK_QUEUE_MESSAGES_MAX,
            handshake_s=HELLO_TIMEOUT_S,
            connections_max=connections_max,
            role=role,
            replies_max=_REPLIES_MAX,
        )
        self._socket = self._port.socket
        self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)  # libzmq then reports a full queue.
        self.port = self._port.port
        self.address = self._port.address(advertise)
        """The advertised endpoint, as "tcp://HOST:PORT"."""
        self._inbound: dict[bytes, _Inbound] = {}
        self._until_control = _CONTROL_EVERY
        self._burst_length = 0
        """The number of messages received since the socket was last empty."""
        self.departed: deque[Sender] = deque()
        """The senders of closed connections, in order after their last messages. The caller
        removes them."""
        self.descriptors = self._port.descriptors

    @property
    def server_key(self) -> bytes:
        """The key that peers pass to PeerDealers.connect(). It changes with a key rotation."""
        return self._port.server_key

    # -- receiving ---------------------------------------------------------------------------------

    def receive(self) -> LinkMessage | None:
        """Serve handshakes, and return the next message as (sender, header, payloads).

        None means that all descriptors are drained, so the caller may poll again.
        """
        while True:
            received = self.receive_data()
            if received is not None:
                return received
            if not self._serve_control():
                self._collect_departures()
                return None
            # A closed connection queues its last messages before its event, so read again.

    def receive_data(self) -> LinkMessage | None:
        """Return the next message, or None once the first descriptor is drained.

        This is a faster receive() for callers that watch the second descriptor and
        ``has_departures`` themselves.
        """
        socket = self._socket
        while True:
            if self._until_control == 0:
                self._serve_control()
            self._until_control -= 1
            try:
                routing_id = _recv(socket, _DONTWAIT)
            except zmq.Again:
                self._burst_length = 0
                return None
            self._burst_length += 1
            frame = _recv(socket, 0, False)
            inbound = self._inbound.get(routing_id) or self._identify(routing_id, frame)
            inbound.connection.messages += 1
            header: bytes = frame.bytes
            payloads: list[Payload] = []
            while frame.more:
                frame = _recv(socket, 0, False)
                large = len(frame) >= ZERO_COPY_BYTES_MIN
                payloads.append(frame.buffer if large else frame.bytes)
            if inbound.sender is None:
                continue
            if header or payloads:  # An empty message only opens a connection.
                return inbound.sender, header, payloads

    def is_drained(self) -> bool:
        """Return whether no message or departure waits. A failed receive() costs much more."""
        if int(_get(self._socket, _EVENTS)) & _POLLIN:
            return False
        self._burst_length = 0
        return not (self._port.ended or self.departed)

    @property
    def has_departures(self) -> bool:
        """Whether a connection has closed. Call receive() to complete ``departed``."""
        return bool(self._port.ended or self.departed)

    def _serve_control(self) -> bool:
        """Handle handshakes, connects and disconnects, and return whether there were any."""
        self._until_control = _CONTROL_EVERY
        return self._port.serve()

    def _collect_departures(self) -> None:
        ended = self._port.ended
        while ended:
            inbound = self._inbound.pop(ended.popleft(), None)
            if inbound is not None and inbound.sender is not None:
                self.departed.append(inbound.sender)

    def tick(self) -> None:
        """Enforce the traffic limits and apply key changes, as CurveRouter.tick() does."""
        for routing_id in self._port.tick(drained=not self._burst_length):
            self._mute(self._inbound.get(routing_id))

    # -- replying --------------------------------------------------------------------------------

    def reply(self, routing_id: bytes, header: bytes, payloads: Sequence[Payload]) -> bool:
        """Send on an accepted connection. The message is dropped if that is closed or full.

        Returns whether receive() has a message, because sending may consume the descriptor's edge.
        """
        if not self.is_open(routing_id):
            return False
        socket, remaining = self._socket, len(payloads)
        try:
            _send(socket, routing_id, _MORE)
        except zmq.Again:
            knobs.reached("_REPLIES_MAX")
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:  # The connection may just have closed.
                raise
        else:
            _send(socket, header, _MORE if remaining else _DONTWAIT)
            for payload in payloads:
                remaining -= 1
                flags = _MORE if remaining else _DONTWAIT
                if len(payload) < ZERO_COPY_BYTES_MIN:
                    _send(socket, payload, flags)
                else:
                    _send(socket, payload, flags, False)
        return bool(int(_get(socket, _EVENTS)) & _POLLIN)

    def is_open(self, routing_id: bytes) -> bool:
        inbound = self._inbound.get(routing_id)
        return inbound is not None and inbound.sender is not None

    def has_connection_from(self, peer: bytes) -> bool:
        senders = (inbound.sender for inbound in self._inbound.values())
        return any(sender is not None and sender.peer == peer for sender in senders)

    # -- identifying senders ---------------------------------------------------------------------

    def _identify(self, routing_id: bytes, frame: zmq.Frame) -> _Inbound:
        connection, peer_info = self._port.identify(routing_id, frame)
        inbound = self._inbound[routing_id] = _Inbound(connection, None)
        if peer_info is None:
            return inbound
        inbound.sender = Sender(
            peer_info.peer,
            peer_info.role,
            peer_info.key,
            peer_info.address,
            routing_id,
            peer_info.member,
        )
        return inbound

    def holder_of(self, key: bytes, peer: bytes = b"", address: str = "") -> Sender | None:
        """Describe a peer whose key was authenticated elsewhere than at this port.

        Returns None if the key is not valid, or if the name ``peer`` belongs to another member.
        """
        info = self._port.authorize(key, peer, address)
        if isinstance(info, str):
            return None
        return Sender(peer, info.role, info.key, address, b"", info.member)

    def refuse(self, routing_id: bytes, reason: str) -> None:
        """Close the connection of a sender that has violated the protocol."""
        if self.is_open(routing_id):
            inbound = self._inbound[routing_id]
            self._mute(inbound)
            self._port.disconnect(inbound.connection, reason)

    def _mute(self, inbound: _Inbound | None) -> None:
        if inbound is not None and inbound.sender is not None:
            self.departed.append(inbound.sender)
            inbound.sender = None

    @property
    def refused(self) -> Counter[str]:
        """The number of rejected connections and handshakes, by reason."""
        return self._port.refused

    def __len__(self) -> int:
        return len(self._port)

    def close(self) -> None:
        self._port.close()
