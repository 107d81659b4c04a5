"""Sets up, watches and ends the direct links of this node's processes.

zray/net/link_table.py has the protocol between the two processes. Their nodes authorize the pair
and exchange their certificates over the peer link. The caller's node then dials the other's port,
and each node passes its end of the connection to its process.

The node keeps a copy of the socket, so that it can cut a link whatever its process is doing. It
also maps the process's resend log, and sends the unacknowledged messages through the relay if the
link ends or stalls. A link therefore never decides whether a message arrives.

A link with a label is a plain connection for a library, and has neither a log nor an idle timeout.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.errors import ClusterError
from zray.net import addresses
from zray.net.link_port import SETUP_S, LinkPort, LinkSocket
from zray.net.link_table import end_marker, resent_frames
from zray.net.resend_log import LogReader
from zray.net.retry import is_resource_error
from zray.protocol import knobs, messages, peer_messages, relay
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import LINK_ID_BYTES
from zray.protocol.roles import Role
from zray.protocol.rows import TlsIdentity

from ..processes.futures import Future
from ..processes.loop import Condition

if TYPE_CHECKING:
    from ..processes.registry import Process, Processes
    from ..processes.sender import ProcessSender
    from ..processes.worker_pool import WorkerPool
    from .members import LocalNode
    from .relay import Relays

_log = logging.getLogger(__name__)

_NODE_LINKS_MAX = knobs.tunes(1024, tiny=2)
"""The direct links of all processes of a node. Further pairs use the relay."""
_PROCESS_LINKS_MAX = knobs.tunes(256, tiny=1)
"""The direct links of one process. It reaches further peers through the relay."""
_IDLE_S = knobs.tunes(10.0, tiny=0.4)
"""A direct link closes after it has carried only a few messages in this time."""
_IDLE_MESSAGES = 16
_BLOCKED_S = knobs.tunes(30.0)
"""The time for which a node does not dial a direct port again after a failure, and opens no direct
link after it has lacked descriptors."""


@dataclass(eq=False)
class _End:
    """A local process's end of a link, from the request until the process has forgotten it."""

    process: Process
    peer: ProcessId
    label: bytes
    id: bytes = b""
    is_open: bool = True
    """It counts towards the limits."""
    is_passed: bool = False
    socket: LinkSocket | None = None
    log: LogReader | None = None
    acked_at_tick: int = 0
    last_at_tick: int = 0
    counted_since: float = 0.0
    counted_messages: int = 0


@dataclass(eq=False)
class DirectLinks:
    """The direct links of one node."""

    _local: LocalNode
    _processes: Processes
    _sender: ProcessSender
    _workers: WorkerPool
    _relays: Relays
    port: LinkPort | None
    """None if this node takes part in no links."""
    random_bytes: Callable[[int], bytes]
    lacks_descriptors: Callable[[], bool]
    """Returns whether a worker or a peer has to wait for a descriptor of this node."""

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        self._members = self._local.members
        self.by_process: dict[ProcessId, list[_End]] = {}
        self._open_count = 0
        self._paused_until = -math.inf
        self._identity: TlsIdentity | None = None
        self._identity_error = ""
        self._identity_made: Condition | None = None
        self._blocked: dict[NodeId, tuple[float, str]] = {}
        """The time and the error of the last dial to each node, if that has failed."""
        self.opened = 0
        self.resent = 0
        self._members.on_request(peer_messages.RequestLink, self._on_request)
        if self.port is not None:
            self._loop.watch(self.port.descriptor, self.port.serve)

    # -- setting up ------------------------------------------------------------------------------

    def open(self, process: Process, rpc: messages.OpenLink) -> None:
        """Handle OPEN_LINK."""
        ends = self.by_process.get(process.process_id, ())
        # A busy peer may take long to complete the handshake.
        if rpc.label or not any(e.peer == rpc.peer and e.is_open and not e.label for e in ends):
            self._loop.spawn(self._dial(process, rpc))

    async def _dial(self, process: Process, rpc: messages.OpenLink) -> None:
        node = node_of(rpc.peer)
        failed_at, _error = self._blocked.get(node, (-math.inf, ""))
        is_blocked = self._loop.now < failed_at + _BLOCKED_S
        end = None if is_blocked else self._reserve(process, rpc.peer, rpc.label)
        if end is None:
            self._sender.notify(process.process_id, messages.LinkClosed(b"", rpc.label))
            return
        grant = await self._request(end)
        if grant is None or not end.is_open:
            self._abandon(end)
            return
        assert self.port is not None
        address = addresses.endpoint(addresses.host_of(self._members[node].address), grant.port)
        connected: Future[LinkSocket | OSError] = Future()
        self.port.dial(address, grant.ticket, connected.complete)
        if isinstance(result := await connected, OSError):
            if node in self._members and not is_resource_error(result):
                text = f"{address.removeprefix('tcp://')}: {result.strerror}"
                self._blocked[node] = self._loop.now, text
            self._abandon(end)
            return
        self._blocked.pop(node, None)
        end.id = grant.ticket
        self._pass(end, grant.certificate, result, is_server=False)

    async def _request(self, end: _End) -> peer_messages.LinkGranted | None:
        identity = await self._own_identity()
        if identity is None or not end.is_open:
            return None
        request = peer_messages.RequestLink(
            caller=end.process.process_id,
            callee=end.peer,
            label=end.label,
            certificate=identity.certificate,
        )
        try:
            grant = await self._members.request(
                node_of(end.peer), request, peer_messages.LinkGranted
            )
        except ClusterError:
            return None
        return grant if grant.ticket else None

    async def _on_request(
        self, _peer: NodeId, request: peer_messages.RequestLink
    ) -> peer_messages.LinkGranted:
        process = self._processes.by_id.get(request.callee)
        end = None if process is None else self._reserve(process, request.caller, request.label)
        if end is None:
            return peer_messages.LinkGranted()
        identity = await self._own_identity()
        if identity is None or not end.is_open:
            self._abandon(end)
            return peer_messages.LinkGranted()
        assert self.port is not None
        end.id = self.random_bytes(LINK_ID_BYTES)
        self.port.expected[end.id] = partial(self._pass, end, request.certificate, is_server=True)
        self._loop.call_at(self._loop.now + 2 * SETUP_S, partial(self._expire, end))
        return peer_messages.LinkGranted(
            ticket=end.id, port=self.port.number, certificate=identity.certificate
        )

    def _reserve(self, process: Process, peer: ProcessId, label: bytes) -> _End | None:
        """Count a new link, or return None if the process may not have it."""
        member = self._members.get(node_of(peer))
        ends = self.by_process.get(process.process_id, [])
        allowed = process.details.get("links", 0)
        if (
            self.port is None
            or member is None
            or member.role is not Role.NODE
            or process.rpc_stream is None
            or self._open_count >= _NODE_LINKS_MAX
            or sum(each.is_open for each in ends) >= min(_PROCESS_LINKS_MAX, allowed)
            or self._loop.now < self._paused_until
            or not self.port.has_room()
        ):
            return None
        end = _End(process, peer, label)
        self.by_process[process.process_id] = [*ends, end]
        self._open_count += 1
        return end

    async def _own_identity(self) -> TlsIdentity | None:
        """Return this node's identity, which the first link creates."""
        assert self.port is not None
        if self._identity_made is None:
            self._identity_made = Condition(self._loop)
            self.port.make_identity(
                self._local.node_id.hex(),
                lambda result: self._loop.call_from_thread(partial(self._on_identity, result)),
            )
        if self._identity is None and not self._identity_error:
            await self._identity_made.wait()
        return self._identity

    def _on_identity(self, result: TlsIdentity | Exception) -> None:
        assert self._identity_made is not None
        if isinstance(result, Exception):
            self._identity_error = repr(result)
            _log.warning(f"this node has no direct links, for lack of a certificate: {result!r}")
        else:
            self._identity = result
        self._identity_made.notify_all()

    def _pass(self, end: _End, certificate: bytes, socket: LinkSocket, *, is_server: bool) -> None:
        """Give a connection to its process."""
        assert self._identity is not None
        if not end.is_open:
            socket.close()
            self._abandon(end)
            return
        end.socket = socket
        end.counted_since = self._loop.now
        try:
            if not end.label:
                end.log = LogReader(socket.new_log(), int.from_bytes(self.random_bytes(8)))
            message = messages.LinkOpened(
                *(end.id, end.peer, end.label, is_server),
                *(self._identity, certificate, socket.inodes),
            )
            end.is_passed = self._sender.pass_descriptors(end.process, message, socket.descriptors)
        except OSError as error:
            _log.info(f"{end.process} gets no direct link: {error}")
        socket.on_passed()
        if not end.is_passed:
            self._abandon(end)
            return
        self.opened += 1
        if (worker := self._workers.by_process.get(end.process.process_id)) is not None:
            worker.around_read = partial(self._count_output_read, worker.process)

    def _expire(self, end: _End) -> None:
        # A ticket outlives its process, or else the other node would take the port for blocked.
        assert self.port is not None
        self.port.expected.pop(end.id, None)
        if end.is_open and not end.is_passed:
            self._abandon(end)

    def _abandon(self, end: _End) -> None:
        """Drop a link that its process has never had."""
        self._forget(end)
        self._sender.notify(end.process.process_id, messages.LinkClosed(b"", end.label))

    # -- links in use ----------------------------------------------------------------------------

    def _count_output_read(self, worker: ProcessId) -> None:
        for end in self.by_process.get(worker, ()):
            if end.log is not None:
                end.log.header.output_reads += 1

    def resend_all(self, process: Process) -> None:
        """Put a process's unacknowledged messages on the relay, ahead of what it does next."""
        for end in self.by_process.get(process.process_id, ()):
            if end.log is not None and end.log.header.last > end.log.settled:
                self._resend(end, end.log)

    def _resend(self, end: _End, log: LogReader) -> None:
        records = log.take_unacknowledged()
        self.resent += len(records)
        self._forward(end, [resent_frames(end.id, each) for each in records])

    def _forward(self, end: _End, sent: list[list[bytes]]) -> None:
        source = end.process.process_id
        packed = [bytes(each) for m in sent for each in relay.pack_forwards(end.peer, source, m)]
        if packed:
            self._relays.forward(end.process, [*packed])

    def tick(self) -> None:
        """Resend for the links that have stalled since the last tick, and close the idle ones."""
        if self.port is None:
            return
        self.port.tick()
        if must_yield := self.lacks_descriptors():
            self._paused_until = self._loop.now + _BLOCKED_S
        for end in [each for ends in self.by_process.values() for each in ends]:
            if (log := end.log) is None:
                continue
            header = log.header
            if header.acked == end.acked_at_tick and end.last_at_tick > log.settled:
                self._resend(end, log)
            end.acked_at_tick = header.acked
            end.last_at_tick = header.last
            if must_yield or self._loop.now >= end.counted_since + _IDLE_S:
                count = header.last + header.received
                if must_yield or count < end.counted_messages + _IDLE_MESSAGES:
                    self._sender.notify(end.process.process_id, messages.LinkClosed(end.id, b""))
                end.counted_since = self._loop.now
                end.counted_messages = count

    # -- ending ----------------------------------------------------------------------------------

    def on_closed(self, process: Process, rpc: messages.CloseLink) -> None:
        """Handle CLOSE_LINK, which a process may send several times."""
        for end in self.by_process.get(process.process_id, ()):
            if end.is_passed and end.id == rpc.link:
                self._finish(end)
                if rpc.has_ended:
                    self._forget(end)

    def process_died(self, process: Process) -> None:
        """Send the last messages of a process, ahead of the notice of its death."""
        for end in self.by_process.get(process.process_id, ()):
            self._finish(end)
            self._forget(end)

    def node_lost(self, node: NodeId) -> None:
        """Cut the links to a node, before any process learns of its loss."""
        self._blocked.pop(node, None)
        for end in [each for ends in self.by_process.values() for each in ends]:
            if node_of(end.peer) != node:
                continue
            self._cut(end)
            if not end.is_passed:
                self._forget(end)
            elif not end.label:
                self._relays.deliver(
                    node, relay.seal(end.process.process_id, end.peer, end_marker(end.id))
                )
        self._relays.flush_deliveries()

    def _finish(self, end: _End) -> None:
        log = end.log
        self._cut(end)
        if log is not None:
            self._resend(end, log)
            self._forward(end, [end_marker(end.id)])

    def _cut(self, end: _End) -> None:
        if not end.is_open:
            return
        end.is_open = False
        self._open_count -= 1
        if end.log is not None:
            end.log.header.is_revoked = True
        if end.socket is not None:
            end.socket.close()
        end.log = end.socket = None

    def _forget(self, end: _End) -> None:
        self._cut(end)
        process = end.process.process_id
        if others := [each for each in self.by_process.pop(process, ()) if each is not end]:
            self.by_process[process] = others

    def close(self) -> None:
        for ends in list(self.by_process.values()):
            self.process_died(ends[0].process)
        if self.port is not None:
            self.port.close()

    # -- diagnostics -----------------------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        ends = [each for ends in self.by_process.values() for each in ends]
        return {
            "port": 0 if self.port is None else self.port.number,
            "open": sum(each.is_open and each.is_passed for each in ends),
            "opened": self.opened,
            "resent": self.resent,
            "blocked": {node.hex(): error for node, (_at, error) in self._blocked.items()},
            "error": self._identity_error,
        }

    def check(self) -> None:
        ends = [each for ends in self.by_process.values() for each in ends]
        assert all(self.by_process.values())
        assert self._open_count == sum(each.is_open for each in ends) <= _NODE_LINKS_MAX
        assert all(each.is_open or (each.log is None and each.socket is None) for each in ends)
