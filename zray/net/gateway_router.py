"""The port of a gateway: one ROUTER for whoever has a ZeroMQ library.

What    Receives whole messages, a batch at a time, with who has come and who has gone, and sends
        answers without ever waiting for a client. A client that does not read is told apart before
        much memory lies with libzmq, which counts messages and not bytes.
Never   knows what a message means; keeps an answer that a client did not take.
Spec    docs/reference/gateway.md, "Connections".
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Sequence

import zmq
from zmq.backend import Socket as _Backend

from zray.errors import OptionError
from zray.protocol.limits import HELLO_TIMEOUT_S, INBOX_MESSAGES_MAX

from .addresses import is_loopback
from .curve import ClusterKeys, Role
from .curve_router import GuardedPort, Socket
from .tcp_connections import Connection

FRAME_BYTES_MAX = 64 * 1024 * 1024
"""Largest frame of a client (ZMQ_MAXMSGSIZE): a longer one ends its connection."""

_LARGE_BYTES_MIN = 64 * 1024
"""A frame from this size on is sent without a copy, and libzmq says when it has gone."""

_LARGE_UNSENT_BYTES_MAX = 4 * 1024 * 1024
"""Of large frames that lie with libzmq for one client; the next one waits outside."""

_FRAMES_MAX = 6
"""Of a message without buffers: routing id, empty frame, version, id, status, value."""

# As in node_sockets.py: pyzmq's Python layer costs more than the message, and its enums more than
# that.
_recv, _send, _get = _Backend.recv, _Backend.send, _Backend.get
_EVENTS, _POLLIN, _RCVMORE = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.RCVMORE)
_DONTWAIT = int(zmq.DONTWAIT)
_MORE = int(zmq.SNDMORE) | _DONTWAIT


Frames = Sequence[bytes | memoryview]


class ClientPort:
    """Where clients connect to.

    Poll ``descriptors`` for reading: when the first is, and as long as has_more() is true, call
    receive(); when the second is, serve(). Call sweep() some times a second.

    Args:
        keys: the members; None: whoever is on this machine.
        address: "tcp://HOST:PORT" or "ipc://PATH".

    Raises OptionError where the address is none; SecurityError where others than this machine could
    reach a port without keys; OSError where it cannot be bound.
    """

    def __init__(self, keys: ClusterKeys | None, address: str) -> None:
        host, port = _parts(address)
        self._context: zmq.Context[Socket] = zmq.Context()
        try:
            self._port = GuardedPort(
                self._context,
                keys,
                host=host,
                port=port,
                frame_bytes_max=FRAME_BYTES_MAX,
                queue_messages_max=INBOX_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                role=_shown(keys),
                admits=tuple(Role),
                probes=False,
            )
        except BaseException:
            self._context.destroy(0)
            raise
        self._socket = self._port.socket
        # An answer to who has gone, or does not read, is an error and not a loss without a word.
        self._socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        # Never ROUTER_HANDOVER: who comes with another's routing id would get its answers before
        # anything tells whose key it has shown.
        self.address = f"ipc://{host}" if host.startswith("/") else self._port.address(None)
        self.server_key = self._port.server_key.decode()
        """What clients have to expect (ZMQ_CURVE_SERVERKEY), "" where there are no keys."""
        self.descriptors = self._port.descriptors
        self._connections: dict[bytes, Connection] = {}
        self._large: dict[bytes, deque[tuple[zmq.MessageTracker, int]]] = {}
        """Frames that libzmq has not sent yet, each with its size, by routing id."""
        self._is_read = False
        """Whether all was received, and the descriptor will tell of more."""
        self.joined: list[tuple[bytes, str]] = []
        """Routing ids of connections whose first message receive() has returned, and whose key each
        has shown; for the caller to take."""
        self.left = self._port.ended
        """Routing ids whose connection has ended, after their last message; for the caller."""

    # -- receiving ---------------------------------------------------------------------------------

    def has_more(self) -> bool:
        """Return whether receive() would return something.

        libzmq's descriptor tells of what has come since the last look at its socket, and to send is
        such a look: ask before every wait.
        """
        if self._is_read:
            return False
        self._is_read = not int(_get(self._socket, _EVENTS)) & _POLLIN
        return not self._is_read

    def receive(self, messages_max: int) -> list[list[bytes]]:
        """Return the next messages, as many as are here; the first frame is the routing id."""
        socket, known = self._socket, self._connections
        received: list[list[bytes]] = []
        self._is_read = False
        while len(received) < messages_max:
            # Mostly one comes at a time: then to ask costs half of what the exception does.
            if len(received) == 1 and not self.has_more():
                break
            try:
                frames = [_recv(socket, _DONTWAIT)]
            except zmq.Again:
                self._is_read = True
                break
            # More follow a routing id. By frames: to ask the socket costs more than they do.
            frame = _recv(socket, 0, False)
            frames.append(frame.bytes)
            while frame.more:
                frame = _recv(socket, 0, False)
                frames.append(frame.bytes)
            connection = known.get(frames[0]) or self._join(frames[0], frame)
            connection.messages += 1
            received.append(frames)
        return received

    def serve(self) -> None:
        """Answer handshakes and see who came and went."""
        self._port.serve()

    def _join(self, routing_id: bytes, frame: zmq.Frame) -> Connection:
        connection, caller = self._port.identify(routing_id, frame)
        self._connections[routing_id] = connection
        if caller is not None:
            self.joined.append((routing_id, caller.member))
        return connection

    def forget(self, routing_id: bytes) -> None:
        """A connection has ended, and the caller knows it."""
        self._connections.pop(routing_id, None)
        self._large.pop(routing_id, None)

    # -- sending -----------------------------------------------------------------------------------

    def send(self, frames: Frames) -> bool:
        """Send a message to the routing id in its first frame; False: the client must read first.

        True also where it has gone.
        """
        is_large = (
            len(frames) > _FRAMES_MAX or len(frames[-1]) + len(frames[-2]) >= _LARGE_BYTES_MIN
        )
        if is_large and not self._takes_large(frames[0]):
            return False
        socket = self._socket
        self._is_read = False
        try:
            _send(socket, frames[0], _MORE)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:
                raise
            return True
        # The others go where the first one went.
        if is_large:
            self._send_large(frames)
            return True
        for frame in frames[1:-1]:
            _send(socket, frame, _MORE)
        _send(socket, frames[-1], _DONTWAIT)
        return True

    def _takes_large(self, routing_id: bytes | memoryview) -> bool:
        """Whether what libzmq has for a client leaves room for more; it may always have one."""
        unsent = self._large.get(bytes(routing_id))
        while unsent and unsent[0][0].done:
            unsent.popleft()
        return not unsent or sum(size for _tracker, size in unsent) < _LARGE_UNSENT_BYTES_MAX

    def _send_large(self, frames: Frames) -> None:
        """Send all but the first frame, the large ones without a copy."""
        unsent = self._large.setdefault(bytes(frames[0]), deque())
        for at, frame in enumerate(frames[1:], 2):
            flags = _MORE if at < len(frames) else _DONTWAIT
            if len(frame) < _LARGE_BYTES_MIN:
                _send(self._socket, frame, flags)
            else:
                tracker = _send(self._socket, frame, flags, False, True)
                assert tracker is not None
                unsent.append((tracker, len(frame)))

    # -- the rest ----------------------------------------------------------------------------------

    def cut(self, routing_id: bytes, reason: str) -> None:
        """End a client's connection; ``left`` tells of it."""
        connection = self._connections.get(routing_id)
        if connection is not None:
            self._port.cut(connection, reason)

    def sweep(self) -> None:
        """Cut who has no right or no end; read changed keys. Some times a second."""
        self._port.sweep(drained=not self.has_more())

    @property
    def refused(self) -> Counter[str]:
        """Connections and handshakes refused so far, by reason."""
        return self._port.refused

    def close(self) -> None:
        """Close the port; what was not sent is dropped."""
        self._port.close()
        self._context.destroy(0)


def is_open(address: str) -> bool:
    """Return whether only this machine's programs reach an address, and need no key for it."""
    host, _port = _parts(address)
    return host.startswith("/") or is_loopback(host)


def _shown(keys: ClusterKeys | None) -> Role:
    """Return as what we show a key: as a gateway, and where there is none for that as a node."""
    has_none = keys is not None and Role.GATEWAY not in keys.roles
    return Role.NODE if has_none else Role.GATEWAY


def _parts(address: str) -> tuple[str, int]:
    """Return host and port of "tcp://HOST:PORT", or the path of "ipc://PATH" and 0."""
    if address.startswith("ipc://") and len(address) > len("ipc://"):
        return os.path.abspath(address.removeprefix("ipc://")), 0
    host, _colon, port = address.removeprefix("tcp://").rpartition(":")
    if not address.startswith("tcp://") or not host or not port.isdecimal() or int(port) > 65535:
        raise OptionError(
            f"{address!r} is no address to bind: give tcp://HOST:PORT or ipc://PATH", option="bind"
        )
    return "0.0.0.0" if host == "*" else host, int(port)
