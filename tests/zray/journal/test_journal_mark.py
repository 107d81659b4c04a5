"""Tests that a mark yields a journal and its key database as they were, whatever follows."""

import fcntl
import os
import threading
from contextlib import closing

import pytest

from tests.waiting import wait_until
from tests.zray.journal.test_journal_copy import Shard, version_in
from zray.journal import journal as journal_module
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import DamagedFileError, read_journal
from zray.journal.journal_files import write_part
from zray.journal.journal_mark import JournalMark
from zray.journal.journal_reader import CALLS
from zray.journal.lmdb_pages import PageFile
from zray.protocol import knobs


def durable(path):
    return DurableJournal(str(path), lambda: None)


def mark_of(path):
    return closing(JournalMark(path, f"{path}.mark", 4096))


def read_into(path, mark):
    mark.copy_database()
    while True:
        write_part(path, part := mark.read())
        if part.page:
            return path


@pytest.fixture
def shard(tmp_path):
    with closing(Shard(tmp_path, durable)) as made:
        made.commit(range(30))
        made.checkpoint()
        yield made


def test_a_mark_outlasts_appends_a_compaction_and_the_deletion(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "_COMPACT_BYTES", 4096)
    with closing(durable(tmp_path / "a")) as journal:
        journal.append(CALLS, marked := os.urandom(10_000))
        with mark_of(journal.path) as mark:
            journal.start_at(journal.append(CALLS, b"later"))
            os.unlink(journal.path)
            copy = read_into(str(tmp_path / "copy"), mark)
    assert [*read_journal(copy)] == [(CALLS, marked)]
    assert os.listdir(tmp_path) == ["copy"]


def test_a_journal_that_is_shortened_after_its_mark_is_refused(tmp_path):
    with closing(durable(tmp_path / "a")) as journal:
        journal.append(CALLS, bytes(10_000))
    with mark_of(journal.path) as mark:
        os.truncate(journal.path, 8192)
        with pytest.raises(DamagedFileError, match="shortened"):
            read_into(str(tmp_path / "copy"), mark)


def test_a_journal_without_records_counts_as_missing(tmp_path):
    with closing(durable(tmp_path / "a")) as journal, pytest.raises(FileNotFoundError):
        mark_of(journal.path)
    assert os.listdir(tmp_path) == ["a"]


def test_a_shard_defers_its_commits_only_until_its_database_is_copied(shard):
    marked = shard.anchor.version
    shard.commit(range(30))  # The file is now one generation ahead of the journal.
    with mark_of(shard.path) as mark:
        shard.checkpoint()
        assert not shard.database.commit({b"k1": b"deferred"}, deferrable=8)
        mark.copy_database()
        for _ in range(3):
            shard.commit(range(30))
            shard.checkpoint()
        assert version_in(read_into(shard.copy, mark)) == marked
    shard.check_copy()


@pytest.mark.reaches("journal.lmdb_pages._DEFERRED_BYTES_MAX", 64)
def test_a_shard_with_too_many_deferred_rows_waits_for_the_copy(shard):
    marked, limit = shard.anchor.version, ("zray.journal.lmdb_pages", "_DEFERRED_BYTES_MAX")
    reached = knobs.marks.get(limit, 0)
    with mark_of(shard.path) as mark:
        writer = threading.Thread(target=shard.database.commit, args=({b"k1": bytes(65)}, 65))
        writer.start()
        wait_until(lambda: knobs.marks.get(limit, 0) > reached)
        assert shard.anchor.version == marked
        read_into(shard.copy, mark)
        writer.join()
    assert shard.anchor.version.generation == marked.generation + 1
    shard.check_copy()


def test_a_shard_is_not_marked_during_a_commit(shard):
    pages = PageFile(f"{shard.path}.keys")
    with closing(pages), pages.locked(), pytest.raises(BlockingIOError):
        mark_of(shard.path)


def test_a_shard_that_restarts_waits_until_its_database_is_copied(shard, monkeypatch):
    marked, is_waiting, flock = shard.anchor.version, threading.Event(), PageFile._flock

    def watched(pages, operation):
        if operation == fcntl.LOCK_SH:
            is_waiting.set()
        return flock(pages, operation)

    shard.commit(range(30))
    monkeypatch.setattr(PageFile, "_flock", watched)
    with mark_of(shard.path) as mark:
        shard.checkpoint()  # A restart now overwrites the meta page of the marked generation.
        (restart := threading.Thread(target=shard.restart)).start()
        wait_until(lambda: is_waiting.is_set() or not restart.is_alive())
        assert version_in(read_into(shard.copy, mark)) == marked
        restart.join()
    shard.check_copy()
