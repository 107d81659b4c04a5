"""Which part of the node's file on disk is whose, for objects that memory has no room for.

What    First fit among few and large extents: the file stays as short as it can.
Never   touches the file, or says when one is to be used.
"""

from __future__ import annotations

from zray.protocol.outcome import ON_DISK

from .allocator import Extent


class DiskRoom:
    """The extents on disk of one node."""

    def __init__(self, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        self._taken: dict[int, int] = {}
        """Offset -> bytes, in the order of the file."""

    def allocate(self, nbytes: int) -> Extent:
        """Hand out an extent. Nothing is behind it yet."""
        size = -(-nbytes // self._page_bytes) * self._page_bytes
        begin = ON_DISK
        for offset, length in self._taken.items():
            if offset - begin >= size:
                break
            begin = offset + length
        self._taken[begin] = size
        self._taken = dict(sorted(self._taken.items()))
        return Extent(begin, size, fresh=True)

    def length(self, offset: int) -> int:
        """Return the length of an extent. Raises KeyError where there is none."""
        return self._taken[offset]

    def free(self, offset: int) -> None:
        """Take an extent back. Raises KeyError where there is none."""
        del self._taken[offset]

    def check(self) -> None:
        """Assert that no two extents meet."""
        end = ON_DISK
        for offset, nbytes in self._taken.items():
            assert offset >= end, f"the extent at {offset} begins before another one ends"
            end = offset + nbytes
