"""A crash-safe record of the actor calls that have started in each worker.

A node has one memory file with a region for each worker. As a call starts, the worker stores its
number under the actor and the caller, which is a single write to mapped memory (0.1 us). After the
worker has died, the node reads the region, and callers resend the calls that had not started to the
actor's next incarnation. The second half of a region belongs to at_most_once.py.

The node opens no file to read a region, because the worker may have died from a lack of
descriptors.
"""

import mmap
import os
import struct
import sys

from zray.protocol import knobs
from zray.protocol.at_most_once import AtMostOnceRecord

from .at_most_once import AREA_BYTES, HEADER_BYTES, AtMostOnceWriter, read_record
from .memfd import memory_file

REGIONS = knobs.raises(1024)
"""The number of a node's workers that record which calls have started. If a further worker dies,
all calls that were sent to it count as started: they use a retry, or fail with the actor's
error."""
_CALLS_BYTES = 1 << 18
"""The part of a region for calls. A page takes memory only once it is written."""
REGION_BYTES = _CALLS_BYTES + AREA_BYTES

_ENTRY = struct.Struct("=16s8sQ")
_ENTRIES_MAX = knobs.raises(_CALLS_BYTES // _ENTRY.size)
"""The same limit for the pairs of an actor and a caller in one worker."""
_WORDS = _ENTRY.size // 8
_COUNT, _OVERFLOW, _DUMMY_SLOT, _OPEN_CALLS = 0, 1, 2, 3
"""The words of the header entry: the number of entries, the number of pairs without an entry, a
dummy slot for their calls, and the number of running calls that outlive their callers."""

StartedCalls = dict[bytes, dict[bytes, int]]
"""The highest number of a call that has started, by actor and caller."""


def killed_in_call(actor: str) -> str:
    return (
        f"zray: {actor} was killed in a method whose calls to journaled actors and whose steps"
        " stand. That method finishes only if the actor restarts or resumes"
    )


class StartedCallsFile:
    """The node's side: the file with all regions."""

    def __init__(self) -> None:
        self.descriptor = memory_file()
        """The descriptor to pass to workers."""
        os.ftruncate(self.descriptor, REGIONS * REGION_BYTES)
        self._free = list(range(REGIONS - 1, -1, -1))

    def allocate(self) -> int:
        """Allocate an empty region. Return -1 if none is free."""
        if not self._free:
            knobs.reached("REGIONS")
            return -1
        return self._free.pop()

    def read(self, region: int) -> StartedCalls | None:
        """Return a dead worker's started calls, or None if it had no region or overflowed it."""
        if region < 0:
            return None
        at = region * REGION_BYTES
        count, overflow = struct.unpack("=QQ", os.pread(self.descriptor, 16, at))
        if overflow or count >= _ENTRIES_MAX:
            return None
        started: StartedCalls = {}
        rows = os.pread(self.descriptor, count * _ENTRY.size, at + _ENTRY.size)
        for actor, caller, number in _ENTRY.iter_unpack(rows):
            callers = started.setdefault(actor, {})
            callers[caller] = max(number, callers.get(caller, 0))
        return started

    def count_open_calls(self, region: int) -> int:
        """Return the number of a dead worker's calls that had called journaled actors or steps."""
        if region < 0:
            return 0
        data = os.pread(self.descriptor, 8, region * REGION_BYTES + 8 * _OPEN_CALLS)
        return int.from_bytes(data, sys.byteorder)

    def read_at_most_once(self, region: int) -> AtMostOnceRecord | None:
        """Return a dead worker's record of at-most-once tasks, or None if it had no region."""
        if region < 0:
            return None
        at = region * REGION_BYTES + _CALLS_BYTES
        return read_record(os.pread(self.descriptor, AREA_BYTES, at))

    def free(self, region: int) -> None:
        """Clear and free the region of a dead worker."""
        if region < 0:
            return
        at = region * REGION_BYTES
        (count,) = struct.unpack("=Q", os.pread(self.descriptor, 8, at))
        self._zero(at, (min(count, _ENTRIES_MAX - 1) + 1) * _ENTRY.size)
        self._zero(at + _CALLS_BYTES, HEADER_BYTES)
        self._free.append(region)

    def _zero(self, at: int, nbytes: int) -> None:
        """Zero a range unless it is already zero: a write could need memory that is missing."""
        if os.pread(self.descriptor, nbytes, at).count(0) < nbytes:
            os.pwrite(self.descriptor, bytes(nbytes), at)

    def close(self) -> None:
        os.close(self.descriptor)


class StartedCallsWriter:
    """The worker's side: its own region.

    Args:
        descriptor: the node's file.
        region: the worker's region, or -1 to write to memory that the node does not read.
    """

    def __init__(self, descriptor: int, region: int) -> None:
        self._mapping = (
            mmap.mmap(descriptor, REGION_BYTES, mmap.MAP_SHARED, offset=region * REGION_BYTES)
            if region >= 0
            else mmap.mmap(-1, REGION_BYTES)
        )
        self.descriptor = descriptor
        """Kept open so that a forked child can identify and close the mapping's duplicate of it."""
        self.numbers = memoryview(self._mapping).cast("Q")
        """The array in which the worker stores call numbers, at the index that open() returns."""
        self.tasks = AtMostOnceWriter(self._mapping, _CALLS_BYTES)
        self._count = 0
        self._unused: list[int] = []
        self._open_calls: set[int] = set()

    def mark_open(self, call: object, *, is_open: bool) -> None:
        """Record whether a kill of this worker would cut a call in half."""
        (self._open_calls.add if is_open else self._open_calls.discard)(id(call))
        self.numbers[_OPEN_CALLS] = len(self._open_calls)

    def open(self, actor: bytes, caller: bytes) -> int:
        """Return the index in ``numbers`` for the calls from one caller to one actor."""
        entry = self._unused.pop() if self._unused else self._count + 1
        if entry == _ENTRIES_MAX:
            knobs.reached("_ENTRIES_MAX")
            self.numbers[_OVERFLOW] += 1
            return _DUMMY_SLOT
        # A kill here leaves no entry, or one with the number 0. Both mean that no call started.
        _ENTRY.pack_into(self._mapping, entry * _ENTRY.size, actor, caller, 0)
        if entry > self._count:
            self._count = self.numbers[_COUNT] = entry
        return entry * _WORDS + _WORDS - 1

    def close(self, index: int) -> None:
        """Free the entry at this index after its actor has ended, or its caller is gone."""
        if index == _DUMMY_SLOT:
            self.numbers[_OVERFLOW] = max(0, self.numbers[_OVERFLOW] - 1)
        else:
            self.numbers[index] = 0
            self._unused.append(index // _WORDS)
