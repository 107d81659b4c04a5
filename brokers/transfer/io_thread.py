"""The transfer thread, which moves chunks between the segment and other nodes' bulk ports.

The thread has its own sockets, runs the transfer manager and performs its commands. The node's
event loop uses it through TransferThread: requests go in through one queue, events come out through
another, and an eventfd wakes the other side. The thread never allocates or frees extents itself.
The node must handle each event that events() returns, as commands.py describes.
"""

import contextlib
import logging
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from msgspec import Struct, field

from zray.errors import InternalError, ObjectStoreFullError, RemoteProtocolError, SecurityError
from zray.net.curve import ClusterKeys, Role
from zray.net.poller import READABLE, new_poller
from zray.net.transfer_ports import Received
from zray.net.transfer_sockets import TransferSockets
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import knobs
from zray.protocol.codec import encode
from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Ask, Chunk, decode
from zray.store.segment import Segment

from .commands import (
    MAIN,
    Arrived,
    CloseLane,
    Failed,
    NodeCommand,
    OpenLane,
    Peer,
    Send,
    SendChunk,
    SendOnLink,
)
from .lanes import LaneTerms, agree
from .manager import TICK_S, TransferManager
from .writers import Write, Writers

_log = logging.getLogger(__name__)

_CLOSE_TIMEOUT_S = 5.0
_RELEASE_TIMEOUT_S = 1.0
_LANES_MAX_DEFAULT = knobs.tunes(8)
"""The largest default of transfer_lanes."""
_BATCH_MESSAGES = knobs.tunes(8, tiny=1)
"""The most messages that the thread handles before it sends what they have caused."""


def default_lane_count(cpu_count: int) -> int:
    """Return the default of transfer_lanes, which leaves half of the cores to other work."""
    return min(max(cpu_count // 2, 1), _LANES_MAX_DEFAULT)


class _PullRequest(Struct):
    """A requested pull whose result the node has not received yet."""

    cancelled: bool = False
    retry: tuple[int, list[Peer], Purpose] | None = None
    """The arguments of a new request that was made after the cancellation."""


class _Queues(Struct):
    """The state that the two threads share. Appending to a deque is atomic under the GIL."""

    jobs: deque[Callable[[], object]] = field(default_factory=deque)
    events: deque[NodeCommand] = field(default_factory=deque)
    released: deque[int] = field(default_factory=deque)
    """The serial numbers of the chunks that ZeroMQ has released."""
    wake: WakeupFd = field(default_factory=WakeupFd)
    sleeping: bool = False
    closing: bool = False
    failure: BaseException | None = None

    def discard_detours(self) -> None:
        """Release the chunks of SendOnLink events that a closing node will not handle."""
        if self.closing:
            self.events.clear()

    def wake_thread(self) -> None:
        """Wake the transfer thread. This costs no system call if it is awake."""
        if self.sleeping:
            self.wake.set()


class TransferThread:
    """The node's interface to the transfer thread. Only one thread may use it.

    Args:
        name: this node's name among bulk peers, 1 to 255 bytes, different after each restart.
        keys: the cluster's keys. None is allowed only on loopback.
        budget_bytes: the limit on the total size of the objects that are pulled at once.
        wake: called from the transfer thread when events() has something to return.
        host: the IP address to bind, or "localhost".
        port: the port to bind, or 0 for any free one.
        role: the role whose key this node presents.
        has_links: whether the caller carries out SendOnLink.
        lane_count: the setting transfer_lanes.
        plain_port: the number of the plain port, 0 for any free one, or None to encrypt all chunks.

    Raises:
        OSError: the address cannot be bound.
        SecurityError: other hosts could reach the address, and there are no keys.
    """

    def __init__(
        self,
        segment: Segment,
        name: Peer,
        keys: ClusterKeys | None = None,
        *,
        budget_bytes: int,
        wake: Callable[[], object],
        host: str = "127.0.0.1",
        port: int = 0,
        role: Role = Role.NODE,
        has_links: bool = False,
        lane_count: int = 1,
        plain_port: int | None = None,
    ) -> None:
        self.name = name
        self.lane_count = lane_count

        def detour(peer: Peer, header: bytes, chunk: memoryview | None) -> None:
            self._queues.events.append(SendOnLink(peer, header, chunk))
            wake()

        link = TransferSockets(
            name,
            keys,
            host=host,
            port=port,
            role=role,
            detour=detour if has_links else None,
            lane_count=lane_count,
            plain_port=plain_port,
        )
        self.endpoint, self.port = link.endpoint, link.port
        """The address that other nodes connect to, with the actual port."""
        self.plain_port = link.plain_port
        self._queues = _Queues()
        self._requests: dict[ObjectId, _PullRequest] = {}
        transfer = TransferManager(name, budget_bytes, lane_count=lane_count)
        # Copying a chunk takes less than half as long as receiving it.
        self._loop = _Loop(
            self._queues, link, transfer, segment, wake, writer_count=lane_count // 2
        )
        self._thread = threading.Thread(target=self._loop.run, name="zray-bulk", daemon=True)
        self._thread.start()

    def _submit(self, job: Callable[[], object]) -> None:
        self._queues.jobs.append(job)
        self._queues.wake_thread()

    # -- peers -----------------------------------------------------------------------------------

    def connect(
        self,
        peer: Peer,
        endpoint: str,
        server_key: bytes = b"",
        *,
        is_source: bool = True,
        lane_count: int = 1,
        plain_port: int = 0,
    ) -> None:
        """Connect to a node that has joined, so that it can request chunks and be a source.

        Args:
            peer: its name among bulk peers.
            server_key: its public key (Z85), if the cluster has keys.
            is_source: if False, no chunk is accepted from the node, even a requested one.
            lane_count: its transfer_lanes.
            plain_port: its plain port, or 0.
        """
        plain_port = plain_port if self.plain_port else 0
        terms = agree(self.lane_count, lane_count, is_plain=bool(plain_port))
        # This must be one job: a chunk that arrived between two jobs would be accepted.
        self._submit(
            lambda: self._loop.connect(
                peer, endpoint, server_key, is_source=is_source, terms=terms, plain_port=plain_port
            )
        )

    def tick(self) -> None:
        """Close unauthorized or flooding connections. Call this a few times a second."""
        if self._loop.link.has_connections:
            self._submit(self._loop.enforce_limits)

    def disconnect(self, peer: Peer) -> None:
        """Stop sending to and receiving from a node that has died or left."""
        self._submit(lambda: self._loop.disconnect(peer))

    def received_on_link(self, peer: Peer, header: bytes, chunk: bytes | memoryview | None) -> None:
        """Handle the message of another node's SendOnLink."""
        self._submit(lambda: self._loop.inject(peer, header, chunk))

    def has_connection_from(self, node: bytes) -> bool:
        """Return whether the node with this id is connected to the port. A change calls `wake`."""
        return any(peer.startswith(node) for peer in self._loop.link.connected)

    @property
    def unreachable(self) -> dict[Peer, str]:
        """The address of each node whose bulk port accepts no connection from this node."""
        return self._loop.link.unreachable

    @property
    def lane_problems(self) -> dict[Peer, str]:
        """The failure of each peer whose lanes are blocked or keep failing, as text."""
        return self._loop.lane_problems

    @property
    def lane_shortage(self) -> str:
        """The reason why this node cannot use lanes at present, or ""."""
        return self._loop.link.shortage

    # -- pulling ---------------------------------------------------------------------------------

    def pull(
        self, object_id: ObjectId, nbytes: int, sources: Iterable[Peer], priority: Purpose
    ) -> None:
        """Pull an object. Repeated calls share one pull, which ends in one Arrived or Failed.

        Args:
            nbytes: the size of the object, at least 1.
            sources: connected nodes that have the object or are pulling it. Later calls add more.
            priority: the purpose of the pull. A later call may raise it.
        """
        peers = list(sources)
        request = self._requests.get(object_id)
        if request is None:
            self._requests[object_id] = _PullRequest()
            self._submit(lambda: self._loop.pull(object_id, nbytes, peers, priority, first=True))
        elif not request.cancelled:
            self._submit(lambda: self._loop.pull(object_id, nbytes, peers, priority, first=False))
        elif request.retry is None:
            request.retry = nbytes, peers, priority
        else:
            _, known, before = request.retry
            request.retry = nbytes, [*known, *peers], min(before, priority)

    def cancel(self, object_id: ObjectId) -> None:
        """Cancel a pull. It ends in Failed, or in Arrived if it had already completed."""
        request = self._requests.get(object_id)
        if request is None:
            return
        request.retry = None
        if not request.cancelled:
            request.cancelled = True
            self._submit(lambda: self._loop.transfer.cancel(object_id))

    def allocated(self, pull: int, offset: int, *, fresh: bool) -> None:
        """Reply to Allocate. If the extent is `fresh`, each chunk commits its pages first."""
        self._submit(lambda: self._loop.transfer.allocated(pull, offset, fresh, self._loop.now))

    def refused(self, pull: int, reason: str) -> None:
        """Reply to Allocate that there is no space."""
        self._submit(lambda: self._loop.transfer.refused(pull, reason))

    # -- serving ---------------------------------------------------------------------------------

    def located(self, object_id: ObjectId, offset: int, nbytes: int) -> None:
        """Reply to Locate with the object's extent, which must stay pinned until Unpin."""
        self._submit(lambda: self._loop.transfer.located(object_id, offset, nbytes))

    def absent(self, object_id: ObjectId, reason: str) -> None:
        """Reply to Locate that this node cannot send the object."""
        self._submit(lambda: self._loop.transfer.absent(object_id, reason))

    # -- events ----------------------------------------------------------------------------------

    def events(self) -> list[NodeCommand]:
        """Return the events since the last call, in order.

        Raises:
            InternalError: the transfer thread has crashed, so the node cannot continue.
        """
        result: list[NodeCommand] = []
        events = self._queues.events
        while events:
            event = events.popleft()
            if isinstance(event, Arrived | Failed) and self._restart_if_requested(event):
                continue
            result.append(event)
        if self._queues.failure is not None:
            text = "".join(traceback.format_exception(self._queues.failure))
            raise InternalError(f"the transfer thread died:\n{text}")
        return result

    def _restart_if_requested(self, event: Arrived | Failed) -> bool:
        """End a pull. Restart it and return True if it was cancelled and then requested again."""
        request = self._requests.pop(event.object)
        if isinstance(event, Arrived) or request.retry is None:
            return False
        nbytes, peers, priority = request.retry
        self.pull(event.object, nbytes, peers, priority)
        return True

    def statistics(self) -> dict[str, Any]:
        return self._loop.counts | self._loop.link.lane_counts | {"wanted": len(self._requests)}

    @property
    def refused_connections(self) -> dict[str, int]:
        """Return the number of rejected connections and handshakes, by reason."""
        return self._loop.link.refused

    def close(self) -> None:
        """Stop the thread. Pulls in progress are abandoned."""
        queues = self._queues
        queues.closing = True
        queues.wake.set()
        self._thread.join(_CLOSE_TIMEOUT_S)
        queues.wake.close()


class _Loop:
    """The event loop of the transfer thread."""

    def __init__(
        self,
        queues: _Queues,
        link: TransferSockets,
        transfer: TransferManager,
        segment: Segment,
        wake_node: Callable[[], object],
        *,
        writer_count: int = 0,
    ) -> None:
        self.queues = queues
        self.link = link
        self.transfer = transfer
        self.segment = segment
        self.wake_node = wake_node
        self.now = time.monotonic()
        self.no_sources: set[Peer] = set()
        """The peers from which no chunk is accepted."""
        self.counts = {
            "received_bytes": 0,
            "sent_bytes": 0,
            "refused_messages": 0,
            "plain_sent_bytes": 0,
        }
        self.lane_problems: dict[Peer, str] = {}
        self._plain_lanes: set[int] = set()
        self._writers = Writers(segment, writer_count, queues.wake_thread)
        self._chunks_in_flight = 0
        self._next_tick = 0.0

    def run(self) -> None:
        """Run until closed, and report a crash to the node."""
        try:
            self._serve()
        except BaseException as error:
            self.queues.failure = error
            self.wake_node()
        finally:
            self._writers.stop()
            self.link.close()
            self.queues.discard_detours()
            self._await_releases()

    def _serve(self) -> None:
        queues = self.queues
        poller = new_poller()
        poller.register(self.link.descriptor, READABLE)
        poller.register(queues.wake.fileno(), READABLE)
        try:
            while not queues.closing:
                self.now = time.monotonic()
                # The socket descriptors are edge-triggered: they signal again only after the socket
                # has been drained.
                connected = self.link.connected
                more = all(self._receive() for _ in range(_BATCH_MESSAGES))
                if self.link.connected is not connected:
                    self.wake_node()
                self._process_pending()
                if more or self.link.must_receive:
                    continue
                queues.sleeping = True
                if not (queues.jobs or queues.released or self._writers.done):
                    quiet = self.transfer.idle and not self._chunks_in_flight
                    poller.poll(None if quiet else TICK_S)
                    queues.wake.clear()
                queues.sleeping = False
        finally:
            poller.close()

    def _process_pending(self) -> None:
        """Run the jobs that other threads have queued, then perform the manager's commands."""
        queues = self.queues
        while queues.jobs:
            queues.jobs.popleft()()
        while queues.released:
            self._chunks_in_flight -= 1
            self.transfer.sent(queues.released.popleft())
        self._end_writes()
        for lane in self.link.newly_connected():
            self.transfer.lanes.connected(lane)
        if self.now >= self._next_tick:
            self._next_tick = self.now + TICK_S
            self.transfer.tick(self.now, self.link.on_link())
            self.lane_problems = self.transfer.lanes.problems(self.now)
        has_events = False
        while commands := self.transfer.take_commands(self.now):
            for command in commands:
                if isinstance(command, Send):
                    self._send(command)
                elif isinstance(command, SendChunk):
                    self._send_chunk(command)
                elif isinstance(command, OpenLane):
                    self._open_lane(command)
                elif isinstance(command, CloseLane):
                    self._plain_lanes.discard(command.lane)
                    self.link.close_lane(command.lane, flush=command.flush)
                else:
                    queues.events.append(command)
                    has_events = True
        if has_events:
            self.wake_node()

    def _send(self, command: Send) -> None:
        message = command.message
        if isinstance(message, Ask) and message.lanes:
            ticket = self.link.accept_lanes(command.peer)
            message.lanes, message.ticket = (0, b"") if ticket is None else (message.lanes, ticket)
        self.link.send(command.peer, encode(message))

    def _open_lane(self, command: OpenLane) -> None:
        try:
            is_opened = self.link.open_lane(command.peer, command.lane, command.ticket)
        except SecurityError:  # This node's key was revoked, which the main port reports.
            is_opened = False
        if not is_opened:
            self.transfer.lanes.retire(command.lane)
        elif command.is_plain:
            self._plain_lanes.add(command.lane)

    # -- jobs from the node ----------------------------------------------------------------------

    def connect(
        self,
        peer: Peer,
        endpoint: str,
        server_key: bytes,
        *,
        is_source: bool,
        terms: LaneTerms,
        plain_port: int,
    ) -> None:
        """Connect to a node. If its key has been revoked, the node is about to be lost anyway."""
        if not is_source:
            self.no_sources.add(peer)
        self.transfer.node_joined(peer, terms)
        try:
            self.link.connect(peer, endpoint, server_key, plain_port)
        except SecurityError as error:
            _log.warning(f"no bulk connection to {endpoint}: {error}")

    def inject(self, peer: Peer, header: bytes, chunk: bytes | memoryview | None) -> None:
        """Handle a message that has taken the detour."""
        known = peer if self.link.knows(peer) else b""
        self._handle(Received(known, header, [] if chunk is None else [chunk]))

    def enforce_limits(self) -> None:
        """Enforce the port's limits and its list of authorized keys."""
        # The node's main port reads the same key directory and reports any error in it.
        with contextlib.suppress(SecurityError):
            self.link.tick()
        for lane in self.link.outdated_lanes():
            self.transfer.lanes.retire(lane)
        if not self.link.has_lane_threads:
            self._writers.stop()

    def pull(
        self,
        object_id: ObjectId,
        nbytes: int,
        peers: list[Peer],
        priority: Purpose,
        *,
        first: bool,
    ) -> None:
        """Start a pull, or update one unless it has ended in the meantime."""
        if first or self.transfer.is_pulling(object_id):
            known = [peer for peer in peers if self.link.knows(peer)]
            self.transfer.pull(object_id, nbytes, known, priority, self.now)

    def disconnect(self, peer: Peer) -> None:
        self.transfer.node_died(peer)
        self.link.disconnect(peer)
        self.no_sources.discard(peer)

    # -- chunks ----------------------------------------------------------------------------------

    def _send_chunk(self, command: SendChunk) -> None:
        queues, serial = self.queues, command.serial

        def released() -> None:
            queues.released.append(serial)
            queues.wake_thread()

        # No other reference to the view may be kept, because its destruction signals the release.
        # The I/O threads take the page faults of the read-only mapping, in parallel.
        self._chunks_in_flight += 1
        self.counts["sent_bytes"] += command.nbytes
        header = encode(Chunk(command.pull, command.chunk))
        view = self.segment.readable(command.offset, command.nbytes)
        if self.link.send_chunk(command.peer, header, view, released, command.lane):
            if command.lane in self._plain_lanes:
                self.counts["plain_sent_bytes"] += command.nbytes
        elif command.lane != MAIN:
            self.transfer.lanes.failed(command.lane, self.now)

    def _receive(self) -> bool:
        """Handle one message. Return whether there may be more."""
        received = self.link.receive()
        if received is not None:
            self._handle(received)
        return received is not None

    def _handle(self, received: Received) -> None:
        peer, header, payloads, is_on_lane = received
        try:
            message = decode(header) if peer else None
        except RemoteProtocolError:
            message = None
        if isinstance(message, Chunk) and payloads and peer not in self.no_sources:
            self._receive_chunk(received, message)
        elif message is None or payloads or is_on_lane or isinstance(message, Chunk):
            # The message is malformed, or its sender is unknown or was declared dead.
            self.counts["refused_messages"] += 1
        else:
            is_source = peer not in self.no_sources and self.link.knows(peer)
            self.transfer.received(peer, message, self.now, is_source=is_source)

    def _receive_chunk(self, received: Received, message: Chunk) -> None:
        peer, pull, chunk = received.peer, message.pull, message.chunk
        if received.is_on_lane and not self.transfer.is_source(peer, pull):
            return  # A lane serves only the pulls that have asked its node on the main connection.
        destination = self.transfer.destination(pull, chunk)
        if destination is None:
            self.transfer.chunk_received(peer, pull, chunk, self.now)
            return
        offset, nbytes, fresh = destination
        sizes = [len(each) for each in received.payloads]
        if sizes != [nbytes]:
            self.counts["refused_messages"] += 1
            reason = f"it sent {sum(sizes)} bytes in {len(sizes)} frames for a chunk of {nbytes}"
            self.transfer.bad_chunk(peer, pull, reason)
            return
        copy = self.transfer.write_started(pull, chunk)
        write = Write(peer, pull, chunk, copy, offset, nbytes, fresh, received.payloads[0])
        self._writers.submit(write, is_parallel=received.is_on_lane)
        self._end_writes()

    def _end_writes(self) -> None:
        while (write := self._writers.finished()) is not None:
            self.transfer.write_ended(write.copy, write.chunk)
            if write.error is None:
                self.counts["received_bytes"] += write.nbytes
                self.transfer.chunk_received(write.peer, write.pull, write.chunk, self.now)
            elif isinstance(write.error, ObjectStoreFullError):
                self.transfer.commit_failed(write.pull, str(write.error))
            else:
                raise write.error

    def _await_releases(self) -> None:
        """Wait until ZeroMQ has released all chunks, because the node unmaps the segment next."""
        queues = self.queues
        deadline = time.monotonic() + _RELEASE_TIMEOUT_S
        queues.sleeping = True  # From here on, each release wakes the poll.
        poller = new_poller()
        poller.register(queues.wake.fileno(), READABLE)
        try:
            while self._chunks_in_flight > len(queues.released):
                left = deadline - time.monotonic()
                if left <= 0:
                    return
                poller.poll(left)
                queues.wake.clear()
        finally:
            poller.close()
