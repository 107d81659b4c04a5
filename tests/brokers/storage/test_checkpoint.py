"""Tests LMDB checkpoints under power loss, which keeps only some of the unsynced pages."""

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
    """Simulate a power loss by reverting random pages to their last synced contents."""
    data = bytearray((folder / "data.mdb").read_bytes())
    for at in range(0, len(data), _PAGE):
        if rng.random() < 0.5:
            data[at : at + _PAGE] = synced[at : at + _PAGE].ljust(_PAGE, b"\0")
    (folder / "data.mdb").write_bytes(data)
    (folder / "unsynced").write_text("the boot before this one")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_store_returns_to_its_last_checkpoint_after_a_power_loss(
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


def test_a_restarted_store_renews_its_checkpoint_before_any_write(
    tmp_path: Path,
) -> None:
    rng = random.Random(1)
    store = LmdbStore(tmp_path)
    put(store, b"old", b"1")
    store.checkpoint()
    store.close(sync=False)  # The process is killed and restarts without a reboot.
    store = LmdbStore(tmp_path)
    synced = (tmp_path / "data.mdb").read_bytes()
    write_much(store, rng, 200)
    store.close(sync=False)
    cut_power(tmp_path, synced, rng)
    with LmdbStore(tmp_path) as again:
        assert content(again) == {b"old": b"1"}


def test_an_unsynced_store_without_a_checkpoint_is_reported_as_damaged(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    put(store, b"old", b"1")
    store.close(sync=False)
    (tmp_path / "unsynced").write_text("the boot before this one")
    with pytest.raises(DamagedError, match="machine went down"):
        LmdbStore(tmp_path)


def opened(folder: Path) -> LocalTables:
    return LocalTables(str(folder), node=b"the-node", durable=True, resources={})


def test_a_node_sets_aside_untrusted_tables_and_salvages_the_readable_rows(
    tmp_path: Path, caplog
) -> None:
    """A release without checkpoints wrote the tables, and then the machine lost power."""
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
    assert (aside / "data.mdb").read_bytes() == data, "the corrupt file is preserved unchanged"
    said = caplog.text
    assert str(aside) in said
    assert "lost are 1 of table kv" in said


@pytest.mark.slow
def test_a_node_starts_even_if_its_data_file_is_garbage(tmp_path: Path, caplog) -> None:
    folder = tmp_path / "gcs"
    opened(folder).close(0.0)
    (folder / "data.mdb").write_bytes(b"\xff" * 50_000)
    again = opened(folder)
    assert again.kv("put", ["", b"new", b"1", True])
    again.close(0.0)
    assert (tmp_path / "gcs.damaged-1" / "data.mdb").read_bytes() == b"\xff" * 50_000
    assert "nothing of" in caplog.text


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


@pytest.mark.slow
@pytest.mark.parametrize("table", ["new", "there"])
def test_a_table_can_be_opened_while_a_checkpoint_holds_the_write_lock(tmp_path, table):
    """Runs in a subprocess, because a failure deadlocks every thread."""
    command = [sys.executable, "-c", OPENS_TABLES, str(tmp_path / "tables"), table]
    subprocess.run(command, check=True, timeout=20)


def test_kv_commands_work_right_after_a_failed_write_leaves_lmdb_stuck(
    tmp_path: Path,
) -> None:
    catalog = LocalTables(str(tmp_path / "gcs"), node=b"the-node", durable=False, resources={})
    directory = catalog.store.store._directory
    for op, arguments, answer in (("put", [b"1", True], True), ("get", [], b"1")):
        directory._env = Stuck(directory._env)
        assert catalog.kv(op, ["", b"key", *arguments]) == answer
    catalog.close(0.0)
