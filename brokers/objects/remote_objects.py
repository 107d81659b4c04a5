"""This node's objects among other nodes': what is pulled, what is served, who counts whom.

What    ObjectsElsewhere drives the bulk thread. It performs what the directory commands about other
        nodes, and hands the bulk thread's events to the directory and the store. What is said to
        another node passes its fence (borrow_barrier.py).
Never   decides who holds what or where a value is: brokers/objects/directory.py does.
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
"""Lost nodes between two passes over all entries to forget the old ones."""

_BURY_S = 0.25
"""What a dead node held stays for so long: holds of what it had passed on are under way."""
_ROWS_MAX = 500
"""Objects in one TAKE_OVER."""
_EARLY_S = 10.0
"""A node that others know of and we do not is waited for: links are made one by one."""

Message = tuple[bytes, tuple[Payload, ...]]


@dataclass(slots=True)
class _Early:
    """What is to be said to a node that is not there yet."""

    since: float
    messages: deque[Message] = field(default_factory=deque)


class ObjectsElsewhere:
    """The objects part of a cluster's member.

    Args:
        node: this one.
        members: the other nodes.
        membership: which of them are on their way here.
        loop: of this node.
        directory: of its objects.
        store: their memory.
        perform: does what the node's directory has commanded.
        bulk: moves the bytes of objects between the nodes.
        address: where others reach its port.
        role: of this node.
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
        """Names of other nodes among bulk peers."""
        self._early: dict[NodeId, _Early] = {}
        self._gone_len_max = _GONE_STEP
        self._dying: dict[NodeId, float] = {}
        """Lost nodes whose holds still count, and since when."""
        self._uncounted: Counter[NodeId] = Counter()
        """HOLDs that were counted and not acknowledged yet."""
        self._pulls: Counter[Purpose] = Counter()
        """How many objects were asked for, by why."""
        self._unreached = UnreachedPulls()
        self.along = ValuesAlong(node, members, directory=directory, store=store)
        self._no_room: dict[ObjectId, Exception] = {}
        self._expected: set[ObjectId] = set()
        """The bulk thread was asked for these before it heard that it is to pull them."""
        directory.home_died_outcome = error_outcome(
            errors.OwnerDiedError("the node of the process that owns this object is gone")
        )
        directory.copies_died_outcome = error_outcome(
            errors.ObjectLostError("every node that had this object is gone")
        )

    @property
    def greeting(self) -> list[Any]:
        """What LINK_HELLO says of the bulk port."""
        return [self.address, self.bulk.own]

    # -- who is there ----------------------------------------------------------------------------

    def node_joined(
        self, node: NodeId, greeting: list[Any], key: bytes, role: Role = Role.NODE
    ) -> None:
        """A node is a member now; ``key`` is the public key it has shown.

        What a gateway has is not pulled: bytes that it sends could be a pickle.
        """
        address, peer = greeting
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
        """A node is gone."""
        peer = self.peers.pop(node, None)
        if peer is not None:
            self.bulk.disconnect(peer)
        self._early.pop(node, None)
        self._uncounted.pop(node, None)
        self.takeovers.node_lost(node)
        self._directory.node_lost(node)
        # What was to be said to it is not to be said to its next life.
        self._perform()
        for pull in self.along.node_lost(node):
            self._ask_sources(pull)
        self._dying[node] = self._loop.now
        self.fence.node_lost(node)
        self._send_ready()

    def _forget_gone(self) -> None:
        """Forget lost nodes that neither the GCS nor an entry names; each remote driver is one."""
        directory, membership = self._directory, self._membership
        named = {*membership.living, *membership.ended, *membership.successors, *self._dying}
        named.update(map(node_of, directory.entries))
        directory.gone &= named
        self._gone_len_max = len(directory.gone) + _GONE_STEP

    def sweep(self) -> None:
        """A few times a second."""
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
            print(f"node {node.hex()} is not there: what waited for it is dropped", flush=True)
            self.node_lost(node)
        for identity in self._unreached.failed(now, self._is_coming):
            self._failed(identity, "the nodes that have it can't be reached")
        for identity in [each for each in self._expected if not self._is_expected(each)]:
            self._expected.discard(identity)
            self._directory.serve(identity)

    # -- sending ---------------------------------------------------------------------------------

    def may_go(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Return whether a message may be sent now; where not, it is sent when it may."""
        if self._directory.commands:
            self._perform()  # HOLDs and STORED_ATs of this very wake go first.
        return self.fence.is_open or self.fence.admit(node, (header, payloads))

    def keep_early(self, node: NodeId, header: bytes, payloads: tuple[Payload, ...]) -> bool:
        """Keep a message for a node that is not a member yet; False where it was one."""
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

    # -- counting --------------------------------------------------------------------------------

    def hold(self, peer: NodeId, identities: list[ObjectId]) -> None:
        """HOLD of another node."""
        self._directory.hold(peer, identities)
        self._uncounted[peer] += 1

    def found(self, peer: NodeId, rows: list[list[Any]], *values: Payload) -> None:
        """FOUND: where objects lie, and perhaps the value of the first."""
        if values and rows and self._may_send(peer):
            self.along.came(rows[0][0], values[0])
        for identity, found, nbytes, sources in rows:
            self._directory.found(identity, found, nbytes, sources)
        if values:
            self._perform()  # Who waits for the value has it pulled: take() is asked first.
            self.along.let_go()

    def value(self, peer: NodeId, identity: ObjectId, *values: Payload) -> None:
        """VALUE: the home of an object wants what is kept here, or has it from who keeps it."""
        if self._directory.is_foreign(identity):
            kept = self.along.kept(peer, identity)
            self._members.send(peer, peer_messages.VALUE, identity, payloads=kept)
            return
        pull = self.along.answered(peer, identity)
        if pull is None:
            return
        if values:
            self.along.came(identity, values[0])
        if not self.along.take(pull):
            self._ask_sources(pull)
        self.along.let_go()

    def counted(self, peer: NodeId, count: int) -> None:
        """HOLDS_COUNTED: the other node has counted so many HOLDs of ours."""
        self.fence.counted(peer, count)
        self._send_ready()

    def after_wake(self) -> None:
        """Acknowledge what was counted in this wake."""
        if self._uncounted:
            counted, self._uncounted = self._uncounted, Counter()
            for peer, count in counted.items():
                self._members.send(peer, peer_messages.HOLDS_COUNTED, count)

    # -- what the directory commands -------------------------------------------------------------

    def perform(self, commands: Iterable[types.Command]) -> None:
        """Perform commands of the directory that are about other nodes.

        HOLDs first: the sooner they are counted, the less waits for them; RELEASEs last.
        """
        holds: dict[NodeId, list[ObjectId]] = {}
        rows: dict[int, dict[NodeId, list[Any]]] = {
            peer_messages.COPY_GONE: {},
            peer_messages.FOUND: {},
        }
        asked: dict[tuple[NodeId, int], list[ObjectId]] = {}
        stored: list[types.StoredHere] = []
        entrusted: list[tuple[NodeId, int, list[Any]]] = []
        releases: dict[NodeId, list[Any]] = {}
        for command in commands:
            match command:
                case types.HoldAt(identity):
                    holds.setdefault(self._directory.homes.of(identity), []).append(identity)
                case types.ReleaseAt(node, identity):
                    releases.setdefault(node, []).append([identity, 1])
                case types.LocateAt(identity, purpose):
                    asked.setdefault((self._directory.homes.of(identity), purpose), []).append(
                        identity
                    )
                case types.CopyGone(identity):
                    gone = rows[peer_messages.COPY_GONE]
                    gone.setdefault(self._directory.homes.of(identity), []).append(identity)
                case types.Found(node, identity, found, nbytes, sources):
                    answers = rows[peer_messages.FOUND].setdefault(node, [])
                    answers.append([identity, found, nbytes, list(sources)])
                case types.StoredHere():
                    stored.append(command)
                case types.EntrustTo(node, row):
                    entrusted.append((node, peer_messages.ENTRUST, [[list(row)], False]))
                case types.TellEntrusted(node, identity):
                    entrusted.append((node, peer_messages.ENTRUSTED, [[identity]]))
                case _:
                    self._perform_bulk(command)
        for home, identities in holds.items():
            if home not in self._directory.gone:
                self.fence.held(home)
                self._members.send(home, messages.HOLD, identities, False)
        for made in stored:
            home = self._directory.homes.of(made.object)
            self._members.send(home, peer_messages.STORED_AT, made.object, made.nbytes, made.holder)
        for node, kind, fields in entrusted:
            self._members.send(node, kind, *fields)
        for (home, purpose), identities in asked.items():
            self._members.send(home, peer_messages.LOCATE_FOREIGN, identities, purpose)
        for kind, by_node in rows.items():
            for node, each in by_node.items():
                is_found = kind == peer_messages.FOUND
                values = self.along.to_send(node, each) if is_found else ()
                self._members.send(node, kind, each, payloads=values)
        for node, deltas in releases.items():
            self._members.send(node, messages.RELEASE, deltas, [])

    def _perform_bulk(self, command: types.Command) -> None:
        match command:
            case types.Pull():
                self._pull(command)
            case types.CancelPull(identity):
                if not (self._unreached.cancel(identity) or self.along.cancel(identity)):
                    self.bulk.cancel(identity)
            case types.Serve(identity, offset, nbytes):
                self._store.pin(offset)
                self.bulk.located(identity, offset, nbytes)
            case types.Absent(identity):
                self.bulk.absent(identity, "it is not there")
            case _:
                raise errors.InternalError(f"nobody performs {command}")

    def _pull(self, command: types.Pull) -> None:
        identity, purpose = command.object, Purpose(command.purpose)
        self._no_room.pop(identity, None)
        self._pulls[purpose] += 1
        is_here, is_expected = self.along.take(command), identity in self._expected
        self._expected.discard(identity)
        if is_expected and is_here:
            self._directory.serve(identity)
        elif is_expected:
            self.bulk.absent(identity, "it is on its way here")
        may_send = [node for node in command.sources if self._may_send(node)]
        if not is_here and not self.along.ask(command, may_send):
            self._ask_sources(command)

    def _ask_sources(self, command: types.Pull) -> None:
        identity, purpose = command.object, Purpose(command.purpose)
        known = [self.peers[node] for node in command.sources if self._may_send(node)]
        if not known and any(map(self._is_coming, command.sources)):
            self._unreached.wait(command, self._loop.now)
            return
        self.bulk.want(identity, command.nbytes, known, purpose)

    def _is_coming(self, node: NodeId) -> bool:
        """Whether a node lives as far as is known, and the link to it is to be made still."""
        if node in self.peers:
            return False
        is_new = node not in self._directory.gone
        return is_new or self._membership.is_on_its_way(node)

    @property
    def kept_for_others(self) -> int:
        """How many objects are kept here for processes of nodes that are there."""
        kept = self._directory.evacuation.kept_for(set(self._members))
        return sum(map(len, kept.values()))

    def move_out(self) -> None:
        """Have the homes of what is kept here take it over; again for what has not gone yet."""
        self.takeovers.move_out()
        kept = self._directory.evacuation.kept_for(set(self._members))
        for home, rows in kept.items():
            for low in range(0, len(rows), _ROWS_MAX):
                part = rows[low : low + _ROWS_MAX]
                self._members.send(home, peer_messages.TAKE_OVER, [list(row) for row in part])

    @property
    def at_risk(self) -> int:
        """How many objects of this node would be lost with it, though others refer to them."""
        return self.takeovers.at_risk

    def stays(self, node: NodeId) -> None:
        """A node that was about to leave stays: it keeps its objects itself."""
        self._directory.homes.stays(node)

    # -- what the bulk thread says ---------------------------------------------------------------

    def serve(self) -> None:
        """Take what the bulk thread has to say."""
        for event in self.bulk.events():
            match event:
                case transferring.Allocate(pull, identity, nbytes):
                    self._allocate(pull, identity, nbytes)
                case transferring.FreeExtent(offset):
                    self._store.freed(self._node, [offset])
                case transferring.Arrived(identity, offset, nbytes, pinned):
                    self._store.registered(offset)
                    if pinned:
                        self._store.pin(offset)
                    self._no_room.pop(identity, None)
                    self._directory.pulled(identity, offset, nbytes)
                case transferring.Failed(identity, reason):
                    self._failed(identity, reason)
                case transferring.Locate(identity):
                    if self._is_expected(identity):
                        self._expected.add(identity)
                    else:
                        self._directory.serve(identity)
                case transferring.Unpin(_identity, offset):
                    self._store.unpin(offset)

    def _may_send(self, node: NodeId) -> bool:
        """Whether a node is a source."""
        member = self._members.get(node)
        return node in self.peers and member is not None and member.role is not Role.GATEWAY

    def _is_expected(self, identity: ObjectId) -> bool:
        """Whether the home named us as a source, and its word to us is still under way."""
        entry = self._directory.entries.get(identity)
        return entry is not None and entry.asked is not None and entry.outcome is None

    def _allocate(self, pull: int, identity: ObjectId, nbytes: int) -> None:
        def done(extent: Extent | None, error: Exception | None) -> None:
            if extent is not None:
                self.bulk.allocated(pull, extent.offset, fresh=extent.fresh)
            elif error is not None:
                self._no_room[identity] = error
                self.bulk.refused(pull, str(error))

        self._store.allocate(self._node, nbytes, self._loop.now, done)

    def _failed(self, identity: ObjectId, reason: str) -> None:
        error = self._no_room.pop(identity, None)
        no_room = error is not None
        if error is None:
            error = errors.ObjectLostError(f"object {identity.hex()} cannot be had: {reason}")
        self._directory.pull_failed(identity, error_outcome(error), no_room=no_room)

    # -- for people, tests and the end -----------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return counts for status and tests."""
        pulls = {f"pulls_{each.name.lower()}": self._pulls[each] for each in PULLED}
        moved = self.bulk.statistics()
        for name, nbytes in self.along.counts.items():
            moved[name] += nbytes
        along = {"values_along_bytes": self.along.counts["received_bytes"]}
        return {**moved, **self.fence.statistics(), **pulls, **along}

    def close(self) -> None:
        """Stop the bulk thread: the segment may be unmapped after it."""
        self.bulk.close()
