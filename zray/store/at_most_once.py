"""Tasks that must not run twice: which one runs, and outcomes of others that have not left yet.

What    A part of a worker's region of started_calls.py. The worker notes each such task as it
        begins, and its outcome as it ends: results gather before they are sent, and a kill takes
        them with it. Its node sends those on, and knows which one task has failed.
Never   makes a system call for a note.
"""

from __future__ import annotations

import mmap
import struct

from zray.protocol.at_most_once import NotedTasks

AREA_BYTES = 1 << 18
"""Memory is taken by the page, as notes are made."""

_USED, _LATEST = 0, 1
"""Words: how many bytes of outcomes there are, and which of two entries has the latest range."""
_ENTRIES = (2, 6)
"""Words where these begin. The other one is filled in, and then becomes the latest in one store."""
_CLIENT, _FIRST, _BEGUN, _ENDED = range(4)
"""Words of an entry: items below BEGUN have begun, those below ENDED have ended."""
HEAD_BYTES = 80
"""Before the outcomes. Without it there are no notes."""
_HEAD = struct.Struct("=8sQII")


def noted_tasks(area: bytes) -> NotedTasks:
    """Return the notes in a copy of a worker's area."""
    words = struct.unpack_from("=10Q", area)
    at = _ENTRIES[words[_LATEST] & 1]
    client, first, begun, ended = words[at : at + 4]
    outcomes = []
    at, end = HEAD_BYTES, HEAD_BYTES + min(words[_USED], AREA_BYTES - HEAD_BYTES)
    while at < end:
        owner, number, item, nbytes = _HEAD.unpack_from(area, at)
        at += _HEAD.size
        outcomes.append((owner, number, item, area[at : at + nbytes]))
        at += nbytes
    return NotedTasks(struct.pack("=Q", client), first, begun, begun > ended, outcomes)


class TaskNotes:
    """The notes of one worker, in its mapping from ``start`` on."""

    def __init__(self, mapping: mmap.mmap, start: int) -> None:
        self._mapping = mapping
        self._start = start
        self.words = memoryview(mapping)[start : start + HEAD_BYTES].cast("Q")
        self._at = 0
        self._used = 0

    def open(self, client: bytes, first: int, low: int) -> None:
        """Come to items from ``low`` on of a batch. Who is killed in here has begun none."""
        latest = 1 - self.words[_LATEST]
        at = self._at = _ENTRIES[latest]
        self.words[at] = struct.unpack("=Q", client)[0]
        self.words[at + _FIRST] = first
        self.words[at + _BEGUN] = self.words[at + _ENDED] = low
        self.words[_LATEST] = latest

    def begun(self, item: int) -> None:
        """Note that an item is about to run."""
        self.words[self._at + _BEGUN] = item + 1

    def ended(self, client: bytes, first: int, item: int, outcomes: bytes) -> bool:
        """Note what came of an item; False: there is no room before clear()."""
        begin = HEAD_BYTES + self._used
        end = begin + _HEAD.size + len(outcomes)
        if end > AREA_BYTES:
            return False
        self._mapping[self._start + begin : self._start + end] = (
            _HEAD.pack(client, first, item, len(outcomes)) + outcomes
        )
        self.words[_USED] = self._used = end - HEAD_BYTES
        self.words[self._at + _ENDED] = item + 1
        return True

    def has_left(self, item: int) -> None:
        """What came of an item has been sent, and needs no note."""
        self.words[self._at + _ENDED] = item + 1

    @property
    def has_outcomes(self) -> bool:
        """Whether clear() has anything to do."""
        return self._used > 0

    def clear(self) -> None:
        """All outcomes that were noted have been sent."""
        self.words[_USED] = self._used = 0
