"""This node's session with the GCS process of its cluster.

What    GcsConnection drives the session from the node's loop, feeds what the GCS says of nodes to
        the membership, and gives the node the cluster's tables. Its frames go by the link to the
        head, the node beside which the GCS leads; in the head itself, straight to the GCS process.
        Where the link ends, or another one leads, that is dialled at once: the session lives on.
Never   waits for the GCS; decides who is a member (brokers/peers/membership.py); does what follows
        from that (brokers/cluster.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.roles import Role

from ..gcs.commands import Command
from ..gcs.records import NodeRecord
from ..gcs.wire import is_soft
from ..peers.acl_sync import RosterSharing
from ..peers.members import Members
from ..peers.membership import Membership, NodeRow
from ..processes.loop import Loop
from ..storage.store import Change
from .frames import PIECE_BYTES, Assembly, pieces
from .leader_tracker import Whereabouts
from .session import Done, GcsSession
from .successor import Succession
from .tables import GcsTables
from .watches import RangeUpdate

_TICK_S = 0.1
_PIECE_S = 0.005
"""Between two looks at a link that had no room for more of a large frame."""
_DIAL_S = 1.5
"""A head that has not greeted us for so long is dialled anew, and other voters in turn with it: TCP
and libzmq wait ever longer between their own attempts, and the lease does not."""


class GcsConnection:
    """The session, and who is fed by it.

    Args:
        node: this one.
        members: the other nodes.
        membership: who is to be one of them.
        loop: of this node.
        roster: which key each was seen with.
        whereabouts: where the GCS is.
        new_id: returns 16 random bytes.
        send: GcsRelay.send() where a GCS process is beside this node, else None.
        new_tables: makes the cluster's tables of a session.
        ask_to_join: calls GcsSession.join() for this node.
        on_joined: called with the incarnation that this node has in the GCS's table.
        keeper: returns the node that keeps this one's lineage, b"" for none.
        on_successor: called with the node that the GCS is to name when this one is dead.
        perform: does what the membership commands.
        dial: reaches whoever listens at an address.
        stop_dialling: gives that up.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        roster: RosterSharing,
        whereabouts: Whereabouts,
        new_id: Callable[[], bytes],
        send: Callable[[bytes], bool] | None,
        new_tables: Callable[[GcsSession], GcsTables],
        ask_to_join: Callable[[GcsSession, Done], None],
        on_joined: Callable[[int], None],
        keeper: Callable[[], NodeId],
        on_successor: Callable[[NodeId], None],
        perform: Callable[[], None],
        dial: Callable[[str], None],
        stop_dialling: Callable[[str], None],
    ) -> None:
        self.whereabouts = whereabouts
        self.head: NodeId = b""
        """The node beside which the GCS leads, or did last; b"": we have not met it."""
        self.is_joined = False
        self._node = node
        self._members = members
        self._membership = membership
        self._loop = loop
        self._roster = roster
        self._ask_to_join = ask_to_join
        self._on_joined = on_joined
        self._perform = perform
        self._dial = dial
        self._stop_dialling = stop_dialling
        self._send_beside = send
        self._incoming = Assembly()
        self._large: deque[tuple[int, bytes]] = deque()
        """What is left of a frame that is larger than what one message carries."""
        self._large_bytes = 0
        self._large_link = b""
        self._tick_at = loop.now
        self._dial_at = loop.now
        self._awaited = ""
        """Address of whom we have waited for since the last look."""
        self.session = GcsSession(
            send=self._call,
            new_id=new_id,
            now=loop.now,
            client=f"node {node.hex()}",
            on_lost=self._lost,
        )
        self.succession = Succession(node, self.session.ask, keeper=keeper, changed=on_successor)
        self.tables = new_tables(self.session)
        self.session.watch("nodes", b"", self._nodes_changed)
        self._look_for_head()
        self._join()

    # -- the way to the GCS ----------------------------------------------------------------------

    def _call(self, frame: bytes) -> bool:
        """Send a frame to the head; False where it was not greeted, or its link is full."""
        members, leader = self._members, self.whereabouts.leader
        if self._send_beside is not None and leader in ("", self.whereabouts.own):
            return self._send_beside(frame)
        member = members.get(self.head)
        # Before it has answered, too: the greeting goes before this on the same stream.
        link = leader.encode() if member is None else member.link
        if member is None and link not in members.joining:
            return False
        # While a large frame leaves its link is always full: a beat goes between two pieces.
        if not is_soft(frame) if self._large else members.is_clogged(link):
            return False
        if len(frame) > PIECE_BYTES:
            self._large.extend(pieces(frame))
            self._large_bytes, self._large_link = len(frame), link
            self._send_large()
            return True
        kind, nbytes = peer_messages.GCS_CALL, len(frame)
        return members.send_by(link, kind, 0, nbytes, payloads=(frame,))

    def process_started(self, send: Callable[[bytes], bool]) -> None:
        """There is a GCS process beside this node by now; `send` is as __init__() takes it."""
        self._send_beside = send

    def _send_large(self) -> None:
        """Send on, as the link has room: beats and what else it carries go in between."""
        members, link = self._members, self._large_link
        while self._large and not members.is_clogged(link):
            offset, piece = self._large.popleft()
            message = (peer_messages.GCS_CALL, offset, self._large_bytes)
            if not members.send_by(link, *message, payloads=(piece,)):
                self._large.clear()  # The session will repeat it.

    def take(self, head: NodeId, offset: int, nbytes: int, piece: bytes) -> None:
        """GCS_ANSWER: a piece of what the GCS says, by a node beside which it leads or has led.

        Raises:
            RemoteProtocolError: it is none, or what it completes is malformed.
        """
        if self.head not in (b"", head):
            return  # Another one leads since, and was asked again.
        if len(piece) < nbytes:
            self.session.hears(self._loop.now)
        frame = self._incoming.take(offset, nbytes, piece)
        if frame is not None:
            self.received(frame)

    def received(self, frame: bytes) -> None:
        """Take what the GCS says; malformed, it is noted and ignored."""
        try:
            self.session.received(frame, self._loop.now)
        except errors.RemoteProtocolError as error:
            print(f"the GCS has sent a malformed message: {error}", flush=True)
        self._perform()

    def moved(self) -> None:
        """Another node is the head, or nobody is known to be: ask there what was not answered."""
        self._incoming = Assembly()
        self._large.clear()
        self._look_for_head()
        self._dial_at = self._loop.now
        self._reach_head(self._loop.now)
        self.session.rerouted()

    def met(self, node: NodeId, address: str) -> None:
        """A node has greeted us: it may be a head that we had no link to, or its next life."""
        if address == self.whereabouts.leader:
            self.head = node

    def _look_for_head(self) -> None:
        """Find out which node it is that others have named by its address."""
        leader = self.whereabouts.leader
        if self.whereabouts.is_here:
            self.head = self._node
            return
        linked = [each.node for each in self._members.values() if each.address == leader]
        known = [row.node for row in self._membership.living.values() if row.address == leader]
        self.head = next(iter((*linked, *known)), b"")

    def _reach_head(self, now: float) -> None:
        """See to it that there is a link to the head, or to a voter who knows of another one."""
        if self.head and (self.head == self._node or self.head in self._members):
            self._dial_at = now
        elif now >= self._dial_at:
            self._dial_at = now + _DIAL_S
            address = self.whereabouts.next_to_ask(
                {each.address for each in self._members.values()}
            )
            is_on_its_way = address.encode() in self._members.joining
            if is_on_its_way and address != self._awaited:
                self._awaited = address  # To dial a second time would end the first connection.
            elif address:
                self._awaited = address
                self._stop_dialling(address)
                self._dial(address)
                self.session.rerouted()  # It goes behind the greeting.

    # -- joining ---------------------------------------------------------------------------------

    def _join(self) -> None:
        self._ask_to_join(self.session, self._joined)

    def _joined(self, incarnation: Any, error: Exception | None) -> None:
        if error is None:
            self.is_joined = True
            self._membership.joined(incarnation)
            self._follow_lease()  # Until now it had no end, and the first actor is about to start.
            self._on_joined(incarnation)
            self.succession.joined(incarnation)
            self.tables.joined(self._loop.now)
        elif not isinstance(error, (errors.GcsFencedError, errors.GcsSessionLostError)):
            print(f"the GCS does not take this node in: {error}", flush=True)

    def _lost(self, error: errors.GcsError) -> None:
        if isinstance(error, errors.GcsFencedError):
            self._membership.fenced(str(error))
            return
        self._membership.session_lost(self._loop.now)
        if self._membership.is_over:
            return
        print(f"the session with the GCS has ended: {error}; joining again", flush=True)
        self._join()

    # -- the table of nodes ----------------------------------------------------------------------

    def _nodes_changed(self, update: RangeUpdate) -> None:
        membership, now = self._membership, self._loop.now
        if update.reset:
            rows = [self._row(change) for change in update.changes]
            membership.table_read([row for row in rows if row is not None], now)
            return
        for change in update.changes:
            row = self._row(change)
            if row is None:
                membership.table_forgot(change.key)
            else:
                membership.table_changed(row, now)

    def _row(self, change: Change) -> NodeRow | None:
        if change.value is None:
            return None
        record = NodeRecord.unpack(change.value)
        address = record.addresses.get("links", "")
        self._roster.shows(address, record.addresses.get("key", "").encode())
        alive = record.state == "alive"
        successor = b"" if alive else record.successor
        role = Role(record.role)
        if alive and record.node_id == self._node:
            self.session.lease_s = record.lease_s
        return NodeRow(
            record.node_id,
            record.incarnation,
            address,
            alive,
            role,
            successor,
            record.lease_s,
            record.grace_s,
        )

    # -- the node's loop -------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called, whatever is readable."""
        due_s = max(0.0, self._tick_at - self._loop.now)
        return min(due_s, _PIECE_S) if self._large else due_s

    def serve(self) -> None:
        """Do what is due."""
        now = self._loop.now
        if self._large:
            self._send_large()
        if now >= self._tick_at:
            self._tick_at = now + _TICK_S
            self._reach_head(now)
            self.succession.look()
            self.session.tick(now)
            self._follow_lease()
            self.tables.tick(now)
        self._perform()

    def _follow_lease(self) -> None:
        is_sole_voter = self.whereabouts.voters == [self.whereabouts.own]
        expires_at = self.session.lease_expires_at
        self._membership.tick(self._loop.now, expires_at, is_sole_voter=is_sole_voter)

    def flush(self) -> None:
        """Send what was asked in this wake."""
        self.session.flush()

    def close(self) -> None:
        """Tell the GCS that this node ends in order."""
        if self.is_joined and not self._membership.is_over:
            leave = Command("LEAVE", (self._node, self.session.incarnation))
            self.session.ask(leave, lambda _result, _error: None)
            self.session.flush()
