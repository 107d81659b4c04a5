"""Checksums and reads the pages of an LMDB file without LMDB, which trusts every byte that it maps.

A damaged page can make LMDB miss a key or crash its process. A key database is therefore verified
before LMDB opens it, against the checksum that its journal's checkpoint has.

LMDB uses shadow paging. A commit writes only free pages, and then one of two meta pages, so the
previous generation stays intact. The checksum of a generation is the sum of the CRC-32s of its meta
page and of all pages that are not on its free list. After a commit, the difference between the two
free lists gives the pages to add and to subtract.

LMDB never shrinks a file, so a *compaction* copies its rows into a new one. The journal still names
a version of the old file, and no step can change both. The new file therefore has a *succession* in
the unused part of its first page: the version that it replaces, and its own.

This module reads data version 1 of LMDB on 64-bit machines. It uses pread(), so a short file cannot
cause SIGBUS.
"""

import contextlib
import fcntl
import mmap
import os
import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple
from zlib import crc32

from zray.host.syscalls import copy_file_range
from zray.protocol import knobs

from .checkpoints import DatabaseVersion
from .journal import DamagedFileError

PAGE_BYTES = min(mmap.PAGESIZE, 32 << 10)
"""The page size of the files that LMDB creates on this host. A file keeps its size on any host."""
_PAGE_SIZES = (4 << 10, 8 << 10, 16 << 10, 32 << 10)
_PAGE_SIZE_FIELD = struct.Struct("=16xI20xI")
"""The magic number and the page size in a meta page."""
_META = struct.Struct("=16xII16x40xQ32xQQQQ")
"""Magic, data version, the free list's root, the table's rows and root, last page, generation."""
_MAGIC, _DATA_VERSION, _META_PAGES = 0xBEEFC0DE, 1, 2
_PAGE_HEADER = struct.Struct("=Q2xHH2x")
"""The page's number, its flags, and the end of its array of node offsets."""
_NODE = struct.Struct("=IHH")
"""The value's size, flags, and the key's size. In a branch, the first two are a page number."""
_WORD = struct.Struct("=Q")
_SUCCESSION = struct.Struct("=I6Q")
"""A format number and the two versions. Their CRC-32 follows as a word."""
_SUCCESSION_FORMAT, _SUCCESSION_AT = 1, 1024
_BRANCH, _LEAF, _OVERFLOW_NODE = 1, 2, 1
_NO_PAGE = 2**64 - 1
_UNWRITTEN_PAGES = 1 << 22
"""A file may end before its last pages if they are free. With more missing, the number is damaged,
and a reader that trusted it would run out of memory."""
_READ_PAGES = knobs.tunes(64, tiny=1)
"""The pages that one system call reads for a checksum."""
_DEFERRED_BYTES_MAX = knobs.waits(16 << 20, tiny=64)
"""The changed rows that a shard keeps in its checkpoints while a backup copies its key database.
With more, the shard waits for that copy."""

Row = tuple[bytes, bytes]


class KeyRange(NamedTuple):
    """The keys from `low` up to, but without, `high`."""

    low: bytes = b""
    high: bytes = b"\xff" * 512


class Meta(NamedTuple):
    """A meta page, which describes one generation."""

    free_root: int
    rows: int
    root: int
    last_page: int
    generation: int
    data: bytes


class PageFile:
    """An LMDB file that is open for reading. All methods raise DamagedFileError or OSError."""

    def __init__(self, path: str) -> None:
        self.path = path
        try:
            self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        except FileNotFoundError:
            raise DamagedFileError(f"{path} is missing") from None
        self._size = 0

    def close(self) -> None:
        os.close(self._descriptor)

    @cached_property
    def page_bytes(self) -> int:
        """The file's page size. One intact meta page is enough."""
        for slot in (1, 0):
            for size in _PAGE_SIZES:
                data = os.pread(self._descriptor, _PAGE_SIZE_FIELD.size, slot * size)
                if len(data) == _PAGE_SIZE_FIELD.size and _PAGE_SIZE_FIELD.unpack(data) == (
                    _MAGIC,
                    size,
                ):
                    return size
        return PAGE_BYTES

    def last_change(self) -> tuple[int, int]:
        """Return a value that changes when any process writes to the file."""
        status = os.fstat(self._descriptor)
        return status.st_size, status.st_mtime_ns

    def _read(self, at: int, nbytes: int) -> bytes:
        if at + nbytes > self._size:
            self._size = os.fstat(self._descriptor).st_size
        data = b""
        while len(data) < nbytes:
            is_inside = at + nbytes <= self._size
            part = is_inside and os.pread(self._descriptor, nbytes - len(data), at + len(data))
            if not part:
                raise DamagedFileError(
                    f"{self.path} is shortened or damaged: it ends before byte {at + nbytes}"
                )
            data += part
        return data

    def _damaged(self, page: int) -> DamagedFileError:
        return DamagedFileError(f"{self.path} is damaged in page {page}")

    # -- Generations -----------------------------------------------------------------------------

    def meta_in(self, slot: int) -> Meta:
        data = self._read(slot * self.page_bytes, _META.size)
        magic, version, *fields = _META.unpack(data)
        if (magic, version) != (_MAGIC, _DATA_VERSION):
            raise self._damaged(slot)
        meta = Meta._make((*fields, data))
        if meta.last_page > _UNWRITTEN_PAGES:
            self._read((meta.last_page - _UNWRITTEN_PAGES) * self.page_bytes, 1)
        return meta

    def latest(self) -> Meta:
        return max(map(self.meta_in, range(_META_PAGES)), key=lambda meta: meta.generation)

    def meta_of(self, generation: int) -> Meta:
        meta = self.meta_in(generation % _META_PAGES)
        if meta.generation != generation:
            state = "stale" if meta.generation < generation else "newer than its journal"
            raise DamagedFileError(
                f"{self.path} is {state}: it has generation {meta.generation}, and the journal"
                f" names generation {generation}"
            )
        return meta

    def roll_back_to(self, generation: int) -> None:
        """Make LMDB open this generation, by replacing the other meta page with an older copy."""
        slot, data = (generation + 1) % _META_PAGES, self.meta_of(generation).data
        older = _WORD.pack(slot) + data[_WORD.size : -_WORD.size] + _WORD.pack(generation - 1)
        with self.locked(), open(self.path, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), older, slot * self.page_bytes)

    def resolve(self, named: DatabaseVersion) -> DatabaseVersion:
        """Return this file's version for the one that a checkpoint names."""
        data = self.succession()
        own = DatabaseVersion(*_SUCCESSION.unpack_from(data)[-3:])
        return own if data == _succession(named, own) else named

    def succession(self) -> bytes:
        return self._read(_SUCCESSION_AT, _SUCCESSION.size + _WORD.size)

    def write_succession(self, replaced: DatabaseVersion, own: DatabaseVersion) -> None:
        with open(self.path, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), _succession(replaced, own), _SUCCESSION_AT)

    @property
    def is_replaced(self) -> bool:
        """Whether a compaction has put another file at the path."""
        return not os.path.samestat(os.fstat(self._descriptor), os.stat(self.path))

    def used_bytes(self, version: DatabaseVersion) -> int:
        meta = self.meta_of(version.generation)
        return (meta.last_page + 1 - len(self._free_pages(meta))) * self.page_bytes

    # -- Checksums -------------------------------------------------------------------------------

    def verify(self, named: DatabaseVersion) -> None:
        version = self.resolve(named)
        if self.version_of(self.meta_of(version.generation)) != version:
            raise DamagedFileError(f"{self.path} is damaged: the checksum of its pages is wrong")

    def version_of(self, meta: Meta) -> DatabaseVersion:
        """Compute the version of a generation from all of its pages."""
        checksum, first = crc32(meta.data), _META_PAGES
        for end in (*sorted(self._free_pages(meta)), meta.last_page + 1):
            for start in range(first, end, _READ_PAGES):
                count = min(_READ_PAGES, end - start)
                view = memoryview(self._read(start * self.page_bytes, count * self.page_bytes))
                pages = [
                    view[at : at + self.page_bytes] for at in range(0, len(view), self.page_bytes)
                ]
                checksum += sum(map(crc32, pages, range(start, end)))
            first = end + 1
        return DatabaseVersion(meta.generation, checksum, meta.rows)

    def version_after(self, version: DatabaseVersion) -> DatabaseVersion:
        """Compute the version of the commit after `version`, from the pages that it has changed."""
        old, new = self.meta_of(version.generation), self.latest()
        written, freed = self._changes(old, new)
        added = crc32(new.data) + self._checksum(written)
        removed = crc32(old.data) + self._checksum(freed)
        return DatabaseVersion(new.generation, version.checksum + added - removed, new.rows)

    def _changes(self, old: Meta, new: Meta) -> tuple[set[int], set[int]]:
        """Return the pages that one commit has written, and those that it has freed."""
        was_free, is_free = self._free_pages(old), self._free_pages(new)
        was_free.update(range(old.last_page + 1, new.last_page + 1))
        return was_free - is_free, is_free - was_free

    def _checksum(self, pages: Iterable[int]) -> int:
        descriptor = self._descriptor
        return sum(
            crc32(os.pread(descriptor, self.page_bytes, at * self.page_bytes), at) for at in pages
        )

    def _free_pages(self, meta: Meta) -> set[int]:
        free: set[int] = set()
        for _keys, rows in self.leaves(meta.free_root):
            for _generation, value in rows:
                if not value or len(value) % _WORD.size:
                    raise self._damaged(meta.free_root)
                words = memoryview(value).cast("Q")
                free.update(words[1 : 1 + words[0]])
        if max(free, default=0) > meta.last_page:
            raise self._damaged(meta.free_root)
        return free

    # -- Copies ----------------------------------------------------------------------------------

    def pages_between(self, old: DatabaseVersion, new: DatabaseVersion) -> list[int]:
        """Return the pages that turn one version into the next, or [] if the file lacks either."""
        with contextlib.suppress(DamagedFileError):
            if self.version_after(old) == new:
                metas = self.meta_of(old.generation), self.meta_of(new.generation)
                written, _freed = self._changes(*metas)
                return [*sorted(written), new.generation % _META_PAGES]
        return []

    def read_pages(self, version: DatabaseVersion, numbers: Iterable[int]) -> bytes:
        """Return pages of a version, while another process may commit."""
        pages = [
            os.pread(self._descriptor, self.page_bytes, at * self.page_bytes) for at in numbers
        ]
        self.meta_of(version.generation)  # LMDB replaces this page before it reuses the others.
        return b"".join(page.ljust(self.page_bytes, b"\0") for page in pages)

    def lock_for_backup(self) -> None:
        """Keep all writers out until close(). Raises BlockingIOError during a write."""
        if not self._flock(fcntl.LOCK_EX | fcntl.LOCK_NB) or self.is_replaced:
            raise BlockingIOError(f"{self.path} is being written")

    def copy_to(self, path: str) -> None:
        """Copy the whole file, which the caller has locked, to a new one."""
        target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            at, (end, _changed_at) = 0, self.last_change()
            while nbytes := copy_file_range(
                self._descriptor, target, end - at, read_at=at, write_at=at
            ):
                at += nbytes
        finally:
            os.close(target)

    @contextlib.contextmanager
    def locked(self, deferrable_bytes: int | None = None) -> Generator[bool]:
        """Hold the writers' shared flock(), or yield False if the write should be deferred.

        Args:
            deferrable_bytes: the size of a write that need not wait for a backup's lock.
        """
        is_locked = self._flock(fcntl.LOCK_SH | fcntl.LOCK_NB)
        if not is_locked and deferrable_bytes is None:
            is_locked = self._flock(fcntl.LOCK_SH)
        elif not is_locked and (deferrable_bytes or 0) > _DEFERRED_BYTES_MAX:
            knobs.reached("_DEFERRED_BYTES_MAX")
            is_locked = self._flock(fcntl.LOCK_SH)
        try:
            yield is_locked
        finally:
            self._flock(fcntl.LOCK_UN)

    def _flock(self, operation: int) -> bool:
        """Return False if another process has the lock."""
        try:
            fcntl.flock(self._descriptor, operation)
        except OSError as error:  # Without locks, a backup fails at its checksum.
            return not isinstance(error, BlockingIOError)
        return True

    # -- Rows ------------------------------------------------------------------------------------

    def rows(self, meta: Meta) -> Iterator[Row]:
        """Yield the rows of a generation, and check their order and their number."""
        count, previous = 0, b""
        for _keys, rows in self.leaves(meta.root):
            for key, value in rows:
                if key <= previous:
                    raise DamagedFileError(f"{self.path} is damaged in the row {key!r}")
                count, previous = count + 1, key
                yield key, value
        if count != meta.rows:
            raise DamagedFileError(f"{self.path} is damaged: it has {count} of {meta.rows} rows")

    def leaves(
        self, root: int, on_damage: Callable[[KeyRange], None] | None = None
    ) -> Iterator[tuple[KeyRange, list[Row]]]:
        """Yield the rows of each leaf of a tree, in order.

        Args:
            on_damage: takes the keys of each unreadable subtree, which is then skipped.
        """
        stack, seen = [] if root == _NO_PAGE else [(root, KeyRange())], set[int]()
        while stack:
            number, keys = stack.pop()
            try:
                if number in seen:
                    raise self._damaged(number)
                seen.add(number)
                children, rows = self._parse(number)
            except DamagedFileError:
                if on_damage is None:
                    raise
                on_damage(keys)
                continue
            high = keys.high
            for position, (low, child) in reversed([*enumerate(children)]):
                stack.append((child, KeyRange(low if position else keys.low, high)))
                high = low
            if rows:
                yield keys, rows

    def carve(self) -> Iterator[Row]:
        """Yield the rows of every page that looks like a leaf, including the free pages."""
        for number in range(_META_PAGES, os.fstat(self._descriptor).st_size // self.page_bytes):
            with contextlib.suppress(DamagedFileError):
                _children, rows = self._parse(number)
                yield from rows

    def _parse(self, number: int) -> tuple[list[tuple[bytes, int]], list[Row]]:
        """Return the children of a branch page with their first keys, or the rows of a leaf."""
        page = self._read(number * self.page_bytes, self.page_bytes)
        own_number, kind, end = _PAGE_HEADER.unpack_from(page)
        if own_number != number or kind not in (_BRANCH, _LEAF) or end % 2:
            raise self._damaged(number)
        children, rows = list[tuple[bytes, int]](), list[Row]()
        try:
            for node in memoryview(page)[_PAGE_HEADER.size : end].cast("H"):
                nbytes, flags, key_bytes = _NODE.unpack_from(page, node)
                at = node + _NODE.size + key_bytes
                key = page[node + _NODE.size : at]
                if kind == _BRANCH:
                    children.append((key, nbytes | flags << 32))
                elif flags == _OVERFLOW_NODE:
                    (first,) = _WORD.unpack_from(page, at)
                    rows.append(
                        (key, self._read(first * self.page_bytes + _PAGE_HEADER.size, nbytes))
                    )
                else:
                    rows.append((key, page[at : at + nbytes]))
        except struct.error:
            raise self._damaged(number) from None
        return children, rows


class RunningChecksum:
    """Verifies a version in steps, from the pages that a copy reads anyway."""

    def __init__(self, file: PageFile, version: DatabaseVersion) -> None:
        meta = file.meta_of(version.generation)
        self.numbers = range(meta.last_page + 1)
        self._path, self._missing = file.path, version.checksum - crc32(meta.data)
        self._skipped = file._free_pages(meta).union(range(_META_PAGES))

    def add(self, numbers: Sequence[int], data: bytes) -> None:
        for number, page in split_pages(numbers, data):
            if number not in self._skipped:
                self._missing -= crc32(page, number)

    def verify(self) -> None:
        if self._missing:
            raise DamagedFileError(f"{self._path} is damaged: the checksum of its pages is wrong")


def _succession(replaced: DatabaseVersion, own: DatabaseVersion) -> bytes:
    data = _SUCCESSION.pack(_SUCCESSION_FORMAT, *replaced, *own)
    return data + _WORD.pack(crc32(data))


def split_pages(numbers: Sequence[int], data: bytes) -> Iterator[tuple[int, memoryview]]:
    """Yield each page of a result of read_pages() with its number."""
    view, size = memoryview(data), len(data) // len(numbers)
    for index, number in enumerate(numbers):
        yield number, view[index * size : (index + 1) * size]
