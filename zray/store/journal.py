"""The journal of an actor: what its next life needs to be as this one was.

What    A file in the directory of the actor's node, mapped by its worker: records one behind the
        other, each with a checksum. A record is there when append() returns: whatever leaves the
        worker afterwards finds it kept, also where the worker is killed in the next instruction.
        start_at() says with which record a reader begins; what lies before it is cut off when it
        has grown large.
Never   knows what a record means (actors/replay/). Outlives its actor.

The first page has a magic number with the format, and cells of 8 bytes each, written in one store:
a kill never leaves half of one. Records follow: length, kind, checksum, data.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence

from zray._records import frozen
from zray._syscalls import copy_file_range
from zray.errors import InternalError
from zray.protocol.ids import ActorId

_MAGIC = b"zrjrnl\x00\x01"
"""Its last byte is the format."""
_PAGE_BYTES = mmap.PAGESIZE
_HEAD = struct.Struct("<IBxxxI")
_HEAD_BYTES, _pack_head, _crc32 = _HEAD.size, _HEAD.pack_into, zlib.crc32
_STEP_BYTES = 1 << 20
"""The disk is asked for so much at a time, so that a lack of room is an error and no SIGBUS."""
_LARGE_BYTES = 1 << 20
"""Of a record of this size a reader gets a view: to copy it takes longer than all else."""
_FIRST_STEP_BYTES = 4 * _PAGE_BYTES
"""A new journal takes less: thousands of actors may share a worker."""
_FULL = (errno.ENOSPC, errno.EDQUOT)
_CUT_BYTES = 64 << 20
"""So much that no reader needs is worth a new file."""
Record = tuple[int, bytes | memoryview]
"""Its kind and data."""
_START, _END, _FILE = 1, 2, 8
"""Where readers begin, where they end, and a number that no other file of this journal has."""
RUNNING, DONE, SENT, FATAL, FATAL_LIVES = 3, 4, 5, 6, 7
"""Cells for who writes the journal: see actors/replay/journaled_executor.py."""
DIGESTS, DIGESTS_MAX = 64, 64
"""As many cells from there on: checksums of the last outcomes, which no record has yet."""


class DamagedJournalError(InternalError):
    """A record is not as it was written: nothing behind it can be trusted."""


def journal_path(directory: str, actor: ActorId) -> str:
    """Return where the journal of an actor lies, in the directory of the node it lives on."""
    return os.path.join(directory, f"{actor.hex()}.journal")


def remove_journal(directory: str, actor: ActorId) -> None:
    """Remove the journal of an actor that has ended."""
    path = journal_path(directory, actor)
    for each in (path, _successor(path), _partial(path)):
        with contextlib.suppress(FileNotFoundError):  # It had none, or its node has ended as well.
            os.unlink(each)


def _successor(path: str) -> str:
    return f"{path}.new"


def _partial(path: str) -> str:
    return f"{path}.copy"


def is_partial(path: str) -> bool:
    """Return whether a copy of a journal is on its way here, and not whole yet."""
    return os.path.exists(_partial(path))


def drop_partial(path: str) -> None:
    """Forget a copy that will not be whole."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_partial(path))


def has_begun(path: str) -> bool:
    """Return whether there is a journal: who was killed while it made one has left none."""
    try:
        with open(path, "rb") as file:
            head = file.read(_PAGE_BYTES + 1)
    except FileNotFoundError:
        return False
    return len(head) > _PAGE_BYTES or head[: len(_MAGIC)] > bytes(len(_MAGIC))


class Journal:
    """A journal that is written to, by one worker at a time.

    Args:
        path: of its file.

    Raises:
        FileNotFoundError: there is none, and create was not asked for.
        OSError: the disk has no room for it.
    """

    def __init__(self, path: str, *, create: bool) -> None:
        self.path = path
        self.on_full: Callable[[OSError], None] | None = None
        """Called where the disk has no room: it returns to have that tried again."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        self._descriptor = os.open(path, flags, 0o600)
        self._window: mmap.mmap
        self._former: tuple[int, memoryview] | None = None
        """The file that is the journal until start_at(): its descriptor and cells."""
        try:
            self._begin(create=create)
        except BaseException:
            self.close()
            raise

    def _begin(self, *, create: bool) -> None:
        if create:
            os.posix_fallocate(self._descriptor, 0, _PAGE_BYTES)
            number = int.from_bytes(os.urandom(6), "big") + 1
            cells = struct.pack("=QQ40xQ", _PAGE_BYTES, _PAGE_BYTES, number)
            os.pwrite(self._descriptor, cells, 8 * _START)
            os.pwrite(self._descriptor, _MAGIC, 0)  # Last: with it this is a journal.
        self._open_cells()
        self._see(self.cells[_END], 0)

    def _open_cells(self) -> None:
        page = mmap.mmap(self._descriptor, _PAGE_BYTES)
        if page[: len(_MAGIC)] != _MAGIC:
            raise DamagedJournalError(f"{self.path} is no journal of this release")
        self.cells = memoryview(page).cast("Q")
        """Those of this module's names are the writer's own."""

    def _see(self, end: int, nbytes: int) -> None:
        """Map the file from its end on, with room for so many bytes at least."""
        base = end // _PAGE_BYTES * _PAGE_BYTES
        step = min(max(_FIRST_STEP_BYTES, base), _STEP_BYTES)
        room = ((end - base + nbytes) // step + 1) * step
        os.posix_fallocate(self._descriptor, base, room)
        self._window = mmap.mmap(self._descriptor, room, offset=base)
        self._base, self._room, self._end = base, room, end

    def _make_room(self, end: int, nbytes: int) -> None:
        while True:
            try:
                self._see(end, nbytes)
            except OSError as error:
                if self.on_full is None or error.errno not in _FULL:
                    raise
                self.on_full(error)
            else:
                return

    def append(self, kind: int, data: bytes) -> int:
        """Add a record; returns where it begins.

        Raises:
            OSError: the disk has no room for it; the journal is as it was.
        """
        begin, nbytes = self._end, len(data)
        at = begin - self._base
        end = at + _HEAD_BYTES + nbytes
        if end > self._room:
            self._make_room(begin, _HEAD_BYTES + nbytes)
            at = begin - self._base
            end = at + _HEAD_BYTES + nbytes
        window = self._window
        _pack_head(window, at, nbytes, kind, _crc32(data, kind))
        window[at + _HEAD_BYTES : end] = data
        self._end = self.cells[_END] = self._base + end
        return begin

    def append_parts(self, kind: int, parts: Sequence[bytes | memoryview]) -> int:
        """Do as append() does, of data in parts that are too large to be copied together."""
        begin, nbytes, checksum = self._end, sum(map(len, parts)), kind
        self._make_room(begin, _HEAD_BYTES + nbytes)
        for part in parts:
            checksum = _crc32(part, checksum)
        at = begin
        for part in (_head(nbytes, kind, checksum), *parts):
            # Into a file it goes in half the time that a map of new pages takes.
            at = _write_at(self._descriptor, part, at)
        self._end = self.cells[_END] = at
        return begin

    @property
    def start(self) -> int:
        """Where readers begin."""
        return self.cells[_START]

    @property
    def is_long(self) -> bool:
        """Whether start_at() would cut what lies before the next record."""
        return self._end > _CUT_BYTES

    def begin_anew(self, nbytes: int) -> bool:
        """Have all that follows written into a new file, which start_at() makes the journal.

        A large checkpoint need not be copied then when the journal is cut behind it.

        Args:
            nbytes: for which it is to have room.

        Returns whether there is room.
        """
        partial = _successor(self.path)
        try:
            new = Journal(partial, create=True)
        except OSError as error:
            return _is_without_room(error, partial)
        try:
            os.posix_fallocate(new._descriptor, _PAGE_BYTES, nbytes + _STEP_BYTES)
        except OSError as error:
            new.close()
            return _is_without_room(error, partial)
        self._former = self._descriptor, self.cells
        self._take(new)
        return True

    def _take(self, new: Journal) -> None:
        self.cells, self._descriptor, self._window = new.cells, new._descriptor, new._window
        self._base, self._room, self._end = new._base, new._room, new._end

    def start_at(self, begin: int) -> None:
        """Let readers begin with this record: what lies before it is not needed any more."""
        self.cells[_START] = begin
        if self._former is not None:
            (descriptor, cells), self._former = self._former, None
            _copy_cells(cells, self.cells)
            os.replace(_successor(self.path), self.path)
            os.close(descriptor)
            return
        if begin <= _CUT_BYTES:
            return
        partial = _successor(self.path)
        try:
            new = Journal(partial, create=True)
            try:
                self._copy_to(new, begin)
            except BaseException:
                new.close()
                raise
        except OSError as error:
            os.unlink(partial)
            if error.errno not in _FULL:
                raise
            return  # The next one that is cut off is tried again: until then the file is long.
        os.replace(partial, self.path)
        self.close()
        self._take(new)

    def _copy_to(self, new: Journal, begin: int) -> None:
        """Copy what is needed into a new file, which is to take the place of this one."""
        left, at = self._end - begin, begin
        os.posix_fallocate(new._descriptor, _PAGE_BYTES, left)
        while at < self._end:
            write_at = _PAGE_BYTES + at - begin
            at += copy_file_range(
                self._descriptor, new._descriptor, self._end - at, read_at=at, write_at=write_at
            )
        _copy_cells(self.cells, new.cells)
        new.cells[_END] = _PAGE_BYTES + left
        new._see(new.cells[_END], 0)

    def records(self) -> Iterator[Record]:
        """Yield (kind, data) of each record that a reader needs.

        Raises:
            DamagedJournalError: one is not as it was written.
        """
        return _records(self.path, self._descriptor, self.cells[_START], self.cells[_END])

    def close(self) -> None:
        """Let go of the file, which stays."""
        os.close(self._descriptor)

    def rest(self) -> None:
        """Let go of the file until open_again() is called."""
        if self._descriptor >= 0:
            self.close()
            self._descriptor = -1
            del self.cells, self._window  # They have descriptors as well.

    def open_again(self) -> None:
        """Go on after a rest, if there was one.

        Raises:
            FileNotFoundError: the journal has gone meanwhile.
        """
        if self._descriptor < 0:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
            self._begin(create=False)


def _copy_cells(former: memoryview, new: memoryview) -> None:
    for cell in (RUNNING, DONE, SENT, FATAL, FATAL_LIVES):
        new[cell] = former[cell]


def _is_without_room(error: OSError, partial: str) -> bool:
    """Remove what was begun, and return False where there was no room for it; else raise."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(partial)
    if error.errno not in _FULL:
        raise error
    return False


def _head(nbytes: int, kind: int, checksum: int) -> bytes:
    """Return the head of any record: what 32 bits don't hold of its length follows the kind."""
    head = bytearray(_HEAD.pack(nbytes & 0xFFFFFFFF, kind, checksum))
    head[5:8] = (nbytes >> 32).to_bytes(3, "little")
    return bytes(head)


def _read_head(head: bytes) -> tuple[int, int, int]:
    """Return (length, kind, checksum)."""
    nbytes, kind, checksum = _HEAD.unpack(head.ljust(_HEAD_BYTES))
    return nbytes | int.from_bytes(head[5:8], "little") << 32, kind, checksum


@frozen
class Part:
    """What a journal has that its copy lacks, or the first of it."""

    file: int
    """Which file it is of: one that was cut begins anew."""
    is_first: bool
    begin: int
    data: bytes
    page: bytes
    """The first page, where the copy is whole with this; else empty."""
    done: int
    """How many calls have ended by that page."""
    begun: int
    """The call that runs, or has run last."""


def read_part(path: str, file: int, end: int, nbytes_max: int) -> Part:
    """Return what follows the end of a copy.

    Args:
        path: of the journal, which its worker may write to meanwhile.
        file: that the copy is of; 0: there is none.
        end: of the copy.
        nbytes_max: more is another part.
    """
    with open(path, "rb", buffering=0) as journal:
        # First what has ended, then the end: all that had ended by then lies before it.
        page = os.pread(journal.fileno(), _PAGE_BYTES, 0)
        bounds = os.pread(journal.fileno(), 16, 8 * _START)
        start, whole = struct.unpack("=QQ", bounds)
        # Not its inode: a file that takes this one's place may have that of the one before.
        (now,) = struct.unpack_from("=Q", page, 8 * _FILE)
        is_first = now != file
        begin = max(start, _PAGE_BYTES if is_first else end)
        data = os.pread(journal.fileno(), min(nbytes_max, whole - begin), begin)
        is_whole = begin + len(data) == whole
        page = page[: 8 * _START] + bounds + page[8 * _END + 8 :] if is_whole else b""
        begun, done = struct.unpack_from("=QQ", page, 8 * RUNNING) if is_whole else (0, 0)
        return Part(now, is_first, begin, data, page, done, begun)


def read_progress(path: str) -> tuple[int, int]:
    """Return how many calls have ended, as the journal has it, and which one runs."""
    with open(path, "rb", buffering=0) as journal:
        begun, done = struct.unpack("=QQ", os.pread(journal.fileno(), 16, 8 * RUNNING))
        return done, begun


def _write_at(descriptor: int, data: bytes | memoryview, at: int) -> int:
    """Write all of it; returns where it ends."""
    left = memoryview(data)
    while left:
        written = os.pwrite(descriptor, left, at)
        left, at = left[written:], at + written
    return at


def write_part(path: str, part: Part) -> None:
    """Add a part to a copy, which takes the place of the last whole one when it is whole."""
    partial = _partial(path)
    is_anew = part.is_first or is_partial(path)
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | (os.O_TRUNC if part.is_first else 0)
    descriptor = os.open(partial if is_anew else path, flags, 0o600)
    try:
        _write_at(descriptor, part.data, part.begin)
        _write_at(descriptor, part.page, 0)
    finally:
        os.close(descriptor)
    if is_anew and part.page:
        os.replace(partial, path)


def read_journal(path: str, *, whole: bool = False, kind: int = 0) -> Iterator[Record]:
    """Yield (kind, data) of each record of a journal that others may write to meanwhile.

    Args:
        path: of the journal.
        whole: also those that the next life does not need, as far as they are there.
        kind: of all records that are wanted; 0: of whichever kind.

    Raises:
        FileNotFoundError: there is none.
        DamagedJournalError: it is no journal, or a record is not as it was written.
    """
    with open(path, "rb") as file:
        head = file.read(_PAGE_BYTES)
        if head[: len(_MAGIC)] != _MAGIC:
            raise DamagedJournalError(f"{path} is no journal of this release")
        start, end = struct.unpack_from("=QQ", head, 8 * _START)
        yield from _records(path, file.fileno(), _PAGE_BYTES if whole else start, end, kind=kind)


def _records(
    path: str, descriptor: int, start: int, end: int, *, kind: int = 0
) -> Iterator[Record]:
    base = start // _PAGE_BYTES * _PAGE_BYTES
    if start == end:
        return
    if not _PAGE_BYTES <= start < end <= os.fstat(descriptor).st_size:
        raise DamagedJournalError(f"{path} is damaged: it says that it has bytes {start} to {end}")
    # It is unmapped when nobody has a view of it any more.
    content = mmap.mmap(descriptor, end - base, prot=mmap.PROT_READ, offset=base)
    view = memoryview(content)
    at, end = start - base, end - base
    while at < end:
        nbytes, found, checksum = _read_head(content[at : at + _HEAD_BYTES])
        if kind and found != kind and at + _HEAD_BYTES + nbytes <= end:
            at += _HEAD_BYTES + nbytes
            continue
        place = slice(at + _HEAD_BYTES, at + _HEAD_BYTES + nbytes)
        data = view[place] if nbytes >= _LARGE_BYTES else content[place]
        if len(data) != nbytes or _crc32(data, found) != checksum:
            raise DamagedJournalError(f"{path} is damaged at byte {base + at}")
        at += _HEAD_BYTES + nbytes
        yield found, data
