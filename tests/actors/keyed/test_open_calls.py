"""Tests that a shard remembers its unfinished calls across restarts."""

import random
from types import SimpleNamespace

import pytest

from zray.actors.actor_call import ActorCall
from zray.actors.keyed.open_calls import OpenCalls
from zray.actors.methods.mailbox import Callers, Mailbox

ACTOR, CALLER = b"a" * 16, b"caller--"


class Rows(dict):
    """The rows of a shard."""

    writes = 0

    def add(self, row, value):
        assert row not in self
        self.writes += 1
        self[row] = value

    def put(self, row, value):
        del self[row]
        if value is None:
            self.writes += 1
        else:
            self.add(row, value)

    def scan(self, prefix):
        return [(row[len(prefix) :], each) for row, each in self.items() if row.startswith(prefix)]


def incarnation(rows, last_numbers, actor=ACTOR):
    mailbox = Mailbox(Callers(b"node", {}), {"": 1}, is_serial=True)
    mailbox.set_admitted(last_numbers, ())
    return OpenCalls(rows, SimpleNamespace(actor=actor, mailbox=mailbox))


def admits(calls, number):
    return calls.admit(ActorCall(CALLER, 0, ACTOR, number, "m", 1, b""), None)


def crashed_with_a_hole():
    rows = Rows()
    calls = incarnation(rows, {})
    assert [admits(calls, number) for number in (1, 2)] == [True, True]
    calls.finish(CALLER, 2)
    calls.record_holes()
    return rows


def test_an_unfinished_call_runs_once_however_many_restarts_its_caller_has_missed():
    rows = crashed_with_a_hole()
    for _restart in range(3):
        calls = incarnation(rows, {CALLER: 2})
        calls.record_holes()
    assert [admits(calls, number) for number in (1, 1, 2)] == [True, False, False]
    calls.finish(CALLER, 1)
    calls.record_holes()
    assert not rows


def test_the_holes_of_an_earlier_run_are_deleted():
    rows = crashed_with_a_hole()
    incarnation(rows, {}, actor=b"b" * 16)
    assert not rows


@pytest.mark.parametrize("seed", range(10))
def test_a_restart_finds_the_holes_of_the_last_checkpoint(seed):
    rng, rows, unfinished, last = random.Random(seed), Rows(), set(), 0
    for _restart in range(5):
        calls = incarnation(rows, {CALLER: last})
        assert calls.expected == {(CALLER, number) for number in unfinished}
        assert all(admits(calls, number) for number in sorted(unfinished))
        for _ in range(500):
            if rng.random() < 0.6 or not unfinished:
                unfinished.add(last := last + rng.choice((1, 1, 2, 90)))
                assert admits(calls, last)
            else:
                unfinished.remove(number := rng.choice(sorted(unfinished)))
                calls.finish(CALLER, number)
            if rng.random() < 0.1:
                calls.record_holes()
        calls.record_holes()


def test_the_stored_rows_of_version_6_have_one_hole_each_and_become_bitmaps() -> None:
    numbers = ("0000000000000001", "0000000000000100", "0000000000000102")
    rows = Rows({b"q" + CALLER + bytes.fromhex(each): ACTOR for each in numbers})
    for _restart in range(2):
        assert incarnation(rows, {}).expected == {(CALLER, 1), (CALLER, 256), (CALLER, 258)}
    assert sorted(rows.values()) == [ACTOR + b"\x02", ACTOR + b"\x05"]


def test_a_stored_bitmap_of_version_7_keeps_its_meaning():
    rows = Rows({b"q" + CALLER + bytes.fromhex("0000000000000100"): ACTOR + b"\x05\x80"})
    assert incarnation(rows, {}).expected == {(CALLER, 256), (CALLER, 258), (CALLER, 271)}


def test_a_backlog_takes_few_rows_and_a_later_commit_writes_only_its_own():
    calls = incarnation(rows := Rows(), {})
    assert all(admits(calls, number) for number in range(1, 10_000))
    calls.record_holes()
    assert rows.writes == 40
    calls.finish(CALLER, 1)
    calls.record_holes()
    assert rows.writes == 41
