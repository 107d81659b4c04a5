"""Limits on the TCP connections of a bound libzmq socket.

libzmq accepts every connection and limits only the size of a frame. This module tracks the
connections through the socket's monitor. It shuts down those that exceed the limits on connections
or on pending handshakes, and those that send an endless message. libzmq treats the shutdown as a
disconnect by the peer.
"""

import fcntl
import itertools
import os
import socket as sockets
import struct
import sys
import termios
from collections import Counter, deque

import zmq
from zmq.backend import Socket as _Backend

from zray.protocol import knobs
from zray.protocol.limits import UNNAMED_CONNECTIONS_MAX

CONNECTIONS_MAX = knobs.raises(2048)
"""The number of open connections of one TCP port. The port closes further ones, and counts them."""

ADDRESS_CONNECTIONS_MAX = knobs.raises(1024)
"""The same limit for one IP address. A whole cluster may be behind one NAT."""

ADDRESS_UNAUTHENTICATED_MAX = knobs.raises(128)
"""The number of unauthenticated connections from one address. One more closes the oldest."""

UNAUTHENTICATED_BYTES_MAX = knobs.raises(16 * 1024)
"""The port closes a connection that sends more than this before it is authenticated. A CURVE
handshake takes 600 bytes."""

UNFINISHED_BYTES_MAX = knobs.raises(128 * 1024 * 1024)
"""The port closes a connection that sends more than this without completing a message. A gateway
also closes one that sends a frame of more than half of it."""

_WELCOMED_BYTES = 234
"""The size of the greeting and WELCOME, which libzmq sends before it knows the peer's key."""

_ERROR_BYTES = 12
"""The size of the ERROR that follows them on a rejection. READY is longer, so a peer that was sent
more than this sum is authenticated."""

_recv = _Backend.recv
_DONTWAIT = 1
_EVENT = struct.Struct("=HI")
_TRAFFIC = struct.Struct("=QQ")
_TRAFFIC_AT = 120
"""The offset of tcpi_bytes_acked and tcpi_bytes_received in struct tcp_info (Linux 4.2)."""
_ACCEPTED = int(zmq.EVENT_ACCEPTED)
_DISCONNECTED = int(zmq.EVENT_DISCONNECTED)
_FAILED = {
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "handshake broken off",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "handshake refused",
}
_CONNECTIONS_PER_TICK = knobs.waits(128, tiny=1)
"""The number of authenticated connections that one tick checks. The others wait for the next
tick."""

monitor_numbers = itertools.count()


def open_monitor(
    context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], events: int
) -> zmq.Socket[bytes]:
    """Return a socket that reports another socket's events. Call it before bind or connect."""
    endpoint = f"inproc://zray-monitor-{next(monitor_numbers)}"
    socket.monitor(endpoint, events)
    monitor = context.socket(zmq.PAIR)
    monitor.setsockopt(zmq.LINGER, 0)
    # A full monitor would block the I/O thread and thus all links, so make it unbounded.
    monitor.setsockopt(zmq.RCVHWM, 0)
    monitor.connect(endpoint)
    # A pipe signals its first message only to a reader that has found it empty before.
    monitor.get(zmq.EVENTS)
    return monitor


def close_monitored(
    socket: zmq.Socket[bytes], monitor: zmq.Socket[bytes], linger_ms: int = 0
) -> None:
    """Close a socket and its monitor.

    The order matters: an event for a closed monitor would block the I/O thread, and thus all other
    sockets of the context.
    """
    socket.disable_monitor()
    monitor.close(0)
    socket.close(linger_ms)


def read_event(monitor: zmq.Socket[bytes]) -> tuple[int, int] | None:
    try:
        event, value = _EVENT.unpack(_recv(monitor, _DONTWAIT))
    except zmq.Again:
        return None
    _recv(monitor, 0)  # The second frame is the socket's own endpoint.
    return event, value


class Connection:
    """An authenticated TCP connection."""

    __slots__ = (
        *(
            "address",
            "descriptor",
            "messages",
            "messages_seen",
            "bytes_at_last_message",
            "routing_id",
        ),
    )

    def __init__(self, routing_id: bytes, descriptor: int) -> None:
        self.routing_id = routing_id
        self.descriptor = descriptor
        self.address = ""
        self.messages = 0
        """The number of complete messages. The receiver increments it."""
        self.messages_seen = -1
        self.bytes_at_last_message = 0


class ConnectionTracker:
    """The connections of one socket. Create it before the bind, and set ``port`` afterwards.

    Args:
        probes: whether peers send an empty message right after the handshake. If not, a valid peer
            may stay unidentified for hours, so only the overall limits apply.
        has_keys: whether peers must present a key.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        socket: zmq.Socket[bytes],
        *,
        connections_max: int = CONNECTIONS_MAX,
        probes: bool = True,
        has_keys: bool = True,
    ) -> None:
        self.port = 0
        self.path = ""
        """The socket's path, if it is a unix socket."""
        self.ended: deque[bytes] = deque()
        """The routing ids of closed connections. The caller removes them."""
        self.refused: Counter[str] = Counter()
        self._connections_max = connections_max
        self._probes = probes
        self._has_keys = has_keys
        self._unauthenticated: dict[int, str] = {}
        """The address of each unauthenticated connection, by descriptor, oldest first."""
        self._authenticated: dict[int, Connection] = {}
        self._count_by_address: Counter[str] = Counter()
        """The number of connections from each address."""
        self._unauthenticated_by_address: Counter[str] = Counter()
        self._check_cursor = 0
        events = _ACCEPTED | _DISCONNECTED
        for event in _FAILED:
            events |= event
        self._socket = socket
        self._monitor = open_monitor(context, socket, events)
        self.descriptor = int(self._monitor.get(zmq.FD))

    def __len__(self) -> int:
        return len(self._unauthenticated) + len(self._authenticated)

    def is_open(self, connection: Connection) -> bool:
        return self._authenticated.get(connection.descriptor) is connection

    def serve(self) -> bool:
        """Handle connects and disconnects, enforce the limits; return whether there were any."""
        had_events = False
        while (event := read_event(self._monitor)) is not None:
            had_events = True
            kind, value = event
            if kind == _ACCEPTED:
                self._on_accepted(value)
            elif kind == _DISCONNECTED:
                self._forget_unauthenticated(value)
                connection = self._authenticated.pop(value, None)
                if connection is not None:
                    self._forget(connection)
            else:
                self.refused[_FAILED[kind]] += 1
        return had_events

    def _on_accepted(self, descriptor: int) -> None:
        address = _peer_address(descriptor)
        self._unauthenticated[descriptor] = address
        _count(self._count_by_address, address, 1)
        _count(self._unauthenticated_by_address, address, 1)
        if len(self) > self._connections_max:
            knobs.reached("CONNECTIONS_MAX")
            self.disconnect(descriptor, "too many connections")
        elif self._count_by_address[address] > ADDRESS_CONNECTIONS_MAX:
            knobs.reached("ADDRESS_CONNECTIONS_MAX")
            self.disconnect(descriptor, "too many connections from one address")
        elif not self._probes:
            return
        elif self._unauthenticated_by_address[address] > ADDRESS_UNAUTHENTICATED_MAX:
            knobs.reached("ADDRESS_UNAUTHENTICATED_MAX")
            # A genuine handshake takes milliseconds, so the oldest one is the most suspect.
            oldest = next(
                each for each, source in self._unauthenticated.items() if source == address
            )
            self.disconnect(oldest, "too many handshakes from one address")
        elif len(self._unauthenticated) > UNNAMED_CONNECTIONS_MAX:
            knobs.reached("UNNAMED_CONNECTIONS_MAX")
            self.disconnect(next(iter(self._unauthenticated)), "too many handshakes")

    def _forget_unauthenticated(self, descriptor: int) -> None:
        address = self._unauthenticated.pop(descriptor, None)
        if address is not None:
            _count(self._count_by_address, address, -1)
            _count(self._unauthenticated_by_address, address, -1)

    def _forget(self, connection: Connection) -> None:
        self.ended.append(connection.routing_id)
        _count(self._count_by_address, connection.address, -1)

    def identify(self, routing_id: bytes, descriptor: int) -> Connection:
        """Mark a connection as authenticated, because its first message has arrived."""
        self.serve()
        connection = Connection(routing_id, descriptor)
        earlier = self._authenticated.pop(descriptor, None)
        if earlier is not None:
            # The descriptor was reused before its previous connection's first message was read.
            self._forget(earlier)
        address = self._unauthenticated.pop(descriptor, None)
        if address is not None:
            _count(self._unauthenticated_by_address, address, -1)
        elif earlier is not None:
            address = earlier.address
            _count(self._count_by_address, address, 1)
        else:
            self.ended.append(routing_id)  # It closed before its first message was read.
            return connection
        connection.address = address
        self._authenticated[descriptor] = connection
        return connection

    def disconnect(self, descriptor: int, reason: str) -> None:
        """Reject a connection."""
        self.refused[reason] += 1
        self.shut_down(descriptor)

    def shut_down(self, descriptor: int) -> None:
        """Shut a connection down. libzmq reports the disconnect shortly afterwards."""
        self._forget_unauthenticated(descriptor)
        try:
            duplicate = os.dup(descriptor)
        except OSError:
            return  # The connection has already closed.
        # libzmq may have closed the descriptor, and the process may have reused its number, so
        # check that it is still a connection to this port.
        try:
            connection = sockets.socket(fileno=duplicate)
        except OSError:
            os.close(duplicate)
            return
        with connection:
            try:
                name = connection.getsockname()
                if (name == self.path) if isinstance(name, str) else (name[1] == self.port):
                    connection.shutdown(sockets.SHUT_RDWR)
            except OSError, IndexError, TypeError:
                return  # It is disconnected, or is not a network socket.

    def disconnect_unidentified(self, reason: str) -> None:
        self.serve()
        for descriptor in list(self._unauthenticated):
            self.disconnect(descriptor, reason)

    def tick(self, *, drained: bool) -> None:
        """Close the connections that send too much. Call it several times a second.

        Args:
            drained: whether all complete messages have been received. Only then do additional bytes
                belong to an incomplete message, and count against an admitted peer.
        """
        for descriptor in list(self._unauthenticated):
            acknowledged, received = _traffic(descriptor)
            if received <= UNAUTHENTICATED_BYTES_MAX:
                continue
            # A member may have finished its handshake and sent a backlog that is still unread.
            if self._has_keys and acknowledged <= _WELCOMED_BYTES + _ERROR_BYTES:
                knobs.reached("UNAUTHENTICATED_BYTES_MAX")
                self.disconnect(descriptor, "too many bytes without a key")
            elif drained and received > UNFINISHED_BYTES_MAX:
                knobs.reached("UNFINISHED_BYTES_MAX")
                self.disconnect(descriptor, "message without end")
        if not drained or not self._authenticated:
            return
        start = self._check_cursor % len(self._authenticated)
        chosen = list(
            itertools.islice(self._authenticated.values(), start, start + _CONNECTIONS_PER_TICK)
        )
        self._check_cursor = start + _CONNECTIONS_PER_TICK
        if self._check_cursor >= len(self._authenticated):
            self._check_cursor = 0
        else:
            knobs.reached("_CONNECTIONS_PER_TICK")
        for connection in chosen:
            _acknowledged, received = _traffic(connection.descriptor)
            if connection.messages != connection.messages_seen:
                connection.messages_seen = connection.messages
                connection.bytes_at_last_message = received
            elif received - connection.bytes_at_last_message > UNFINISHED_BYTES_MAX:
                knobs.reached("UNFINISHED_BYTES_MAX")
                self.disconnect(connection.descriptor, "message without end")

    def close(self, linger_ms: int = 0) -> None:
        close_monitored(self._socket, self._monitor, linger_ms)


def _count(counter: Counter[str], address: str, delta: int) -> None:
    """Add to a counter, and delete the entry when it reaches zero."""
    counter[address] += delta
    if counter[address] <= 0:
        del counter[address]


def _peer_address(descriptor: int) -> str:
    """Return the peer's IP address, or "" if the connection has closed."""
    try:
        connection = sockets.socket(fileno=descriptor)
    except OSError:
        return ""
    try:
        return str(connection.getpeername()[0])
    except OSError, IndexError:
        return ""
    finally:
        connection.detach()


def unsent_bytes(descriptor: int) -> int:
    """Return the size of a connection's send queue in the kernel; zero if it has closed."""
    try:
        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    except OSError:
        return 0


def _traffic(descriptor: int) -> tuple[int, int]:
    """Return the bytes that a TCP peer has acknowledged and has sent; zeros if it has closed."""
    try:
        connection = sockets.socket(fileno=descriptor)
    except OSError:
        return 0, 0
    try:
        info = connection.getsockopt(sockets.IPPROTO_TCP, sockets.TCP_INFO, 192)
        acknowledged, received = _TRAFFIC.unpack_from(info, _TRAFFIC_AT)
        return int(acknowledged), int(received)
    except OSError, struct.error:
        return 0, 0
    finally:
        connection.detach()
