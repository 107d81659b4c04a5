"""Byte strings that consist of several buffers, for scatter-gather I/O."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from . import knobs

Buffer = bytes | memoryview

LONG_BYTES = knobs.tunes(8 * 1024)
"""A buffer of this size is passed on by reference. A shorter one is cheaper to copy."""


class BufferChain:
    """The concatenation of buffers, which are not copied."""

    __slots__ = ("_offsets", "buffers")

    def __init__(self, buffers: Sequence[Buffer]) -> None:
        self.buffers = buffers
        self._offsets = list(accumulate(map(len, buffers), initial=0))

    def __len__(self) -> int:
        return self._offsets[-1]

    def __bytes__(self) -> bytes:
        return b"".join(self.buffers)

    def views(self, start: int, stop: int) -> Sequence[Buffer]:
        """Return the buffers that make up a range of the bytes."""
        offsets = self._offsets
        if not start and stop >= offsets[-1]:
            return self.buffers
        views: list[Buffer] = []
        for index in range(bisect_right(offsets, start) - 1, len(self.buffers)):
            offset = offsets[index]
            if offset >= stop:
                break
            views.append(memoryview(self.buffers[index])[max(0, start - offset) : stop - offset])
        return views


def concatenate(buffers: Sequence[Buffer]) -> bytes | BufferChain:
    """Join buffers if all are short, or else chain them."""
    return b"".join(buffers) if max(map(len, buffers)) < LONG_BYTES else BufferChain(buffers)
