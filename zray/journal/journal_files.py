"""What a node does with journals that workers write: it inspects and replicates their files.

read_open_part() returns the bytes that a replica lacks, while the worker keeps writing. The
last part includes the first page, which commits the replica up to that point. Compaction changes
the file id, and replication then starts over into a temporary file, so the previous complete
replica remains usable until the new one replaces it. journal_copy.py adds the parts with the
pages of a shard's key database.
"""

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable
from enum import IntEnum

from msgspec import Struct

from . import lmdb_pages
from .cells import FILE_ID, REPLAYING, RUNNING, START
from .journal import (
    DATABASE_SUFFIX,
    DURABLE_MAGICS,
    PAGE_BYTES,
    DamagedJournalError,
    is_partial,
    partial_path,
    read_first_page,
    staged_database_path,
    write_at,
)


def is_open(path: str) -> bool:
    """Return whether any process has a journal open for writing."""
    with open(path, "rb", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def is_durable(path: str) -> bool:
    """Return whether a journal has the durable format."""
    with open(path, "rb", buffering=0) as file:
        return file.read(PAGE_BYTES).startswith(DURABLE_MAGICS)


def drop_partial(path: str) -> None:
    """Delete an incomplete replica."""
    for each in (staged_database_path(path), partial_path(path)):
        with contextlib.suppress(OSError):  # The actor waits for a file that stays.
            os.unlink(each)


class DatabaseChange(IntEnum):
    """The change that a copy's next commit makes to its key database."""

    NONE = 0
    UPDATE = 1
    REPLACE = 2


class JournalPart(Struct, frozen=True):
    """A range of bytes that a replica of a journal lacks."""

    file: int
    """The id of the source file. Compaction changes it, and replication then starts over."""
    is_first: bool
    begin: int
    data: bytes
    page: bytes
    """The first page if this part completes the replica, and otherwise empty."""
    done: int
    """The number of finished calls according to that page."""
    started: int
    """The call that is running, or that ran last."""
    change: int = DatabaseChange.NONE
    numbers: list[int] = []
    """If there are any, the data consists of these pages of the key database."""

    @property
    def end(self) -> int:
        return self.begin + len(self.data)


def read_open_part(
    path: str, descriptor: int, file: int, end: int, nbytes_max: int, page: bytes = b""
) -> JournalPart:
    """Return the next part for a replica. The worker may be writing to the journal.

    Args:
        file: the id of the file that the replica was copied from, or 0 if there is no replica.
        end: the end offset of the replica.
        nbytes_max: the maximum size of the part's data.
        page: an earlier first page of this file, up to which to read.
    """
    page = page or read_first_page(path, descriptor)
    start, journal_end = struct.unpack_from("=QQ", page, 8 * START)
    # The inode would not identify the file, because a replacement may reuse an earlier inode.
    (file_id,) = struct.unpack_from("=Q", page, 8 * FILE_ID)
    is_first = file_id != file
    begin = max(start, PAGE_BYTES if is_first else end)
    data = os.pread(descriptor, min(nbytes_max, journal_end - begin), begin)
    is_complete = begin + len(data) == journal_end
    if not (data or is_complete):
        raise DamagedJournalError(f"{path} is shortened: it ends before byte {journal_end}")
    page = page if is_complete else b""
    started, done = struct.unpack_from("=QQ", page, 8 * RUNNING) if is_complete else (0, 0)
    # The flag exceeds the range of a message's counts, and the receiver would ban this node.
    return JournalPart(file_id, is_first, begin, data, page, done, started & ~REPLAYING)


def read_progress(path: str) -> tuple[int, int]:
    """Return the number of finished calls and the number of the running call."""
    with open(path, "rb", buffering=0) as journal:
        page = read_first_page(path, journal.fileno())
    started, done = struct.unpack_from("=QQ", page, 8 * RUNNING)
    return done, started


def check_replica(path: str, part: JournalPart) -> None:
    """Raise DamagedFileError or OSError if a part would be added to files that are not there.

    The check reads only the headers, so it finds a file that is missing, shortened or replaced.
    """
    if part.numbers and part.change == DatabaseChange.UPDATE:
        with contextlib.closing(lmdb_pages.PageFile(path + DATABASE_SUFFIX)) as database:
            database.latest()
    elif not (part.is_first or part.numbers or is_partial(path)):
        with open(path, "rb", buffering=0) as file:
            page = read_first_page(path, file.fileno())
        if struct.unpack_from("=Q", page, 8 * FILE_ID) != (part.file,):
            raise DamagedJournalError(f"{path} is the copy of another file")


def write_part(path: str, part: JournalPart) -> None:
    """Add a part to a replica. A new replica replaces the old one only once it is complete."""
    written = stage_part(path, part)
    if written != path and part.page:
        install(path, written, part, sync_directory=lambda: None)


def install(
    path: str, staged: str, commit: JournalPart, sync_directory: Callable[[], None]
) -> None:
    """Replace a replica with a complete new one.

    The journal's rename commits both files. After a crash, recover_staged_database() does the rest.
    """
    os.replace(staged, path)
    if commit.change == DatabaseChange.REPLACE:
        try:
            sync_directory()
        finally:
            os.replace(staged_database_path(path), path + DATABASE_SUFFIX)


def _database_of(path: str, part: JournalPart) -> str:
    is_new = part.change == DatabaseChange.REPLACE
    return staged_database_path(path) if is_new else path + DATABASE_SUFFIX


def sync_database(path: str, part: JournalPart, sync_directory: Callable[[], None]) -> None:
    """Sync the pages so far, which must precede the commit that names them (any thread)."""
    if part.change:
        with open(_database_of(path, part), "rb", buffering=0) as file:
            os.fdatasync(file.fileno())
    if part.page and part.change == DatabaseChange.REPLACE:
        sync_directory()


def _write_pages(path: str, part: JournalPart) -> str:
    database, is_new = _database_of(path, part), part.change == DatabaseChange.REPLACE
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if is_new and not part.begin else 0)
    descriptor = os.open(database, flags, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)  # See PageFile.locked().
        for number, page in lmdb_pages.split_pages(part.numbers, part.data):
            write_at(descriptor, page, number * len(page))
    except BlockingIOError:
        raise OSError(f"a backup is reading {database}") from None
    finally:
        os.close(descriptor)
    return database


def stage_part(path: str, part: JournalPart) -> str:
    """Write a part, and return the file that has it: the replica, or a new one beside it."""
    if part.numbers:
        return _write_pages(path, part)
    if part.is_first:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(staged_database_path(path))
    written = partial_path(path) if part.is_first or is_partial(path) else path
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | (os.O_TRUNC if part.is_first else 0)
    descriptor = os.open(written, flags, 0o600)
    try:
        write_at(descriptor, part.data, part.begin)
        write_at(descriptor, part.page, 0)
    finally:
        os.close(descriptor)
    return written
