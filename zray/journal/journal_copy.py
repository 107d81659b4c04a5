"""Reads a journal and its key database as the parts that bring a copy of both up to date.

A replica, a transfer for a restart and a backup all use this order: the journal's new records, the
pages of the database generation that its last checkpoint names, and the journal's first page, which
commits the copy. journal_files.py writes the parts.

The database is replicated physically. A new copy gets all pages, in a new file. After that it gets
only the pages of each commit, and writes them in place. Shadow paging makes that crash-safe: those
pages are free in the generation that the copy's journal still names (lmdb_pages.py).

The source keeps two generations, so a shard commits only after its replica has the latest
checkpoint. A copy that falls further behind starts over, and so does one of a compacted database.

A new copy is verified while it is read, so a damaged file never replaces an intact copy.
"""

import contextlib
import os
import struct
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing

from msgspec import Struct
from msgspec.structs import replace

from .cells import START
from .checkpoints import DatabaseVersion, unpack_checkpoint
from .durable_journal import verify_journal
from .journal import (
    DATABASE_SUFFIX,
    DamagedFileError,
    DamagedJournalError,
    RecordVerifier,
    read_first_page,
    read_records,
    staged_database_path,
)
from .journal_files import DatabaseChange, JournalPart, is_durable, read_open_part
from .journal_reader import CHECKPOINT
from .lmdb_pages import PageFile, RunningChecksum


class _PageCopy(Struct):
    """The pages that a copy must get before a commit."""

    commit: JournalPart
    version: DatabaseVersion
    left: Sequence[int]
    checksum: RunningChecksum | None
    """None if the pages are verified already."""
    succession: bytes
    """That of the file with these pages. It changes if a compaction replaces the file."""


class CopyCursor:
    """The progress of one copy of a journal, whose worker may be writing to it.

    Args:
        page: an earlier first page of the journal, at which the copy ends (journal_mark.py).
    """

    def __init__(self, path: str, part_bytes: int, page: bytes = b"") -> None:
        self._path, self._part_bytes = path, part_bytes
        self._page = page
        self._is_shard = False
        """This stays true, so that a database which disappears counts as damage."""
        self.rewind()

    def rewind(self) -> None:
        """Start a new copy."""
        self._file = self._end = 0
        self._committed = (0, 0)
        """The file id and the end offset of the copy's last commit."""
        self._version: DatabaseVersion | None = None
        self._planned: _PageCopy | None = None
        """This follows the part that read() has returned last."""
        self._pages: _PageCopy | None = None
        self._verified = self._verified_next = RecordVerifier()
        """The state before and after the part that read() has returned last."""

    def __iter__(self) -> Iterator[JournalPart]:
        """Yield the parts up to the next commit."""
        while True:
            yield (part := self.read())
            self.advance(part)
            if part.page:
                return

    def read(self) -> JournalPart:
        """Return the next part, and stay at it until advance() is called.

        Raises:
            FileNotFoundError: the journal does not exist.
            DamagedFileError: a file is damaged, or the two do not match. The cursor has rewound.
        """
        try:
            return self._read_records() if self._pages is None else self._read_pages(self._pages)
        except DamagedFileError:
            self.rewind()
            raise

    def empty_part(self) -> JournalPart:
        """Return a part that changes nothing in the copy. advance() must not follow it."""
        return JournalPart(self._file, False, self._end, b"", b"", 0, 0)

    def advance(self, part: JournalPart) -> None:
        """Record that the copy has the part that read() has returned last."""
        pages = self._pages
        if pages is None:
            self._file, self._end, self._pages = part.file, part.end, self._planned
            self._verified = self._verified_next
        elif part.page:
            self._version, self._pages = pages.version, None
        else:
            pages.left = pages.left[len(part.numbers) :]
            if pages.checksum is not None:
                pages.checksum.add(part.numbers, part.data)
        if part.page:
            self._committed = part.file, part.end

    def _read_records(self) -> JournalPart:
        self._planned = None
        with open(self._path, "rb", buffering=0) as journal:
            part = read_open_part(
                self._path, journal.fileno(), self._file, self._end, self._part_bytes, self._page
            )
            self._verify(part)
            self._is_shard = self._is_shard or has_database(self._path)
            if not (part.page and self._is_shard):
                return part
            file, end = self._committed
            version = _named_version(
                self._path, journal.fileno(), part.page, end * (file == part.file)
            )
        if version is None or version == self._version:
            return part
        commit = replace(part, is_first=False, begin=part.end, data=b"")
        with closing(PageFile(self._path + DATABASE_SUFFIX)) as database:
            version, succession = database.resolve(version), database.succession()
            if not file:
                checksum = RunningChecksum(database, version)
                commit = replace(commit, change=DatabaseChange.REPLACE)
                self._planned = _PageCopy(commit, version, checksum.numbers, checksum, succession)
            elif self._version and (numbers := database.pages_between(self._version, version)):
                commit = replace(commit, change=DatabaseChange.UPDATE)
                self._planned = _PageCopy(commit, version, numbers, None, succession)
            else:
                self.rewind()
                return self._read_records()
        return replace(part, page=b"", done=0, started=0)

    def _verify(self, part: JournalPart) -> None:
        committed_file, _end = self._committed
        if part.file == committed_file:
            return  # The worker has just written these records.
        is_next = not part.is_first and part.begin == self._end  # Dead records are skipped.
        verifier = self._verified if is_next else RecordVerifier()
        self._verified_next = verifier.after(self._path, part.data)
        if part.page and self._verified_next.header:
            raise DamagedJournalError(f"{self._path} is damaged: its last record is incomplete")

    def _read_pages(self, pages: _PageCopy) -> JournalPart:
        commit = pages.commit
        if not pages.left:
            if pages.checksum is not None:
                pages.checksum.verify()  # A damaged database must not replace an intact copy.
            return commit
        with closing(PageFile(self._path + DATABASE_SUFFIX)) as database:
            if database.succession() != pages.succession:
                self.rewind()
                return self._read_records()
            numbers = [*pages.left[: max(1, self._part_bytes // database.page_bytes)]]
            data = database.read_pages(pages.version, numbers)
        begin = numbers[0] * database.page_bytes
        return JournalPart(commit.file, False, begin, data, b"", 0, 0, commit.change, numbers)


def has_database(path: str) -> bool:
    return os.path.exists(path + DATABASE_SUFFIX)


def _named_version(path: str, descriptor: int, page: bytes, after: int) -> DatabaseVersion | None:
    """Return the version in the last checkpoint between an offset and the end that `page` gives."""
    start, end = struct.unpack_from("=QQ", page, 8 * START)
    records = read_records(path, descriptor, max(start, after), end, kind=CHECKPOINT)
    for _kind, data in deque(records, maxlen=1):
        checkpoint, _state = unpack_checkpoint(data)
        return checkpoint.shard.database
    return None


def _verify_database(path: str, database_path: str) -> bool:
    """Verify a database against a journal that is not open, or return False if that names none.

    Raises:
        DamagedFileError: a file is damaged, or the database is missing or of another version.
    """
    if is_durable(path):
        version = verify_journal(path).database
    else:
        with open(path, "rb") as file:
            page = read_first_page(path, file.fileno())
            start, end = struct.unpack_from("=QQ", page, 8 * START)
            deque(read_records(path, file.fileno(), start, end), maxlen=0)
            version = _named_version(path, file.fileno(), page, 0)
    if version is not None:
        with closing(PageFile(database_path)) as database:
            database.verify(version)
    return version is not None


def verify_files(path: str) -> None:
    """Verify a journal that is not open, and its key database. Raises DamagedFileError."""
    _verify_database(path, path + DATABASE_SUFFIX)


def recover_staged_database(path: str) -> None:
    """After a crash, install a received database if the journal names it, or else delete it."""
    staged = staged_database_path(path)
    with contextlib.suppress(FileNotFoundError, DamagedFileError):
        if _verify_database(path, staged):
            os.replace(staged, path + DATABASE_SUFFIX)
            return
    os.unlink(staged)
