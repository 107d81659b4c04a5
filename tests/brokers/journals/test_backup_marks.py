"""Tests that a node serves its marks, and removes them however a backup ends."""

import errno
import os
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from tests.brokers.virtual_loop import VirtualLoop, outcome
from tests.zray.journal.test_journal_copy import Shard
from tests.zray.journal.test_journal_mark import durable
from zray.brokers.journals import backup_marks
from zray.brokers.journals.journal_claims import JournalClaims
from zray.errors import ClusterError
from zray.journal import durable_journal
from zray.journal.journal_reader import CALLS
from zray.journal.journal_store import JournalStore
from zray.journal.lmdb_pages import PageFile

TOKEN, SHARD, SINGLE = b"t", b"\xaa", b"\xcc"
RECORD = bytes(range(256)) * 40


class InlineDisk:
    def __init__(self, _loop):
        pass

    async def run(self, job):
        job()


@pytest.fixture
def node(tmp_path, monkeypatch):
    made = MagicMock(loop=VirtualLoop())
    made.store = store = JournalStore(str(tmp_path))
    monkeypatch.setattr(backup_marks, "DiskJobs", InlineDisk)
    monkeypatch.setattr(backup_marks, "time", SimpleNamespace(monotonic=lambda: made.loop.now))
    with closing(durable(store.path(SINGLE))) as journal:
        journal.append(CALLS, RECORD)
        journal.sync()
    with closing(Shard(tmp_path, durable)) as made.shard:
        made.shard.checkpoint()
        files = sorted(os.listdir(tmp_path))
        made.marks = backup_marks.BackupMarks(made.loop, str(tmp_path), store, tuple)
        made.marks.hold(TOKEN)
        yield made
        made.loop.advance(61)
        assert sorted(os.listdir(tmp_path)) == files
        assert made.shard.database.commit({b"k": b"v"}, deferrable=1)


def mark_all(node):
    return outcome(node.marks.mark(TOKEN, [SHARD, SINGLE, b"missing"]))


@pytest.mark.reaches("brokers.journals.backup_marks._PART_BYTES", 4096)
def test_a_backup_reads_a_long_journal_in_parts_for_as_long_as_it_renews_its_marks(node):
    assert mark_all(node) == [[SHARD, SINGLE]]
    node.marks.release(TOKEN)
    parts = []
    while not (parts and parts[-1].page):
        node.loop.advance(40)
        node.marks.renew(TOKEN)
        outcome(node.marks.read(TOKEN, SINGLE), parts)
    assert len(parts) == 3
    assert RECORD in b"".join(part.data for part in parts)
    node.loop.advance(61)
    assert "expired" in str(*outcome(node.marks.read(TOKEN, SHARD)))


def test_a_node_that_is_not_released_in_time_unlocks_its_shards_and_fails_the_cut(node):
    mark_all(node)
    node.loop.advance(backup_marks.HOLD_S + 0.1)
    assert node.shard.database.commit({b"k": b"v"}, deferrable=1)
    with pytest.raises(ClusterError, match="has resumed"):
        node.marks.release(TOKEN)


def test_a_mark_waits_for_the_end_of_a_commit(node):
    with closing(PageFile(f"{node.shard.path}.keys")) as pages, pages.locked():
        marked = mark_all(node)
        node.loop.advance(0.1)
        assert not marked
    node.loop.advance(0.1)
    assert marked == [[SINGLE, SHARD]]


def test_the_copies_of_shards_are_refused_before_they_fill_the_disk(node, monkeypatch):
    monkeypatch.setattr(backup_marks.shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    assert "MB of free space" in str(*mark_all(node))


def test_a_failed_copy_unlocks_the_shards_and_fails_the_backup(node, monkeypatch):
    monkeypatch.setattr(PageFile, "copy_to", MagicMock(side_effect=OSError(errno.ENOSPC, "full")))
    mark_all(node)
    node.marks.release(TOKEN)
    node.loop.advance(0.1)
    assert node.shard.database.commit({b"k": b"v"}, deferrable=1)
    assert "can't copy its shards" in str(*outcome(node.marks.read(TOKEN, SHARD)))


def test_a_journal_of_an_earlier_boot_is_marked_only_after_it_is_verified(node, monkeypatch):
    monkeypatch.setattr(durable_journal, "boot_id", lambda: b"the next boot id")
    assert "since the last boot" in str(*outcome(node.marks.mark(TOKEN, [SINGLE])))
    catalog = MagicMock(records={b"key": MagicMock(actor=SINGLE, holders=[node.store.holder])})
    claims = JournalClaims(b"node", node.loop, MagicMock(), MagicMock(), node.store, catalog)
    claims.repairs = InlineDisk(node.loop)
    assert outcome(claims.repair_unopened()) == [None]
    assert outcome(node.marks.mark(TOKEN, [SINGLE])) == [[SINGLE]]
