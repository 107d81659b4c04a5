"""The I/O layer between the object directory, other nodes and the transfer thread.

RemoteObjects turns the directory's commands into peer messages and pulls, and passes the transfer
thread's events to the directory and the store. It also tells the borrow barrier of each ADD_REF
and its acknowledgement (brokers/peers/borrow_barrier.py).
"""

import logging
import os
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from msgspec import Struct, field
from msgspec.structs import astuple

from zray import errors
from zray.net.peer_router import Payload
from zray.protocol import knobs, peer_messages
from zray.protocol.ids import NodeId, ObjectId, node_of
from zray.protocol.purposes import PULLED, Purpose
from zray.protocol.roles import Role

from ..peers.members import LocalNode
from ..processes.outcomes import error_outcome
from ..transfer import commands as transferring
from ..transfer.io_thread import TransferThread
from . import types
from .allocator import Extent
from .deferred_pulls import DeferredPulls
from .directory import ObjectDirectory
from .inline_transfer import InlineTransfer
from .ownership_transfer import OwnershipTransfer
from .store import Store

_log = logging.getLogger(__name__)


_PRUNE_STEP = knobs.tunes(500, tiny=1)
"""The number of lost nodes between two scans of all entries that prune the set of lost nodes."""

_DEAD_REFS_GRACE_S = 0.25
"""The time that a dead node's references still count. It may have passed references to other nodes,
whose ADD_REF messages are in flight."""
_NOTICE_DELAY_S = 0.01
"""STORED_AT, ACCEPT and REMOVE_REF wait this long for another message to their node, and share its
packet. A result follows its STORED_AT, a task follows ACCEPT, and nobody waits for a release."""
_REPLY_BYTES = knobs.waits(1 << 20, tiny=1)
"""A LOCATE_REPLY is full once its inline values have this size."""
_ROWS_MAX = knobs.waits(500, tiny=1)
"""The maximum number of objects in one EVACUATE."""
_CONNECT_TIMEOUT_S = 10.0
"""The time that messages wait for a node that other nodes know but that is not connected yet."""

Message = tuple[bytes, tuple[Payload, ...]]


class _PendingMessages(Struct):
    """The messages for a node that is not connected yet."""

    since: float
    messages: deque[Message] = field(default_factory=deque)


@dataclass(eq=False)
class RemoteObjects:
    """The cluster-facing side of a node's object directory."""

    _local: LocalNode
    _directory: ObjectDirectory
    _store: Store
    ownership_transfer: OwnershipTransfer
    bulk: TransferThread
    _perform: Callable[[], None]
    """Performs the directory's pending commands."""
    address: str
    """The address at which other nodes reach this node's bulk port."""

    def __post_init__(self) -> None:
        self._node = self._local.node_id
        self._loop = self._local.loop
        self._members = self._local.members
        self._membership = self._local.membership
        self.bulk_port = peer_messages.BulkPort(
            self.address, self.bulk.name, self.bulk.lane_count, self.bulk.plain_port
        )
        self.replication = self._directory.replication
        self.barrier = self._members.barrier
        self.peers: dict[NodeId, bytes] = {}
        """The name of each node on the bulk port."""
        self._pending_messages: dict[NodeId, _PendingMessages] = {}
        self._prune_at = _PRUNE_STEP
        self._dying: dict[NodeId, float] = {}
        """The lost nodes whose references still count, with the time of the loss."""
        self._unacked_refs: Counter[NodeId] = Counter()
        """The number of ADD_REF messages from each node that await an acknowledgement."""
        self._pulls: Counter[Purpose] = Counter()
        """The number of pulls by purpose."""
        self._sources: dict[ObjectId, tuple[NodeId, ...]] = {}
        """The nodes from which each object is being pulled, for the error of a failed pull."""
        self._deferred_pulls = DeferredPulls()
        self.inline = InlineTransfer(
            self._node, self._members, directory=self._directory, store=self._store
        )
        self._allocation_errors: dict[ObjectId, Exception] = {}
        self._expected: set[ObjectId] = set()
        """The objects that the transfer thread was asked to serve before their pull had started."""
        self._directory.owner_node_died_outcome = error_outcome(
            errors.OwnerDiedError("the node of the process that owns this object is gone")
        )
        self._directory.all_copies_lost_outcome = error_outcome(
            errors.ObjectLostError("every node that had this object is gone")
        )
        self._members.on(peer_messages.AddRef, self.on_add_ref)
        self._members.on(peer_messages.AddRefAck, self.on_add_ref_ack)
        self._members.on(peer_messages.RemoveRef, self.on_remove_ref)
        self._members.on(peer_messages.Accept, self.on_accept)
        self._members.on(peer_messages.CopyDropped, self.on_copy_dropped)
        self._members.on(peer_messages.Evacuate, self.on_evacuate)
        self._members.on(peer_messages.LocateRemote, self.on_locate_remote)
        self._members.on(peer_messages.LocateReply, self.on_locate_reply)
        self._members.on(peer_messages.Value, self.on_value)
        self._members.on(peer_messages.Push, self.on_push)
        self._members.on(peer_messages.Transfer, self.on_transfer)
        self._members.on(peer_messages.Replicate, self.on_replicate)
        self._members.on(peer_messages.ReplicateAck, self.on_replicate_ack)

    # -- membership ------------------------------------------------------------------------------

    def node_joined(
        self, node: NodeId, port: peer_messages.BulkPort, key: bytes, role: Role = Role.NODE
    ) -> None:
        """Connect to a new member, which has authenticated with the public key ``key``.

        A gateway is never a source of objects, because its bytes could be a malicious pickle.
        """
        self.peers[node] = port.name
        self.bulk.connect(
            port.name,
            port.address,
            key,
            is_source=role is not Role.GATEWAY,
            lane_count=port.lanes,
            plain_port=port.plain_port,
        )
        if self._dying.pop(node, None) is not None:
            self._directory.process_died(node)
        self._directory.node_joined(node)
        self.ownership_transfer.node_joined(node)
        for pull in self._deferred_pulls.node_joined(node):
            self._start_pull(pull)
        early = self._pending_messages.pop(node, None)
        if early is not None:
            for header, payloads in early.messages:
                self._members.deliver(node, header, payloads)

    def node_lost(self, node: NodeId) -> None:
        peer = self.peers.pop(node, None)
        if peer is not None:
            self.bulk.disconnect(peer)
        self._pending_messages.pop(node, None)
        self._unacked_refs.pop(node, None)
        self.ownership_transfer.node_lost(node)
        self._directory.node_lost(node)
        # Discard the commands for the node now, so that they cannot reach it after it reconnects.
        self._perform()
        for pull in self.inline.node_lost(node):
            self._start_pull(pull)
        self._dying[node] = self._loop.now
        self.barrier.node_lost(node)
        self._send_ready()

    def _prune_lost_nodes(self) -> None:
        """Forget lost nodes that neither the GCS nor an entry names. Remote drivers add many."""
        directory, membership = self._directory, self._membership
        named = {
            *membership.living,
            *membership.dead_incarnations,
            *membership.successors,
            *self._dying,
        }
        named.update(map(node_of, directory.entries))
        directory.lost_nodes &= named
        self._prune_at = len(directory.lost_nodes) + _PRUNE_STEP

    def tick(self) -> None:
        """Apply timeouts."""
        now = self._loop.now
        self.bulk.tick()
        self.inline.expire_pushed(now)
        self.ownership_transfer.tick()
        self.replication.tick()
        if len(self._directory.lost_nodes) >= self._prune_at:
            self._prune_lost_nodes()
        for node in [
            node for node, since in self._dying.items() if now - since >= _DEAD_REFS_GRACE_S
        ]:
            if not self.ownership_transfer.must_keep_refs(node):
                del self._dying[node]
                self._directory.process_died(node)
        for node in sorted({*self._pending_messages, *self._directory.ownership.undecided}):
            self._membership.want_link(node, now)  # The node table may have lacked it at first.
        for node in [
            node
            for node, early in self._pending_messages.items()
            if now - early.since >= _CONNECT_TIMEOUT_S + self._membership.extra_wait_s
            or self._membership.is_dead(node)
        ]:
            _log.warning(
                f"node {node.hex()} did not connect: the messages that waited for it are dropped"
            )
            self.node_lost(node)
        for object_id in self._deferred_pulls.take_failed(now, self._is_connecting):
            self._pull_failed(object_id, "the nodes that have it can't be reached")
        self._serve_expected()

    def _serve_expected(self) -> None:
        for object_id in [each for each in self._expected if not self._is_expected(each)]:
            self._expected.discard(object_id)
            self._directory.serve(object_id)

    # -- sending ---------------------------------------------------------------------------------

    def buffer_until_joined(
        self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]
    ) -> bool:
        """Buffer a message for a node that is not a member yet. Return False if it was lost."""
        if node in self._directory.lost_nodes:
            return False
        early = self._pending_messages.get(node)
        if early is None:
            early = self._pending_messages[node] = _PendingMessages(self._loop.now)
            self._membership.want_link(node, self._loop.now)
        early.messages.append((header, payloads))
        return True

    def _send_ready(self) -> None:
        for _node, deliver in self.barrier.ready():
            deliver()

    # -- peer messages ---------------------------------------------------------------------------

    def on_add_ref(self, peer: NodeId, message: peer_messages.AddRef) -> None:
        """Handle ADD_REF from another node."""
        self._directory.add_refs(peer, message.objects)
        self._unacked_refs[peer] += 1

    def on_remove_ref(self, peer: NodeId, message: peer_messages.RemoveRef) -> None:
        self._directory.release(peer, message.deltas, message.results)

    def on_accept(self, peer: NodeId, message: peer_messages.Accept) -> None:
        attempts = self._directory.attempts
        if self._directory.is_foreign(message.object):
            attempts.on_announced(message.object, message.attempt)
            self._serve_expected()
        elif self._is_source(peer):
            attempts.on_accept(message.object, message.attempt, is_shared=False)

    def on_copy_dropped(self, peer: NodeId, message: peer_messages.CopyDropped) -> None:
        self._directory.on_copy_dropped(peer, message.objects)

    def on_evacuate(self, peer: NodeId, message: peer_messages.Evacuate) -> None:
        self._directory.evacuation.on_evacuate(peer, message.objects)

    def on_locate_remote(self, peer: NodeId, message: peer_messages.LocateRemote) -> None:
        self._directory.locate(peer, message.objects, message.purpose)

    def on_locate_reply(
        self, peer: NodeId, message: peer_messages.LocateReply, *values: Payload
    ) -> None:
        """Handle LOCATE_REPLY, which may carry the value of its first object."""
        rows = message.objects
        if values and rows and self._is_source(peer):
            self.inline.set_received(rows[0].object, values[0])
        for row in rows:
            self._directory.on_locate_reply(
                row.object, row.outcome, row.nbytes, row.sources, row.attempt
            )
        if values:
            self._perform()  # Performs the Pull command, which takes the value.
            self.inline.clear_received()

    def on_value(self, peer: NodeId, message: peer_messages.Value, *values: Payload) -> None:
        """Handle VALUE: a request from the object's owner node, or the reply to this node's."""
        object_id = message.object
        if self._directory.is_foreign(object_id):
            payloads = self.inline.value_for_owner(peer, object_id)
            self._members.send(peer, peer_messages.Value(object_id), payloads=payloads)
            return
        pull = self.inline.take_request(peer, object_id)
        if pull is None:
            return
        if values:
            self.inline.set_received(object_id, values[0])
        if not self.inline.take(pull):
            self._start_pull(pull)
        self.inline.clear_received()

    def on_push(self, peer: NodeId, message: peer_messages.Push, value: Payload) -> None:
        entry = self._directory.entries.get(message.object)
        if self._is_source(peer) and (entry is None or entry.pulling is None):
            self.inline.on_push(peer, message, value, self._loop.now)

    def on_add_ref_ack(self, peer: NodeId, message: peer_messages.AddRefAck) -> None:
        self.barrier.acknowledged(peer, message.count)
        self._send_ready()

    def on_replicate(self, peer: NodeId, message: peer_messages.Replicate) -> None:
        if message.is_leaving:
            self.ownership_transfer.on_replicate(peer, message.objects)
        else:
            self.replication.on_replicate(peer, message.objects)

    def on_replicate_ack(self, peer: NodeId, message: peer_messages.ReplicateAck) -> None:
        self.ownership_transfer.on_replicate_ack(peer, message.objects)
        self.replication.on_replicate_ack(peer, message.objects)

    def flush_acks(self) -> None:
        """Acknowledge the ADD_REF messages of this event loop iteration."""
        if self._unacked_refs:
            counted, self._unacked_refs = self._unacked_refs, Counter()
            for peer, count in counted.items():
                self._members.send(peer, peer_messages.AddRefAck(count))

    # -- commands of the directory ---------------------------------------------------------------

    def perform(self, commands: Iterable[types.Command]) -> None:
        """Perform the directory's commands that involve other nodes.

        ADD_REF goes first, so that the barrier opens early, and REMOVE_REF goes last.
        """
        owner_node, send = self._directory.ownership.owner_node, self._members.send
        add_refs: dict[NodeId, list[ObjectId]] = defaultdict(list)
        notices: list[tuple[NodeId, peer_messages.PeerMessage]] = []
        replication: list[tuple[NodeId, peer_messages.PeerMessage]] = []
        locates: dict[tuple[NodeId, int], list[ObjectId]] = defaultdict(list)
        dropped: dict[NodeId, list[ObjectId]] = defaultdict(list)
        replies: dict[NodeId, list[peer_messages.Location]] = defaultdict(list)
        releases: dict[NodeId, list[tuple[ObjectId, int]]] = defaultdict(list)
        for command in commands:
            match command:
                case types.AddRemoteRef(object_id):
                    add_refs[owner_node(object_id)].append(object_id)
                case types.RemoveRemoteRef(node, object_id):
                    releases[node].append((object_id, 1))
                case types.LocateRemote(object_id, purpose):
                    if not self.inline.locate_pushed(object_id):
                        locates[owner_node(object_id), purpose].append(object_id)
                case types.CopyDropped(object_id):
                    dropped[owner_node(object_id)].append(object_id)
                case types.LocateReply(node, object_id, result, nbytes, sources, attempt):
                    location = peer_messages.Location(
                        object_id, result, nbytes, [*sources], attempt
                    )
                    replies[node].append(location)
                case types.StoredHere(object_id):
                    notices.append(
                        (owner_node(object_id), peer_messages.StoredAt(*astuple(command)))
                    )
                case types.AnnounceAttempt(node, object_id, attempt):
                    notices.append((node, peer_messages.Accept(object_id, attempt)))
                case types.Replicate(node, row):
                    replication.append((node, peer_messages.Replicate([row], is_leaving=False)))
                case types.AckReplicated(node, object_id):
                    replication.append((node, peer_messages.ReplicateAck([object_id])))
                case _:
                    self._perform_bulk(command)
        for node, object_ids in add_refs.items():
            if node not in self._directory.lost_nodes:
                self.barrier.ref_added(node)
                send(node, peer_messages.AddRef(object_ids))
        flush_by = self._loop.now + _NOTICE_DELAY_S
        for node, notice in notices:
            send(node, notice, flush_by=flush_by)
        for node, message in replication:
            send(node, message)
        for (node, purpose), object_ids in locates.items():
            send(node, peer_messages.LocateRemote(object_ids, Purpose(purpose)))
        for node, object_ids in dropped.items():
            send(node, peer_messages.CopyDropped(object_ids))
        for node, locations in replies.items():
            self._send_locations(node, locations)
        for node, deltas in releases.items():
            send(node, peer_messages.RemoveRef(deltas, []), flush_by=flush_by)

    def _send_locations(self, node: NodeId, locations: list[peer_messages.Location]) -> None:
        """Send LOCATE_REPLY, in several parts if the inline values could exceed a frame."""
        start = nbytes = 0
        for end, location in enumerate(locations, 1):
            nbytes += len(location.outcome or b"")
            if nbytes >= _REPLY_BYTES or end == len(locations):
                if end < len(locations):
                    knobs.reached("_REPLY_BYTES")
                part, start, nbytes = locations[start:end], end, 0
                values = self.inline.value_for_reply(node, part)
                self._members.send(node, peer_messages.LocateReply(part), values)

    def _perform_bulk(self, command: types.Command) -> None:
        match command:
            case types.Pull():
                self._pull(command)
            case types.CancelPull(object_id):
                self._sources.pop(object_id, None)
                if not (self._deferred_pulls.cancel(object_id) or self.inline.cancel(object_id)):
                    self.bulk.cancel(object_id)
            case types.Serve(object_id, offset, nbytes):
                self._store.pin(offset)
                self.bulk.located(object_id, offset, nbytes)
            case types.Absent(object_id):
                self.bulk.absent(object_id, "the node does not have it")
            case _:
                raise errors.InternalError(f"unknown directory command {command}")

    def _pull(self, command: types.Pull) -> None:
        object_id, purpose = command.object, Purpose(command.purpose)
        self._allocation_errors.pop(object_id, None)
        self._pulls[purpose] += 1
        is_local, is_expected = self.inline.take(command), object_id in self._expected
        self._expected.discard(object_id)
        if is_expected and is_local:
            self._directory.serve(object_id)
        elif is_expected:
            self.bulk.absent(object_id, "the node is still pulling it")
        sources = [node for node in command.sources if self._is_source(node)]
        if not is_local and not self.inline.request(command, sources):
            self._start_pull(command)

    def _start_pull(self, command: types.Pull) -> None:
        object_id, purpose = command.object, Purpose(command.purpose)
        self._sources[object_id] = tuple(command.sources)
        known = [self.peers[node] for node in command.sources if self._is_source(node)]
        if not known and any(map(self._is_connecting, command.sources)):
            for node in command.sources:
                self._membership.want_link(node, self._loop.now)
            self._deferred_pulls.defer(command, self._loop.now)
            return
        self.bulk.pull(object_id, command.nbytes, known, purpose)

    def _is_connecting(self, node: NodeId) -> bool:
        """Return whether a node is believed to be alive but is not connected yet."""
        if node in self.peers:
            return False
        is_new = node not in self._directory.lost_nodes
        return is_new or self._membership.is_partitioned(node)

    @property
    def stored_for_others(self) -> int:
        """Return the number of primary copies that this node stores for connected nodes."""
        stored = self._directory.evacuation.stored_for(set(self._members))
        return sum(map(len, stored.values()))

    def evacuate(self) -> None:
        """Move this draining node's objects away. A repeated call resends what is left."""
        self.ownership_transfer.replicate_to_successor()
        stored = self._directory.evacuation.stored_for(set(self._members))
        for owner_node, rows in stored.items():
            if len(rows) > _ROWS_MAX:
                knobs.reached("_ROWS_MAX")
            for low in range(0, len(rows), _ROWS_MAX):
                part = rows[low : low + _ROWS_MAX]
                self._members.send(owner_node, peer_messages.Evacuate(part))

    @property
    def at_risk(self) -> int:
        """Return the number of owned objects that other nodes would lose with this node."""
        return self.ownership_transfer.at_risk

    def changing_owner(self, except_of: list[NodeId]) -> int:
        return self._directory.ownership.changing_owner(except_of)

    def drain_cancelled(self, node: NodeId) -> None:
        """Release the replicas for a node whose drain was cancelled."""
        self._directory.ownership.release_replicas(node)

    # -- events of the transfer thread -----------------------------------------------------------

    def handle_transfer_events(self) -> None:
        """Handle the pending events of the transfer thread."""
        for event in self.bulk.events():
            match event:
                case transferring.Allocate(pull, object_id, nbytes):
                    self._allocate(pull, object_id, nbytes)
                case transferring.FreeExtent(offset):
                    self._store.freed(self._node, [offset])
                case transferring.Arrived(object_id, offset, nbytes, pinned):
                    self._store.registered(offset)
                    if pinned:
                        self._store.pin(offset)
                    self._allocation_errors.pop(object_id, None)
                    self._sources.pop(object_id, None)
                    self._directory.pulled(object_id, offset, nbytes)
                case transferring.Failed(object_id, reason):
                    self._pull_failed(object_id, reason)
                case transferring.Locate(object_id):
                    if self._is_expected(object_id):
                        self._expected.add(object_id)
                    else:
                        self._directory.serve(object_id)
                case transferring.SendOnLink(peer, header, chunk):
                    self._send_on_link(peer, header, chunk)
                case transferring.Unpin(_object_id, offset):
                    self._store.unpin(offset)

    def _send_on_link(self, peer: bytes, header: bytes, chunk: memoryview | None) -> None:
        node = node_of(peer)
        if self.peers.get(node) == peer:
            payloads = () if chunk is None else (chunk,)
            self._members.send(node, peer_messages.Transfer(header), payloads=payloads)

    def on_transfer(
        self, node: NodeId, message: peer_messages.Transfer, chunk: Payload | None = None
    ) -> None:
        self.bulk.received_on_link(self.peers[node], message.header, chunk)

    def closed_ports(self) -> dict[NodeId, str]:
        """Return a sentence about each linked node whose bulk port this node cannot reach."""
        unreachable = self.bulk.unreachable
        return {
            node: f"{self._describe(self._node)} cannot connect to the transfer port of"
            f" {self._describe(node)} at {unreachable[peer].removeprefix('tcp://')}, so objects"
            " take the slower peer link: open that port, or set --bulk-port or --bulk-advertise"
            for node, peer in self.peers.items()
            if peer in unreachable and self._members.links.is_connected(self._members[node].link)
        }

    def lane_problems(self) -> Iterator[str]:
        """Yield a sentence for each reason why objects move without their lanes."""
        if shortage := self.bulk.lane_shortage:
            yield f"{self._describe(self._node)} opens no lanes, because {shortage}"
        problems, unreachable = self.bulk.lane_problems, self.bulk.unreachable
        for node, peer in self.peers.items():
            if peer not in problems or peer in unreachable:
                continue
            port = self._members[node].details.bulk
            advice = f"check the network to {port.address.removeprefix('tcp://')}"
            if port.plain_port and self.bulk_port.plain_port:
                advice = f"check the firewalls before its plain port {port.plain_port}"
            yield (
                f"the lanes from {self._describe(self._node)} to {self._describe(node)}"
                f" {problems[peer]}, so objects take the slower main connection: {advice}"
            )

    def _describe(self, node: NodeId) -> str:
        member = self._members.get(node)
        host = member.details.hostname if member is not None else ""
        host = os.uname().nodename if node == self._node else host
        return f"node {node.hex()} ({host})" if host else f"node {node.hex()}"

    def _is_source(self, node: NodeId) -> bool:
        """Return whether this node accepts values from another node."""
        member = self._members.get(node)
        return node in self.peers and member is not None and member.role is not Role.GATEWAY

    def _is_expected(self, object_id: ObjectId) -> bool:
        """Return whether this node is a named source that still awaits LOCATE_REPLY or ACCEPT."""
        entry = self._directory.entries.get(object_id)
        if entry is None or not self._directory.is_foreign(object_id):
            return False
        return entry.is_contested or (entry.locating is not None and entry.outcome is None)

    def _allocate(self, pull: int, object_id: ObjectId, nbytes: int) -> None:
        def done(extent: Extent | None, error: Exception | None) -> None:
            if extent is not None:
                self.bulk.allocated(pull, extent.offset, fresh=extent.fresh)
            elif error is not None:
                self._allocation_errors[object_id] = error
                self.bulk.refused(pull, str(error))

        self._store.allocate(self._node, nbytes, self._loop.now, done)

    def _pull_failed(self, object_id: ObjectId, reason: str) -> None:
        error = self._allocation_errors.pop(object_id, None)
        sources = self._sources.pop(object_id, ())
        store_full = error is not None
        if error is None:
            names = ", ".join(map(self._describe, sources)) or "any other node"
            error = errors.ObjectLostError(
                f"object {object_id.hex()} could not be fetched by {self._describe(self._node)}"
                f" from {names}: {reason}"
            )
        self._directory.pull_failed(object_id, error_outcome(error), store_full=store_full)

    # -- statistics and shutdown -----------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        pulls = {f"pulls_{each.name.lower()}": self._pulls[each] for each in PULLED}
        moved = self.bulk.statistics()
        for name, nbytes in self.inline.counts.items():
            moved[name] += nbytes
        inline = {"values_along_bytes": self.inline.counts["received_bytes"]}
        return {**moved, **self.barrier.statistics(), **pulls, **inline}

    def close(self) -> None:
        """Stop the transfer thread. The segment may be unmapped only afterwards."""
        self.bulk.close()
