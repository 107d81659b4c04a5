"""Tests the commit protocol against a model of what a crash would leave in the journal."""

import ast
import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.house.sources import python_files
from zray.actors.actor_call import ActorCall
from zray.actors.recovery.commits import Commits
from zray.actors.recovery.journaled_executor import JournaledExecutor
from zray.journal.cells import DONE


def new_commits(interval=0, send=lambda _replies: None, journal=None):
    return Commits(journal or SimpleNamespace(cells=[0] * 128), interval, send)


@pytest.mark.parametrize("interval", [0, 1, 3])
@pytest.mark.parametrize("seed", range(20))
def test_nothing_leaves_before_a_crash_could_no_longer_undo_it(seed, interval):
    rng, journal = random.Random(seed), SimpleNamespace(cells=[0] * 128)
    made, sent, held, released = [], [], [], []
    checkpointed, needs_checkpoint = 0, set()

    def is_recoverable(number):
        return not any(checkpointed < each <= number for each in needs_checkpoint)

    def send(replies):
        assert all(is_recoverable(each[1]) and journal.cells[DONE] >= each[1] for each in replies)
        sent.extend(replies)

    def checkpoint():
        nonlocal checkpointed
        checkpointed = commits.completed
        commits.on_checkpoint()
        released.extend(commits.take_outbox())

    commits, number = new_commits(interval, send, journal), 0
    for _ in range(200):
        step = rng.choice(["call", "call", "interact", "turn", "skip", "answer", "checkpoint"])
        if step == "checkpoint":
            checkpoint()
            continue
        number += step != "answer"
        made.append(reply := (b"caller", number, step.encode(), False))
        if step in ("interact", "turn") or (
            step == "call" and 0 < interval <= number - checkpointed
        ):
            needs_checkpoint.add(number)
        if step == "turn":
            held.append(Mock(call=Mock(arguments=b"")))
            commits.add([reply], held[-1:])
        elif step == "skip":
            commits.skip([reply], is_logged=True)
        elif step == "answer":
            commits.answer([reply])
        else:
            commits.begin()
            commits.finish([reply], 0, step == "call")
        assert is_recoverable(journal.cells[DONE])
        assert commits.is_dirty == (not is_recoverable(number))
        assert commits.is_dirty or sent == made, "a committed reply does not wait"
    checkpoint()
    assert (sent, released) == (made, held)
    assert commits.unconfirmed == [each for each in made if each[2] != b"answer"]


def test_the_outbox_stays_closed_until_the_checkpoint():
    commits = new_commits()
    call = Mock(arguments=b"")
    journaled, plain = (Mock(route=Mock(is_journaled=each), call=call) for each in (True, False))
    commits.add([], [journaled, plain])
    assert commits.take_calls_ahead() == [plain]
    with pytest.raises(AssertionError):
        commits.take_outbox()
    commits.on_checkpoint()
    assert commits.take_outbox() == [journaled]


def test_a_commit_waits_only_for_quick_methods_and_not_for_ever():
    commits = new_commits()
    waits_for = commits.may_wait_for
    commits.commit_s = 0.002
    for method, took_s in (("quick", 0.0001), ("medium", 0.001), ("slow", 0.005)):
        commits.record_run(method, took_s)
    answers = [waits_for(each) for each in ("quick", "medium", "slow", "unknown")]
    assert answers == [True, True, False, False]
    commits.on_checkpoint()
    group_len = 0
    while waits_for("quick"):
        commits.add()
        commits.record_run("quick", 0.0001)
        group_len += 1
    assert group_len == pytest.approx(140, abs=1)


@pytest.mark.parametrize(
    ("reply_kib", "call_kib", "group_len"),
    [(32, 0, 128), (0, 32, 128), (1024, 0, 64), (1, 1, 2010)],
)
def test_slow_commits_do_not_let_a_large_group_grow(reply_kib, call_kib, group_len):
    commits = new_commits()
    commits.commit_s = 1.0
    reply = b"caller", 1, bytes(reply_kib << 10), False
    held = Mock(call=Mock(arguments=bytes(call_kib << 10)))
    for _ in range(2):
        turns = 0
        while not turns or commits.may_wait_for("quick"):
            commits.add([reply], [held])
            commits.record_run("quick", 0.0010001)
            turns += 1
        assert turns == group_len
        commits.on_checkpoint()


def test_the_next_incarnation_learns_what_the_last_one_was_doing():
    journal = SimpleNamespace(cells=[0] * 128)
    commits = new_commits(journal=journal)
    commits.begin(call_id=77)
    assert new_commits(journal=journal).crash == (1, True, False, False, 77)
    commits.excuse()
    assert new_commits(journal=journal).crash.is_excused
    commits.finish([], 5, True)
    assert not new_commits(journal=journal).crash.is_in_call
    assert new_commits(journal=journal).begin_replay(None) == 5
    counts = [new_commits(journal=journal).count_replay_crash(is_first=False) for _ in range(3)]
    assert counts == [1, 2, 3]


def test_no_other_code_of_a_worker_touches_the_progress_cells():
    users = {
        source.path.name
        for source in python_files("actors")
        for node in source.nodes
        if isinstance(node, ast.Attribute) and node.attr == "cells"
    }
    assert users == {"commits.py"}


@pytest.mark.parametrize(("batch_size", "is_shared"), [(0, True), (4, False)])
def test_a_reply_waits_for_a_quick_call_but_not_for_a_batch(batch_size, is_shared):
    instance, parts = (
        Mock(),
        Mock(commits=Mock(may_wait_for=Mock(return_value=True), completed=1, checkpointed=0)),
    )
    instance.mailbox.policy_of.return_value.batch_size = batch_size
    call = ActorCall(b"caller", 0, b"actor", 2, "add", 1, b"")
    parts.log.started_at, parts.log.queue = 0.0, [call]
    assert JournaledExecutor(Mock(), instance, Mock(), parts)._shares_checkpoint(call) is is_shared
