"""What passes through this node between its processes and those of other nodes.

What    Envelopes from a process's stream go to the link of the node they are for, those from a
        link to the process they are for. Relays reads their two addresses and checks that the
        sender is who it says; what it hands on is not opened.
Never   changes the order of what goes from one process to another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from zray.errors import RemoteProtocolError
from zray.net.peer_dealers import LINK_BACKLOG_BYTES_MAX
from zray.net.peer_router import Payload
from zray.net.poller import READABLE, WRITABLE
from zray.net.relay_sender import Deliveries
from zray.protocol import frames, messages, peer_messages, relay
from zray.protocol.ids import NODE_PREFIX_BYTES, NodeId, ProcessId, node_of
from zray.protocol.limits import ENVELOPE_BYTES_MAX
from zray.protocol.relay import check_envelope, destination_node, destination_of

from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from .backpressure import BEHIND_BYTES, Backlogs
from .lineage_barrier import LineageFence
from .members import Members

_ENVELOPES_MAX = 256
"""In one RELAY: its receiver serves others in between."""
_LARGE_BYTES = 16 * 1024
"""Shorter ones alone do not fill a link, so nobody looks how full it is."""
_PAUSE_BYTES = LINK_BACKLOG_BYTES_MAX // 2
_RESUME_BYTES = LINK_BACKLOG_BYTES_MAX // 8
_KIND_AT = slice(2, 3)
"""Where the kind is in a packed call."""
_FORWARD = bytes((messages.FORWARD,))
RELAY_ONE = frames.pack(peer_messages.RELAY, payloads=1)
"""The header of a RELAY with one envelope: most have one."""

Said = tuple[Process, list[bytes], NodeId | None]
"""FORWARDs of a process; or what it reports of its work to the node that has borrowed it."""


class Relays:
    """The way between processes of two nodes.

    Args:
        node: this one.
        members: the other nodes.
        deliveries: to the processes of this one.
        processes: those.
        loop: of this node.
        refuse: called with a process that has said what it may not.
        end: called with one to which others say more than there is room for.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        deliveries: Deliveries,
        *,
        processes: Processes,
        loop: Loop,
        refuse: Callable[[Process, Exception], None],
        end: Callable[[ProcessId], None],
    ) -> None:
        self._node = node
        self._members = members
        self._deliveries = deliveries
        self._processes = processes
        self._loop = loop
        self._refuse = refuse
        self.backlogs = Backlogs(deliveries.backlog_bytes, self._tell_behind, end)
        self.fence: LineageFence[Said] = LineageFence()
        """What waits until the lineage behind its references is copied."""
        self.paused: list[tuple[Process, NodeId]] = []
        """Processes that are not read until a node has taken more of what they said to it, or (b"")
        until that may leave."""

    def passed(self, process: Process, calls: list[bytes]) -> Iterable[bytes]:
        """Carry the FORWARDs among a process's calls, and yield the others, each in its turn."""
        is_held = process.identity in self.fence.until
        if len(calls) == 1 and calls[0][_KIND_AT] == _FORWARD and not is_held:
            # Of who waits for the answer.
            opened = self._opened(process, calls[0])
            if opened is not None:
                home, envelope = opened
                self._members.send_header(home, RELAY_ONE, (envelope,))
                if len(envelope) >= _LARGE_BYTES:
                    self._pause_if_full(process, home)
            return ()
        return self._passed(process, calls)

    def _passed(self, process: Process, calls: list[bytes]) -> Iterator[bytes]:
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
        """Carry what a process of ours says to others' processes; one RELAY a node.

        Args:
            process: who says it.
            calls: FORWARDs as they came, with nothing between them.
        """
        self._say_in_turn((process, calls, None))

    def report(self, process: Process, borrower: NodeId, packed: bytes) -> None:
        """Tell who has borrowed a worker what that says of its work: results come before that."""
        self._say_in_turn((process, [packed], borrower))

    def _say_in_turn(self, said: Said) -> None:
        process, calls, _borrower = said
        identity = process.identity
        if identity in self.fence.until:
            self.fence.keep(identity, said, sum(map(len, calls)))
            if self.fence.nbytes(identity) > _PAUSE_BYTES and process.calls is not None:
                self._pause(process, b"")
        else:
            self.pass_on(said)

    def hear_out(self, process: Process) -> None:
        """Pass on all that a dead process has said, ahead of the news of its death."""
        for said in self.fence.hear_out(process.identity):
            self.pass_on(said)

    def pass_on(self, said: Said) -> None:
        """Send FORWARDs of a process, one RELAY a node; or its report."""
        process, calls, borrower = said
        if borrower is not None:
            self._members.send(borrower, peer_messages.FROM_WORKER, process.identity, *calls)
            return
        by_node: dict[NodeId, list[bytes]] = {}
        for packed in calls:
            opened = self._opened(process, packed)
            if opened is not None:
                home, envelope = opened
                by_node.setdefault(home, []).append(envelope)
        for home, sealed in by_node.items():
            self._send(home, sealed)
            if len(sealed) > 1 or len(sealed[0]) >= _LARGE_BYTES:
                self._pause_if_full(process, home)

    def _opened(self, process: Process, packed: bytes) -> tuple[NodeId, bytes] | None:
        """Return the envelope of a FORWARD, behind the node it is for; None: it is refused."""
        try:
            (envelope,) = frames.unpack(packed)[frames.FIELDS]
            check_envelope(envelope, process.identity)
            home = destination_node(envelope)
            if home == self._node:
                raise RemoteProtocolError("FORWARD to a process of this node")
        except RemoteProtocolError as error:
            self._refuse(process, error)
            return None
        return home, envelope

    # -- when a node takes less than it is sent --------------------------------------------------

    def _pause_if_full(self, process: Process, home: NodeId) -> None:
        """A burst beyond what a link holds must not end the link: its sender waits instead."""
        if self._queued_bytes(home) > _PAUSE_BYTES and process.calls is not None:
            self._pause(process, home)

    def _pause(self, process: Process, home: NodeId) -> None:
        assert process.calls is not None
        self.paused.append((process, home))
        self._loop.modify(process.calls.fileno(), 0)

    def _queued_bytes(self, home: NodeId) -> int:
        member = self._members.get(home)
        return 0 if member is None else self._members.links.queued(member.link)[1]

    def resume(self) -> None:
        """Read those again whose node has caught up, or is gone."""
        still: list[tuple[Process, NodeId]] = []
        for process, home in self.paused:
            if self._processes.by_id.get(process.identity) is not process:
                continue
            if max(self._queued_bytes(home), self.fence.nbytes(process.identity)) > _RESUME_BYTES:
                still.append((process, home))
            else:
                self._listen_again(process)
        self.paused = still

    def _listen_again(self, process: Process) -> None:
        calls = process.calls
        if calls is not None:
            wanted = READABLE | WRITABLE if calls.outbound_bytes else READABLE
            self._loop.modify(calls.fileno(), wanted)

    # -- sending ---------------------------------------------------------------------------------

    def say(
        self, destination: ProcessId, parts: Sequence[bytes], source: ProcessId | None = None
    ) -> bool:
        """Send what this node has to say to another node's process; False: it is gone.

        Args:
            destination: the other node's process.
            parts: header and payloads.
            source: a process of ours in whose place the node speaks; None: the node itself.
        """
        sealed = relay.seal(destination, source or self._node, parts)
        return self._send(node_of(destination), sealed)

    def _send(self, home: NodeId, sealed: list[bytes]) -> bool:
        send = self._members.send_header
        if len(sealed) == 1:
            return send(home, RELAY_ONE, tuple(sealed))
        sent = True
        for group in _grouped(sealed):
            header = frames.pack(peer_messages.RELAY, payloads=len(group))
            sent = send(home, header, tuple(group)) and sent
        return sent

    def hand_over(self, peer: NodeId, sealed: Sequence[Payload]) -> None:
        """Give envelopes of another node to the processes of ours they are for.

        Raises RemoteProtocolError where one is not of a process of that node.
        """
        prefix = peer[:NODE_PREFIX_BYTES]
        if len(sealed) == 1:
            (envelope,) = sealed
            check_envelope(envelope, prefix)
            self._deliver(destination_of(envelope), sealed)
            return
        by_process: dict[ProcessId, list[Payload]] = {}
        for envelope in sealed:
            check_envelope(envelope, prefix)
            by_process.setdefault(destination_of(envelope), []).append(envelope)
        for destination, each in by_process.items():
            self._deliver(destination, each)

    def _deliver(self, destination: ProcessId, sealed: Sequence[Payload]) -> None:
        process = self._processes.by_id.get(destination)
        if process is not None:  # Or it has died, and its callers are about to hear of it.
            endpoint = process.details["endpoint"]
            self._deliveries.send(destination, endpoint, sealed)
            if self._deliveries.backlog_bytes(destination) > BEHIND_BYTES:
                self.backlogs.grew(destination, sealed)

    def call_behind(self, process: ProcessId, then: Callable[[], None]) -> None:
        """Call back when a process of ours can read all that others have said to it."""

        def stir() -> None:
            self._loop.stirred = True  # It may be a wake in which nothing else of ours changes.
            then()

        self._deliveries.call_behind(process, stir)

    def _tell_behind(self, sender: ProcessId, process: ProcessId, is_behind: bool) -> None:
        self.say(sender, [frames.pack(messages.KEEPS_UP, process, not is_behind)])


def _grouped(sealed: list[bytes]) -> Iterator[list[bytes]]:
    """Yield envelopes by as many as go into one RELAY."""
    group: list[bytes] = []
    nbytes = 0
    for envelope in sealed:
        if group and (len(group) >= _ENVELOPES_MAX or nbytes > ENVELOPE_BYTES_MAX):
            yield group
            group, nbytes = [], 0
        group.append(envelope)
        nbytes += len(envelope)
    yield group
