"""Carries Raft messages between the GCS processes of the voters, by way of their nodes.

The transport has links of its own, keyed by address and independent of the cluster's membership:
the voters must elect a leader before the GCS can admit any member. Large frames are fragmented, and
small ones go between the fragments. Queues are bounded, because Raft retransmits. When a link
closes, the GCS process is notified at once, so that it can start an election early.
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
"""The frames to queue for a voter that is not connected yet."""
_FRAMES_MAX = 1000
_BYTES_MAX = 8 << 20
"""Frames beyond these limits are dropped until the voter has read some."""
_LARGE_BYTES_MAX = 64 << 20
"""The limit on the queued fragments of large frames, per voter."""
_SLOW_S = 0.005
"""The polling interval while a link is full."""
_REDIAL_S = 0.3
"""A voter that reaches this node but is not reachable is dialled again after this time, because
libzmq's own backoff keeps growing."""


class VoterLinks:
    """The links between this node's GCS process and those of the other nodes.

    Args:
        own: this node's address.
        links: links for this transport alone, under the name from voter_name().
        expected_at: returns the keys that the node at an address may present. An empty result
            allows any node's key.
        deliver: passes [sender, VOTER, frame] to this node's GCS process.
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
        """The queued (offset, frame size, fragment) tuples of large frames, by address."""
        self._dialled_at: dict[str, float] = {}
        self._refused: dict[str, str] = {}
        """The last logged reason for not dialling each address."""
        self._more = False
        loop.watch(links.descriptor, self._readable)

    def _readable(self) -> None:
        self._more = True

    # -- from this node's GCS process ------------------------------------------------------------

    def send(self, address: str, frame: bytes) -> None:
        """Send a frame to the voter at an address, or drop it if the queue is full."""
        link = address.encode()
        if not self._links.knows(link) and not self._dial(address):
            return
        waiting_len, waiting_bytes = self._links.queued(link)
        is_up = self._links.is_connected(link)
        if len(frame) <= PIECE_BYTES:
            frames_max = _FRAMES_MAX if is_up else _FRAMES_UNREACHED_MAX
            if waiting_len < frames_max and waiting_bytes < _BYTES_MAX:
                self._send(address, 0, len(frame), frame)
            return
        fragments = self._large.get(address)
        if not is_up or sum(len(fragment) for *_, fragment in fragments or ()) > _LARGE_BYTES_MAX:
            return
        if fragments is None:
            fragments = self._large[address] = deque()
        fragments.extend((offset, len(frame), fragment) for offset, fragment in pieces(frame))
        self._send_large(address)

    def _send(self, address: str, offset: int, nbytes: int, fragment: bytes) -> bool:
        header = frames.pack(peer_messages.GCS_VOTER, self._own, offset, nbytes, payloads=1)
        return self._links.send(address.encode(), header, (fragment,))

    def _send_large(self, address: str) -> None:
        fragments = self._large[address]
        while fragments and self._links.queued(address.encode())[1] < PIECE_BYTES:
            if not self._send(address, *fragments.popleft()):
                fragments.clear()
        if not fragments:
            del self._large[address]

    def _dial(self, address: str) -> bool:
        """Connect. Return False if it is too soon to retry, or the node's key is not allowed."""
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
        """Tell the other voters that this GCS process has restarted, to spare them a timeout."""
        for address in voters:
            if address != self._own and self._links.is_connected(address.encode()):
                self._send(address, 0, 0, b"")

    # -- from other voters -----------------------------------------------------------------------

    def take(self, sender: Sender, address: str, offset: int, nbytes: int, fragment: bytes) -> None:
        """Handle GCS_RAFT: one fragment of a Raft message from another node.

        Raises:
            RemoteProtocolError: the fragment is malformed.
        """
        link = address.encode()
        is_unreachable = self._links.knows(link) and not self._links.is_connected(link)
        if is_unreachable and self._loop.now - self._dialled_at[address] >= _REDIAL_S:
            self._links.drop(link)
            self._dial(address)
        if not nbytes:
            self._ended(address)
            return
        frame = self._incoming.setdefault(sender.peer, Assembly()).take(offset, nbytes, fragment)
        if frame is not None:
            self._bring(sender.peer[:PROCESS_ID_BYTES], VOTER, frame)

    def departed(self, sender: Sender) -> None:
        """Discard the partial frame of a stream that has closed."""
        self._incoming.pop(sender.peer, None)

    def _ended(self, address: str) -> None:
        self._large.pop(address, None)
        self._bring(address.encode(), VOTER, b"")

    # -- the node's loop -------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        """Whether serve() has fragments to send."""
        return bool(self._large)

    @property
    def due_s(self) -> float:
        """The seconds until serve() must be called, even if no descriptor is readable."""
        if self._more:
            return 0.0
        return _SLOW_S if self._large else 60.0

    def serve(self) -> None:
        """Send queued fragments, and notify the GCS process of closed links."""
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
        self._loop.unwatch(self._links.descriptor)
        self._links.close(0)


def voter_name(node: NodeId) -> bytes:
    """Return the name that a node uses on the links of its Raft transport.

    A receiver keeps one stream per name, so this must differ from the name on the node's peer
    links.
    """
    return node + VOTER
