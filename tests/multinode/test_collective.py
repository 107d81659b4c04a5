"""Tests collective operations between five ranks on three nodes."""

import os
import signal
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

import zray
import zray.util.collective as col
from tests.cluster.ranks import Rank, check_operations, each_operation, on_all, ones
from tests.leases import DEFAULT_LEASE_S
from tests.tiers import sweep
from zray.errors import CollectiveError
from zray.testing import Cluster

pytestmark = pytest.mark.slow

PLACES = [0, 1, 2, 0, 1]
"""The node of each rank."""
SIZE = len(PLACES)


@pytest.fixture(scope="module")
def three_nodes() -> Iterator[Cluster]:
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        for node in range(3):
            made.add_node(num_cpus=1, resources={f"node{node}": 10})
        with zray.init(made.address):
            yield made


def new_rank(rank: int) -> Any:
    return Rank.options(resources={f"node{PLACES[rank]}": 1}).remote()


def join(ranks: list[Any]) -> None:
    zray.get([actor.init.remote(rank, SIZE) for rank, actor in enumerate(ranks)])


@pytest.fixture
def ranks(three_nodes: Cluster) -> Iterator[list[Any]]:
    made = [new_rank(rank) for rank in range(SIZE)]
    join(made)
    yield made
    for actor in made:
        zray.kill(actor)


@pytest.mark.parametrize("count", sweep([1, 20_000], in_ci=1))
def test_every_operation_matches_numpy_on_each_rank(ranks: list[Any], count: int) -> None:
    check_operations(on_all(ranks, each_operation, count), count)


def test_mismatched_calls_fail_on_all_ranks_and_change_no_array(ranks: list[Any]) -> None:
    def differs(odd: int, operation: str) -> tuple[str, float]:
        rank = col.get_rank()
        array = np.full(3 + (rank == odd), rank)
        gathered = [np.full_like(array, rank) for _ in range(SIZE)]
        arguments = [gathered, array] if operation == "allgather" else [array]
        try:
            getattr(col, operation)(*arguments)
        except ValueError as error:
            return str(error), np.ptp([array, *gathered]) + array[0] - rank
        return "", 0

    for odd in (2, 3):  # Rank 2 is alone on its node; rank 3 is not.
        for operation in ("allreduce", "reduce", "broadcast", "allgather"):
            for text, changed in on_all(ranks, differs, odd, operation):
                assert f"rank {odd} calls {operation}" in text
                assert "of shape (4,)" in text
                assert changed == 0
    assert on_all(ranks, ones, 5) == [(SIZE, SIZE)] * SIZE


@pytest.mark.parametrize("victim", [2, 3], ids=["first rank of its node", "other rank"])
def test_all_ranks_report_a_killed_rank_and_the_group_can_be_recreated(
    ranks: list[Any], victim: int
) -> None:
    def without_end() -> None:
        while True:
            col.allreduce(np.ones(50_000))

    assert on_all(ranks, ones, 5) == [(SIZE, SIZE)] * SIZE
    pid = zray.get(ranks[victim].pid.remote())
    refs = [actor.call.remote(without_end) for actor in ranks]
    os.kill(pid, signal.SIGKILL)
    del refs[victim]
    for ref in refs:
        error = ref.exception()
        assert isinstance(error, CollectiveError)
        assert error.rank == victim
        assert f"rank {victim} has died" in str(error)
    ranks[victim] = new_rank(victim)
    join(ranks)
    assert on_all(ranks, ones, 5) == [(SIZE, SIZE)] * SIZE
