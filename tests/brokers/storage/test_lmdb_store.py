"""Tests the LMDB store: commits, scans, watches and durability."""

import os
import random
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.waiting import wait_until
from zray.brokers.storage.lmdb_env import TABLES_MAX
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change, Delete, Entry, Put
from zray.brokers.storage.write_batch import WriteBatch, write
from zray.errors import (
    ForkedProcessError,
    GcsCompactedError,
    GcsError,
    GcsUnavailableError,
    InternalError,
)


@pytest.fixture
def store(tmp_path):
    with LmdbStore(tmp_path / "gcs") as opened:
        yield opened


def put(store, key, value, table="kv"):
    write(store, [Put(table, key, value)])


def delete(store, key, table="kv"):
    write(store, [Delete(table, key)])


def start(script, *arguments, root):
    """Start a Python process that can import zray, with its output piped."""
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(script), *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": str(root)},
        stdout=subprocess.PIPE,
        text=True,
    )


# --------------------------------------------------------------------------------------- commits


def test_a_put_is_read_back_with_its_revisions(store):
    put(store, b"a", b"1")
    put(store, b"b", b"2")
    put(store, b"a", b"3")
    assert store.get("kv", b"a") == Entry(b"3", create_revision=1, modify_revision=3)
    assert store.get("kv", b"missing") is None
    assert store.get("no such table", b"a") is None
    assert store.revision == 3


def test_a_key_that_was_deleted_and_put_again_has_a_new_create_revision(store):
    put(store, b"a", b"1")
    delete(store, b"a")
    assert store.get("kv", b"a") is None
    put(store, b"a", b"2")
    assert store.get("kv", b"a") == Entry(b"2", create_revision=3, modify_revision=3)


def test_writes_in_one_batch_share_a_revision(store):
    write(store, [Put("kv", b"a", b"1"), Put("names", b"b", b"2")])
    assert store.revision == 1
    assert store.get("kv", b"a").modify_revision == 1
    assert store.get("names", b"b").modify_revision == 1


def test_a_write_without_effect_takes_no_revision(store):
    put(store, b"a", b"1")
    delete(store, b"missing")
    store.commit([])
    assert store.revision == 1


def test_changes_of_many_revisions_are_one_commit(store):
    before = store.statistics().commits
    overlay = WriteBatch(store)
    for number in range(100):
        overlay.write([Put("kv", b"%d" % (number % 60), b"%d" % number)])
    store.commit(overlay.changes)
    assert store.statistics().commits == before + 1
    assert store.revision == 100
    assert store.get("kv", b"0") == Entry(b"60", create_revision=1, modify_revision=61)


def test_the_second_of_two_concurrent_writers_is_rejected_entirely(store):
    """The second writer's changes depend on reads that the first commit has made stale."""
    first, second = WriteBatch(store), WriteBatch(store)
    first.write([Put("kv", b"a", b"first")])
    second.write([Put("kv", b"b", b"second")])
    second.write([Put("kv", b"a", b"second")])
    store.commit(first.changes)
    with pytest.raises(InternalError, match="another writer"):
        store.commit(second.changes)
    assert store.revision == 1
    assert store.scan("kv").entries == ((b"a", Entry(b"first", 1, 1)),)


# ----------------------------------------------------------------------------------------- scans


def test_a_scan_returns_a_prefix_in_key_order(store):
    for key in (b"b2", b"a", b"b1", b"c", b"b"):
        put(store, key, key)
    snapshot = store.scan("kv", b"b")
    assert [key for key, _ in snapshot.entries] == [b"b", b"b1", b"b2"]
    assert (snapshot.revision, snapshot.more) == (5, False)
    assert len(store.scan("kv").entries) == 5
    assert store.scan("kv", b"d").entries == ()
    assert store.scan("no such table").entries == ()


def test_a_limited_scan_is_continued_after_its_last_key(store):
    for number in range(10):
        put(store, b"k%d" % number, b"")
    seen, after = [], b""
    while True:
        snapshot = store.scan("kv", b"k", 4, after=after)
        seen.append([key for key, _ in snapshot.entries])
        if not snapshot.more:
            break
        after = seen[-1][-1]
    assert [len(part) for part in seen] == [4, 4, 2]
    assert [key for part in seen for key in part] == [b"k%d" % number for number in range(10)]


# --------------------------------------------------------------------------------------- watches


def test_a_watch_sees_each_change_of_its_range_once_and_in_order(store):
    put(store, b"a1", b"before")
    watch = store.watch("kv", b"a")
    put(store, b"a1", b"1")
    put(store, b"b", b"other prefix")
    put(store, b"a1", b"other table", table="names")
    delete(store, b"a1")
    assert watch.events() == [
        Change(2, "kv", b"a1", b"1", create_revision=1),
        Change(5, "kv", b"a1", None, create_revision=1),
    ]
    assert watch.events() == []


def test_a_watch_from_the_revision_after_a_scan_has_no_gap(store):
    put(store, b"a", b"1")
    snapshot = store.scan("kv")
    put(store, b"b", b"2")
    watch = store.watch("kv", from_revision=snapshot.revision + 1)
    put(store, b"c", b"3")
    assert [change.key for change in watch.events()] == [b"b", b"c"]


def test_watching_from_a_compacted_revision_raises_and_suggests_a_scan(store):
    for number in range(5):
        put(store, b"a", b"%d" % number)
    store.compact(3)
    assert store.compacted_revision == 3
    with pytest.raises(GcsCompactedError, match="scan") as caught:
        store.watch("kv", from_revision=3)
    assert caught.value.oldest_revision == 4
    assert [change.revision for change in store.watch("kv", from_revision=4).events()] == [4, 5]
    assert store.get("kv", b"a").value == b"4"


def test_a_future_revision_cannot_be_compacted(store):
    put(store, b"a", b"1")
    with pytest.raises(GcsError, match="future"):
        store.compact(2)


def test_history_from_before_the_store_was_opened_counts_as_compacted(tmp_path):
    with LmdbStore(tmp_path) as store:
        put(store, b"a", b"1")
    with LmdbStore(tmp_path) as store:
        with pytest.raises(GcsCompactedError):
            store.watch("kv", from_revision=1)
        watch = store.watch("kv", from_revision=2)
        put(store, b"a", b"2")
        assert [change.value for change in watch.events()] == [b"2"]


@pytest.mark.reaches("brokers.storage.watch_history.HISTORY_LEN_MAX")
def test_a_watch_that_falls_behind_the_history_raises(tmp_path):
    with LmdbStore(tmp_path, history_len_max=8) as store:
        watch = store.watch("kv")
        for number in range(9):
            put(store, b"a", b"%d" % number)
        with pytest.raises(GcsCompactedError, match="behind"):
            watch.events()


@pytest.mark.reaches("brokers.storage.watch_history.HISTORY_BYTES_MAX")
def test_the_memory_of_the_history_is_bounded(tmp_path):
    with LmdbStore(tmp_path, history_bytes_max=100_000) as store:
        for _ in range(50):
            put(store, b"a", bytes(10_000))
            assert store.statistics().history_bytes <= 100_000
        assert store.watch("kv", from_revision=store.revision).events()


# -- opening and durability ----------------------------------------------------------------------


def test_a_reopened_store_keeps_its_data(tmp_path):
    with LmdbStore(tmp_path, durability="disk") as store:
        put(store, b"a", b"1")
        put(store, b"b", b"2", table="names")
    with LmdbStore(tmp_path, durability="disk") as store:
        assert store.revision == 2
        assert store.get("kv", b"a") == Entry(b"1", 1, 1)
        put(store, b"a", b"3")
        assert store.revision == 3


def test_opening_a_directory_twice_fails_with_the_pid_of_the_holder(tmp_path):
    with LmdbStore(tmp_path), pytest.raises(GcsUnavailableError, match=f"pid {os.getpid()};"):
        LmdbStore(tmp_path)
    LmdbStore(tmp_path).close()


HOLDER = """
    import sys
    from zray.brokers.storage.lmdb_store import LmdbStore
    store = LmdbStore(sys.argv[1])
    print("open", flush=True)
    sys.stdin.read()
"""


def test_a_directory_is_unlocked_when_its_holder_is_killed(tmp_path, pytestconfig):
    with start(HOLDER, tmp_path, root=pytestconfig.rootpath) as holder:
        assert holder.stdout.readline() == "open\n"
        with pytest.raises(GcsUnavailableError, match=f"pid {holder.pid};"):
            LmdbStore(tmp_path)
        holder.kill()
        holder.wait()
    LmdbStore(tmp_path).close()


WRITER = """
    import sys
    from zray.brokers.storage.lmdb_store import LmdbStore
    from zray.brokers.storage.write_batch import write
    from zray.brokers.storage.store import Put
    store = LmdbStore(sys.argv[1], durability=sys.argv[2])
    number = store.revision
    while True:
        number += 1
        value = b"%d" % number * 50
        key = b"%d" % (number % 97)
        write(store, [Put("left", key, value), Put("right", key, value)])
        print(store.revision, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["process", "disk"])
def test_sigkill_at_any_moment_loses_no_acknowledged_write(tmp_path, durability, pytestconfig):
    acknowledged = 0
    for life in range(4):
        with start(WRITER, tmp_path, durability, root=pytestconfig.rootpath) as writer:
            for _ in range(random.Random(life).randrange(1, 300)):
                acknowledged = int(writer.stdout.readline())
            writer.kill()
            # Lines still in the pipe count as acknowledgements too.
            acknowledged = max([acknowledged, *map(int, writer.stdout.read().split("\n")[:-1])])
        with LmdbStore(tmp_path, durability=durability) as store:
            assert store.revision >= acknowledged
            left, right = store.scan("left"), store.scan("right")
            assert left.entries == right.entries
            assert max(entry.modify_revision for _, entry in left.entries) == store.revision


def test_a_forked_child_cannot_use_the_store_or_harm_the_parent(tmp_path):
    with LmdbStore(tmp_path) as store:
        put(store, b"a", b"1")
        pid = os.fork()
        if pid == 0:
            outcome = 1
            try:
                store.close()
                for use in (
                    lambda: store.get("kv", b"a"),
                    lambda: put(store, b"a", b"child"),
                    store.statistics,
                ):
                    with pytest.raises(ForkedProcessError, match="forked child"):
                        use()
                outcome = 0
            finally:
                os._exit(outcome)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        put(store, b"a", b"2")
        assert store.get("kv", b"a") == Entry(b"2", 1, 2)


FORKING = """
    import os, sys
    from zray.brokers.storage.lmdb_store import LmdbStore
    from zray.brokers.storage.write_batch import write
    from zray.brokers.storage.store import Put
    store = LmdbStore(sys.argv[1])
    for number in range(20):
        write(store, [Put("kv", b"%d" % number, bytes(5000))])
        if os.fork() == 0:
            sys.exit()
        os.wait()
    assert len(store.scan("kv").entries) == 20
"""


@pytest.mark.slow
def test_a_forked_child_that_exits_normally_does_not_close_the_store_of_the_parent(
    tmp_path, pytestconfig
):
    with start(FORKING, tmp_path, root=pytestconfig.rootpath) as process:
        assert process.wait() == 0
    with LmdbStore(tmp_path) as store:
        assert store.revision == 20


def test_a_forked_child_does_not_keep_the_directory_locked(tmp_path):
    store = LmdbStore(tmp_path)
    read_end, write_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(write_end)
        os.read(read_end, 1)
        os._exit(0)
    os.close(read_end)
    store.close()
    # The child drops its copy of the lock in a hook that may run a moment later.
    wait_until(lambda: opens(tmp_path), what="the directory to be free")
    os.close(write_end)
    os.waitpid(pid, 0)


def opens(path):
    try:
        LmdbStore(path).close()
    except GcsUnavailableError:
        return False
    return True


def test_a_closed_store_raises_and_close_is_idempotent(tmp_path):
    store = LmdbStore(tmp_path)
    store.close()
    store.close()
    with pytest.raises(GcsUnavailableError, match="closed"):
        store.get("kv", b"a")


@pytest.mark.reaches("brokers.storage.lmdb_env.MAP_BYTES")
def test_a_full_map_rejects_the_whole_change_and_the_store_stays_usable(tmp_path):
    with LmdbStore(tmp_path, map_bytes=1 << 20) as store:
        put(store, b"small", b"1")
        two = [Put("kv", b"small", b"2"), Put("kv", b"big", bytes(2 << 20))]
        watch = store.watch("kv")
        with pytest.raises(GcsUnavailableError, match="map_bytes"):
            write(store, two)
        assert store.get("kv", b"small") == Entry(b"1", 1, 1)
        assert watch.events() == []
        put(store, b"small", b"3")
        assert store.revision == 2


FULL_DISK = """
    import resource, sys
    from zray.brokers.storage.lmdb_store import LmdbStore
    from zray.brokers.storage.write_batch import write
    from zray.brokers.storage.store import Put
    from zray.errors import GcsUnavailableError
    store = LmdbStore(sys.argv[1], durability="disk")
    write(store, [Put("kv", b"a", b"1")])
    hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, hard))
    try:
        write(store, [Put("kv", b"a", b"2"), Put("kv", b"big", bytes(4 << 20))])
    except GcsUnavailableError as error:
        assert "room on the disk" in str(error), error
    else:
        sys.exit("the disk took more than its limit")
    assert store.get("kv", b"a").value == b"1"
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    write(store, [Put("kv", b"a", b"3")])
    assert store.revision == 2
    store.close()
    assert LmdbStore(sys.argv[1]).get("kv", b"a").value == b"3"
"""


def test_a_full_disk_rejects_the_whole_change_and_the_store_recovers(tmp_path, pytestconfig):
    with start(FULL_DISK, tmp_path, root=pytestconfig.rootpath) as process:
        assert process.wait() == 0


def test_a_flipped_bit_in_a_value_is_detected(tmp_path):
    with LmdbStore(tmp_path) as store:
        put(store, b"a", b"unmistakable")
    data = tmp_path / "data.mdb"
    data.write_bytes(data.read_bytes().replace(b"unmistakable", b"unmistakaple"))
    with LmdbStore(tmp_path) as store:
        with pytest.raises(GcsError, match="checksum"):
            store.get("kv", b"a")
        with pytest.raises(GcsError, match="checksum"):
            store.scan("kv")


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: b"\xff" * 8192 + content[8192:],
        lambda content: content[:8192],
        lambda content: content[:100],
    ],
    ids=["overwritten header", "truncated after the header", "truncated inside the header"],
)
def test_a_damaged_file_raises_a_typed_error_with_advice(tmp_path, damage):
    with LmdbStore(tmp_path) as store:
        put(store, b"a", bytes(20_000))
    data = tmp_path / "data.mdb"
    data.write_bytes(damage(data.read_bytes()))
    with pytest.raises(GcsError, match="set aside"):
        LmdbStore(tmp_path)
    # The failed open must release the lock.
    data.unlink()
    LmdbStore(tmp_path).close()


def test_a_store_that_was_not_synced_before_a_reboot_is_not_trusted(tmp_path):
    store = LmdbStore(tmp_path)
    put(store, b"a", b"1")
    store.close(sync=False)
    LmdbStore(tmp_path).close(sync=False)
    (tmp_path / "unsynced").write_text("the boot before this one")
    with pytest.raises(GcsError, match="machine went down"):
        LmdbStore(tmp_path)


def test_a_store_whose_process_was_killed_during_open_is_trusted(tmp_path, monkeypatch):
    store = LmdbStore(tmp_path)
    put(store, b"a", b"1")
    store.close(sync=False)

    def killed(path, _text):
        path.open("w").close()  # The file exists but is still empty.
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(Path, "write_text", killed)
        with pytest.raises(KeyboardInterrupt):
            LmdbStore(tmp_path)
    with LmdbStore(tmp_path) as again:
        assert again.get("kv", b"a").value == b"1"


def test_a_cleanly_closed_store_is_trusted_after_a_reboot(tmp_path):
    LmdbStore(tmp_path).close()
    assert not (tmp_path / "unsynced").exists()


def test_a_directory_that_cannot_be_created_raises_a_typed_error(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(GcsUnavailableError, match="give a directory"):
        LmdbStore(tmp_path / "file" / "gcs")


def test_statistics_count_entries_by_table(store):
    put(store, b"a", b"1")
    put(store, b"b", b"1")
    put(store, b"a", b"1", table="names")
    store.sync()
    assert store.statistics().entries == {"kv": 2, "names": 1}


@pytest.mark.reaches("brokers.storage.lmdb_env.TABLES_MAX")
def test_a_table_beyond_the_limit_is_refused_and_the_store_stays_usable(tmp_path):
    with LmdbStore(tmp_path) as store:
        with pytest.raises(GcsError, match="no room for another table"):
            write(store, [Put(f"table {number}", b"k", b"v") for number in range(TABLES_MAX)])
        write(store, [Put("table 0", b"k", b"again")])
        assert store.get("table 0", b"k").value == b"again"
