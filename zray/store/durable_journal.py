"""A journal that survives a power cut. It is format 2 of journal.py, which adds *seals*.

The kernel writes dirty pages in any order, so after a power cut the first page may describe records
that never reached the disk. A seal is a checksummed copy of the cells. sync() writes one and then
syncs the file, so a commit costs one fdatasync(). Two slots alternate, and a crash during a sync
can therefore tear only the newer seal and the records that it added.

    cell 9          SYNCED: the end offset of the last completed sync. It may lag, but never leads.
    cells 10, 11    The boot in which the file was last opened, or zeros after a failed sync.
    bytes 1024, 2048   The slots: a CRC-32, a sequence number, cells 0 to 8 and the checksum ring.

Opening takes the first of these whose records are all intact: the live cells if the machine has not
rebooted, the newer seal, and the older seal. Anything after that point is a torn tail on which no
reply has depended, and is cut off. If that point lies before SYNCED, acknowledged records are
damaged. The open then fails and writes nothing.
"""

from __future__ import annotations

import os
import struct
import threading
import zlib
from collections.abc import Callable, Iterator

from .journal import (
    DIGESTS,
    DIGESTS_MAX,
    DONE,
    DURABLE_MAGIC,
    END,
    PAGE_BYTES,
    RUNNING,
    START,
    DamagedJournalError,
    Journal,
    is_partial,
    read_records,
)
from .journal_files import JournalPart, stage_part

_SYNCED, _BOOT = 9, 10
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
    except (OSError, ValueError):
        return b""


class DurableJournal(Journal):
    """Opens or creates a durable journal. The caller must hold its lock.

    Args:
        sync_directory: makes a rename in the journal's directory durable.

    Raises:
        DamagedJournalError: records that were synced are damaged or missing.
        OSError: the disk is full or failing.
    """

    magic = DURABLE_MAGIC

    def __init__(self, path: str, sync_directory: Callable[[], None]) -> None:
        self._sync_directory = sync_directory
        self._lock = threading.RLock()
        """Any thread that sends a message may sync, while the actor's thread replaces the file."""
        self._sequence = 0
        self._synced = (0, 0, 0)
        self._failure: OSError | None = None
        if os.path.lexists(path):
            self._sequence = _cut_torn_tail(path)
            super().__init__(path, create=False)
            self._begin()
            sync_directory()  # A node may have renamed the file into place.
            return
        # A journal appears under its name only when it is complete.
        super().__init__(f"{path}.new", create=True)
        partial, self.path = self.path, path
        self._replace_file(partial)

    def _begin(self) -> None:
        self.cells.cast("B")[_BOOT_BYTES] = boot_id().ljust(16, b"\0")
        for _at in _SLOTS:  # No slot may keep a seal whose records were cut off.
            self._seal()

    def sync(self) -> None:
        """Make everything that the journal has so far survive a power cut (any thread).

        Raises:
            OSError: the sync has failed, now or earlier. Nothing may be acknowledged any more.
        """
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if self._descriptor >= 0 and self._previous is None:
                cells = self.cells
                if self._synced != (cells[END], cells[DONE], cells[RUNNING]):
                    self._seal()

    def _seal(self) -> None:
        page = self.cells.cast("B")
        # One copy is atomic under the GIL, so a kill could have left the file in this state.
        snapshot = bytes(page[: _RING.stop])
        self._sequence += 1
        slot, at = _slot(self._sequence, snapshot), _SLOTS[self._sequence % 2]
        page[at : at + len(slot)] = slot
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            # Linux marks the unwritten pages as clean, so the page cache no longer shows the disk.
            page[_BOOT_BYTES], self._failure = bytes(16), error
            raise
        cells = memoryview(snapshot).cast("Q")
        self._synced = cells[END], cells[DONE], cells[RUNNING]
        self.cells[_SYNCED] = cells[END]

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
        except OSError as error:
            self._failure = error
            raise

    def suspend(self) -> None:
        with self._lock:
            self.sync()
            super().suspend()

    def resume(self) -> None:
        with self._lock:
            super().resume()


def _slot(sequence: int, page: bytes) -> bytes:
    """Return the seal of a first page."""
    sealed = sequence.to_bytes(8, "little") + page[_CELLS] + page[_RING]
    return zlib.crc32(sealed).to_bytes(4, "little") + sealed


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
    page[_SLOTS[0] :] = previous[_SLOTS[0] :]
    sequence = max((number for number, _sealed in _seals(previous)), default=0) + 1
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


def _cut_torn_tail(path: str) -> int:
    """Reset a journal to its last intact state, and return the highest sequence number."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        page = os.pread(descriptor, PAGE_BYTES, 0)
        is_same_boot = page[_BOOT_BYTES] == boot_id() != b""
        if not is_same_boot:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            page = os.pread(descriptor, PAGE_BYTES, 0)
        if len(page) < PAGE_BYTES or not page.startswith(DURABLE_MAGIC):
            raise DamagedJournalError(f"{path} is damaged, or was written by a later release")
        seals = sorted(_seals(page), reverse=True)
        live = [page[_CELLS] + page[_RING]] if is_same_boot else []
        candidates = [*live, *(sealed for _sequence, sealed in seals)]
        sealed = _first_intact(path, descriptor, candidates, memoryview(page).cast("Q")[_SYNCED])
        os.pwrite(descriptor, sealed[_CELLS], 0)
        os.pwrite(descriptor, sealed[_CELLS.stop :], _RING.start)
        # Stale records after the end could otherwise pass for those of a later, torn commit.
        os.ftruncate(descriptor, memoryview(sealed).cast("Q")[END])
        return max((sequence for sequence, _sealed in seals), default=0)
    finally:
        os.close(descriptor)


def _seals(page: bytes) -> Iterator[tuple[int, bytes]]:
    for at in _SLOTS:
        checksum, sequence = _SLOT_HEADER.unpack_from(page, at)
        end = at + _SLOT_HEADER.size + _SEALED_BYTES
        if zlib.crc32(page[at + 4 : end]) == checksum:
            yield sequence, page[at + _SLOT_HEADER.size : end]


def _first_intact(path: str, descriptor: int, candidates: list[bytes], synced: int) -> bytes:
    damage = DamagedJournalError(f"{path} is damaged in its first page")
    for sealed in candidates:
        cells = memoryview(sealed).cast("Q")
        if cells[END] < synced:
            break
        try:
            for _record in read_records(path, descriptor, cells[START], cells[END]):
                pass
        except DamagedJournalError as error:
            damage = error
        else:
            return sealed
    raise damage
