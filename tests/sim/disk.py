"""A simulated disk that loses unsynced data on power loss.

SimDirectory holds the files of the write-ahead log. On power loss, each unsynced sector survives or
not, independently of the order of the writes. The same applies to unsynced file creations and
removals. SimTables commits atomically, as LMDB does. DiskFaults selects the disk operation at which
the power fails.
"""

import random
from collections.abc import Iterable, Sequence
from itertools import chain

from zray.brokers.storage.memory_store import MemoryStore
from zray.brokers.storage.store import Change, Reader, Row
from zray.errors import GcsUnavailableError

SECTOR_BYTES = 64


class PowerLoss(BaseException):
    """The machine has lost power in the middle of a disk operation."""


class DiskFaults:
    """Injects a power loss after a number of disk operations, or a full disk."""

    def __init__(self) -> None:
        self.steps: int | None = None
        """The number of operations that still succeed; None means all."""
        self.is_full = False
        """Whether operations that need free space fail."""

    def step(self) -> None:
        """Count one disk operation, and raise PowerLoss if none is left."""
        if self.steps == 0:
            raise PowerLoss
        if self.steps is not None:
            self.steps -= 1

    def require_space(self) -> None:
        """Raise OSError if the disk is full."""
        if self.is_full:
            raise OSError("no space left on device")


class SimDirectory:
    """The files of a write-ahead log. Implements zray.brokers.storage.wal.WalDirectory.

    Args:
        rng: decides which unsynced data survives a power loss.
        disk_faults: this disk's fault injector.
        reserves: whether new files are preallocated. If not, a first write can fail on a full disk.
    """

    def __init__(
        self, rng: random.Random, disk_faults: DiskFaults, *, reserves: bool = True
    ) -> None:
        self.rng = rng
        self.disk_faults = disk_faults
        self._reserves = reserves
        self.files: dict[str, bytearray] = {}
        """The contents that a process sees, as in the page cache."""
        self._disk: dict[str, bytearray] = {}
        self._dirty: dict[str, list[range]] = {}
        """The sectors of each file that were written since its last sync."""
        self._unsynced_names: dict[str, None] = {}
        """The files created or removed since the last directory sync. This is a dict because the
        order of a set of strings differs between processes."""

    def names(self) -> list[str]:
        return list(self.files)

    def read(self, name: str) -> bytes:
        return bytes(self.files[name])

    def create(self, name: str, head: bytes, nbytes: int) -> None:
        assert name not in self.files, "a file is created twice"
        self.disk_faults.require_space()
        self.files[name] = bytearray(nbytes)
        self._disk[name] = bytearray(nbytes)
        self._unsynced_names[name] = None
        self.write(name, 0, head)
        self.sync(name)
        self._sync_names()

    def _sync_names(self) -> None:
        for name in self._unsynced_names.keys() - self.files.keys():
            self._disk.pop(name, None)
        self._unsynced_names.clear()

    def write(self, name: str, at: int, data: bytes) -> None:
        if not self._reserves and not any(self.files[name][at : at + len(data)]):
            self.disk_faults.require_space()
        self.files[name][at : at + len(data)] = data
        sectors = range(at // SECTOR_BYTES, (at + len(data) - 1) // SECTOR_BYTES + 1)
        self._dirty.setdefault(name, []).append(sectors)
        self.disk_faults.step()

    def sync(self, name: str) -> None:
        self.disk_faults.step()
        for sectors in self._dirty.pop(name, ()):
            self._persist(name, sectors[0], sectors[-1])
        self.disk_faults.step()

    def _persist(self, name: str, first: int, last: int) -> None:
        part = slice(first * SECTOR_BYTES, (last + 1) * SECTOR_BYTES)
        self._disk[name][part] = self.files[name][part]

    def remove(self, name: str) -> None:
        del self.files[name]
        self._unsynced_names[name] = None
        self.disk_faults.step()

    def close(self, *, remove: bool = False) -> None:
        if remove:
            for name in list(self.files):
                self.remove(name)
            self._sync_names()

    def lose_power(self) -> None:
        """Discard a random subset of the unsynced changes."""
        for name, written in self._dirty.items():
            if name in self.files:
                for each in set(chain.from_iterable(written)):
                    if self.rng.random() < 0.5:
                        self._persist(name, each, each)
        for name in self._unsynced_names:
            if self.rng.random() < 0.5:
                self._disk.pop(name, None)
        self.files = {name: bytearray(data) for name, data in self._disk.items()}
        self._dirty.clear()
        self._unsynced_names.clear()


class SimTables(MemoryStore):
    """The tables that the log is checkpointed into. Every commit is atomic and durable."""

    is_stuck = False

    def __init__(self, disk_faults: DiskFaults) -> None:
        super().__init__()
        self.disk_faults = disk_faults
        self.index = 0
        self.log_metadata = b""
        self.replaced = 0
        """The number of snapshots installed from another voter."""

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, log_metadata: bytes = b""
    ) -> None:
        if self.disk_faults.is_full:
            raise GcsUnavailableError("the disk is full")
        self.disk_faults.step()
        if changes:
            super().commit(changes)
        if index is not None:
            self.index, self.log_metadata = index, log_metadata
        self.disk_faults.step()

    def replace(
        self, rows: Iterable[Row], revision: int, *, index: int, log_metadata: bytes
    ) -> None:
        if self.disk_faults.is_full:
            raise GcsUnavailableError("the disk is full")
        self.disk_faults.step()
        self.tables, self._keys = {}, {}
        for table, key, entry in rows:
            self.tables.setdefault(table, {})[key] = entry
        self.revision = revision
        self.index, self.log_metadata = index, log_metadata
        self.replaced += 1
        self.disk_faults.step()

    def lose(self, table: str, key: bytes) -> None:
        """Simulate corruption by removing a row."""
        del self.tables[table][key]
        self._keys.clear()

    def reopen(self) -> None:
        raise AssertionError("simulated tables never need reopening")

    def names(self) -> list[str]:
        return list(self.tables)

    def reader(self) -> Reader:
        """Return the store itself, because it does not change between commits."""
        return self

    def __enter__(self) -> SimTables:
        return self

    def __exit__(self, *_exception: object) -> None:
        return

    def close(self, *, sync: bool = True) -> None:
        return
