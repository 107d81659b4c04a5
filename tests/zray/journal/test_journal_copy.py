"""Tests that each copy of a shard's journal has the database that its checkpoint names."""

import errno
import os
import random
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from zray.actors.keyed import database as database_module
from zray.actors.keyed.database import StateDatabase, read_rows
from zray.journal import journal as journal_module
from zray.journal.checkpoints import Checkpoint, DatabaseAnchor, ShardRecord
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import DamagedFileError, Journal, read_journal
from zray.journal.journal_copy import CopyCursor, verify_files
from zray.journal.journal_files import DatabaseChange, stage_part, write_part
from zray.journal.journal_reader import CHECKPOINT, JournalContents
from zray.journal.journal_store import JournalStore
from zray.journal.lmdb_pages import PAGE_BYTES, PageFile


class Shard:
    """A journal and a database, a model of each version's rows, and one copy."""

    def __init__(self, folder, open_journal=lambda path: Journal(path, create=True)):
        self.path, self.copy = str(folder / "aa.journal"), str(folder / "bb.journal")
        self.journal, self.anchor = open_journal(self.path), DatabaseAnchor()
        self.database = StateDatabase(f"{self.path}.keys", self.anchor, is_durable=False)
        self.rows_of, self.rng = {self.anchor.version: {}}, random.Random(1)
        self.cursor = CopyCursor(self.path, 8 * PAGE_BYTES)

    def commit(self, keys, sizes=(0, 20, 300, 9000)):
        rows = {b"k%d" % key: self.rng.randbytes(self.rng.choice(sizes)) or None for key in keys}
        merged = self.rows_of[self.anchor.version] | rows
        self.database.commit(rows)
        self.rows_of[self.anchor.version] = {key: row for key, row in merged.items() if row}

    def checkpoint(self):
        header = Checkpoint(0, {}, [], b"", False, shard=ShardRecord(self.anchor.version)).header()
        self.journal.start_at(self.journal.append(CHECKPOINT, header))

    def restart(self):
        self.database.close()
        self.anchor.version = version_in(self.path)
        self.database = StateDatabase(f"{self.path}.keys", self.anchor, is_durable=False)

    def replicate(self):
        """Check the copy after each part, as a crash would leave it, and return the parts."""
        parts = []
        for part in self.cursor:
            write_part(self.copy, part)
            parts.append(part)
            if os.path.exists(self.copy):
                self.check_copy()
        assert version_in(self.copy) == version_in(self.path)
        return parts

    def check_copy(self):
        version = version_in(self.copy)
        with closing(PageFile(f"{self.copy}.keys")) as pages:
            pages.verify(version)
        assert dict(read_rows(f"{self.copy}.keys", version)) == self.rows_of[version]

    def close(self):
        self.database.close()
        self.journal.close()


def version_in(path):
    return JournalContents(read_journal(path)).checkpoint.shard.database


@pytest.fixture
def shard(tmp_path):
    with closing(Shard(tmp_path)) as shard:
        shard.commit(range(50))
        shard.checkpoint()
        shard.replicate()
        yield shard


@pytest.mark.slow
def test_a_copy_is_intact_after_each_part_through_restarts_gaps_and_compactions(shard, monkeypatch):
    monkeypatch.setattr(journal_module, "_COMPACT_BYTES", PAGE_BYTES + 300)
    rng, changes = shard.rng, set()
    for _ in range(150):
        shard.commit(rng.sample(range(80), 10))
        if rng.random() < 0.1:
            shard.replicate()  # The database is ahead of the journal.
        if rng.random() < 0.1:
            shard.restart()
        shard.checkpoint()
        if rng.random() < 0.1:
            shard.restart()
        if rng.random() < 0.9:
            changes.add(shard.replicate()[-1].change)
    assert changes == set(DatabaseChange)


def test_a_commit_sends_only_its_own_pages(shard):
    sizes = []
    for keys in (range(20_000), [7]):
        shard.commit(keys, sizes=[100])
        shard.checkpoint()
        sizes.append(sum(len(part.numbers) for part in shard.cursor))
    assert sizes[1] < 10 < sizes[0]


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_node_finishes_or_drops_a_replacement_after_a_crash(shard, tmp_path, is_committed):
    shard.commit(range(50))
    shard.checkpoint()
    shard.cursor.rewind()
    *_others, staged = (stage_part(shard.copy, part) for part in shard.cursor)
    if is_committed:
        os.replace(staged, shard.copy)
    JournalStore(str(tmp_path))
    shard.check_copy()
    assert not [*tmp_path.glob("*.keys.copy")]


def damage_root(path):
    with closing(PageFile(path)) as pages, open(path, "r+b") as file:
        os.pwrite(file.fileno(), b"damage", pages.latest().root * PAGE_BYTES + 100)


@pytest.mark.parametrize("damage", [damage_root, os.unlink])
def test_a_damaged_database_does_not_replace_a_copy(shard, damage):
    shard.commit(range(50))
    shard.checkpoint()
    damage(f"{shard.path}.keys")
    for _attempt in range(2):
        with pytest.raises(DamagedFileError, match=r"aa\.journal\.keys"):
            shard.replicate()
    shard.check_copy()


@pytest.mark.parametrize("damage", [damage_root, os.unlink])
def test_a_node_does_not_revive_a_shard_from_a_damaged_database(tmp_path, damage):
    with closing(Shard(tmp_path, lambda path: DurableJournal(path, lambda: None))) as shard:
        shard.checkpoint()
    damage(f"{shard.path}.keys")
    with pytest.raises(DamagedFileError, match=r"aa\.journal\.keys"):
        JournalStore(str(tmp_path)).repair(b"\xaa", is_durable=True)


def test_a_damaged_page_count_starts_no_endless_copy(shard):
    with open(f"{shard.path}.keys", "r+b") as file:
        for slot in range(2):
            os.pwrite(file.fileno(), b"\x7f" * 8, slot * PAGE_BYTES + 136)
    shard.cursor.rewind()
    with pytest.raises(DamagedFileError, match="shortened or damaged"):
        shard.cursor.read()


def compact(shard):
    """Delete most rows and compact, as a shard does after a checkpoint. Return the rows."""
    named = shard.anchor.version
    shard.commit(range(5, 50), sizes=(0,))
    rows, size = shard.rows_of[shard.anchor.version], os.path.getsize(f"{shard.path}.keys")
    shard.database.compact(named)
    assert os.path.getsize(f"{shard.path}.keys") < size / 2
    shard.rows_of[shard.anchor.version] = rows
    return rows


@pytest.fixture
def any_size(monkeypatch):
    monkeypatch.setattr(database_module, "_COMPACTED_BYTES_MIN", 1)


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_compacted_database_opens_and_reaches_its_copy(shard, any_size, has_checkpoint):
    rows = compact(shard)
    if has_checkpoint:
        shard.checkpoint()
    verify_files(shard.path)
    shard.restart()
    assert dict(shard.database.scan(b"k")) == {key[1:]: row for key, row in rows.items()}
    shard.checkpoint()
    assert shard.replicate()[-1].change == DatabaseChange.REPLACE
    assert os.path.getsize(f"{shard.copy}.keys") == os.path.getsize(f"{shard.path}.keys")


def test_a_new_copy_starts_over_if_a_compaction_replaces_its_source(shard, any_size, tmp_path):
    cursor, copy = iter(CopyCursor(shard.path, 8 * PAGE_BYTES)), str(tmp_path / "cc.journal")
    while not (part := next(cursor)).numbers:
        write_part(copy, part)
    write_part(copy, part)
    rows = compact(shard)
    for part in cursor:
        write_part(copy, part)
    verify_files(copy)
    assert dict(read_rows(f"{copy}.keys", version_in(copy))) == rows


def test_a_backup_does_not_lock_a_file_that_a_compaction_has_replaced(shard, any_size):
    with closing(PageFile(f"{shard.path}.keys")) as pages:
        compact(shard)
        with pytest.raises(BlockingIOError):
            pages.lock_for_backup()


def test_a_compaction_that_lacks_space_leaves_the_old_file(shard, any_size, monkeypatch, capsys):
    def refuse(*_paths):
        raise OSError(errno.ENOSPC, "No space left on device")

    named = shard.anchor.version
    shard.commit(range(5, 50), sizes=(0,))
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", refuse)
        shard.database.compact(named)
    assert "keeps its free space" in capsys.readouterr().err
    assert not os.path.exists(f"{shard.path}.keys.new")
    shard.checkpoint()
    assert shard.replicate()[-1].change == DatabaseChange.UPDATE


@pytest.mark.mandatory
def test_the_stored_fixture_of_a_compaction_has_its_rows(tmp_path):
    """The journal in the archive names the version of the replaced file. Never write it again."""
    with tarfile.open(Path(__file__).with_name("stored_compaction.tar.xz")) as archive:
        for member in archive:
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    path, anchor = str(tmp_path / "aa.journal"), DatabaseAnchor()
    anchor.version = named = version_in(path)
    with closing(StateDatabase(f"{path}.keys", anchor, is_durable=False)) as database:
        assert anchor.version != named
        assert [*database.scan(b"k")] == [(b"%d" % key, b"%d" % key * 5000) for key in range(3)]
