"""Tests the table from which a node learns which calls a dead worker had started."""

import os
import resource
import signal

import pytest

from zray.protocol.at_most_once import AtMostOnceRecord
from zray.store import started_calls
from zray.store.started_calls import StartedCallsFile, StartedCallsWriter

ACTOR, OTHER = b"a" * 16, b"b" * 16
CALLER, SECOND = b"caller-1", b"caller-2"


def notes_in(table: StartedCallsFile, region: int) -> StartedCallsWriter:
    return StartedCallsWriter(table.descriptor, region)


def test_the_last_started_call_is_recorded_per_actor_and_caller(
    table: StartedCallsFile,
) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    for actor, caller, number in ((ACTOR, CALLER, 7), (ACTOR, SECOND, 1 << 61), (OTHER, CALLER, 9)):
        notes.numbers[notes.open(actor, caller)] = number
    notes.open(OTHER, SECOND)
    assert table.read(region) == {
        ACTOR: {CALLER: 7, SECOND: 1 << 61},
        OTHER: {CALLER: 9, SECOND: 0},
    }


def test_the_records_of_a_killed_process_survive(table: StartedCallsFile) -> None:
    region = table.allocate()
    child = os.fork()
    if child == 0:
        notes = notes_in(table, region)
        notes.numbers[notes.open(ACTOR, CALLER)] = 7
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    assert table.read(region) == {ACTOR: {CALLER: 7}}


def test_a_region_is_empty_for_the_next_worker(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.numbers[notes.open(ACTOR, CALLER)] = 7
    table.free(region)
    assert table.allocate() == region
    assert table.read(region) == {}


def test_the_slot_of_a_finished_actor_is_reused(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    place = notes.open(ACTOR, CALLER)
    notes.numbers[place] = 7
    notes.close(place)
    assert notes.open(OTHER, SECOND) == place
    assert table.read(region) == {OTHER: {SECOND: 0}}


@pytest.mark.reaches("store.started_calls._ENTRIES_MAX", 3)
def test_after_an_overflow_the_started_calls_are_unknown(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.open(ACTOR, CALLER)
    notes.open(ACTOR, SECOND)
    assert table.read(region) is not None
    notes.numbers[notes.open(OTHER, CALLER)] = 7
    assert table.read(region) is None


@pytest.mark.reaches("store.started_calls.REGIONS")
def test_a_worker_without_a_region_records_nothing(table: StartedCallsFile) -> None:
    assert {table.allocate() for _ in range(started_calls.REGIONS)} == set(
        range(started_calls.REGIONS)
    )
    region = table.allocate()
    notes = notes_in(table, region)
    notes.numbers[notes.open(ACTOR, CALLER)] = 7
    assert table.read(region) is None
    table.free(region)
    assert table.allocate() == -1


def test_records_can_be_read_without_a_free_descriptor(table: StartedCallsFile) -> None:
    region = table.allocate()
    notes = notes_in(table, region)
    notes.numbers[notes.open(ACTOR, CALLER)] = 3
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1, limits[1]))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            os.dup(table.descriptor)
        assert table.read(region) == {ACTOR: {CALLER: 3}}
        assert table.read_at_most_once(region) == AtMostOnceRecord(bytes(8), 0, 0, False, [])
        table.free(region)
        assert table.read(region) == {}
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
