"""Marks the position of a journal for a backup, and later reads the journal up to that position.

A mark copies no records. The journal is append-only, so its first page describes a prefix that
never changes, and a hard link keeps that file through a compaction or a deletion.

A shard's key database changes in place, so the mark locks it until copy_database() has made a local
copy. The shard goes on meanwhile, and keeps its changed rows in its checkpoints (lmdb_pages.py).
"""

import contextlib
import os
import struct

from .cells import START
from .durable_journal import is_from_this_boot
from .journal import DATABASE_SUFFIX, DamagedJournalError, is_partial, read_first_page
from .journal_copy import CopyCursor, has_database
from .journal_files import JournalPart
from .lmdb_pages import PageFile


class JournalMark:
    """One journal and its key database as of the moment of this object's creation.

    Args:
        link: the path for the mark's own files, in the journal's directory.

    Raises:
        FileNotFoundError: the journal does not exist, or has no record yet.
        BlockingIOError: a file is changing at this moment. The caller should try again.
        DamagedFileError, OSError: a file is unusable, or the disk fails.
    """

    def __init__(self, path: str, link: str, part_bytes: int) -> None:
        self._link = link
        self._database: PageFile | None = None
        self.uncopied_bytes = 0
        """The size of the key database, until it has been copied."""
        try:
            self._cursor = CopyCursor(link, part_bytes, self._mark(path))
        except BaseException:
            self.close()
            raise

    def _mark(self, path: str) -> bytes:
        # The lock comes first, so that the database has the generation that the page names.
        if is_partial(path + DATABASE_SUFFIX) and not is_partial(path):
            raise BlockingIOError(f"{path} is getting a new key database")
        if has_database(path):
            self._database = PageFile(path + DATABASE_SUFFIX)
            self._database.lock_for_backup()
            self.uncopied_bytes, _changed_at = self._database.last_change()
        try:
            os.link(path, self._link)
        except FileNotFoundError:
            if os.path.exists(path):
                raise BlockingIOError(f"{path} is being replaced") from None
            raise
        with open(self._link, "rb", buffering=0) as journal:
            page = read_first_page(path, journal.fileno())
        if self._database is None and has_database(path):
            raise BlockingIOError(f"{path} is getting its key database")
        if not is_from_this_boot(self._link):
            raise DamagedJournalError(f"{path} has not been verified since the last boot")
        start, end = struct.unpack_from("=QQ", page, 8 * START)
        if start == end:
            raise FileNotFoundError(f"{path} has no record yet")
        return page

    @property
    def is_readable(self) -> bool:
        return self._database is None

    def copy_database(self) -> None:
        """Copy and unlock the key database, if there is one (any thread). Raises OSError."""
        if self._database is not None:
            self._database.copy_to(self._link + DATABASE_SUFFIX)
            self._unlock()

    def _unlock(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database, self.uncopied_bytes = None, 0

    def read(self) -> JournalPart:
        """Return the next part. The last one has a page. Raises DamagedFileError or OSError."""
        assert self.is_readable
        self._cursor.advance(part := self._cursor.read())
        return part

    def close(self) -> None:
        self._unlock()
        for path in (self._link, self._link + DATABASE_SUFFIX):
            with contextlib.suppress(OSError):  # The node's next start removes what is left.
                os.unlink(path)
