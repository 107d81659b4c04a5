"""The shared memory of a group on one node.

The segment is an anonymous file, so it is freed with the last rank, however that exits. It holds:

- a header with each rank's sleep flag and exit reason;
- one control block for all ranks, with their round numbers, call descriptions and lanes;
- one control block for each pair of ranks, for send() and recv().

An eight-byte word is written atomically, and fence() orders it after earlier writes.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from threading import Lock

import numpy as np

from zray.store.memfd import PAGE_BYTES, commit, memory_file, seal
from zray.util.collective.buffers import Lanes, Reads

LANE_BYTES = 1 << 20
"""A lane should stay in the cache while one rank writes it and the others read it. On two cores
with 0.5 MiB of cache each, lanes of 0.5 and 2 MiB took 1.1 to 1.4 times as long."""
PAIR_LANE_BYTES = 1 << 18
WORDS_BYTES = 512
"""The space for one call description or exit reason."""


class Board:
    """One rank's view of the memory that `size` ranks share for their operations."""

    def __init__(
        self,
        memory: mmap.mmap,
        offset: int,
        *,
        place: int,
        size: int,
        lane_bytes: int,
        reach: Reads | None = None,
    ) -> None:
        bytes_of = memoryview(memory)
        self.rounds = bytes_of[offset : offset + 8 * size].cast("q")
        calls = offset + _whole_pages(8 * size)
        self._calls = [
            [
                bytes_of[start : start + WORDS_BYTES]
                for start in _every(WORDS_BYTES, calls, size, parity)
            ]
            for parity in (0, 1)
        ]
        lanes = calls + _whole_pages(2 * size * WORDS_BYTES)
        data = np.frombuffer(memory, np.uint8, 2 * size * lane_bytes, lanes)
        self.lanes = Lanes(data, place, size, reach)

    def write_call(self, call: bytes) -> None:
        """Publish this rank's call description, before the barrier."""
        lanes = self.lanes
        self._calls[(lanes.round + 1) & 1][lanes.place][: len(call)] = call

    def is_called_by_all(self, call: bytes) -> bool:
        """Return whether all ranks published this description before the last barrier."""
        length = len(call)
        return all(slot[:length] == call for slot in self._calls[self.lanes.round & 1])

    def calls(self) -> list[str]:
        """Return each rank's description from before the last barrier."""
        return [_text(slot) for slot in self._calls[self.lanes.round & 1]]


class Segment:
    """One rank's mapping of the shared memory of `size` ranks. It takes ownership of `fd`."""

    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self._size = size
        self._memory = mmap.mmap(fd, _segment_bytes(size))
        header = memoryview(self._memory)
        self.asleep = header[:size]
        """A flag for each local rank that needs a wakeup."""
        self.ended = header[size : size + 1]
        """Set to 1 when a rank has abandoned an operation and written its exit reason."""
        self._last_words = [
            header[start : start + WORDS_BYTES]
            for start in _every(WORDS_BYTES, _whole_pages(size + 1), size, 0)
        ]

    def board_of_all(self, local_rank: int, peer_reader: Reads) -> Board:
        """Return the control block that all ranks share."""
        return Board(
            self._memory,
            _head_bytes(self._size),
            place=local_rank,
            size=self._size,
            lane_bytes=LANE_BYTES,
            reach=peer_reader,
        )

    def board_of_two(self, local_rank: int, other: int) -> Board:
        """Return the control block of a pair of ranks, and commit its memory."""
        low, high = sorted((local_rank, other))
        nbytes = _board_bytes(2, PAIR_LANE_BYTES)
        pair = high * (high - 1) // 2 + low
        offset = _head_bytes(self._size) + _board_bytes(self._size, LANE_BYTES) + pair * nbytes
        commit(self._fd, offset, nbytes)
        return Board(
            self._memory, offset, place=int(local_rank > other), size=2, lane_bytes=PAIR_LANE_BYTES
        )

    def write_last_words(self, local_rank: int, text: str) -> None:
        """Write a rank's exit reason. It must be written before the rank's sockets close."""
        encoded = packed(text)
        self._last_words[local_rank][: len(encoded)] = encoded

    def all_last_words(self) -> list[str]:
        return [_text(slot) for slot in self._last_words]

    def last_words(self, local_rank: int) -> str:
        """Return a rank's exit reason, or "" if it wrote none."""
        return _text(self._last_words[local_rank])

    def close(self) -> None:
        """Close the file. The memory is freed with the last array that views it."""
        os.close(self._fd)


def new_segment(size: int) -> int:
    """Create the file for `size` ranks and return its descriptor. Raise OSError without memory."""
    fd = memory_file()
    try:
        os.ftruncate(fd, _segment_bytes(size))
        seal(fd)
        # The memory of a pair is committed at its first transfer.
        commit(fd, 0, _head_bytes(size) + _board_bytes(size, LANE_BYTES))
    except BaseException:
        os.close(fd)
        raise
    return fd


def packed(text: str) -> bytes:
    """Encode text for shared memory: truncated if necessary, and NUL-terminated."""
    return text.encode()[: WORDS_BYTES - 1] + b"\0"


def fence() -> None:
    """Issue a full memory barrier, which takes 0.1 us.

    Releasing a lock has release semantics and taking one has acquire semantics, and no processor
    reorders the two.
    """
    # Use a new lock, because a Ctrl-C here would leave a shared one locked forever.
    lock = Lock()
    lock.acquire()
    lock.release()
    lock.acquire()
    lock.release()


def _text(slot: memoryview) -> str:
    return bytes(slot).partition(b"\0")[0].decode(errors="replace")


def _every(nbytes: int, offset: int, count: int, parity: int) -> Sequence[int]:
    first = offset + parity * count * nbytes
    return range(first, first + count * nbytes, nbytes)


def _whole_pages(nbytes: int) -> int:
    return -(-nbytes // PAGE_BYTES) * PAGE_BYTES


def _head_bytes(size: int) -> int:
    return _whole_pages(size + 1) + _whole_pages(size * WORDS_BYTES)


def _board_bytes(size: int, lane_bytes: int) -> int:
    metadata_bytes = _whole_pages(8 * size) + _whole_pages(2 * size * WORDS_BYTES)
    return metadata_bytes + 2 * size * lane_bytes


def _segment_bytes(size: int) -> int:
    pairs = size * (size - 1) // 2
    return (
        _head_bytes(size)
        + _board_bytes(size, LANE_BYTES)
        + pairs * _board_bytes(2, PAIR_LANE_BYTES)
    )
