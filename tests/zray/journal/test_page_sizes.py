"""Tests files that a host with larger pages has written, and that this one continues."""

import struct
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from tests.zray.journal.test_journal_copy import Shard
from zray.actors.keyed import database
from zray.journal import journal as journal_module
from zray.journal.cells import END, START
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import Journal, read_journal
from zray.journal.journal_copy import CopyCursor
from zray.journal.journal_files import write_part
from zray.journal.lmdb_pages import PageFile


def create_lmdb_file(path: str, page_bytes: int) -> None:
    """Create the empty file of another host. LMDB takes the page size from an existing file."""
    lmdb.open(path, subdir=False, lock=False, lib_version=0).close()
    meta = bytearray(Path(path).read_bytes()[:1024].ljust(page_bytes, b"\0"))
    struct.pack_into("=I", meta, 40, page_bytes)
    Path(path).write_bytes(meta + struct.pack("=Q", 1) + meta[8:])


@pytest.mark.parametrize("page_bytes", [4 << 10, 16 << 10, 32 << 10])
def test_a_key_database_keeps_its_page_size_in_commits_and_replicas(
    tmp_path, monkeypatch, page_bytes
):
    def open_with_page_size(path, *, sync, original=database._open):
        if not Path(path).exists():
            create_lmdb_file(path, page_bytes)
        return original(path, sync=sync)

    monkeypatch.setattr(database, "_open", open_with_page_size)
    with closing(Shard(tmp_path)) as shard:
        for first in range(0, 300, 100):
            shard.commit(range(first, first + 150))
            shard.checkpoint()
            shard.replicate()
            shard.restart()
        with open(f"{shard.copy}.keys", "r+b") as file, closing(PageFile(file.name)) as pages:
            file.write(bytes(100))  # The second meta page has the size too.
            file.flush()
            assert pages.page_bytes == page_bytes


@pytest.mark.parametrize("page_bytes", [16 << 10, 64 << 10])
@pytest.mark.parametrize("is_durable", [False, True])
def test_a_journal_with_a_larger_first_page_is_continued_and_replicated(
    tmp_path, page_bytes, is_durable
):
    def open_journal(*, create):
        return DurableJournal(path, lambda: None) if is_durable else Journal(path, create=create)

    path, copy = str(tmp_path / "a.journal"), str(tmp_path / "b.journal")
    with closing(open_journal(create=True)) as journal:
        journal.cells[START] = journal.cells[END] = page_bytes
        journal._map_window(page_bytes, 0)
        journal.append(1, b"dead")
        journal.start_at(journal.append(1, b"old"))
        if is_durable:
            journal.sync()
    with closing(open_journal(create=False)) as journal:
        journal.append(1, b"new")
    for part in CopyCursor(path, 7):
        write_part(copy, part)
    assert [data for _kind, data in read_journal(copy)] == [b"old", b"new"]
    assert [data for _kind, data in read_journal(path, whole=True)] == [b"dead", b"old", b"new"]


def test_a_host_with_larger_pages_maps_a_journal_at_its_own_alignment(tmp_path, monkeypatch):
    path, records = str(tmp_path / "a.journal"), [(1, bytes([each]) * 5000) for each in range(40)]
    with closing(Journal(path, create=True)) as journal:
        for record in records[:5]:
            journal.append(*record)
    monkeypatch.setattr(journal_module, "_MAP_ALIGNMENT", 64 << 10)
    with closing(Journal(path, create=False)) as journal:
        for record in records[5:]:
            journal.append(*record)
            assert journal._base % (64 << 10) == 0
        assert list(journal.records()) == records
