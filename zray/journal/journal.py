"""The journal of a recoverable actor: an append-only, memory-mapped write-ahead log.

An actor with recovery="replay" or "state" must restart in the state that its callers last saw. Its
worker therefore logs calls and checkpoints to a file in the node's directory before their replies
leave. journal_reader.py defines the records, and actors/recovery/ writes and replays them. The file
is deleted when the actor ends.

Durability. A record is written through a shared mapping, so it survives a kill of the worker as
soon as append() returns, usually without a system call. To survive the loss of its node, a
journal is replicated. To survive a reboot, it is synced (durable_journal.py). Disk space is
reserved before it is mapped, so a full disk raises OSError instead of SIGBUS.

Format. The first page has 4 KiB on every host. It is an array of 8-byte cells.
Each is updated by one atomic store, so a kill never tears it.

    0       The magic number, written last when the file is created.
    1, 2    The offsets of the first live record and of the end of the last record.
    3-7     The writer's progress: RUNNING, DONE, SENT, FATAL and FATAL_COUNT.
    8       A random file id.
    16      CREATED, a hint that journals of release 0.3 and earlier lack.
    64-127  A ring of the checksums of the latest outcomes.

Records follow, each with a 12-byte header: the length's low 32 bits, the kind (1 byte), the
length's high 24 bits, and the CRC-32 of the data, seeded with the kind. The end cell advances only
after a record is complete, so a reader never sees a partial record. A wrong checksum therefore
means corruption, and raises DamagedJournalError.

Log compaction. After a checkpoint, start_at() moves the start cell to it. Once the dead prefix
exceeds 16 MiB, the live records are copied to a new file, which atomically replaces the old one. If
the disk is full, the old file stays and the next checkpoint tries again.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from zray.errors import ZrayError
from zray.host.syscalls import copy_file_range
from zray.protocol import knobs
from zray.protocol.ids import ActorId

from .cells import DONE, END, FATAL, FATAL_COUNT, FILE_ID, REPLAYING, RUNNING, SENT, START

_MAGIC = b"zrjrnl\x00\x01"
DURABLE_MAGIC = b"zrjrnl\x00\x03"
"""The last byte is the format version."""
DURABLE_MAGICS = (b"zrjrnl\x00\x02", DURABLE_MAGIC)
"""The durable formats that this release reads."""
DATABASE_SUFFIX = ".keys"
"""A shard of KeyedActors has such a file beside its journal."""
PAGE_BYTES = 4096
_EARLIER_PAGE_BYTES = (16 << 10, 64 << 10)
"""Up to release 0.3, the first page had the size of its host's pages, and zeros filled the rest."""
_MAP_ALIGNMENT = mmap.ALLOCATIONGRANULARITY
MANIFEST_SUFFIX = ".manifest"
"""A journal with such a file beside it outlives its node (zray/journal/journal_store.py)."""
_HEADER = struct.Struct("<IBxxxI")
_HEADER_BYTES, _pack_header, _crc32 = _HEADER.size, _HEADER.pack_into, zlib.crc32
_STEP_BYTES = knobs.tunes(1 << 20, tiny=64 << 10)
"""The amount of disk space that is reserved and mapped at a time."""
_LARGE_BYTES = 1 << 20
"""A reader gets a view of a record of this size or more, because a copy would dominate its time."""
_FIRST_STEP_BYTES = 4 * PAGE_BYTES
"""A new journal reserves less, because thousands of actors may share a worker."""
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
_COMPACT_BYTES = knobs.tunes(16 << 20, tiny=16 << 10)
"""The size of the dead prefix above which the journal is compacted."""
LOST_STATE_ADVICE = "create the actor again, which starts without that state"
Record = tuple[int, bytes | memoryview]
"""(kind, data)."""


class DamagedFileError(ZrayError):
    """A file with an actor's state is missing, shortened, stale or altered."""


class DamagedJournalError(DamagedFileError):
    """The journal is corrupt, so no record from this point on can be trusted."""


def journal_path(directory: str, actor: ActorId) -> str:
    """Return the path of an actor's journal in a node's directory."""
    return os.path.join(directory, f"{actor.hex()}.journal")


def remove_journal(directory: str, actor: ActorId) -> None:
    """Delete the journal of an actor that has ended, with its temporary files."""
    path = journal_path(directory, actor)
    keys = (path + DATABASE_SUFFIX, f"{path}{DATABASE_SUFFIX}.new", staged_database_path(path))
    for each in (*keys, path, _compacted_path(path), partial_path(path)):
        # A file that cannot be deleted does no harm, because no other actor gets this id.
        with contextlib.suppress(OSError):
            os.unlink(each)


def _compacted_path(path: str) -> str:
    return f"{path}.new"


def partial_path(path: str) -> str:
    """Return the path at which a new replica is received (journal_files.py)."""
    return f"{path}.copy"


def staged_database_path(path: str) -> str:
    """Return the path at which the key database of a new replica is received."""
    return partial_path(path + DATABASE_SUFFIX)


def is_installing(path: str) -> bool:
    """Return whether a new replica has arrived whole, and only waits for its syncs."""
    try:
        with open(partial_path(path), "rb") as file:
            return file.read(len(_MAGIC)) in DURABLE_MAGICS
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def is_partial(path: str) -> bool:
    """Return whether a new replica of the journal is being received and is incomplete."""
    return os.path.exists(partial_path(path))


def journal_exists(path: str) -> bool:
    """Return whether a journal exists. A file whose creation was interrupted does not count."""
    try:
        with open(path, "rb") as file:
            header = file.read(PAGE_BYTES + 1)
    except FileNotFoundError:
        return False
    except OSError:
        return True  # Whoever opens the file next reports the error.
    return len(header) > PAGE_BYTES or header[: len(_MAGIC)] > bytes(len(_MAGIC))


class Journal:
    """A journal that is open for writing. Only one worker at a time may have it open.

    Raises:
        FileNotFoundError: the file does not exist, and ``create`` is false.
        OSError: the disk is full.
    """

    magic = _MAGIC
    before_append: Callable[[], None] | None = None
    """Appends a deferred record, which must precede the next one."""

    def __init__(self, path: str, *, create: bool) -> None:
        self.path = path
        self.on_full: Callable[[OSError], None] | None = None
        """Called if the disk is full. The write is retried when the callback returns."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if create else 0)
        self._descriptor = os.open(path, flags, 0o600)
        self._window: mmap.mmap
        self._previous: tuple[int, memoryview] | None = None
        """After begin_new_file(): the descriptor and cells of the file that is still the
        journal."""
        try:
            self._initialize(create=create)
        except BaseException:
            self.close()
            raise

    def _initialize(self, *, create: bool) -> None:
        with contextlib.suppress(OSError):  # Only is_open() needs the lock.
            fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if create:
            os.posix_fallocate(self._descriptor, 0, PAGE_BYTES)
            number = int.from_bytes(os.urandom(6), "big") + 1
            cells = struct.pack("=QQ40xQ", PAGE_BYTES, PAGE_BYTES, number)
            os.pwrite(self._descriptor, cells, 8 * START)
            os.pwrite(self._descriptor, self.magic, 0)  # Last, because it makes the file valid.
        else:
            read_first_page(self.path, self._descriptor)
        self._open_cells()
        self._map_window(self.cells[END], 0)

    def _open_cells(self) -> None:
        page = mmap.mmap(self._descriptor, PAGE_BYTES)
        page.madvise(mmap.MADV_RANDOM)  # As in _map_window().
        if page[: len(_MAGIC)] != self.magic:
            raise DamagedJournalError(f"{self.path} is not a journal of this release")
        self.cells = memoryview(page).cast("Q")
        """The first page. The caller may write the cells that have public names in this module."""

    def _map_window(self, end: int, nbytes: int) -> None:
        """Map the file from offset ``end`` on, with at least ``nbytes`` of reserved space."""
        base = end // _MAP_ALIGNMENT * _MAP_ALIGNMENT
        step = min(max(_FIRST_STEP_BYTES, base), _STEP_BYTES)
        capacity = ((end - base + nbytes) // step + 1) * step
        size = os.fstat(self._descriptor).st_size
        os.posix_fallocate(self._descriptor, base, capacity)
        if self.magic == DURABLE_MAGIC and nbytes < _FIRST_STEP_BYTES:
            # The sync of a block that is only reserved must also write the file's extent tree.
            for at in range(size + -size % PAGE_BYTES, base + capacity, PAGE_BYTES):
                os.pwrite(self._descriptor, bytes(PAGE_BYTES), at)
        self._window = mmap.mmap(self._descriptor, capacity, offset=base)
        if self.magic == DURABLE_MAGIC:
            # Readahead would create large folios, and each sync writes a dirty folio whole.
            self._window.madvise(mmap.MADV_RANDOM)
        self._base, self._capacity, self._end = base, capacity, end

    def _reserve(self, end: int, nbytes: int) -> None:
        while True:
            try:
                self._map_window(end, nbytes)
            except OSError as error:
                if self.on_full is None or error.errno not in DISK_FULL:
                    raise
                self.on_full(error)
            else:
                return

    def append(self, kind: int, data: bytes) -> int:
        """Append a record and return its offset.

        Raises:
            OSError: the disk is full. The journal is unchanged.
        """
        if self.before_append is not None:
            self.before_append()
        begin, nbytes = self._end, len(data)
        at = begin - self._base
        end = at + _HEADER_BYTES + nbytes
        if end > self._capacity:
            self._reserve(begin, _HEADER_BYTES + nbytes)
            at = begin - self._base
            end = at + _HEADER_BYTES + nbytes
        window = self._window
        _pack_header(window, at, nbytes, kind, _crc32(data, kind))
        window[at + _HEADER_BYTES : end] = data
        self._end = self.cells[END] = self._base + end
        return begin

    def append_parts(self, kind: int, parts: Sequence[bytes | memoryview]) -> int:
        """Do as append() does, for data in buffers that are too large to concatenate."""
        if self.before_append is not None:
            self.before_append()
        begin, nbytes, checksum = self._end, sum(map(len, parts)), kind
        self._reserve(begin, _HEADER_BYTES + nbytes)
        for part in parts:
            checksum = _crc32(part, checksum)
        at = begin
        for part in (_header(nbytes, kind, checksum), *parts):
            # pwrite() takes half as long as writing to newly mapped pages.
            at = write_at(self._descriptor, part, at)
        self._end = self.cells[END] = at
        return begin

    @property
    def start(self) -> int:
        """Return the offset of the first live record."""
        return self.cells[START]

    @property
    def end(self) -> int:
        """Return the offset of the next record."""
        return self._end

    @property
    def needs_compaction(self) -> bool:
        """Return whether start_at() with the next record would compact the journal."""
        return self._end > _COMPACT_BYTES

    def begin_new_file(self, nbytes: int) -> bool:
        """Write all further records to a new file, which start_at() makes the journal.

        This saves compaction from copying a large checkpoint.

        Args:
            nbytes: the space to reserve in the new file.

        Returns:
            False if the disk is full. The journal is then unchanged.
        """
        partial = _compacted_path(self.path)
        try:
            new = _NewFile(partial, self.magic)
        except OSError as error:
            return _abandon_file(error, partial)
        try:
            os.posix_fallocate(new._descriptor, PAGE_BYTES, nbytes + _STEP_BYTES)
        except OSError as error:
            new.close()
            return _abandon_file(error, partial)
        self._previous = self._descriptor, self.cells
        self._switch_to(new)
        return True

    def _switch_to(self, new: Journal) -> None:
        self.cells, self._descriptor, self._window = new.cells, new._descriptor, new._window
        self._base, self._capacity, self._end = new._base, new._capacity, new._end

    def start_at(self, begin: int) -> None:
        """Make the record at this offset the first live one, and compact if that is worthwhile."""
        self.cells[START] = begin
        if self._previous is not None:
            (descriptor, cells), self._previous = self._previous, None
            _copy_cells(cells, self.cells)
            self._replace_file(_compacted_path(self.path))
            os.close(descriptor)
            return
        if begin <= _COMPACT_BYTES:
            return
        partial = _compacted_path(self.path)
        try:
            new = _NewFile(partial, self.magic)
            try:
                self._copy_to(new, begin)
            except BaseException:
                new.close()
                raise
        except OSError as error:
            _abandon_file(error, partial)
            return  # The file stays long until the next checkpoint tries again.
        self.close()
        self._switch_to(new)
        self._replace_file(partial)

    def _replace_file(self, partial: str) -> None:
        """Give the open file, which is at `partial`, the journal's name."""
        os.replace(partial, self.path)

    def _copy_to(self, new: Journal, begin: int) -> None:
        """Copy the live records into the file that will replace this one."""
        left, at = self._end - begin, begin
        os.posix_fallocate(new._descriptor, PAGE_BYTES, left)
        while at < self._end:
            target = PAGE_BYTES + at - begin
            at += copy_file_range(
                self._descriptor, new._descriptor, self._end - at, read_at=at, write_at=target
            )
        _copy_cells(self.cells, new.cells)
        new.cells[END] = PAGE_BYTES + left
        new._map_window(new.cells[END], 0)

    def records(self) -> Iterator[Record]:
        """Yield (kind, data) for each live record.

        Raises:
            DamagedJournalError: a record is corrupt.
        """
        return read_records(self.path, self._descriptor, self.cells[START], self.cells[END])

    def close(self) -> None:
        with contextlib.suppress(OSError):  # The mappings would keep the lock.
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        os.close(self._descriptor)

    def suspend(self) -> None:
        """Release the file's descriptors until resume() is called."""
        if self._descriptor >= 0:
            self.close()
            self._descriptor = -1
            del self.cells, self._window  # Each mapping holds a descriptor too.

    def resume(self) -> None:
        """Reopen the file if it was suspended.

        Raises:
            FileNotFoundError: the journal has been deleted in the meantime.
        """
        if self._descriptor < 0:
            self._descriptor = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)
            self._initialize(create=False)


class _NewFile(Journal):
    """The file that will replace a journal."""

    def __init__(self, path: str, magic: bytes) -> None:
        self.magic = magic
        super().__init__(path, create=True)


def _copy_cells(previous: memoryview, new: memoryview) -> None:
    for cell in (RUNNING, DONE, SENT, FATAL, FATAL_COUNT):
        new[cell] = previous[cell]


def _abandon_file(error: OSError, partial: str) -> bool:
    """Delete an unfinished file. Return False if the disk was full, and raise otherwise."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(partial)
    if error.errno not in DISK_FULL:
        raise error
    return False


def _header(nbytes: int, kind: int, checksum: int) -> bytes:
    """Return the header of a record whose length may exceed 32 bits."""
    header = bytearray(_HEADER.pack(nbytes & 0xFFFFFFFF, kind, checksum))
    header[5:8] = (nbytes >> 32).to_bytes(3, "little")
    return bytes(header)


def _read_header(header: bytes) -> tuple[int, int, int]:
    """Return (length, kind, checksum)."""
    nbytes, kind, checksum = _HEADER.unpack(header.ljust(_HEADER_BYTES))
    return nbytes | int.from_bytes(header[5:8], "little") << 32, kind, checksum


def write_at(descriptor: int, data: bytes | memoryview, at: int) -> int:
    """Write all of the data at an offset, and return the offset after it."""
    left = memoryview(data)
    while left:
        written = os.pwrite(descriptor, left, at)
        left, at = left[written:], at + written
    return at


def read_journal(path: str, *, whole: bool = False, kind: int = 0) -> Iterator[Record]:
    """Yield (kind, data) for each record of a journal, which its worker may be writing to.

    Args:
        whole: also yield the dead records that have not been compacted yet.
        kind: the only kind of record to yield, or 0 for all kinds.

    Raises:
        FileNotFoundError: the journal does not exist.
        DamagedJournalError: the file is not a journal, or a record is corrupt.
    """
    with open(path, "rb") as file:
        start, end = struct.unpack_from("=QQ", read_first_page(path, file.fileno()), 8 * START)
        begin = min(start, records_begin(path)) if whole else start
        yield from read_records(path, file.fileno(), begin, end, kind=kind)


def read_first_page(path: str, descriptor: int) -> bytes:
    """Return the first page of a journal, whose worker may be writing to it.

    Raises:
        DamagedJournalError: the file is not a journal, or is shorter than the page says.
    """
    # Read the progress cells before the end offset, so that the range covers every finished
    # call.
    page = os.pread(descriptor, PAGE_BYTES, 0)
    page = page[: 8 * START] + os.pread(descriptor, 16, 8 * START) + page[8 * END + 8 :]
    if len(page) < PAGE_BYTES:
        raise DamagedJournalError(f"{path} is shortened: it ends within its first page")
    if not page.startswith((_MAGIC, *DURABLE_MAGICS)):
        raise DamagedJournalError(f"{path} is damaged, or is not a journal of this release")
    cells = memoryview(page).cast("Q")
    _check_range(path, descriptor, cells[START], cells[END])
    if max(cells[DONE], cells[FILE_ID], cells[RUNNING] & ~REPLAYING) >= REPLAYING:
        raise DamagedJournalError(f"{path} is damaged in its first page")
    return page


def _check_range(path: str, descriptor: int, start: int, end: int) -> None:
    is_empty = start == end and start in _EARLIER_PAGE_BYTES  # A replica lacks the padding.
    if not (is_empty or PAGE_BYTES <= start <= end <= os.fstat(descriptor).st_size):
        raise DamagedJournalError(
            f"{path} is damaged: its header gives the invalid range of bytes {start} to {end}"
        )


def records_begin(path: str) -> int:
    """Return the offset of a journal's first record, live or dead."""
    with open(path, "rb") as file:
        data = file.read(max(_EARLIER_PAGE_BYTES))
    for size in reversed(_EARLIER_PAGE_BYTES):
        if data[PAGE_BYTES:size] == bytes(size - PAGE_BYTES):
            return size
    return PAGE_BYTES


def first_record(path: str, kind: int) -> bytes | memoryview | None:
    """Return the data of a journal's first live record if it is of this kind."""
    with open(path, "rb", buffering=0) as file:
        start, end = struct.unpack_from("=QQ", read_first_page(path, file.fileno()), 8 * START)
        _nbytes, first_kind, _checksum = _read_header(os.pread(file.fileno(), _HEADER_BYTES, start))
        if start == end or first_kind != kind:
            return None
        return next(read_records(path, file.fileno(), start, end))[1]


def read_records(
    path: str, descriptor: int, start: int, end: int, *, kind: int = 0
) -> Iterator[Record]:
    """Yield (kind, data) for each record between two offsets of an open journal."""
    base = start // _MAP_ALIGNMENT * _MAP_ALIGNMENT
    _check_range(path, descriptor, start, end)
    if start == end:
        return
    # The mapping is removed when its last view is gone.
    content = mmap.mmap(descriptor, end - base, prot=mmap.PROT_READ, offset=base)
    view = memoryview(content)
    at, end = start - base, end - base
    while at < end:
        nbytes, record_kind, checksum = _read_header(content[at : at + _HEADER_BYTES])
        if kind and record_kind != kind and at + _HEADER_BYTES + nbytes <= end:
            at += _HEADER_BYTES + nbytes
            continue
        span = slice(at + _HEADER_BYTES, at + _HEADER_BYTES + nbytes)
        data = view[span] if nbytes >= _LARGE_BYTES else content[span]
        # A header of zeros has a valid checksum, but no kind.
        if not record_kind or len(data) != nbytes or _crc32(data, record_kind) != checksum:
            raise DamagedJournalError(f"{path} is damaged at byte {base + at}")
        at += _HEADER_BYTES + nbytes
        yield record_kind, data


class RecordVerifier(NamedTuple):
    """Verifies the records in consecutive ranges of bytes, which may end within a record."""

    header: bytes = b""
    """As much of the current record's header as there was."""
    left: int = 0
    """The bytes of its data that have yet to come."""
    checksum: int = 0

    def after(self, path: str, data: bytes) -> RecordVerifier:
        """Return the state after the next range. Raises DamagedJournalError."""
        (header, left, checksum), view = self, memoryview(data)
        while view:
            if missing := _HEADER_BYTES - len(header):
                header, view = header + view[:missing], view[missing:]
                left, checksum, _expected = _read_header(header)
            if len(header) == _HEADER_BYTES:
                piece, view = view[:left], view[left:]
                left, checksum = left - len(piece), _crc32(piece, checksum)
                if not left:
                    _nbytes, kind, expected = _read_header(header)
                    if not kind or checksum != expected:
                        raise DamagedJournalError(f"{path} is damaged in one of its records")
                    header = b""
        return RecordVerifier(header, left, checksum)
