"""The simulated sockets of direct links. LinkTable, the resend log and the nodes' part are real.

SimLinkPort and SimLinkSocket replace zray/net/link_port.py, and SimLinkSockets and SimWire replace
zray/net/link_sockets.py. A connection carries ordered bytes in arbitrary chunks, over the simulated
network with its partitions. Three messages of one byte stand for the TLS handshake.
"""

import errno
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from tests.sim import kernel
from tests.sim.network import Connection
from zray.client.direct_links import Endpoint
from zray.net import addresses
from zray.net.link_port import SETUP_S
from zray.net.link_table import Link, LinkTable
from zray.net.resend_log import LogWriter, log_bytes
from zray.protocol import messages
from zray.protocol.rows import TlsIdentity

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld, SimMember

MODES = ("off", "default", "eager", "blocked", "cut")
"""No links; the real threshold; a link after the first call; that with a blocked port, and with
random faults."""
FAULTS = ("reset", "close", "black hole", "one-way black hole")
_HANDSHAKE = b"h"


class LinkNetwork:
    """The direct links of one run. The seed selects the mode, unless a scenario sets it."""

    def __init__(self, world: NodesWorld) -> None:
        self.world = world
        self.rng = random.Random(f"direct links {world.seed}")
        self.mode = self.rng.choices(MODES, (2, 1, 3, 1, 4))[0]
        self.ports: dict[str, SimLinkPort] = {}
        self.sockets: list[SimLinkSocket] = []
        """All ends of connections. The position of each is its inode."""
        self._fault_rate = self.rng.choice((0.01, 0.05, 0.2))

    def break_all(self, fault: str) -> None:
        """Apply one of FAULTS to each open connection."""
        for socket in self.sockets[::2]:
            if not socket.has_eof:
                self.rng.choice((socket, socket.other)).inject(fault)

    def on_write(self, socket: SimLinkSocket) -> None:
        if self.mode == "cut" and self.rng.random() < self._fault_rate:
            fault = partial(self.rng.choice((socket, socket.other)).inject, self.rng.choice(FAULTS))
            self.world.after(self.rng.expovariate(1 / 0.0003), "fault", fault)


class SimLinkSocket:
    """One end of a TCP connection, which a node shares with a process. Replaces LinkSocket."""

    descriptors = ()
    other: SimLinkSocket
    _outgoing: Connection

    def __init__(self, node: SimMember) -> None:
        self._node = node
        self._network = node.world.direct_links
        self.inodes = [len(self._network.sockets)]
        self._network.sockets.append(self)
        self.log = bytearray()
        self.received: deque[bytes] = deque()
        self.has_eof = False
        self.on_readable: Callable[[], object] = bool
        self._is_black_hole = False
        node.on_death.append(self.close)

    def connect(self, other: SimLinkSocket) -> None:
        self.other = other
        hosts = self._node.node_id, other._node.node_id
        self._outgoing = Connection(self._node.world.network, *hosts, other._arrive, other._arrive)

    def _arrive(self, data: bytes = b"") -> None:
        if not (self.has_eof or self._is_black_hole):
            if data:
                self.received.append(data)
            self.has_eof = not data
            self.on_readable()

    def send(self, data: bytes) -> None:
        rng = self._network.rng
        cuts = {rng.randrange(len(data)) for _ in range(rng.choice((0, 0, 0, 0, 1, 2)))}
        for start, end in pairwise(sorted({0, *cuts, len(data)})):
            self._outgoing.send(data[start:end])
        self._network.on_write(self)

    def inject(self, fault: str) -> None:
        world = self._node.world
        world.log(f"FAULT: {fault} of a direct link at {self._node.name}")
        world.coverage[f"direct link: {fault}"] += 1
        if fault == "reset":
            self.received.clear()
        if fault in ("reset", "close"):
            self.close()
        else:
            self._is_black_hole = True
            self.other._is_black_hole |= fault == "black hole"

    def new_log(self) -> bytearray:
        self.log = bytearray(log_bytes())
        return self.log

    def on_passed(self) -> None:
        return

    def close(self) -> None:
        """Shut both directions down. The peer loses a random suffix of the bytes in flight."""
        self.has_eof = True
        self._outgoing.end()
        self.on_readable()


class SimLinkPort:
    """Replaces LinkPort."""

    number = 3

    def __init__(self, node: SimMember, address: str) -> None:
        self._node = node
        self._world = node.world
        self.expected: dict[bytes, Callable[[Any], None]] = {}
        self.descriptor = node.add_descriptor(self)
        self._events: deque[Callable[[], None]] = deque()
        self._world.direct_links.ports[addresses.host_of(address)] = self

    @property
    def readable(self) -> bool:
        return bool(self._events)

    def has_room(self) -> bool:
        return True

    def make_identity(self, name: str, done: Callable[[TlsIdentity], None]) -> None:
        self._after(self._world.delay_s(), partial(done, TlsIdentity(name.encode(), b"key")))

    def _after(self, delay_s: float, event: Callable[[], None]) -> None:
        """Run an event in the node's loop."""

        def post() -> None:
            self._events.append(event)
            self._node.wake_soon()

        self._world.after(delay_s, "link port", post)

    def serve(self) -> None:
        while self._events:
            self._events.popleft()()

    def dial(self, address: str, ticket: bytes, done: Callable[[Any], None]) -> None:
        world = self._world
        port = world.direct_links.ports[addresses.host_of(address)]
        results = [done]

        def finish(result: SimLinkSocket | OSError) -> None:
            if results:
                results.pop()(result)
            elif isinstance(result, SimLinkSocket):
                result.close()

        def accept() -> None:
            result: SimLinkSocket | OSError = ConnectionRefusedError(errno.ECONNREFUSED, "refused")
            if ticket in port.expected:
                result = SimLinkSocket(self._node)
                accepted = SimLinkSocket(port._node)
                result.connect(accepted)
                accepted.connect(result)
                port.expected.pop(ticket)(accepted)
            self._after(world.network.delay_s(), partial(finish, result))

        self._after(SETUP_S, partial(finish, TimeoutError(errno.ETIMEDOUT, "no answer")))
        if world.direct_links.mode == "blocked":
            world.coverage["direct link: blocked port"] += 1
        elif world.network.can_connect(self._node.node_id, port._node.node_id):
            port._after(world.network.delay_s(), accept)

    def tick(self) -> None:
        return

    def close(self) -> None:
        self.expected.clear()


class SimTlsSession(NamedTuple):
    is_server: bool


def adopt(_links: object, message: messages.LinkOpened) -> tuple[Endpoint, LogWriter | None]:
    """Replace the method with which a process takes the descriptors of a link."""
    socket: Any = kernel.running.world.direct_links.sockets[message.inodes[0]]
    log = LogWriter(socket.log) if socket.log else None
    session: Any = SimTlsSession(message.is_server)
    return Endpoint(message.link, socket, session), log


class SimLinkSockets:
    """The connections of one process. Replaces LinkSockets."""

    def __init__(self, table: LinkTable) -> None:
        self.table = table
        self.process = kernel.running.process
        self.wires: list[SimWire] = []

    def open(self, link: Link, socket: SimLinkSocket, tls: SimTlsSession) -> None:
        link.wire = wire = SimWire(self, link, socket, is_server=tls.is_server)
        self.table.by_id[link.id] = link
        self.wires.append(wire)
        socket.on_readable = self.process.notify
        if not tls.is_server:
            socket.send(_HANDSHAKE)

    @property
    def readable(self) -> list[SimWire]:
        return [each for each in self.wires if each.socket.received or each.socket.has_eof]


class SimWire:
    """Replaces TlsWire. Closing it ends no connection, because the node has a copy."""

    def __init__(
        self, sockets: SimLinkSockets, link: Link, socket: SimLinkSocket, *, is_server: bool
    ) -> None:
        self.socket = socket
        self._sockets = sockets
        self._link = link
        self._flights_left = 2 if is_server else 1
        self._is_server = is_server
        self._is_closed = False

    def reserve(self, _nbytes: int) -> bool:
        return True

    def write(self, data: bytes) -> None:
        if not self._is_closed:
            self.socket.send(data)

    def read(self) -> None:
        """Read a random prefix of what has arrived, or the end of the connection."""
        table, received = self._sockets.table, self.socket.received
        world = self._sockets.process.world
        if self._is_closed:
            return
        if not received:
            table.close(self._link)
        elif self._flights_left:
            received.popleft()
            self._flights_left -= 1
            if self._flights_left or not self._is_server:
                self.socket.send(_HANDSHAKE)
            if not self._flights_left:
                table.on_secured(self._link)
        else:
            count = world.direct_links.rng.randint(1, len(received))
            before = self._link.log.header.received
            table.on_data(self._link, [received.popleft() for _ in range(count)])
            world.coverage["direct link: message"] += self._link.log.header.received - before

    def drain(self) -> None:
        while not self._is_closed and (self.socket.received or self.socket.has_eof):
            self.read()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._sockets.wires.remove(self)
