"""What has begun in a worker: memory of a node that outlives each of its workers.

What    One memory file for all workers of a node, a region each. A worker notes in its own the
        number of each call of an actor as it begins, by actor and caller, and behind those the
        tasks that must not run twice (at_most_once.py). When it is dead its node reads the region:
        callers send the other calls to the actor's next life.
Never   makes a system call for a note: that is one store into mapped memory. Opens nothing to
        read them: a worker may have died because no descriptor was left.
"""

from __future__ import annotations

import mmap
import os
import struct

from zray.protocol.at_most_once import NotedTasks

from .at_most_once import AREA_BYTES, HEAD_BYTES, TaskNotes, noted_tasks
from .memfd import memory_file

REGIONS = 1024
"""Workers that can take notes at a time; of the others nobody knows what had begun."""
_CALLS_BYTES = 1 << 18
"""Memory is taken by the page, as notes are made."""
REGION_BYTES = _CALLS_BYTES + AREA_BYTES

_ENTRY = struct.Struct("=16s8sQ")
_ENTRIES_MAX = _CALLS_BYTES // _ENTRY.size
_WORDS = _ENTRY.size // 8
_COUNT, _IS_FULL, _NOWHERE = 0, 1, 2
"""Words of the first entry: how many follow, whether some found no room, and what takes theirs."""

Begun = dict[bytes, dict[bytes, int]]
"""By actor and caller, the highest number of a call that has begun."""


class BegunCalls:
    """The whole file, in the node."""

    def __init__(self) -> None:
        self.descriptor = memory_file()
        """To be passed on to the workers."""
        os.ftruncate(self.descriptor, REGIONS * REGION_BYTES)
        self._free = list(range(REGIONS - 1, -1, -1))

    def take(self) -> int:
        """Return a region that is empty, -1 where there is none."""
        return self._free.pop() if self._free else -1

    def read(self, region: int) -> Begun | None:
        """Return what a dead worker had noted; None: it had no region, or too small a one."""
        if region < 0:
            return None
        at = region * REGION_BYTES
        count, is_full = struct.unpack("=QQ", os.pread(self.descriptor, 16, at))
        if is_full or count >= _ENTRIES_MAX:
            return None
        begun: Begun = {}
        rows = os.pread(self.descriptor, count * _ENTRY.size, at + _ENTRY.size)
        for actor, caller, number in _ENTRY.iter_unpack(rows):
            callers = begun.setdefault(actor, {})
            callers[caller] = max(number, callers.get(caller, 0))
        return begun

    def noted_tasks(self, region: int) -> NotedTasks | None:
        """Return the tasks that a dead worker had noted; None: it had no region."""
        if region < 0:
            return None
        at = region * REGION_BYTES + _CALLS_BYTES
        return noted_tasks(os.pread(self.descriptor, AREA_BYTES, at))

    def give_back(self, region: int) -> None:
        """Empty the region of a worker that is dead: another one may have it."""
        if region < 0:
            return
        at = region * REGION_BYTES
        (count,) = struct.unpack("=Q", os.pread(self.descriptor, 8, at))
        self._empty(at, (min(count, _ENTRIES_MAX - 1) + 1) * _ENTRY.size)
        self._empty(at + _CALLS_BYTES, HEAD_BYTES)
        self._free.append(region)

    def _empty(self, at: int, nbytes: int) -> None:
        """Write nothing where nothing is: that would take memory, and there may be none."""
        if os.pread(self.descriptor, nbytes, at).count(0) < nbytes:
            os.pwrite(self.descriptor, bytes(nbytes), at)

    def close(self) -> None:
        """Close the file."""
        os.close(self.descriptor)


class Notes:
    """The region of one worker, or memory that nobody reads.

    Args:
        descriptor: of the node's file.
        region: which is the worker's; -1: it has none.
    """

    def __init__(self, descriptor: int, region: int) -> None:
        self._mapping = (
            mmap.mmap(descriptor, REGION_BYTES, mmap.MAP_SHARED, offset=region * REGION_BYTES)
            if region >= 0
            else mmap.mmap(-1, REGION_BYTES)
        )
        self.descriptor = descriptor
        """Of the file still, though a mapping keeps one of its own: by it that one is found in a
        child, which is not to have it."""
        self.numbers = memoryview(self._mapping).cast("Q")
        """Where a call's number is stored, at the place that open() has named."""
        self.tasks = TaskNotes(self._mapping, _CALLS_BYTES)
        self._count = 0
        self._unused: list[int] = []

    def open(self, actor: bytes, caller: bytes) -> int:
        """Return the place in ``numbers`` for the calls of one caller to one actor."""
        entry = self._unused.pop() if self._unused else self._count + 1
        if entry == _ENTRIES_MAX:
            self.numbers[_IS_FULL] = 1
            return _NOWHERE
        # A worker that is killed here has an entry without a number, or none: nothing has begun.
        _ENTRY.pack_into(self._mapping, entry * _ENTRY.size, actor, caller, 0)
        if entry > self._count:
            self._count = self.numbers[_COUNT] = entry
        return entry * _WORDS + _WORDS - 1

    def close(self, place: int) -> None:
        """The actor of a place has ended: another one may have it."""
        if place != _NOWHERE:
            self.numbers[place] = 0
            self._unused.append(place // _WORDS)
