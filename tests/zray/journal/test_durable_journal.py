"""Tests a durable journal against power cuts, which drop and reorder the unsynced sectors."""

import errno
import os
import random

import pytest

from zray.journal import durable_journal, journal
from zray.journal.cells import DONE, END, START
from zray.journal.durable_journal import DurableJournal
from zray.journal.journal import PAGE_BYTES, DamagedJournalError

SECTOR = 512


def open_after_reboot(path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(durable_journal, "boot_id", lambda: os.urandom(16))
        return DurableJournal(str(path), lambda: None)


def commit(written, rng):
    """Append the record of one call. Its content follows from its number."""
    number = written.cells[DONE] + 1
    written.append(2, number.to_bytes(4, "big") * rng.choice((3, 200, 2000)))
    written.cells[DONE] = number


def calls_in(opened):
    """Return the number of committed calls, after checking that each has its record."""
    numbers = [int.from_bytes(data[:4], "big") for _kind, data in opened.records()]
    assert numbers == [*range(1, len(numbers) + 1)]
    assert len(numbers) >= opened.cells[DONE]
    return opened.cells[DONE]


def mixed(versions, rng):
    """Return a file in which each sector has any content that it has had since the last sync."""
    size = len(rng.choice(versions))
    padded = [each.ljust(size, b"\0") for each in versions]
    return b"".join(rng.choice(padded)[at : at + SECTOR] for at in range(0, size, SECTOR))


@pytest.mark.parametrize("seed", range(8))
def test_no_power_cut_loses_a_synced_call(tmp_path, monkeypatch, seed):
    rng, path, acknowledged = random.Random(seed), tmp_path / "actor.journal", 0
    versions, cuts = [], []
    DurableJournal(str(path), lambda: None).close()

    def sync(_descriptor):
        """The power may fail in any sync, also in those of a recovery."""
        versions.append(path.read_bytes())
        cuts.append((mixed(versions, rng), acknowledged))
        del versions[:-1]

    monkeypatch.setattr(os, "fdatasync", sync)
    for _boot in range(25):
        versions[:], cuts[:] = [path.read_bytes()], []
        written = open_after_reboot(path, monkeypatch)
        assert calls_in(written) >= acknowledged
        for _ in range(rng.randrange(4)):
            for _ in range(rng.randint(1, 3)):
                commit(written, rng)
                versions.append(path.read_bytes())
            written.sync()
            acknowledged = written.cells[DONE]
            cuts.append((mixed([*versions, path.read_bytes()], rng), acknowledged))
        written.close()
        image, acknowledged = rng.choice(cuts)
        path.unlink()
        path.write_bytes(image)


@pytest.mark.parametrize("has_rebooted", [False, True])
@pytest.mark.parametrize("damage", ["flipped bit", "truncation", "first page"])
def test_damage_to_synced_records_raises_and_changes_nothing(
    tmp_path, monkeypatch, damage, has_rebooted
):
    path, rng = tmp_path / "actor.journal", random.Random(0)
    written = DurableJournal(str(path), lambda: None)
    for _ in range(5):
        commit(written, rng)
        written.sync()
    end, image = written.end, bytearray(path.read_bytes())
    written.close()
    if damage == "flipped bit":
        image[end - 3] ^= 1
    elif damage == "truncation":
        del image[end - 3 :]
    else:
        image[8:PAGE_BYTES] = bytes(PAGE_BYTES - 8)
    path.write_bytes(image)
    if has_rebooted:
        monkeypatch.setattr(durable_journal, "boot_id", lambda: bytes(range(16)))
    with pytest.raises(DamagedJournalError):
        DurableJournal(str(path), lambda: None)
    assert path.read_bytes() == image


def test_no_flipped_bit_in_the_live_cells_drops_a_synced_call(tmp_path):
    path, rng = tmp_path / "actor.journal", random.Random(0)
    written = DurableJournal(str(path), lambda: None)
    for _ in range(12):
        commit(written, rng)
    written.sync()
    for cell in (START, END, DONE):
        for bit in range(64):
            written.cells[cell] ^= 1 << bit
            cells = durable_journal.verify_journal(str(path)).seal.cells
            assert (cells[START], cells[END], min(cells[DONE], 12)) == (PAGE_BYTES, written.end, 12)
            written.cells[cell] ^= 1 << bit
    written.close()


def test_a_failed_sync_is_final_and_the_next_open_distrusts_the_cache(tmp_path, monkeypatch):
    path, rng = tmp_path / "actor.journal", random.Random(0)
    written = DurableJournal(str(path), lambda: None)
    commit(written, rng)

    def fail(_descriptor):
        raise OSError(errno.EIO, "I/O error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", fail)
        with pytest.raises(OSError, match="I/O error"):
            written.sync()
    with pytest.raises(OSError, match="I/O error"):
        written.sync()
    commit(written, rng)  # Only the live cells have this call.
    written.close()
    reopened = DurableJournal(str(path), lambda: None)
    assert calls_in(reopened) == 1
    reopened.close()


def test_a_compacted_file_is_synced_before_it_replaces_the_journal(tmp_path, monkeypatch):
    path, events, replace = tmp_path / "actor.journal", [], os.replace
    written = DurableJournal(str(path), lambda: events.append("directory"))
    monkeypatch.setattr(journal, "_COMPACT_BYTES", PAGE_BYTES)
    monkeypatch.setattr(os, "fdatasync", lambda _descriptor: events.append("file"))
    monkeypatch.setattr(os, "replace", lambda *paths: events.append("rename") or replace(*paths))
    written.append(2, b"old")
    written.cells[DONE] = 7
    events.clear()
    written.start_at(written.append(5, b"checkpoint"))
    assert events[-3:] == ["file", "rename", "directory"]
    written.close()
    reopened = open_after_reboot(path, monkeypatch)
    assert ([*reopened.records()], reopened.cells[DONE]) == ([(5, b"checkpoint")], 7)
    reopened.close()
