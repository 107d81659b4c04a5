"""The shared memory of a group on one node.

The segment is an anonymous file, so it is freed with the last rank, however that exits. It holds:

- a header with each rank's sleep flag and exit reason;
- one control block for all ranks, with their round numbers, call descriptions and lanes;
- one control block for each pair of ranks, for send() and recv().

An eight-byte word is written atomically, and fence() orders it after earlier writes.
"""

import hashlib
import mmap
import os
from collections.abc import Sequence
from threading import Lock

import numpy as np

from zray.protocol import knobs
from zray.store.memfd import PAGE_BYTES, commit, memory_file, seal
from zray.util.collective.buffers import Lanes, PeerReader

LANE_BYTES = knobs.tunes(1 << 20)
"""A lane should stay in the cache while one rank writes it and the others read it. On two cores
with 0.5 MiB of cache each, lanes of 0.5 and 2 MiB took 1.1 to 1.4 times as long."""
PAIR_LANE_BYTES = knobs.tunes(1 << 18)
"""The size of a lane between two ranks."""
TEXT_BYTES = knobs.counts(512)
"""The space for one call description or exit reason."""


class ControlBlock:
    """One rank's view of the memory that `size` ranks share for their operations."""

    def __init__(
        self,
        memory: mmap.mmap,
        offset: int,
        *,
        local_rank: int,
        size: int,
        lane_bytes: int,
        peer_reader: PeerReader | None = None,
    ) -> None:
        bytes_of = memoryview(memory)
        self.rounds = bytes_of[offset : offset + 8 * size].cast("q")
        calls = offset + _round_up_to_page(8 * size)
        self._calls = [
            [
                bytes_of[start : start + TEXT_BYTES]
                for start in _slot_offsets(TEXT_BYTES, calls, size, parity)
            ]
            for parity in (0, 1)
        ]
        lanes = calls + _round_up_to_page(2 * size * TEXT_BYTES)
        data = np.frombuffer(memory, np.uint8, 2 * size * lane_bytes, lanes)
        self.lanes = Lanes(data, local_rank, size, peer_reader)

    def write_call(self, call: bytes) -> None:
        """Publish this rank's call description, before the barrier."""
        lanes = self.lanes
        self._calls[(lanes.round + 1) & 1][lanes.local_rank][: len(call)] = call

    def all_calls_match(self, call: bytes) -> bool:
        """Return whether all ranks published this description before the last barrier."""
        length = len(call)
        return all(slot[:length] == call for slot in self._calls[self.lanes.round & 1])

    def calls(self) -> list[str]:
        """Return each rank's description from before the last barrier."""
        return [_decode_text(slot) for slot in self._calls[self.lanes.round & 1]]


class Segment:
    """One rank's mapping of the shared memory of `size` ranks. It takes ownership of `fd`."""

    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self._size = size
        self._memory = mmap.mmap(fd, _segment_bytes(size))
        header = memoryview(self._memory)
        self.asleep = header[:size]
        """A flag for each local rank that needs a wakeup."""
        self.aborted = header[size : size + 1]
        """Set to 1 when a rank has abandoned an operation and written its exit reason."""
        self._exit_reasons = [
            header[start : start + TEXT_BYTES]
            for start in _slot_offsets(TEXT_BYTES, _round_up_to_page(size + 1), size, 0)
        ]

    def group_block(self, local_rank: int, peer_reader: PeerReader) -> ControlBlock:
        """Return the control block that all ranks share."""
        return ControlBlock(
            self._memory,
            _header_bytes(self._size),
            local_rank=local_rank,
            size=self._size,
            lane_bytes=LANE_BYTES,
            peer_reader=peer_reader,
        )

    def pair_block(self, local_rank: int, other: int) -> ControlBlock:
        """Return the control block of a pair of ranks, and commit its memory."""
        low, high = sorted((local_rank, other))
        nbytes = _block_bytes(2, PAIR_LANE_BYTES)
        pair = high * (high - 1) // 2 + low
        offset = _header_bytes(self._size) + _block_bytes(self._size, LANE_BYTES) + pair * nbytes
        commit(self._fd, offset, nbytes)
        return ControlBlock(
            self._memory,
            offset,
            local_rank=int(local_rank > other),
            size=2,
            lane_bytes=PAIR_LANE_BYTES,
        )

    def write_exit_reason(self, local_rank: int, text: str) -> None:
        """Write a rank's exit reason. It must be written before the rank's sockets close."""
        encoded = encode_text(text)
        self._exit_reasons[local_rank][: len(encoded)] = encoded

    def exit_reasons(self) -> list[str]:
        return [_decode_text(slot) for slot in self._exit_reasons]

    def exit_reason(self, local_rank: int) -> str:
        """Return a rank's exit reason, or "" if it wrote none."""
        return _decode_text(self._exit_reasons[local_rank])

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
        commit(fd, 0, _header_bytes(size) + _block_bytes(size, LANE_BYTES))
    except BaseException:
        os.close(fd)
        raise
    return fd


def encode_text(text: str) -> bytes:
    """Encode text for shared memory: truncated if necessary, and NUL-terminated."""
    encoded = text.encode()
    if len(encoded) >= TEXT_BYTES:
        knobs.reached("TEXT_BYTES")
        # Ranks compare these texts, so a difference in the omitted part must remain visible.
        end = f"… ({hashlib.blake2b(encoded, digest_size=8).hexdigest()})".encode()
        encoded = encoded[: TEXT_BYTES - 1 - len(end)].decode(errors="ignore").encode() + end
    return encoded + b"\0"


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


def _decode_text(slot: memoryview) -> str:
    return bytes(slot).partition(b"\0")[0].decode(errors="replace")


def _slot_offsets(nbytes: int, offset: int, count: int, parity: int) -> Sequence[int]:
    first = offset + parity * count * nbytes
    return range(first, first + count * nbytes, nbytes)


def _round_up_to_page(nbytes: int) -> int:
    return -(-nbytes // PAGE_BYTES) * PAGE_BYTES


def _header_bytes(size: int) -> int:
    return _round_up_to_page(size + 1) + _round_up_to_page(size * TEXT_BYTES)


def _block_bytes(size: int, lane_bytes: int) -> int:
    metadata_bytes = _round_up_to_page(8 * size) + _round_up_to_page(2 * size * TEXT_BYTES)
    return metadata_bytes + 2 * size * lane_bytes


def _segment_bytes(size: int) -> int:
    pairs = size * (size - 1) // 2
    return (
        _header_bytes(size)
        + _block_bytes(size, LANE_BYTES)
        + pairs * _block_bytes(2, PAIR_LANE_BYTES)
    )
