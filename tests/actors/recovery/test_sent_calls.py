"""Tests when a journaled actor may let the receiver of a call forget it."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from zray.actors.recovery.commits import Commits
from zray.actors.recovery.outgoing_calls import OutgoingCalls
from zray.actors.recovery.output_commit import OutputCommit
from zray.actors.recovery.sent_calls import SentCalls


def test_a_call_may_repeat_until_its_answer_is_recorded():
    calls, pending = SentCalls(has_replica=False), {1, 2, 3}
    for actor, number in ((b"a", 1), (b"b", 2), (b"a", 3)):
        calls.add(actor, number)
    pending -= {1, 2}
    assert all(map(calls.may_repeat, (1, 2, 3)))
    assert calls.take_answered(pending.__contains__, 1, MagicMock()) == [1, 2]
    assert [*map(calls.may_repeat, (1, 2, 3))] == [False, False, True]
    assert calls.pending_numbers() == [3]


def test_only_the_receivers_with_an_answer_are_searched():
    calls, pending, watcher = SentCalls(has_replica=False), {1, 2, 3}, MagicMock()
    for actor, number in ((b"a", 1), (b"b", 2), (b"a", 3)):
        calls.add(actor, number)
    assert calls.take_answered(pending.__contains__, 1, watcher) == []
    assert [each.args for each in watcher.watch.call_args_list] == [(1,), (2,)]
    pending.clear()
    calls.on_arrival(1)
    assert calls.take_answered(pending.__contains__, 1, watcher) == [1, 3]
    assert calls.pending_numbers() == [2]


def test_with_a_replica_it_may_repeat_until_the_replica_has_a_later_call():
    calls = SentCalls(has_replica=True)
    calls.add(b"a", 1)
    assert calls.take_answered(lambda _number: False, 5, MagicMock()) == [1]
    calls.on_replicated(5)
    assert calls.may_repeat(1)
    calls.on_replicated(6)
    assert not calls.may_repeat(1)


def test_a_waiting_turn_does_not_make_an_answer_count_as_replicated():
    context, commits = MagicMock(), Commits(SimpleNamespace(cells=[0] * 128), 0, print)
    context.runtime.connection.control_handlers, context.runtime.session.actors.by_number = {}, {}
    replica = OutputCommit(context.runtime, MagicMock(), commits)
    log = SimpleNamespace(commits=commits)
    outgoing = OutgoingCalls(context, log, None, None, replica, is_actor_thread=bool)
    outgoing.on_sent(b"a", 1)
    commits.add()
    replica.on_ack(done=1, started=2, acknowledged=0)
    assert outgoing.take_answered() == [1]
    assert outgoing.is_unsettled(1)
    commits.add()
    replica.on_ack(done=2, started=0, acknowledged=0)
    assert not outgoing.is_unsettled(1)
