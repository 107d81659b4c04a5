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
    other = ActorCall(FAST, 0, ACTOR, 2, "m", 1, b"")
    for key in range(100_001):
        assert not callers.is_superseded(other, Stamp(b"%d" % key, 3.0))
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
