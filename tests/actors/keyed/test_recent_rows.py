"""Compares a shard's recent rows, and their records in a journal, with a dict."""

import random

import pytest

from tests.knobs import shrunk
from zray.actors.keyed.recent_rows import RecentRows
from zray.journal.checkpoints import Checkpoint
from zray.journal.journal_reader import CHECKPOINT, ROWS, JournalContents
from zray.protocol.packing import packb

COMMIT = CHECKPOINT, Checkpoint(0, {}, (), b"", is_final=False).header()


def merged(database, rows):
    return {row: value for row, value in (database | rows).items() if value is not None}


@pytest.mark.parametrize("seed", range(10))
def test_the_journal_has_the_rows_of_its_last_checkpoint(seed):
    rng, database, records = random.Random(seed), {b"a0": b"old", b"b1": b"old"}, []
    recent, expected, committed = RecentRows({}), {**database}, {**database}
    for step in range(400):
        row = rng.choice((b"a", b"b")) + b"%d" % rng.randrange(3)
        if row in expected and rng.random() < 0.6:
            recent.put(row, None)
            del expected[row]
        else:
            (recent.put if row in expected else recent.add)(row, b"%d" % step)
            expected[row] = b"%d" % step
        assert merged(database, recent.rows) == expected
        assert recent.nbytes == sum(map(len, merged({}, recent.rows).values()))
        if rng.random() < 0.3:
            rows = sorted(merged({}, recent.rows).items())
            assert [*recent.scan(b"a", b"1")] == [(k[1:], v) for k, v in rows if b"a1" <= k < b"b"]
        if rng.random() < 0.1:
            is_complete = rng.random() < 0.2
            rows = recent.take_for_checkpoint(is_complete=is_complete)
            records.append((ROWS, packb((is_complete, rows))))
            assert merged(database, JournalContents(records).rows) == committed
            records.append(COMMIT)
            assert merged(database, JournalContents(records).rows) == (committed := {**expected})


def test_a_checkpoint_has_only_the_changed_rows():
    recent = RecentRows({b"old": b"1"})
    recent.put(b"new", b"2")
    recent.add(b"brief", b"3")
    recent.put(b"brief", None)
    assert recent.take_for_checkpoint(is_complete=False) == {b"new": b"2"}
    assert recent.take_for_checkpoint(is_complete=False) == {}


def test_a_scan_is_in_order_after_few_or_many_new_rows():
    rng, recent, expected = random.Random(0), RecentRows({}), {}
    with shrunk({"actors.keyed.recent_rows._INSERTED_MAX": 5}):
        for count in (3, 6, 5, 40, 1):
            for row in (rng.randbytes(4) for _ in range(count)):
                recent.add(row, expected.setdefault(row, b"new"))
            assert [*recent.scan(b"", b"")] == sorted(expected.items())
