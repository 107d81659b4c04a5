"""Tests the leases and the plan that make a backup a consistent cut."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from zray.brokers.journals.backup_cut import CutPlan, HeldNode, Holds
from zray.errors import ClusterError
from zray.host.backup_file import read_parts
from zray.protocol.journal_records import BACKUP_PART, Holder, JournalRecord
from zray.protocol.packing import unpackb

ONE, TWO, ACTOR = b"one", b"two", b"actor"
HELD = {ONE: HeldNode("1", ()), TWO: HeldNode("2", {ACTOR})}


def record(*directories, has_journal=True):
    parts = map(unpackb, read_parts(str(Path(__file__).parents[1] / "gcs" / "format_2.backup")))
    stored = JournalRecord.unpack(next(fields[0] for kind, fields in parts if kind == BACKUP_PART))
    holders = tuple(Holder(each, b"", "") for each in directories)
    lifecycle = replace(stored.lifecycle, has_journal=has_journal)
    return stored._replace(actor=ACTOR, holders=holders, lifecycle=lifecycle)


def test_a_hold_is_confirmed_only_while_its_own_lease_lasts():
    holds = Holds(3.0)
    holds.hold(b"a", 10.0)
    holds.hold(b"b", 12.0)
    holds.confirm(b"a", 12.9)
    for token, now in (b"a", 13.0), (b"unknown", 12.0):
        with pytest.raises(ClusterError, match="has resumed"):
            holds.confirm(token, now)


def test_the_output_is_held_until_all_backups_have_released_it():
    holds = Holds(3.0)
    holds.hold(b"a", 10.0)
    holds.hold(b"b", 12.0)
    assert holds.deadline == 15.0
    holds.release(b"b")
    assert holds.deadline == 13.0
    holds.release(b"a")
    assert holds.deadline is None


@pytest.mark.parametrize(("in_sync", "source"), [("12", TWO), ("1", ONE), ("13", ONE)])
def test_the_primary_is_marked_unless_it_is_outside_the_in_sync_set(in_sync, source):
    plan = CutPlan([record(*in_sync)], HELD)
    assert plan.to_mark() == {ONE: [], TWO: [], source: [ACTOR]}
    assert plan.sources(plan.to_mark(), HELD) == [(record(*in_sync), source)]


def test_an_actor_without_a_running_holder_is_reported():
    plan = CutPlan([record("3")], HELD)
    assert plan.sources(plan.to_mark(), HELD) == [(record("3"), b"")]


def test_an_actor_without_a_recorded_copy_is_taken_from_any_node_that_has_its_journal():
    plan = CutPlan([record()], HELD)
    assert plan.to_mark() == {ONE: [ACTOR], TWO: [ACTOR]}
    assert plan.sources({ONE: [ACTOR], TWO: []}, HELD) == [(record(), ONE)]
    assert plan.sources({ONE: [], TWO: []}, HELD) == []


def test_a_missing_journal_fails_the_cut_unless_its_actor_has_not_started():
    unmarked = {ONE: [], TWO: []}
    assert CutPlan([record("1", has_journal=False)], HELD).sources(unmarked, HELD) == []
    with pytest.raises(ClusterError, match="has no journal of actor 'visits'"):
        CutPlan([record("1")], HELD).sources(unmarked, HELD)


def test_a_node_that_was_never_held_fails_the_cut():
    plan = CutPlan([record("1")], HELD)
    with pytest.raises(ClusterError, match="has joined"):
        plan.sources(plan.to_mark(), [ONE, TWO, b"new"])
