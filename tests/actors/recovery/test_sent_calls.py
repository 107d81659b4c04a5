"""Tests when a journaled actor may let the receiver of a call forget it."""

from zray.actors.recovery.sent_calls import SentCalls


def test_a_call_may_repeat_until_its_answer_is_recorded():
    calls, pending = SentCalls(has_replica=False), {1, 2, 3}
    for actor, number in ((b"a", 1), (b"b", 2), (b"a", 3)):
        calls.add(actor, number)
    pending -= {1, 2}
    assert all(map(calls.may_repeat, (1, 2, 3)))
    assert calls.take_answered(pending.__contains__, 1) == [1, 2]
    assert [*map(calls.may_repeat, (1, 2, 3))] == [False, False, True]
    assert calls.pending_numbers() == [3]


def test_with_a_replica_it_may_repeat_until_the_replica_has_a_later_call():
    calls = SentCalls(has_replica=True)
    calls.add(b"a", 1)
    assert calls.take_answered(lambda _number: False, 5) == [1]
    calls.on_replicated(5)
    assert calls.may_repeat(1)
    calls.on_replicated(6)
    assert not calls.may_repeat(1)
