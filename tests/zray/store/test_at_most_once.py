"""What a dead worker had noted of tasks that must not run twice.

What    TaskNotes into a region, and what BegunCalls reads of it; a child that is killed.
Never   runs a task.
"""

from __future__ import annotations

import os
import signal

from zray.protocol.at_most_once import NotedTasks
from zray.store.at_most_once import AREA_BYTES, TaskNotes
from zray.store.started_calls import BegunCalls, Notes

CALLER, SECOND = b"caller-1", b"caller-2"


def notes_in(table: BegunCalls, region: int) -> TaskNotes:
    return Notes(table.descriptor, region).tasks


def test_the_running_item_and_unsent_outcomes_are_known(table: BegunCalls) -> None:
    region = table.take()
    notes = notes_in(table, region)
    notes.open(CALLER, 1 << 61, 3)
    for item in (3, 4):
        notes.begun(item)
        assert notes.ended(CALLER, 1 << 61, item, b"outcome %d" % item)
    notes.begun(5)
    ended = [(CALLER, 1 << 61, 3, b"outcome 3"), (CALLER, 1 << 61, 4, b"outcome 4")]
    assert table.noted_tasks(region) == NotedTasks(CALLER, 1 << 61, 6, True, ended)


def test_what_has_been_sent_needs_no_note(table: BegunCalls) -> None:
    region = table.take()
    notes = notes_in(table, region)
    notes.open(CALLER, 1, 0)
    notes.begun(0)
    notes.ended(CALLER, 1, 0, b"outcome")
    assert notes.has_outcomes
    notes.clear()
    assert not notes.has_outcomes
    assert table.noted_tasks(region) == NotedTasks(CALLER, 1, 1, False, [])


def test_the_latest_range_replaces_the_one_before(table: BegunCalls) -> None:
    region = table.take()
    notes = notes_in(table, region)
    for caller, first, low in ((CALLER, 1, 0), (SECOND, 9, 4), (CALLER, 20, 2)):
        notes.open(caller, first, low)
        assert table.noted_tasks(region) == NotedTasks(caller, first, low, False, [])
        notes.begun(low)


def test_an_outcome_without_room_is_refused_and_the_others_stay(table: BegunCalls) -> None:
    region = table.take()
    notes = notes_in(table, region)
    notes.open(CALLER, 1, 0)
    assert notes.ended(CALLER, 1, 0, b"small")
    assert not notes.ended(CALLER, 1, 1, bytes(AREA_BYTES))
    notes.has_left(1)
    noted = table.noted_tasks(region)
    assert noted is not None
    assert noted.outcomes == [(CALLER, 1, 0, b"small")]
    notes.clear()
    assert notes.ended(CALLER, 1, 2, bytes(AREA_BYTES // 2))


def test_what_a_killed_process_has_noted_stays_until_its_region_is_given_back(
    table: BegunCalls,
) -> None:
    region = table.take()
    child = os.fork()
    if child == 0:
        notes = notes_in(table, region)
        notes.open(CALLER, 1, 0)
        notes.begun(0)
        os.kill(os.getpid(), signal.SIGKILL)
    os.waitpid(child, 0)
    assert table.noted_tasks(region) == NotedTasks(CALLER, 1, 1, True, [])
    table.give_back(region)
    assert table.take() == region
    assert table.noted_tasks(region) == NotedTasks(bytes(8), 0, 0, False, [])


def test_who_has_no_region_takes_notes_that_nobody_reads(table: BegunCalls) -> None:
    notes = notes_in(table, -1)
    notes.open(CALLER, 1, 0)
    assert notes.ended(CALLER, 1, 0, b"outcome")
    assert table.noted_tasks(-1) is None
