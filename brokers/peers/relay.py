"""Relays messages between this node's processes and the processes of other nodes.

An envelope from a local RPC stream (FORWARD) goes to the link of its destination node (RELAY), and
an envelope from a link goes to its destination process. The relay reads only the two addresses, and
verifies the source. Messages from one process to another stay in order.

Processes take turns on a full link (zray/protocol/link_queue.py), so later messages of the node may
overtake a process's envelopes and reports. An envelope changes no state in the receiving node, so
that matters only for messages that tell a process that nothing more will come, or that name a call.
The node puts a fence before those: at a death or a kill, at each RPC in _ORDERED, and after a
cancel.

For backpressure, the node stops reading from a process that sends more than a link can take. The
link gets headroom for the last read, so that no number of senders can make it overflow. That pause
would delay all callers of an actor, so the node first has it park the calls from that link.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from typing import TYPE_CHECKING

from zray.errors import RemoteProtocolError
from zray.net.peer_dealers import LINK_BACKLOG_BYTES_MAX
from zray.net.peer_router import Payload
from zray.net.poller import READABLE, WRITABLE
from zray.protocol import knobs, messages, peer_messages, relay
from zray.protocol.buffers import LONG_BYTES
from zray.protocol.codec import Decoder, encode, kind_of
from zray.protocol.ids import NODE_PREFIX_BYTES, NodeId, ProcessId, node_of
from zray.protocol.limits import ENVELOPE_BYTES_MAX, REPORT_DELAY_MAX_US
from zray.protocol.packing import packb
from zray.protocol.relay import check_envelope, open_forward
from zray.protocol.roles import Role

from ..processes.registry import Process, Processes
from .authorization import check_sources
from .backpressure import HIGH_WATER_BYTES, Backpressure
from .fan_in import FanIn
from .lineage_barrier import LineageBarrier
from .validation import BreachError

if TYPE_CHECKING:
    from zray.net.relay_sender import RelaySender

    from ..processes.sender import ProcessSender
    from .members import LocalNode


_ENVELOPES_MAX = knobs.waits(256, tiny=1)
"""The limit per RELAY, so that the receiving node can serve others in between."""
_PAUSE_BYTES = knobs.waits(LINK_BACKLOG_BYTES_MAX // 2, tiny=16 << 10)
"""The backlog of a link at which the node stops reading its senders, until a quarter is left."""
_PARKED_POLL_S = 0.005
_FINISHED = bytes((kind_of(messages.Finished),))
_CALL, _REPLIES = kind_of(messages.Call), kind_of(messages.Replies)
_CANCEL = kind_of(messages.CancelRequest)
_ORDERED = tuple(
    packb(kind_of(each))
    for each in (
        *(messages.Cancel, messages.KillActor, messages.HandOver, messages.Goodbye),
        *(messages.ActorExit, messages.ActorCrashed, messages.ActorKilled, messages.ReloadActor),
        *(messages.ActorUpgraded, messages.ActorLoadFailed, messages.QuiesceReply),
        *(messages.CallsAnswered, messages.ReturnLease),
    )
)
"""The RPCs whose effects on other nodes must follow the earlier envelopes of their process."""
_REPORTS = Decoder([messages.Finished])
RELAY = encode(peer_messages.Relay())
"""The header of every RELAY."""

Outgoing = tuple[Process, list[Payload], NodeId | None]
"""A process's FORWARDs; or its report as a granted worker, with the requester to send it to."""


@dataclass(eq=False)
class Relays:
    """Relays envelopes in both directions."""

    _local: LocalNode
    _processes: Processes
    _sender: ProcessSender
    _deliveries: RelaySender
    """The streams to the local processes."""
    requester_of: Callable[[ProcessId], NodeId | None]
    """Returns the node to which a local worker is granted, or None."""
    admit_from_gateway: Callable[[NodeId, list[Payload]], Iterable[Payload]]
    """Returns those of a gateway's envelopes that may be delivered."""
    refuse: Callable[[Process, Exception], None]
    """Gets a local process and the error of its malformed envelope."""
    end: Callable[[ProcessId], None]
    """Called with a local process whose incoming backlog exceeds the limit."""
    resend_from_links: Callable[[Process], None]
    """Relays the messages of a process whose arrival over a direct link is not certain yet."""
    has_links: Callable[[ProcessId], bool]

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        self._members = self._local.members
        self.backpressure = Backpressure(
            self._deliveries.backlog_bytes, self._send_flow_control, self.end
        )
        self.lineage_barrier: LineageBarrier[Outgoing] = LineageBarrier()
        """Holds messages back until the lineage of their references is replicated."""
        self.paused: list[tuple[Process, NodeId]] = []
        """The processes that are not being read, each with the node whose link must drain first, or
        with b"" if it waits for the lineage barrier."""
        self._headroom_bytes: dict[NodeId, int] = {}
        self._parking: set[tuple[ProcessId, NodeId]] = set()
        self._fan_in = FanIn()
        self._undelivered: dict[ProcessId, list[Payload]] = {}
        self._cancels: dict[NodeId, dict[bytes, None]] = {}
        """The envelopes of the CANCEL_REQUESTs that each node has not acknowledged, in order.
        They name the tasks of that node, and go with its reply or its lease."""
        self._members.on(peer_messages.Relay, self._on_relay)

    def filter_forwards(self, process: Process, calls: Sequence[Payload]) -> Iterator[bytes]:
        """Relay the FORWARDs among a process's RPCs and yield the others, keeping their order."""
        forwards: list[Payload] = []
        for packed in calls:
            if packed[:2] == relay.FORWARD:
                forwards.append(packed)
                continue
            if packed[1:2] == _FINISHED and self._relay_finished(process, forwards, bytes(packed)):
                forwards = []
                continue
            if forwards:
                self.forward(process, forwards)
                forwards = []
            if (rpc := bytes(packed)).startswith(_ORDERED, 1):
                self.fence(process)
            yield rpc
        if forwards:
            self.forward(process, forwards)

    def _relay_finished(self, process: Process, results: list[Payload], packed: bytes) -> bool:
        """Relay a granted worker's FINISHED with its results, or return False.

        Both may wait for those of other workers, so that the requester wakes once for several.
        """
        requester = self.requester_of(process.process_id)
        if requester is None or process.process_id in self.lineage_barrier.awaited_round:
            return False
        try:
            slack_us = min(_REPORTS.decode(packed).slack_us, REPORT_DELAY_MAX_US)
        except RemoteProtocolError:
            return False  # The general path refuses it.
        flush_by = self._loop.now + slack_us / 1e6
        self.send_now((process, results, None), flush_by)
        self.send_now((process, [packed], requester), flush_by)
        return True

    def forward(self, process: Process, calls: list[Payload]) -> None:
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

    def fence(self, process: Process) -> None:
        """Make this node's later messages follow those of a process, on either path."""
        self.resend_from_links(process)
        self._members.fence(process.process_id)

    def flush_process(self, process: Process) -> None:
        """Relay all held messages of a dead process, ahead of the notice of its death."""
        self._fan_in.forget(process.process_id)
        for outgoing in self.lineage_barrier.flush_process(process.process_id):
            self.send_now(outgoing)
        self._members.fence(process.process_id)

    def send_now(self, outgoing: Outgoing, flush_by: float = 0.0) -> None:
        """Send a process's FORWARDs, in one RELAY per node, or send its report."""
        process, calls, requester = outgoing
        if requester is not None:
            report = peer_messages.FromWorker(process.process_id, bytes(calls[0]))
            sender = b"" if report.packed.startswith(_ORDERED, 1) else process.process_id
            self._members.send(requester, report, flush_by=flush_by, sender=sender)
            return
        by_node: dict[NodeId, list[Payload]] = {}
        for packed in calls:
            try:
                node, envelope = open_forward(packed, process.process_id)
            except RemoteProtocolError as error:
                self.refuse(process, error)
            else:
                by_node.setdefault(node, []).append(envelope)
        for node, sealed in by_node.items():
            if process.process_id in self._fan_in.awaited:
                flush_by = min([self._reply_due_at(process, each) for each in sealed])
            if self._members.links.has_backlog or self._members.barrier.waiting_bytes:
                self._apply_backpressure(process, node, sealed)
            self._send_envelopes(node, sealed, flush_by, process.process_id)
            if _CANCEL in map(relay.kind_of, sealed):
                self._members.fence(process.process_id)
                cancels = [bytes(each) for each in sealed if relay.kind_of(each) == _CANCEL]
                self._cancels.setdefault(node, {}).update(dict.fromkeys(cancels))
                self._loop.spawn(self._confirm_cancels(node, cancels))

    def _reply_due_at(self, process: Process, envelope: Payload) -> float:
        if relay.kind_of(envelope) != _REPLIES:
            return 0.0
        due_at = self._fan_in.on_reply(
            process.process_id, relay.destination_of(envelope), self._loop.now
        )
        # The transfer of a long reply should overlap with the work of the other actors.
        return due_at if len(envelope) < LONG_BYTES else 0.0

    # -- at-least-once delivery of cancels, whose senders get no reply ---------------------------

    async def _confirm_cancels(self, node: NodeId, cancels: list[bytes]) -> None:
        if await self._members.confirm_delivery(node):
            for each in cancels:
                self._cancels.get(node, {}).pop(each, None)

    def node_joined(self, node: NodeId) -> None:
        """Resend the cancels that an earlier link may have lost."""
        if cancels := [*self._cancels.get(node, ())]:
            if self._members.losses[node]:  # The messages for a first link were buffered.
                self._send_envelopes(node, cancels)
            self._loop.spawn(self._confirm_cancels(node, cancels))

    def tick(self) -> None:
        """Drop the cancels for nodes that are gone, and retry the deliveries."""
        for node in [*self._cancels]:
            if node not in self._members and node not in self._local.membership.living:
                del self._cancels[node]
        self._deliveries.retry()

    # -- backpressure ----------------------------------------------------------------------------

    async def _park_callers(self, process: ProcessId, node: NodeId) -> None:
        """Have a process park the calls from a node, until the link has drained or is gone."""
        if (process, node) in self._parking:
            return
        self._parking.add((process, node))
        self._loop.is_dirty = True  # Only a full iteration sees the new timer.
        self._sender.notify(process, messages.LinkBacklog(node, is_behind=True))
        while self._queued_bytes(node) > _PAUSE_BYTES // 4:
            await self._loop.sleep(_PARKED_POLL_S)
        self._parking.remove((process, node))
        self._sender.notify(process, messages.LinkBacklog(node, is_behind=False))

    def _apply_backpressure(self, process: Process, node: NodeId, sealed: list[Payload]) -> None:
        """Pause a sender that fills its link, so that a burst does not overflow the link."""
        if (member := self._members.get(node)) is None:
            return
        links = self._members.links
        nbytes = sum(map(len, sealed))
        queued_bytes = self._queued_bytes(node)
        held_bytes = self._members.barrier.waiting_bytes.get(node, 0)
        ahead_bytes = held_bytes + links.bytes_ahead(member.link, process.process_id)
        # The turn of a light sender comes soon, however much the others have queued.
        is_heavy = ahead_bytes + nbytes > _PAUSE_BYTES // 16
        if queued_bytes + nbytes > _PAUSE_BYTES:
            self._headroom_bytes[node] = headroom = self._headroom_bytes.get(node, 0) + nbytes
            links.set_headroom(member.link, headroom)
            if is_heavy and process.rpc_stream is not None:
                self._pause(process, node)
        if is_heavy and queued_bytes > _PAUSE_BYTES // 2 and _REPLIES in map(relay.kind_of, sealed):
            self._loop.spawn(self._park_callers(process.process_id, node))

    def _pause(self, process: Process, node: NodeId) -> None:
        assert process.rpc_stream is not None
        knobs.reached("_PAUSE_BYTES")
        self.paused.append((process, node))
        self._loop.is_dirty = True  # Only a full iteration starts polling for the resumption.
        self._loop.modify(process.rpc_stream.fileno(), 0)

    def _queued_bytes(self, node: NodeId) -> int:
        member = self._members.get(node)
        if member is None:
            return 0
        held_bytes = self._members.barrier.waiting_bytes.get(node, 0)
        return held_bytes + self._members.links.queued(member.link)[1]

    def resume(self) -> list[Process]:
        """Resume the processes whose link has drained or is gone. Return them and the dead ones."""
        still_paused: list[tuple[Process, NodeId]] = []
        resumed: list[Process] = []
        for process, node in self.paused:
            if self._processes.by_id.get(process.process_id) is not process:
                resumed.append(process)
            elif (
                max(self._queued_bytes(node), self.lineage_barrier.nbytes(process.process_id))
                > _PAUSE_BYTES // 4
            ):
                still_paused.append((process, node))
            else:
                self._resume_reading(process)
                resumed.append(process)
        self.paused = still_paused
        for node in list(self._headroom_bytes):
            if self._queued_bytes(node) <= _PAUSE_BYTES // 4:
                del self._headroom_bytes[node]
                if node in self._members:
                    self._members.links.set_headroom(self._members[node].link, 0)
        return resumed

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
        sealed = relay.seal(destination, source or self._local.node_id, parts)
        return self._send_envelopes(node_of(destination), sealed, sender=source or b"")

    def _send_envelopes(
        self, node: NodeId, sealed: Sequence[Payload], flush_by: float = 0.0, sender: bytes = b""
    ) -> bool:
        send = self._members.send_header
        if len(sealed) == 1:
            return send(node, RELAY, tuple(sealed), flush_by, sender)
        sent = True
        for group in _grouped(sealed):
            sent = send(node, RELAY, tuple(group), flush_by, sender) and sent
        return sent

    def _on_relay(self, peer: NodeId, _message: peer_messages.Relay, *payloads: Payload) -> None:
        role, envelopes = self._members[peer].role, list(payloads)
        if role is not Role.NODE:
            check_sources(role, peer, envelopes)
        if role is Role.GATEWAY:
            envelopes = [*self.admit_from_gateway(peer, envelopes)]
        self.deliver(peer, envelopes)

    def deliver(self, peer: NodeId, sealed: Sequence[Payload]) -> None:
        """Queue another node's envelopes for local processes, until flush_deliveries().

        Raises BreachError if the source of an envelope is not a process of that node.
        """
        source, undelivered = peer[:NODE_PREFIX_BYTES], self._undelivered
        try:
            for envelope in sealed:
                destination = check_envelope(envelope, source)
                is_whole = relay.Reassembly.is_unfragmented(envelope)
                if is_whole or relay.admit_fragment(envelope, self._members[peer].begun_messages):
                    undelivered.setdefault(destination, []).append(envelope)
        except RemoteProtocolError as error:
            raise BreachError(str(error)) from None
        if len(sealed) > 1 and len(undelivered) > 1:
            called = [relay.destination_of(each) for each in sealed if relay.kind_of(each) == _CALL]
            # A reply that takes a direct link would keep the others waiting.
            living = filterfalse(self.has_links, filter(self._processes.by_id.__contains__, called))
            self._fan_in.on_calls(relay.source_of(sealed[0]), living, self._loop.now)

    def flush_deliveries(self) -> None:
        """Write the envelopes that deliver() has queued, with one system call for each process."""
        while self._undelivered:  # A delivery may end a process, which calls this method again.
            destination = next(iter(self._undelivered))
            envelopes = self._undelivered.pop(destination)
            process = self._processes.by_id.get(destination)
            if process is None:
                continue  # It has died, and its callers will be notified.
            self._deliveries.send(destination, process.details["endpoint"], envelopes)
            if self._deliveries.backlog_bytes(destination) > HIGH_WATER_BYTES:
                self._loop.is_dirty = True
                self.backpressure.backlog_grew(destination, envelopes)

    def when_delivered(self, process: ProcessId, callback: Callable[[], None]) -> None:
        """Call back once a local process can read everything that was relayed to it so far."""

        def mark_dirty() -> None:
            self._loop.is_dirty = True  # This iteration may otherwise only relay.
            callback()

        self.flush_deliveries()
        self._deliveries.call_when_flushed(process, mark_dirty)

    def _send_flow_control(self, sender: ProcessId, process: ProcessId, is_behind: bool) -> None:
        self.send(sender, [encode(messages.FlowControl(process, not is_behind))])


def _grouped(sealed: Sequence[Payload]) -> Iterator[list[Payload]]:
    """Yield the envelopes in groups that each fit into one RELAY."""
    group: list[Payload] = []
    nbytes = 0
    for envelope in sealed:
        if group and (len(group) >= _ENVELOPES_MAX or nbytes > ENVELOPE_BYTES_MAX):
            if len(group) >= _ENVELOPES_MAX:
                knobs.reached("_ENVELOPES_MAX")
            yield group
            group, nbytes = [], 0
        group.append(envelope)
        nbytes += len(envelope)
    yield group
