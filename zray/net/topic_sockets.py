"""The sockets through which a gateway bridges topics to plain ZeroMQ programs.

A bound socket has the authentication and the connection limits of the gateway's own port. A socket
that connects authenticates its peer by a server key. Without keys, either may reach another machine
only if the operator has declared the endpoint insecure.
"""

import contextlib
import itertools
import os
import socket as sockets
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import NamedTuple

import zmq

from zray.errors import SecurityError
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S, RECEIVE_QUEUE_MESSAGES_MAX

from .acl import check_key
from .addresses import endpoint
from .curve import ClusterKeys, KeyPair, Role, secure_client
from .curve_router import CurveRouter, Socket, enable_keepalive
from .gateway_router import frame_bytes_max, is_local_only, parse_address, server_role
from .pull_relay import Address, PullRelay
from .tcp_connections import Connection, close_monitored, open_monitor, read_event

PUB, SUB, PUSH, PULL = int(zmq.XPUB), int(zmq.SUB), int(zmq.PUSH), int(zmq.PULL)
PUB_MESSAGES_MAX = knobs.counts(10_000)
"""The high-water mark for each SUB socket. It misses further messages, which the bridge counts."""
PUSH_MESSAGES_MAX = knobs.waits(64, tiny=2)
"""The high-water mark for each PULL socket. The bridge then applies backpressure."""
STEP_MESSAGES_MAX = knobs.waits(128, tiny=2)
"""The number of messages that one socket hands over in one iteration."""
_PREFIX_BYTES_MAX = knobs.raises(1024)
"""The size of a prefix to which a SUB socket subscribes at a bridge. A longer one closes its
connection."""
_QUIET_S = 0.2
"""A socket without a message for this time has none in transit."""
_DRAIN_S = 1.0
_RELAY_DRAIN_S = 10.0
"""The time for reading what is in transit. Without a relay, a peer reconnects and never ends."""
_DRAIN_MESSAGES_MAX = knobs.waits(20_000)
"""A stopping bridge cuts its peers off after this many messages. A PUSH socket keeps the rest for
the next bridge."""
_DRAIN_BYTES_MAX = knobs.waits(256 * 1024 * 1024)
"""The same limit in bytes."""
_HANDSHAKE_FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


class Drained(NamedTuple):
    """The last messages of a socket."""

    messages: list[list[bytes]]
    was_cut_off: bool
    """A peer was still sending, and may have lost messages that had not arrived."""


class BridgeSocket(ABC):
    """A ZeroMQ socket in a context of its own.

    Poll ``descriptors`` for reading, call receive() after every wait, even for 0 messages, and call
    tick() several times a second.
    """

    socket: Socket
    address: str
    descriptors: Sequence[int]
    key_note = ""
    """The keys that the operator must give to the peers, as the end of a sentence."""

    def __init__(self) -> None:
        self.disconnects = 0
        self.failed_handshakes = 0
        self._context: zmq.Context[Socket] = zmq.Context()
        self._resources = contextlib.ExitStack()
        self._resources.callback(self._context.destroy, 0)
        self._sources: set[int] = set()
        """The descriptors of the connections from which messages have come during a drain."""
        self._is_draining = False
        self._relay: PullRelay | None = None

    def _private_path(self) -> str:
        folder = self._resources.enter_context(tempfile.TemporaryDirectory(prefix="zray-bridge-"))
        return os.path.join(folder, "socket")

    def receive(self, messages_max: int) -> list[list[bytes]]:
        """Return the available messages. Those of a PUB socket are subscriptions."""
        self._serve()
        socket, received = self.socket, list[list[bytes]]()
        for remaining in range(messages_max, -1, -1):
            if not (int(socket.get(zmq.EVENTS)) & zmq.POLLIN and remaining):
                break
            frames = socket.recv_multipart(zmq.DONTWAIT, copy=False)
            if self._is_authorized(frames[-1]):
                received.append([frame.bytes for frame in frames])
                if self._is_draining:
                    self._sources.add(int(frames[-1].get(zmq.SRCFD)))
        if len(received) == STEP_MESSAGES_MAX:
            knobs.reached("STEP_MESSAGES_MAX")
        return received

    def drain(self) -> Drained:
        """Receive until the peers pause. If they do not, end their connections.

        Only a relay delivers all that such a peer has sent. A SUB socket just stops reading.
        """
        messages, nbytes, was_cut_off = list[list[bytes]](), 0, False
        self._is_draining, deadline = True, time.monotonic() + _DRAIN_S
        while self.socket.poll(int(_QUIET_S * 1000)):
            for frames in self.receive(STEP_MESSAGES_MAX):
                messages.append(frames)
                nbytes += sum(map(len, frames))
            is_late = time.monotonic() >= deadline
            if not was_cut_off and (
                is_late or len(messages) > _DRAIN_MESSAGES_MAX or nbytes > _DRAIN_BYTES_MAX
            ):
                if len(messages) > _DRAIN_MESSAGES_MAX:
                    knobs.reached("_DRAIN_MESSAGES_MAX")
                if nbytes > _DRAIN_BYTES_MAX:
                    knobs.reached("_DRAIN_BYTES_MAX")
                was_cut_off = True
                if int(self.socket.get(zmq.TYPE)) != PULL:
                    break
                deadline = time.monotonic() + (_DRAIN_S if self._relay is None else _RELAY_DRAIN_S)
                if self._relay is not None:
                    self._relay.close()
            elif was_cut_off and (is_late or nbytes > 2 * _DRAIN_BYTES_MAX):
                break
            while was_cut_off and self._relay is None and self._sources:
                _end_connection(self._sources.pop())
        return Drained(messages, was_cut_off)

    def _open_relay(self, address: Address, target: Address, *, peers_connect: bool) -> PullRelay:
        self._relay = PullRelay(address, target, peers_connect=peers_connect)
        self._resources.callback(self._relay.close)
        return self._relay

    @abstractmethod
    def _serve(self) -> None:
        """Handle connects and disconnects."""

    def _is_authorized(self, _frame: zmq.Frame, /) -> bool:
        return True

    def tick(self) -> None:
        """Do the periodic work."""
        self._serve()

    @abstractmethod
    def _close_socket(self, linger_ms: int) -> None:
        """Close the socket, and the others of its context."""

    def close(self, linger_s: float = 0.0) -> bool:
        """Close the socket. Return False if the linger period has ended before all was sent."""
        with self._resources:
            started_at = time.monotonic()
            self._close_socket(int(linger_s * 1000) + 1 if linger_s else 0)
            self._context.term()
            return time.monotonic() - started_at < linger_s


class BoundSocket(BridgeSocket):
    """A socket that peers connect to.

    Args:
        keys: the cluster's keys, or None to admit every program that reaches the address.
        is_allowed: returns whether the member with this name may connect.
        is_insecure: whether other machines may reach the address without keys.

    Raises as GatewayRouter does.
    """

    def __init__(
        self,
        kind: int,
        address: str,
        keys: ClusterKeys | None,
        is_allowed: Callable[[str], bool],
        *,
        is_insecure: bool = False,
    ) -> None:
        host, port = parse_address(address)
        is_path = host.startswith("/")
        super().__init__()
        self._takes_data = kind in (SUB, PULL)
        try:
            # A port that other machines reach needs the limits of its own TCP connections.
            own_host = self._private_path() if kind == PULL and is_local_only(address) else host
            self._port = CurveRouter(
                self._context,
                keys,
                host=own_host,
                port=port,
                frame_bytes_max=frame_bytes_max() if self._takes_data else 2 * _PREFIX_BYTES_MAX,
                queue_messages_max=RECEIVE_QUEUE_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                role=server_role(keys),
                admits=tuple(Role),
                probes=False,
                socket_type=kind,
                is_allowed=is_allowed,
                replies_max={PUB: PUB_MESSAGES_MAX, PUSH: PUSH_MESSAGES_MAX}.get(kind, 1),
                is_insecure=is_insecure,
            )
            if own_host != host:
                port = self._open_relay((host, port), (own_host, 0), peers_connect=True).port
        except BaseException:
            self._resources.close()
            raise
        self.socket = self._port.socket
        if kind == PUB:
            # Every subscription is passed up, so that a revocation finds each connection.
            self.socket.setsockopt(zmq.XPUB_VERBOSE, 1)
        elif kind == SUB:
            self.socket.setsockopt(zmq.SNDHWM, RECEIVE_QUEUE_MESSAGES_MAX)
            self.socket.subscribe(b"")
        if is_path:
            self.address = f"ipc://{host}"
        else:
            self.address = self._port.address(None) if self._relay is None else endpoint(host, port)
        if self._port.server_key:
            self.key_note = f" with the server key {self._port.server_key.decode()}"
        self.descriptors = self._port.descriptors
        self.connections: dict[int, Connection] = {}
        """The connections that have sent a message, by descriptor."""
        self._ids = itertools.count()

    def __len__(self) -> int:
        return len(self._port)

    def _serve(self) -> None:
        before = len(self._port)
        while self._port.serve():
            pass
        self.disconnects += max(0, before - len(self._port))
        if self._port.ended:
            ended = {*self._port.ended}
            self._port.ended.clear()
            known = self.connections.items()
            self.connections = {fd: each for fd, each in known if each.routing_id not in ended}

    def _is_authorized(self, frame: zmq.Frame, /) -> bool:
        """Return False if the message's key is revoked, or if it has no connection."""
        try:
            descriptor = int(frame.get(zmq.SRCFD))
        except zmq.ZMQError:
            return False  # libzmq has made up the message, to unsubscribe a closed connection.
        self._serve()
        if (connection := self.connections.get(descriptor)) is None:
            connection, peer = self._port.identify(b"%d" % next(self._ids), frame)
            if peer is None:
                return False
            self.connections[descriptor] = connection
        connection.messages += 1
        # A subscription is a flag and a prefix. libzmq closes in silence at twice the limit.
        if not self._takes_data and len(frame) - 1 > _PREFIX_BYTES_MAX:
            knobs.reached("_PREFIX_BYTES_MAX")
            self._port.disconnect(connection, "prefix too long")
            return False
        return True

    def disconnect(self, connection: Connection) -> None:
        self._port.disconnect(connection, "does not read")

    def tick(self) -> None:
        """Enforce the traffic limits and apply key changes."""
        self._port.tick(drained=not int(self.socket.get(zmq.EVENTS)) & zmq.POLLIN)

    def _close_socket(self, linger_ms: int) -> None:
        self._port.close(linger_ms)


class ConnectedSocket(BridgeSocket):
    """A socket that connects to one peer, and reconnects.

    Args:
        server_key: the peer's public CURVE key, or "" for no encryption.
        keys: the keys of which one identifies this socket to that peer, or None for a new key.
        is_insecure: whether the peer may be on another machine although there is no server key.
    """

    def __init__(
        self, kind: int, address: str, server_key: str, keys: ClusterKeys | None, is_insecure: bool
    ) -> None:
        host, port = parse_address(address)
        if not (server_key or is_insecure or is_local_only(address)):
            raise SecurityError(
                f"{address} is not on this machine, and a socket there cannot be authenticated"
                " without its key. Add ?server_key=KEY for CURVE, or ?insecure on a network that"
                " you trust, or bind with @tcp://HOST:PORT and have the peer connect with a key"
            )
        super().__init__()
        self.address = target = f"ipc://{host}" if host.startswith("/") else endpoint(host, port)
        try:
            socket = self.socket = self._context.socket(kind)
            socket.setsockopt(zmq.MAXMSGSIZE, frame_bytes_max())
            socket.setsockopt(zmq.RCVHWM, RECEIVE_QUEUE_MESSAGES_MAX)
            socket.setsockopt(zmq.IPV6, ":" in host)
            enable_keepalive(socket)
            if server_key:
                self._secure(server_key.encode(), keys)
            if kind == SUB:
                socket.subscribe(b"")
            elif kind == PUSH:
                socket.setsockopt(zmq.SNDHWM, PUSH_MESSAGES_MAX)
            else:
                path = self._private_path()
                self._open_relay((path, 0), (host, port), peers_connect=False)
                target = f"ipc://{path}"
            events = zmq.EVENT_DISCONNECTED | _HANDSHAKE_FAILED
            self._monitor = open_monitor(self._context, socket, events)
            socket.connect(target)
        except BaseException as error:
            self._resources.close()
            if isinstance(error, zmq.ZMQError):
                raise OSError(error.errno, error.strerror) from None
            raise
        self.descriptors = int(socket.get(zmq.FD)), int(self._monitor.get(zmq.FD))

    def __len__(self) -> int:
        return 1

    def _secure(self, server_key: bytes, keys: ClusterKeys | None) -> None:
        check_key(server_key, "server_key")
        pair = KeyPair(*zmq.curve_keypair()) if keys is None else keys.pair(server_role(keys))
        secure_client(self.socket, pair, server_key)
        kind = "temporary client key" if keys is None else "client key"
        self.key_note = f" with the {kind} {pair.public.decode()}"

    def _serve(self) -> None:
        while (event := read_event(self._monitor)) is not None:
            if event[0] == zmq.EVENT_DISCONNECTED:
                self.disconnects += 1
            elif self._relay is None or self._relay.has_reached_target:
                self.failed_handshakes += 1

    def _close_socket(self, linger_ms: int) -> None:
        close_monitored(self.socket, self._monitor, linger_ms)


def _end_connection(descriptor: int) -> None:
    """Send an end of file. The peer then stops, and keeps its queue for the next connection."""
    with contextlib.suppress(OSError):  # The connection has closed.
        connection = sockets.socket(fileno=descriptor)
        try:
            connection.shutdown(sockets.SHUT_WR)
        finally:
            connection.detach()
