"""The simulated sockets of a real driver or worker. Each class replaces one of zray/net.

As on a unix socket, a message that a process has written survives the death of that process.
"""

import math
import os
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from greenlet import GreenletExit

from tests.sim import kernel
from tests.sim.direct_links import SimLinkSockets
from zray.net.link_table import LinkTable
from zray.protocol import messages
from zray.protocol.buffers import BufferChain
from zray.protocol.codec import kind_of
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.real_process import RealProcess
    from tests.sim.world import Envelope

_POINTS = {kind_of(messages.Replies): "send", kind_of(messages.Call): "call"}
"""The crash point of each kind of message."""


def _ignore(*_arguments: object) -> None:
    return


def is_readable(descriptor: int, timeout_s: float) -> bool:
    return kernel.wait_for(kernel.running.process.descriptors[descriptor], timeout_s)


class Poll:
    """Replaces select.poll()."""

    def __init__(self) -> None:
        self._tests: dict[int, kernel.Ready] = {}

    def register(self, descriptor: int, _events: int) -> None:
        self._tests[descriptor] = kernel.running.process.descriptors[descriptor]

    def unregister(self, descriptor: int) -> None:
        del self._tests[descriptor]

    def _events(self) -> list[tuple[int, int]]:
        return [(descriptor, 1) for descriptor, test in self._tests.items() if test()]

    def poll(self, timeout_ms: float | None) -> list[tuple[int, int]]:
        # The real call rounds its timeout up to whole milliseconds.
        kernel.running.wait(self._events, None if timeout_ms is None else -(-timeout_ms // 1) / 1e3)
        return self._events()


class Wakeup(kernel.Event):
    """Replaces WakeupFd."""

    close = _ignore

    def __init__(self) -> None:
        self._descriptor = kernel.running.process.add_descriptor(self.is_set)

    def fileno(self) -> int:
        return self._descriptor


class Channel:
    """A stream to the node whose directory has the socket `path`. Replaces unix_stream.Channel."""

    setblocking = settimeout = gettimeout = _ignore

    def __init__(self, path: str) -> None:
        self.process: RealProcess = kernel.running.process
        directory = os.path.dirname(path)
        nodes = self.process.kernel.world.nodes.values()
        self.node = next((each for each in nodes if each.directory == directory), None)
        if self.node is None:
            raise ConnectionRefusedError(f"no node listens at {path}")
        self.received: deque[bytes] = deque()
        self.stream = self.node.connect(self._on_message)
        self.socket = self
        self._descriptor = self.process.add_descriptor(self.has_input)
        self.process.on_death[self] = self.close
        self.node.on_death.append(self.process.notify)

    def _on_message(self, packed: bytes) -> None:
        self.process.kernel.world.log_message(f"{self.node.name} => {self.process.name}", packed)
        self.received.append(packed)
        self.process.notify()

    def fileno(self) -> int:
        return self._descriptor

    @property
    def descriptors(self) -> deque[int]:
        """The descriptors of the store, which come with WELCOME."""
        return self.process.store_descriptors(self.node)

    def has_input(self) -> bool:
        return bool(self.received) or self.node.dead

    def send(self, packed: bytes) -> None:
        if self.node.dead:
            raise BrokenPipeError("the node is dead")
        self.stream.write(packed)

    def receive(self) -> bytes | None:
        kernel.wait_for(self.has_input)
        return self.received.popleft() if self.received else None

    def drain(self) -> tuple[list[bytes], bool]:
        received = list(self.received)
        self.received.clear()
        return received, not self.node.dead

    def close(self) -> None:
        self.stream.hang_up()


class RpcStream:
    """Replaces zray/net/rpc_stream.py."""

    def __init__(self, channel: Channel) -> None:
        self.socket = channel
        self.replies = channel.received
        self.unsent: list[bytes] = []
        self.close = channel.close

    @property
    def has_input(self) -> bool:
        return self.socket.has_input()

    def send(self, packed: Sequence[Any], on_queued: Callable[[], object] = bool) -> None:
        outgoing = [b"".join(e.buffers) if isinstance(e, BufferChain) else e for e in packed]
        on_queued()
        process = self.socket.process
        points, process.unsent_points = process.unsent_points, []
        for point in points:
            process.reaches(f"{point}: before")
        for each in outgoing:
            self.socket.send(each)
        for point in points:
            process.reaches(f"{point}: after")

    def receive(self) -> bool:
        kernel.wait_for(self.socket.has_input)
        return bool(self.replies)


class Transport:
    """Replaces DirectTransport. Its send buffers are never full."""

    needs_retry = was_interrupted = is_held = closed = False
    backlogged_channels = backlog_bytes = 0
    timeout_s = -1.0
    release_after_interrupt = set_spinning = _ignore
    forward: Callable[[bytes, list[bytes], Callable[[int], object]], bool]

    def __init__(self, endpoint: str, own_id: bytes, on_backlog: Callable[[], None]) -> None:
        del on_backlog
        self.process: RealProcess = kernel.running.process
        self.world = self.process.kernel.world
        self.endpoint = endpoint
        self.own_id = own_id
        self.arrived: deque[tuple[bytes, bytes, list[bytes]]] = deque()
        self.unsent_bytes: dict[int, int] = {}
        self.descriptor = self.process.add_descriptor(self._has_input)
        self._links: SimLinkSockets | None = None
        self._known = self.process.known
        self.process.join_world(own_id)

    def _has_input(self) -> bool:
        return bool(self.process.inbox or (self._links is not None and self._links.readable))

    def link_sockets(self, table: LinkTable) -> SimLinkSockets:
        self._links = self._links or SimLinkSockets(table)
        return self._links

    def authorize(self, _secret: bytes, node: bytes) -> None:
        self._node = node

    def connect_node(self, _endpoint: str) -> None:
        self._known.add(self._node)

    def connect(self, peer: bytes, _endpoint: str) -> None:
        other = self.world.processes.get(peer)
        if node_of(peer) == self._node and other is not None and not other.dead:
            self._known.add(peer)
            other.known.add(self.own_id)

    def knows(self, peer: bytes) -> bool:
        return peer in self._known or node_of(peer) != self._node

    def drop(self, peer: bytes) -> None:
        self._known.discard(peer)

    def backlogs(self, _stalled_s: float = 0.0) -> dict[bytes, int]:
        return {}

    def backlog_bytes_for(self, _peer: bytes) -> int:
        return 0

    def send(
        self,
        peer: bytes,
        header: bytes,
        payloads: Sequence[bytes] = (),
        on_sent: Callable[[int], object] = bool,
    ) -> bool:
        world, process, point = self.world, self.process, _POINTS.get(header[1])
        arrow = f"{process.name} {'->' if self.knows(peer) else '-|'} {world.name(peer)}"
        if node_of(peer) != self._node:
            world.log_message(arrow, header)
            process.unsent_points += [point] if point else []
            world.order_oracle.sent(self.own_id, peer, header)
            return self._send_remote(peer, [header, *payloads], on_sent)
        if point:
            process.reaches(f"{point}: before")
        world.log_message(arrow, header)
        on_sent(0)
        if peer not in self._known:
            return False
        if peer == self._node:
            world.post(self.own_id, peer, header, tuple(payloads))
        else:
            world.processes[peer].write(self.own_id, header, tuple(map(bytes, payloads)))
        if point:
            process.reaches(f"{point}: after")
        return True

    def _send_remote(
        self, peer: bytes, frames: list[bytes], on_sent: Callable[[int], object]
    ) -> bool:
        link = self._links and self._links.table.by_peer.get(peer)
        last = link and link.log.header.last
        is_sent = self.forward(peer, frames, on_sent)
        if link and link.log.header.last != last and frames[0][1] in _POINTS:
            self.process.reaches(f"{self.process.unsent_points.pop()}: after")
        return is_sent

    def has_message(self) -> bool:
        return bool(self.arrived)

    def poll(self, blocking: bool = False) -> bool:
        if kernel.running.is_closed:  # A worker may have caught the end of its thread in a task.
            raise GreenletExit
        if blocking and not self.arrived:
            deadline = math.inf if self.timeout_s < 0 else self.world.now + self.timeout_s
            while not self.arrived and kernel.wait_for(self._has_input, deadline - self.world.now):
                self._read()
        else:
            self._read()
        return bool(self.arrived)

    def _read(self) -> None:
        inbox: deque[Envelope] = self.process.inbox
        count = len(self.arrived)
        links = self._links
        while inbox:
            envelope = inbox.popleft()
            message = envelope.sender, envelope.header, list(envelope.payloads)
            if links is not None and node_of(envelope.sender) != self._node:
                links.table.relayed.append(message)
                links.table.sort_relayed()
                continue
            if envelope.sender == self._node:
                self._read_links()  # The node's messages follow those that peers have written.
            self.arrived.append(message)
        self._read_links()
        try:
            if links is not None:
                links.table.check()
            self.world.order_oracle.received(self.own_id, list(self.arrived)[count:])
        except AssertionError as error:
            kernel.running.fail(error)

    def _read_links(self) -> None:
        while self._links is not None and (readable := self._links.readable):
            readable[0].read()

    def close(self) -> None:
        self.closed = True
