"""Tests wakeups, timeouts and failures among ranks of one node, with one thread per rank."""

import os
import signal
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from typing import Any

import numpy as np
import pytest

from zray.errors import CollectiveError
from zray.util.collective.algorithms import SingleNode
from zray.util.collective.communicator import Communicator
from zray.util.collective.group import CallMismatchError, GroupState
from zray.util.collective.segment import Segment, fence, new_segment
from zray.util.collective.wakeups import Wakeups

SIZE = 3
LIMIT_S = 20.0
SHORT_S = 0.1


def members(limit_s: float = LIMIT_S) -> list[Communicator]:
    """Return the ranks of a group on one node."""
    streams: list[dict[int, socket.socket]] = [{} for _ in range(SIZE)]
    for low, high in combinations(range(SIZE), 2):
        streams[low][high], streams[high][low] = socket.socketpair()
    fd = new_segment(SIZE)
    made = [
        Communicator(
            GroupState("g", rank, SIZE),
            range(SIZE),
            segment=Segment(os.dup(fd), SIZE),
            wakeups=Wakeups(streams[rank]),
            limit_s=limit_s,
        )
        for rank in range(SIZE)
    ]
    os.close(fd)
    return made


@pytest.fixture
def ranks() -> Iterator[list[Communicator]]:
    made = members()
    yield made
    for member in made:
        member.leave()


def together(ranks: list[Communicator], act: Callable[[Communicator], Any]) -> list[Any]:
    """Run a function on all ranks concurrently, and return their results or errors."""

    def acted(member: Communicator) -> Any:
        try:
            return act(member)
        except Exception as error:
            return error

    with ThreadPoolExecutor(SIZE) as pool:
        return list(pool.map(acted, ranks))


def summed(member: Communicator, count: int = 100_000) -> float:
    """Allreduce an array of ones and return the sum."""
    values = np.ones(count, "f4")
    ways = SingleNode(member)
    member.perform(lambda: ways.allreduce(values, np.add, f"sum of {count}"), "sum")
    assert (values == values[0]).all()
    return float(values[0])


def test_ranks_reduce_repeatedly(ranks: list[Communicator]):
    assert together(ranks, lambda member: [summed(member) for _ in range(50)]) == [[3.0] * 50] * 3


def test_a_mismatch_fails_on_all_ranks_and_the_group_stays_usable(ranks: list[Communicator]):
    found = together(ranks, lambda member: summed(member, 10 + (member.group.rank == 1)))
    assert all(isinstance(each, CallMismatchError) for each in found)
    assert "rank 1 calls sum of 11, and rank 0 sum of 10" in str(found[0])
    assert together(ranks, summed) == [3.0] * 3


def test_a_pair_sends_while_the_third_does_something_else(ranks: list[Communicator]):
    data = np.arange(1_000_000, dtype=np.uint8)

    def act(member: Communicator) -> Any:
        rank = member.group.rank
        if rank == 1:
            return None
        own = data.copy() if rank == 2 else np.zeros_like(data)
        ways = SingleNode(member)
        member.perform(lambda: ways.transfer(own, "it", source=2, target=0), "it")
        return own

    received, _nothing, _sent = together(ranks, act)
    assert np.array_equal(received, data)
    assert together(ranks, summed) == [3.0] * 3


def test_a_late_rank_breaks_the_group_and_gets_the_error_when_it_arrives():
    ranks = members(SHORT_S)
    found = together(ranks[:2], summed)
    found.append(together(ranks[2:], summed)[0])
    assert [type(each) for each in found] == [CollectiveError] * 3
    assert [each.rank for each in found] == [2] * 3
    assert "rank 2 did not come to sum of 100000 within 0.1 s" in str(found[2])
    for member in ranks:
        member.leave()


def test_an_exception_during_an_operation_is_reported_to_the_other_ranks(ranks: list[Communicator]):
    def act(member: Communicator) -> Any:
        if member.group.rank != 1:
            return summed(member)
        return member.perform(lambda: [].pop(), "sum")

    found = together(ranks, act)
    assert isinstance(found[1], IndexError)
    for each in (found[0], found[2], together(ranks, summed)[1]):
        assert isinstance(each, CollectiveError)
        assert each.rank == 1
        assert "left sum with IndexError: pop from empty list" in str(each)


def test_a_departed_rank_is_detected_at_the_next_operation(ranks: list[Communicator]):
    assert together(ranks, summed) == [3.0] * 3
    ranks[1].leave()
    found = together([ranks[0], ranks[2]], summed)
    assert [each.rank for each in found] == [1, 1]
    assert "rank 1 has left the group" in str(found[0])


def test_a_rank_interrupted_at_any_point_can_be_used_in_its_next_group():
    def interrupt(_number: int, _frame: Any) -> None:
        raise KeyboardInterrupt

    def without_end() -> None:
        signal.setitimer(signal.ITIMER_VIRTUAL, 1e-3)
        while True:
            fence()

    before = signal.signal(signal.SIGVTALRM, interrupt)
    try:
        for _ in range(30):
            with pytest.raises(KeyboardInterrupt):
                without_end()
    finally:
        signal.signal(signal.SIGVTALRM, before)
