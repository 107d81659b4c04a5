"""The I/O layer between the object directory, other nodes and the transfer thread.

RemoteObjects turns the directory's commands into peer messages and pulls, and passes the transfer
thread's events to the directory and the store. It also applies the borrow barrier to the node's
outgoing messages (borrow_barrier.py).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from zray import errors
from zray.net.peer_router import Payload
from zray.protocol import messages, peer_messages
from zray.protocol.ids import NodeId, ObjectId, node_of
from zray.protocol.purposes import PULLED, Purpose
from zray.protocol.roles import Role

from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from ..processes.outcomes import error_outcome
from ..transfer import commands as transferring
from ..transfer.io_thread import Bulk
from . import types
from .allocator import Extent
from .borrow_barrier import HoldFence
from .deferred_pulls import UnreachedPulls
from .directory import ObjectDirectory
from .inline_transfer import ValuesAlong
from .ownership_transfer import Takeovers
from .store import Store

_GONE_STEP = 500
"""The number of lost nodes between two scans of all entries that prune the set of lost nodes."""

_BURY_S = 0.25
"""The time that a dead node's references still count. It may have passed references to other nodes,
whose ADD_REF messages are in flight."""
_ROWS_MAX = 500
"""The maximum number of objects in one EVACUATE."""
_EARLY_S = 10.0
"""The time that messages wait for a node that other nodes know but that is not connected yet."""

Message = tuple[bytes, tuple[Payload, ...]]


@dataclass(slots=True)
class _Early:
    """The messages for a node that is not connected yet."""

    since: float
    messages: deque[Message] = field(default_factory=deque)


class ObjectsElsewhere:
    """The cluster-facing side of a node's object directory.

    Args:
        perform: performs the directory's pending commands.
        bulk: the transfer thread.
        address: the address at which other nodes reach this node's bulk port.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        directory: ObjectDirectory,
        store: Store,
        perform: Callable[[], None],
        bulk: Bulk,
        address: str,
        role: Role,
    ) -> None:
        self._node = node
        self._members = members
        self._membership = membership
        self._loop = loop
        self._directory = directory
        self._store = store
        self._perform = perform
        self.bulk = bulk
        self.address = address
        self.takeovers = Takeovers(
            members, membership, loop=loop, directory=directory, perform=perform, role=role
        )
        self.copies = directory.copies
        self.fence = HoldFence()
        self.peers: dict[NodeId, bytes] = {}
        """The name of each node on the bulk port."""
        self._early: dict[NodeId, _Early] = {}
        self._gone_len_max = _GONE_STEP
        self._dying: dict[NodeId, float] = {}
        """The lost nodes whose references still count, with the time of the loss."""
        self._uncounted: Counter[NodeId] = Counter()
        """The number of ADD_REF messages from each node that await an acknowledgement."""
        self._pulls: Counter[Purpose] = Counter()
        """The number of pulls by purpose."""
        self._unreached = UnreachedPulls()
        self.along = ValuesAlong(node, members, directory=directory, store=store)
        self._no_room: dict[ObjectId, Exception] = {}
        self._expected: set[ObjectId] = set()
        """The objects that the transfer thread was asked to serve before their pull had started."""
        directory.home_died_outcome = error_outcome(
            errors.OwnerDiedError("the node of the process that owns this object is gone")
        )
        directory.copies_died_outcome = error_outcome(
            errors.ObjectLostError("every node that had this object is gone")
        )

    @property
    def greeting(self) -> list[Any]:
        """Return the description of the bulk port for LINK_HELLO."""
        return [self.address, self.bulk.own]

    # -- membership ------------------------------------------------------------------------------

    def node_joined(
        self, node: NodeId, bulk_info: list[Any], key: bytes, role: Role = Role.NODE
    ) -> None:
        """Connect to a new member, which has authenticated with the public key ``key``.

        A gateway is never a source of objects, because its bytes could be a malicious pickle.
        """
        address, peer = bulk_info
        self.peers[node] = peer
        self.bulk.connect(peer, address, key, is_source=role is not Role.GATEWAY)
        if self._dying.pop(node, None) is not None:
            self._directory.process_died(node)
        self._directory.node_joined(node)
        self.takeovers.node_joined(node)
        for pull in self._unreached.joined(node):
            self._ask_sources(pull)
        early = self._early.pop(node, None)
        if early is not None:
            for header, payloads in early.messages:
                self._members.deliver(node, header, payloads)

    def node_lost(self, node: NodeId) -> None:
        peer = self.peers.pop(node, None)
        if peer is not None:
            self.bulk.disconnect(peer)
        self._early.pop(node, None)
        self._uncounted.pop(node, None)
        self.takeovers.node_lost(node)
        self._directory.node_lost(node)
        # Discard the commands for the node now, so that they cannot reach it after it reconnects.
        self._perform()
        for pull in self.along.node_lost(node):
            self._ask_sources(pull)
        self._dying[node] = self._loop.now
        self.fence.node_lost(node)
        self._send_ready()

    def _forget_gone(self) -> None:
        """Forget lost nodes that neither the GCS nor an entry names. Remote drivers add many."""
        directory, membership = self._directory, self._membership
        named = {*membership.living, *membership.ended, *membership.successors, *self._dying}
        named.update(map(node_of, directory.entries))
        directory.gone &= named
        self._gone_len_max = len(directory.gone) + _GONE_STEP

    def sweep(self) -> None:
        """Apply timeouts. The node calls this a few times a second."""
        now = self._loop.now
        self.bulk.sweep()
        self.takeovers.look()
        self.copies.sweep()
        if len(self._directory.gone) >= self._gone_len_max:
            self._forget_gone()
        for node in [node for node, since in self._dying.items() if now - since >= _BURY_S]:
            if not self.takeovers.holds(node):
                del self._dying[node]
                self._directory.process_died(node)
        for node in [node for node, early in self._early.items() if now - early.since >= _EARLY_S]:
            print(
                f"node {node.hex()} did not connect: the messages that waited for it are dropped",
                flush=True,
            )
            self.node_lost(node)
        for object_id in self._unreached.failed(now, self._is_coming):
            self._failed(object_id, "the nodes that have it can't be reached")
        for object_id in [each for each in self._expected if not self._is_expected(each)]:
            self._expected.discard(object_id)
            self._directory.serve(object_id)

    # -- sending ---------------------------------------------------------------------------------

    def may_go(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Return whether a message may be sent now. If not, the barrier sends it later."""
        if self._directory.commands:
            self._perform()  # This iteration's ADD_REF and STORED_AT messages go first.
        return self.fence.is_open or self.fence.admit(node, (header, payloads))

    def keep_early(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Buffer a message for a node that is not a member yet. Return False if it was lost."""
        if node in self._directory.gone:
            return False
        early = self._early.get(node)
        if early is None:
            early = self._early[node] = _Early(self._loop.now)
        early.messages.append((header, payloads))
        return True

    def _send_ready(self) -> None:
        for node, (header, payloads) in self.fence.ready():
            self._members.deliver(node, header, payloads)

    # -- peer messages ---------------------------------------------------------------------------

    def hold(self, peer: NodeId, object_ids: list[ObjectId]) -> None:
        """Handle ADD_REF from another node."""
        self._directory.hold(peer, object_ids)
        self._uncounted[peer] += 1

    def found(self, peer: NodeId, rows: list[list[Any]], *values: Payload) -> None:
        """Handle LOCATE_REPLY, which may carry the value of its first object."""
        if values and rows and self._may_send(peer):
            self.along.came(rows[0][0], values[0])
        for object_id, result, nbytes, sources in rows:
            self._directory.found(object_id, result, nbytes, sources)
        if values:
            self._perform()  # Performs the Pull command, which takes the value.
            self.along.let_go()

    def value(self, peer: NodeId, object_id: ObjectId, *values: Payload) -> None:
        """Handle VALUE: a request from the object's owner node, or the reply to this node's."""
        if self._directory.is_foreign(object_id):
            payloads = self.along.kept(peer, object_id)
            self._members.send(peer, peer_messages.VALUE, object_id, payloads=payloads)
            return
        pull = self.along.answered(peer, object_id)
        if pull is None:
            return
        if values:
            self.along.came(object_id, values[0])
        if not self.along.take(pull):
            self._ask_sources(pull)
        self.along.let_go()

    def counted(self, peer: NodeId, count: int) -> None:
        """Handle ADD_REF_ACK."""
        self.fence.counted(peer, count)
        self._send_ready()

    def after_wake(self) -> None:
        """Acknowledge the ADD_REF messages of this event loop iteration."""
        if self._uncounted:
            counted, self._uncounted = self._uncounted, Counter()
            for peer, count in counted.items():
                self._members.send(peer, peer_messages.HOLDS_COUNTED, count)

    # -- commands of the directory ---------------------------------------------------------------

    def perform(self, commands: Iterable[types.Command]) -> None:
        """Perform the directory's commands that involve other nodes.

        ADD_REF goes first, so that the barrier opens early, and REMOVE_REF goes last.
        """
        add_refs: dict[NodeId, list[ObjectId]] = {}
        rows: dict[int, dict[NodeId, list[Any]]] = {
            peer_messages.COPY_GONE: {},
            peer_messages.FOUND: {},
        }
        locates: dict[tuple[NodeId, int], list[ObjectId]] = {}
        stored: list[types.StoredHere] = []
        replication: list[tuple[NodeId, int, list[Any]]] = []
        releases: dict[NodeId, list[Any]] = {}
        for command in commands:
            match command:
                case types.HoldAt(object_id):
                    add_refs.setdefault(self._directory.homes.of(object_id), []).append(object_id)
                case types.ReleaseAt(node, object_id):
                    releases.setdefault(node, []).append([object_id, 1])
                case types.LocateAt(object_id, purpose):
                    locates.setdefault((self._directory.homes.of(object_id), purpose), []).append(
                        object_id
                    )
                case types.CopyGone(object_id):
                    dropped = rows[peer_messages.COPY_GONE]
                    dropped.setdefault(self._directory.homes.of(object_id), []).append(object_id)
                case types.Found(node, object_id, result, nbytes, sources):
                    replies = rows[peer_messages.FOUND].setdefault(node, [])
                    replies.append([object_id, result, nbytes, list(sources)])
                case types.StoredHere():
                    stored.append(command)
                case types.EntrustTo(node, row):
                    replication.append((node, peer_messages.ENTRUST, [[list(row)], False]))
                case types.TellEntrusted(node, object_id):
                    replication.append((node, peer_messages.ENTRUSTED, [[object_id]]))
                case _:
                    self._perform_bulk(command)
        for owner_node, object_ids in add_refs.items():
            if owner_node not in self._directory.gone:
                self.fence.held(owner_node)
                self._members.send(owner_node, messages.HOLD, object_ids, False)
        for notice in stored:
            owner_node = self._directory.homes.of(notice.object)
            self._members.send(
                owner_node, peer_messages.STORED_AT, notice.object, notice.nbytes, notice.holder
            )
        for node, kind, fields in replication:
            self._members.send(node, kind, *fields)
        for (owner_node, purpose), object_ids in locates.items():
            self._members.send(owner_node, peer_messages.LOCATE_FOREIGN, object_ids, purpose)
        for kind, by_node in rows.items():
            for node, each in by_node.items():
                is_reply = kind == peer_messages.FOUND
                values = self.along.to_send(node, each) if is_reply else ()
                self._members.send(node, kind, each, payloads=values)
        for node, deltas in releases.items():
            self._members.send(node, messages.RELEASE, deltas, [])

    def _perform_bulk(self, command: types.Command) -> None:
        match command:
            case types.Pull():
                self._pull(command)
            case types.CancelPull(object_id):
                if not (self._unreached.cancel(object_id) or self.along.cancel(object_id)):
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
        self._no_room.pop(object_id, None)
        self._pulls[purpose] += 1
        is_local, is_expected = self.along.take(command), object_id in self._expected
        self._expected.discard(object_id)
        if is_expected and is_local:
            self._directory.serve(object_id)
        elif is_expected:
            self.bulk.absent(object_id, "the node is still pulling it")
        sources = [node for node in command.sources if self._may_send(node)]
        if not is_local and not self.along.ask(command, sources):
            self._ask_sources(command)

    def _ask_sources(self, command: types.Pull) -> None:
        object_id, purpose = command.object, Purpose(command.purpose)
        known = [self.peers[node] for node in command.sources if self._may_send(node)]
        if not known and any(map(self._is_coming, command.sources)):
            self._unreached.wait(command, self._loop.now)
            return
        self.bulk.want(object_id, command.nbytes, known, purpose)

    def _is_coming(self, node: NodeId) -> bool:
        """Return whether a node is believed to be alive but is not connected yet."""
        if node in self.peers:
            return False
        is_new = node not in self._directory.gone
        return is_new or self._membership.is_on_its_way(node)

    @property
    def kept_for_others(self) -> int:
        """Return the number of primary copies that this node stores for connected nodes."""
        stored = self._directory.evacuation.kept_for(set(self._members))
        return sum(map(len, stored.values()))

    def move_out(self) -> None:
        """Move this draining node's objects away. A repeated call resends what is left."""
        self.takeovers.move_out()
        stored = self._directory.evacuation.kept_for(set(self._members))
        for owner_node, rows in stored.items():
            for low in range(0, len(rows), _ROWS_MAX):
                part = rows[low : low + _ROWS_MAX]
                self._members.send(owner_node, peer_messages.TAKE_OVER, [list(row) for row in part])

    @property
    def at_risk(self) -> int:
        """Return the number of owned objects that other nodes would lose with this node."""
        return self.takeovers.at_risk

    def stays(self, node: NodeId) -> None:
        """Release the replicas for a node whose drain was cancelled."""
        self._directory.homes.stays(node)

    # -- events of the transfer thread -----------------------------------------------------------

    def serve(self) -> None:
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
                    self._no_room.pop(object_id, None)
                    self._directory.pulled(object_id, offset, nbytes)
                case transferring.Failed(object_id, reason):
                    self._failed(object_id, reason)
                case transferring.Locate(object_id):
                    if self._is_expected(object_id):
                        self._expected.add(object_id)
                    else:
                        self._directory.serve(object_id)
                case transferring.Unpin(_object_id, offset):
                    self._store.unpin(offset)

    def _may_send(self, node: NodeId) -> bool:
        """Return whether this node accepts values from another node."""
        member = self._members.get(node)
        return node in self.peers and member is not None and member.role is not Role.GATEWAY

    def _is_expected(self, object_id: ObjectId) -> bool:
        """Return whether this node is a named source that still awaits its own LOCATE_REPLY."""
        entry = self._directory.entries.get(object_id)
        return entry is not None and entry.asked is not None and entry.outcome is None

    def _allocate(self, pull: int, object_id: ObjectId, nbytes: int) -> None:
        def done(extent: Extent | None, error: Exception | None) -> None:
            if extent is not None:
                self.bulk.allocated(pull, extent.offset, fresh=extent.fresh)
            elif error is not None:
                self._no_room[object_id] = error
                self.bulk.refused(pull, str(error))

        self._store.allocate(self._node, nbytes, self._loop.now, done)

    def _failed(self, object_id: ObjectId, reason: str) -> None:
        error = self._no_room.pop(object_id, None)
        store_full = error is not None
        if error is None:
            error = errors.ObjectLostError(
                f"object {object_id.hex()} could not be fetched: {reason}"
            )
        self._directory.pull_failed(object_id, error_outcome(error), no_room=store_full)

    # -- statistics and shutdown -----------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        pulls = {f"pulls_{each.name.lower()}": self._pulls[each] for each in PULLED}
        moved = self.bulk.statistics()
        for name, nbytes in self.along.counts.items():
            moved[name] += nbytes
        inline = {"values_along_bytes": self.along.counts["received_bytes"]}
        return {**moved, **self.fence.statistics(), **pulls, **inline}

    def close(self) -> None:
        """Stop the transfer thread. The segment may be unmapped only afterwards."""
        self.bulk.close()
