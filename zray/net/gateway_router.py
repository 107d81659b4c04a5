"""The port of a gateway: a ROUTER socket for clients that use any ZeroMQ library.

The port receives messages in batches, reports connects and disconnects, and never blocks on a
client. libzmq's high-water mark counts messages and not bytes, so the port tracks large replies
itself and applies backpressure before a slow client ties up much memory. The caller keeps any reply
that the port does not accept.
"""

import os
from collections import Counter, deque
from collections.abc import Sequence

import zmq
from zmq.backend import Socket as _Backend

from zray.errors import OptionError
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S, RECEIVE_QUEUE_MESSAGES_MAX

from .addresses import is_loopback
from .curve import ClusterKeys, Role
from .curve_router import CurveRouter, Socket
from .tcp_connections import UNFINISHED_BYTES_MAX, Connection, unsent_bytes

_LARGE_BYTES_MIN = knobs.tunes(64 * 1024)
"""Frames of at least this size are sent without a copy, and tracked until libzmq has sent them."""

_LARGE_UNSENT_BYTES_MAX = knobs.waits(4 * 1024 * 1024, tiny=1)
"""The limit on the large frames that libzmq holds for one client. Further large replies wait."""
_UNSENT_MESSAGES_MAX = knobs.waits(1000, tiny=16)
"""The high-water mark of the replies to one client. Further replies wait in the gateway."""

_FRAMES_MAX = knobs.tunes(6)
"""The frames of a reply without buffers: routing id, delimiter, version, id, status and value."""

# Call pyzmq's C layer directly: its Python layer and its enums cost more than the message.
_recv, _send, _get = _Backend.recv, _Backend.send, _Backend.get
_EVENTS, _POLLIN = int(zmq.EVENTS), int(zmq.POLLIN)
_DONTWAIT = int(zmq.DONTWAIT)
_MORE = int(zmq.SNDMORE) | _DONTWAIT


Frames = Sequence[bytes | memoryview]


class GatewayRouter:
    """The socket that a gateway's clients connect to.

    Poll ``descriptors`` for reading. Call receive() when the first is readable and while has_more()
    is true, and serve() when the second is readable. Call tick() several times a second.

    Args:
        keys: the cluster's keys, or None to admit every local program.
        address: "tcp://HOST:PORT" or "ipc://PATH".

    Raises OptionError if the address is malformed, SecurityError if other hosts could reach a port
    without keys, and OSError if the address cannot be bound.
    """

    def __init__(self, keys: ClusterKeys | None, address: str) -> None:
        host, port = parse_address(address)
        self._context: zmq.Context[Socket] = zmq.Context()
        try:
            self._port = CurveRouter(
                self._context,
                keys,
                host=host,
                port=port,
                frame_bytes_max=frame_bytes_max(),
                queue_messages_max=RECEIVE_QUEUE_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                role=server_role(keys),
                admits=tuple(Role),
                probes=False,
                replies_max=_UNSENT_MESSAGES_MAX,
            )
        except BaseException:
            self._context.destroy(0)
            raise
        self._socket = self._port.socket
        # A reply to a disconnected or slow client must fail instead of being dropped silently.
        self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        # ROUTER_HANDOVER must stay off: a client that uses another's routing id would receive its
        # replies before the port has checked which key it presented.
        self.address = f"ipc://{host}" if host.startswith("/") else self._port.address(None)
        self.server_key = self._port.server_key.decode()
        """The key that clients must expect (ZMQ_CURVE_SERVERKEY); "" if there are no keys."""
        self.descriptors = self._port.descriptors
        self._connections: dict[bytes, Connection] = {}
        self._large: dict[bytes, deque[tuple[zmq.MessageTracker, int]]] = {}
        """The tracker and size of each large frame that libzmq has not sent yet, by routing id."""
        self._is_drained = False
        """The socket is drained, so its descriptor will signal the next message."""
        self.joined: list[tuple[bytes, str]] = []
        """(routing id, member) of each connection whose first message receive() has returned. The
        caller removes the entries."""
        self.left = self._port.ended
        """The routing ids of closed connections, in order after their last messages. The caller
        removes them."""

    # -- receiving ---------------------------------------------------------------------------------

    def has_more(self) -> bool:
        """Return whether receive() would return a message. Call it before every wait.

        libzmq's descriptor is edge-triggered, and a send can consume its event.
        """
        if self._is_drained:
            return False
        self._is_drained = not int(_get(self._socket, _EVENTS)) & _POLLIN
        return not self._is_drained

    def receive(self, messages_max: int) -> list[list[bytes]]:
        """Return the available messages. The first frame of each is the routing id."""
        socket, known = self._socket, self._connections
        received: list[list[bytes]] = []
        self._is_drained = False
        while len(received) < messages_max:
            # Messages usually arrive singly, and this check costs half as much as the exception.
            if len(received) == 1 and not self.has_more():
                break
            try:
                frames = [_recv(socket, _DONTWAIT)]
            except zmq.Again:
                self._is_drained = True
                break
            # A routing id is never the last frame. Frame.more is cheaper than RCVMORE.
            frame = _recv(socket, 0, False)
            frames.append(frame.bytes)
            while frame.more:
                frame = _recv(socket, 0, False)
                frames.append(frame.bytes)
            connection = known.get(frames[0]) or self._identify(frames[0], frame)
            connection.messages += 1
            received.append(frames)
        return received

    def serve(self) -> None:
        """Handle handshakes, connects and disconnects."""
        self._port.serve()

    def _identify(self, routing_id: bytes, frame: zmq.Frame) -> Connection:
        connection, peer_info = self._port.identify(routing_id, frame)
        self._connections[routing_id] = connection
        if peer_info is not None:
            self.joined.append((routing_id, peer_info.member))
        return connection

    def forget(self, routing_id: bytes) -> None:
        """Drop the state of a closed connection after the caller has handled it."""
        self._connections.pop(routing_id, None)
        self._large.pop(routing_id, None)

    # -- sending -----------------------------------------------------------------------------------

    def send(self, frames: Frames) -> bool:
        """Send a message to the routing id in its first frame.

        Return False if the client must read first. A message to a disconnected client counts as
        sent.
        """
        is_large = (
            len(frames) > _FRAMES_MAX or len(frames[-1]) + len(frames[-2]) >= _LARGE_BYTES_MIN
        )
        if is_large and not self._can_send_large(frames[0]):
            knobs.reached("_LARGE_UNSENT_BYTES_MAX")
            return False
        socket = self._socket
        self._is_drained = False
        try:
            _send(socket, frames[0], _MORE)
        except zmq.Again:
            knobs.reached("_UNSENT_MESSAGES_MAX")
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            return True
        # Once the first frame is accepted, the others cannot fail.
        if is_large:
            self._send_large(frames)
            return True
        for frame in frames[1:-1]:
            _send(socket, frame, _MORE)
        _send(socket, frames[-1], _DONTWAIT)
        return True

    def _can_send_large(self, routing_id: bytes | memoryview) -> bool:
        """Return whether a client may be sent another large message. One is always allowed."""
        unsent = self._large.get(bytes(routing_id))
        while unsent and unsent[0][0].done:
            unsent.popleft()
        return not unsent or sum(size for _tracker, size in unsent) < _LARGE_UNSENT_BYTES_MAX

    def _send_large(self, frames: Frames) -> None:
        """Send the frames after the first, the large ones without a copy."""
        unsent = self._large.setdefault(bytes(frames[0]), deque())
        for at, frame in enumerate(frames[1:], 2):
            flags = _MORE if at < len(frames) else _DONTWAIT
            if len(frame) < _LARGE_BYTES_MIN:
                _send(self._socket, frame, flags)
            else:
                tracker = _send(self._socket, frame, flags, False, True)
                assert tracker is not None
                unsent.append((tracker, len(frame)))

    # -- maintenance -----------------------------------------------------------------------------

    def disconnect(self, routing_id: bytes, reason: str) -> None:
        """Close a client's connection, which then appears in ``left``."""
        connection = self._connections.get(routing_id)
        if connection is not None:
            self._port.disconnect(connection, reason)

    def tick(self) -> None:
        """Enforce the traffic limits and apply key changes. Call it several times a second."""
        self._port.tick(drained=not self.has_more())

    @property
    def refused(self) -> Counter[str]:
        """The number of rejected connections and handshakes, by reason."""
        return self._port.refused

    def unsent(self) -> set[bytes]:
        """Return the connections with a large frame in libzmq, or with any bytes in the kernel.

        libzmq's linger does not cover the kernel's buffer, which a client with a full queue loses
        if its connection closes.
        """
        return {
            routing_id
            for routing_id, connection in self._connections.items()
            if any(not tracker.done for tracker, _size in self._large.get(routing_id, ()))
            or unsent_bytes(connection.descriptor)
        }

    def close(self, linger_ms: int = 0) -> None:
        """Close the port, and drop the messages that libzmq cannot send within this time."""
        self._port.close(linger_ms)
        self._context.destroy(0)


def frame_bytes_max() -> int:
    """Return the size limit of an outsider's frame (ZMQ_MAXMSGSIZE)."""
    return UNFINISHED_BYTES_MAX // 2


def is_local_only(address: str) -> bool:
    """Return whether only local programs can reach an address, so that they need no key."""
    host, _port = parse_address(address)
    return host.startswith("/") or is_loopback(host)


def server_role(keys: ClusterKeys | None) -> Role:
    """Return the role whose key the port presents: GATEWAY, or NODE if there is no such key."""
    lacks_gateway_key = keys is not None and Role.GATEWAY not in keys.roles
    return Role.NODE if lacks_gateway_key else Role.GATEWAY


def parse_address(address: str) -> tuple[str, int]:
    """Return (host, port) for "tcp://HOST:PORT", or (path, 0) for "ipc://PATH"."""
    if address.startswith("ipc://") and len(address) > len("ipc://"):
        return os.path.abspath(address.removeprefix("ipc://")), 0
    host, _colon, port = address.removeprefix("tcp://").rpartition(":")
    if not address.startswith("tcp://") or not host or not port.isdecimal() or int(port) > 65535:
        raise OptionError(
            f"{address!r} is not a valid address to bind: use tcp://HOST:PORT or ipc://PATH",
            option="bind",
        )
    return "0.0.0.0" if host == "*" else host, int(port)
