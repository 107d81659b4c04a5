"""Tests how a node tracks the GCS leader from the reports of other nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.brokers.gcs_client.leader_tracker import LeaderTracker

OWN, A, B, C = (f"tcp://10.0.0.{each}:1" for each in range(1, 5))


def knows(term: int, leader: str, *voters: str) -> LeaderTracker:
    whereabouts = LeaderTracker(OWN)
    assert whereabouts.update(term, leader, voters, source=leader)
    return whereabouts


def test_the_higher_term_wins_regardless_of_the_sender() -> None:
    known = knows(3, A, A, B, C)
    assert known.update(4, B, [A, B, C], source=C)
    assert not known.update(3, A, [A, B, C], source=A), (
        "the old leader does not know yet that it was deposed"
    )
    assert known.fields == (4, B, [A, B, C])


def test_only_the_leader_can_report_that_it_stepped_down() -> None:
    known = knows(3, A, A, B, C)
    assert not known.update(9, "", [A, B, C], source=B), (
        "the source may be partitioned from the others"
    )
    assert known.update(3, "", [A, B, C], source=A)
    assert known.leader == ""
    assert known.update(3, A, [A, B, C], source=B), "A is the leader after all"


def test_only_the_leader_can_update_the_voter_list() -> None:
    known = knows(3, A, A)
    assert not known.update(3, A, [A, C], source=B)
    assert known.update(3, A, [A, B, C], source=A)
    assert known.voters == [A, B, C]


def test_voters_are_tried_in_turn_if_the_leader_is_unreachable() -> None:
    known = knows(3, A, OWN, A, B, C)
    assert [known.next_to_dial({C}) for _ in range(3)] == [A, B, A]
    assert known.update(4, B, [OWN, A, B, C])
    assert known.next_to_dial({C}) == B, "the new voter is dialled first"
    assert knows(1, OWN, OWN).next_to_dial(()) == ""


_places = st.tuples(st.integers(0, 3), st.sampled_from(["", A, B]), st.sampled_from([A, B, C]))


@given(st.lists(_places, max_size=20))
def test_the_term_never_decreases(said: list[tuple[int, str, str]]) -> None:
    known, before = LeaderTracker(OWN), 0
    for term, leader, of in said:
        known.update(term, leader, [A, B], source=of)
        known.check()
        assert known.term >= before
        before = known.term


@pytest.mark.parametrize(
    ("voters", "linked", "said"),
    [
        ([OWN], (), ""),
        ([OWN, A, B], (A, B), ""),
        ([OWN, A, B], (A,), "one more loss stops all writes"),
        ([OWN, A, B], (), "nothing can be written until one is back"),
        ([OWN, A, B, C, "tcp://e:1"], (A, B, C), "1 more may be lost"),
    ],
)
def test_missing_voters_are_reported_with_the_remaining_fault_tolerance(
    voters: list[str], linked: tuple[str, ...], said: str
) -> None:
    known = knows(1, OWN, *voters)
    assert known.describe_missing_voters(linked).endswith(said)
    assert bool(known.describe_missing_voters(linked)) is bool(said)
    assert (known.failure_tolerance(linked) < 0) is ("nothing can" in said)
