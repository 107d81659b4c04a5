"""Tests that messages that follow a shared reference wait until its lineage is replicated."""

import pytest

from zray.brokers.peers.lineage_barrier import LineageBarrier

ONE, TWO = b"process1", b"process2"


@pytest.fixture
def fence() -> LineageBarrier[str]:
    fence: LineageBarrier[str] = LineageBarrier()
    fence.reference_shared(ONE)
    fence.hold_back(ONE, "first", 10)
    return fence


def test_a_message_is_released_when_the_next_replication_round_ends(
    fence: LineageBarrier[str],
) -> None:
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


def test_a_process_that_receives_a_reference_also_waits_for_the_barrier(
    fence: LineageBarrier[str],
) -> None:
    fence.references_received(TWO)
    fence.hold_back(TWO, "passed on", 10)
    assert fence.pop_ready() == []
    fence.start_round()
    fence.finish_round()
    assert sorted(fence.pop_ready()) == ["first", "passed on"]
    fence.references_received(TWO)
    assert not fence.awaited_round, "there is no lineage to replicate"


def test_buffered_bytes_are_counted_per_process_for_backpressure(
    fence: LineageBarrier[str],
) -> None:
    fence.hold_back(ONE, "second", 5)
    assert (fence.nbytes(ONE), fence.nbytes(TWO)) == (15, 0)
    fence.start_round()
    assert fence.pop_ready() == []
    fence.finish_round()
    assert fence.pop_ready() == ["first", "second"]
    assert fence.nbytes(ONE) == 0


def test_the_buffered_messages_of_a_dead_process_are_flushed_before_its_death(
    fence: LineageBarrier[str],
) -> None:
    fence.hold_back(ONE, "last", 10)
    assert fence.flush_process(ONE) == ["first", "last"]
    assert fence.is_open
    assert not fence.awaited_round
