"""What processes say behind a reference waits until its lineage is copied, and no longer."""

from __future__ import annotations

import pytest

from zray.brokers.peers.lineage_barrier import LineageFence

ONE, TWO = b"process1", b"process2"


@pytest.fixture
def fence() -> LineageFence[str]:
    fence: LineageFence[str] = LineageFence()
    fence.shared(ONE)
    fence.keep(ONE, "first", 10)
    return fence


def test_it_leaves_when_the_round_behind_it_is_over(fence: LineageFence[str]) -> None:
    assert fence.ready() == []
    fence.begins()
    fence.shared(ONE)
    fence.keep(ONE, "second", 10)
    assert fence.ready() == []
    fence.ends()
    assert fence.ready() == ["first"]
    assert ONE in fence.until
    fence.begins()
    fence.ends()
    assert fence.ready() == ["second"]
    assert not fence.until
    assert fence.is_open


def test_who_has_a_reference_of_another_process_waits_as_that_one_does(
    fence: LineageFence[str],
) -> None:
    fence.met(TWO)
    fence.keep(TWO, "passed on", 10)
    assert fence.ready() == []
    fence.begins()
    fence.ends()
    assert sorted(fence.ready()) == ["first", "passed on"]
    fence.met(TWO)
    assert not fence.until, "nothing is to be copied"


def test_what_waits_is_counted_so_that_its_process_can_be_held_up(
    fence: LineageFence[str],
) -> None:
    fence.keep(ONE, "second", 5)
    assert (fence.nbytes(ONE), fence.nbytes(TWO)) == (15, 0)
    fence.begins()
    assert fence.ready() == []
    fence.ends()
    assert fence.ready() == ["first", "second"]
    assert fence.nbytes(ONE) == 0


def test_all_that_the_dead_have_said_is_heard_before_their_death(fence: LineageFence[str]) -> None:
    fence.keep(ONE, "last", 10)
    assert fence.hear_out(ONE) == ["first", "last"]
    assert fence.is_open
    assert not fence.until
