"""Tests that the GCS store keeps committed data across power loss or a kill at any step."""

import random
from pathlib import Path

import pytest

from tests.sim.disk import DiskFaults, PowerLoss, SimDirectory, SimTables
from zray.brokers.raft.log import LogEntry
from zray.brokers.storage import wal_store as logged_module
from zray.brokers.storage.store import Change, Delete, Entry, Put, Row, Write
from zray.brokers.storage.wal import LogFailedError, WriteAheadLog
from zray.brokers.storage.wal_store import WalStore
from zray.brokers.storage.write_batch import WriteBatch, write
from zray.errors import GcsUnavailableError
from zray.protocol.packing import packb

SEEDS = 150
STEPS = 120


@pytest.fixture(autouse=True)
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each restart replay only the end of the log."""
    monkeypatch.setattr(logged_module, "REPLAYED_ENTRIES", 3)


class World:
    """A store on a simulated disk, and its expected contents."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.disk_faults = DiskFaults()
        self.folder = SimDirectory(self.rng, self.disk_faults, reserves=seed % 2 == 0)
        self.tables = SimTables(self.disk_faults)
        self.changes: list[Change] = []
        """All committed changes."""
        self.in_doubt: list[Change] = []
        """The changes of an interrupted commit."""
        self.store: WalStore | None = None
        self.kept = 0
        """The number of restarts that recovered some watch history."""

    def open(self) -> WalStore:
        log = WriteAheadLog(
            self.folder, Path("log"), file_bytes=4000, new_salt=lambda: self.rng.randbytes(8)
        )
        return WalStore(self.tables, log, history_len_max=200)

    def step(self) -> None:
        if self.store is None:
            self.store = self.open()
            self.look()
        kind = self.rng.choice(("commit",) * 8 + ("checkpoint", "checkpoint", "stop", "full"))
        if kind == "commit":
            self.commit()
        elif kind == "checkpoint":
            self.store.checkpoint()
        elif kind == "stop":
            self.store.close()
            self.store = None
            if not self.disk_faults.is_full:
                last = self.changes[-1].revision if self.changes else 0
                assert self.tables.revision == last, "the tables are missing entries"
                assert not self.folder.files, "an older release would reject these files"
        else:
            self.disk_faults.is_full = not self.disk_faults.is_full

    def commit(self) -> None:
        assert self.store is not None
        overlay = WriteBatch(self.store)
        for _ in range(self.rng.choice((1, 1, 2, 5))):
            key = b"%d" % self.rng.randrange(12)
            value = self.rng.randbytes(self.rng.choice((0, 10, 100, 100, 3000)))
            # A copy of the log, stored as a value, must not be read as records.
            if self.folder.files and self.rng.random() < 0.1:
                value = self.folder.read(self.rng.choice(self.folder.names()))[:1500]
            write: Write = Put("kv", key, value)
            overlay.write([write if self.rng.random() < 0.8 else Delete("kv", key)])
        self.in_doubt = overlay.changes
        self.store.commit(overlay.changes)
        self.changes += overlay.changes
        self.in_doubt = []

    def look(self) -> None:
        """Compare the store with the committed changes; an interrupted commit must be atomic."""
        store = self.store
        assert store is not None
        if self.in_doubt and store.revision == self.in_doubt[-1].revision:
            self.changes += self.in_doubt
        self.in_doubt = []
        assert store.revision == (self.changes[-1].revision if self.changes else 0)
        rows: dict[bytes, Entry] = {}
        for change in self.changes:
            if change.value is None:
                del rows[change.key]
            else:
                rows[change.key] = Entry(change.value, change.create_revision, change.revision)
        assert dict(store.scan("kv").entries) == rows
        since = store.compacted_revision
        self.kept += since < store.revision
        told = store.watch("kv", b"", since + 1).events()
        assert told == [change for change in self.changes if change.revision > since]

    def run(self) -> None:
        for _ in range(STEPS):
            if self.rng.random() < 0.15:
                self.disk_faults.steps = self.rng.randrange(6)
            try:
                self.step()
            except GcsUnavailableError:
                assert self.disk_faults.is_full
                self.in_doubt = []
            except PowerLoss:
                self.store, self.disk_faults.steps = None, None
                if self.rng.random() < 0.7:  # Otherwise only the process dies.
                    self.folder.lose_power()
        self.disk_faults.steps, self.disk_faults.is_full = None, False
        self.store = self.store or self.open()
        self.look()


@pytest.mark.reaches("brokers.storage.wal_store.MEMTABLE_BYTES_MAX", 20_000)
@pytest.mark.slow
def test_committed_data_survives_a_power_loss_at_any_step() -> None:
    kept = 0
    for seed in range(SEEDS):
        world = World(seed)
        try:
            world.run()
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
        kept += world.kept
    assert kept > SEEDS, "the history is lost at every restart"


def test_the_log_stays_valid_if_a_full_disk_rejects_a_snapshot() -> None:
    disk_faults, rng = DiskFaults(), random.Random(1)
    folder, tables = SimDirectory(rng, DiskFaults()), SimTables(disk_faults)

    def opened() -> WalStore:
        log = WriteAheadLog(folder, Path("log"), new_salt=lambda: rng.randbytes(8))
        return WalStore(tables, log)

    store = opened()
    disk_faults.is_full = True
    with pytest.raises(GcsUnavailableError):
        store.replace([], 0, index=7, term=1)
    disk_faults.is_full = False
    for key in (b"1", b"2"):
        write(store, [Put("kv", key, b"value")])
        store.checkpoint()
    write(store, [Put("kv", b"3", b"value")])
    assert [key for key, _entry in opened().scan("kv").entries] == [b"1", b"2", b"3"]


def test_a_snapshot_is_installed_even_if_the_disk_has_no_space_for_its_log() -> None:
    disk_faults, rng = DiskFaults(), random.Random(1)
    log = WriteAheadLog(
        SimDirectory(rng, disk_faults), Path("log"), new_salt=lambda: rng.randbytes(8)
    )
    store = WalStore(SimTables(DiskFaults()), log)
    disk_faults.is_full = True
    store.replace([Row("kv", b"1", Entry(b"value", 3, 3))], 3, index=7, term=1)
    with pytest.raises(GcsUnavailableError):
        write(store, [Put("kv", b"2", b"value")])
    disk_faults.is_full = False
    write(store, [Put("kv", b"2", b"value")])
    assert [key for key, _entry in store.scan("kv").entries] == [b"1", b"2"]
    assert store.applied_index == 8


def test_an_old_log_is_ignored_after_a_snapshot() -> None:
    """The power fails after the first of its files has been removed."""
    disk_faults, rng = DiskFaults(), random.Random(1)
    folder, tables = SimDirectory(rng, disk_faults), SimTables(DiskFaults())

    def opened() -> WalStore:
        log = WriteAheadLog(folder, Path("log"), file_bytes=300, new_salt=lambda: rng.randbytes(8))
        return WalStore(tables, log, has_voters=True)

    store = opened()
    for index in range(1, 20):
        store.append([LogEntry(index, packb([]), 1)])
    disk_faults.steps = 0
    with pytest.raises(PowerLoss):
        store.replace([Row("kv", b"1", Entry(b"value", 3, 3))], 3, index=17, term=2)
    disk_faults.steps = None
    assert len(folder.files) > 1
    assert opened().entries.last_index == 17


def test_a_restart_rewrites_the_entries_whose_sync_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rng = random.Random(1)
    folder = SimDirectory(rng, DiskFaults())

    def opened() -> WriteAheadLog:
        return WriteAheadLog(folder, Path("log"), new_salt=lambda: rng.randbytes(8))

    def fails(name: str) -> None:
        folder._dirty.pop(name)  # The kernel marks the pages clean.
        raise OSError("input/output error")

    log = opened()
    log.recover(0)
    log.open_for_append(0)
    entries = [LogEntry(index, bytes([index]) * 500, 1) for index in (1, 2, 3)]
    with monkeypatch.context() as broken:
        broken.setattr(folder, "sync", fails)
        with pytest.raises(LogFailedError):
            log.write(entries)
    assert opened().recover(0) == entries
    folder.lose_power()
    assert opened().recover(0) == entries
