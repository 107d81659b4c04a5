"""A worker's crash-safe record of the tasks that must not run twice.

The record is part of the worker's shared-memory region (started_calls.py), so an update needs no
system call. The worker records the start of each such task, and its outcome, because results are
batched and a kill would lose the unsent ones. After a crash, the node forwards the recorded
outcomes and fails only the task that was running.
"""

import mmap
import struct

from zray.protocol import knobs
from zray.protocol.at_most_once import AtMostOnceRecord

AREA_BYTES = knobs.waits(1 << 18)
"""The size of the record. If it is full, the next task waits until the callers have taken the
results. A page takes memory only once it is written."""

_USED, _LATEST = 0, 1
"""The indexes of two header words: the bytes used by outcomes, and which entry is current."""
_ENTRIES = (2, 6)
"""The word indexes of the two range entries. The worker fills in the inactive one and then switches
to it with one atomic store."""
_CLIENT, _FIRST, _STARTED, _FINISHED = range(4)
"""The words of an entry. Items below _STARTED have started, those below _FINISHED have finished."""
HEADER_BYTES = 80
"""The size of the header before the outcomes. A header of zeros is an empty record."""
_OUTCOME_HEADER = struct.Struct("=8sQII")


def read_record(area: bytes) -> AtMostOnceRecord:
    """Parse a copy of a worker's area."""
    words = struct.unpack_from("=10Q", area)
    at = _ENTRIES[words[_LATEST] & 1]
    client, first, started, finished = words[at : at + 4]
    outcomes = []
    at, end = HEADER_BYTES, HEADER_BYTES + min(words[_USED], AREA_BYTES - HEADER_BYTES)
    while at < end:
        owner, number, item, nbytes = _OUTCOME_HEADER.unpack_from(area, at)
        at += _OUTCOME_HEADER.size
        outcomes.append((owner, number, item, area[at : at + nbytes]))
        at += nbytes
    return AtMostOnceRecord(struct.pack("=Q", client), first, started, started > finished, outcomes)


class AtMostOnceWriter:
    """Writes the record of one worker, which begins at offset ``start`` of its mapping."""

    def __init__(self, mapping: mmap.mmap, start: int) -> None:
        self._mapping = mapping
        self._start = start
        self.words = memoryview(mapping)[start : start + HEADER_BYTES].cast("Q")
        self._at = 0
        self._used = 0

    def start_range(self, client: bytes, first: int, low: int) -> None:
        """Switch to a batch's items from ``low`` on. After a kill in here, none has started."""
        latest = 1 - self.words[_LATEST]
        at = self._at = _ENTRIES[latest]
        self.words[at] = struct.unpack("=Q", client)[0]
        self.words[at + _FIRST] = first
        self.words[at + _STARTED] = self.words[at + _FINISHED] = low
        self.words[_LATEST] = latest

    def record_start(self, item: int) -> None:
        """Record that an item is about to run."""
        self.words[self._at + _STARTED] = item + 1

    def record_outcomes(self, client: bytes, first: int, item: int, outcomes: bytes) -> bool:
        """Record the outcomes of an item. Return False if the area is full until clear()."""
        begin = HEADER_BYTES + self._used
        end = begin + _OUTCOME_HEADER.size + len(outcomes)
        if end > AREA_BYTES:
            knobs.reached("AREA_BYTES")
            return False
        self._mapping[self._start + begin : self._start + end] = (
            _OUTCOME_HEADER.pack(client, first, item, len(outcomes)) + outcomes
        )
        self.words[_USED] = self._used = end - HEADER_BYTES
        self.words[self._at + _FINISHED] = item + 1
        return True

    def record_sent(self, item: int) -> None:
        """Mark an item as finished whose outcomes have already been sent."""
        self.words[self._at + _FINISHED] = item + 1

    @property
    def has_outcomes(self) -> bool:
        return self._used > 0

    def clear(self) -> None:
        """Discard the recorded outcomes, once they have all been sent."""
        self.words[_USED] = self._used = 0
