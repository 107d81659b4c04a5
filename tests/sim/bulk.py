"""Object transfer for a simulated node: the real state machine and loop, without a thread.

As with ZeroMQ, a broken connection silently drops its messages and reconnects, and the state
machine requests overdue chunks again. A chunk is read from the sender's memory only on arrival,
which checks that its extent stays allocated for the whole zero-copy send.
"""

from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.memory import View
from tests.sim.network import Connection
from zray.brokers.transfer.commands import SendOnLink
from zray.brokers.transfer.io_thread import TransferThread, _Loop, _Queues
from zray.brokers.transfer.manager import TICK_S, TransferManager
from zray.net.transfer_ports import Received
from zray.protocol.ids import node_of
from zray.protocol.link_packets import is_outbound_only

if TYPE_CHECKING:
    from tests.sim.member import SimMember

_STEP_S = 0.0001


def _nothing() -> None:
    return


class _Wake:
    def __init__(self, wake: Callable[[], None]) -> None:
        self.set = wake

    def close(self) -> None:
        return


class _Data(bytes):
    """The simulated contents of a chunk, which are shorter than the length that it reports."""

    def __new__(cls, contents: bytes, nbytes: int):
        data = super().__new__(cls, contents)
        data.contents, data.nbytes = contents, nbytes
        return data

    def __len__(self) -> int:
        return self.nbytes

    def __bytes__(self) -> bytes:
        return self.contents


class SimTransferSockets:
    """Simulates zray/net/transfer_sockets.py."""

    def __init__(self, bulk: SimTransferThread, own: bytes) -> None:
        self.bulk = bulk
        self.node = bulk.node
        self.own = own
        self._inbound: deque[tuple[bytes, bytes, _Data | None]] = deque()
        self._connections: dict[bytes, Connection] = {}
        self._on_link: set[bytes] = set()
        """The peers whose messages take the peer link, because one side has no port."""
        self.shortage = ""
        self.lane_counts: dict[str, int] = {}
        self.endpoint, self.port = "tcp://sim:2", 2
        self.refused: Counter[str] = Counter()
        self.unreachable: dict[bytes, str] = {}
        self.has_connections = False
        """Always false: there are no real connections to close."""

    def connect(
        self, peer: bytes, endpoint: str, _server_key: bytes = b"", _plain: int = 0
    ) -> None:
        if is_outbound_only(endpoint) or is_outbound_only(self.node.cluster.inbox.address):
            self._on_link.add(peer)
        elif peer not in self._connections:
            self._connections[peer] = self._open(peer)

    def _open(self, peer: bytes) -> Connection:
        world = self.node.world

        def arrived(message: _Sent) -> None:
            data = None
            if message.view is not None and not self.node.dead:
                data = _Data(bytes(message.view), message.view.nbytes)
            message.release()
            other = world.bulks.get(peer)
            if other is not None and not other.node.dead:
                other.link.take(self.own, message.header, data)

        return Connection(
            world.network, self.node.node_id, node_of(peer), arrived, _nothing, _Sent.release
        )

    def take(self, peer: bytes, header: bytes, data: _Data | None) -> None:
        """Queue a received message."""
        self._inbound.append((peer, header, data))
        self.bulk.step_soon()

    def broken(self, peer: bytes) -> None:
        """Break the connection to a peer, and reconnect."""
        if peer in self._connections:
            self._connections[peer].end()
            self._connections[peer] = self._open(peer)

    def on_link(self) -> list[bytes]:
        return sorted(self._on_link)

    def _detour(self, peer: bytes, header: bytes, chunk: memoryview | None) -> None:
        self.bulk._queues.events.append(SendOnLink(peer, header, chunk))
        self.node.loop.wakeup.set()

    def knows(self, peer: bytes) -> bool:
        return peer in self._connections or peer in self._on_link

    def disconnect(self, peer: bytes) -> None:
        self._on_link.discard(peer)
        connection = self._connections.pop(peer, None)
        if connection is not None:
            connection.end()

    def send(self, peer: bytes, header: bytes) -> None:
        if peer in self._connections:
            self._connections[peer].send(_Sent(header))
        elif peer in self._on_link:
            self._detour(peer, header, None)

    def send_chunk(
        self, peer: bytes, header: bytes, view: View, on_released: Callable[[], Any], _lane: int
    ) -> bool:
        if peer in self._connections:
            self._connections[peer].send(_Sent(header, view, on_released))
            return False
        if peer in self._on_link:
            self._detour(peer, header, memoryview(bytes(view)))
        on_released()
        return peer in self._on_link

    def newly_connected(self) -> list[int]:
        """Return no lanes: a simulated node has transfer_lanes=1."""
        return []

    def receive(self) -> Received | None:
        if not self._inbound:
            return None
        peer, header, data = self._inbound.popleft()
        known = peer if peer in self._connections else b""
        return Received(known, header, [] if data is None else [data])

    def serve(self) -> None:
        return

    def close(self) -> None:
        for peer in list(self._connections):
            self.disconnect(peer)


class _Sent:
    """A message in flight, with a view of the memory that holds its payload."""

    __slots__ = ("_on_released", "header", "view")

    def __init__(
        self,
        header: bytes,
        view: View | None = None,
        on_released: Callable[[], Any] | None = None,
    ) -> None:
        self.header = header
        self.view = view
        self._on_released = on_released

    def release(self) -> None:
        """Notify the sender that the payload's memory is no longer needed."""
        if self._on_released is not None:
            self._on_released()


class SimTransferThread(TransferThread):
    """The real TransferThread. Its loop runs on each message, and on a timer during transfers."""

    def __init__(
        self,
        node: SimMember,
        own: bytes,
    ) -> None:
        self.node = node
        self.name = own
        self.lane_count, self.plain_port = 1, 0
        self._stepping = False
        self._ticking = False
        self._queues = _Queues(wake=_Wake(self.step_soon))  # type: ignore[arg-type]
        self._queues.sleeping = True
        self._requests = {}
        self.link = SimTransferSockets(self, own)
        self.endpoint, self.port = self.link.endpoint, self.link.port
        self.transfer = TransferManager(own, node.store.pulled_bytes_max)
        segment: Any = node.store.segment
        link: Any = self.link
        self._loop = _Loop(self._queues, link, self.transfer, segment, node.loop.wakeup.set)
        self._loop.now = node.world.now
        node.world.bulks[own] = self

    def step_soon(self) -> None:
        """Schedule one iteration of the loop."""
        if not self._stepping:
            self._stepping = True
            world = self.node.world
            world.after(world.rng.expovariate(1 / _STEP_S), "bulk", self._step)

    def _step(self) -> None:
        self._stepping = False
        node, loop = self.node, self._loop
        if node.dead or self._queues.closing:
            return
        loop.now = node.world.now
        while loop._receive():
            pass
        loop._process_pending()
        self.transfer.check()
        if not self.transfer.idle and not self._ticking:
            self._ticking = True
            node.world.after(TICK_S, "bulk", self._tick)

    def _tick(self) -> None:
        self._ticking = False
        self._step()

    def close(self) -> None:
        self._queues.closing = True
        self.link.close()
