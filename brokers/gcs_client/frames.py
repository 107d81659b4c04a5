"""Fragments and reassembles GCS frames that are too large for one message on a peer link.

A link also carries urgent messages, so it limits the size of each. A value of the key-value table
can exceed that limit. Each fragment carries its offset and the size of its frame.
"""

from __future__ import annotations

from collections.abc import Iterator

from zray.errors import RemoteProtocolError

PIECE_BYTES = 1 << 20
FRAME_BYTES_MAX = 80 << 20
"""Enough for a value of 64 MiB and the rest of its message."""


def pieces(frame: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the (offset, fragment) pairs of a frame in order."""
    if len(frame) <= PIECE_BYTES:
        yield 0, frame
        return
    for offset in range(0, len(frame), PIECE_BYTES):
        yield offset, frame[offset : offset + PIECE_BYTES]


class Assembly:
    """Reassembles the frames of one direction of a link, whose fragments arrive in order."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._have_bytes = 0

    def take(self, offset: int, nbytes: int, fragment: bytes) -> bytes | None:
        """Add a fragment, and return the frame of `nbytes` bytes if it is now complete.

        A fragment out of sequence discards the partial frame. The sender retransmits it whole.

        Raises:
            RemoteProtocolError: the frame's size or the fragment's offset is invalid.
        """
        if offset == 0 and len(fragment) == nbytes:
            return fragment  # An unfragmented frame may overtake a fragmented one.
        is_valid = type(offset) is int and type(nbytes) is int and 0 < nbytes <= FRAME_BYTES_MAX
        if not is_valid or not fragment or not 0 <= offset <= nbytes - len(fragment):
            self._forget()
            raise RemoteProtocolError("an invalid fragment of a GCS frame")
        if offset != self._have_bytes:
            self._forget()
            if offset != 0:
                return None
        self._parts.append(fragment)
        self._have_bytes += len(fragment)
        if self._have_bytes < nbytes:
            return None
        frame = b"".join(self._parts)
        self._forget()
        return frame

    def _forget(self) -> None:
        self._parts = []
        self._have_bytes = 0
