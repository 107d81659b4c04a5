"""The memory of a group on one node: what its ranks tell each other, and their lanes.

What    A file in memory without a name, so that it goes with the last rank, however that ends. It
        has a circle of all ranks and one of each pair, for what two send each other: rounds, the
        calls under way, lanes. And for all: who sleeps, and last words.
Never   waits. A word of eight bytes is written at once, and fence() keeps what was written before
        in front of it.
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
"""A piece of an array that stays in the cache while a rank writes it and the others read it. On two
cores with 0.5 MiB of cache each, lanes of 0.5 and 2 MiB took 1.1 to 1.4 times as long."""
PAIR_LANE_BYTES = 1 << 18
WORDS_BYTES = 512
"""What a rank says of its call, or at its end."""


class Board:
    """What some ranks share for their operations, as one of them sees it.

    Args:
        memory: where it lies.
        offset: of its first byte there.
        place: of this rank among them.
        size: how many ranks they are.
        lane_bytes: of each lane.
        reach: reads the memory of the others, if anything does.
    """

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
            [bytes_of[at : at + WORDS_BYTES] for at in _every(WORDS_BYTES, calls, size, turn)]
            for turn in (0, 1)
        ]
        lanes = calls + _whole_pages(2 * size * WORDS_BYTES)
        data = np.frombuffer(memory, np.uint8, 2 * size * lane_bytes, lanes)
        self.lanes = Lanes(data, place, size, reach)

    def write_call(self, call: bytes) -> None:
        """Say what this rank calls, before it meets the others."""
        lanes = self.lanes
        self._calls[(lanes.round + 1) & 1][lanes.place][: len(call)] = call

    def is_called_by_all(self, call: bytes) -> bool:
        """Return whether all ranks that were met call the same."""
        length = len(call)
        return all(words[:length] == call for words in self._calls[self.lanes.round & 1])

    def calls(self) -> list[str]:
        """Return what each of the ranks that were met calls."""
        return [_text(words) for words in self._calls[self.lanes.round & 1]]


class Segment:
    """The memory of a group on one node, mapped by one of its ranks.

    Args:
        fd: of the file, which this closes.
        size: how many ranks the group has on this node.
    """

    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self._size = size
        self._memory = mmap.mmap(fd, _segment_bytes(size))
        words = memoryview(self._memory)
        self.asleep = words[:size]
        """Who wants to be woken, by place."""
        self.ended = words[size : size + 1]
        """1 once a rank has ended the group with last words, since it left an operation."""
        self._last_words = [
            words[at : at + WORDS_BYTES]
            for at in _every(WORDS_BYTES, _whole_pages(size + 1), size, 0)
        ]

    def board_of_all(self, place: int, reach: Reads) -> Board:
        """Return what all ranks share; reach: reads the memory of the others."""
        return Board(
            self._memory,
            _head_bytes(self._size),
            place=place,
            size=self._size,
            lane_bytes=LANE_BYTES,
            reach=reach,
        )

    def board_of_two(self, place: int, other: int) -> Board:
        """Return what two ranks share, with memory behind it."""
        low, high = sorted((place, other))
        nbytes = _board_bytes(2, PAIR_LANE_BYTES)
        pair = high * (high - 1) // 2 + low
        offset = _head_bytes(self._size) + _board_bytes(self._size, LANE_BYTES) + pair * nbytes
        commit(self._fd, offset, nbytes)
        return Board(
            self._memory, offset, place=int(place > other), size=2, lane_bytes=PAIR_LANE_BYTES
        )

    def write_last_words(self, place: int, text: str) -> None:
        """Say why a rank goes, before its streams end."""
        words = packed(text)
        self._last_words[place][: len(words)] = words

    def all_last_words(self) -> list[str]:
        """Return why each rank has gone, by place."""
        return [_text(words) for words in self._last_words]

    def last_words(self, place: int) -> str:
        """Return why a rank has gone; "" where it could not say."""
        return _text(self._last_words[place])

    def close(self) -> None:
        """Let go of the file; the memory goes with the last array over it."""
        os.close(self._fd)


def new_segment(size: int) -> int:
    """Make the file for so many ranks; returns its descriptor.

    Raises OSError where there is no memory for it.
    """
    fd = memory_file()
    try:
        os.ftruncate(fd, _segment_bytes(size))
        seal(fd)
        # Memory for pairs comes when they first send.
        commit(fd, 0, _head_bytes(size) + _board_bytes(size, LANE_BYTES))
    except BaseException:
        os.close(fd)
        raise
    return fd


def packed(text: str) -> bytes:
    """Return words as they stand in shared memory: cut where they are too long, with an end."""
    return text.encode()[: WORDS_BYTES - 1] + b"\0"


def fence() -> None:
    """Keep what was written or read before this before what comes after it.

    A lock is let go with a release and taken with an acquire, and no processor moves either over
    the other. 0.1 us.
    """
    # A lock that all share would stay taken for ever after a Ctrl-C in the midst of this.
    lock = Lock()
    lock.acquire()
    lock.release()
    lock.acquire()
    lock.release()


def _text(words: memoryview) -> str:
    return bytes(words).partition(b"\0")[0].decode(errors="replace")


def _every(nbytes: int, offset: int, count: int, turn: int) -> Sequence[int]:
    first = offset + turn * count * nbytes
    return range(first, first + count * nbytes, nbytes)


def _whole_pages(nbytes: int) -> int:
    return -(-nbytes // PAGE_BYTES) * PAGE_BYTES


def _head_bytes(size: int) -> int:
    return _whole_pages(size + 1) + _whole_pages(size * WORDS_BYTES)


def _board_bytes(size: int, lane_bytes: int) -> int:
    words = _whole_pages(8 * size) + _whole_pages(2 * size * WORDS_BYTES)
    return words + 2 * size * lane_bytes


def _segment_bytes(size: int) -> int:
    pairs = size * (size - 1) // 2
    return (
        _head_bytes(size)
        + _board_bytes(size, LANE_BYTES)
        + pairs * _board_bytes(2, PAIR_LANE_BYTES)
    )
