"""Carries Raft messages between the GCS processes of the voters, by way of their nodes.

The transport has links of its own, keyed by address and independent of the cluster's membership:
the voters must elect a leader before the GCS can admit any member. Large frames are fragmented, and
small ones go between the fragments. Queues are bounded, because Raft retransmits. When a link
closes, the GCS process is notified at once, so that it can start an election early.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zray.errors import SecurityError
from zray.net.peer_dealers import LinkState
from zray.protocol import knobs, peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import PROCESS_ID_BYTES, NodeId

from ..gcs.proxied_clients import VOTER
from ..processes.loop import Loop
from .frames import FRAGMENT_BYTES, Reassembler, split_frame

if TYPE_CHECKING:
    from zray.net.peer_dealers import PeerDealers
    from zray.net.peer_router import Sender

_log = logging.getLogger(__name__)

_UNCONNECTED_FRAMES_MAX = knobs.rebuilds(16, tiny=2)
"""The frames to queue for a voter that is not connected yet. Further ones are dropped, and Raft
sends them again."""
_FRAMES_MAX = knobs.rebuilds(1000, tiny=8)
"""The same limit for a connected voter."""
_BYTES_MAX = knobs.rebuilds(8 << 20, tiny=4096)
"""The same limit on the size of the queued frames."""
_LARGE_BYTES_MAX = knobs.rebuilds(64 << 20, tiny=1)
"""The limit on the queued fragments of large frames, per voter."""
_FULL_LINK_POLL_S = 0.005
"""The polling interval while a link is full."""
_REDIAL_S = 0.3
"""The least time between two attempts to dial a voter that refuses this node."""


class RaftTransport:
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
        links: PeerDealers,
        loop: Loop,
        *,
        expected_at: Callable[[str], Sequence[bytes]],
        deliver: Callable[[bytes, bytes, bytes], object],
    ) -> None:
        self._own = own
        self._links = links
        self._loop = loop
        self._expected_at = expected_at
        self._deliver = deliver
        self._incoming: dict[bytes, Reassembler] = {}
        self._fragments: dict[str, deque[tuple[int, int, bytes]]] = {}
        """The queued (offset, frame size, fragment) tuples of large frames, by address."""
        self._dialled_at: dict[str, float] = {}
        self._refused: dict[str, str] = {}
        """The last logged reason for not dialling each address."""
        self._has_events = False
        loop.watch(links.descriptor, self._on_readable)

    def _on_readable(self) -> None:
        self._has_events = True

    # -- from this node's GCS process ------------------------------------------------------------

    def send(self, address: str, frame: bytes) -> None:
        """Send a frame to the voter at an address, or drop it if the queue is full."""
        link = address.encode()
        if not self._links.knows(link) and not self._dial(address):
            return
        waiting_len, waiting_bytes = self._links.queued(link)
        is_up = self._links.is_connected(link)
        if len(frame) <= FRAGMENT_BYTES:
            if not is_up and waiting_len >= _UNCONNECTED_FRAMES_MAX:
                knobs.reached("_UNCONNECTED_FRAMES_MAX")
            elif waiting_len >= _FRAMES_MAX:
                knobs.reached("_FRAMES_MAX")
            elif waiting_bytes >= _BYTES_MAX:
                knobs.reached("_BYTES_MAX")
            else:
                self._send(address, 0, len(frame), frame)
            return
        fragments = self._fragments.get(address)
        if not is_up or sum(len(fragment) for *_, fragment in fragments or ()) > _LARGE_BYTES_MAX:
            if is_up:
                knobs.reached("_LARGE_BYTES_MAX")
            return
        if fragments is None:
            fragments = self._fragments[address] = deque()
        fragments.extend((offset, len(frame), fragment) for offset, fragment in split_frame(frame))
        self._send_fragments(address)

    def _send(self, address: str, offset: int, nbytes: int, fragment: bytes) -> bool:
        header = encode(peer_messages.GcsRaft(self._own, offset, nbytes))
        return self._links.send(address.encode(), header, (fragment,))

    def _send_fragments(self, address: str) -> None:
        fragments = self._fragments[address]
        while fragments and self._links.queued(address.encode())[1] < FRAGMENT_BYTES:
            if not self._send(address, *fragments.popleft()):
                fragments.clear()
        if not fragments:
            del self._fragments[address]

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
                _log.warning(f"the GCS process at {address} is not dialled: {error}")
            self._refused[address] = str(error)
            return False
        return True

    def on_process_restarted(self, voters: Sequence[str]) -> None:
        """Tell the other voters that this GCS process has restarted, to spare them a timeout."""
        for address in voters:
            if address != self._own and self._links.is_connected(address.encode()):
                self._send(address, 0, 0, b"")

    # -- from other voters -----------------------------------------------------------------------

    def on_fragment(
        self, sender: Sender, address: str, offset: int, nbytes: int, fragment: bytes
    ) -> None:
        """Handle GCS_RAFT: one fragment of a Raft message from another node.

        Raises:
            RemoteProtocolError: the fragment is malformed.
        """
        if not nbytes:
            self._on_disconnected(address)
            return
        frame = self._incoming.setdefault(sender.stream, Reassembler()).add(
            offset, nbytes, fragment
        )
        if frame is not None:
            self._deliver(sender.peer[:PROCESS_ID_BYTES], VOTER, frame)

    def on_stream_closed(self, sender: Sender) -> None:
        """Discard the partial frame of a stream that has closed."""
        self._incoming.pop(sender.stream, None)

    def _on_disconnected(self, address: str) -> None:
        self._fragments.pop(address, None)
        self._deliver(address.encode(), VOTER, b"")

    # -- the node's loop -------------------------------------------------------------------------

    @property
    def has_backlog(self) -> bool:
        """Whether serve() has fragments to send."""
        return bool(self._fragments)

    @property
    def due_s(self) -> float:
        """The seconds until serve() must be called, even if no descriptor is readable."""
        if self._has_events:
            return 0.0
        return _FULL_LINK_POLL_S if self._fragments else 60.0

    def tick(self) -> None:
        """Follow the changed addresses and keys of the other voters."""
        self._links.tick()

    def serve(self) -> None:
        """Send queued fragments, and notify the GCS process of closed links."""
        if not self._has_events and not self._fragments:
            return
        if self._has_events:
            self._has_events = False
            for event in self._links.events():
                if event.state is not LinkState.CONNECTED:
                    self._on_disconnected(event.peer.decode())
            self._links.replies.clear()  # A voter answers on a connection of its own.
        for address in list(self._fragments):
            self._send_fragments(address)

    def close(self) -> None:
        self._loop.unwatch(self._links.descriptor)
        self._links.close(0)


def voter_name(node: NodeId) -> bytes:
    """Return the name that a node uses on the links of its Raft transport.

    It differs from the node's id, so that these connections do not count as its peer links.
    """
    return node + VOTER
