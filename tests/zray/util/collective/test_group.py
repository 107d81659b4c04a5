"""Tests how a rank reports mismatched calls and late or dead ranks."""

import pytest

from zray.errors import CollectiveError
from zray.util.collective.group import MISMATCH_PREFIX, CallMismatchError, GroupState
from zray.util.collective.roster import Arrivals


@pytest.fixture
def group() -> GroupState:
    return GroupState("policy", rank=0, size=3)


def test_ranks_that_call_the_same_agree(group: GroupState):
    group.check_agreement([0, 1, 2], ["barrier()"] * 3)


def test_the_rank_that_differs_from_most_is_named(group: GroupState):
    with pytest.raises(CallMismatchError, match=r"rank 2 calls send, and rank 0 barrier"):
        group.check_agreement([0, 1, 2], ["barrier", "barrier", "send"])
    assert not group.has_ended


def test_an_error_from_another_node_is_passed_on_unchanged(group: GroupState):
    with pytest.raises(CallMismatchError, match=r"^rank 9 is odd$"):
        group.check_agreement([0, 1], [f"{MISMATCH_PREFIX}rank 9 is odd", "barrier"])


def test_a_late_rank_is_named_with_the_others(group: GroupState):
    group.on_timeout([2, 1], "allreduce", limit_s=0.5)
    error = group.error()
    assert isinstance(error, CollectiveError)
    assert (error.rank, error.group_name) == (1, "policy")
    assert "rank 1 did not come to allreduce within 0.5 s, nor did rank 2" in str(error)


def test_the_final_message_of_a_rank_tells_the_others_which_rank_was_at_fault(group: GroupState):
    group.on_timeout([2], "allreduce", limit_s=0.5)
    other = GroupState("policy", rank=1, size=3)
    other.on_rank_lost(0, group.exit_reason)
    assert other.error().rank == 2
    assert str(other.error()) == str(group.error())


def test_a_rank_that_leaves_silently_counts_as_dead_and_the_first_cause_is_kept(group: GroupState):
    group.on_rank_lost(1, "")
    group.on_timeout([2], "allreduce", limit_s=0.5)
    assert group.error().rank == 1
    assert "rank 1 has died" in str(group.error())


def test_a_roster_is_complete_when_all_ranks_have_joined():
    roll = Arrivals([0, 2, 5])
    roll.add(5, "c")
    roll.add(0, "a")
    assert roll.missing == [2]
    given = ["b"]
    roll.add(2, given)
    assert roll.all_payloads == ["a", given, "c"]
    roll.remove(2, ["other"])  # Not the current entry: another process has taken over this rank.
    assert roll.missing == []
    roll.remove(2, given)
    assert roll.missing == [2]
