"""The sockets that carry chunks of objects to and from other nodes.

They have their own ZeroMQ contexts, so that chunks never delay a control message. ROUTERs receive
(transfer_ports.py). A send-only DEALER is the main connection to each other node, and further ones
are the lanes (brokers/transfer/lanes.py). Chunks are sent from shared memory without a copy.
Sending never blocks; credit-based flow control in the layer above bounds the queues.

While there is no connection to a node's port, its messages take a *detour* over the peer link. That
is how objects reach a driver behind NAT, or a node whose firewall admits only the first port.
"""

import contextlib
import errno
import logging
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import zmq
from msgspec import Struct
from zmq.backend import Socket as _Backend

from zray.errors import SecurityError
from zray.host.syscalls import libc
from zray.protocol import knobs
from zray.protocol.limits import HELLO_TIMEOUT_S
from zray.protocol.link_packets import is_outbound_only
from zray.protocol.transfer_messages import CHUNK_BYTES

from . import addresses, fds
from .curve import ClusterKeys, Role, secure_client
from .curve_router import PeerInfo, announce, redial_quickly
from .listeners import Borrowed, Listeners
from .node_sockets import Context
from .peer_router import LINK_FRAME_BYTES_MAX
from .poller import READABLE, new_poller
from .resolver import Resolver
from .tcp_connections import CONNECTIONS_MAX, Connection
from .tickets import present_ticket
from .transfer_ports import KEEPALIVE_S, LANE_PROPERTY, Received, TransferPort, new_transfer_context

_log = logging.getLogger(__name__)

_send = _Backend.send
_SNDMORE = 2
_DONTWAIT = 1


_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_HEAP_RETAINED_BYTES = knobs.tunes(16 * CHUNK_BYTES)
"""Two transfer windows (brokers/transfer/pull_manager.py), for two concurrent sources."""

_REDIAL_S = 3.0
"""libzmq does not retry a rejected handshake, and does not see a name move."""
_UNREACHABLE_S = 5.0
"""A port counts as unreachable after this long without a connection."""
_REPLACED_LINGER_MS = 2_000
"""The time that a replaced socket gets to send its queued messages."""
_UNUSED_S = 12.0
"""The threads for lanes end after this long without a lane or an offer."""
_LANE_DESCRIPTORS, _CONTEXT_DESCRIPTORS = 4, 24
"""The descriptors of a lane with its I/O thread, and those of their context with some to spare."""
_FEW_DESCRIPTORS = "it has too few descriptors: raise `ulimit -n`"

Socket = zmq.Socket[bytes]
Detour = Callable[[bytes, bytes, memoryview | None], object]
"""Takes a node's name, a header, and a chunk or None."""


class _Outbound(Struct):
    """The socket to one node, and the keys with which it was connected."""

    socket: Socket | None
    """None while the node has no address, or this process has no descriptor."""
    endpoint: str
    resolved: str
    known_key: bytes
    server_key: bytes
    client_key: bytes
    dialled_at: float


class _Lane(Struct):
    """An outbound lane. It lasts no longer than the main socket beside it, and so than its keys."""

    socket: Socket
    peer: bytes
    main: _Outbound
    thread: int


class TransferSockets:
    """The sockets of a node's transfers. Any thread may create them, but only one may use them.

    Args:
        own_name: this node's name, 1 to 64 bytes, which must change with each restart.
        detour: carries a message for which there is no connection. Without it, such a message waits
            for the connection.
        lane_count: the number of I/O threads for lanes, in each direction.
        plain_port: the number of the plain port, 0 for any free one, or None to have none.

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
        lane_count: int = 1,
        plain_port: int | None = None,
    ) -> None:
        self._detour = detour
        self.connected: dict[bytes, Connection] = {}
        """The newest inbound main connection of each node, while it is open (any thread)."""
        self._on_detour: set[tuple[bytes, bytes]] = set()
        """The node and the header of each chunk that is on a detour now."""
        self._down_since: dict[bytes, float] = {}
        self.unreachable: dict[bytes, str] = {}
        """The address of each node whose port cannot be reached (any thread)."""
        self.shortage = ""
        """The reason why the threads for lanes could not start lately, if any (any thread)."""
        self._shortage_until = 0.0
        self._own_name = own_name
        self._keys = keys
        self._role = role
        self._host = host
        self._connections_max = connections_max
        self._lane_count = lane_count
        _retain_heap()
        self._outbound: dict[bytes, _Outbound] = {}
        self._members: dict[bytes, str] = {}
        """The member whose key each node must present, by node name."""
        self._plain_ports: dict[bytes, int] = {}
        """The plain port of each node with which lanes are not encrypted."""
        self._view_refs: dict[int, weakref.ref[memoryview]] = {}
        self._lanes: dict[int, _Lane] = {}
        self._connecting: set[int] = set()
        self._lane_context: Context | None = None
        self._lanes_used_at = 0.0
        self._refused_earlier: Counter[str] = Counter()
        self._lane_ports: dict[bool, TransferPort] = {}
        """The wide port and the plain port, by whether they are plain, while they are open."""
        self._main = self._open_keyed_port(1, port=port)
        try:
            self._plain = None if plain_port is None else Listeners(host, plain_port)
        except OSError as error:
            self._main.close()
            raise OSError(error.errno, f"{error.strerror}: choose another plain_port") from None
        self._resolver = Resolver(lambda: None, prefers_ipv6=self._main.router.is_ipv6)
        self.port = self._main.router.port
        self.plain_port = 0 if self._plain is None else self._plain.port
        self.endpoint = self._main.router.address(None)
        self._poller = new_poller()
        self._watched: dict[int, TransferPort] = {}
        self._watch(self._main)
        self.descriptor = self._poller.fileno()
        """An edge-triggered descriptor: when it is readable, call receive() until it returns None.
        """

    def _watch(self, port: TransferPort) -> None:
        for descriptor in port.router.descriptors:
            self._watched[descriptor] = port
            self._poller.register(descriptor, READABLE)

    def _open_keyed_port(self, thread_count: int, **where: Any) -> TransferPort:
        return TransferPort(
            self._keys,
            thread_count=thread_count,
            is_genuine=self._has_own_key,
            connected=self._on_connection,
            host=self._host,
            frame_bytes_max=LINK_FRAME_BYTES_MAX,
            connections_max=self._connections_max,
            role=self._role,
            **where,
        )

    # -- peers -----------------------------------------------------------------------------------

    def connect(
        self, peer: bytes, endpoint: str, server_key: bytes = b"", plain_port: int = 0
    ) -> None:
        """Connect to a node. The call is idempotent.

        Args:
            server_key: one of the node's public keys (Z85). The node may present any key of the
                same member, and no other member may use its name.
            plain_port: the node's plain port, if lanes to and from it are not to be encrypted.

        Raises SecurityError if that member has no valid key.
        """
        if peer in self._outbound:
            return
        self._members[peer] = "" if self._keys is None else self._keys.member_of(server_key)
        for port in (self._main, self._lane_ports.get(False)):
            if port is not None:
                port.router.reserve_name(peer, server_key)
        if plain_port:
            self._plain_ports[peer] = plain_port
        self._outbound[peer] = self._dial(endpoint, server_key)

    def _dial(self, endpoint: str, known_key: bytes, failed: _Outbound | None = None) -> _Outbound:
        """Connect a socket. After a failure, try the next key, and after the last the next IP."""
        # The member may have rotated its key, so expect one that is valid now.
        valid = (self._keys.server_keys([known_key]) or [known_key]) if self._keys else [b""]
        at = valid.index(failed.server_key) + 1 if failed and failed.server_key in valid else 0
        resolved = ""
        if not is_outbound_only(endpoint):
            last = failed.resolved if failed else ""
            resolved = self._resolver.resolve(endpoint, last=last, has_failed=at == len(valid))
        outbound = _Outbound(None, endpoint, resolved, known_key, b"", b"", time.monotonic())
        socket = outbound.socket = self._new_dealer(self._main.context, resolved)
        if socket is None:
            return outbound
        socket.setsockopt(zmq.IMMEDIATE, int(self._detour is not None))
        if self._keys is not None:
            pair = self._keys.pair(self._role)
            outbound.server_key = valid[at % len(valid)]
            outbound.client_key = pair.public
            secure_client(socket, pair, outbound.server_key)
        socket.connect(resolved)
        return outbound

    def _new_dealer(self, context: Context, resolved: str) -> Socket | None:
        """Return an unconnected socket, or None if there is no address or no descriptor."""
        if not resolved:
            return None
        try:
            socket = context.socket(zmq.DEALER)
        except zmq.ZMQError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
            return None
        socket.set_hwm(0)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.IPV6, int("[" in resolved))
        socket.setsockopt(zmq.HANDSHAKE_IVL, int(HELLO_TIMEOUT_S * 1000))
        redial_quickly(socket)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_S)
        announce(socket, self._own_name)
        return socket

    def knows(self, peer: bytes) -> bool:
        return peer in self._outbound

    def disconnect(self, peer: bytes) -> None:
        """Close the socket to a node, and release the chunks queued for it."""
        self._members.pop(peer, None)
        self._plain_ports.pop(peer, None)
        outbound = self._outbound.pop(peer, None)
        self._down_since.pop(peer, None)
        if outbound is not None and outbound.socket is not None:
            outbound.socket.close(0)
        for port in self._lane_ports.values():
            port.close_lanes(peer)
            if port.router.tickets is not None:
                port.router.tickets.withdraw(peer)

    # -- inbound lanes ---------------------------------------------------------------------------

    def accept_lanes(self, peer: bytes) -> bytes | None:
        """Prepare for lanes from a node. Return what it needs to connect, or None if it cannot.

        That is a ticket for the plain port, or else the key that the port presents. During a
        rotation, the node could not know which of two keys that is.
        """
        if peer not in self.connected or self._is_short:
            return None
        is_plain = peer in self._plain_ports
        port = self._lane_ports.get(is_plain) or self._open_lane_port(is_plain)
        if port is None:
            return None
        port.offered_at = time.monotonic()
        tickets = port.router.tickets
        return port.router.server_key if tickets is None else tickets.ticket_for(peer)

    def _open_lane_port(self, is_plain: bool) -> TransferPort | None:
        if not self._can_start_context():
            return None
        try:
            port = self._open_plain_port() if is_plain else self._open_wide_port()
        except (OSError, zmq.ZMQError, SecurityError) as error:
            self._note_shortage(f"their port cannot be opened ({error})")
            return None
        self._lane_ports[is_plain] = port
        self._watch(port)
        return port

    def _open_wide_port(self) -> TransferPort:
        overlay = self._main.router.overlay()
        try:
            port = self._open_keyed_port(self._lane_count, port=self.port, listeners=overlay)
        except BaseException:
            overlay.close()
            raise
        for peer, outbound in self._outbound.items():
            port.router.reserve_name(peer, outbound.known_key)
        return port

    def _open_plain_port(self) -> TransferPort:
        assert self._plain is not None
        return TransferPort(
            None,
            thread_count=self._lane_count,
            is_genuine=self._had_own_ticket,
            host=self._host,
            port=self.plain_port,
            listeners=Borrowed(self._plain),
            has_tickets=True,
            frame_bytes_max=CHUNK_BYTES,
            connections_max=self._connections_max,
        )

    def _close_lane_port(self, is_plain: bool) -> None:
        port = self._lane_ports.pop(is_plain)
        self._refused_earlier = self._refused_earlier + port.router.refused
        for descriptor in port.router.descriptors:
            self._poller.unregister(descriptor)
            del self._watched[descriptor]
        port.close()

    def _can_start_context(self) -> bool:
        """Return whether a context for lanes can start. If it could not, libzmq would abort."""
        needed = _LANE_DESCRIPTORS * self._lane_count + _CONTEXT_DESCRIPTORS
        if not fds.has_room_for(needed, fds.FORK_RESERVE):
            self._note_shortage(_FEW_DESCRIPTORS)
        elif not _has_room_for_threads(self._lane_count + 2):
            self._note_shortage("it cannot start their threads: raise `ulimit -u` or pids.max")
        else:
            self.shortage = ""
        return not self.shortage

    @property
    def _is_short(self) -> bool:
        return time.monotonic() < self._shortage_until

    def _note_shortage(self, reason: str) -> None:
        if reason != self.shortage:
            _log.warning(f"this node opens no lanes, because {reason}")
        self.shortage, self._shortage_until = reason, time.monotonic() + _UNUSED_S

    # -- outbound lanes --------------------------------------------------------------------------

    def open_lane(self, peer: bytes, lane: int, ticket: bytes) -> bool:
        """Connect a lane with the result of the node's accept_lanes(). Return False if it can't."""
        main = self._outbound.get(peer)
        if main is None or main.socket is None or peer in self._down_since:
            return False
        if self._has_stale_keys(main) or self._is_short:
            return False
        keys, is_plain = self._keys, peer in self._plain_ports
        if keys is not None and not is_plain and ticket not in keys.server_keys([main.known_key]):
            return False
        if self._lane_context is None:
            if not self._can_start_context():
                return False
            self._lane_context = new_transfer_context(self._lane_count)
        self._lanes_used_at = time.monotonic()
        resolved = self._resolver.resolve(main.endpoint, last=main.resolved)
        socket = self._new_dealer(self._lane_context, resolved)
        if socket is None:
            return False
        loads = Counter(each.thread for each in self._lanes.values())
        thread = min(range(self._lane_count), key=loads.__getitem__)
        socket.setsockopt(zmq.AFFINITY, 1 << thread)
        socket.setsockopt(zmq.IMMEDIATE, 1)
        socket.setsockopt(zmq.MAXMSGSIZE, CHUNK_BYTES)
        socket.setsockopt(zmq.METADATA, f"{LANE_PROPERTY}:1".encode())
        if is_plain:
            present_ticket(socket, self._own_name, ticket)
            resolved = addresses.endpoint(addresses.host_of(resolved), self._plain_ports[peer])
        elif keys is not None:
            secure_client(socket, keys.pair(self._role), ticket)
        socket.connect(resolved)
        self._lanes[lane] = _Lane(socket, peer, main, thread)
        self._connecting.add(lane)
        return True

    def newly_connected(self) -> list[int]:
        """Return the lanes whose handshake has succeeded since the last call."""
        lanes = [lane for lane in self._connecting if _is_up(self._lanes[lane].socket)]
        self._connecting.difference_update(lanes)
        return lanes

    def outdated_lanes(self) -> list[int]:
        """Return the lanes whose node has new keys or a new address, or all in a shortage."""
        return [
            lane
            for lane, each in self._lanes.items()
            if self._outbound.get(each.peer) is not each.main or self._is_short
        ]

    def close_lane(self, lane: int, *, flush: bool) -> None:
        """Close a lane, and release its chunks. With ``flush``, they are sent first."""
        self._connecting.discard(lane)
        closed = self._lanes.pop(lane, None)
        if closed is not None:
            closed.socket.close(_REPLACED_LINGER_MS if flush else 0)
            self._lanes_used_at = time.monotonic()

    @property
    def lane_counts(self) -> dict[str, int]:
        """The number of open lanes in each direction (any thread)."""
        inbound = sum(port.lane_count for port in list(self._lane_ports.values()))
        return {"lanes_in": inbound, "lanes_out": len(self._lanes) - len(self._connecting)}

    # -- sending ---------------------------------------------------------------------------------

    def send(self, peer: bytes, header: bytes) -> None:
        """Send one frame. It is dropped if the node is unknown."""
        if not _write(self._socket_to(peer), header, None) and self._detour is not None:
            self._detour(peer, header, None)

    def _socket_to(self, peer: bytes) -> Socket | None:
        outbound = self._outbound.get(peer)
        return None if outbound is None else outbound.socket

    def send_chunk(
        self,
        peer: bytes,
        header: bytes,
        view: memoryview,
        on_released: Callable[[], Any],
        lane: int = 0,
    ) -> bool:
        """Send a header and a chunk, without copying the chunk.

        Args:
            view: the chunk. The caller must not keep a reference to the view, or modify its bytes
                before on_released is called.
            on_released: called once when ZeroMQ no longer needs the bytes, whether or not they were
                sent. It may run in any thread and must not take a lock.
            lane: the lane to use. If it is not connected, the chunk takes the main connection.

        Returns whether the chunk took the lane.
        """
        detoured = peer, header
        is_on_lane = lane in self._lanes and _write(self._lanes[lane].socket, header, view)
        # The link loses nothing, so a repeated request would only slow a slow link further.
        is_sent = (
            is_on_lane or detoured in self._on_detour or _write(self._socket_to(peer), header, view)
        )
        if not is_sent and self._detour:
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
        return is_on_lane

    # -- receiving -------------------------------------------------------------------------------

    def receive(self) -> Received | None:
        """Serve handshakes, and return the next message or None. Lanes come last."""
        for descriptor, _events in self._poller.poll(0):
            self._watched[descriptor].is_drained = False
        for port in (self._main, *self._lane_ports.values()):
            if not port.is_drained and (received := port.receive()) is not None:
                return received
        return None

    @property
    def must_receive(self) -> bool:
        """Whether receive() must be called before the next poll of ``descriptor``."""
        return not all(port.is_drained for port in self._watched.values())

    def on_link(self) -> list[bytes]:
        """Return the nodes that have no connection to this port, and so send over the peer link."""
        if self._detour is None:
            return []
        return [peer for peer in self._members if peer not in self.connected]

    def _on_connection(self, peer: bytes, connection: Connection, is_open: bool) -> None:
        if is_open:
            self.connected = {**self.connected, peer: connection}
        elif self.connected.get(peer) is connection:
            self.connected = {name: each for name, each in self.connected.items() if name != peer}

    def _has_own_key(self, info: PeerInfo) -> bool:
        """Return whether connect() has named this node, and the key is one of its member."""
        return self._members.get(info.peer) == info.member

    def _had_own_ticket(self, info: PeerInfo) -> bool:
        return info.key == info.peer.hex().encode() and info.peer in self._plain_ports

    # -- periodic work ---------------------------------------------------------------------------

    @property
    def has_connections(self) -> bool:
        """Whether tick() has anything to check (any thread)."""
        return bool(self._outbound or len(self._main.router) or self.has_lane_threads)

    @property
    def has_lane_threads(self) -> bool:
        return bool(self._lane_ports or self._lane_context)

    def tick(self) -> None:
        """Enforce the traffic limits, and switch to new keys without losing queued messages.

        Raises SecurityError if the key directory has become unusable; new peers are then rejected.
        """
        for port in (self._main, *self._lane_ports.values()):
            port.tick()
        now = time.monotonic()
        self._end_unused_threads(now)
        for peer, outbound in list(self._outbound.items()):
            if not is_outbound_only(outbound.endpoint):
                self._check(peer, outbound, now)
        self.unreachable = {
            peer: self._outbound[peer].endpoint
            for peer, since in self._down_since.items()
            if now - since > _UNREACHABLE_S and peer in self._outbound
        }

    def _end_unused_threads(self, now: float) -> None:
        if self.has_lane_threads and not fds.has_room_for(1, fds.FORK_RESERVE):
            self._note_shortage(_FEW_DESCRIPTORS)  # Workers need them more.
        unused_s = _REPLACED_LINGER_MS / 1000 if self._is_short else _UNUSED_S
        for is_plain, port in list(self._lane_ports.items()):
            # The wide port also has the main connections of the nodes that joined in its time.
            is_used = port.lane_count if is_plain else len(port.router)
            if not is_used and now - port.offered_at > unused_s:
                self._close_lane_port(is_plain)
                self._main.router.present_active_key()
        if not self._lanes and now - self._lanes_used_at > unused_s:
            self._end_lane_context()
        if now > self._shortage_until + _UNUSED_S:
            self.shortage = ""

    def _end_lane_context(self) -> None:
        context, self._lane_context = self._lane_context, None
        if context is not None:
            with contextlib.suppress(zmq.ZMQError):  # It was interrupted, but has no sockets.
                context.term()

    def _check(self, peer: bytes, outbound: _Outbound, now: float) -> None:
        """Replace a socket whose keys or address have changed, or that stays unconnected."""
        socket, keys = outbound.socket, self._keys
        if socket is not None and keys is not None and keys.is_revoked(outbound.server_key):
            socket.close(0)
            del self._outbound[peer]
            if keys.server_keys([outbound.known_key]):
                self._outbound[peer] = self._dial(outbound.endpoint, outbound.known_key)
            return
        is_up = socket is not None and _is_up(socket)
        if is_up:
            self._down_since.pop(peer, None)
        else:
            self._down_since.setdefault(peer, now)
        is_stuck = not is_up and now - outbound.dialled_at > _REDIAL_S
        if socket is None or is_stuck or self._has_stale_keys(outbound):
            failed = outbound if is_stuck else None
            self._outbound[peer] = self._dial(outbound.endpoint, outbound.known_key, failed)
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
        ports = (self._main, *list(self._lane_ports.values()))
        return dict(sum((port.router.refused for port in ports), self._refused_earlier))

    # -- shutdown --------------------------------------------------------------------------------

    def close(self) -> None:
        """Close all sockets and release the queued chunks. Call it in the thread that used them."""
        for peer in list(self._outbound):
            self.disconnect(peer)
        for lane in list(self._lanes):
            self.close_lane(lane, flush=False)
        self._end_lane_context()
        for is_plain in list(self._lane_ports):
            self._close_lane_port(is_plain)
        self._poller.close()
        self._main.close()
        if self._plain is not None:
            self._plain.close()


def _is_up(socket: Socket) -> bool:
    return bool(int(socket.get(zmq.EVENTS)) & zmq.POLLOUT)


def _write(socket: Socket | None, header: bytes, view: memoryview | None) -> bool:
    """Pass a message to libzmq. Return False if there is no connection."""
    if socket is None:
        return False
    try:
        _send(socket, header, _DONTWAIT if view is None else _SNDMORE | _DONTWAIT)
        if view is not None:
            _send(socket, view, _DONTWAIT, False)
    except zmq.Again:
        return False
    return True


def _has_room_for_threads(count: int) -> bool:
    """Return whether this many more threads can run at once, by starting them."""
    release = threading.Event()
    started: list[threading.Thread] = []
    try:
        while len(started) < count:
            thread = threading.Thread(target=release.wait, name="zray-probe", daemon=True)
            thread.start()
            started.append(thread)
    except RuntimeError:
        return False
    finally:
        release.set()
        for thread in started:
            thread.join()
    return True


def _retain_heap() -> None:
    """Make malloc retain enough freed memory for a window of chunks, in the whole process.

    By default glibc returns the memory of received frames to the kernel and faults it in again for
    the next ones, which was measured to take half of a transfer's time.
    """
    mallopt = getattr(libc(), "mallopt", None)
    if mallopt is not None:  # Other C libraries retain it anyway, or have no such setting.
        mallopt(_M_TRIM_THRESHOLD, _HEAP_RETAINED_BYTES)
        mallopt(_M_MMAP_THRESHOLD, 2 * CHUNK_BYTES)
