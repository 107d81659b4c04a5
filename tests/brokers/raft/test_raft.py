"""Who leads and what is committed: what chance does not find in the simulation of voters."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from zray.brokers.raft.configuration import Group, Member
from zray.brokers.raft.log import Entries, LogEntry, Vote
from zray.brokers.raft.messages import APPEND, APPENDED, ASK, BEAT, GIVEN, HEARD, LEAD
from zray.brokers.raft.raft import HURRY_S, NO_CHANGES, NO_LOG, SILENT_S, Consensus, Words

ME, ONE, TWO = b"me______", b"one_____", b"two_____"
GROUP = Group(tuple(Member(voter, voter.decode(), votes=True) for voter in (ME, ONE, TWO)))


def consensus(*terms: int, term: int = 0, committed: int = 0) -> Consensus:
    """One of three voters whose log has entries of these terms."""
    entries = Entries(committed, terms[committed - 1] if committed else 0)
    rows = list(enumerate(terms, 1))[committed:]
    entries.append([LogEntry(index, b"%d" % index, each) for index, each in rows])
    return Consensus(
        ME,
        entries,
        GROUP,
        group_of=lambda _entry: GROUP,
        vote=Vote(term or max(terms, default=0)),
        now=0.0,
        chance=lambda: 0.5,
        is_founded=True,
    )


def saved(one: Consensus) -> list[Words]:
    """Bring all to disk; returns what is said then."""
    one.saved()
    one.check()
    return one.take_answers()


def said(words: list[Words], kind: int) -> list[Any]:
    return [each.fields for each in words if each.kind == kind]


def leading(*terms: int, term: int) -> Consensus:
    """One that was elected for the term after this one."""
    one = consensus(*terms, term=term)
    one.tick(1.0)
    assert said(saved(one), ASK) == [[True, len(terms), terms[-1] if terms else 0, False]] * 2
    one.received(ONE, term + 1, GIVEN, [True, True], 1.0)
    assert said(saved(one), ASK) == [[False, len(terms), terms[-1] if terms else 0, False]] * 2
    one.received(ONE, term + 1, GIVEN, [False, True], 1.0)
    assert one.role == "leader"
    saved(one)
    return one


def append(one: Consensus, before: int, before_term: int, committed: int, *terms: int) -> None:
    rows = [[term, 1, b"%d" % index] for index, term in enumerate(terms, before + 1)]
    fields = [before, before_term, committed, 0, rows]
    one.received(ONE, 9, APPEND, fields, 1.0)


def test_a_vote_is_on_disk_before_it_is_given() -> None:
    one = consensus(1, 1)
    one.received(ONE, 2, ASK, [False, 2, 1, False], 1.0)
    assert one.take_messages() == []
    assert one.to_save() == ([], Vote(2, ONE))
    assert said(saved(one), GIVEN) == [[False, True]]


def test_a_vote_is_given_once_a_term() -> None:
    one = consensus(1)
    for voter in (ONE, TWO, ONE):
        one.received(voter, 2, ASK, [False, 1, 1, False], 1.0)
    assert said(saved(one), GIVEN) == [[False, True], [False, False], [False, True]]


def test_a_vote_that_is_asked_for_again_is_written_once() -> None:
    """A log with the same vote twice would be taken for damaged behind the second one."""
    one = consensus(1)
    for vote in (Vote(2, ONE), None):
        one.received(ONE, 2, ASK, [False, 1, 1, False], 1.0)
        assert one.to_save() == ([], vote)
        assert said(saved(one), GIVEN) == [[False, True]]


@pytest.mark.parametrize(("last", "last_term"), [(1, 2), (9, 1)])
def test_who_has_less_of_the_log_gets_no_vote(last: int, last_term: int) -> None:
    one = consensus(1, 2)
    one.received(ONE, 3, ASK, [False, last, last_term, False], 1.0)
    assert said(saved(one), GIVEN) == [[False, False]]


def test_who_hears_a_leader_gives_no_vote() -> None:
    one = consensus(1, term=2)
    one.received(ONE, 2, BEAT, [0, 0], 1.0)
    for is_trial in (True, False):
        one.received(TWO, 7, ASK, [is_trial, 9, 6, False], 1.0 + SILENT_S / 2)
    assert said(saved(one), GIVEN) == []
    assert one.term == 2
    # But to who is called by the leader, to the leader itself, and after a silence.
    one.received(TWO, 3, ASK, [False, 9, 2, True], 1.1)
    one.received(ONE, 4, BEAT, [0, 0], 1.2)
    one.received(ONE, 5, ASK, [False, 9, 2, False], 1.3)
    one.received(TWO, 6, ASK, [False, 9, 2, False], 1.3 + SILENT_S)
    assert said(saved(one), GIVEN) == [[False, True]] * 3


@pytest.mark.parametrize(("other", "goes_on"), [(TWO, False), (b"a_______", True)])
def test_of_two_that_ask_on_trial_at_once_one_goes_on(other: bytes, goes_on: bool) -> None:
    one = consensus(1)
    one.tick(1.0)
    one.received(other, 2, ASK, [True, 1, 1, False], 1.0 + HURRY_S / 2)
    assert said(saved(one), GIVEN) == [[True, not goes_on]]
    assert one.role == ("trial" if goes_on else "follower")
    # But for long nobody is kept from leading: it may be that this one reaches no majority.
    one.received(other, 2, ASK, [True, 1, 1, False], 1.0 + HURRY_S)
    assert said(saved(one), GIVEN) == [[True, True]]


def test_a_vote_that_nobody_has_won_is_repeated_soon_and_then_ever_later() -> None:
    one = consensus(1)
    one.tick(1.0)
    times = [1.0]
    for _ in range(6):
        times.append(one.due_at)
        one.tick(one.due_at)
    pauses = [after - before for before, after in pairwise(times)]
    assert pauses[0] < SILENT_S / 4
    assert pauses == sorted(pauses)
    assert pauses[-1] >= SILENT_S


def test_slow_disks_have_time_to_vote_unless_another_one_was_given_a_vote() -> None:
    one = consensus(1)
    one.tick(1.0)
    one.received(ONE, 2, GIVEN, [True, True], 1.0)
    assert one.role == "candidate"
    assert one.due_at >= 1.0 + SILENT_S
    one.received(ONE, 2, GIVEN, [False, False], 1.0)
    assert one.due_at < 1.0 + SILENT_S


def test_an_entry_is_on_disk_before_it_is_acknowledged() -> None:
    one = consensus(1)
    append(one, 1, 1, 0, 9)
    assert one.take_messages() == []
    assert one.to_save() == ([LogEntry(2, b"2", 9)], Vote(9))
    assert said(saved(one), APPENDED) == [[True, 2, 0]]


def test_entries_that_match_are_never_cut() -> None:
    """An older message comes late, or twice: what came behind it was acknowledged."""
    one = consensus(1, 9, 9, 9)
    append(one, 1, 1, 0, 9)
    assert said(saved(one), APPENDED) == [[True, 2, 0]]
    assert one.to_save()[0] == []
    append(one, 4, 9, 4)
    assert one.committed == 4


def test_another_entry_takes_the_place_of_one_that_nobody_has_committed() -> None:
    one = consensus(1, 2, 2, 2)
    append(one, 3, 9, 0, 9)
    assert said(saved(one), APPENDED) == [[False, 1, 0]], "where the logs may agree"
    append(one, 1, 1, 2, 9)
    assert one.to_save()[0] == [LogEntry(2, b"2", 9)]
    assert one.committed == 2


def test_nothing_is_committed_beyond_what_was_compared() -> None:
    """Behind the entries that a message has there may be others, of a leader that has lost."""
    one = consensus(1, 2, 2)
    append(one, 1, 1, 3)
    assert one.committed == 1


def test_an_entry_of_an_earlier_term_is_committed_by_one_of_the_leader_alone() -> None:
    one = leading(2, 2, term=3)
    one.received(ONE, 4, APPENDED, [True, 2, 0], 1.0)
    assert one.committed == 0, "another leader might still replace it"
    assert not one.may_serve
    one.received(ONE, 4, APPENDED, [True, 3, 0], 1.0)
    assert one.committed == 3
    assert one.may_serve


def test_a_leader_begins_with_an_entry_of_its_own() -> None:
    one = consensus(2, term=3)
    one.tick(1.0)
    one.received(ONE, 4, GIVEN, [True, True], 1.0)
    saved(one)
    one.received(ONE, 4, GIVEN, [False, True], 1.0)
    assert one.to_save()[0] == [LogEntry(2, NO_CHANGES, 4)]


def test_a_leader_that_no_majority_answers_gives_up() -> None:
    one = leading(1, term=1)
    one.received(ONE, 2, HEARD, [0], 1.5)
    one.tick(1.5 + SILENT_S)
    assert one.role == "leader"
    one.tick(1.6 + 2 * SILENT_S)
    assert one.role == "follower"


def test_a_round_is_answered_by_a_majority_that_has_heard_of_it() -> None:
    one = leading(1, term=1)
    first, second = one.ask_round(1.0), one.ask_round(1.0)
    one.received(ONE, 2, HEARD, [first], 1.0)
    assert one.has_answered(first)
    assert not one.has_answered(second)
    one.received(TWO, 2, HEARD, [second], 1.0)
    assert one.has_answered(second)


def test_a_leader_hands_over_when_its_heir_has_all() -> None:
    one = leading(1, term=1)
    one.take_messages()
    one.hand_over(ONE, 1.0)
    assert said(one.take_messages(), LEAD) == []
    assert one.is_handing_over
    one.received(ONE, 2, APPENDED, [True, 2, 0], 1.0)
    assert said(one.take_messages(), LEAD) == [[]]


def test_a_follower_that_lacks_the_tables_since_it_was_started_again_is_given_a_copy() -> None:
    one = leading(1, 1, 1, term=1)
    one.received(ONE, 2, APPENDED, [True, 3, 0], 1.0)
    one.received(ONE, 2, APPENDED, [False, 1, 0], 1.0)
    assert not one.followers[ONE].needs_copy, "that answer is older than what it has now"
    one.received(ONE, 2, APPENDED, [False, NO_LOG, 0], 1.0)
    assert one.followers[ONE].needs_copy


def test_a_voter_alone_leads_at_once_and_knows_all_as_committed() -> None:
    alone = Group((Member(ME, "here", votes=True),))
    entries = Entries(0, 0)
    entries.append([LogEntry(1, b"1", 3)])
    one = Consensus(
        ME,
        entries,
        alone,
        group_of=lambda _entry: alone,
        vote=Vote(3),
        now=0.0,
        chance=lambda: 0.5,
        is_founded=True,
    )
    one.tick(0.0)
    assert one.to_save() == ([], Vote(4, ME))
    assert one.may_serve
    assert one.committed == 1
