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

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zray._records import frozen
from zray.errors import RemoteProtocolError
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId
from zray.protocol.packing import unpack_plain
from zray.protocol.roles import Role, may_claim

from ..gcs.proxied_clients import (
    AUTHORITY,
    DEAD,
    HERE,
    TAKEN,
    UNLINKED,
    WINDOW_BYTES,
    WINDOW_FRAMES,
    news,
)
from ..gcs.wire import is_renewal, is_soft
from ..peers.members import Members
from ..processes.loop import Loop
from .frames import Assembly, pieces
from .leader_tracker import Whereabouts
from .raft_transport import VoterLinks

if TYPE_CHECKING:
    from zray.net.gcs_stream import GcsPeer
    from zray.net.peer_dealers import Links
    from zray.net.peer_router import Sender
    from zray.net.tcp_probe import Prober

    from .process import GcsProcess

_BATCH_FRAMES = 1000
"""The frames to read from the GCS process in one event loop iteration."""
_UNHEARD_BYTES_MAX = 64 << 20
"""The bytes that may be sent to a silent GCS process. Further frames are dropped and later
retransmitted."""
_SLOW_S = 0.005
"""The polling interval while a link is full."""
_HERE_S = 0.25
"""The interval between subscriptions to a process that is not the leader, and so sends no replies.
"""
_GONE_S = 10.0
"""How long a node's death is remembered for a new leader, which ignored it as a follower."""
_UNTOLD_MAX = 1000
_VISITORS_MAX = 256
_LINGER_MS = 200


@frozen
class _Visitor:
    """A node that completed the handshake but was not admitted as a member."""

    link: bytes
    address: str
    stream: bytes
    role: Role


class _Taken:
    """The data that a link has accepted and the proxy has yet to acknowledge to the GCS."""

    __slots__ = ("frames", "nbytes")

    def __init__(self) -> None:
        self.frames = 0
        self.nbytes = 0

    @property
    def is_much(self) -> bool:
        return self.frames >= WINDOW_FRAMES // 4 or self.nbytes >= WINDOW_BYTES // 4


class GcsRelay:
    """This node's GCS process and the proxy in front of it.

    Args:
        members: the linked nodes.
        process: the supervisor of the GCS process.
        peer: the connection to the GCS process.
        prober: checks whether a node whose link has closed is dead.
        links: the links for Raft messages (raft_transport.py).
        expected_at: returns the keys that the node at an address may present.
        is_authority: returns whether the holder of a key may change the authorized keys.
        on_leader_info: called with the term, the leader and the voters that the process reports.
        on_frame: called with each frame for this node's own session.
        on_progress: called with the time while a large frame for that session is arriving.
    """

    def __init__(
        self,
        members: Members,
        loop: Loop,
        *,
        process: GcsProcess,
        peer: GcsPeer,
        prober: Prober,
        whereabouts: Whereabouts,
        links: Links,
        expected_at: Callable[[str], Sequence[bytes]],
        is_authority: Callable[[bytes], bool],
        leads: Callable[[int, str, list[str]], None],
        received: Callable[[bytes], None],
        hears: Callable[[float], None],
    ) -> None:
        self._members = members
        self._loop = loop
        self._received = received
        self._hears = hears
        self.process = process
        self._peer = peer
        self._prober = prober
        self._whereabouts = whereabouts
        self.voters = VoterLinks(
            whereabouts.own, links, loop, expected_at=expected_at, bring=self._bring
        )
        self._is_authority = is_authority
        self._leads = leads
        self._is_told = False
        """Whether the process has reported that it leads. Its replies then show that it is alive.
        """
        self._here_at = loop.now
        self._gone: dict[NodeId, float] = {}
        """The time at which each recently dead node was found dead."""
        self._visitors: dict[NodeId, _Visitor] = {}
        self._incoming: dict[NodeId, Assembly] = {}
        self._taken: dict[NodeId, _Taken] = {}
        self._waiting: dict[NodeId, deque[tuple[int, int, bytes]]] = {}
        """The replies that wait for a full link, at most one window per node."""
        self._untold: deque[tuple[bytes, bytes]] = deque(maxlen=_UNTOLD_MAX)
        """The notifications that could not be sent yet. A new GCS process does not need the oldest.
        """
        self._unheard_bytes = 0
        self._starts = self.process.starts
        self._said: deque[list[bytes]] = deque()
        """The frames from the process that wait for serve()."""
        loop.watch(self._peer.descriptor, self._readable, carries=True)

    def _readable(self) -> None:
        """Read from the process. Forward Raft messages at once, because commits wait for them."""
        for _ in range(_BATCH_FRAMES - len(self._said)):
            frames = self._peer.receive()
            if frames is None:
                break
            if len(frames) == 3:
                _tag, address, body = frames
                self.voters.send(address.decode(), body)
            else:
                self._said.append(frames)
        if self._said or self._peer.has_message() or self.voters.is_behind:
            self._loop.stirred = True
        self._see_signs_of_life()

    # -- to the GCS ------------------------------------------------------------------------------

    def send(self, *frames: bytes) -> bool:
        """Send [frame] or [peer, role, frame] to the process. Return False on backpressure."""
        is_over_limit = self._unheard_bytes > _UNHEARD_BYTES_MAX
        if self._untold or (is_over_limit and not is_soft(frames[-1])):
            return False
        if not self._peer.send(*frames):
            return False
        self._unheard_bytes += len(frames[-1])
        return True

    def call(self, sender: Sender, offset: int, nbytes: int, fragment: bytes) -> None:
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
        client = self._members.get(peer) or self._visitors.get(peer)
        if client is None or not may_claim(sender.role, client.role):
            raise RemoteProtocolError("GCS_REQUEST before LINK_HELLO")
        if not self._whereabouts.is_here:
            self._incoming.pop(peer, None)
            leader_info = self._whereabouts.fields
            self._members.send_by(self._link_of(peer) or b"", peer_messages.GCS_AT, *leader_info)
            return
        frame = self._incoming.setdefault(peer, Assembly()).take(offset, nbytes, fragment)
        if frame is not None:
            is_authority = client.role is Role.NODE and self._is_authority(sender.key)
            self.send(peer, AUTHORITY if is_authority else client.role.value.encode(), frame)

    def _tell(self, kind: int, peer: NodeId, unacked: _Taken | None = None) -> None:
        frames, nbytes = (0, 0) if unacked is None else (unacked.frames, unacked.nbytes)
        self._untold.append((b"", news(kind, peer, frames, nbytes)))
        self._tell_untold()

    def _tell_untold(self) -> None:
        while self._untold and self._peer.send(*self._untold[0]):
            self._untold.popleft()

    # -- links -----------------------------------------------------------------------------------

    def _link_of(self, peer: NodeId) -> bytes | None:
        member = self._members.get(peer)
        if member is not None:
            return member.link
        guest = self._visitors.get(peer)
        return None if guest is None else guest.link

    def visited(self, sender: Sender, address: str, role: Role) -> None:
        """Open a link to a node that is not a member, so that the GCS can reply to it."""
        peer = sender.peer
        self._drop_visitor(peer)
        while len(self._visitors) >= _VISITORS_MAX:
            self._visit_ended(next(iter(self._visitors)))
        link = b"visitor " + peer
        self._visitors[peer] = _Visitor(link, address, sender.stream, role)
        # Every node knows the keys of nodes, but only a few know those of clients and gateways.
        keys = [sender.key] if sender.key and role is not Role.NODE else []
        self._members.links.connect(link, address, keys)

    def welcomed(self, peer: NodeId) -> None:
        """Drop the guest link of a node that has become a member."""
        self._drop_visitor(peer)

    def _drop_visitor(self, peer: NodeId) -> _Visitor | None:
        guest = self._visitors.pop(peer, None)
        if guest is not None:
            self._members.links.drop(guest.link)
        return guest

    def departed(self, sender: Sender) -> None:
        """Handle the closing of a stream from a sender that is not a member."""
        self.voters.departed(sender)
        guest = self._visitors.get(sender.peer)
        if guest is not None and guest.stream == sender.stream:
            self._visit_ended(sender.peer)

    def _visit_ended(self, peer: NodeId) -> None:
        guest = self._drop_visitor(peer)
        if guest is not None:
            self.link_ended(peer, guest.address)

    def link_ended(self, peer: NodeId, address: str) -> None:
        """Drop the data in flight on a closed link, and probe whether its node is dead."""
        self._incoming.pop(peer, None)
        self._taken.pop(peer, None)
        self._waiting.pop(peer, None)
        self._tell(UNLINKED, peer)
        self._prober.ask(peer, address)

    # -- from the GCS ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The seconds until serve() must be called, even if no descriptor is readable."""
        if self._peer.has_message():
            return 0.0
        due_s = min(self.process.due_s, self.voters.due_s)
        if not self._is_told:
            due_s = min(due_s, max(0.0, self._here_at - self._loop.now))
        return min(due_s, _SLOW_S if self._waiting or self._untold else 60.0)

    def serve(self) -> None:
        """Supervise the process, forward its replies, and notify it of dead nodes."""
        self.process.tick(self._loop.now)
        if self.process.starts != self._starts:
            # Bytes that the previous process never answered do not count against the new one.
            self._starts, self._unheard_bytes = self.process.starts, 0
            self._is_told = False
            self.voters.process_ended(self._whereabouts.voters)
        self.voters.serve()
        self._ask_who_leads()
        for peer in self._prober.take_gone():
            self._gone = {**self._gone_lately(), peer: self._loop.now}
            if self._link_of(peer) is None:  # Otherwise the node has reconnected.
                self._tell(DEAD, peer)
        self._tell_untold()
        if self._peer.has_message():
            self._readable()  # The descriptor does not signal data that is already buffered.
        while self._said:
            self._heard(self._said.popleft())
        for peer in list(self._waiting):
            self._send_waiting(peer)

    def _see_signs_of_life(self) -> None:
        """Count partial transfers as activity, as a large frame can outlast the watchdog."""
        now = self._loop.now
        has_sent, has_received = self._peer.signs_of_life()
        if has_sent or has_received:
            self.process.heard(now)
        if has_sent:
            self._unheard_bytes = 0
            if self._peer.is_midway:
                self._hears(now)

    def _ask_who_leads(self) -> None:
        now = self._loop.now
        if not self._is_told and now >= self._here_at:
            self._here_at = now + _HERE_S
            self._peer.send(b"", news(HERE, b""))

    def _heard(self, frames: list[bytes]) -> None:
        if len(frames) == 1:
            self._received(frames[0])
        elif frames[0]:
            self._answer(*frames)
        else:
            self._hear_who_leads(*unpack_plain(frames[1]))

    def _hear_who_leads(self, term: int, leader: str, voters: list[str]) -> None:
        was_leader, self._is_told = self._is_told, leader == self._whereabouts.own
        self._leads(term, leader, voters)
        if not self._is_told or was_leader:
            return
        for peer in self._gone_lately():
            if self._link_of(peer) is None:
                self._tell(DEAD, peer)

    def _gone_lately(self) -> dict[NodeId, float]:
        return {
            peer: died_at
            for peer, died_at in self._gone.items()
            if self._loop.now - died_at < _GONE_S
        }

    def _bring(self, sender: bytes, role: bytes, frame: bytes) -> None:
        """Pass a Raft message to the process. It is dropped if the process accepts nothing now."""
        self._peer.send(sender, role, frame)

    def _answer(self, peer: NodeId, frame: bytes) -> None:
        if self._link_of(peer) is None:
            return  # The GCS has been or will be notified that the link is closed.
        waiting = self._waiting.setdefault(peer, deque())
        if is_renewal(frame):
            waiting.appendleft((0, len(frame), frame))
        else:
            waiting.extend((offset, len(frame), fragment) for offset, fragment in pieces(frame))
        self._send_waiting(peer)

    def _send_waiting(self, peer: NodeId) -> None:
        """Send fragments while the link has room, so other messages can go between them."""
        members, link = self._members, self._link_of(peer)
        waiting = self._waiting[peer]
        unacked = self._taken.setdefault(peer, _Taken())
        while waiting and link is not None and not members.is_clogged(link):
            offset, nbytes, fragment = waiting.popleft()
            message = (peer_messages.GCS_ANSWER, offset, nbytes)
            if not members.send_by(link, *message, payloads=(fragment,)):
                members.overflows(peer)
            unacked.nbytes += len(fragment)
            unacked.frames += offset + len(fragment) == nbytes
        if not waiting:
            del self._waiting[peer]
        if unacked.is_much:
            self._tell(TAKEN, peer, self._taken.pop(peer))

    def close(self) -> None:
        """Close the connections and stop the GCS process cleanly."""
        self.voters.close()
        self._loop.unwatch(self._peer.descriptor)
        self._peer.close(_LINGER_MS)
        self.process.stop()
