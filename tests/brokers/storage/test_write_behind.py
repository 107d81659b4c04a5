"""Tests that the write-behind buffer hides an intermittently full disk from callers."""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.standalone import run
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change, Delete, Entry, Put
from zray.brokers.storage.write_batch import WriteBatch, write
from zray.brokers.storage.write_behind import WriteBehind
from zray.errors import GcsUnavailableError


class FullNowAndThen(LmdbStore):
    """A store that rejects writes while ``is_full`` is set."""

    is_full = False

    def commit(self, changes: Sequence[Change]) -> None:
        if self.is_full:
            raise GcsUnavailableError("the disk is full")
        super().commit(changes)


def transaction(rng: random.Random) -> tuple[str, tuple[list[object], ...]]:
    """Return a random transaction whose result depends on earlier ones."""

    def key() -> bytes:
        return b"%d" % rng.randrange(6)

    compare: list[object] = [["kv", key(), rng.choice(("exists", "missing")), None]]
    first = key()
    success: list[object] = [
        rng.choice((["put", "kv", first, rng.randbytes(4)], ["delete", "kv", first]))
    ]
    return gcs_commands.Transact(compare * rng.randrange(2), success, [["get", "kv", key()]])


@pytest.mark.parametrize("seed", range(10))
def test_a_full_disk_does_not_change_any_reply(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with LmdbStore(tmp_path / "model") as model, FullNowAndThen(tmp_path / "full") as behind:
        store = WriteBehind(behind)
        for _ in range(300):
            if rng.random() < 0.1:
                behind.is_full = not behind.is_full
                assert store.flush() is (not behind.is_full or not store.buffered_keys)
            asked = transaction(rng)
            ((holds, found),), ((expected, wanted),) = run(store, [asked]), run(model, [asked])
            assert holds == expected
            assert [row and row[0] for row in found] == [row and row[0] for row in wanted]
            for limit in (None, 2):
                rows, others = store.scan("kv", limit=limit), model.scan("kv", limit=limit)
                assert rows.more == others.more
                values = [(key, entry.value) for key, entry in rows.entries]
                assert values == [(key, entry.value) for key, entry in others.entries]
        behind.is_full = False
        assert store.flush()
        on_disk = [(key, entry.value) for key, entry in behind.scan("kv").entries]
        assert on_disk == [(key, entry.value) for key, entry in model.scan("kv").entries]


@pytest.mark.reaches("brokers.storage.write_behind.BUFFER_BYTES_MAX")
def test_a_write_beyond_the_buffer_limit_raises(tmp_path: Path) -> None:
    with FullNowAndThen(tmp_path) as behind:
        behind.is_full = True
        store = WriteBehind(behind, bytes_max=1000)
        write(store, [Put("kv", b"a", bytes(900))])
        with pytest.raises(GcsUnavailableError, match="Make room on the disk"):
            write(store, [Put("kv", b"b", bytes(200))])
        assert store.get("kv", b"b") is None
        write(store, [Delete("kv", b"a")])
        write(store, [Put("kv", b"b", bytes(200))])


def test_a_buffered_change_gets_its_own_revision(tmp_path: Path) -> None:
    """Otherwise a revision comparison would miss the change."""
    with FullNowAndThen(tmp_path) as behind:
        store = WriteBehind(behind)
        write(store, [Put("kv", b"a", b"1")])
        behind.is_full = True
        entry = store.get("kv", b"a")
        assert entry is not None
        unchanged = [["kv", b"a", "revision", entry.modify_revision]]
        for value, holds in ((b"2", True), (b"3", False)):
            asked = gcs_commands.Transact(unchanged, [["put", "kv", b"a", value]], [])
            assert run(store, [asked]) == [[holds, []]]


def test_buffered_changes_get_revisions_after_direct_writes(tmp_path: Path) -> None:
    """Other writers use the underlying store and consume revisions that the buffer had assigned."""
    with FullNowAndThen(tmp_path) as behind:
        store = WriteBehind(behind)
        write(store, [Put("names", b"old", b"1"), Put("names", b"gone", b"1")])
        behind.is_full = True
        write(store, [Put("names", b"new", b"1")])
        write(store, [Put("names", b"old", b"2"), Delete("names", b"gone")])
        behind.is_full = False
        for number in range(5):
            write(behind, [Put("kv", b"a", b"%d" % number)])
        assert (behind.revision, store.buffered_keys) == (6, 3)
        assert store.flush()
        assert store.revision == behind.revision == 9
        assert behind.scan("names").entries == (
            (b"new", Entry(b"1", create_revision=7, modify_revision=7)),
            (b"old", Entry(b"2", create_revision=1, modify_revision=8)),
        )
        assert WriteBatch(store).revision == 9
