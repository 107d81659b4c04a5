"""A node's part in the GCS: the process beside it, and what others say to it by their links.

What    GcsRelay brings what nodes say by their links (GCS_CALL) to the GCS process, with the name
        and role that the link has proven, and takes its words to them (GCS_ANSWER). It says when a
        link has taken them, so that the GCS never sends more than a window ahead; when a link has
        ended, which is no death; and when nobody listens any more where it led, which is one.
        Who is no member, since it was declared dead, is a visitor: it hears so from the GCS.
        While the GCS leads beside another node, who asks here is told where.
Never   opens a frame that it carries; keeps one for a GCS that is not there: sessions repeat.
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
"""So much of what the GCS says is heard in one turn of the node's loop."""
_UNHEARD_BYTES_MAX = 64 << 20
"""So much is sent to a GCS that says nothing; what comes then is dropped, and repeated later."""
_SLOW_S = 0.005
"""Between two looks at a link that had no room for more."""
_HERE_S = 0.25
"""Between two questions to a process that does not lead: it says nothing else to this node."""
_GONE_S = 10.0
"""So long a death is remembered, for a process that begins to lead: it took no such news before."""
_UNTOLD_MAX = 1000
_VISITORS_MAX = 256
_LINGER_MS = 200


@frozen
class _Visitor:
    """A node that has greeted us and was not let in."""

    link: bytes
    address: str
    stream: bytes
    role: Role


class _Taken:
    """What a node's link was given and the GCS has not been told of."""

    __slots__ = ("frames", "nbytes")

    def __init__(self) -> None:
        self.frames = 0
        self.nbytes = 0

    @property
    def is_much(self) -> bool:
        return self.frames >= WINDOW_FRAMES // 4 or self.nbytes >= WINDOW_BYTES // 4


class GcsRelay:
    """The GCS process beside this node, and the way to it.

    Args:
        members: the other nodes, and the links to them.
        loop: of this node.
        process: the GCS's.
        peer: the way to it.
        prober: finds out whether nodes whose links have ended are gone.
        whereabouts: of the GCS: it may lead elsewhere.
        links: for the ways to other such processes (raft_transport.py).
        expected_at: returns the keys that a node at an address may show.
        is_authority: whether who holds a key may change the list of keys.
        leads: called with term, leader and voters as this process knows them.
        received: called with each frame that the GCS says to this node's own session.
        hears: called with the time while a large one is on its way there.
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
        """Whether the process leads, and has said so: it is heard by its answers then."""
        self._here_at = loop.now
        self._gone: dict[NodeId, float] = {}
        """Nodes that were found dead, and when."""
        self._visitors: dict[NodeId, _Visitor] = {}
        self._incoming: dict[NodeId, Assembly] = {}
        self._taken: dict[NodeId, _Taken] = {}
        self._waiting: dict[NodeId, deque[tuple[int, int, bytes]]] = {}
        """What the GCS has said to nodes whose links had no room: a window at the most."""
        self._untold: deque[tuple[bytes, bytes]] = deque(maxlen=_UNTOLD_MAX)
        """News that the GCS could not be given yet; a new GCS misses nothing by the oldest."""
        self._unheard_bytes = 0
        self._starts = self.process.starts
        self._said: deque[list[bytes]] = deque()
        """What the process has said to this node and its peers, until serve()."""
        loop.watch(self._peer.descriptor, self._readable, carries=True)

    def _readable(self) -> None:
        """Read what the process says. To other voters it goes on at once: a write waits for it."""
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
        """Send what this node's own session says, or [peer, role, frame]; False: not just now."""
        is_much = self._unheard_bytes > _UNHEARD_BYTES_MAX
        if self._untold or (is_much and not is_soft(frames[-1])):
            return False
        if not self._peer.send(*frames):
            return False
        self._unheard_bytes += len(frames[-1])
        return True

    def call(self, sender: Sender, offset: int, nbytes: int, piece: bytes) -> None:
        """GCS_CALL: a piece of what another node says to the GCS.

        Args:
            sender: who has sent it, as its link has proven.
            offset: of the piece in its frame.
            nbytes: of the whole frame.
            piece: the bytes.

        Raises:
            RemoteProtocolError: it has not greeted us, or no frame may be as large.
        """
        peer = sender.peer
        greeted = self._members.get(peer) or self._visitors.get(peer)
        if greeted is None or not may_claim(sender.role, greeted.role):
            raise RemoteProtocolError("GCS_CALL before LINK_HELLO")
        if not self._whereabouts.is_here:
            self._incoming.pop(peer, None)
            at = self._whereabouts.fields
            self._members.send_by(self._link_of(peer) or b"", peer_messages.GCS_AT, *at)
            return
        frame = self._incoming.setdefault(peer, Assembly()).take(offset, nbytes, piece)
        if frame is not None:
            is_authority = greeted.role is Role.NODE and self._is_authority(sender.key)
            self.send(peer, AUTHORITY if is_authority else greeted.role.value.encode(), frame)

    def _tell(self, kind: int, peer: NodeId, taken: _Taken | None = None) -> None:
        frames, nbytes = (0, 0) if taken is None else (taken.frames, taken.nbytes)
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
        visitor = self._visitors.get(peer)
        return None if visitor is None else visitor.link

    def visited(self, sender: Sender, address: str, role: Role) -> None:
        """A node has greeted us that is no member: the GCS may have something to tell it."""
        peer = sender.peer
        self._drop_visitor(peer)
        while len(self._visitors) >= _VISITORS_MAX:
            self._visit_ended(next(iter(self._visitors)))
        link = b"visitor " + peer
        self._visitors[peer] = _Visitor(link, address, sender.stream, role)
        # The keys of nodes are known; those of others are on the lists of few.
        shown = [sender.key] if sender.key and role is not Role.NODE else []
        self._members.links.connect(link, address, shown)

    def welcomed(self, peer: NodeId) -> None:
        """A node is a member now, with a link of its own."""
        self._drop_visitor(peer)

    def _drop_visitor(self, peer: NodeId) -> _Visitor | None:
        visitor = self._visitors.pop(peer, None)
        if visitor is not None:
            self._members.links.drop(visitor.link)
        return visitor

    def departed(self, sender: Sender) -> None:
        """A stream of somebody who is no member has ended."""
        self.voters.departed(sender)
        visitor = self._visitors.get(sender.peer)
        if visitor is not None and visitor.stream == sender.stream:
            self._visit_ended(sender.peer)

    def _visit_ended(self, peer: NodeId) -> None:
        visitor = self._drop_visitor(peer)
        if visitor is not None:
            self.link_ended(peer, visitor.address)

    def link_ended(self, peer: NodeId, address: str) -> None:
        """The link to a node is gone, and what was on its way there; is the node, too?"""
        self._incoming.pop(peer, None)
        self._taken.pop(peer, None)
        self._waiting.pop(peer, None)
        self._tell(UNLINKED, peer)
        self._prober.ask(peer, address)

    # -- from the GCS ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called, whatever is readable."""
        if self._peer.has_message():
            return 0.0
        due_s = min(self.process.due_s, self.voters.due_s)
        if not self._is_told:
            due_s = min(due_s, max(0.0, self._here_at - self._loop.now))
        return min(due_s, _SLOW_S if self._waiting or self._untold else 60.0)

    def serve(self) -> None:
        """Hand on what the GCS has said, and tell it what has become of links."""
        self.process.tick(self._loop.now)
        if self.process.starts != self._starts:
            # What the one before was told and did not answer is no reason not to speak to this one.
            self._starts, self._unheard_bytes = self.process.starts, 0
            self._is_told = False
            self.voters.process_ended(self._whereabouts.voters)
        self.voters.serve()
        self._ask_who_leads()
        for peer in self._prober.take_gone():
            self._gone = {**self._gone_lately(), peer: self._loop.now}
            if self._link_of(peer) is None:  # Else it is there again.
                self._tell(DEAD, peer)
        self._tell_untold()
        if self._peer.has_message():
            self._readable()  # Its descriptor does not tell of what was read already.
        while self._said:
            self._heard(self._said.popleft())
        for peer in list(self._waiting):
            self._send_waiting(peer)

    def _see_signs_of_life(self) -> None:
        """What is large is under way for longer than the GCS may be silent."""
        now = self._loop.now
        has_said, has_taken = self._peer.signs_of_life()
        if has_said or has_taken:
            self.process.heard(now)
        if has_said:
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
        did_lead, self._is_told = self._is_told, leader == self._whereabouts.own
        self._leads(term, leader, voters)
        if not self._is_told or did_lead:
            return
        for peer in self._gone_lately():
            if self._link_of(peer) is None:
                self._tell(DEAD, peer)

    def _gone_lately(self) -> dict[NodeId, float]:
        return {peer: at for peer, at in self._gone.items() if self._loop.now - at < _GONE_S}

    def _bring(self, sender: bytes, role: bytes, frame: bytes) -> None:
        """Give the process what another one says; where it takes nothing now, that is lost."""
        self._peer.send(sender, role, frame)

    def _answer(self, peer: NodeId, frame: bytes) -> None:
        if self._link_of(peer) is None:
            return  # The GCS has been told, or is about to be, that it has ended.
        waiting = self._waiting.setdefault(peer, deque())
        if is_renewal(frame):
            waiting.appendleft((0, len(frame), frame))
        else:
            waiting.extend((offset, len(frame), piece) for offset, piece in pieces(frame))
        self._send_waiting(peer)

    def _send_waiting(self, peer: NodeId) -> None:
        """Hand to a link what it has room for; what else it carries goes in between."""
        members, link = self._members, self._link_of(peer)
        waiting = self._waiting[peer]
        taken = self._taken.setdefault(peer, _Taken())
        while waiting and link is not None and not members.is_clogged(link):
            offset, nbytes, piece = waiting.popleft()
            message = (peer_messages.GCS_ANSWER, offset, nbytes)
            if not members.send_by(link, *message, payloads=(piece,)):
                members.overflows(peer)
            taken.nbytes += len(piece)
            taken.frames += offset + len(piece) == nbytes
        if not waiting:
            del self._waiting[peer]
        if taken.is_much:
            self._tell(TAKEN, peer, self._taken.pop(peer))

    def close(self) -> None:
        """Hang up and end the GCS process, in order."""
        self.voters.close()
        self._loop.unwatch(self._peer.descriptor)
        self._peer.close(_LINGER_MS)
        self.process.stop()
