"""The clients of the GCS process, which connect directly or through the local node as a proxy.

The number of frames shows the type of a message:

    [frame]                                a direct client's message, in either direction
    [peer, role, frame]                    a proxied client's request
    [peer, frame]                          a reply to a proxied client
    [node, b"voter", frame]                a Raft message from another GCS process
    [b"", notification]                    a Notification from the proxy

The proxy, not the client, states the client's id and role.

Each proxied client has a flow control window. send() refuses frames beyond it (backpressure), so a
slow watcher keeps its position in the history and neither process builds a queue for it.
"""

from collections import deque
from typing import Protocol

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.codec import Decoder, Message
from zray.protocol.fields import Count
from zray.protocol.roles import PEER_ROLES, Role

from .wire import is_renewal

WINDOW_FRAMES = knobs.waits(256, tiny=4)
"""The frames that may be in flight to one proxied client. Further ones wait for a FLOW_ACK."""
WINDOW_BYTES = knobs.waits(8 << 20, tiny=1024)
"""The bytes that may be in flight to one proxied client. The last frame may exceed the limit."""

HEARTBEAT_REPLIES_MAX = knobs.rebuilds(64)
"""The heartbeat replies that may be in flight in addition to the window. Further ones are dropped,
and the client's next heartbeat asks again."""

PROXY_BYTES_MAX = knobs.waits(64 << 20)
"""The bytes that may be in flight to all clients of one proxy. Further frames wait."""

PEERS_MAX = knobs.raises(16_384)
"""The nodes, gateways and remote drivers that the GCS serves at once. It refuses the messages of
further ones, whose requests time out."""

DEFERRED_BYTES_MAX = knobs.rebuilds(64 << 20)
"""The bytes of messages that the GCS keeps while it waits for its disk. It drops further ones,
which their senders retransmit."""

VOTER = b"voter"
"""Replaces the role or the peer in a message between two GCS processes."""

START_BOOTSTRAP, START_JOIN = b"!", b"+"
"""The start signals, one of which a GCS process awaits before it opens its files. With an empty
directory, START_BOOTSTRAP founds a new cluster and START_JOIN does not."""

AUTHORITY = b"authority"
"""The role tag of a node that may change the authorized keys."""

_ROLES = {AUTHORITY: Role.NODE, **{role.value.encode(): role for role in PEER_ROLES}}


class Link(Protocol):
    """The transport that this module needs; see zray/net/gcs_stream.py."""

    def receive(self) -> tuple[bytes, list[bytes]] | None:
        """Return (connection, frames), or None."""
        ...

    def poll_disconnects(self) -> list[bytes]:
        """Return connections that broke since the last call."""
        ...

    def send(self, peer: bytes, *frames: bytes) -> bool:
        """Send one message, and return whether it was accepted."""
        ...

    def can_send(self, peer: bytes) -> bool:
        """Return whether a connection accepts messages now or is closed."""
        ...


class ClientMessage(Struct, frozen=True):
    """One frame from a client.

    `node` is the sender's node id if a proxy vouches for it, else b"". An authority may change the
    authorized keys. So may a direct client, because it runs on this machine.
    """

    peer: bytes
    role: Role
    node: bytes
    frame: bytes
    is_authority: bool = False


class Disconnected(Struct, frozen=True):
    """The connection to a peer has closed. If `is_dead`, the peer will not return."""

    peer: bytes
    is_dead: bool


class SubscribeLeader(Struct, frozen=True):
    """The node on this connection asks to be notified of leader changes."""

    connection: bytes


class RaftFrame(Struct, frozen=True):
    """One frame from the GCS process of another node."""

    node: bytes
    frame: bytes


PeerEvent = ClientMessage | Disconnected | SubscribeLeader | RaftFrame


class _ProxiedClient(Struct):
    """A proxied client's connection, and the data in flight to that client."""

    connection: bytes
    frames: int = 0
    nbytes: int = 0


class FlowAck(Message, tag=1):
    """The proxy has passed on this much of what the GCS has sent to a peer."""

    peer: bytes
    frames: Count
    nbytes: Count


class Unlinked(Message, tag=2):
    """The proxy has lost its link to a peer. `is_dead` says that the peer's process has ended."""

    peer: bytes
    is_dead: bool


class WatchLeader(Message, tag=3):
    """The proxy asks to be told who the leader is."""


Notification = FlowAck | Unlinked | WatchLeader
"""The second frame of a message from the proxy itself."""
_NOTIFICATIONS = Decoder[Notification]([FlowAck, Unlinked, WatchLeader])


class Peers:
    """All direct and proxied clients of the GCS process.

    Args:
        local_node: the id of the node that runs this process, which also names its connection.
    """

    def __init__(self, link: Link, local_node: bytes = b"") -> None:
        self._link = link
        self._local_node = local_node
        self._proxied: dict[bytes, _ProxiedClient] = {}
        self._in_flight_bytes: dict[bytes, int] = {}
        """The bytes in flight on each proxy connection."""
        self._was_proxy_active = False
        self._deferred: deque[PeerEvent] = deque()
        self._deferred_bytes = 0
        """The size of the frames that were deferred since the queue was last empty."""

    # -- receiving -------------------------------------------------------------------------------

    @property
    def has_deferred(self) -> bool:
        """Whether receive() has deferred events to return."""
        return bool(self._deferred)

    def defer(self, event: PeerEvent) -> None:
        """Queue an event for receive(), which returns it before any new one."""
        if not self._deferred:
            self._deferred_bytes = 0
        if isinstance(event, ClientMessage | RaftFrame) and event.frame:
            if self._deferred_bytes >= DEFERRED_BYTES_MAX:
                knobs.reached("DEFERRED_BYTES_MAX")
                return
            self._deferred_bytes += len(event.frame)
        self._deferred.append(event)

    def receive(self) -> PeerEvent | None:
        """Return the next event, deferred ones first, or None if there is none.

        Raises:
            RemoteProtocolError: the next message is malformed. It is skipped.
        """
        return self._deferred.popleft() if self._deferred else self.receive_new()

    def receive_new(self) -> PeerEvent | None:
        """Return the next event from the transport, ignoring deferred ones, or None.

        Raises:
            RemoteProtocolError: the next message is malformed. It is skipped.
        """
        while (received := self._link.receive()) is not None:
            connection, frames = received
            if connection in self._in_flight_bytes or connection == self._local_node:
                self._was_proxy_active = True
            if len(frames) == 1:
                return ClientMessage(connection, Role.NODE, b"", frames[0])
            if len(frames) == 3:
                sender, tag, body = frames
                if tag == VOTER:
                    return RaftFrame(sender, body)
                return self._handle_proxied(connection, *frames)
            if len(frames) != 2 or frames[0]:
                raise RemoteProtocolError(f"a message of {len(frames)} frames to the GCS")
            event = self._handle_notification(connection, frames[1])
            if event is not None:
                return event
        return None

    def _handle_proxied(
        self, connection: bytes, peer: bytes, role: bytes, frame: bytes
    ) -> ClientMessage:
        client = self._proxied.get(peer)
        if client is None or client.connection != connection:
            if not peer or role not in _ROLES or len(self._proxied) >= PEERS_MAX:
                if len(self._proxied) >= PEERS_MAX:
                    knobs.reached("PEERS_MAX")
                raise RemoteProtocolError(f"a frame of {peer.hex()!r} in the role {role!r}")
            self._proxied[peer] = _ProxiedClient(connection)
            self._in_flight_bytes.setdefault(connection, 0)
            self._was_proxy_active = True
        return ClientMessage(peer, _ROLES[role], peer, frame, role == AUTHORITY)

    def _handle_notification(
        self, connection: bytes, packed: bytes
    ) -> Disconnected | SubscribeLeader | None:
        message = _NOTIFICATIONS.decode(packed)
        if isinstance(message, WatchLeader):
            return SubscribeLeader(connection)
        peer = message.peer
        client = self._proxied.get(peer)
        if client is not None and client.connection != connection:
            raise RemoteProtocolError(
                f"a notification about {peer.hex()}, which another connection proxies"
            )
        if client is not None:
            if isinstance(message, FlowAck):
                # After a restart of this process, the proxy may acknowledge more than it was sent.
                nbytes = min(message.nbytes, client.nbytes)
                client.frames = max(0, client.frames - message.frames)
            else:
                nbytes = client.nbytes
                del self._proxied[peer]
            client.nbytes -= nbytes
            self._in_flight_bytes[connection] -= nbytes
        return None if isinstance(message, FlowAck) else Disconnected(peer, message.is_dead)

    def poll_disconnects(self) -> list[Disconnected]:
        """Return the peers that were disconnected since the last call. Call it before receive()."""
        events: list[Disconnected] = []
        for connection in self._link.poll_disconnects():
            events.append(Disconnected(connection, is_dead=True))
            if self._in_flight_bytes.pop(connection, None) is None:
                continue
            proxied = [
                peer for peer, client in self._proxied.items() if client.connection == connection
            ]
            for peer in proxied:
                del self._proxied[peer]
                events.append(Disconnected(peer, is_dead=False))
        return events

    def take_proxy_activity(self) -> bool:
        """Return whether the proxy has sent anything since the last call."""
        was_active, self._was_proxy_active = self._was_proxy_active, False
        return was_active

    # -- sending ---------------------------------------------------------------------------------

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Send one frame. Return False if the peer is gone or its window is full."""
        client = self._proxied.get(peer)
        if client is None:
            return self._link.send(peer, frame)
        # A lease must not expire because a large reply is in flight to its holder.
        has_priority = is_renewal(frame) and client.frames < WINDOW_FRAMES + HEARTBEAT_REPLIES_MAX
        if not has_priority and self._is_full(client):
            if is_renewal(frame):
                knobs.reached("HEARTBEAT_REPLIES_MAX")
            return False
        if not self._link.send(client.connection, peer, frame):
            return False
        client.frames += 1
        client.nbytes += len(frame)
        self._in_flight_bytes[client.connection] += len(frame)
        return True

    def can_send(self, peer: bytes) -> bool:
        """Return whether send() accepts a frame for this peer now, or the peer is gone."""
        client = self._proxied.get(peer)
        if client is None:
            return self._link.can_send(peer)
        return not self._is_full(client) and self._link.can_send(client.connection)

    def _is_full(self, client: _ProxiedClient) -> bool:
        if client.frames >= WINDOW_FRAMES:
            knobs.reached("WINDOW_FRAMES")
        elif client.nbytes >= WINDOW_BYTES:
            knobs.reached("WINDOW_BYTES")
        elif self._in_flight_bytes[client.connection] >= PROXY_BYTES_MAX:
            knobs.reached("PROXY_BYTES_MAX")
        else:
            return False
        return True

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        sums = dict.fromkeys(self._in_flight_bytes, 0)
        for peer, client in self._proxied.items():
            assert 0 <= client.frames <= WINDOW_FRAMES + HEARTBEAT_REPLIES_MAX, peer.hex()
            assert client.nbytes >= 0, peer.hex()
            sums[client.connection] += client.nbytes
        assert sums == self._in_flight_bytes
