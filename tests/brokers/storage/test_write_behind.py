"""A store whose disk is full now and then is told from one whose disk has room by nobody."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from zray.brokers.gcs.standalone import run
from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.store import Change, Delete, Entry, Put
from zray.brokers.storage.write_batch import WriteBatch, write
from zray.brokers.storage.write_behind import WriteBehind
from zray.errors import GcsUnavailableError


class FullNowAndThen(LmdbStore):
    """Refuses writes while it is full."""

    is_full = False

    def commit(self, changes: Sequence[Change]) -> None:
        if self.is_full:
            raise GcsUnavailableError("the disk is full")
        super().commit(changes)


def transaction(rng: random.Random) -> tuple[str, tuple[list[object], ...]]:
    """Return one whose outcome depends on what those before it did."""

    def key() -> bytes:
        return b"%d" % rng.randrange(6)

    compare: list[object] = [["kv", key(), rng.choice(("exists", "missing")), None]]
    first = key()
    success: list[object] = [
        rng.choice((["put", "kv", first, rng.randbytes(4)], ["delete", "kv", first]))
    ]
    return "TRANSACT", (compare * rng.randrange(2), success, [["get", "kv", key()]])


@pytest.mark.parametrize("seed", range(10))
def test_nobody_can_tell_a_full_disk_by_what_is_answered(tmp_path: Path, seed: int) -> None:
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


def test_what_waits_has_a_bound_and_who_is_beyond_it_is_told(tmp_path: Path) -> None:
    with FullNowAndThen(tmp_path) as behind:
        behind.is_full = True
        store = WriteBehind(behind, bytes_max=1000)
        write(store, [Put("kv", b"a", bytes(900))])
        with pytest.raises(GcsUnavailableError, match="Make room on the disk"):
            write(store, [Put("kv", b"b", bytes(200))])
        assert store.get("kv", b"b") is None
        write(store, [Delete("kv", b"a")])
        write(store, [Put("kv", b"b", bytes(200))])


def test_a_change_has_a_revision_of_its_own_while_the_disk_is_full(tmp_path: Path) -> None:
    """What is compared with a revision must not have changed under it."""
    with FullNowAndThen(tmp_path) as behind:
        store = WriteBehind(behind)
        write(store, [Put("kv", b"a", b"1")])
        behind.is_full = True
        entry = store.get("kv", b"a")
        assert entry is not None
        unchanged = [["kv", b"a", "revision", entry.modify_revision]]
        for value, holds in ((b"2", True), (b"3", False)):
            asked = ("TRANSACT", (unchanged, [["put", "kv", b"a", value]], []))
            assert run(store, [asked]) == [[holds, []]]


def test_what_waited_follows_what_the_disk_has_taken_meanwhile(tmp_path: Path) -> None:
    """Others write to other tables of the store behind, and take revisions that were given here."""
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
