"""The bulk port of a node, which carries chunks of objects to and from other nodes.

The port has its own ZeroMQ context, so that chunks never delay a control message. It consists of a
receive-only ROUTER and a send-only DEALER for each other node. Chunks are sent from shared memory
without a copy, and are received with one copy from ZeroMQ's buffer, without the GIL. Sending never
blocks; credit-based flow control in the layer above bounds the queues.

While there is no connection to a node's port, its messages take a *detour* over the peer link. That
is how objects reach a driver behind NAT, or a node whose firewall admits only the first port.
"""

from __future__ import annotations

import contextlib
import errno
import time
import weakref
from collections.abc import Callable
from typing import Any

import zmq
from msgspec import Struct
from zmq.backend import Socket as _Backend

from zray.host.syscalls import libc
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S, RECEIVE_QUEUE_MESSAGES_MAX
from zray.protocol.link_packets import is_outbound_only
from zray.protocol.transfer_messages import CHUNK_BYTES

from .curve import ClusterKeys, Role, secure_client
from .curve_router import CurveRouter, PeerInfo, announce, redial_quickly
from .node_sockets import new_context
from .peer_router import LINK_FRAME_BYTES_MAX
from .resolver import Resolver
from .tcp_connections import CONNECTIONS_MAX, Connection

_send = _Backend.send
_recv = _Backend.recv
_recv_into = _Backend.recv_into
_SNDMORE = 2
_DONTWAIT = 1


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_HEAP_RETAINED_BYTES = knobs.tunes(16 * CHUNK_BYTES)
"""Two transfer windows (brokers/transfer/pull_manager.py), for two concurrent sources."""

_KEEPALIVE_S = 240
"""An idle connection shows that its node is alive behind a firewall that resets all traffic
(peer_links.py), so it sends as little as the idle timeouts of NAT devices allow."""
_REDIAL_S = 3.0
"""libzmq does not retry a rejected handshake, and does not see a name move."""
_UNREACHABLE_S = 5.0
"""A port counts as unreachable after this long without a connection."""
_REPLACED_LINGER_MS = 2_000
"""The time that a replaced socket gets to send its queued messages."""

Socket = zmq.Socket[bytes]
Detour = Callable[[bytes, bytes, memoryview | None], object]
"""Takes a node's name, a header, and a chunk or None."""


class _Outbound(Struct):
    """The socket to one node, and the keys with which it was connected."""

    socket: Socket | None
    """None while the node has no address, or this process has no descriptor."""
    endpoint: str
    known_key: bytes
    server_key: bytes
    client_key: bytes
    dialled_at: float


class _Inbound(Struct):
    """An inbound connection. Its messages are dropped if ``peer_info`` is None."""

    connection: Connection
    peer_info: PeerInfo | None


class TransferSockets:
    """The sockets of a node's bulk port. Any thread may create them, but only one may use them.

    Args:
        own_name: this node's name, 1 to 64 bytes, which must change with each restart.
        detour: carries a message for which there is no connection. Without it, such a message waits
            for the connection.

    The other arguments and the errors are those of CurveRouter.
    """

    def __init__(
        self,
        own_name: bytes,
        keys: ClusterKeys | None = None,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        connections_max: int = CONNECTIONS_MAX,
        role: Role = Role.NODE,
        detour: Detour | None = None,
    ) -> None:
        self._detour = detour
        self.connected: dict[bytes, bytes] = {}
        """The newest inbound connection of each node, while it is open (any thread)."""
        self._on_detour: set[tuple[bytes, bytes]] = set()
        """The node and the header of each chunk that is on a detour now."""
        self._injected: tuple[bytes, bytes, bool] | None = None
        self._injected_chunk: bytes | memoryview | None = None
        self._down_since: dict[bytes, float] = {}
        self.unreachable: dict[bytes, str] = {}
        """The address of each node whose port cannot be reached (any thread)."""
        self._own_name = own_name
        self._keys = keys
        self._role = role
        _retain_heap()
        self._context = new_context()
        self._outbound: dict[bytes, _Outbound] = {}
        self._inbound: dict[bytes, _Inbound] = {}
        self._members: dict[bytes, str] = {}
        """The member whose key each node must present, by node name."""
        self._view_refs: dict[int, weakref.ref[memoryview]] = {}
        self._drained = True
        try:
            self._port = CurveRouter(
                self._context,
                keys,
                host=host,
                port=port,
                frame_bytes_max=LINK_FRAME_BYTES_MAX,
                queue_messages_max=RECEIVE_QUEUE_MESSAGES_MAX,
                handshake_s=HELLO_TIMEOUT_S,
                connections_max=connections_max,
                role=role,
                keepalive_s=_KEEPALIVE_S,
            )
        except BaseException:
            self._context.term()
            raise
        self._router = self._port.socket
        self._resolver = Resolver(lambda: None, prefers_ipv6=self._port.is_ipv6)
        self.port = self._port.port
        self.endpoint = self._port.address(None)
        self.descriptors = self._port.descriptors
        """Edge-triggered descriptors: when one is readable, call receive() until it returns None.
        """

    # -- peers -----------------------------------------------------------------------------------

    def connect(self, peer: bytes, endpoint: str, server_key: bytes = b"") -> None:
        """Connect to a node. The call is idempotent.

        Args:
            server_key: one of the node's public keys (Z85). The node may present any key of the
                same member, and no other member may use its name.

        Raises SecurityError if that member has no valid key.
        """
        if peer in self._outbound:
            return
        self._members[peer] = "" if self._keys is None else self._keys.member_of(server_key)
        self._port.reserve_name(peer, server_key)
        self._outbound[peer] = self._dial(endpoint, server_key)

    def _dial(self, endpoint: str, known_key: bytes) -> _Outbound:
        resolved = "" if is_outbound_only(endpoint) else self._resolver.resolve(endpoint)
        outbound = _Outbound(None, endpoint, known_key, b"", b"", time.monotonic())
        if not resolved:
            return outbound
        try:
            socket = outbound.socket = self._context.socket(zmq.DEALER)
        except zmq.ZMQError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            return outbound
        socket.set_hwm(0)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.IPV6, int("[" in resolved))
        socket.setsockopt(zmq.HANDSHAKE_IVL, int(HELLO_TIMEOUT_S * 1000))
        socket.setsockopt(zmq.IMMEDIATE, int(self._detour is not None))
        redial_quickly(socket)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, _KEEPALIVE_S)
        announce(socket, self._own_name)
        if self._keys is not None:
            pair = self._keys.pair(self._role)
            # The member may have rotated its key, so expect one that is valid now.
            outbound.server_key = next(iter(self._keys.server_keys([known_key])), known_key)
            outbound.client_key = pair.public
            secure_client(socket, pair, outbound.server_key)
        socket.connect(resolved)
        return outbound

    def knows(self, peer: bytes) -> bool:
        return peer in self._outbound

    def disconnect(self, peer: bytes) -> None:
        """Close the socket to a node, and release the chunks queued for it."""
        self._members.pop(peer, None)
        outbound = self._outbound.pop(peer, None)
        self._down_since.pop(peer, None)
        if outbound is not None and outbound.socket is not None:
            outbound.socket.close(0)

    # -- sending ---------------------------------------------------------------------------------

    def send(self, peer: bytes, header: bytes) -> None:
        """Send one frame. It is dropped if the node is unknown."""
        if not self._write(peer, header, None) and self._detour is not None:
            self._detour(peer, header, None)

    def _write(self, peer: bytes, header: bytes, view: memoryview | None) -> bool:
        """Pass a message to libzmq. Return False if there is no connection."""
        outbound = self._outbound.get(peer)
        if outbound is None or outbound.socket is None:
            return False
        try:
            _send(outbound.socket, header, _DONTWAIT if view is None else _SNDMORE | _DONTWAIT)
            if view is not None:
                _send(outbound.socket, view, _DONTWAIT, False)
        except zmq.Again:
            return False
        return True

    def send_chunk(
        self, peer: bytes, header: bytes, view: memoryview, on_released: Callable[[], Any]
    ) -> None:
        """Send a header and a chunk, without copying the chunk.

        Args:
            view: the chunk. The caller must not keep a reference to the view, or modify its bytes
                before on_released is called.
            on_released: called once when ZeroMQ no longer needs the bytes, whether or not they were
                sent. It may run in any thread and must not take a lock.
        """
        detoured = peer, header
        # The link loses nothing, so a repeated request would only slow a slow link further.
        if not (detoured in self._on_detour or self._write(peer, header, view)) and self._detour:
            view = memoryview(bytes(view))  # The link may outlive the segment's mapping.
            self._on_detour.add(detoured)
            weakref.finalize(view, self._on_detour.discard, detoured)
            self._detour(peer, header, view)
        # A weak reference detects the release: pyzmq holds the view until libzmq calls back, from a
        # thread shared by all contexts. A MessageTracker would cost 9 us and need polling.
        key = id(view)
        watches = self._view_refs

        def released(_dead: object) -> None:
            watches.pop(key, None)
            on_released()

        watches[key] = weakref.ref(view, released)

    # -- receiving -------------------------------------------------------------------------------

    def inject(self, peer: bytes, header: bytes, chunk: bytes | memoryview | None) -> None:
        """Make the next receive() return a message that has taken the detour."""
        self._injected = peer if peer in self._members else b"", header, chunk is not None
        self._injected_chunk = chunk

    def receive(self) -> tuple[bytes, bytes, bool] | None:
        """Serve handshakes, and return (node, header, whether a chunk follows) or None.

        The node is b"" if connect() has not named the sender, or if it presented another member's
        key. The caller must consume a chunk with receive_into() or skip() before the next call.
        """
        if self._injected is not None:
            injected, self._injected = self._injected, None
            return injected
        router = self._router
        while True:
            try:
                routing_id = _recv(router, _DONTWAIT)
            except zmq.Again:
                if self._port.serve():
                    continue  # A closed connection queues its last messages before its event.
                self._drained = True
                while self._port.ended:
                    self._forget(self._port.ended.popleft())
                return None
            self._drained = False
            frame = _recv(router, 0, False)
            inbound = self._inbound.get(routing_id)
            if inbound is None:
                inbound = _Inbound(*self._port.identify(routing_id, frame))
                self._inbound[routing_id] = inbound
                if inbound.peer_info is not None:
                    self.connected = {**self.connected, inbound.peer_info.peer: routing_id}
            inbound.connection.messages += 1
            if not len(frame) and not frame.more:
                continue  # An empty message only opens a connection.
            return self._verified_node(inbound.peer_info), frame.bytes, bool(frame.more)

    def on_link(self) -> list[bytes]:
        """Return the nodes that have no connection to this port, and so send over the peer link."""
        if self._detour is None:
            return []
        return [peer for peer in self._members if peer not in self.connected]

    def _forget(self, routing_id: bytes) -> None:
        self._inbound.pop(routing_id, None)
        self.connected = {peer: each for peer, each in self.connected.items() if each != routing_id}

    def _verified_node(self, peer_info: PeerInfo | None) -> bytes:
        if peer_info is None or self._members.get(peer_info.peer) != peer_info.member:
            return b""
        return peer_info.peer

    def receive_into(self, view: memoryview) -> int:
        """Read the chunk into ``view``, and return its actual length, or -1 if more frames follow.

        A chunk that is longer than the view is truncated.
        """
        if self._injected_chunk is not None:
            chunk, self._injected_chunk = self._injected_chunk, None
            view[: len(chunk)] = chunk[: len(view)]
            return len(chunk)
        nbytes = int(_recv_into(self._router, view))
        if self._router.getsockopt(zmq.RCVMORE):
            self.skip()
            return -1
        return nbytes

    def skip(self) -> None:
        """Discard the rest of the message."""
        if self._injected_chunk is not None:
            self._injected_chunk = None
            return
        while _recv(self._router, 0, False).more:
            continue

    # -- periodic work ---------------------------------------------------------------------------

    @property
    def has_connections(self) -> bool:
        """Whether tick() has any connection to check (any thread)."""
        return bool(self._outbound) or len(self._port) > 0

    def tick(self) -> None:
        """Enforce the traffic limits, and switch to new keys without losing queued messages.

        Raises SecurityError if the key directory has become unusable; new peers are then rejected.
        """
        for routing_id in self._port.tick(drained=self._drained):
            inbound = self._inbound.get(routing_id)
            if inbound is not None:
                inbound.peer_info = None
        now = time.monotonic()
        for peer, outbound in list(self._outbound.items()):
            if not is_outbound_only(outbound.endpoint):
                self._check(peer, outbound, now)
        self.unreachable = {
            peer: self._outbound[peer].endpoint
            for peer, since in self._down_since.items()
            if now - since > _UNREACHABLE_S and peer in self._outbound
        }

    def _check(self, peer: bytes, outbound: _Outbound, now: float) -> None:
        """Replace a socket whose keys or address have changed, or that stays unconnected."""
        socket, keys = outbound.socket, self._keys
        if socket is not None and keys is not None and keys.is_revoked(outbound.server_key):
            socket.close(0)
            del self._outbound[peer]
            if keys.server_keys([outbound.known_key]):
                self._outbound[peer] = self._dial(outbound.endpoint, outbound.known_key)
            return
        is_up = socket is not None and bool(int(socket.get(zmq.EVENTS)) & zmq.POLLOUT)
        if is_up:
            self._down_since.pop(peer, None)
        else:
            self._down_since.setdefault(peer, now)
        is_stuck = not is_up and now - outbound.dialled_at > _REDIAL_S
        if socket is None or is_stuck or self._has_stale_keys(outbound):
            self._outbound[peer] = self._dial(outbound.endpoint, outbound.known_key)
            if socket is not None:
                socket.close(_REPLACED_LINGER_MS if is_up else 0)

    def _has_stale_keys(self, outbound: _Outbound) -> bool:
        """Return whether a socket was connected with keys that are no longer in use."""
        keys = self._keys
        return keys is not None and (
            outbound.client_key != keys.pair(self._role).public
            or keys.role_of(outbound.server_key) is None
        )

    @property
    def refused(self) -> dict[str, int]:
        """The number of rejected connections and handshakes, by reason (any thread)."""
        return dict(self._port.refused)

    # -- shutdown --------------------------------------------------------------------------------

    def close(self) -> None:
        """Close all sockets and release the queued chunks. Call it in the thread that used them."""
        for peer in list(self._outbound):
            self.disconnect(peer)
        self._port.close()
        with contextlib.suppress(zmq.ZMQError):  # It was interrupted, but the sockets are closed.
            self._context.term()


def _retain_heap() -> None:
    """Make malloc retain enough freed memory for a window of chunks, in the whole process.

    By default glibc returns the memory of received frames to the kernel and faults it in again for
    the next ones, which was measured to take half of a transfer's time.
    """
    mallopt = getattr(libc(), "mallopt", None)
    if mallopt is not None:  # Other C libraries retain it anyway, or have no such setting.
        mallopt(_M_TRIM_THRESHOLD, _HEAP_RETAINED_BYTES)
        mallopt(_M_MMAP_THRESHOLD, 2 * CHUNK_BYTES)
