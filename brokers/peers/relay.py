"""Relays messages between this node's processes and the processes of other nodes.

An envelope from a local RPC stream (FORWARD) goes to the link of its destination node (RELAY), and
an envelope from a link goes to its destination process. The relay reads only the two addresses, and
verifies the source. Messages from one process to another stay in order.

For backpressure, the node stops reading from a process that sends more than a link can take.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from zray.errors import RemoteProtocolError
from zray.net.peer_dealers import LINK_BACKLOG_BYTES_MAX
from zray.net.peer_router import Payload
from zray.net.poller import READABLE, WRITABLE
from zray.protocol import messages, peer_messages, relay
from zray.protocol.codec import Decoder, encode, kind_of
from zray.protocol.ids import NODE_PREFIX_BYTES, NodeId, ProcessId, node_of
from zray.protocol.limits import ENVELOPE_BYTES_MAX
from zray.protocol.relay import check_envelope, destination_node, destination_of
from zray.protocol.roles import Role

from ..processes.loop import SWEEP_S
from ..processes.registry import Process
from .authorization import check_sources
from .backpressure import HIGH_WATER_BYTES, Backpressure
from .lineage_barrier import LineageBarrier
from .validation import BreachError

if TYPE_CHECKING:
    from ..cluster import Cluster


_ENVELOPES_MAX = 256
"""The limit per RELAY, so that the receiving node can serve others in between."""
_PAUSE_BYTES = LINK_BACKLOG_BYTES_MAX // 2
_RESUME_BYTES = LINK_BACKLOG_BYTES_MAX // 8
_KIND_AT = slice(1, 2)
"""The position of the message kind in a packed RPC."""
_FORWARD = bytes((kind_of(messages.Forward),))
_FORWARDS = Decoder([messages.Forward])
RELAY = encode(peer_messages.Relay())
"""The header of every RELAY."""

Outgoing = tuple[Process, list[bytes], NodeId | None]
"""A process's FORWARDs; or its report as a granted worker, with the requester to send it to."""


class Relays:
    """Relays envelopes in both directions.

    Args:
        end: called with a local process whose incoming backlog exceeds the limit.
    """

    def __init__(self, cluster: Cluster, end: Callable[[ProcessId], None]) -> None:
        node = cluster.node
        self._cluster, self._members, self._deliveries = (
            cluster,
            cluster.members,
            cluster.deliveries,
        )
        self._node, self._processes, self._loop = node.node_id, node.processes, node.loop
        self.backpressure = Backpressure(
            self._deliveries.backlog_bytes, self._send_flow_control, end
        )
        self.lineage_barrier: LineageBarrier[Outgoing] = LineageBarrier()
        """Holds messages back until the lineage of their references is replicated."""
        self.paused: list[tuple[Process, NodeId]] = []
        """The processes that are not being read, each with the node whose link must drain first, or
        with b"" if it waits for the lineage barrier."""
        cluster.members.on(peer_messages.Relay, self._on_relay)
        node.loop.call_every(SWEEP_S, self._deliveries.retry)

    def filter_forwards(self, process: Process, calls: list[bytes]) -> Iterable[bytes]:
        """Relay the FORWARDs among a process's RPCs and yield the others, keeping their order."""
        is_held = process.process_id in self.lineage_barrier.awaited_round
        if len(calls) == 1 and calls[0][_KIND_AT] == _FORWARD and not is_held:
            # The fast path, for a synchronous caller.
            opened = self._unwrap(process, calls[0])
            if opened is not None:
                node, envelope = opened
                self._members.send_header(node, RELAY, (envelope,))
                self._pause_if_full(process, node)
            return ()
        return self._filter_forwards(process, calls)

    def _filter_forwards(self, process: Process, calls: list[bytes]) -> Iterator[bytes]:
        forwards: list[bytes] = []
        for packed in calls:
            if packed[_KIND_AT] == _FORWARD:
                forwards.append(packed)
                continue
            if forwards:
                self.forward(process, forwards)
                forwards = []
            yield packed
        if forwards:
            self.forward(process, forwards)

    def forward(self, process: Process, calls: list[bytes]) -> None:
        """Relay consecutive FORWARDs of a local process, in one RELAY per node."""
        self._send_or_hold((process, calls, None))

    def report(self, process: Process, requester: NodeId, packed: bytes) -> None:
        """Forward a granted worker's report to its requester, after the worker's earlier
        results."""
        self._send_or_hold((process, [packed], requester))

    def _send_or_hold(self, outgoing: Outgoing) -> None:
        process, calls, _requester = outgoing
        process_id = process.process_id
        if process_id in self.lineage_barrier.awaited_round:
            self.lineage_barrier.hold_back(process_id, outgoing, sum(map(len, calls)))
            if (
                self.lineage_barrier.nbytes(process_id) > _PAUSE_BYTES
                and process.rpc_stream is not None
            ):
                self._pause(process, b"")
        else:
            self.send_now(outgoing)

    def flush_process(self, process: Process) -> None:
        """Relay all held messages of a dead process, ahead of the notice of its death."""
        for outgoing in self.lineage_barrier.flush_process(process.process_id):
            self.send_now(outgoing)

    def send_now(self, outgoing: Outgoing) -> None:
        """Send a process's FORWARDs, in one RELAY per node, or send its report."""
        process, calls, requester = outgoing
        if requester is not None:
            self._members.send(requester, peer_messages.FromWorker(process.process_id, *calls))
            return
        by_node: dict[NodeId, list[bytes]] = {}
        for packed in calls:
            opened = self._unwrap(process, packed)
            if opened is not None:
                node, envelope = opened
                by_node.setdefault(node, []).append(envelope)
        for node, sealed in by_node.items():
            self._send_envelopes(node, sealed)
            self._pause_if_full(process, node)

    def _unwrap(self, process: Process, packed: bytes) -> tuple[NodeId, bytes] | None:
        """Return the destination node and the envelope of a FORWARD, or None if it is invalid."""
        try:
            envelope = _FORWARDS.decode(packed).envelope
            check_envelope(envelope, process.process_id)
            node = destination_node(envelope)
            if node == self._node:
                raise RemoteProtocolError("FORWARD to a process of this node")
        except RemoteProtocolError as error:
            self._cluster.node.refuse(process, error)
            return None
        return node, envelope

    # -- backpressure ----------------------------------------------------------------------------

    def _pause_if_full(self, process: Process, node: NodeId) -> None:
        """Pause a sender whose link is filling up, so that a burst does not overflow the link."""
        if self._queued_bytes(node) > _PAUSE_BYTES and process.rpc_stream is not None:
            self._pause(process, node)

    def _pause(self, process: Process, node: NodeId) -> None:
        assert process.rpc_stream is not None
        self.paused.append((process, node))
        self._loop.modify(process.rpc_stream.fileno(), 0)

    def _queued_bytes(self, node: NodeId) -> int:
        member = self._members.get(node)
        return 0 if member is None else self._members.links.queued(member.link)[1]

    def resume(self) -> None:
        """Resume reading from the processes whose link has drained or is gone."""
        still_paused: list[tuple[Process, NodeId]] = []
        for process, node in self.paused:
            if self._processes.by_id.get(process.process_id) is not process:
                continue
            if (
                max(self._queued_bytes(node), self.lineage_barrier.nbytes(process.process_id))
                > _RESUME_BYTES
            ):
                still_paused.append((process, node))
            else:
                self._resume_reading(process)
        self.paused = still_paused

    def _resume_reading(self, process: Process) -> None:
        stream = process.rpc_stream
        if stream is not None:
            events = READABLE | WRITABLE if stream.outbound_bytes else READABLE
            self._loop.modify(stream.fileno(), events)

    # -- sending ---------------------------------------------------------------------------------

    def send(
        self, destination: ProcessId, parts: Sequence[bytes], source: ProcessId | None = None
    ) -> bool:
        """Send a message from this node to a remote process. Return False if its node is gone.

        Args:
            parts: the header and the payloads.
            source: a local process on whose behalf the node sends, or None for the node itself.
        """
        sealed = relay.seal(destination, source or self._node, parts)
        return self._send_envelopes(node_of(destination), sealed)

    def _send_envelopes(self, node: NodeId, sealed: list[bytes]) -> bool:
        send = self._members.send_header
        if len(sealed) == 1:
            return send(node, RELAY, tuple(sealed))
        sent = True
        for group in _grouped(sealed):
            sent = send(node, RELAY, tuple(group)) and sent
        return sent

    def _on_relay(self, peer: NodeId, _message: peer_messages.Relay, *payloads: Payload) -> None:
        role, envelopes = self._members[peer].role, list(payloads)
        if role is not Role.NODE:
            check_sources(role, peer, envelopes)
        if role is Role.GATEWAY:
            envelopes = [*self._cluster.rejections.gateways.admit(peer, envelopes)]
        self.deliver(peer, envelopes)

    def deliver(self, peer: NodeId, sealed: Sequence[Payload]) -> None:
        """Deliver another node's envelopes to local processes.

        Raises BreachError if the source of an envelope is not a process of that node.
        """
        try:
            for envelope in sealed:
                check_envelope(envelope, peer[:NODE_PREFIX_BYTES])
        except RemoteProtocolError as error:
            raise BreachError(str(error)) from None
        if len(sealed) == 1:
            self._deliver(destination_of(sealed[0]), sealed)
            return
        by_process: dict[ProcessId, list[Payload]] = {}
        for envelope in sealed:
            by_process.setdefault(destination_of(envelope), []).append(envelope)
        for destination, each in by_process.items():
            self._deliver(destination, each)

    def _deliver(self, destination: ProcessId, envelopes: Sequence[Payload]) -> None:
        process = self._processes.by_id.get(destination)
        if process is not None:  # Otherwise it has died, and its callers will be notified.
            endpoint = process.details["endpoint"]
            self._deliveries.send(destination, endpoint, envelopes)
            if self._deliveries.backlog_bytes(destination) > HIGH_WATER_BYTES:
                self.backpressure.backlog_grew(destination, envelopes)

    def when_delivered(self, process: ProcessId, callback: Callable[[], None]) -> None:
        """Call back once a local process can read everything that was relayed to it so far."""

        def mark_dirty() -> None:
            self._loop.is_dirty = True  # This iteration may otherwise only relay.
            callback()

        self._deliveries.call_when_flushed(process, mark_dirty)

    def _send_flow_control(self, sender: ProcessId, process: ProcessId, is_behind: bool) -> None:
        self.send(sender, [encode(messages.FlowControl(process, not is_behind))])


def _grouped(sealed: list[bytes]) -> Iterator[list[bytes]]:
    """Yield the envelopes in groups that each fit into one RELAY."""
    group: list[bytes] = []
    nbytes = 0
    for envelope in sealed:
        if group and (len(group) >= _ENVELOPES_MAX or nbytes > ENVELOPE_BYTES_MAX):
            yield group
            group, nbytes = [], 0
        group.append(envelope)
        nbytes += len(envelope)
    yield group
