"""The PUB and SUB sockets through which a gateway bridges topics to plain ZeroMQ programs.

A bound socket has the authentication and the connection limits of the gateway's own port. A SUB
socket that connects cannot authenticate its peer, so it may only reach this machine.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Sequence

import zmq

from zray.errors import SecurityError
from zray.protocol.limits import HELLO_TIMEOUT_S, RECEIVE_QUEUE_MESSAGES_MAX

from .addresses import endpoint
from .curve import ClusterKeys, Role
from .curve_router import CurveRouter, Socket
from .gateway_router import FRAME_BYTES_MAX, is_local_only, parse_address, server_role
from .tcp_connections import Connection

_UNREAD_MESSAGES_MAX = 10_000
"""The high-water mark of a PUB socket, above which libzmq drops a subscriber's messages."""
_LARGE_BYTES_MIN, _LARGE_UNREAD_BYTES_MAX = 16 * 1024, 256 * 1024 * 1024
"""The high-water mark counts only messages, so large frames are tracked and limited by size."""
_PREFIX_BYTES_MAX = 1024
"""The limit on a subscriber's frames, which are the prefixes that it subscribes to."""


class BoundSocket:
    """A bound XPUB or SUB socket.

    Poll ``descriptors`` for reading, call receive() until it returns no message, and call tick()
    several times a second.

    Args:
        keys: the cluster's keys, or None to admit every local program.
        is_allowed: returns whether the member with this name may connect.

    Raises as GatewayRouter does.
    """

    def __init__(
        self,
        address: str,
        keys: ClusterKeys | None,
        is_allowed: Callable[[str], bool],
        *,
        publishes: bool,
    ) -> None:
        host, port = parse_address(address)
        self._context: zmq.Context[Socket] = zmq.Context()
        # These defaults reach the socket before it binds.
        self._context.setsockopt(zmq.SNDHWM, _UNREAD_MESSAGES_MAX)
        try:
            self._port = CurveRouter(
                self._context,
                keys,
                host=host,
                port=port,
                frame_bytes_max=_PREFIX_BYTES_MAX if publishes else FRAME_BYTES_MAX,
                queue_messages_max=RECEIVE_QUEUE_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                role=server_role(keys),
                admits=tuple(Role),
                probes=False,
                socket_type=zmq.XPUB if publishes else zmq.SUB,
                is_allowed=is_allowed,
            )
        except BaseException:
            self._context.destroy(0)
            raise
        self._socket = self._port.socket
        if publishes:
            # Every subscription is passed up, so that a revocation finds each connection.
            self._socket.setsockopt(zmq.XPUB_VERBOSE, 1)
            self._socket.setsockopt(zmq.XPUB_NODROP, 1)
        else:
            self._socket.subscribe(b"")
        self.address = f"ipc://{host}" if host.startswith("/") else self._port.address(None)
        self.server_key = self._port.server_key.decode()
        self.descriptors: Sequence[int] = self._port.descriptors
        self._connections: dict[int, Connection] = {}
        self._ids = itertools.count()
        self._large: deque[tuple[zmq.MessageTracker, int]] = deque()
        self._large_bytes = 0

    def receive(self, messages_max: int) -> list[list[bytes]]:
        """Return the available messages. Those of a PUB socket are subscriptions."""
        received = []
        self._serve()
        for frames in _receive(self._socket, messages_max):
            connection = self._connection_of(frames[-1])
            if connection is not None:
                connection.messages += 1
            received.append([] if connection is None else [frame.bytes for frame in frames])
        return received

    def _serve(self) -> None:
        while self._port.serve():
            pass
        if self._port.ended:
            ended = {*self._port.ended}
            self._port.ended.clear()
            known = self._connections.items()
            self._connections = {fd: each for fd, each in known if each.routing_id not in ended}

    def _connection_of(self, frame: zmq.Frame) -> Connection | None:
        """Return the connection of a message, or None if its key is revoked or it has none."""
        try:
            descriptor = int(frame.get(zmq.SRCFD))
        except zmq.ZMQError:
            return None  # libzmq has made up the message, to unsubscribe a closed connection.
        self._serve()
        if (connection := self._connections.get(descriptor)) is None:
            connection, peer = self._port.identify(b"%d" % next(self._ids), frame)
            if peer is None:
                return None
            self._connections[descriptor] = connection
        return connection

    def send(self, frames: Sequence[bytes | memoryview]) -> str:
        """Send a message to the matching subscribers. Return why some have missed it, or ""."""
        socket, problem = self._socket, self._limit_large()
        first, *others = frames
        try:
            socket.send(first, zmq.SNDMORE | zmq.DONTWAIT)
        except zmq.Again:
            # libzmq now skips the full subscriber, without notice, until it has caught up.
            problem = f"a SUB socket is {_UNREAD_MESSAGES_MAX} messages behind"
            socket.setsockopt(zmq.XPUB_NODROP, 0)
            socket.send(first, zmq.SNDMORE | zmq.DONTWAIT)
        for index, frame in enumerate(others, 1):
            flags = zmq.DONTWAIT | (zmq.SNDMORE if index < len(others) else 0)
            if len(frame) < _LARGE_BYTES_MIN:
                socket.send(frame, flags)
            else:
                # A copy, because the frame may be a view of memory that its owner reuses.
                tracker = socket.send(bytes(frame), flags, copy=False, track=True)
                assert tracker is not None
                self._large.append((tracker, len(frame)))
                self._large_bytes += len(frame)
        if problem:
            socket.setsockopt(zmq.XPUB_NODROP, 1)
        return problem

    def _limit_large(self) -> str:
        while self._large and self._large[0][0].done:
            self._large_bytes -= self._large.popleft()[1]
        if self._large_bytes <= _LARGE_UNREAD_BYTES_MAX:
            return ""
        # libzmq does not tell which subscriber holds the frames. The live ones reconnect.
        for connection in self._connections.values():
            self._port.disconnect(connection, "does not read")
        self._large.clear()
        self._large_bytes = 0
        return f"a SUB socket is {_LARGE_UNREAD_BYTES_MAX} bytes behind, so all were disconnected"

    def tick(self) -> None:
        """Enforce the traffic limits and apply key changes."""
        self._port.tick(drained=not int(self._socket.get(zmq.EVENTS)) & zmq.POLLIN)

    def close(self, linger_ms: int = 0) -> None:
        self._port.close(linger_ms)
        self._context.term()


class ConnectedSubscriber:
    """A SUB socket that connects to a PUB socket on this machine. It is used like BoundSocket."""

    server_key = ""

    def __init__(self, address: str) -> None:
        host, port = parse_address(address)
        if not is_local_only(address):
            raise SecurityError(
                f"{address} is not on this machine, and a PUB socket there cannot be authenticated."
                " Bind with @tcp://HOST:PORT, and have the publisher connect with a key"
            )
        self.address = f"ipc://{host}" if host.startswith("/") else endpoint(host, port)
        self._context: zmq.Context[Socket] = zmq.Context()
        self._socket = self._context.socket(zmq.SUB)
        try:
            self._socket.setsockopt(zmq.MAXMSGSIZE, FRAME_BYTES_MAX)
            self._socket.setsockopt(zmq.RCVHWM, RECEIVE_QUEUE_MESSAGES_MAX)
            self._socket.setsockopt(zmq.IPV6, ":" in host)
            self._socket.subscribe(b"")
            self._socket.connect(self.address)
        except zmq.ZMQError as error:
            self.close()
            raise OSError(error.errno, error.strerror) from None
        self.descriptors: Sequence[int] = (int(self._socket.get(zmq.FD)),)

    def receive(self, messages_max: int) -> list[list[bytes]]:
        return [[each.bytes for each in frames] for frames in _receive(self._socket, messages_max)]

    def tick(self) -> None:
        """Do nothing, because libzmq reconnects by itself."""

    def close(self) -> None:
        self._context.destroy(0)


def _receive(socket: Socket, messages_max: int) -> list[list[zmq.Frame]]:
    received: list[list[zmq.Frame]] = []
    while len(received) < messages_max and int(socket.get(zmq.EVENTS)) & zmq.POLLIN:
        received.append(socket.recv_multipart(zmq.DONTWAIT, copy=False))
    return received
