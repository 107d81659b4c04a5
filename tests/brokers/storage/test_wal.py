"""Tests the write-ahead log: torn writes, corruption and compatibility across releases."""

import errno
import os
import random
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import Mock

import lmdb
import pytest

from tests.house.sources import ROOT
from zray.brokers.raft.log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, HardState, LogEntry
from zray.brokers.storage import wal as log
from zray.brokers.storage import wal_records, wal_store
from zray.brokers.storage.lmdb_env import WAL_DIRECTORY
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.recovery import open_with_recovery
from zray.brokers.storage.store import DamagedError, Delete, Entry, Put
from zray.brokers.storage.wal import DiskWalDirectory, LogFailedError, WriteAheadLog
from zray.brokers.storage.wal_store import WalStore, open_wal_store
from zray.brokers.storage.write_batch import write
from zray.errors import GcsError, GcsUnavailableError
from zray.protocol.packing import packb

FILE_BYTES = 4000


def opened(path: Path) -> WriteAheadLog:
    return WriteAheadLog(DiskWalDirectory(path), path, file_bytes=FILE_BYTES)


def written(path: Path, *bodies: bytes) -> list[Path]:
    """Write a log with these entries, abandon it as a crash would, and return its files."""
    log = opened(path)
    log.recover(0)
    log.open_for_append(0)
    for number, body in enumerate(bodies, 1):
        assert log.append(body) == number
    log.close()
    return sorted(path.iterdir())


def bodies_in(path: Path, after: int = 0) -> list[bytes]:
    return [entry.body for entry in opened(path).recover(after)]


def replaced(file: Path, old: bytes, new: bytes) -> None:
    content = file.read_bytes()
    assert content.count(old) == 1
    file.write_bytes(content.replace(old, new))


# -- log files -----------------------------------------------------------------------------------


def test_entries_are_read_in_order_across_files_and_restarts(tmp_path: Path) -> None:
    bodies = [b"%d" % number * 400 for number in range(1, 30)]
    assert len(written(tmp_path / "log", *bodies)) > 3
    log = opened(tmp_path / "log")
    assert [entry.body for entry in log.recover(0)] == bodies
    log.open_for_append(29)
    assert log.append(b"of the next life") == 30
    log.close()
    assert bodies_in(tmp_path / "log") == [*bodies, b"of the next life"]


@pytest.mark.reaches("brokers.storage.wal._RETAINED_FILES")
def test_compaction_keeps_every_entry_after_its_index(tmp_path: Path) -> None:
    """The later entries fill more files than the log retains in any case."""
    path, bodies = tmp_path / "log", [bytes([index]) * 1000 for index in range(1, 31)]
    log = opened(path)
    log.recover(0)
    log.open_for_append(0)
    for body in bodies:
        log.append(body)
    oldest = min(path.iterdir())
    log.compact(10)
    log.close()
    assert not oldest.exists()
    assert bodies_in(path, after=10)[-20:] == bodies[10:]


def test_an_oversized_entry_gets_its_own_file(tmp_path: Path) -> None:
    bodies = [b"small", bytes(3 * FILE_BYTES), b"small again"]
    written(tmp_path / "log", *bodies)
    assert bodies_in(tmp_path / "log") == bodies


@pytest.mark.parametrize("lost", [b"tw", b"o", b"two"])
def test_a_torn_last_entry_is_truncated(tmp_path: Path, lost: bytes) -> None:
    (file,) = written(tmp_path / "log", b"one", b"two")
    replaced(file, b"two", b"two".replace(lost, bytes(len(lost))))
    assert bodies_in(tmp_path / "log") == [b"one"]
    log = opened(tmp_path / "log")
    log.recover(0)
    log.open_for_append(1)
    assert log.append(b"another two") == 2
    log.close()
    assert bodies_in(tmp_path / "log") == [b"one", b"another two"]


@pytest.mark.slow
def test_a_torn_multi_entry_write_recovers_to_a_prefix(tmp_path: Path) -> None:
    """The disk writes sectors in any order, and a follower appends many entries at once."""
    many = [b"number %d" % number * 9 for number in range(2, 12)]
    log = opened(tmp_path / "log")
    log.recover(0)
    log.open_for_append(0)
    log.append(b"one")
    log.write([LogEntry(number, body) for number, body in enumerate(many, 2)], HardState(3, b"me"))
    log.close()
    (file,) = (tmp_path / "log").iterdir()
    content = file.read_bytes()
    for seed in range(200):
        rng = random.Random(seed)
        torn = bytearray(content)
        for body in rng.sample(many, rng.randint(1, len(many))):
            torn[content.index(body)] = 0
        shutil.rmtree(tmp_path / "log")
        file.parent.mkdir()
        file.write_bytes(torn)
        log = opened(tmp_path / "log")
        found = [entry.body for entry in log.recover(0)]
        assert found == [b"one", *many[: len(found) - 1]]
        log.open_for_append(len(found))
        log.append(b"another")
        log.close()
        assert bodies_in(tmp_path / "log") == [*found, b"another"]
    # A later write proves that these entries were synced, so a hole is corruption.
    log = opened(tmp_path / "more")
    log.recover(0)
    log.open_for_append(0)
    log.write([LogEntry(number, body) for number, body in enumerate(many, 1)])
    log.append(b"a later one")
    log.close()
    (file,) = (tmp_path / "more").iterdir()
    replaced(file, many[3], bytes(len(many[3])))
    with pytest.raises(DamagedError, match="record 4 of the log"):
        bodies_in(tmp_path / "more")


def test_a_damaged_entry_before_a_valid_one_is_reported(tmp_path: Path) -> None:
    (file,) = written(tmp_path / "log", b"one", b"two", b"three", b"four")
    replaced(file, b"two", b"TWO")
    with pytest.raises(DamagedError, match=f"record 2 of the log .*{file.name}.* is sound: 3"):
        bodies_in(tmp_path / "log")
    # The log need not supply entries that the tables already have.
    assert bodies_in(tmp_path / "log", after=2) == [b"three", b"four"]


def test_a_missing_file_in_the_middle_counts_as_damage(tmp_path: Path) -> None:
    files = written(tmp_path / "log", *[bytes(1500)] * 8)
    files[1].unlink()
    with pytest.raises(DamagedError, match="record 3 of the log is damaged or missing"):
        bodies_in(tmp_path / "log")
    assert len(bodies_in(tmp_path / "log", after=4)) == 4


def test_a_broken_checksum_chain_counts_as_damage(tmp_path: Path) -> None:
    mark = bytes(range(8))
    one, checksum = wal_records.pack_record(mark, LogEntry(1, b"one"), previous_checksum=0)
    two, _ = wal_records.pack_record(mark, LogEntry(2, b"two"), previous_checksum=checksum)
    _, checksum_of_another = wal_records.pack_record(
        mark, LogEntry(2, b"TWO"), previous_checksum=checksum
    )
    three, _ = wal_records.pack_record(
        mark, LogEntry(3, b"three"), previous_checksum=checksum_of_another
    )
    file = tmp_path / "0000000000000001.log"
    file.write_bytes(wal_records.file_header(mark) + one + two + three)
    with pytest.raises(DamagedError, match="record 3 of the log"):
        bodies_in(tmp_path)


def test_an_entry_in_a_later_file_replaces_a_failed_write(tmp_path: Path) -> None:
    """The entry ends in zeroes like the preallocated file, so the failed write looks complete."""
    mark = bytes(range(8))
    one, checksum = wal_records.pack_record(mark, LogEntry(1, b"one"), previous_checksum=0)
    refused, _ = wal_records.pack_record(
        mark, LogEntry(2, b"refused" + bytes(9)), previous_checksum=checksum
    )
    two, _ = wal_records.pack_record(mark, LogEntry(2, b"two"), previous_checksum=checksum)
    for number, records in enumerate((one + refused, two), 1):
        (tmp_path / f"{number:016}.log").write_bytes(wal_records.file_header(mark) + records)
    assert bodies_in(tmp_path) == [b"one", b"two"]


def test_log_records_embedded_in_a_torn_entry_are_ignored(tmp_path: Path) -> None:
    mark = bytes(range(8))
    one, checksum = wal_records.pack_record(mark, LogEntry(1, b"one"), previous_checksum=0)
    of_another_log, _ = wal_records.pack_record(
        b"another ", LogEntry(7, b"one"), previous_checksum=0
    )
    torn, _ = wal_records.pack_record(
        mark, LogEntry(2, one + of_another_log + b"end"), previous_checksum=checksum
    )
    file = tmp_path / "0000000000000001.log"
    file.write_bytes(wal_records.file_header(mark) + one + torn[:-3] + bytes(500))
    assert bodies_in(tmp_path) == [b"one"]


@pytest.mark.parametrize("what", ["version", "kind"])
def test_a_log_of_a_newer_release_is_rejected_and_preserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    with monkeypatch.context() as newer:
        newer.setattr(wal_records, "VERSION", 7 if what == "version" else 1)
        log = opened(tmp_path / "log")
        log.recover(0)
        log.open_for_append(0)
        log.write([LogEntry(1, b"one", 1, 7 if what == "kind" else ENTRY_NORMAL)])
    with pytest.raises(GcsError, match="7") as refused:
        bodies_in(tmp_path / "log")
    assert not isinstance(refused.value, DamagedError), "the log would be moved aside as corrupt"


def test_the_log_rejects_appends_after_a_failed_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = DiskWalDirectory(tmp_path / "log")
    log = WriteAheadLog(folder, tmp_path / "log")
    log.recover(0)
    log.open_for_append(0)
    log.append(b"one")

    def fails(_name: str) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as broken:
        broken.setattr(folder, "sync", fails)
        with pytest.raises(LogFailedError):
            log.append(b"two")
    with pytest.raises(LogFailedError):
        log.append(b"three")


def test_appends_on_a_full_disk_succeed_within_preallocated_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = DiskWalDirectory(tmp_path / "log")
    log = WriteAheadLog(folder, tmp_path / "log", file_bytes=FILE_BYTES)
    log.recover(0)
    log.open_for_append(0)
    log.compact(0)

    def full(_name: str, _head: bytes, _nbytes: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as disk:
        disk.setattr(folder, "create", full)
        for number in range(1, 5):  # Each file holds two entries.
            assert log.append(bytes(1500)) == number
        with pytest.raises(GcsUnavailableError, match="no room"):
            log.append(bytes(1500))
    assert log.append(bytes(1500)) == 5


def test_overwritten_entries_and_the_last_vote_are_recovered(tmp_path: Path) -> None:
    log = opened(tmp_path / "log")
    log.recover(0)
    log.open_for_append(0)
    log.write([LogEntry(1, b"one", 1), LogEntry(2, b"two", 1)], HardState(1, b"me"))
    log.write([LogEntry(3, b"three", 1)])
    log.write([], HardState(2))
    log.write([LogEntry(2, b"TWO", 2, ENTRY_CONF_CHANGE)], HardState(2, b"her"))
    log.write([LogEntry(3, b"THREE", 2)])
    log.close()
    log = opened(tmp_path / "log")
    entries = [
        LogEntry(1, b"one", 1),
        LogEntry(2, b"TWO", 2, ENTRY_CONF_CHANGE),
        LogEntry(3, b"THREE", 2),
    ]
    assert log.recover(0) == entries
    assert log.hard_state == HardState(2, b"her")
    log.open_for_append(3)
    for number in range(4, 20):  # The last vote survives the removal of its file.
        log.write([LogEntry(number, bytes(1500), 2)])
        log.compact(number)
    log.close()
    log = opened(tmp_path / "log")
    assert log.recover(19)[-1].index == 19
    assert log.hard_state == HardState(2, b"her")


def test_entries_after_a_snapshot_are_recovered_in_order(tmp_path: Path) -> None:
    """The next file was preallocated before the snapshot arrived, so it must be ignored."""
    log = opened(tmp_path / "log")
    log.recover(0)
    log.open_for_append(0)
    log.append(b"one")
    log.compact(0)
    first_file = log.file_number + 1
    log.reset(7)
    entries = [LogEntry(index, bytes(1500), 1) for index in range(8, 14)]
    for entry in entries:
        log.write([entry])
    log.close()
    assert opened(tmp_path / "log").recover(7, first_file) == entries


# ----------------------------------------------------------------------------- tables and log


def put(store: WalStore | LmdbStore, key: bytes, value: bytes) -> None:
    write(store, [Put("kv", key, value)])


CRASHED = """
import os, signal, sys
from zray.brokers.storage.wal_store import open_wal_store
from zray.brokers.storage.write_batch import write
from zray.brokers.storage.store import Put
store = open_wal_store(sys.argv[1])
for number in range(10):
    write(store, [Put("kv", b"%d" % number, b"value %d" % number)])
    if number == 4:
        store.checkpoint()
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def crashed(tmp_path: Path) -> Path:
    """Return the directory of a killed store with half of its data only in the log."""
    path = tmp_path / "gcs"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-c", CRASHED, str(path)], env=environment, check=False)
    return path


def test_a_killed_store_recovers_its_data_and_watch_history(crashed: Path) -> None:
    store = open_wal_store(crashed)
    rows = {b"%d" % number: b"value %d" % number for number in range(10)}
    assert {key: entry.value for key, entry in store.scan("kv").entries} == rows
    watch = store.watch("kv", b"", 3)
    assert [change.key for change in watch.events()] == list(rows)[2:]
    store.close()


def test_raft_entries_and_the_vote_survive_a_close_before_the_voter_starts(tmp_path: Path) -> None:
    """If its address is in use, the process closes the store before it reads the configuration."""
    store = open_wal_store(tmp_path / "gcs", has_voters=True)
    entries = [LogEntry(1, packb([]), 1), LogEntry(2, packb([]), 1)]
    store.append(entries, HardState(1, b"her"))
    store.close()
    store = open_wal_store(tmp_path / "gcs", has_voters=True)
    assert store.entries.entries_after(0) == entries
    assert store.hard_state == HardState(1, b"her")
    store.close()


def test_a_release_without_a_wal_opens_the_store_only_after_a_clean_stop(
    crashed: Path,
) -> None:
    """Such a release reads "unsynced" as a file, whatever the durability setting."""
    with pytest.raises(IsADirectoryError):
        (crashed / "unsynced").read_text()
    with pytest.raises(GcsUnavailableError, match="log"):
        LmdbStore(crashed)
    open_wal_store(crashed).close()
    assert not (crashed / "unsynced").exists()
    with LmdbStore(crashed, durability="disk") as tables:
        assert tables.get("kv", b"9") == Entry(b"value 9", 10, 10)
        put(tables, b"9", b"of the older release")
    store = open_wal_store(crashed)
    assert store.get("kv", b"9") == Entry(b"of the older release", 10, 11)
    put(store, b"9", b"of this one")
    assert store.get("kv", b"9") == Entry(b"of this one", 10, 12)
    store.close()


def test_unsynced_tables_can_be_reopened_with_a_log(tmp_path: Path) -> None:
    tables = LmdbStore(tmp_path)
    put(tables, b"a", b"1")
    tables.close(sync=False)
    assert (tmp_path / WAL_DIRECTORY).is_file()
    store = open_wal_store(tmp_path)
    assert store.get("kv", b"a") == Entry(b"1", 1, 1)
    assert (tmp_path / WAL_DIRECTORY).is_dir()
    store.close()


def test_salvaging_damaged_tables_also_replays_the_log(crashed: Path) -> None:
    replaced(crashed / "data.mdb", b"value 2", b"VALUE 2")
    (crashed / "damaged").write_text("found by the life before")
    store = open_with_recovery(crashed, lambda: open_wal_store(crashed))
    left = [b"%d" % key for key in range(10) if key != 2]
    assert [key for key, _entry in store.scan("kv").entries] == left
    store.close()


def test_salvaging_a_damaged_log_keeps_the_entries_before_the_damage(crashed: Path, caplog) -> None:
    (file,) = (
        file for file in (crashed / WAL_DIRECTORY).iterdir() if b"value 7" in file.read_bytes()
    )
    replaced(file, b"value 7", b"VALUE 7")
    store = open_with_recovery(crashed, lambda: open_wal_store(crashed))
    assert [key for key, _entry in store.scan("kv").entries] == [b"%d" % key for key in range(7)]
    said = caplog.text
    assert "record 8 of the log is damaged" in said
    assert f"set aside as {crashed}.damaged-1" in said
    assert b"VALUE 7" in (Path(f"{crashed}.damaged-1") / WAL_DIRECTORY / file.name).read_bytes()
    store.close()


@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_concurrent_checkpoint_hides_no_change_from_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    """The checkpoint moves changes from memory to the tables just before or after each read."""
    store = open_wal_store(tmp_path)
    tables = store._tables
    for name in ("get", "scan", "reader"):
        read = getattr(tables, name)

        def late(*place: object, read: Any = read, **how: object) -> object:
            if moment == "before":
                store.checkpoint()
            found = read(*place, **how)
            store.checkpoint()
            return found

        monkeypatch.setattr(tables, name, late)
    for number in range(1, 6):
        value = b"%d" % number
        put(store, b"a", value)
        assert store.get("kv", b"a") == Entry(value, 1, store.revision)
        put(store, b"b", value)
        assert [entry.value for _key, entry in store.scan("kv").entries] == [value] * 2
        put(store, b"%d" % number, value)
        assert store.get("kv", b"%d" % number) == Entry(value, store.revision, store.revision)
        put(store, b"a", b"again")
        with store.reader() as reader:
            assert reader.get("kv", b"none") is None
            assert [
                entry and entry.value for entry in map(partial(reader.get, "kv"), (b"a", b"b"))
            ] == [b"again", value]
        for key in (b"%d" % number, b"b"):
            write(store, [Delete("kv", key)])
            assert store.get("kv", key) is None
    store.close()


def test_all_data_is_readable_during_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_wal_store(tmp_path)
    commit = store._tables.commit
    seen = []

    def watched(*changes: object, **how: object) -> None:
        seen.append((store.get("kv", b"a"), store.scan("kv").entries))
        commit(*changes, **how)  # type: ignore[arg-type]
        seen.append((store.get("kv", b"a"), store.scan("kv").entries))

    monkeypatch.setattr(store._tables, "commit", watched)
    put(store, b"a", b"1")
    store.checkpoint()
    entry = Entry(b"1", 1, 1)
    assert seen == [(entry, ((b"a", entry),))] * 2
    store.close()


class Stuck:
    """An LMDB environment after a failed write."""

    def __init__(self, env: lmdb.Environment) -> None:
        self.close = env.close

    def begin(self, **_how: object) -> NoReturn:
        raise lmdb.PanicError("mdb_txn_begin", lmdb.PanicError)


@pytest.mark.parametrize("way", ["get", "scan", "reader", "checkpoint"])
def test_tables_that_are_stuck_after_a_failed_write_are_reopened(tmp_path: Path, way: str) -> None:
    store = open_wal_store(tmp_path)
    directory = store._tables._directory
    put(store, b"a", b"1")
    store.checkpoint()
    put(store, b"b", b"2")
    directory._env = Stuck(directory._env)
    if way == "get":
        assert store.get("kv", b"a") == Entry(b"1", 1, 1)
    elif way == "scan":
        assert len(store.scan("kv").entries) == 2
    elif way == "reader":
        with store.reader() as reader:
            assert reader.get("kv", b"a") == Entry(b"1", 1, 1)
    store.checkpoint()
    assert store._tables.get("kv", b"b") == Entry(b"2", 2, 2)
    assert not store.is_stuck
    store.close()


def test_a_write_that_succeeded_despite_an_error_is_not_repeated(tmp_path: Path) -> None:
    store = open_wal_store(tmp_path)
    tables = store._tables
    commit = tables.commit

    def failing(*changes: object, **how: object) -> None:
        tables.commit = commit
        commit(*changes, **how)
        tables._revision, tables.index = 0, 0  # The store does not know that the write succeeded.
        tables._directory._env = Stuck(tables._directory._env)
        raise GcsUnavailableError("input/output error")

    tables.commit = failing
    put(store, b"a", b"1")
    with pytest.raises(GcsUnavailableError):
        store.checkpoint()
    store.checkpoint()
    put(store, b"a", b"2")
    store.checkpoint()
    assert store._tables.get("kv", b"a") == Entry(b"2", 1, 2)
    store.close()


def test_the_store_is_marked_stuck_if_its_tables_cannot_be_reopened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_wal_store(tmp_path)
    put(store, b"a", b"1")
    store.checkpoint()
    directory = store._tables._directory
    directory._env = Stuck(directory._env)
    monkeypatch.setattr(directory, "_open", Mock(side_effect=GcsUnavailableError("no file")))
    with pytest.raises(GcsUnavailableError, match="no file"):
        store.get("kv", b"a")
    assert store.is_stuck


def test_opening_replays_the_log_only_from_near_the_last_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_store, "REPLAYED_ENTRIES", 10)
    folder = DiskWalDirectory(tmp_path / "log")
    tables = LmdbStore(tmp_path / "tables", durability="disk", history_len_max=0)
    store = WalStore(tables, WriteAheadLog(folder, tmp_path, file_bytes=50_000))
    for number in range(300):
        write(store, [Put("kv", b"%d" % number, bytes(200))])
        if number % 10 == 0:
            store.checkpoint()
    folder.close()
    records = []
    sound_records = wal_records.read_records
    monkeypatch.setattr(
        log, "read_records", lambda *file: records.append(sound_records(*file)) or records[-1]
    )
    again = WalStore(
        tables, WriteAheadLog(DiskWalDirectory(tmp_path / "log"), tmp_path, file_bytes=50_000)
    )
    assert sum(map(len, records)) < 40, "of 300"
    assert again.revision == 300
    assert len(again.watch("kv", b"", 285).events()) == 16, (
        "a watcher need not read everything again"
    )
    again.close()


@pytest.mark.reaches("brokers.storage.wal_records._POSITION_MAX")
def test_the_position_in_a_long_write_saturates_instead_of_wrapping():
    def packed(position):
        return wal_records.pack_record(
            bytes(8), LogEntry(1, b""), previous_checksum=0, position=position
        )

    assert packed(0x10000) == packed(0xFFFF) != packed(0)
