"""Tests that the replica of a durable journal opens correctly after a power cut."""

import os
import random
from pathlib import Path

import pytest

from tests.zray.journal.parts import read_part
from zray.journal import durable_journal
from zray.journal.cells import DONE
from zray.journal.durable_journal import DurableJournal, mark_synced, stage_durable_part
from zray.journal.journal import DamagedJournalError, Journal
from zray.journal.journal_files import is_open

SECTOR = 512


class Pair:
    """A primary that never syncs, so that its seals lag, and its replica."""

    def __init__(self, directory: Path) -> None:
        self.primary = DurableJournal(str(directory / "primary"), lambda: None)
        self.replica = directory / "replica"
        self.file = self.end = 0

    def replicate(self, call: int) -> None:
        self.primary.append(2, bytes([call]) * 1500)
        self.primary.cells[DONE] = call
        part = read_part(self.primary.path, self.file, self.end, 1 << 20)
        os.replace(stage_durable_part(str(self.replica), part), self.replica)
        self.file, self.end = part.file, part.begin + len(part.data)


def calls_after_reboot(path: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    with monkeypatch.context() as patch:
        patch.setattr(durable_journal, "boot_id", lambda: b"another boot id!")
        journal = DurableJournal(str(path), lambda: None)
    try:
        assert len(list(journal.records())) == journal.cells[DONE]
        return journal.cells[DONE]
    finally:
        journal.close()


def test_any_mix_of_old_and_new_sectors_has_the_acknowledged_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair, rng, image = Pair(tmp_path), random.Random(0), tmp_path / "image"
    pair.replicate(1)
    for call in range(2, 6):
        mark_synced(str(pair.replica), pair.end)
        old = pair.replica.read_bytes()
        pair.replicate(call)
        new = pair.replica.read_bytes()
        old = old.ljust(len(new), b"\0")
        for _ in range(40):
            offsets = range(0, len(new), SECTOR)
            image.write_bytes(b"".join(rng.choice((old, new))[at : at + SECTOR] for at in offsets))
            assert calls_after_reboot(image, monkeypatch) in (call - 1, call)
        image.write_bytes(new)
        assert calls_after_reboot(image, monkeypatch) == call
    pair.primary.close()


def test_damage_in_the_last_acknowledged_record_is_not_taken_for_a_torn_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair(tmp_path)
    for call in (1, 2):
        pair.replicate(call)
        mark_synced(str(pair.replica), pair.end)
    pair.primary.close()
    pair.replica.write_bytes(pair.replica.read_bytes()[:-1] + b"x")
    with pytest.raises(DamagedJournalError):
        calls_after_reboot(pair.replica, monkeypatch)


def test_a_journal_is_open_until_its_writer_closes_it(tmp_path: Path) -> None:
    journal = Journal(str(tmp_path / "journal"), create=True)
    assert is_open(journal.path)
    journal.close()
    assert not is_open(journal.path)
