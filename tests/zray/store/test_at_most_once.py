"""Tests the records that a worker keeps in shared memory for at-most-once tasks."""

import os
import signal

import pytest

from zray.protocol.at_most_once import AtMostOnceRecord
from zray.store.at_most_once import AREA_BYTES, AtMostOnceWriter
from zray.store.started_calls import StartedCallsFile, StartedCallsWriter

CALLER, SECOND = b"caller-1", b"caller-2"


def notes_in(table: StartedCallsFile, region: int) -> AtMostOnceWriter:
    return StartedCallsWriter(table.descriptor, region).tasks


def test_the_running_item_and_unsent_outcomes_are_known(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.start_range(CALLER, 1 << 61, 3)
    for item in (3, 4):
        notes.record_start(item)
        assert notes.record_outcomes(CALLER, 1 << 61, item, b"outcome %d" % item)
    notes.record_start(5)
    ended = [(CALLER, 1 << 61, 3, b"outcome 3"), (CALLER, 1 << 61, 4, b"outcome 4")]
    assert table.read_at_most_once(region) == AtMostOnceRecord(CALLER, 1 << 61, 6, True, ended)


def test_sent_results_are_cleared_from_the_records(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.start_range(CALLER, 1, 0)
    notes.record_start(0)
    notes.record_outcomes(CALLER, 1, 0, b"outcome")
    assert notes.has_outcomes
    notes.clear()
    assert not notes.has_outcomes
    assert table.read_at_most_once(region) == AtMostOnceRecord(CALLER, 1, 1, False, [])


def test_the_latest_range_replaces_the_one_before(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    for caller, first, low in ((CALLER, 1, 0), (SECOND, 9, 4), (CALLER, 20, 2)):
        notes.start_range(caller, first, low)
        assert table.read_at_most_once(region) == AtMostOnceRecord(caller, first, low, False, [])
        notes.record_start(low)


@pytest.mark.reaches("store.at_most_once.AREA_BYTES")
def test_a_result_that_does_not_fit_is_rejected_and_the_others_are_kept(
    table: StartedCallsFile,
) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.start_range(CALLER, 1, 0)
    assert notes.record_outcomes(CALLER, 1, 0, b"small")
    assert not notes.record_outcomes(CALLER, 1, 1, bytes(AREA_BYTES))
    notes.record_sent(1)
    noted = table.read_at_most_once(region)
    assert noted is not None
    assert noted.outcomes == [(CALLER, 1, 0, b"small")]
    notes.clear()
    assert notes.record_outcomes(CALLER, 1, 2, bytes(AREA_BYTES // 2))


def test_the_records_of_a_killed_process_survive_until_its_region_is_released(
    table: StartedCallsFile,
) -> None:
    region = table.allocate()
    child = os.fork()
    if child == 0:
        notes = notes_in(table, region)
        notes.start_range(CALLER, 1, 0)
        notes.record_start(0)
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    assert table.read_at_most_once(region) == AtMostOnceRecord(CALLER, 1, 1, True, [])
    table.free(region)
    assert table.allocate() == region
    assert table.read_at_most_once(region) == AtMostOnceRecord(bytes(8), 0, 0, False, [])


def test_a_worker_without_a_region_records_nothing(table: StartedCallsFile) -> None:
    notes = notes_in(table, -1)
    notes.start_range(CALLER, 1, 0)
    assert notes.record_outcomes(CALLER, 1, 0, b"outcome")
    assert table.read_at_most_once(-1) is None
