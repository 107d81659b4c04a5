"""The record format of the write-ahead log, and the detection of torn writes and corruption.

A file's header contains a salt of eight random bytes, and each of its records starts with the same
salt. A reader can thus find the next record after a damaged one, and never mistakes a stored value
for a record. Each record's checksum covers the previous record's checksum. A record holds a log
entry or a hard state; a hard state carries the index of the entry before it.

A write that was torn by a power loss was never acknowledged, so the log simply ends before it. Any
part of such a write may have reached the disk, so each record states its position within its write.
A record that is missing before a later write was once durable, which means corruption. Corruption
of the very last write can't be told from a torn write.
"""

import struct
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct

from zray.errors import GcsError
from zray.protocol import knobs

from ..raft.log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, HARD_STATE, HardState, LogEntry

VERSION = 1
SALT_BYTES = 8
_MAGIC = b"zray log"
_FILE = struct.Struct("<8sHxx8sI")
"""The file header: magic, version, salt, and the crc32 of these."""

FILE_HEADER_BYTES = _FILE.size
_CHECKED = struct.Struct("<8sI")
"""The start of a record: the salt, and the crc32 of the rest of the record."""

_HEAD = struct.Struct("<IIHHQQ")
"""The previous record's checksum, the body's size, kind, position in the write, index and term."""

_POSITION_MAX = knobs.raises(0xFFFF)
"""A record of the write-ahead log stores its position in one write in 16 bits. If a power loss
tears off more records than that, the log is reported as damaged."""

_BODY_OFFSET = _CHECKED.size + _HEAD.size


class BrokenLogError(GcsError):
    """A record that was once durable is missing. The message names it."""


class WalRecord(Struct, frozen=True):
    """A record at offsets `start` to `end` of its file, and at `position` within its write."""

    entry: LogEntry
    position: int
    previous_checksum: int
    checksum: int
    start: int
    end: int

    @property
    def index(self) -> int:
        """The entry's index. For a hard state, the index of the entry before it."""
        return self.entry.index

    @property
    def is_hard_state(self) -> bool:
        return self.entry.kind == HARD_STATE

    @property
    def previous_index(self) -> int:
        """The index of the entry before this record."""
        return self.entry.index - (not self.is_hard_state)

    @property
    def hard_state(self) -> HardState:
        """The hard state that this record holds."""
        return HardState(self.entry.term, self.entry.body)


class LogFile(NamedTuple):
    """The intact records of one file."""

    name: str
    records: Sequence[WalRecord]


def file_header(salt: bytes) -> bytes:
    """Return the header of a file."""
    header = _FILE.pack(_MAGIC, VERSION, salt, 0)[:-4]
    return header + zlib.crc32(header).to_bytes(4, "little")


def pack_record(
    salt: bytes, entry: LogEntry, *, previous_checksum: int, position: int = 0
) -> tuple[bytes, int]:
    """Return a serialized record and its checksum.

    Args:
        salt: the file's salt.
        entry: a log entry, or a hard state in the form of one.
        previous_checksum: the checksum of the previous record.
        position: the number of records before this one in the same write.
    """
    if position > _POSITION_MAX:
        knobs.reached("_POSITION_MAX")
    body, position = entry.body, min(position, _POSITION_MAX)
    header = _HEAD.pack(previous_checksum, len(body), entry.kind, position, entry.index, entry.term)
    checksum = zlib.crc32(body, zlib.crc32(header))
    return b"".join((_CHECKED.pack(salt, checksum), header, body)), checksum


def read_records(data: bytes, start: int = FILE_HEADER_BYTES) -> list[WalRecord]:
    """Return the intact records of a file in order, skipping damaged bytes between them.

    Args:
        data: the file's content.
        start: the offset of the first record to read.

    Raises:
        BrokenLogError: the file's header is damaged.
        GcsError: a newer release wrote the file.
    """
    header = data[:FILE_HEADER_BYTES]
    if zlib.crc32(header[:-4]).to_bytes(4, "little") != header[-4:]:
        if data[FILE_HEADER_BYTES:].strip(b"\0"):
            raise BrokenLogError("its first bytes are damaged")
        return []  # The machine went down while the file was being created.
    _magic, version, salt, _checksum = _FILE.unpack(header)
    if version != VERSION:
        raise GcsError(f"it has format {version}, and this release knows {VERSION}")
    records: list[WalRecord] = []
    offset = start
    while offset >= 0:
        record = _record_at(data, salt, offset)
        # A torn record whose body is a copy of this file exposes intact but old records.
        if record is not None and (not records or _is_later(record, records)):
            records.append(record)
            offset = record.end
        else:
            offset = data.find(salt, offset + 1)
    return records


def _is_later(record: WalRecord, records: Sequence[WalRecord]) -> bool:
    if not record.is_hard_state:
        return record.index > records[-1].index
    hard_states = (earlier.hard_state for earlier in reversed(records) if earlier.is_hard_state)
    last = next(hard_states, HardState())
    is_new = (record.entry.term, record.entry.body != b"") > (last.term, last.voted_for != b"")
    return is_new and record.index >= records[-1].index


def _record_at(data: bytes, salt: bytes, offset: int) -> WalRecord | None:
    if len(data) < offset + _BODY_OFFSET or not data.startswith(salt, offset):
        return None
    _salt, checksum = _CHECKED.unpack_from(data, offset)
    previous_checksum, length, kind, position, index, term = _HEAD.unpack_from(
        data, offset + _CHECKED.size
    )
    end = offset + _BODY_OFFSET + length
    if zlib.crc32(data[offset + _CHECKED.size : end]) != checksum or end > len(data):
        return None
    if kind not in (ENTRY_NORMAL, HARD_STATE, ENTRY_CONF_CHANGE):
        raise GcsError(f"it has a record of kind {kind}, which this release does not know")
    entry = LogEntry(index, data[offset + _BODY_OFFSET : end], term, kind)
    return WalRecord(entry, position, previous_checksum, checksum, offset, end)


def _follows(record: WalRecord, last: WalRecord) -> bool:
    return record.previous_index == last.index and record.previous_checksum == last.checksum


def _is_torn(rest: Sequence[WalRecord], index: int) -> bool:
    """Return whether a file's last records are one write whose start after `index` is torn."""
    missing = rest[0].previous_index - index
    return rest[0].position >= max(1, missing) and all(record.position for record in rest)


def contiguous_records(files: Sequence[LogFile], after: int) -> list[WalRecord]:
    """Return the last run of contiguous records, which may start before `after`.

    Args:
        files: the files in order of creation.
        after: the last index that the tables contain. Records up to it may be missing.

    Raises:
        BrokenLogError: a record after `after` is missing, and a later one is intact.
    """
    run: list[WalRecord] = []
    gap = f"the log's first record is missing, {after + 1}"
    last = LogFile("", ())
    for file in files:
        while file.records and run and file.records[0].previous_index < run[-1].index:
            # A later file replaces this entry, which was refused or never committed.
            run.pop()
        while (
            file.records
            and run
            and run[-1].is_hard_state
            and not _follows(file.records[0], run[-1])
        ):
            run.pop()  # This hard state belongs to a write that failed too.
        for position, record in enumerate(file.records):
            if not run or not _follows(record, run[-1]):
                if _is_torn(file.records[position:], run[-1].index if run else after):
                    break
                if run:
                    location = f"{last.name}, behind byte {run[-1].end}"
                    gap = (
                        f"record {run[-1].index + 1} of the log is damaged or missing ({location})"
                    )
                run = []
            run.append(record)
            last = file
    if run and run[0].previous_index > after:
        raise BrokenLogError(f"{gap}, and a later one is sound: {run[0].index}")
    return run
