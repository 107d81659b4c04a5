"""The log of a voter: one write and one wait for the disk each.

What    FileLog keeps entries and votes in files of its own. Their room is reserved when they are
        made, so an append changes nothing but data, and a full disk shows before it matters: the
        next file is made ahead. Each life begins a file, and so does an entry that takes the place
        of others. Each file begins with the last vote, so that those before it can go.
Never   knows what an entry means; appends again after the disk has failed to take something: the
        kernel may count as written what is not there.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from zray.errors import GcsError, GcsUnavailableError
from zray.host.fsync import sync_folder

from ..raft.log import VOTE, LogEntry, Vote
from .lmdb_env import damaged
from .wal_records import (
    FILE_HEAD_BYTES,
    MARK_BYTES,
    BrokenLogError,
    LogFile,
    Record,
    file_head,
    packed,
    sound_records,
    unbroken,
)

FILE_BYTES = 4 << 20

_KEPT_FILES = 2
"""The room of so many is kept though nobody needs it but who watches changes."""

_sync = getattr(os, "fdatasync", os.fsync)

_VOTE_BYTES = 100
"""Room for the vote that a file begins with."""

_NAME = re.compile(r"[0-9]{16}\.log")


class LogMark(NamedTuple):
    """A place in the log: all that counts behind entry `last` was written there or later."""

    last: int = 0
    file: int = 0
    at: int = FILE_HEAD_BYTES


_BEGINNING = LogMark()


class LogFailedError(GcsError):
    """The disk has not kept what was written; only who opens the log anew knows what is there."""


class Folder(Protocol):
    """The files of a log."""

    def names(self) -> list[str]:
        """Return the names of all files."""
        ...

    def read(self, name: str) -> bytes:
        """Return all of a file."""
        ...

    def make(self, name: str, head: bytes, nbytes: int) -> None:
        """Make a file of zeroes behind its head, with room for all of it, and bring it to disk."""
        ...

    def write(self, name: str, at: int, data: bytes) -> None:
        """Write into a file, where it has room."""
        ...

    def sync(self, name: str) -> None:
        """Wait until what was written to it is on disk."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file."""
        ...

    def close(self, *, remove: bool = False) -> None:
        """Let go of the files, or delete them all."""
        ...


class DiskFolder:
    """The files of a log on disk.

    Args:
        path: their directory, made with the first.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: dict[str, int] = {}

    def names(self) -> list[str]:
        """Return the names of all files."""
        return os.listdir(self._path) if self._path.exists() else []

    def read(self, name: str) -> bytes:
        """Return all of a file."""
        return (self._path / name).read_bytes()

    def make(self, name: str, head: bytes, nbytes: int) -> None:
        """Make a file of zeroes behind its head. See Folder.make."""
        if not self._path.exists():
            self._path.mkdir(mode=0o700)
            sync_folder(self._path.parent)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        descriptor = os.open(self._path / name, flags, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(descriptor, 0, nbytes)
            _write(descriptor, head, 0)
            os.fsync(descriptor)
            sync_folder(self._path)
        except BaseException:
            os.close(descriptor)
            (self._path / name).unlink()
            raise
        self._open[name] = descriptor

    def write(self, name: str, at: int, data: bytes) -> None:
        """Write into a file, where it has room."""
        if name not in self._open:
            self._open[name] = os.open(self._path / name, os.O_RDWR | os.O_CLOEXEC)
        _write(self._open[name], data, at)

    def sync(self, name: str) -> None:
        """Wait until what was written to it is on disk."""
        _sync(self._open[name])

    def remove(self, name: str) -> None:
        """Delete a file."""
        (self._path / name).unlink()
        if name in self._open:
            os.close(self._open.pop(name))

    def close(self, *, remove: bool = False) -> None:
        """Let go of the files, or delete them all, and their directory."""
        while self._open:
            os.close(self._open.popitem()[1])
        if remove and self._path.exists():
            for name in self.names():
                self.remove(name)
            self._path.rmdir()
            sync_folder(self._path.parent)


def _write(descriptor: int, data: bytes, at: int) -> None:
    if (written := os.pwrite(descriptor, data, at)) < len(data):
        raise OSError(f"{written} of {len(data)} bytes could be written")


class _File:
    """A file of this life, and where the next record goes."""

    def __init__(self, name: str, mark: bytes, nbytes: int) -> None:
        self.name = name
        self.mark = mark
        self.nbytes = nbytes
        self.at = FILE_HEAD_BYTES


class FileLog:
    """A Log in files of its own, written by one process.

    Args:
        folder: has them.
        path: where that is, for people.
        file_bytes: of each file; a larger entry gets one of its own.
        new_mark: returns random bytes.
    """

    def __init__(
        self,
        folder: Folder,
        path: Path,
        *,
        file_bytes: int = FILE_BYTES,
        new_mark: Callable[[], bytes] = lambda: os.urandom(MARK_BYTES),
    ) -> None:
        self._folder = folder
        self._path = path
        self._file_bytes = file_bytes
        self._new_mark = new_mark
        self._lock = threading.Lock()
        """Of all but what an append does that has room."""
        self._full: dict[str, tuple[int, int]] = {}
        """Files that are not written to any more: the last index in each, and its size."""
        self._file: _File | None = None
        self._next: _File | None = None
        self._number = 0
        self._index = 0
        self._before = 0
        self._checksums: dict[int, int] = {}
        """Of the last record with each index, for those that others may follow."""
        self.vote = Vote()
        """The last one that was given."""
        self._owed: Vote | None = None
        """That one, while it could not be written."""
        self.has_failed = False
        """Nothing can be appended any more."""

    @property
    def number(self) -> int:
        """Of the last file."""
        return self._number

    @property
    def mark(self) -> LogMark:
        """Where the next record goes. Safe while another thread writes."""
        file = self._file
        if file is None:
            return LogMark()
        at = file.at  # Before the index, as write() changes it behind that.
        return LogMark(self._index, int(file.name[:16]), at)

    def follow(
        self, after: int, first_file: int = 0, start: LogMark = _BEGINNING
    ) -> list[LogEntry]:
        """Return all entries behind `after`, and those before them that are there without a gap.

        Args:
            after: entries up to this one are kept elsewhere.
            first_file: what is in files with lower numbers does not count.
            start: read on from here; its entry is not behind `after`.

        Raises:
            GcsError: one is missing.
        """
        files = []
        # No number is used again, though all files may be gone since.
        self._number = max(0, first_file - 1, start.file)
        try:
            for name in sorted(filter(_NAME.fullmatch, self._folder.names())):
                if int(name[:16]) < first_file:
                    self._full[name] = (-1, 0)
                    continue
                number = int(name[:16])
                self._number = max(self._number, number)
                if number < start.file:
                    self._full[name] = (after, self._file_bytes)
                    continue
                data = self._folder.read(name)
                at = start.at if number == start.file else FILE_HEAD_BYTES
                files.append(LogFile(name, sound_records(data, at)))
                last = files[-1].records[-1].index if files[-1].records else -1
                self._full[name] = (last, len(data))
            run = unbroken(files, after)
        except BrokenLogError as error:
            raise damaged(self._path, str(error)) from error
        except OSError as error:
            raise GcsUnavailableError(f"{self._path} can't be read: {error}") from error
        votes = (record.vote for file in files for record in file.records if record.is_vote)
        self.vote = max(votes, key=lambda vote: (vote.term, vote.voter != b""), default=Vote())
        if run:
            self._index, self._before = run[-1].index, run[-1].checksum
            self._checksums = {record.index: record.checksum for record in run}
            self._write_again(files, run[-1], after)
        return [record.entry for record in run if not record.is_vote]

    def _write_again(self, files: Sequence[LogFile], last: Record, after: int) -> None:
        """Bring the last write to disk: nobody knows whether the life before had come to that.

        What the kernel has in its memory alone counts for it as written where a sync has failed.
        That may be several records, of which none is in the tables.
        """
        (file,) = (file for file in files if any(record is last for record in file.records))
        start = next((each.start for each in file.records if each.index >= after), last.start)
        name = file.name
        data = self._folder.read(name)[start : last.end]
        try:
            self._folder.write(name, start, data)
            self._folder.sync(name)
        except OSError as error:
            text = f"{self._path / name} can't be brought to disk: {error}"
            raise GcsUnavailableError(text) from error

    def lead(self, after: int) -> None:
        """Begin to append to a file of this life, behind `after` and all that was returned.

        Raises:
            GcsUnavailableError: there is no room; try again.
        """
        with self._lock:
            if after > self._index:
                self._index, self._before = after, 0
            for name in [name for name, (last, _size) in self._full.items() if last < 0]:
                self._remove(name)  # Made ahead by an earlier life, or older than the tables.
            self._file = self._made(self._file_bytes)

    def restart(self, after: int) -> None:
        """Forget all entries: the next one follows `after`.

        Raises:
            GcsUnavailableError: there is no room; try again.
        """
        with self._lock:
            # The next one, too: who reads them goes by their numbers, and it has a lower one.
            for file in filter(None, (self._file, self._next)):
                self._full[file.name] = (-1, file.nbytes)
            self._full = {name: (-1, nbytes) for name, (_last, nbytes) in self._full.items()}
            self._index, self._before, self._checksums = after, 0, {}
            self._file = self._next = None
        self.lead(after)

    def append(self, body: bytes) -> int:
        """Add an entry of the term of the last vote. See write()."""
        index = self._index + 1
        self.write([LogEntry(index, body, self.vote.term)])
        return index

    def owe(self, vote: Vote) -> None:
        """Have the voter's new vote written with what comes next, if not before."""
        self.vote = self._owed = vote

    def write(self, entries: Sequence[LogEntry], vote: Vote | None = None) -> None:
        """Add entries and a vote; they are there for good when this returns.

        Args:
            entries: behind the last one; or else those from the first of them on are replaced.
            vote: the voter's new one, None where that is as it was.

        Raises:
            GcsUnavailableError: there is no room; nothing was added. Try again.
            LogFailedError: they may have been added. Nothing can be written any more.
        """
        file = self._file
        assert file is not None, "who appends leads"
        if self.has_failed:
            raise LogFailedError(f"{self._path} takes nothing since the disk has failed")
        vote = self._owed = vote or self._owed
        self.vote = vote or self.vote
        replaces = bool(entries) and entries[0].index <= self._index
        if replaces and file.at > FILE_HEAD_BYTES:
            file = self._begin_next(0)
        data, checksums = self._packed(file, entries, vote)
        if file.at + len(data) > file.nbytes:
            file = self._begin_next(len(data) + _VOTE_BYTES)
            data, checksums = self._packed(file, entries, vote)
        try:
            self._folder.write(file.name, file.at, data)
        except OSError as error:
            # What is there of it lies where the next one goes.
            raise GcsUnavailableError(f"{self._path} can't be written: {error}") from error
        try:
            self._folder.sync(file.name)
        except OSError as error:
            self.has_failed = True
            raise LogFailedError(f"{self._path} can't be brought to disk: {error}") from error
        self._owed = None
        self._checksums.update(checksums)
        self._index, self._before = checksums[-1]
        file.at += len(data)

    def _packed(
        self, file: _File, entries: Sequence[LogEntry], vote: Vote | None
    ) -> tuple[bytes, list[tuple[int, int]]]:
        """Return records for a place in a file, and the index and the checksum of each."""
        index, before = self._index, self._before
        if entries and entries[0].index <= index:
            index = entries[0].index - 1
            before = self._checksums.get(index, 0)
        if vote is None and file.at == FILE_HEAD_BYTES and self.vote.term:
            vote = self.vote
        records = [] if vote is None else [LogEntry(index, vote.voter, vote.term, VOTE)]
        parts: list[bytes] = []
        checksums: list[tuple[int, int]] = []
        for place, entry in enumerate((*records, *entries)):
            data, before = packed(file.mark, entry, before=before, place=place)
            parts.append(data)
            checksums.append((entry.index, before))
        return b"".join(parts), checksums

    def _begin_next(self, nbytes: int) -> _File:
        with self._lock:
            file = self._file
            assert file is not None
            if self._next is not None and FILE_HEAD_BYTES + nbytes > self._next.nbytes:
                self._remove(self._next.name)
                self._next = None
            after = self._next or self._made(max(self._file_bytes, FILE_HEAD_BYTES + nbytes))
            self._full[file.name] = (self._index, file.nbytes)
            self._file, self._next = after, None
            return after

    def _made(self, nbytes: int) -> _File:
        self._number += 1
        made = _File(f"{self._number:016}.log", self._new_mark(), nbytes)
        try:
            self._folder.make(made.name, file_head(made.mark), nbytes)
        except OSError as error:
            text = f"{self._path} has no room for the next file of its log: {error}"
            raise GcsUnavailableError(text) from error
        return made

    def _remove(self, name: str) -> None:
        try:
            self._folder.remove(name)
        except OSError as error:
            raise GcsUnavailableError(f"{self._path} can't be written: {error}") from error
        self._full.pop(name, None)

    def compact(self, index: int) -> None:
        """Entries up to this one are not needed any more: delete files; make the next one ahead.

        Raises:
            GcsUnavailableError: there will be no room for long.
        """
        with self._lock:
            for old in [old for old in list(self._checksums) if old < index]:
                self._checksums.pop(old, None)
            kept = sum(nbytes for _last, nbytes in self._full.values())
            if self._file is not None and self._file.at == FILE_HEAD_BYTES:
                kept = 0  # The last vote may be in the file before it.
            for name, (last, nbytes) in list(self._full.items()):
                if kept <= _KEPT_FILES * self._file_bytes or last > index:
                    break
                self._remove(name)
                kept -= nbytes
            if self._next is None and self._file is not None:
                self._next = self._made(self._file_bytes)

    def close(self, *, is_over: bool = False) -> None:
        """Append no more.

        Args:
            is_over: no entry is needed any more; who follows goes on behind them all the same.
        """
        with self._lock:
            self._file = self._next = None
            try:
                self._folder.close(remove=is_over)
            except OSError as error:
                raise GcsUnavailableError(f"{self._path} can't be deleted: {error}") from error
