"""The real peer links of a simulated node, over simulated connections.

PeerLinks and PeerInbox run unchanged, with their windows, batches, corking and retransmission.
SimDealers and SimRouter replace the ZeroMQ sockets below them. SimRelaySender relays messages from
remote processes to local ones.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from tests.sim.network import Connection
from tests.sim.world import DELIVERIES
from zray.net.link_routes import Routes
from zray.net.peer_dealers import LinkEvent, LinkState, Reply
from zray.net.peer_inbox import PeerInbox
from zray.net.peer_links import PeerLinks
from zray.net.peer_router import LinkMessage, Sender
from zray.protocol.ids import node_of
from zray.protocol.relay import Reassembly
from zray.protocol.roles import Role

if TYPE_CHECKING:
    from tests.sim.member import SimMember

_REDIAL_S = (0.1, 0.5)
_TCP_TIMEOUT_S = 5.0
"""A connection breaks after a partition has lasted this long."""


class _Dialled:
    """A socket that connects to an endpoint, and reconnects whenever its connection breaks."""

    def __init__(self, dealers: SimDealers, name: bytes, endpoint: str) -> None:
        self.dealers = dealers
        self.name = name
        self.endpoint = endpoint
        self.forward: Connection | None = None
        self.backward: Connection | None = None
        self.is_up = False
        """Whether the node has seen the connection come up."""
        self.is_dropped = False
        self.cut_since = math.inf
        self.dial(dealers.network.delay_s() * 3)

    def dial(self, delay_s: float) -> None:
        self.dealers.world.after(delay_s, "dial", self._connect)

    def _connect(self) -> None:
        dealers = self.dealers
        if self.is_dropped:
            return
        own, router = dealers.node.node_id, dealers.world.inboxes.get(self.endpoint)
        if router is None or not dealers.network.can_connect(own, router.node.node_id):
            self.dial(dealers.world.rng.uniform(*_REDIAL_S))
            return
        other = router.node.node_id
        self.backward = Connection(dealers.network, other, own, self._on_reply, self._on_closed)
        self.forward = router.accept(dealers.own, own, self.backward)
        dealers.report(self, LinkState.CONNECTED)

    def _on_reply(self, message: tuple[bytes, tuple[Any, ...]]) -> None:
        if not self.is_dropped:
            self.dealers.replies.append(Reply(self.name, b"", message[0], list(message[1])))
            self.dealers.wake()

    def _on_closed(self) -> None:
        self.forward.end()
        if not self.is_dropped:
            self.dealers.report(self, LinkState.DISCONNECTED)

    def reset(self, *, lose: bool = True) -> None:
        """Close both directions. Each end notices after its own delay."""
        if self.forward is not None:
            self.forward.end(lose=lose)
            self.backward.end()


class SimDealers:
    """The connections that a node dials, under the name `own`. Replaces PeerDealers."""

    def __init__(self, node: SimMember, own: bytes) -> None:
        self.node = node
        self.own = own
        self.world = node.world
        self.network = node.world.network
        self.by_name: dict[bytes, _Dialled] = {}
        self.replies: deque[Reply] = deque()
        self.readable = False
        self.descriptor = node.add_descriptor(self)
        self._events: deque[tuple[_Dialled, LinkState]] = deque()

    def wake(self) -> None:
        self.readable = True
        self.node.wake_soon()

    def report(self, dialled: _Dialled, state: LinkState) -> None:
        self._events.append((dialled, state))
        self.wake()

    def connect(self, name: bytes, endpoint: str, _server_keys: Sequence[bytes] = ()) -> None:
        if name not in self.by_name or self.by_name[name].endpoint != endpoint:
            self.drop(name)
            self.by_name[name] = _Dialled(self, name, endpoint)

    def connect_beside(self, name: bytes, other: bytes) -> None:
        if other in self.by_name:
            self.connect(name, self.by_name[other].endpoint)

    def knows(self, name: bytes) -> bool:
        return name in self.by_name

    def is_connected(self, name: bytes) -> bool:
        return name in self.by_name and self.by_name[name].is_up

    def resolved(self, name: bytes) -> str:
        return self.by_name[name].endpoint if name in self.by_name else ""

    def queued(self, _name: bytes) -> tuple[int, int]:
        return 0, 0

    def send(self, name: bytes, header: bytes, payloads: Sequence[Any] = ()) -> bool:
        if self.is_connected(name):
            self.by_name[name].forward.send((header, tuple(map(bytes, payloads))))
        return name in self.by_name

    def events(self) -> list[LinkEvent]:
        self.readable = False
        events = []
        while self._events:
            dialled, state = self._events.popleft()
            if not dialled.is_dropped:
                dialled.is_up = state is LinkState.CONNECTED
                events.append(LinkEvent(dialled.name, state))
                if not dialled.is_up:
                    self.world.log(f"{self.node.name} is disconnected from {dialled.endpoint}")
                    dialled.dial(self.world.rng.uniform(0.0, _REDIAL_S[0]))
        return events

    def tick(self) -> None:
        """Time out the connections across a partition, as TCP does."""
        for each in self.by_name.values():
            if not each.is_up or self.network.can_connect(each.forward.source, each.forward.target):
                each.cut_since = math.inf
            elif self.world.now > each.cut_since + _TCP_TIMEOUT_S:
                each.backward.abort()
            else:
                each.cut_since = min(each.cut_since, self.world.now)

    def reset(self, node: bytes) -> None:
        """Break the connections to a node."""
        for each in self.by_name.values():
            if each.forward is not None and each.forward.target == node:
                each.reset()

    def drop(self, name: bytes, linger_ms: int = 0) -> None:
        if (dialled := self.by_name.pop(name, None)) is not None:
            dialled.is_dropped = True
            dialled.reset(lose=not linger_ms)

    def close(self, linger_ms: int = 0) -> None:
        for name in list(self.by_name):
            self.drop(name, linger_ms)


class _Quiet:
    """A descriptor that is never readable, because the simulation has no handshakes."""

    readable = False


class SimRouter:
    """The port at which a node accepts connections. Replaces PeerRouter."""

    port = 1
    server_key = b""

    def __init__(self, node: SimMember, address: str) -> None:
        self.node = node
        self.world = node.world
        self.address = address
        self.descriptors = (node.add_descriptor(self), node.add_descriptor(_Quiet()))
        self.departed: deque[Sender] = deque()
        self.refused: Counter[str] = Counter()
        self._open: dict[bytes, tuple[Sender, Connection]] = {}
        """The sender and the way back of each connection, by routing id."""
        self._queue: deque[tuple[Sender, Any]] = deque()
        """The messages, with None for the end of a connection."""
        self._closed: list[Sender] = []
        self._count = 0
        node.world.inboxes[address] = self

    @property
    def readable(self) -> bool:
        return bool(self._queue)

    def accept(self, name: bytes, host: bytes, backward: Connection) -> Connection:
        """Accept a connection, and return its direction towards this node."""
        self._count += 1
        sender = Sender(name, Role.NODE, b"", "sim", self._count.to_bytes(5, "big"))
        self._open[sender.stream] = sender, backward

        def arrived(message: Any = None) -> None:
            self._queue.append((sender, message))
            self.node.wake_soon()

        return Connection(self.world.network, host, self.node.node_id, arrived, arrived)

    def receive_data(self) -> LinkMessage | None:
        while self._queue:
            sender, message = self._queue.popleft()
            if message is not None:
                return sender, message[0], list(message[1])
            self._closed.append(sender)
        return None

    def receive(self) -> LinkMessage | None:
        received = self.receive_data()
        while received is None and self._closed:
            sender = self._closed.pop()
            self._open.pop(sender.stream)[1].end()
            self.departed.append(sender)
        return received

    @property
    def has_departures(self) -> bool:
        return bool(self._closed or self.departed)

    def is_drained(self) -> bool:
        return not (self._queue or self.has_departures)

    def is_open(self, routing_id: bytes) -> bool:
        return routing_id in self._open

    def has_connection_from(self, peer: bytes) -> bool:
        return any(sender.peer == peer for sender, _backward in self._open.values())

    def holder_of(self, _key: bytes, peer: bytes = b"", _address: str = "") -> Sender:
        return Sender(peer, Role.NODE, b"", "sim", b"")

    def reply(self, routing_id: bytes, header: bytes, payloads: Sequence[Any] = ()) -> bool:
        if routing_id in self._open:
            self._open[routing_id][1].send((header, tuple(payloads)))
        return False

    def refuse(self, routing_id: bytes, reason: str) -> None:
        raise AssertionError(f"{self.node.name} closes the connection {routing_id!r}: {reason}")

    def tick(self) -> None:
        return

    def close(self) -> None:
        if self.world.inboxes.get(self.address) is self:
            del self.world.inboxes[self.address]
        for _sender, backward in self._open.values():
            backward.end()


class TracedLinks(PeerLinks):
    """The real PeerLinks, with a trace, crash points and counts of its rare paths."""

    def __init__(self, node: SimMember, routes: Routes) -> None:
        super().__init__(node.node_id, routes)
        self.node = node
        self.world = node.world

    def send(self, name: bytes, header: bytes, *rest: Any, **options: Any) -> bool:
        peer = self.peer_of(name)
        self.world.log_message(f"{self.node.name} >> {self.world.names.get(peer, name)}", header)
        if self.world.crash_points:
            self.node.pass_crash_point(header, "sent")
        is_accepted = super().send(name, header, *rest, **options)
        self.world.coverage["message waited for a link's window"] += self.queued(name)[0] > 0
        return is_accepted

    def flush(self, now: float = math.inf) -> float:
        due_at = super().flush(now)
        self.world.coverage["batch corked"] += due_at < math.inf
        return due_at

    def check(self) -> None:
        for link in self._links.values():
            link.stream.check()

    def end_streams(self, peer: bytes) -> None:
        """End the streams to a node, as their timeout does. The peer is not told."""
        self.dealers.reset(peer)
        for link in list(self._links.values()):
            router = self.world.inboxes.get(link.endpoint)
            if link.peer == peer or (router is not None and router.node.node_id == peer):
                self._end_stream(link, "injected fault")


class TracedInbox(PeerInbox):
    """The real PeerInbox, with a trace and crash points."""

    def __init__(self, node: SimMember, routes: Routes, links: PeerLinks) -> None:
        super().__init__(routes, links)
        self.node = node
        self.world = node.world

    def receive(self, *, serves_handshakes: bool = True) -> LinkMessage | None:
        received = super().receive(serves_handshakes=serves_handshakes)
        if received is not None:
            sender, header, _payloads = received
            self.world.log_message(f"{self.node.name} << {self.world.name(sender.peer)}", header)
            if self.world.crash_points:
                self.node.pass_crash_point(header, "arrives")
        return received


class SimRelaySender:
    """Relays messages from remote processes to local ones. Replaces zray/net/relay_sender.py."""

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
            parts.commit()
        return True

    def call_when_flushed(self, _process: bytes, then: Callable[[], None]) -> None:
        then()

    def backlog_bytes(self, identity: bytes) -> int:
        """Return the size of the relayed messages that a process has not read."""
        process = self.world.processes.get(identity)
        if process is None or process.dead:
            return 0
        relayed = (each for each in process.inbox if node_of(each.sender) != node_of(identity))
        return sum(len(each.header) + sum(map(len, each.payloads)) for each in relayed)

    def retry(self) -> None:
        return

    def serve(self) -> None:
        return

    def drop(self, process: bytes) -> None:
        self._parts.pop(process, None)

    def close(self) -> None:
        return
