"""Simulated peer links, with the same guarantees as those in zray/net.

SimLinks is the sending side: it connects, buffers messages until the connection is up, and reports
state changes. SimLinkInbox is the receiving side: it reports the end of a stream after the stream's
last message, or when the same peer opens a new stream. SimRelaySender relays messages from remote
processes to local ones.

A simulated connection stands for a whole stream, and breaks like a real link after its timeout.
tests/property/test_link_streams.py covers the retransmission within a stream.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tests.sim.network import Connection, Network
from tests.sim.world import DELIVERIES
from zray.net.peer_dealers import LinkEvent, LinkState
from zray.net.peer_router import Sender
from zray.protocol.relay import Reassembly
from zray.protocol.roles import Role

if TYPE_CHECKING:
    from tests.sim.member import SimMember

_SHORT_CONNECTION_S = 1.0
_SHORT_CONNECTIONS_MAX = 3
_REDIAL_S = (0.1, 0.5)


class Link:
    """The link to one peer, across reconnections."""

    def __init__(self, links: SimLinks, peer: bytes, endpoint: str) -> None:
        self.links = links
        self.peer = peer
        self.endpoint = endpoint
        self.connection: Connection | None = None
        self.is_up = False
        """Whether the node has seen the connection come up. Until then, messages are buffered."""
        self.backlog: list[tuple[bytes, tuple[Any, ...]]] = []
        self.dropped = False
        self.up_since = 0.0
        self.short_connections = 0
        self.host = b""
        """The id of the node at the other end."""

    def dial(self) -> None:
        """Try to connect after a delay, and retry until that succeeds."""
        self.links.world.after(self.links.network.delay_s() * 3, "dial", self._connect)

    def _connect(self) -> None:
        links = self.links
        if self.dropped or links.node.dead:
            return
        inbox = links.world.inboxes.get(self.endpoint)
        if inbox is None or not links.network.can_connect(links.node.node_id, inbox.node.node_id):
            links.world.after(links.world.rng.uniform(*_REDIAL_S), "dial", self._connect)
            return
        self.host = inbox.node.node_id
        stream = inbox.connected(links.node.node_id)
        stream.reset = lambda: self.connection is connection and self.broken()
        self.connection = connection = Connection(
            links.network,
            links.node.node_id,
            self.host,
            lambda message: inbox.on_message(stream, message),
            lambda: inbox.ended(stream),
        )
        links.queue_event(self, LinkState.CONNECTED)

    def broken(self) -> None:
        """Break the connection. Each side notices after its own delay."""
        connection = self.connection
        if connection is not None and connection.is_open:
            connection.end()
            links = self.links
            links.world.after(
                links.network.delay_s(), "link", lambda: self._report_disconnect(connection)
            )

    def _report_disconnect(self, connection: Connection) -> None:
        if self.connection is connection:
            self.links.queue_event(self, LinkState.DISCONNECTED)


class SimLinks:
    """The send-only links to other nodes, by peer. Simulates zray/net/peer_links.py."""

    has_backlog = True

    def __init__(self, node: SimMember) -> None:
        self.node = node
        self.world = node.world
        self.network: Network = node.world.network
        self.by_peer: dict[bytes, Link] = {}
        self._events: deque[tuple[Link, LinkState]] = deque()
        self.descriptor = node.add_descriptor(self)

    @property
    def readable(self) -> bool:
        return bool(self._events)

    def connect(self, peer: bytes, endpoint: str, _server_keys: Sequence[bytes] = ()) -> None:
        link = self.by_peer.get(peer)
        if link is not None:
            if link.endpoint == endpoint:
                return
            self.drop(peer)
        link = self.by_peer[peer] = Link(self, peer, endpoint)
        link.dial()

    def knows(self, peer: bytes) -> bool:
        return peer in self.by_peer

    def is_connected(self, peer: bytes) -> bool:
        return peer in self.by_peer and self.by_peer[peer].is_up

    def identify(self, *_peer: Any, is_full_node: bool) -> None:
        return

    def probe(self, _peer: bytes) -> None:
        return  # A simulated link notices a dead peer by itself.

    def round_trip_s(self, _link: bytes) -> float:
        return 0.0

    def peer_of(self, _peer: bytes) -> bytes:
        return b""  # A simulated node has only one address.

    def set_headroom(self, _peer: bytes, _nbytes: int) -> None:
        """Do nothing, because a simulated backlog has no size."""

    def queued(self, peer: bytes, _lane: int = 0) -> tuple[int, int]:
        link = self.by_peer.get(peer)
        return (0, 0) if link is None else (len(link.backlog), 0)

    def send(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[Any] = (),
        _lane: int = 0,
        _flush_by: float = 0.0,
    ) -> bool:
        link = self.by_peer.get(peer)
        if link is None:
            return False
        message = (header, tuple(payloads))
        self.world.log_message(f"{self.node.name} >> {self._name(link)}", header)
        if self.world.crash_points:
            self.node.pass_crash_point(header, "sent")
        if link.is_up and link.connection is not None:
            link.connection.send(message)
        else:
            link.backlog.append(message)
        return True

    def _name(self, link: Link) -> str:
        return self.world.name(link.host) if link.host else link.endpoint

    def queue_event(self, link: Link, state: LinkState) -> None:
        """Queue a state change of a link."""
        self._events.append((link, state))
        self.node.wake_soon()

    def flush(self) -> None:
        return  # The network's random delays stand for the time in a batch.

    def read(self) -> bool:
        return self.readable

    def events(self) -> list[LinkEvent]:
        events: list[LinkEvent] = []
        while self._events:
            link, state = self._events.popleft()
            if self.by_peer.get(link.peer) is not link:
                continue  # The events of a dropped link are discarded.
            if state is LinkState.CONNECTED:
                self._connected(link)
                events.append(LinkEvent(link.peer, state))
            else:
                self.world.log(
                    f"{self.node.name} detects that the link to {self._name(link)} is broken"
                )
                events += self._disconnected(link)
        return events

    def _connected(self, link: Link) -> None:
        assert link.connection is not None
        link.is_up, link.up_since = True, self.world.now
        for message in link.backlog:
            link.connection.send(message)
        link.backlog.clear()

    def _disconnected(self, link: Link) -> list[LinkEvent]:
        events = [LinkEvent(link.peer, LinkState.DISCONNECTED)]
        link.backlog.clear()
        link.is_up, link.connection = False, None
        is_short = self.world.now - link.up_since < _SHORT_CONNECTION_S
        link.short_connections = link.short_connections + 1 if is_short else 0
        if link.short_connections < _SHORT_CONNECTIONS_MAX:
            link.dial()
        else:
            del self.by_peer[link.peer]
            events.append(
                LinkEvent(link.peer, LinkState.REFUSED, "the peer closes every connection")
            )
        return events

    def drop(self, peer: bytes) -> None:
        link = self.by_peer.pop(peer, None)
        if link is not None:
            link.dropped = True
            if link.connection is not None:
                link.connection.end()

    def tick(self) -> None:
        return

    def close(self, _linger_ms: int = 0) -> None:
        for peer in list(self.by_peer):
            self.drop(peer)


class _Inbound:
    """One inbound stream. ``sender`` is None once a newer stream has replaced it."""

    def __init__(self, sender: Sender) -> None:
        self.sender: Sender | None = sender
        self.reset: Callable[[], object] = lambda: None


class SimLinkInbox:
    """The receiving end of all peer links. Simulates zray/net/peer_inbox.py."""

    def __init__(self, node: SimMember, address: str) -> None:
        self.node = node
        self.world = node.world
        self.address = address
        self.departed: deque[Sender] = deque()
        self.descriptors = (node.add_descriptor(self), node.add_descriptor(_Quiet()))
        self.server_key = b""
        self.refused: dict[str, int] = {}
        self._queue: deque[tuple[_Inbound, Any]] = deque()
        self._ended: list[_Inbound] = []
        self._streams: dict[bytes, _Inbound] = {}
        self._count = 0
        node.world.inboxes[address] = self

    @property
    def readable(self) -> bool:
        return bool(self._queue)

    def connected(self, peer: bytes) -> _Inbound:
        """Accept a connection. The stream begins when the node reads up to this point."""
        self._count += 1
        stream = self._count.to_bytes(5, "big")
        inbound = _Inbound(Sender(peer, Role.NODE, b"", "sim", stream))
        self._queue.append((inbound, _BEGIN))
        self.node.wake_soon()
        return inbound

    def on_message(self, inbound: _Inbound, message: Any) -> None:
        """Queue a message from a stream."""
        self._queue.append((inbound, message))
        self.node.wake_soon()

    def ended(self, inbound: _Inbound) -> None:
        """Queue the end of a stream, which the node sees after the stream's messages."""
        self._queue.append((inbound, _END))
        self.node.wake_soon()

    def receive(self, *, serves_handshakes: bool = True) -> tuple[Sender, bytes, list[Any]] | None:
        received = self.receive_data()
        if received is None and serves_handshakes:
            for inbound in self._ended:
                if inbound.sender is not None:
                    self.departed.append(inbound.sender)
            self._ended.clear()
        return received

    @property
    def has_pending(self) -> bool:
        return bool(self._ended or self.departed)

    @property
    def has_departures(self) -> bool:
        return bool(self._ended)

    def is_drained(self) -> bool:
        return not (self._queue or self.has_pending)

    def receive_data(self) -> tuple[Sender, bytes, list[Any]] | None:
        while self._queue:
            inbound, message = self._queue.popleft()
            if message is _END:
                self._ended.append(inbound)
            elif inbound.sender is None:
                continue
            elif message is _BEGIN:
                self._begin(inbound, inbound.sender)
            else:
                header, payloads = message
                who = f"{self.node.name} << {self.world.name(inbound.sender.peer)}"
                self.world.log_message(who, header)
                if self.world.crash_points:
                    self.node.pass_crash_point(header, "arrives")
                return inbound.sender, header, list(payloads)
        return None

    def _begin(self, inbound: _Inbound, sender: Sender) -> None:
        former = self._streams.get(sender.peer)
        if former is not None and former.sender is not None:
            self.departed.append(former.sender)
            former.sender = None
        self._streams[sender.peer] = inbound

    def tick(self) -> None:
        return

    def end(self, stream: bytes) -> None:
        for inbound in self._streams.values():
            if inbound.sender is not None and inbound.sender.stream == stream:
                inbound.sender = None
                self.world.after(self.world.rng.uniform(0, 0.5), "link", inbound.reset)

    def refuse(self, sender: Sender, reason: str) -> None:
        raise AssertionError(
            f"{self.node.name} disconnects {self.world.name(sender.peer)}: {reason}"
        )

    def close(self) -> None:
        self.world.inboxes.pop(self.address, None)


_BEGIN, _END = object(), object()


class _Quiet:
    """A descriptor that is never readable, because the simulation has no handshakes."""

    readable = False


class SimRelaySender:
    """Relays messages from remote processes to local ones. Simulates zray/net/relay_sender.py."""

    readable = False

    def __init__(self, node: SimMember) -> None:
        self.world = node.world
        self.descriptor = node.add_descriptor(self)
        self._parts: dict[bytes, Reassembly] = {}

    def send(self, process: bytes, _endpoint: str, sealed: Sequence[Any]) -> bool:
        parts = self._parts.setdefault(process, Reassembly())
        for envelope in sealed:
            whole = parts.add(bytes(envelope))
            if whole is not None:
                source, header, payloads = whole
                who = f"{self.world.name(source)} .. {self.world.name(process)}"
                self.world.log_message(who, header)
                self.world.post(source, process, header, tuple(payloads), DELIVERIES)
        return True

    def call_when_flushed(self, _process: bytes, then: Callable[[], None]) -> None:
        then()

    def backlog_bytes(self, _process: bytes) -> int:
        return 0

    def retry(self) -> None:
        return

    def serve(self) -> None:
        return

    def drop(self, process: bytes) -> None:
        self._parts.pop(process, None)

    def close(self) -> None:
        return
