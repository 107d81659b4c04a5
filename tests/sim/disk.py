"""A simulated disk that loses what was not synced: the files of a log, and the tables behind it.

What    SimFolder has files that are written in sectors. When the power goes, each sector that was
        not synced is there or is not, whatever came before or after it; so are files that were
        made or removed just now. SimTables commits whole or not at all, as LMDB does. Fuse says at
        which step of any of them the power goes.
Never   loses what was synced.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from itertools import chain

from zray.brokers.storage.memory_store import MemoryStore
from zray.brokers.storage.store import Change, Reader, Row
from zray.errors import GcsUnavailableError

SECTOR_BYTES = 64


class PowerCut(BaseException):
    """The machine is down in the midst of this step."""


class Fuse:
    """Blows at one of the steps that follow."""

    def __init__(self) -> None:
        self.steps: int | None = None
        """How many more succeed; None: all."""
        self.is_full = False
        """The disk takes nothing more that needs room."""

    def step(self) -> None:
        """One call to the disk."""
        if self.steps == 0:
            raise PowerCut
        if self.steps is not None:
            self.steps -= 1

    def room(self) -> None:
        """One that needs room."""
        if self.is_full:
            raise OSError("no space left on device")


class SimFolder:
    """The files of a log; see zray.brokers.storage.wal.WalDirectory.

    Args:
        rng: says what a loss of power leaves.
        fuse: of this disk.
        reserves: whether a file that is made has its room; else each first write needs some.
    """

    def __init__(self, rng: random.Random, fuse: Fuse, *, reserves: bool = True) -> None:
        self.rng = rng
        self.fuse = fuse
        self._reserves = reserves
        self.files: dict[str, bytearray] = {}
        """As a process sees them."""
        self._disk: dict[str, bytearray] = {}
        self._dirty: dict[str, list[range]] = {}
        """Sectors of each file that were written since it was synced."""
        self._unsure: dict[str, None] = {}
        """Made or removed, and it is not said yet that the folder is on disk; in their order, since
        that of a set of names is another one in each process."""

    def names(self) -> list[str]:
        return list(self.files)

    def read(self, name: str) -> bytes:
        return bytes(self.files[name])

    def create(self, name: str, head: bytes, nbytes: int) -> None:
        assert name not in self.files, "a file is made twice"
        self.fuse.room()
        self.files[name] = bytearray(nbytes)
        self._disk[name] = bytearray(nbytes)
        self._unsure[name] = None
        self.write(name, 0, head)
        self.sync(name)
        self._sync_names()

    def _sync_names(self) -> None:
        for name in self._unsure.keys() - self.files.keys():
            self._disk.pop(name, None)
        self._unsure.clear()

    def write(self, name: str, at: int, data: bytes) -> None:
        if not self._reserves and not any(self.files[name][at : at + len(data)]):
            self.fuse.room()
        self.files[name][at : at + len(data)] = data
        sectors = range(at // SECTOR_BYTES, (at + len(data) - 1) // SECTOR_BYTES + 1)
        self._dirty.setdefault(name, []).append(sectors)
        self.fuse.step()

    def sync(self, name: str) -> None:
        self.fuse.step()
        for sectors in self._dirty.pop(name, ()):
            self._bring(name, sectors[0], sectors[-1])
        self.fuse.step()

    def _bring(self, name: str, first: int, last: int) -> None:
        part = slice(first * SECTOR_BYTES, (last + 1) * SECTOR_BYTES)
        self._disk[name][part] = self.files[name][part]

    def remove(self, name: str) -> None:
        del self.files[name]
        self._unsure[name] = None
        self.fuse.step()

    def close(self, *, remove: bool = False) -> None:
        if remove:
            for name in list(self.files):
                self.remove(name)
            self._sync_names()

    def lose_power(self) -> None:
        """Only what is on disk is there from now on."""
        for name, written in self._dirty.items():
            if name in self.files:
                for each in set(chain.from_iterable(written)):
                    if self.rng.random() < 0.5:
                        self._bring(name, each, each)
        for name in self._unsure:
            if self.rng.random() < 0.5:
                self._disk.pop(name, None)
        self.files = {name: bytearray(data) for name, data in self._disk.items()}
        self._dirty.clear()
        self._unsure.clear()


class SimTables(MemoryStore):
    """The tables behind a log: what is here is on disk."""

    is_stuck = False

    def __init__(self, fuse: Fuse) -> None:
        super().__init__()
        self.fuse = fuse
        self.index = 0
        self.log_metadata = b""
        self.replaced = 0
        """How often another voter's have taken their place."""

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, log_metadata: bytes = b""
    ) -> None:
        if self.fuse.is_full:
            raise GcsUnavailableError("the disk is full")
        self.fuse.step()
        if changes:
            super().commit(changes)
        if index is not None:
            self.index, self.log_metadata = index, log_metadata
        self.fuse.step()

    def replace(
        self, rows: Iterable[Row], revision: int, *, index: int, log_metadata: bytes
    ) -> None:
        if self.fuse.is_full:
            raise GcsUnavailableError("the disk is full")
        self.fuse.step()
        self.tables, self._keys = {}, {}
        for table, key, entry in rows:
            self.tables.setdefault(table, {})[key] = entry
        self.revision = revision
        self.index, self.log_metadata = index, log_metadata
        self.replaced += 1
        self.fuse.step()

    def lose(self, table: str, key: bytes) -> None:
        """Have damage: a row that was there is gone."""
        del self.tables[table][key]
        self._keys.clear()

    def reopen(self) -> None:
        raise AssertionError("they are never stuck")

    def names(self) -> list[str]:
        return list(self.tables)

    def reader(self) -> Reader:
        """Return itself: nobody writes between the commits."""
        return self

    def __enter__(self) -> SimTables:
        return self

    def __exit__(self, *_exception: object) -> None:
        return

    def close(self, *, sync: bool = True) -> None:
        return
