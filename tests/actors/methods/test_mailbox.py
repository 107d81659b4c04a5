"""Tests what the mailboxes of a worker remember. tests/property has the model of one mailbox."""

import sys

import pytest

from zray.actors.actor_call import ActorCall, Stamp
from zray.actors.methods.mailbox import Callers, Mailbox, Reason, Skip

ACTOR, FAST, SLOW = b"a" * 16, b"fast----", b"slow----"


def runs(callers, client, number, stamp=None):
    mailbox = Mailbox(callers, {"": 1}, is_serial=True)
    call = ActorCall(client, 0, ACTOR, number, "m", 1, b"", stamp=stamp)
    mailbox.put([call])
    taken = mailbox.advance(0.0)
    assert taken in (call, Skip(call, Reason.CANCELLED))
    return taken is call


def test_an_older_value_is_skipped_after_any_number_of_other_keys():
    callers = Callers(b"node", {})
    assert runs(callers, FAST, 1, Stamp(b"key", 2.0))
    for key in range(100_001):
        assert not callers.stamps[ACTOR].admit(FAST, Stamp(b"%d" % key, 3.0), 0.0)
    assert not runs(callers, SLOW, 1, Stamp(b"key", 1.0))
    assert runs(callers, SLOW, 2, Stamp(b"another key", 1.0))


@pytest.mark.reaches("actors.methods.mailbox._EARLY_CANCELS_MAX", 2)
def test_a_burst_of_cancellations_is_remembered_until_its_calls_arrive():
    callers = Callers(b"node", {})
    for number in range(1, 11):
        callers.cancel_early(SLOW, number, 0.0)
    assert [runs(callers, SLOW, number) for number in range(1, 12)] == [False] * 10 + [True]
    assert not callers.early_cancels


@pytest.mark.reaches("actors.methods.mailbox._EARLY_CANCELS_MAX", 2)
def test_the_cancellations_of_finished_calls_do_not_accumulate():
    callers = Callers(b"node", {})
    for hour in range(10):
        callers.cancel_early(FAST, hour, 3600.0 * hour)
    assert [*callers.early_cancels] == [(FAST, 8), (FAST, 9)]


@pytest.mark.reaches("actors.methods.mailbox._STAMPS_MAX", 2)
def test_old_stamps_do_not_accumulate_and_a_value_that_they_might_supersede_fails():
    stamps = Callers(b"node", {}).stamps[ACTOR]
    for hour in range(1, 11):
        assert stamps.admit(FAST, Stamp(b"%d" % hour, hour), 3600.0 * hour) is None
    assert [*stamps.newest] == [b"9", b"10"]
    now = 36000.0
    assert stamps.admit(SLOW, Stamp(b"8", 7.5), now) is Reason.EXPIRED
    assert stamps.admit(SLOW, Stamp(b"9", 8.5), now) is Reason.CANCELLED
    assert stamps.admit(FAST, Stamp(b"7", 7.5), now) is None, "one publisher's values are in order"
    assert stamps.admit(SLOW, Stamp(b"8", 9.5), now) is None


def test_a_pinned_call_runs_next_although_its_caller_has_fallen_behind():
    mailbox = Mailbox(callers := Callers(b"node", {}), {"": 1}, is_serial=True)
    clients = enumerate((SLOW, SLOW, FAST), 1)
    calls = [ActorCall(each, 0, ACTOR, number, "m", 1, b"", since=0.0) for number, each in clients]
    mailbox.put(calls)
    calls[0].is_pinned, callers.behind = True, frozenset([SLOW])
    assert [mailbox.advance(0.0) for _ in calls] == [calls[0], calls[2], None]


def lines_to_cancel(count, place):
    """Return the executed lines for each call, if each is cancelled behind a backlog."""
    callers, lines = Callers(b"node", {}), [0]
    mailbox = Mailbox(callers, {"": 1}, is_serial=place in ("inbox", "parked"))
    mailbox.barrier_method = "upgrade"
    method = "upgrade" if place == "barrier" else "m"
    mailbox.put([ActorCall(FAST, 0, ACTOR, 1, method, 1, b"")])
    callers.behind = frozenset([SLOW] if place == "parked" else [])
    assert mailbox.take(mailbox.default, 0.0) is not None

    def trace(_frame, event, _argument):
        lines[0] += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        for number in range(1, count + 1):
            mailbox.put([call := ActorCall(SLOW, 0, ACTOR, number, "m", 1, b"", since=0.0)])
            assert mailbox.take(mailbox.default, 0.0) is None
            assert mailbox.cancel(SLOW, number) is call
    finally:
        sys.settrace(previous)
    return lines[0] / count


@pytest.mark.parametrize("place", ["inbox", "parked", "group", "barrier"])
def test_a_cancellation_scans_no_queue(place):
    assert lines_to_cancel(1000, place) < 1.1 * lines_to_cancel(100, place)


def test_the_index_keeps_no_call_that_has_left():
    mailbox = Mailbox(Callers(b"node", {}), {"": 1}, is_serial=True)
    calls = [ActorCall(FAST, 0, ACTOR, number, "m", 1, b"") for number in (1, 2, 3)]
    mailbox.put(calls[:2])
    assert mailbox.find_waiting(FAST, 1) is calls[0]
    mailbox.put(calls[2:])
    for call in calls:
        assert mailbox.find_waiting(FAST, call.number) is call
        assert mailbox.advance(0.0) is call
        mailbox.check()
    assert mailbox._unadmitted is None
