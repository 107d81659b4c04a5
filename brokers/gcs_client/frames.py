"""Fragments and reassembles GCS frames that are too large for one message on a peer link.

A link also carries urgent messages, so it limits the size of each. A value of the key-value table
can exceed that limit. Each fragment carries its offset and the size of its frame.
"""

from collections.abc import Iterator

from zray.errors import RemoteProtocolError
from zray.protocol import knobs

FRAGMENT_BYTES = knobs.waits(1 << 20)
"""A larger frame crosses a link in fragments, so that other messages can go between them."""
FRAME_BYTES_MAX = knobs.raises(80 << 20)
"""The largest message to or from the GCS: a value of 64 MiB and the rest of its message. A larger
one is a protocol error."""


def split_frame(frame: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (offset, fragment) pairs of a frame in order."""
    if len(frame) <= FRAGMENT_BYTES:
        yield 0, frame
        return
    knobs.reached("FRAGMENT_BYTES")
    for offset in range(0, len(frame), FRAGMENT_BYTES):
        yield offset, frame[offset : offset + FRAGMENT_BYTES]


class Reassembler:
    """Reassembles the frames of one direction of a link, whose fragments arrive in order."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._received_bytes = 0

    def add(self, offset: int, nbytes: int, fragment: bytes) -> bytes | None:
        """Add a fragment, and return the frame of `nbytes` bytes if it is now complete.

        A fragment out of sequence discards the partial frame. The sender retransmits it whole.

        Raises:
            RemoteProtocolError: the frame's size or the fragment's offset is invalid.
        """
        if offset == 0 and len(fragment) == nbytes:
            return fragment  # An unfragmented frame may overtake a fragmented one.
        is_valid = type(offset) is int and type(nbytes) is int and 0 < nbytes <= FRAME_BYTES_MAX
        if not is_valid or not fragment or not 0 <= offset <= nbytes - len(fragment):
            if type(nbytes) is int and nbytes > FRAME_BYTES_MAX:
                knobs.reached("FRAME_BYTES_MAX")
            self._reset()
            raise RemoteProtocolError("an invalid fragment of a GCS frame")
        if offset != self._received_bytes:
            self._reset()
            if offset != 0:
                return None
        self._parts.append(fragment)
        self._received_bytes += len(fragment)
        if self._received_bytes < nbytes:
            return None
        frame = b"".join(self._parts)
        self._reset()
        return frame

    def _reset(self) -> None:
        self._parts = []
        self._received_bytes = 0
