"""Compares the snapshots of an undo log with copies of a dict."""

import random

import pytest

from zray.actors.keyed.undo_log import UndoLog

CELLS = [bytes([each]) for each in range(4)]


@pytest.mark.parametrize("seed", range(20))
def test_each_snapshot_has_the_rows_of_its_start(seed):
    draw, log, rows, copies = random.Random(seed), UndoLog(), {}, {}
    for _ in range(300):
        action = draw.choice(["open", "close", "write", "write"])
        if action == "open":
            copies[log.open()] = {**rows}
        elif action == "close" and copies:
            log.close(number := draw.choice([*copies]))
            del copies[number]
        else:
            cell = draw.choice(CELLS)
            if log.is_open:
                log.before_write(cell, rows.get(cell))
            rows[cell] = draw.choice([None, draw.randbytes(4)])
        for number, copy in copies.items():
            assert [log.read(number, each, rows.get(each)) for each in CELLS] == [
                *map(copy.get, CELLS)
            ]
    for number in copies:
        log.close(number)
    assert [*log._by_age, *log._by_cell] == []


def test_short_snapshots_beside_a_long_one_add_no_versions():
    log = UndoLog()
    log.open()
    for _ in range(100):
        log.close(log.open())
        log.before_write(b"hot", b"row")
    assert len(log._by_age) == 1
