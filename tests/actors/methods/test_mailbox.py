"""Tests what the mailboxes of a worker remember. tests/property has the model of one mailbox."""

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
