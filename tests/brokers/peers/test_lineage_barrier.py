"""What processes say behind a reference waits until its lineage is copied, and no longer."""

from __future__ import annotations

import pytest

from zray.brokers.peers.lineage_barrier import LineageBarrier

ONE, TWO = b"process1", b"process2"


@pytest.fixture
def fence() -> LineageBarrier[str]:
    fence: LineageBarrier[str] = LineageBarrier()
    fence.reference_shared(ONE)
    fence.hold_back(ONE, "first", 10)
    return fence


def test_it_leaves_when_the_round_behind_it_is_over(fence: LineageBarrier[str]) -> None:
    assert fence.pop_ready() == []
    fence.start_round()
    fence.reference_shared(ONE)
    fence.hold_back(ONE, "second", 10)
    assert fence.pop_ready() == []
    fence.finish_round()
    assert fence.pop_ready() == ["first"]
    assert ONE in fence.awaited_round
    fence.start_round()
    fence.finish_round()
    assert fence.pop_ready() == ["second"]
    assert not fence.awaited_round
    assert fence.is_open


def test_who_has_a_reference_of_another_process_waits_as_that_one_does(
    fence: LineageBarrier[str],
) -> None:
    fence.references_received(TWO)
    fence.hold_back(TWO, "passed on", 10)
    assert fence.pop_ready() == []
    fence.start_round()
    fence.finish_round()
    assert sorted(fence.pop_ready()) == ["first", "passed on"]
    fence.references_received(TWO)
    assert not fence.awaited_round, "nothing is to be copied"


def test_what_waits_is_counted_so_that_its_process_can_be_held_up(
    fence: LineageBarrier[str],
) -> None:
    fence.hold_back(ONE, "second", 5)
    assert (fence.nbytes(ONE), fence.nbytes(TWO)) == (15, 0)
    fence.start_round()
    assert fence.pop_ready() == []
    fence.finish_round()
    assert fence.pop_ready() == ["first", "second"]
    assert fence.nbytes(ONE) == 0


def test_all_that_the_dead_have_said_is_heard_before_their_death(
    fence: LineageBarrier[str],
) -> None:
    fence.hold_back(ONE, "last", 10)
    assert fence.flush_process(ONE) == ["first", "last"]
    assert fence.is_open
    assert not fence.awaited_round
