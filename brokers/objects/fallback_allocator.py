"""Allocates extents in the fallback file, for objects that do not fit into shared memory.

The extents are few and large, so first fit is fast enough, and it keeps the file short.
"""

from zray.protocol.outcome import ON_DISK

from .allocator import Extent


class FallbackAllocator:
    """The extents in the fallback file of one node."""

    def __init__(self, page_bytes: int) -> None:
        self._page_bytes = page_bytes
        self._allocated: dict[int, int] = {}
        """The size of each extent by offset, in file order."""

    def allocate(self, nbytes: int) -> Extent:
        """Allocate an extent, which has no disk space reserved yet."""
        size = -(-nbytes // self._page_bytes) * self._page_bytes
        begin = ON_DISK
        for offset, length in self._allocated.items():
            if offset - begin >= size:
                break
            begin = offset + length
        self._allocated[begin] = size
        self._allocated = dict(sorted(self._allocated.items()))
        return Extent(begin, size, fresh=True)

    def length(self, offset: int) -> int:
        """Return the length of the extent at an offset. Raise KeyError if there is none."""
        return self._allocated[offset]

    def free(self, offset: int) -> None:
        """Free the extent at an offset. Raise KeyError if there is none."""
        del self._allocated[offset]

    def check(self) -> None:
        """Assert that no extents overlap."""
        end = ON_DISK
        for offset, nbytes in self._allocated.items():
            assert offset >= end, f"the extent at {offset} begins before another one ends"
            end = offset + nbytes
