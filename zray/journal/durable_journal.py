"""A journal that survives a power cut. It is format 3 of journal.py, which adds *seals*.

The kernel writes dirty pages in any order, so after a power cut the first page may describe records
that never reached the disk. A seal is a checksummed copy of the cells. sync() writes one and then
syncs the file, so a commit costs one fdatasync(). Two slots alternate, and a crash during a sync
can therefore tear only the newer seal and the records that it added.

    cell 9          SYNCED: the end offset of the last completed sync. It may lag, but never leads.
    cells 10, 11    The boot in which the file was last opened, or zeros after a failed sync.
    cell 12         The sequence number of the last completed sync. It lags as SYNCED does.
    bytes 1024, 2048   The slots: a CRC-32, a sequence number, cells 0 to 8 and the checksum ring.
    byte 3072       The stamp of a directory's manifest with a CRC-32, or zeros.

Opening takes the newer seal whose records are all intact. If the machine has not rebooted, the live
cells may add to that seal, but they have no checksum and can never take anything away. Anything
after that point is a torn tail on which no reply has depended, and is cut off. If that point lies
before the last completed sync, acknowledged records are damaged. The open then fails and writes
nothing.

Format 2 has zeros in cell 12 and in the stamp, so opening migrates it by writing the magic number.
"""

import os
import struct
import threading
import zlib
from collections.abc import Callable, Iterator
from time import monotonic
from typing import NamedTuple, Protocol

from .cells import DIGESTS, DIGESTS_MAX, DONE, END, FILE_ID, RUNNING, START
from .checkpoints import DatabaseVersion, unpack_checkpoint
from .journal import (
    DURABLE_MAGIC,
    DURABLE_MAGICS,
    PAGE_BYTES,
    DamagedJournalError,
    Journal,
    is_partial,
    read_records,
)
from .journal_files import JournalPart, stage_part
from .journal_reader import CHECKPOINT

_SYNCED, _BOOT, _SYNCED_COMMIT = 9, 10, 12
_STAMP = struct.Struct("<16sQ")
_STAMP_BYTES = slice(3072, 3072 + 4 + _STAMP.size)
_SLOTS = (1024, 2048)
_SLOT_HEADER = struct.Struct("<IQ")
_CELLS = slice(0, 8 * _SYNCED)
_RING = slice(8 * DIGESTS, 8 * (DIGESTS + DIGESTS_MAX))
_BOOT_BYTES = slice(8 * _BOOT, 8 * _BOOT + 16)
_SEALED_BYTES = _CELLS.stop + _RING.stop - _RING.start
_BOOT_ID = "/proc/sys/kernel/random/boot_id"


def boot_id() -> bytes:
    """Return 16 bytes that change with each reboot, or b"" if the system does not tell."""
    try:
        with open(_BOOT_ID) as file:
            return bytes.fromhex(file.read().strip().replace("-", ""))
    except OSError, ValueError:
        return b""


class Stamp(NamedTuple):
    """Ties a journal to its entry in a manifest (zray/journal/durable_manifest.py)."""

    owner: bytes = b""
    epoch: int = 0


class Witness(Protocol):
    """Remembers a journal's commits in another file, so that a stale journal is recognized."""

    stamp: Stamp

    def record(self, commit: int) -> None:
        """Take the sequence number of a commit that is on the disk."""

    def close(self) -> None:
        """Release all descriptors until the next commit."""


class Seal(NamedTuple):
    """The cells and the checksum ring of one commit."""

    sequence: int
    data: bytes

    @property
    def cells(self) -> memoryview:
        return memoryview(self.data[_CELLS]).cast("Q")

    @property
    def ring(self) -> memoryview:
        return memoryview(self.data[_CELLS.stop :]).cast("Q")


class IntactJournal(NamedTuple):
    """The state in which a journal will open."""

    seal: Seal
    checkpoint: bytes | memoryview | None
    """The last CHECKPOINT record."""

    @property
    def database(self) -> DatabaseVersion | None:
        """The version of the key database that the last checkpoint names."""
        if self.checkpoint is None:
            return None
        checkpoint, _state = unpack_checkpoint(self.checkpoint)
        return checkpoint.shard.database

    @property
    def commit(self) -> int:
        return self.seal.sequence


class DurableJournal(Journal):
    """Opens or creates a durable journal. The caller must hold its lock.

    Args:
        sync_directory: makes a rename in the journal's directory durable.
        intact: the result of verify_journal(), if the caller has it already.

    Raises:
        DamagedJournalError: records that were synced are damaged or missing.
        OSError: the disk is full or failing.
    """

    magic = DURABLE_MAGIC
    sync_s = 0.0
    """The duration of the last sync."""

    def __init__(
        self,
        path: str,
        sync_directory: Callable[[], None],
        *,
        intact: IntactJournal | None = None,
        witness: Witness | None = None,
    ) -> None:
        self._sync_directory, self._witness = sync_directory, witness
        self._lock = threading.RLock()
        """Any thread that sends a message may sync, while the actor's thread replaces the file."""
        self._sequence = 0
        self._synced = (0, 0, 0)
        self._failure: OSError | None = None
        if exists := os.path.lexists(path):
            self._sequence = _cut_torn_tail(path, (intact or verify_journal(path)).seal)
        # A journal appears under its name only when it is complete.
        super().__init__(path if exists else f"{path}.new", create=not exists)
        opened, self.path = self.path, path
        try:
            if exists:
                self._begin()
                sync_directory()  # A node may have renamed the file into place.
                self._report_commit()
            else:
                self._replace_file(opened)
        except OSError:
            self.close()  # The caller tries again for as long as the disk is full.
            raise

    def _begin(self) -> None:
        self.cells.cast("B")[_BOOT_BYTES] = boot_id().ljust(16, b"\0")
        if self._witness is not None:
            self.cells.cast("B")[_STAMP_BYTES] = _with_checksum(_STAMP.pack(*self._witness.stamp))
        for _at in _SLOTS:  # No slot may keep a seal whose records were cut off.
            self._seal()

    def sync(self, *, with_running: bool = True) -> None:
        """Make everything that the journal has so far survive a power cut (any thread).

        Without `with_running`, a change of the RUNNING cell alone is not worth a sync.

        Raises:
            OSError: the sync has failed, now or earlier. Nothing may be acknowledged any more.
        """
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if self._descriptor >= 0 and self._previous is None:
                cells = self.cells
                running = cells[RUNNING] if with_running else self._synced[2]
                if self._synced != (cells[END], cells[DONE], running):
                    self._seal()
                    self._report_commit()

    def _report_commit(self) -> None:
        """Record the last commit's number in the manifest, which can then detect a stale journal.

        A new file must be durably renamed first, or the manifest could lead after a power cut.
        """
        if self._witness is not None:
            self._witness.record(self._sequence)

    def _seal(self) -> None:
        page = self.cells.cast("B")
        # One copy is atomic under the GIL, so a kill could have left the file in this state.
        snapshot = bytes(page[: _RING.stop])
        self._sequence += 1
        slot, at = _slot(self._sequence, snapshot), _SLOTS[self._sequence % 2]
        page[at : at + len(slot)] = slot
        started_at = monotonic()
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            # Linux marks the unwritten pages as clean, so the page cache no longer shows the disk.
            page[_BOOT_BYTES], self._failure = bytes(16), error
            raise
        self.sync_s = monotonic() - started_at
        cells = memoryview(snapshot).cast("Q")
        self._synced = cells[END], cells[DONE], cells[RUNNING]
        self.cells[_SYNCED], self.cells[_SYNCED_COMMIT] = cells[END], self._sequence

    def begin_new_file(self, nbytes: int) -> bool:
        with self._lock:
            self.sync()  # Until start_at(), sync() would reach only the new file.
            return super().begin_new_file(nbytes)

    def start_at(self, begin: int) -> None:
        with self._lock:
            super().start_at(begin)

    def _replace_file(self, partial: str) -> None:
        try:
            self._begin()
            super()._replace_file(partial)
            self._sync_directory()
            self._report_commit()
        except OSError as error:
            self._failure = error
            raise

    def close(self) -> None:
        super().close()
        if self._witness is not None:
            self._witness.close()

    def suspend(self) -> None:
        with self._lock:
            self.sync()
            super().suspend()

    def resume(self) -> None:
        with self._lock:
            super().resume()


def _slot(sequence: int, page: bytes) -> bytes:
    """Return the seal of a first page."""
    return _with_checksum(sequence.to_bytes(8, "little") + page[_CELLS] + page[_RING])


def _with_checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(4, "little") + data


def stage_durable_part(path: str, part: JournalPart) -> str:
    """Do as stage_part() does, for the part that completes a replica of a durable journal.

    The replica gets its own seal, because the primary's seals may be older than its cells. The seal
    of the replica's previous commit stays in the other slot until this one is synced.
    """
    previous = bytes(PAGE_BYTES)
    if not part.is_first and not is_partial(path):
        with open(path, "rb", buffering=0) as file:
            previous = file.read(PAGE_BYTES)
    page = bytearray(part.page)
    page[8 * _SYNCED : 8 * _BOOT] = previous[8 * _SYNCED : 8 * _BOOT]
    page[_BOOT_BYTES] = boot_id().ljust(16, b"\0")
    struct.pack_into("=Q", page, 8 * _SYNCED_COMMIT, 0)  # The primary numbers its own seals.
    page[_SLOTS[0] :] = previous[_SLOTS[0] :]
    sequence = _last_sequence(previous) + 1
    slot, at = _slot(sequence, part.page), _SLOTS[sequence % 2]
    page[at : at + len(slot)] = slot
    fields = (part.file, part.is_first, part.begin, part.data, bytes(page))
    return stage_part(path, JournalPart(*fields, part.done, part.started))


def sync_replica(path: str) -> None:
    """Sync a replica's file (any thread)."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.fdatasync(descriptor)
    except OSError:
        os.pwrite(descriptor, bytes(16), _BOOT_BYTES.start)  # As in DurableJournal._seal().
        raise
    finally:
        os.close(descriptor)


def mark_synced(path: str, end: int) -> None:
    """Record that a replica is synced up to an offset, so that damage there is no torn tail."""
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), struct.pack("=Q", end), 8 * _SYNCED)


def is_from_this_boot(path: str) -> bool:
    """Return whether a journal's cells are valid without a repair."""
    with open(path, "rb", buffering=0) as file:
        return file.read(PAGE_BYTES)[_BOOT_BYTES] == boot_id() != b""


def read_synced_calls(path: str) -> int:
    """Return the calls of a primary copy's last completed sync. Its worker may be writing."""
    with open(path, "rb", buffering=0) as file:
        page = file.read(PAGE_BYTES).ljust(PAGE_BYTES, b"\0")
    last = memoryview(page).cast("Q")[_SYNCED_COMMIT]
    return max((seal.cells[DONE] for seal in read_seals(page) if seal.sequence <= last), default=0)


def read_stamp(path: str) -> Stamp:
    """Return a journal's stamp, which is empty if it has none. Raises DamagedJournalError."""
    try:
        with open(path, "rb", buffering=0) as file:
            data = file.read(PAGE_BYTES)[_STAMP_BYTES]
    except FileNotFoundError:
        return Stamp()
    if not any(data):
        return Stamp()
    if data != _with_checksum(data[4:]):
        raise DamagedJournalError(f"{path} is damaged in its first page")
    return Stamp(*_STAMP.unpack(data[4:]))


def verify_journal(path: str) -> IntactJournal:
    """Find a journal's last intact state, and write nothing.

    Raises:
        DamagedJournalError: records that were synced are damaged or missing.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        page = os.pread(descriptor, PAGE_BYTES, 0)
        is_same_boot = page[_BOOT_BYTES] == boot_id() != b""
        if not is_same_boot:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            page = os.pread(descriptor, PAGE_BYTES, 0)
        if len(page) < PAGE_BYTES:
            raise DamagedJournalError(f"{path} is shortened: it has only {len(page)} bytes")
        if not page.startswith(DURABLE_MAGICS):
            raise DamagedJournalError(f"{path} is damaged, or was written by a later release")
        seals = sorted(read_seals(page), reverse=True)
        live = _extended(seals[0], page) if seals and is_same_boot else []
        return _first_intact(path, descriptor, [*live, *seals], memoryview(page).cast("Q"))
    finally:
        os.close(descriptor)


def _extended(seal: Seal, page: bytes) -> list[Seal]:
    """Return a seal with the progress of the live cells, unless those are behind it."""
    live, sealed = memoryview(bytearray(page)).cast("Q"), seal.cells
    if live[END] < sealed[END] or live[DONE] < sealed[DONE]:
        return []
    live[START], live[FILE_ID] = sealed[START], sealed[FILE_ID]
    for call in range(live[DONE] - DIGESTS_MAX + 1, sealed[DONE] + 1):
        live[DIGESTS + call % DIGESTS_MAX] = seal.ring[call % DIGESTS_MAX]
    merged = live.tobytes()
    return [Seal(seal.sequence, merged[_CELLS] + merged[_RING])]


def _first_intact(path: str, descriptor: int, seals: list[Seal], live: memoryview) -> IntactJournal:
    damage = f"{path} is damaged in its first page"
    for seal in seals:
        cells, last = seal.cells, None
        if cells[END] < live[_SYNCED] or seal.sequence < live[_SYNCED_COMMIT]:
            break
        try:
            for kind, data in read_records(path, descriptor, cells[START], cells[END]):
                if kind == CHECKPOINT:
                    last = data
        except DamagedJournalError as error:
            damage = str(error)  # The error's traceback would keep the file mapped.
        else:
            return IntactJournal(seal, last)
    raise DamagedJournalError(damage)


def _cut_torn_tail(path: str, seal: Seal) -> int:
    """Reset a journal to an intact state, and return the highest sequence number."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        os.pwrite(descriptor, DURABLE_MAGIC + seal.cells[START:].tobytes(), 0)
        os.pwrite(descriptor, seal.ring, _RING.start)
        # Stale records after the end could otherwise pass for those of a later, torn commit.
        os.ftruncate(descriptor, seal.cells[END])
        return _last_sequence(os.pread(descriptor, PAGE_BYTES, 0))
    finally:
        os.close(descriptor)


def read_seals(page: bytes) -> Iterator[Seal]:
    """Yield the seals of a first page whose checksums are right."""
    for at in _SLOTS:
        checksum, sequence = _SLOT_HEADER.unpack_from(page, at)
        end = at + _SLOT_HEADER.size + _SEALED_BYTES
        if zlib.crc32(page[at + 4 : end]) == checksum:
            yield Seal(sequence, page[at + _SLOT_HEADER.size : end])


def _last_sequence(page: bytes) -> int:
    return max((seal.sequence for seal in read_seals(page)), default=0)
