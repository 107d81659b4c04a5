"""What the GCS processes of voters say to each other, brought from node to node.

What    VoterLinks has a link of its own to each node beside which another voter is, by its address:
        voters have to meet before they can say who is a member. What is larger than a message of a
        link goes in pieces, and what is short in between. The GCS process is told at once when the
        way to another one ends.
Never   opens a frame; keeps more than a few for who can't be reached: voters repeat what counts.
Spec    docs/explanation/cluster.md, "Who has the GCS".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zray.errors import SecurityError
from zray.net.peer_dealers import LinkState
from zray.protocol import frames, peer_messages
from zray.protocol.ids import PROCESS_ID_BYTES, NodeId

from ..gcs.proxied_clients import VOTER
from ..processes.loop import Loop
from .frames import PIECE_BYTES, Assembly, pieces

if TYPE_CHECKING:
    from zray.net.peer_dealers import Links
    from zray.net.peer_router import Sender

_FRAMES_UNREACHED_MAX = 16
"""Kept for a voter that is not connected: the first ones open the way."""
_FRAMES_MAX = 1000
_BYTES_MAX = 8 << 20
"""Beyond them a voter that does not read gets nothing more, until it has read some."""
_LARGE_BYTES_MAX = 64 << 20
"""Of large frames that wait for their turn."""
_SLOW_S = 0.005
"""Between two looks at a link that had no room for more."""
_REDIAL_S = 0.3
"""A voter that we hear and do not reach is dialled anew: libzmq waits ever longer by itself."""


class VoterLinks:
    """The ways from this node's GCS process to the others, and back.

    Args:
        own: address of this node.
        links: for this alone, under voter_name().
        loop: of this node.
        expected_at: returns the keys that a node at an address may show; none: any node's.
        bring: gives this node's GCS process [who, VOTER, frame].
    """

    def __init__(
        self,
        own: str,
        links: Links,
        loop: Loop,
        *,
        expected_at: Callable[[str], Sequence[bytes]],
        bring: Callable[[bytes, bytes, bytes], object],
    ) -> None:
        self._own = own
        self._links = links
        self._loop = loop
        self._expected_at = expected_at
        self._bring = bring
        self._incoming: dict[bytes, Assembly] = {}
        self._large: dict[str, deque[tuple[int, int, bytes]]] = {}
        """Pieces of large frames that wait, by address: offset, length of the frame, piece."""
        self._dialled_at: dict[str, float] = {}
        self._refused: dict[str, str] = {}
        """Why voters are not dialled, for people."""
        self._more = False
        loop.watch(links.descriptor, self._readable)

    def _readable(self) -> None:
        self._more = True

    # -- from this node's GCS process ------------------------------------------------------------

    def send(self, address: str, frame: bytes) -> None:
        """Bring a frame to the voter beside the node at an address, or drop it."""
        link = address.encode()
        if not self._links.knows(link) and not self._dial(address):
            return
        waiting_len, waiting_bytes = self._links.queued(link)
        is_up = self._links.is_connected(link)
        if len(frame) <= PIECE_BYTES:
            most = _FRAMES_MAX if is_up else _FRAMES_UNREACHED_MAX
            if waiting_len < most and waiting_bytes < _BYTES_MAX:
                self._send(address, 0, len(frame), frame)
            return
        large = self._large.get(address)
        if not is_up or sum(len(piece) for *_, piece in large or ()) > _LARGE_BYTES_MAX:
            return
        if large is None:
            large = self._large[address] = deque()
        large.extend((offset, len(frame), piece) for offset, piece in pieces(frame))
        self._send_large(address)

    def _send(self, address: str, offset: int, nbytes: int, piece: bytes) -> bool:
        header = frames.pack(peer_messages.GCS_VOTER, self._own, offset, nbytes, payloads=1)
        return self._links.send(address.encode(), header, (piece,))

    def _send_large(self, address: str) -> None:
        large = self._large[address]
        while large and self._links.queued(address.encode())[1] < PIECE_BYTES:
            if not self._send(address, *large.popleft()):
                large.clear()
        if not large:
            del self._large[address]

    def _dial(self, address: str) -> bool:
        """Open the way; False where that was tried just now, or no key of who is there counts."""
        now = self._loop.now
        if now - self._dialled_at.get(address, float("-inf")) < _REDIAL_S:
            return False
        self._dialled_at[address] = now
        try:
            self._links.connect(address.encode(), address, self._expected_at(address))
        except SecurityError as error:
            if self._refused.get(address) != str(error):
                print(f"the GCS process at {address} is not dialled: {error}", flush=True)
            self._refused[address] = str(error)
            return False
        return True

    def process_ended(self, voters: Sequence[str]) -> None:
        """This node's GCS process was started again: the others need not wait for the former."""
        for address in voters:
            if address != self._own and self._links.is_connected(address.encode()):
                self._send(address, 0, 0, b"")

    # -- from others -----------------------------------------------------------------------------

    def take(self, sender: Sender, address: str, offset: int, nbytes: int, piece: bytes) -> None:
        """GCS_VOTER: a piece of what the GCS process beside another node says to this one.

        Raises:
            RemoteProtocolError: it is none.
        """
        link = address.encode()
        is_out_of_reach = self._links.knows(link) and not self._links.is_connected(link)
        if is_out_of_reach and self._loop.now - self._dialled_at[address] >= _REDIAL_S:
            self._links.drop(link)
            self._dial(address)
        if not nbytes:
            self._ended(address)
            return
        frame = self._incoming.setdefault(sender.peer, Assembly()).take(offset, nbytes, piece)
        if frame is not None:
            self._bring(sender.peer[:PROCESS_ID_BYTES], VOTER, frame)

    def departed(self, sender: Sender) -> None:
        """A stream has ended: what has come of a frame is not continued."""
        self._incoming.pop(sender.peer, None)

    def _ended(self, address: str) -> None:
        self._large.pop(address, None)
        self._bring(address.encode(), VOTER, b"")

    # -- the node's loop -------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        """Whether serve() has something to send on."""
        return bool(self._large)

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called, whatever is readable."""
        if self._more:
            return 0.0
        return _SLOW_S if self._large else 60.0

    def serve(self) -> None:
        """Send on, and tell the GCS process whom it can't reach."""
        if not self._more and not self._large:
            return
        if self._more:
            self._more = False
            for event in self._links.events():
                if event.state is not LinkState.CONNECTED:
                    self._ended(event.peer.decode())
        for address in list(self._large):
            self._send_large(address)

    def close(self) -> None:
        """Hang up."""
        self._loop.unwatch(self._links.descriptor)
        self._links.close(0)


def voter_name(node: NodeId) -> bytes:
    """Return what a node calls itself where it speaks for its GCS process.

    An inbox has one stream of each name: links between members must not end for this one.
    """
    return node + VOTER
