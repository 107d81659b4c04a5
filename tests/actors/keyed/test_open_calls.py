"""Tests that a shard remembers its unfinished calls across restarts."""

from types import SimpleNamespace

from zray.actors.actor_call import ActorCall
from zray.actors.keyed.open_calls import OpenCalls
from zray.actors.methods.mailbox import Callers, Mailbox

ACTOR, CALLER = b"a" * 16, b"caller--"


class Rows(dict):
    """The rows of a shard."""

    add = dict.__setitem__

    def put(self, row, value):
        assert value is None
        del self[row]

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
    assert not rows


def test_the_holes_of_an_earlier_run_are_deleted():
    rows = crashed_with_a_hole()
    incarnation(rows, {}, actor=b"b" * 16)
    assert not rows
