"""The write-ahead log of Raft entries and hard states. An append is one write and one sync.

Files are preallocated, so an append changes no file metadata. The next file is created in advance,
so a full disk shows before it matters. A new file starts with each process, and whenever entries
replace earlier ones. Each file begins with the current hard state, so that older files can be
deleted. wal_records.py defines the format.

After a failed sync the log accepts no more writes, because the kernel may treat pages as clean that
never reached the disk.
"""

import os
import re
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from zray.errors import GcsError, GcsUnavailableError
from zray.host.fsync import sync_directory
from zray.protocol import knobs

from ..raft.log import HARD_STATE, HardState, LogEntry
from .lmdb_env import damaged_error
from .wal_records import (
    FILE_HEADER_BYTES,
    SALT_BYTES,
    BrokenLogError,
    LogFile,
    WalRecord,
    contiguous_records,
    file_header,
    pack_record,
    read_records,
)

FILE_BYTES = 4 << 20

_RETAINED_FILES = knobs.rebuilds(2)
"""This many files' worth of compacted entries is retained, to refill the watch history after a
restart."""

_sync = getattr(os, "fdatasync", os.fsync)

_HARD_STATE_BYTES = 100
"""The space to reserve for the hard state at the start of a file."""

_NAME = re.compile(r"[0-9]{16}\.log")


class LogPosition(NamedTuple):
    """A position in the log. All valid entries after `last_index` are at or after this position."""

    last_index: int = 0
    file_number: int = 0
    offset: int = FILE_HEADER_BYTES


_BEGINNING = LogPosition()


class LogFailedError(GcsError):
    """A sync has failed. The log's content is unknown until a new process reads it."""


class WalDirectory(Protocol):
    """The files of a write-ahead log."""

    def names(self) -> list[str]:
        """Return the names of all files."""
        ...

    def read(self, name: str) -> bytes:
        """Return the content of a file."""
        ...

    def create(self, name: str, header: bytes, nbytes: int) -> None:
        """Create and sync a file of `nbytes` preallocated bytes: the header, followed by zeros."""
        ...

    def write(self, name: str, offset: int, data: bytes) -> None:
        """Write into the preallocated space of a file."""
        ...

    def sync(self, name: str) -> None:
        """Block until the writes to a file are on disk."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file."""
        ...

    def close(self, *, remove: bool = False) -> None:
        """Close all files. With `remove`, also delete them."""
        ...


class DiskWalDirectory:
    """The files of a write-ahead log on disk. The directory is created with the first file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: dict[str, int] = {}

    def names(self) -> list[str]:
        return os.listdir(self._path) if self._path.exists() else []

    def read(self, name: str) -> bytes:
        return (self._path / name).read_bytes()

    def create(self, name: str, header: bytes, nbytes: int) -> None:
        if not self._path.exists():
            self._path.mkdir(mode=0o700)
            sync_directory(self._path.parent)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        descriptor = os.open(self._path / name, flags, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(descriptor, 0, nbytes)
            _write(descriptor, header, 0)
            os.fsync(descriptor)
            sync_directory(self._path)
        except BaseException:
            os.close(descriptor)
            (self._path / name).unlink()
            raise
        self._open[name] = descriptor

    def write(self, name: str, offset: int, data: bytes) -> None:
        if name not in self._open:
            self._open[name] = os.open(self._path / name, os.O_RDWR | os.O_CLOEXEC)
        _write(self._open[name], data, offset)

    def sync(self, name: str) -> None:
        _sync(self._open[name])

    def remove(self, name: str) -> None:
        (self._path / name).unlink()
        if name in self._open:
            os.close(self._open.pop(name))

    def close(self, *, remove: bool = False) -> None:
        """Close all files. With `remove`, also delete them and their directory."""
        while self._open:
            os.close(self._open.popitem()[1])
        if remove and self._path.exists():
            for name in self.names():
                self.remove(name)
            self._path.rmdir()
            sync_directory(self._path.parent)


def _write(descriptor: int, data: bytes, offset: int) -> None:
    if (written := os.pwrite(descriptor, data, offset)) < len(data):
        raise OSError(f"{written} of {len(data)} bytes could be written")


class _File:
    """A file that this process created, and the offset of its next record."""

    def __init__(self, name: str, salt: bytes, nbytes: int) -> None:
        self.name = name
        self.salt = salt
        self.nbytes = nbytes
        self.offset = FILE_HEADER_BYTES


class WriteAheadLog:
    """A write-ahead log with a single writing process.

    Call recover() first, and then open_for_append().

    Args:
        directory: the log's files.
        path: the directory's path, for error messages.
        file_bytes: the size of each file. A larger entry gets a file of its own.
        new_salt: returns the random bytes that identify a new file's records.
    """

    def __init__(
        self,
        directory: WalDirectory,
        path: Path,
        *,
        file_bytes: int = FILE_BYTES,
        new_salt: Callable[[], bytes] = lambda: os.urandom(SALT_BYTES),
    ) -> None:
        self._directory = directory
        self._path = path
        self._file_bytes = file_bytes
        self._new_salt = new_salt
        self._lock = threading.Lock()
        """Guards the set of files. An append that fits into the current file does not take it."""
        self._sealed: dict[str, tuple[int, int]] = {}
        """The last index and the size of each file that is no longer written."""
        self._file: _File | None = None
        self._next_file: _File | None = None
        self._file_number = 0
        self._index = 0
        self._last_checksum = 0
        self._checksums: dict[int, int] = {}
        """The checksum of the last record at each index that a new record may still follow."""
        self.hard_state = HardState()
        """The latest hard state."""
        self._unwritten_hard_state: HardState | None = None
        """The hard state that has yet to be written, if any."""
        self.has_failed = False
        """Whether a sync has failed, after which every write is refused."""

    @property
    def file_number(self) -> int:
        """The number of the newest file."""
        return self._file_number

    @property
    def position(self) -> LogPosition:
        """The position of the next record. This is safe to read while another thread writes."""
        file = self._file
        if file is None:
            return LogPosition()
        offset = file.offset  # Read the offset first, because write() updates it after the index.
        return LogPosition(self._index, int(file.name[:16]), offset)

    def recover(
        self, after: int, first_file: int = 0, start: LogPosition = _BEGINNING
    ) -> list[LogEntry]:
        """Read the log. Return all entries after `after`, and the contiguous ones before them.

        Args:
            after: the last index that the tables already contain.
            first_file: files with lower numbers are obsolete.
            start: the position at which to start reading. Its index must not exceed `after`.

        Raises:
            GcsError: an entry is missing.
        """
        files = []
        # File numbers are never reused, even if all files have been deleted.
        self._file_number = max(0, first_file - 1, start.file_number)
        try:
            for name in sorted(filter(_NAME.fullmatch, self._directory.names())):
                if int(name[:16]) < first_file:
                    self._sealed[name] = (-1, 0)
                    continue
                number = int(name[:16])
                self._file_number = max(self._file_number, number)
                if number < start.file_number:
                    self._sealed[name] = (after, self._file_bytes)
                    continue
                data = self._directory.read(name)
                offset = start.offset if number == start.file_number else FILE_HEADER_BYTES
                files.append(LogFile(name, read_records(data, offset)))
                last = files[-1].records[-1].index if files[-1].records else -1
                self._sealed[name] = (last, len(data))
            records = contiguous_records(files, after)
        except BrokenLogError as error:
            raise damaged_error(self._path, str(error)) from error
        except OSError as error:
            raise GcsUnavailableError(f"{self._path} can't be read: {error}") from error
        hard_states = (
            record.hard_state for file in files for record in file.records if record.is_hard_state
        )
        self.hard_state = max(
            hard_states, key=lambda state: (state.term, state.voted_for != b""), default=HardState()
        )
        if records:
            self._index, self._last_checksum = records[-1].index, records[-1].checksum
            self._checksums = {record.index: record.checksum for record in records}
            self._resync_tail(files, records[-1], after)
        return [record.entry for record in records if not record.is_hard_state]

    def _resync_tail(self, files: Sequence[LogFile], last: WalRecord, after: int) -> None:
        """Rewrite and sync the records that the previous process may not have synced.

        After a failed sync, the kernel treats pages as clean that exist only in memory. The last
        write may have had several records, none of which is in the tables.
        """
        (file,) = (file for file in files if any(record is last for record in file.records))
        start = next((each.start for each in file.records if each.index >= after), last.start)
        name = file.name
        data = self._directory.read(name)[start : last.end]
        try:
            self._directory.write(name, start, data)
            self._directory.sync(name)
        except OSError as error:
            text = f"{self._path / name} can't be synced to disk: {error}"
            raise GcsUnavailableError(text) from error

    def open_for_append(self, after: int) -> None:
        """Start a new file. The next entry follows `after` and all entries that recover() returned.

        Raises:
            GcsUnavailableError: the disk is full. The caller may retry.
        """
        with self._lock:
            if after > self._index:
                self._index, self._last_checksum = after, 0
            for name in [name for name, (last, _size) in self._sealed.items() if last < 0]:
                self._remove(name)  # The file was never used, or is older than the tables.
            self._file = self._create_file(self._file_bytes)

    def reset(self, after: int) -> None:
        """Discard all entries. The next entry follows `after`.

        Raises:
            GcsUnavailableError: the disk is full. The caller may retry.
        """
        with self._lock:
            # Retire the preallocated file too: recovery goes by file numbers, and its number is too
            # low.
            for file in filter(None, (self._file, self._next_file)):
                self._sealed[file.name] = (-1, file.nbytes)
            self._sealed = {name: (-1, nbytes) for name, (_last, nbytes) in self._sealed.items()}
            self._index, self._last_checksum, self._checksums = after, 0, {}
            self._file = self._next_file = None
        self.open_for_append(after)

    def append(self, body: bytes) -> int:
        """Append one entry in the current term, and return its index; see write()."""
        index = self._index + 1
        self.write([LogEntry(index, body, self.hard_state.term)])
        return index

    def set_hard_state(self, hard_state: HardState) -> None:
        """Set a new hard state, which the next successful write() stores."""
        self.hard_state = self._unwritten_hard_state = hard_state

    def write(self, entries: Sequence[LogEntry], hard_state: HardState | None = None) -> None:
        """Write entries and a hard state, and return once they are durable.

        Args:
            entries: consecutive entries. If the log already has the first index, they replace the
                entries from that index on.
            hard_state: the new hard state, or None if it is unchanged.

        Raises:
            GcsUnavailableError: the disk is full, and nothing was added. The caller may retry.
            LogFailedError: the sync failed, so they may have been added. The log accepts no more
                writes.
        """
        file = self._file
        assert file is not None, "the log is not open for appending"
        if self.has_failed:
            raise LogFailedError(f"{self._path} accepts no writes, because a sync has failed")
        hard_state = self._unwritten_hard_state = hard_state or self._unwritten_hard_state
        self.hard_state = hard_state or self.hard_state
        replaces = bool(entries) and entries[0].index <= self._index
        if replaces and file.offset > FILE_HEADER_BYTES:
            file = self._roll_over(0)
        data, checksums = self._pack_records(file, entries, hard_state)
        if file.offset + len(data) > file.nbytes:
            file = self._roll_over(len(data) + _HARD_STATE_BYTES)
            data, checksums = self._pack_records(file, entries, hard_state)
        try:
            self._directory.write(file.name, file.offset, data)
        except OSError as error:
            # The next write overwrites whatever part of this one reached the file.
            raise GcsUnavailableError(f"{self._path} can't be written: {error}") from error
        try:
            self._directory.sync(file.name)
        except OSError as error:
            self.has_failed = True
            raise LogFailedError(f"{self._path} can't be synced to disk: {error}") from error
        self._unwritten_hard_state = None
        self._checksums.update(checksums)
        self._index, self._last_checksum = checksums[-1]
        file.offset += len(data)

    def _pack_records(
        self, file: _File, entries: Sequence[LogEntry], hard_state: HardState | None
    ) -> tuple[bytes, list[tuple[int, int]]]:
        """Serialize records for the end of a file. Also return the index and checksum of each."""
        index, previous_checksum = self._index, self._last_checksum
        if entries and entries[0].index <= index:
            index = entries[0].index - 1
            previous_checksum = self._checksums.get(index, 0)
        if hard_state is None and file.offset == FILE_HEADER_BYTES and self.hard_state.term:
            hard_state = self.hard_state
        records = (
            []
            if hard_state is None
            else [LogEntry(index, hard_state.voted_for, hard_state.term, HARD_STATE)]
        )
        parts: list[bytes] = []
        checksums: list[tuple[int, int]] = []
        for position, entry in enumerate((*records, *entries)):
            data, previous_checksum = pack_record(
                file.salt, entry, previous_checksum=previous_checksum, position=position
            )
            parts.append(data)
            checksums.append((entry.index, previous_checksum))
        return b"".join(parts), checksums

    def _roll_over(self, nbytes: int) -> _File:
        with self._lock:
            file = self._file
            assert file is not None
            if self._next_file is not None and FILE_HEADER_BYTES + nbytes > self._next_file.nbytes:
                self._remove(self._next_file.name)
                self._next_file = None
            next_file = self._next_file or self._create_file(
                max(self._file_bytes, FILE_HEADER_BYTES + nbytes)
            )
            self._sealed[file.name] = (self._index, file.nbytes)
            self._file, self._next_file = next_file, None
            return next_file

    def _create_file(self, nbytes: int) -> _File:
        self._file_number += 1
        file = _File(f"{self._file_number:016}.log", self._new_salt(), nbytes)
        try:
            self._directory.create(file.name, file_header(file.salt), nbytes)
        except OSError as error:
            text = f"{self._path} has no room for the next file of its log: {error}"
            raise GcsUnavailableError(text) from error
        return file

    def _remove(self, name: str) -> None:
        try:
            self._directory.remove(name)
        except OSError as error:
            raise GcsUnavailableError(f"{self._path} can't be written: {error}") from error
        self._sealed.pop(name, None)

    def compact(self, index: int) -> None:
        """Delete the files that have no entry after `index`, and preallocate the next file.

        Raises:
            GcsUnavailableError: the disk is too full for the next file.
        """
        with self._lock:
            for old in [old for old in list(self._checksums) if old < index]:
                self._checksums.pop(old, None)
            retained_bytes = sum(nbytes for _last, nbytes in self._sealed.values())
            if self._file is not None and self._file.offset == FILE_HEADER_BYTES:
                retained_bytes = 0  # The latest hard state may be only in the previous file.
            for name, (last, nbytes) in list(self._sealed.items()):
                if retained_bytes <= _RETAINED_FILES * self._file_bytes or last > index:
                    break
                knobs.reached("_RETAINED_FILES")
                self._remove(name)
                retained_bytes -= nbytes
            if self._next_file is None and self._file is not None:
                self._next_file = self._create_file(self._file_bytes)

    def close(self, *, delete: bool = False) -> None:
        """Close the files.

        Args:
            delete: whether to delete them too, because no entry is needed any more. The next
                process still continues at the following index.
        """
        with self._lock:
            self._file = self._next_file = None
            try:
                self._directory.close(remove=delete)
            except OSError as error:
                raise GcsUnavailableError(f"{self._path} can't be deleted: {error}") from error
