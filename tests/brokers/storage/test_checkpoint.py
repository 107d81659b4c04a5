"""Power cuts: of the pages written since the last sync some are on disk and some are not."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.brokers.storage.test_wal import Stuck
from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import DamagedError, Put
from zray.brokers.storage.write_batch import write

_PAGE = 4096


def put(store: LmdbStore, key: bytes, value: bytes) -> None:
    write(store, [Put("kv", key, value)])


def content(store: LmdbStore) -> dict[bytes, bytes]:
    return {key: entry.value for key, entry in store.scan("kv").entries}


def write_much(store: LmdbStore, rng: random.Random, count: int) -> None:
    for _ in range(count):
        put(store, b"%d" % rng.randrange(50), rng.randbytes(rng.choice((10, 5000))))


def cut_power(folder: Path, synced: bytes, rng: random.Random) -> None:
    """Leave what a disk may have of a file, of which it certainly has what was synced."""
    data = bytearray((folder / "data.mdb").read_bytes())
    for at in range(0, len(data), _PAGE):
        if rng.random() < 0.5:
            data[at : at + _PAGE] = synced[at : at + _PAGE].ljust(_PAGE, b"\0")
    (folder / "data.mdb").write_bytes(data)
    (folder / "unsynced").write_text("the boot before this one")


@pytest.mark.parametrize("seed", range(8))
def test_after_a_power_cut_a_store_is_what_it_was_at_the_last_checkpoint(
    tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    for _life in range(3):
        store = LmdbStore(tmp_path)
        write_much(store, rng, 60)
        store.checkpoint()
        expected, revision = content(store), store.revision
        synced = (tmp_path / "data.mdb").read_bytes()
        write_much(store, rng, 120)
        store.close(sync=False)
        cut_power(tmp_path, synced, rng)
        with LmdbStore(tmp_path) as again:
            assert (content(again), again.revision) == (expected, revision)


def test_a_checkpoint_of_an_earlier_life_is_renewed_before_anything_is_written(
    tmp_path: Path,
) -> None:
    rng = random.Random(1)
    store = LmdbStore(tmp_path)
    put(store, b"old", b"1")
    store.checkpoint()
    store.close(sync=False)  # Killed, and started again while the machine stays up.
    store = LmdbStore(tmp_path)
    synced = (tmp_path / "data.mdb").read_bytes()
    write_much(store, rng, 200)
    store.close(sync=False)
    cut_power(tmp_path, synced, rng)
    with LmdbStore(tmp_path) as again:
        assert content(again) == {b"old": b"1"}


def test_without_a_checkpoint_the_store_is_refused_by_name(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    put(store, b"old", b"1")
    store.close(sync=False)
    (tmp_path / "unsynced").write_text("the boot before this one")
    with pytest.raises(DamagedError, match="machine went down"):
        LmdbStore(tmp_path)


def opened(folder: Path) -> LocalTables:
    return LocalTables(str(folder), node=b"the-node", durable=True, resources={})


def test_a_node_sets_aside_what_it_cannot_trust_and_takes_over_what_it_can_read(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Written by a release without checkpoints, whose machine lost its power."""
    folder = tmp_path / "gcs"
    catalog = opened(folder)
    for number in range(100):
        catalog.kv("put", ["", b"%d" % number, b"value %d" % number * 100, True])
    catalog.close(0.0)
    data = bytearray((folder / "data.mdb").read_bytes())
    data = data.replace(b"value 42", b"VALUE 42")
    (folder / "data.mdb").write_bytes(data)
    (folder / "synced").unlink(missing_ok=True)
    (folder / "unsynced").write_text("the boot before this one")

    again = opened(folder)
    values = [again.kv("get", ["", b"%d" % number]) for number in range(100)]
    assert [number for number, value in enumerate(values) if value is None] == [42]
    assert values[7] == b"value 7" * 100
    again.close(0.0)
    aside = tmp_path / "gcs.damaged-1"
    assert (aside / "data.mdb").read_bytes() == data, "what is damaged is kept as it was"
    said = capfd.readouterr().out
    assert str(aside) in said
    assert "lost are 1 of table kv" in said


def test_a_file_that_is_no_store_at_all_does_not_keep_a_node_from_starting(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "gcs"
    opened(folder).close(0.0)
    (folder / "data.mdb").write_bytes(b"\xff" * 50_000)
    again = opened(folder)
    assert again.kv("put", ["", b"new", b"1", True])
    again.close(0.0)
    assert (tmp_path / "gcs.damaged-1" / "data.mdb").read_bytes() == b"\xff" * 50_000
    assert "nothing of" in capfd.readouterr().out


OPENS_TABLES = """
import sys, threading
from pathlib import Path
from zray.brokers.storage.lmdb_env import LmdbEnvironment

directory = LmdbEnvironment(Path(sys.argv[1]), durability="process")
directory.database("there")
has_turn, may_end = threading.Event(), threading.Event()

def hold():
    with directory.environment().begin(write=True):
        has_turn.set()
        may_end.wait(0.2)  # What a checkpoint does then needs the interpreter.

holder = threading.Thread(target=hold)
holder.start()
has_turn.wait()
name = sys.argv[2]
table = directory.database(name) if name == "new" else directory.databases()[name]
with directory.environment().begin(write=True) as txn:
    txn.put(b"key", b"value", db=table)
with directory.environment().begin() as txn:
    assert txn.get(b"key", db=table) == b"value"
holder.join()
directory.close()
"""


@pytest.mark.parametrize("table", ["new", "there"])
def test_a_table_is_opened_while_a_checkpoint_has_the_turn_to_write(tmp_path, table):
    """In a process of its own: where it fails, no thread of that one ever runs again."""
    command = [sys.executable, "-c", OPENS_TABLES, str(tmp_path / "tables"), table]
    subprocess.run(command, check=True, timeout=20)


def test_values_of_users_are_stored_right_after_a_write_that_has_left_the_tables_stuck(
    tmp_path: Path,
) -> None:
    catalog = LocalTables(str(tmp_path / "gcs"), node=b"the-node", durable=False, resources={})
    directory = catalog.store.store._directory
    for op, arguments, answer in (("put", [b"1", True], True), ("get", [], b"1")):
        directory._env = Stuck(directory._env)
        assert catalog.kv(op, ["", b"key", *arguments]) == answer
    catalog.close(0.0)
