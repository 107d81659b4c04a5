"""Drives this node's GCS session from the node's event loop, and routes it to the leader.

The head is the node whose GCS process is the leader. Frames travel over the peer link to the head,
or, on the head itself, directly to the GCS process. The session is not bound to a link: if the link
closes or the leader changes, the node dials the head at once and retransmits.

Updates of the GCS's node table go to brokers/peers/membership.py, which decides on the members.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zray import errors
from zray.net.peer_router import Payload, Sender
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.link_packets import Lane
from zray.protocol.roles import Role

from ..gcs import commands as gcs_commands
from ..gcs.fencing_time import fencing_s
from ..gcs.records import NodeRecord
from ..gcs.wire import is_soft
from ..peers.acl_sync import KeyListSharing
from ..peers.members import LocalNode
from ..peers.membership import NodeRow
from ..storage.store import Change
from .frames import FRAGMENT_BYTES, Reassembler, split_frame
from .leader_tracker import LeaderTracker
from .session import Done, GcsSession
from .watches import RangeUpdate

_log = logging.getLogger(__name__)


_TICK_S = 0.1
_FRAGMENT_POLL_S = 0.005
"""The polling interval while a large frame waits for a full link."""
_REDIAL_S = 1.5
"""If the head has not completed the handshake within this time, the node dials again, trying the
other voters in turn. The backoff of TCP and libzmq could otherwise outlast the lease."""


@dataclass(eq=False)
class GcsConnection:
    """The session with the GCS, its route, and its view of the node table."""

    _local: LocalNode
    _key_list_sharing: KeyListSharing
    leader_tracker: LeaderTracker
    random_bytes: Callable[[int], bytes]
    redial: Callable[[str], None]
    """Closes any pending link to an address, and dials it."""
    request_join: Callable[[Done], None]
    """Sends JOIN, and calls back with the incarnation or an error."""
    on_joined: Callable[[int], None]
    """Gets the incarnation after each join."""
    perform_membership: Callable[[], None]
    on_tick: Callable[[], None]
    """May queue requests, which the periodic work then sends."""

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        self._members = self._local.members
        self._membership = self._local.membership
        self.send_local: Callable[[bytes], bool] | None = None
        """Sends a frame to this node's own GCS process. GcsService sets it when one starts."""
        self.head: NodeId = b""
        """The node of the current or last known leader, or b"" if this node has not met it."""
        self.is_located = False
        """Whether any node or the local GCS process has reported where the GCS is."""
        self.is_joined = False
        self._incoming = Reassembler()
        self._fragments: deque[tuple[int, bytes]] = deque()
        """The unsent fragments of a frame that is too large for one message."""
        self._large_bytes = 0
        self._large_link = b""
        self._tick_at = self._loop.now
        self._dial_at = self._loop.now
        self._awaited_address = ""
        """The address that this node was waiting for at the last attempt."""
        self.session = GcsSession(
            send=self._send_frame,
            new_id=lambda: self.random_bytes(16),
            now=self._loop.now,
            client=f"node {self._local.node_id.hex()}",
            on_lost=self._on_session_lost,
        )
        self.session.watch("nodes", b"", self._on_nodes_changed)
        self.session.hold_until_joined()
        self._members.on_any_peer(peer_messages.GcsReply, self.on_fragment)

    @property
    def has_local_leader(self) -> bool:
        """Whether this node has joined its cluster and runs the GCS leader."""
        return self.is_joined and self.leader_tracker.is_leader_local

    def on_located(self) -> None:
        """Join the cluster, after the first report of where its GCS is."""
        self.is_located = True
        self._resolve_head()
        self._join()
        self.session.on_rerouted()

    # -- the route to the GCS --------------------------------------------------------------------

    def _send_frame(self, frame: bytes) -> bool:
        """Send a frame to the leader. Return False if there is no link, or the link is full."""
        members, leader = self._members, self.leader_tracker.leader
        if self.send_local is not None and leader in ("", self.leader_tracker.own):
            return self.send_local(frame)
        member = members.get(self.head)
        # The head need not have answered yet: the handshake precedes this frame on the stream.
        link = leader.encode() if member is None else member.link
        if member is None and link not in members.joining:
            return False
        lane = Lane.LEASE if is_soft(frame) else Lane.GCS
        if members.is_congested(link, lane) or (self._fragments and lane is Lane.GCS):
            return False
        if len(frame) > FRAGMENT_BYTES:
            self._fragments.extend(split_frame(frame))
            self._large_bytes, self._large_link = len(frame), link
            self._send_fragments()
            return True
        return members.send_on_link(
            link, lane, peer_messages.GcsRequest(0, len(frame)), payloads=(frame,)
        )

    def _send_fragments(self) -> None:
        """Send fragments while the link has room, so other messages can go between them."""
        members, link = self._members, self._large_link
        while self._fragments and not members.is_congested(link, Lane.GCS):
            offset, fragment = self._fragments.popleft()
            message = peer_messages.GcsRequest(offset, self._large_bytes)
            if not members.send_on_link(link, Lane.GCS, message, payloads=(fragment,)):
                self._fragments.clear()  # The session will retransmit the frame.

    def on_fragment(
        self, sender: Sender, message: peer_messages.GcsReply, fragment: Payload
    ) -> None:
        """Handle GCS_REPLY: one fragment of a frame from the GCS.

        Raises:
            RemoteProtocolError: the fragment is malformed.
        """
        if not self.is_located:
            raise errors.RemoteProtocolError("GCS_REPLY to a node that knows of no GCS")
        if self.head not in (b"", sender.peer):
            return  # The leader has changed, and the requests were sent to the new one.
        if len(fragment) < message.nbytes:
            self.session.on_progress(self._loop.now)
        frame = self._incoming.add(message.offset, message.nbytes, bytes(fragment))
        if frame is not None:
            self.on_frame(frame)

    def on_frame(self, frame: bytes) -> None:
        """Handle a frame from the GCS. A malformed one is logged and ignored."""
        try:
            self.session.on_frame(frame, self._loop.now)
        except errors.RemoteProtocolError as error:
            _log.warning(f"the GCS has sent a malformed message: {error}")
        self.perform_membership()

    def on_leader_changed(self) -> None:
        """Retransmit the unanswered requests after the leader has changed or become unknown."""
        self._incoming = Reassembler()
        self._fragments.clear()
        self._resolve_head()
        # A dial may have just begun. Its peer would take a restart for the loss of this node.
        self._dial_at, self._awaited_address = self._loop.now, ""
        self._connect_to_head(self._loop.now)
        self.session.on_rerouted()

    def on_peer_connected(self, node: NodeId, address: str) -> None:
        """Record a node that has completed the handshake, if it has the leader's address."""
        if address == self.leader_tracker.leader:
            self.head = node

    def _resolve_head(self) -> None:
        """Resolve the leader's address to a node id."""
        leader = self.leader_tracker.leader
        if self.leader_tracker.is_leader_local:
            self.head = self._local.node_id
            return
        linked = [each.node for each in self._members.values() if each.address == leader]
        known = [row.node for row in self._membership.living.values() if row.address == leader]
        self.head = next(iter((*linked, *known)), b"")

    def _connect_to_head(self, now: float) -> None:
        """Make sure that there is a link to the head, or to a voter that knows the new leader."""
        if self.head and (self.head == self._local.node_id or self.head in self._members):
            self._dial_at = now
        elif now >= self._dial_at:
            self._dial_at = now + _REDIAL_S
            address = self.leader_tracker.next_to_dial(
                {each.address for each in self._members.values()}
            )
            is_connecting = address.encode() in self._members.joining
            if is_connecting and address != self._awaited_address:
                # Dialling again would close the pending connection.
                self._awaited_address = address
            elif address:
                self._awaited_address = address
                self.redial(address)
                self.session.on_rerouted()  # The retransmissions follow the handshake.

    # -- joining ---------------------------------------------------------------------------------

    def _join(self) -> None:
        self.request_join(self._on_join_reply)

    def _on_join_reply(self, incarnation: Any, error: Exception | None) -> None:
        if error is None:
            self.is_joined = True
            self._membership.joined(incarnation)
            # The lease had no expiry so far, and the first actor may start now.
            self._update_lease()
            self.on_joined(incarnation)
        elif not isinstance(error, (errors.GcsFencedError, errors.GcsSessionLostError)):
            _log.warning(f"the GCS does not take this node in: {error}")

    def _on_session_lost(self, error: errors.GcsError) -> None:
        if isinstance(error, errors.GcsFencedError):
            self._membership.fenced(str(error))
            return
        self._membership.session_lost(self._loop.now)
        if self._membership.must_end:
            return
        _log.warning(f"the session with the GCS has ended: {error}; joining again")
        self._join()

    # -- the node table --------------------------------------------------------------------------

    def _on_nodes_changed(self, update: RangeUpdate) -> None:
        membership, now = self._membership, self._loop.now
        if update.reset:
            rows = [self._row(change) for change in update.changes]
            membership.table_read([row for row in rows if row is not None], now)
            return
        for change in update.changes:
            row = self._row(change)
            if row is None:
                membership.row_pruned(change.key)
            else:
                membership.table_changed(row, now)

    def _row(self, change: Change) -> NodeRow | None:
        if change.value is None:
            return None
        record = NodeRecord.unpack(change.value)
        address = record.addresses.get("links", "")
        self._key_list_sharing.record_key(address, record.addresses.get("key", "").encode())
        alive = record.state == "alive"
        successor = b"" if alive else record.successor
        role = Role(record.role)
        if alive and record.node_id == self._local.node_id:
            self.session.lease_s = fencing_s(record.lease_s)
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
        """The seconds until serve() must be called, even if no descriptor is readable."""
        due_s = max(0.0, self._tick_at - self._loop.now)
        return min(due_s, _FRAGMENT_POLL_S) if self._fragments else due_s

    def serve(self) -> None:
        """Send pending fragments and run the periodic work."""
        now = self._loop.now
        if self._fragments:
            self._send_fragments()
        if now >= self._tick_at:
            self._connect_to_head(now)
            self.on_tick()
            self.session.tick(now)
            self._tick_at = min(now + _TICK_S, self.session.next_heartbeat_at)
            self._update_lease()
        self.perform_membership()

    def _update_lease(self) -> None:
        is_sole_voter = self.leader_tracker.voters == [self.leader_tracker.own]
        expires_at = self.session.lease_expires_at
        self._membership.tick(self._loop.now, expires_at, is_sole_voter=is_sole_voter)

    def flush(self) -> None:
        """Send the requests of this event loop iteration."""
        self.session.flush()

    def close(self) -> None:
        """Tell the GCS that this node is shutting down cleanly."""
        if self.is_joined and not self._membership.must_end:
            leave = gcs_commands.Leave(self._local.node_id, self.session.incarnation)
            self.session.request(leave, lambda _result, _error: None)
            self.session.flush()
