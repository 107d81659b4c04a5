"""Tests Raft election and commit edge cases that the random simulation rarely reaches."""

from itertools import pairwise
from typing import Any

import pytest
from msgspec.structs import astuple

from zray.brokers.raft.configuration import Configuration, RaftMember, descends_from
from zray.brokers.raft.log import HardState, LogEntry, RaftLog
from zray.brokers.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from zray.brokers.raft.raft import (
    ELECTION_TIMEOUT_S,
    NEEDS_SNAPSHOT,
    NOOP,
    PRE_VOTE_RETRY_S,
    Message,
    Raft,
)

ME, ONE, TWO = b"me______", b"one_____", b"two_____"
GROUP = Configuration(
    tuple(RaftMember(voter, voter.decode(), is_voter=True) for voter in (ME, ONE, TWO))
)


def consensus(*terms: int, term: int = 0, committed: int = 0) -> Raft:
    """Return one of three voters, with log entries of the given terms."""
    entries = RaftLog(committed, terms[committed - 1] if committed else 0)
    rows = list(enumerate(terms, 1))[committed:]
    entries.append([LogEntry(index, b"%d" % index, each) for index, each in rows])
    return Raft(
        ME,
        entries,
        GROUP,
        config_of_entry=lambda _entry: GROUP,
        hard_state=HardState(term or max(terms, default=0)),
        now=0.0,
        random=lambda: 0.5,
        is_initialized=True,
    )


def saved(one: Raft) -> list[Message]:
    """Persist all state and return the messages that this releases."""
    one.mark_stable()
    one.check()
    return one.take_messages_after_sync()


def said(words: list[Message], kind: int) -> list[Any]:
    return [[*astuple(each.rpc)] for each in words if type(each.rpc) is kind]


def leading(*terms: int, term: int) -> Raft:
    """Return a voter that has won the election for ``term + 1``."""
    one = consensus(*terms, term=term)
    one.tick(1.0)
    assert (
        said(saved(one), RequestVote) == [[True, len(terms), terms[-1] if terms else 0, False]] * 2
    )
    one.step(ONE, term + 1, VoteResponse(True, True), 1.0)
    assert (
        said(saved(one), RequestVote) == [[False, len(terms), terms[-1] if terms else 0, False]] * 2
    )
    one.step(ONE, term + 1, VoteResponse(False, True), 1.0)
    assert one.role == "leader"
    saved(one)
    return one


def append(one: Raft, before: int, before_term: int, committed: int, *terms: int) -> None:
    rows = [[term, 1, b"%d" % index] for index, term in enumerate(terms, before + 1)]
    fields = [before, before_term, committed, 0, rows]
    one.step(ONE, 9, AppendEntries(*fields), 1.0)


def test_a_vote_is_persisted_before_it_is_granted() -> None:
    one = consensus(1, 1)
    one.step(ONE, 2, RequestVote(False, 2, 1, False), 1.0)
    assert one.take_messages() == []
    assert one.unstable() == ([], HardState(2, ONE))
    assert said(saved(one), VoteResponse) == [[False, True]]


def test_a_voter_grants_one_vote_per_term() -> None:
    one = consensus(1)
    for voter in (ONE, TWO, ONE):
        one.step(voter, 2, RequestVote(False, 1, 1, False), 1.0)
    assert said(saved(one), VoteResponse) == [[False, True], [False, False], [False, True]]


def test_a_repeated_vote_request_is_persisted_only_once() -> None:
    """Recovery would treat the log after a duplicate vote record as damaged."""
    one = consensus(1)
    for vote in (HardState(2, ONE), None):
        one.step(ONE, 2, RequestVote(False, 1, 1, False), 1.0)
        assert one.unstable() == ([], vote)
        assert said(saved(one), VoteResponse) == [[False, True]]


@pytest.mark.parametrize(("last", "last_term"), [(1, 2), (9, 1)])
def test_a_candidate_with_an_outdated_log_gets_no_vote(last: int, last_term: int) -> None:
    one = consensus(1, 2)
    one.step(ONE, 3, RequestVote(False, last, last_term, False), 1.0)
    assert said(saved(one), VoteResponse) == [[False, False]]


def test_a_follower_with_a_live_leader_grants_no_vote() -> None:
    one = consensus(1, term=2)
    one.step(ONE, 2, Heartbeat(0, 0), 1.0)
    for is_trial in (True, False):
        one.step(TWO, 7, RequestVote(is_trial, 9, 6, False), 1.0 + ELECTION_TIMEOUT_S / 2)
    assert said(saved(one), VoteResponse) == []
    assert one.term == 2
    # Exceptions: a leadership transfer, the leader itself, and an election timeout.
    one.step(TWO, 3, RequestVote(False, 9, 2, True), 1.1)
    one.step(ONE, 4, Heartbeat(0, 0), 1.2)
    one.step(ONE, 5, RequestVote(False, 9, 2, False), 1.3)
    one.step(TWO, 6, RequestVote(False, 9, 2, False), 1.3 + ELECTION_TIMEOUT_S)
    assert said(saved(one), VoteResponse) == [[False, True]] * 3


@pytest.mark.parametrize(("other", "goes_on"), [(TWO, False), (b"a_______", True)])
def test_one_of_two_simultaneous_precandidates_continues(other: bytes, goes_on: bool) -> None:
    one = consensus(1)
    one.tick(1.0)
    one.step(other, 2, RequestVote(True, 1, 1, False), 1.0 + PRE_VOTE_RETRY_S / 2)
    assert said(saved(one), VoteResponse) == [[True, not goes_on]]
    assert one.role == ("trial" if goes_on else "follower")
    # The tie-break expires, because this voter may be unable to reach a quorum.
    one.step(other, 2, RequestVote(True, 1, 1, False), 1.0 + PRE_VOTE_RETRY_S)
    assert said(saved(one), VoteResponse) == [[True, True]]


def test_a_failed_election_is_retried_soon_and_then_with_backoff() -> None:
    one = consensus(1)
    one.tick(1.0)
    times = [1.0]
    for _ in range(6):
        times.append(one.next_deadline)
        one.tick(one.next_deadline)
    pauses = [after - before for before, after in pairwise(times)]
    assert pauses[0] < ELECTION_TIMEOUT_S / 4
    assert pauses == sorted(pauses)
    assert pauses[-1] >= ELECTION_TIMEOUT_S


def test_a_candidate_waits_for_slow_voters_unless_a_vote_is_denied() -> None:
    one = consensus(1)
    one.tick(1.0)
    one.step(ONE, 2, VoteResponse(True, True), 1.0)
    assert one.role == "candidate"
    assert one.next_deadline >= 1.0 + ELECTION_TIMEOUT_S
    one.step(ONE, 2, VoteResponse(False, False), 1.0)
    assert one.next_deadline < 1.0 + ELECTION_TIMEOUT_S


def test_an_entry_is_persisted_before_it_is_acknowledged() -> None:
    one = consensus(1)
    append(one, 1, 1, 0, 9)
    assert one.take_messages() == []
    assert one.unstable() == ([LogEntry(2, b"2", 9)], HardState(9))
    assert said(saved(one), AppendEntriesResponse) == [[True, 2, 0]]


def test_matching_entries_are_never_truncated() -> None:
    """An old message may arrive late or twice, after later entries were acknowledged."""
    one = consensus(1, 9, 9, 9)
    append(one, 1, 1, 0, 9)
    assert said(saved(one), AppendEntriesResponse) == [[True, 2, 0]]
    assert one.unstable()[0] == []
    append(one, 4, 9, 4)
    assert one.commit_index == 4


def test_a_conflicting_entry_replaces_uncommitted_entries() -> None:
    one = consensus(1, 2, 2, 2)
    append(one, 3, 9, 0, 9)
    assert said(saved(one), AppendEntriesResponse) == [[False, 1, 0]], (
        "the hint is the index at which the logs may match"
    )
    append(one, 1, 1, 2, 9)
    assert one.unstable()[0] == [LogEntry(2, b"2", 9)]
    assert one.commit_index == 2


def test_a_follower_commits_only_entries_that_it_has_matched() -> None:
    """Entries after those in the message may come from a deposed leader."""
    one = consensus(1, 2, 2)
    append(one, 1, 1, 3)
    assert one.commit_index == 1


def test_an_entry_of_an_earlier_term_commits_only_with_one_of_the_current_term() -> None:
    one = leading(2, 2, term=3)
    one.step(ONE, 4, AppendEntriesResponse(True, 2, 0), 1.0)
    assert one.commit_index == 0, "another leader could still overwrite the entry"
    assert not one.may_serve
    one.step(ONE, 4, AppendEntriesResponse(True, 3, 0), 1.0)
    assert one.commit_index == 3
    assert one.may_serve


def test_a_new_leader_appends_a_noop_entry() -> None:
    one = consensus(2, term=3)
    one.tick(1.0)
    one.step(ONE, 4, VoteResponse(True, True), 1.0)
    saved(one)
    one.step(ONE, 4, VoteResponse(False, True), 1.0)
    assert one.unstable()[0] == [LogEntry(2, NOOP, 4)]


def test_a_leader_without_a_quorum_steps_down() -> None:
    one = leading(1, term=1)
    one.step(ONE, 2, HeartbeatResponse(0), 1.5)
    one.tick(1.5 + ELECTION_TIMEOUT_S)
    assert one.role == "leader"
    one.tick(1.6 + 2 * ELECTION_TIMEOUT_S)
    assert one.role == "follower"


def test_a_read_index_round_completes_when_a_quorum_acknowledges_it() -> None:
    one = leading(1, term=1)
    first, second = one.request_read_index(1.0), one.request_read_index(1.0)
    one.step(ONE, 2, HeartbeatResponse(first), 1.0)
    assert one.is_read_confirmed(first)
    assert not one.is_read_confirmed(second)
    one.step(TWO, 2, HeartbeatResponse(second), 1.0)
    assert one.is_read_confirmed(second)


def test_a_leader_transfers_leadership_when_the_transferee_has_caught_up() -> None:
    one = leading(1, term=1)
    one.take_messages()
    one.transfer_leadership(ONE, 1.0)
    assert said(one.take_messages(), TimeoutNow) == []
    assert one.is_transferring
    one.step(ONE, 2, AppendEntriesResponse(True, 2, 0), 1.0)
    assert said(one.take_messages(), TimeoutNow) == [[]]


def test_a_follower_that_restarted_without_tables_gets_a_snapshot() -> None:
    one = leading(1, 1, 1, term=1)
    one.step(ONE, 2, AppendEntriesResponse(True, 3, 0), 1.0)
    one.step(ONE, 2, AppendEntriesResponse(False, 1, 0), 1.0)
    assert not one.progress[ONE].needs_snapshot, "the response is stale"
    one.step(ONE, 2, AppendEntriesResponse(False, NEEDS_SNAPSHOT, 0), 1.0)
    assert one.progress[ONE].needs_snapshot


def test_a_sole_voter_leads_immediately_and_commits_its_whole_log() -> None:
    alone = Configuration((RaftMember(ME, "here", is_voter=True),))
    entries = RaftLog(0, 0)
    entries.append([LogEntry(1, b"1", 3)])
    one = Raft(
        ME,
        entries,
        alone,
        config_of_entry=lambda _entry: alone,
        hard_state=HardState(3),
        now=0.0,
        random=lambda: 0.5,
        is_initialized=True,
    )
    one.tick(0.0)
    assert one.unstable() == ([], HardState(4, ME))
    assert one.may_serve
    assert one.commit_index == 1


@pytest.mark.reaches("brokers.raft.raft.APPEND_BYTES_MAX", 1)
def test_a_follower_gets_a_long_backlog_in_consecutive_messages() -> None:
    one = leading(1, 1, 1, term=1)
    one.step(ONE, 2, AppendEntriesResponse(False, 0, 0), 1.0)
    one.tick(1.05)
    words = [each for each in (*one.take_messages(), *saved(one)) if each.to == ONE]
    batches = [[row[2] for row in fields[-1]] for fields in said(words, AppendEntries)]
    assert batches[-4:-1] == [[b"1"], [b"2"], [b"3"]]


@pytest.mark.reaches("brokers.raft.configuration._CLUSTERS_MAX", 2)
def test_a_cluster_descends_only_from_its_latest_ancestors() -> None:
    config = GROUP.as_new_cluster(ME).as_new_cluster(ONE).as_new_cluster(TWO)
    assert descends_from(config.cluster_ids, (ONE, ME))
    assert not descends_from(config.cluster_ids, (ME,))
