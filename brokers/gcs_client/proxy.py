"""Proxies the sessions of other nodes to the GCS process that runs on this node.

The proxy forwards each GCS_REQUEST with the id and the role that the link has authenticated, and
returns the replies as GCS_REPLY. It does not parse frames, and buffers none for a GCS process that
is down, because sessions retransmit. If the leader runs on another node, it redirects the caller
there.

It also reports on each peer's link (see brokers/gcs/proxied_clients.py): flow control
acknowledgements, a closed link, which is not a death, and a refused port, which is one.

A guest is a node that completed the handshake but is not a member, usually because it was declared
dead. It may still reach the GCS, which tells it that it is fenced.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol import knobs, peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import NodeId
from zray.protocol.link_packets import Lane
from zray.protocol.packing import unpack_plain
from zray.protocol.roles import Role, may_claim

from ..gcs.proxied_clients import (
    AUTHORITY,
    WINDOW_BYTES,
    WINDOW_FRAMES,
    FlowAck,
    Notification,
    Unlinked,
    WatchLeader,
)
from ..gcs.wire import is_renewal, is_soft
from ..processes.loop import SWEEP_S
from .frames import Reassembler, split_frame
from .raft_transport import RaftTransport

if TYPE_CHECKING:
    from zray.net.gcs_stream import GcsPeer
    from zray.net.peer_dealers import PeerDealers
    from zray.net.peer_router import Sender
    from zray.net.tcp_probe import Prober

    from ..peers.acl_sync import KeyListSharing
    from ..peers.members import LocalNode
    from .connection import GcsConnection
    from .process import GcsProcess

_BATCH_FRAMES = knobs.waits(1000, tiny=2)
"""The frames that one iteration reads from the GCS process. The next one reads the rest."""
_UNANSWERED_BYTES_MAX = knobs.rebuilds(64 << 20, tiny=64 << 10)
"""The bytes that may be sent to a silent GCS process. Further frames are dropped and later
retransmitted."""
_FULL_LINK_POLL_S = 0.005
"""The polling interval while a link is full."""
_SUBSCRIBE_INTERVAL_S = 0.25
"""The interval between subscriptions to a process that is not the leader, and so sends no replies.
"""
_DEATH_MEMORY_S = 10.0
"""How long a node's death is remembered for a new leader, which ignored it as a follower."""
_GUESTS_MAX = knobs.rebuilds(256)
"""The guests that have a link. A further one replaces the oldest, which must connect again."""
_LINGER_MS = 200


class _Guest(Struct, frozen=True):
    """A node that completed the handshake but was not admitted as a member."""

    link: bytes
    address: str
    stream: bytes
    role: Role


class _Unacked:
    """The data that a link has accepted and the proxy has yet to acknowledge to the GCS."""

    __slots__ = ("frames", "nbytes")

    def __init__(self) -> None:
        self.frames = 0
        self.nbytes = 0

    @property
    def is_ack_due(self) -> bool:
        return self.frames >= WINDOW_FRAMES // 4 or self.nbytes >= WINDOW_BYTES // 4


@dataclass(eq=False)
class GcsProxy:
    """This node's GCS process and the proxy in front of it."""

    _local: LocalNode
    _key_list_sharing: KeyListSharing
    _connection: GcsConnection
    process: GcsProcess
    """The supervisor of the GCS process."""
    _peer: GcsPeer
    """The connection to the GCS process."""
    _prober: Prober
    """Checks whether a node whose link has closed is dead."""
    _raft_links: PeerDealers
    on_leader: Callable[[int, str, list[str]], None]
    """Gets the term, the leader and the voters that the process reports."""

    def __post_init__(self) -> None:
        self._members = self._local.members
        self._loop = loop = self._local.loop
        self._leader_tracker = self._connection.leader_tracker
        self.raft_transport = RaftTransport(
            self._leader_tracker.own,
            self._raft_links,
            loop,
            expected_at=self._key_list_sharing.expected_at,
            deliver=self._deliver_raft_message,
        )
        self._is_leader = False
        """Whether the process has reported that it leads. Its replies then show that it is alive.
        """
        self.is_recovered = False
        """Whether the process's cluster was founded from the tables of an earlier one."""
        self.slow_sync_s = 0.0
        """The duration of the process's current or recent sync if that is slow, and else 0."""
        self._subscribe_at = loop.now
        self._died_at: dict[NodeId, float] = {}
        """The time at which each recently dead node was found dead."""
        self._guests: dict[NodeId, _Guest] = {}
        self._incoming: dict[NodeId, Reassembler] = {}
        self._unacked: dict[NodeId, _Unacked] = {}
        self._waiting: dict[NodeId, deque[tuple[int, int, bytes]]] = {}
        """The replies that wait for a full link, at most one window per node."""
        self._notifications: deque[Notification] = deque()
        """The notifications that could not be sent yet. A lost FlowAck would shrink a window for
        good, so none is dropped until the watchdog has replaced a process that does not read."""
        self._unanswered_bytes = 0
        self._starts = self.process.starts
        self._from_process: deque[list[bytes]] = deque()
        """The frames from the process that wait for serve()."""
        loop.watch(self._peer.descriptor, self._on_readable, may_only_relay=True)
        loop.call_every(SWEEP_S, self.raft_transport.tick)

    def _on_readable(self) -> None:
        """Read from the process. Forward Raft messages at once, because commits wait for them."""
        for _ in range(_BATCH_FRAMES - len(self._from_process)):
            frames = self._peer.receive()
            if frames is None:
                break
            if len(frames) == 3:
                _tag, address, body = frames
                self.raft_transport.send(address.decode(), body)
            else:
                self._from_process.append(frames)
            if not self._peer.has_message():
                break  # The next poll reports further data.
        else:
            knobs.reached("_BATCH_FRAMES")
        if self._from_process or self._peer.has_message() or self.raft_transport.has_backlog:
            self._loop.is_dirty = True
        self._check_activity()

    # -- to the GCS ------------------------------------------------------------------------------

    def send(self, *frames: bytes) -> bool:
        """Send [frame] or [peer, role, frame] to the process. Return False on backpressure."""
        is_over_limit = self._unanswered_bytes > _UNANSWERED_BYTES_MAX
        if self._notifications or (is_over_limit and not is_soft(frames[-1])):
            if is_over_limit:
                knobs.reached("_UNANSWERED_BYTES_MAX")
            return False
        if not self._peer.send(*frames):
            return False
        self._unanswered_bytes += len(frames[-1])
        return True

    def handle_call(self, sender: Sender, offset: int, nbytes: int, fragment: bytes) -> None:
        """Handle GCS_REQUEST: one fragment of another node's frame for the GCS.

        Args:
            sender: the authenticated sender.
            offset: the fragment's offset in its frame.
            nbytes: the size of the whole frame.

        Raises:
            RemoteProtocolError: the sender has not completed the handshake, or the frame is too
                large.
        """
        peer = sender.peer
        client = self._members.get(peer) or self._guests.get(peer)
        if client is None or not may_claim(sender.role, client.role):
            raise RemoteProtocolError("GCS_REQUEST before LINK_HELLO")
        if not self._leader_tracker.is_leader_local:
            self._incoming.pop(peer, None)
            leader_info = self._leader_tracker.fields
            self._members.send_on_link(
                self._link_of(peer) or b"", Lane.GCS, peer_messages.GcsLeader(*leader_info)
            )
            return
        frame = self._incoming.setdefault(peer, Reassembler()).add(offset, nbytes, fragment)
        if frame is not None:
            is_authority = client.role is Role.NODE and self._key_list_sharing.is_authority(
                sender.key
            )
            self.send(peer, AUTHORITY if is_authority else client.role.value.encode(), frame)

    def _notify(self, message: Notification) -> None:
        self._notifications.append(message)
        self._flush_notifications()

    def _flush_notifications(self) -> None:
        while self._notifications and self._peer.send(b"", encode(self._notifications[0])):
            self._notifications.popleft()

    # -- links -----------------------------------------------------------------------------------

    def _link_of(self, peer: NodeId) -> bytes | None:
        member = self._members.get(peer)
        if member is not None:
            return member.link
        guest = self._guests.get(peer)
        return None if guest is None else guest.link

    def add_guest(self, sender: Sender, address: str, role: Role) -> None:
        """Open a link to a node that is not a member, so that the GCS can reply to it."""
        peer = sender.peer
        self._drop_guest(peer)
        while len(self._guests) >= _GUESTS_MAX:
            knobs.reached("_GUESTS_MAX")
            self._close_guest(next(iter(self._guests)))
        link = b"visitor " + peer
        self._guests[peer] = _Guest(link, address, sender.stream, role)
        # Every node knows the keys of nodes, but only a few know those of clients and gateways.
        keys = [sender.key] if sender.key and role is not Role.NODE else []
        self._members.links.connect(link, address, keys)

    def on_member_added(self, peer: NodeId) -> None:
        """Drop the guest link of a node that has become a member."""
        self._drop_guest(peer)

    def _drop_guest(self, peer: NodeId) -> _Guest | None:
        guest = self._guests.pop(peer, None)
        if guest is not None:
            self._members.links.drop(guest.link)
        return guest

    def on_stream_closed(self, sender: Sender) -> None:
        """Handle the closing of a stream from a sender that is not a member."""
        self.raft_transport.on_stream_closed(sender)
        guest = self._guests.get(sender.peer)
        if guest is not None and guest.stream == sender.stream:
            self._close_guest(sender.peer)

    def _close_guest(self, peer: NodeId) -> None:
        guest = self._drop_guest(peer)
        if guest is not None:
            self.on_link_closed(peer, guest.address)

    def on_link_closed(self, peer: NodeId, address: str) -> None:
        """Drop the data in flight on a closed link, and probe whether its node is dead."""
        self._incoming.pop(peer, None)
        self._unacked.pop(peer, None)
        self._waiting.pop(peer, None)
        self._notify(Unlinked(peer, is_dead=False))
        self._prober.probe(peer, address)

    # -- from the GCS ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The seconds until serve() must be called, even if no descriptor is readable."""
        if self._peer.has_message():
            return 0.0
        due_s = min(self.process.due_s, self.raft_transport.due_s)
        if not self._is_leader:
            due_s = min(due_s, max(0.0, self._subscribe_at - self._loop.now))
        return min(due_s, _FULL_LINK_POLL_S if self._waiting or self._notifications else 60.0)

    def serve(self) -> None:
        """Supervise the process, forward its replies, and notify it of dead nodes."""
        self.process.tick(self._loop.now)
        if self.process.starts != self._starts:
            # Bytes that the previous process never answered do not count against the new one.
            self._starts, self._unanswered_bytes = self.process.starts, 0
            self._is_leader = False
            # The new process has no windows or links yet, and needs to know only of deaths.
            self._notifications = deque(
                each for each in self._notifications if isinstance(each, Unlinked) and each.is_dead
            )
            self.raft_transport.on_process_restarted(self._leader_tracker.voters)
        self.raft_transport.serve()
        self._subscribe_to_leader()
        for peer in self._prober.take_dead():
            self._died_at = {**self._recent_deaths(), peer: self._loop.now}
            if self._link_of(peer) is None:  # Otherwise the node has reconnected.
                self._notify(Unlinked(peer, is_dead=True))
        self._flush_notifications()
        if self._peer.has_message():
            self._on_readable()  # The descriptor does not signal data that is already buffered.
        while self._from_process:
            self._dispatch(self._from_process.popleft())
        for peer in list(self._waiting):
            self._send_waiting(peer)

    def _check_activity(self) -> None:
        """Count partial transfers as activity, as a large frame can outlast the watchdog."""
        now = self._loop.now
        has_sent, has_received = self._peer.take_activity()
        if has_sent or has_received:
            self.process.on_activity(now)
        if has_sent:
            self._unanswered_bytes = 0
            if self._peer.is_mid_message:
                self._connection.session.on_progress(now)

    def _subscribe_to_leader(self) -> None:
        now = self._loop.now
        if not self._is_leader and now >= self._subscribe_at:
            self._subscribe_at = now + _SUBSCRIBE_INTERVAL_S
            self._peer.send(b"", encode(WatchLeader()))

    def _dispatch(self, frames: list[bytes]) -> None:
        if len(frames) == 1:
            self._connection.on_frame(frames[0])
        elif frames[0]:
            self._forward_reply(*frames)
        else:
            self._handle_leader_info(*unpack_plain(frames[1]))

    def _handle_leader_info(
        self,
        term: int,
        leader: str,
        voters: list[str],
        slow_sync_s: float = 0.0,
        cluster_ids: Sequence[bytes] = (),
        rival_leader: str = "",
    ) -> None:
        if cluster_ids:  # A voter that has started empty must not join another cluster either.
            self.process.cluster, self.is_recovered = cluster_ids[0].hex(), len(cluster_ids) > 1
        if rival := rival_leader.removeprefix("tcp://"):
            self._loop.stop(
                f"this head has created a second cluster, and its former one still runs at {rival}."
                f" Move {self.process.directory} away, and start this node with `--join {rival}"
                " --voter` in place of --head"
            )
        self.slow_sync_s = slow_sync_s
        was_leader, self._is_leader = self._is_leader, leader == self._leader_tracker.own
        self.on_leader(term, leader, voters)
        if not self._is_leader or was_leader:
            return
        for peer in self._recent_deaths():
            if self._link_of(peer) is None:
                self._notify(Unlinked(peer, is_dead=True))

    def _recent_deaths(self) -> dict[NodeId, float]:
        return {
            peer: died_at
            for peer, died_at in self._died_at.items()
            if self._loop.now - died_at < _DEATH_MEMORY_S
        }

    def _deliver_raft_message(self, sender: bytes, role: bytes, frame: bytes) -> None:
        """Pass a Raft message to the process. It is dropped if the process accepts nothing now."""
        self._peer.send(sender, role, frame)

    def _forward_reply(self, peer: NodeId, frame: bytes) -> None:
        link = self._link_of(peer)
        if link is None:
            return  # The GCS has been or will be notified that the link is closed.
        waiting = self._waiting.setdefault(peer, deque())
        if is_renewal(frame):
            self._send_reply(peer, link, Lane.LEASE, (0, len(frame), frame))
        else:
            waiting.extend(
                (offset, len(frame), fragment) for offset, fragment in split_frame(frame)
            )
        self._send_waiting(peer)

    def _send_waiting(self, peer: NodeId) -> None:
        """Send fragments while the link has room, so other messages can go between them."""
        members, link = self._members, self._link_of(peer)
        waiting = self._waiting[peer]
        while waiting and link is not None and not members.is_congested(link, Lane.GCS):
            self._send_reply(peer, link, Lane.GCS, waiting.popleft())
        if not waiting:
            del self._waiting[peer]

    def _send_reply(
        self, peer: NodeId, link: bytes, lane: Lane, piece: tuple[int, int, bytes]
    ) -> None:
        offset, nbytes, fragment = piece
        message = peer_messages.GcsReply(offset, nbytes)
        if not self._members.send_on_link(link, lane, message, payloads=(fragment,)):
            self._members.mark_overflowed(peer)
        unacked = self._unacked.setdefault(peer, _Unacked())
        unacked.nbytes += len(fragment)
        unacked.frames += offset + len(fragment) == nbytes
        if unacked.is_ack_due:
            unacked = self._unacked.pop(peer)
            self._notify(FlowAck(peer, unacked.frames, unacked.nbytes))

    def close(self) -> None:
        """Close the connections and stop the GCS process cleanly."""
        self.raft_transport.close()
        self._loop.unwatch(self._peer.descriptor)
        self._peer.close(_LINGER_MS)
        self.process.stop()
