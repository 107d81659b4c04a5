"""The records of a log: bytes that say themselves whether they are whole, and what came before.

What    A file begins with its mark, eight random bytes, and so does each record in it: behind a
        damaged one the next is found by them, and no value that looks like a record is taken for
        one. The checksum of a record covers the one of the record before it. sound_records() reads
        a file; unbroken() says what several of them hold together. What was torn when the power
        went had not been acknowledged, so the log ends before it. Of a write of several records any
        part may be there, and each says how many of that write come before it; one that is missing
        before a later write was written whole once, and is damage. A record is an entry, or a vote,
        which has the index of the entry before it.
Never   opens a file; knows what an entry means.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from zray.errors import GcsError

from ..raft.log import ENTRY, VOTE, VOTERS, LogEntry, Vote

VERSION = 1
MARK_BYTES = 8
_MAGIC = b"zray log"
_FILE = struct.Struct("<8sHxx8sI")
"""Magic, version, mark, crc32 of these."""

FILE_HEAD_BYTES = _FILE.size
_CHECKED = struct.Struct("<8sI")
"""Mark, and crc32 of all that follows."""

_HEAD = struct.Struct("<IIHHQQ")
"""Checksum of the record before, bytes of the body, kind, place in its write, index, term."""

_PLACE_MAX = 0xFFFF

_BODY_AT = _CHECKED.size + _HEAD.size


class BrokenLogError(GcsError):
    """A record is missing that was whole once; the message names it."""


@dataclass(frozen=True, slots=True)
class Record:
    """One of them, from `start` to `end` of its file; `place` others of its write are before it."""

    entry: LogEntry
    place: int
    before: int
    checksum: int
    start: int
    end: int

    @property
    def index(self) -> int:
        """Of the entry, or of the one before a vote."""
        return self.entry.index

    @property
    def is_vote(self) -> bool:
        """Whether it is a vote."""
        return self.entry.kind == VOTE

    @property
    def previous(self) -> int:
        """The index of the entry before it."""
        return self.entry.index - (not self.is_vote)

    @property
    def vote(self) -> Vote:
        """The vote that it is."""
        return Vote(self.entry.term, self.entry.body)


class LogFile(NamedTuple):
    """What one file holds."""

    name: str
    records: Sequence[Record]


def file_head(mark: bytes) -> bytes:
    """Return what a file begins with."""
    head = _FILE.pack(_MAGIC, VERSION, mark, 0)[:-4]
    return head + zlib.crc32(head).to_bytes(4, "little")


def packed(mark: bytes, entry: LogEntry, *, before: int, place: int = 0) -> tuple[bytes, int]:
    """Return a record's bytes and its checksum.

    Args:
        mark: of the file.
        entry: or a vote, in the same form.
        before: the checksum of the record before.
        place: how many are before it in the same write.
    """
    body, place = entry.body, min(place, _PLACE_MAX)
    head = _HEAD.pack(before, len(body), entry.kind, place, entry.index, entry.term)
    checksum = zlib.crc32(body, zlib.crc32(head))
    return b"".join((_CHECKED.pack(mark, checksum), head, body)), checksum


def sound_records(data: bytes, start: int = FILE_HEAD_BYTES) -> list[Record]:
    """Return all whole records of a file in their order, whatever is between them.

    Args:
        data: the file.
        start: where one of them begins; those before it are left out.

    Raises:
        BrokenLogError: its head is damaged.
        GcsError: a newer release has written it.
    """
    head = data[:FILE_HEAD_BYTES]
    if zlib.crc32(head[:-4]).to_bytes(4, "little") != head[-4:]:
        if data[FILE_HEAD_BYTES:].strip(b"\0"):
            raise BrokenLogError("its first bytes are damaged")
        return []  # The machine went down while it was made.
    _magic, version, mark, _checksum = _FILE.unpack(head)
    if version != VERSION:
        raise GcsError(f"it has format {version}, and this release knows {VERSION}")
    records: list[Record] = []
    at = start
    while at >= 0:
        record = _record_at(data, mark, at)
        # Behind a torn record that held a copy of this file there are whole ones, but old ones.
        if record is not None and (not records or _is_later(record, records)):
            records.append(record)
            at = record.end
        else:
            at = data.find(mark, at + 1)
    return records


def _is_later(record: Record, records: Sequence[Record]) -> bool:
    if not record.is_vote:
        return record.index > records[-1].index
    votes = (one.vote for one in reversed(records) if one.is_vote)
    last = next(votes, Vote())
    is_new = (record.entry.term, record.entry.body != b"") > (last.term, last.voter != b"")
    return is_new and record.index >= records[-1].index


def _record_at(data: bytes, mark: bytes, at: int) -> Record | None:
    if len(data) < at + _BODY_AT or not data.startswith(mark, at):
        return None
    _mark, checksum = _CHECKED.unpack_from(data, at)
    before, length, kind, place, index, term = _HEAD.unpack_from(data, at + _CHECKED.size)
    end = at + _BODY_AT + length
    if zlib.crc32(data[at + _CHECKED.size : end]) != checksum or end > len(data):
        return None
    if kind not in (ENTRY, VOTE, VOTERS):
        raise GcsError(f"it has a record of kind {kind}, which this release does not know")
    entry = LogEntry(index, data[at + _BODY_AT : end], term, kind)
    return Record(entry, place, before, checksum, at, end)


def _follows(record: Record, last: Record) -> bool:
    return record.previous == last.index and record.before == last.checksum


def _is_torn(rest: Sequence[Record], index: int) -> bool:
    """Whether these, the last of a file, are of one write whose first behind `index` is torn."""
    missing = rest[0].previous - index
    return rest[0].place >= max(1, missing) and all(record.place for record in rest)


def unbroken(files: Sequence[LogFile], after: int) -> list[Record]:
    """Return the last records that follow each other without a gap, older ones among them.

    Args:
        files: in the order in which they were begun.
        after: entries up to this index are kept elsewhere: one that is missing is no damage.

    Raises:
        BrokenLogError: one behind `after` is missing, and a later one is there.
    """
    run: list[Record] = []
    gap = f"the log's first record is missing, {after + 1}"
    last = LogFile("", ())
    for file in files:
        while file.records and run and file.records[0].previous < run[-1].index:
            # It was refused, or no majority had it: another entry came in its place.
            run.pop()
        while file.records and run and run[-1].is_vote and not _follows(file.records[0], run[-1]):
            run.pop()  # One that could not be written whole either.
        for at, record in enumerate(file.records):
            if not run or not _follows(record, run[-1]):
                if _is_torn(file.records[at:], run[-1].index if run else after):
                    break
                if run:
                    place = f"{last.name}, behind byte {run[-1].end}"
                    gap = f"record {run[-1].index + 1} of the log is damaged or missing ({place})"
                run = []
            run.append(record)
            last = file
    if run and run[0].previous > after:
        raise BrokenLogError(f"{gap}, and a later one is sound: {run[0].index}")
    return run
