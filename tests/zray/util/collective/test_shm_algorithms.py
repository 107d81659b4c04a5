"""Simulates the shared-memory collective algorithms under random interleavings.

Each rank advances at random up to its next barrier. The results are compared with numpy.
"""

import os
import random
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any

import numpy as np
import pytest

from tests.knobs import shrunk
from zray.util.collective import shm_algorithms
from zray.util.collective.buffers import BYTES, Lanes
from zray.util.collective.process_vm import ProcessVmReader
from zray.util.collective.types import UFUNCS, ReduceOp

LANE_BYTES = 1 << 10
TYPES = ("?", "i1", "u2", "i4", "i8", "f2", "f4", "f8", "c8", "c16", ">f8")
Steps = Iterator[None]


class Ranks:
    """Simulated ranks with small buffers, so that a few elements take many rounds."""

    def __init__(
        self, size: int, seed: int, reaches: Sequence[ProcessVmReader | None] = ()
    ) -> None:
        self.random = random.Random(seed)
        memory = np.zeros(2 * size * LANE_BYTES, np.uint8)
        reaches = reaches or [None] * size
        self.lanes = [Lanes(memory, place, size, reaches[place]) for place in range(size)]

    def run(self, make: Callable[[int, Lanes], Steps]) -> None:
        """Step the ranks in random order; a rank passes a barrier once all have reached it."""
        running = {place: make(place, lanes) for place, lanes in enumerate(self.lanes)}
        rounds = [lanes.round for lanes in self.lanes]
        while running:
            ready = [place for place in running if self.lanes[place].round <= min(rounds)]
            place = self.random.choice(ready)
            if next(running[place], "over") == "over":
                del running[place]
            else:
                self.lanes[place].round += 1
                rounds[place] = self.lanes[place].round


def arrays(dtype: str, count: int, size: int) -> list[Any]:
    """Return a different random array for each rank."""
    made = np.random.default_rng(count + size)
    return [(made.random(count) * 2 + 1).astype(dtype) for _ in range(size)]


def reduced(given: Sequence[Any], op: ReduceOp) -> Any:
    """Reduce the arrays with numpy, in rank order."""
    total = given[0].copy()
    for array in given[1:]:
        UFUNCS[op](total, array, out=total)
    return total


@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("op", ReduceOp)
@pytest.mark.usefixtures("small_full_reductions")
def test_reductions_match_numpy_for_all_dtypes_and_sizes(size: int, op: ReduceOp):
    ranks = Ranks(size, seed=size)
    for dtype in TYPES:
        for count in (0, 1, 7, 64, 1031):
            given = arrays(dtype, count, size)
            expected = reduced(given, op)
            own = [array.copy() for array in given]
            ranks.run(
                lambda at, lanes, own=own: shm_algorithms.allreduce(lanes, own[at], UFUNCS[op])
            )
            assert all(np.array_equal(array, expected) for array in own), (dtype, count)
            own = [array.copy() for array in given]
            root = count % size
            ranks.run(
                lambda at, lanes, own=own, root=root: shm_algorithms.reduce(
                    lanes, own[at], UFUNCS[op], root=root
                )
            )
            assert np.array_equal(own[root], expected), (dtype, count)
            others = [at for at in range(size) if at != root]
            assert all(np.array_equal(own[at], given[at]) for at in others), (dtype, count)


def reaching(size: int) -> list[ProcessVmReader]:
    """Return cross-process memory readers for ranks that all live in this process."""
    return [ProcessVmReader([os.getpid()] * size) for _ in range(size)]


@pytest.mark.parametrize("size", [2, 3, 8])
def test_reductions_by_direct_memory_reads_match_numpy(size: int, monkeypatch: Any):
    monkeypatch.setattr(shm_algorithms, "PEER_READ_BYTES_MIN", 1)
    monkeypatch.setattr(shm_algorithms, "_READ_BYTES", 96)
    ranks = Ranks(size, seed=size, reaches=reaching(size))
    for dtype in TYPES:
        for count in (1, 7, 64, 1031):
            given = arrays(dtype, count, size)
            own = [array.copy() for array in given]
            ranks.run(lambda at, lanes, own=own: shm_algorithms.allreduce(lanes, own[at], np.add))
            expected = reduced(given, ReduceOp.SUM)
            assert all(np.array_equal(array, expected) for array in own), (dtype, count)
    assert all(lanes.peer_reader.is_allowed for lanes in ranks.lanes)


def test_all_ranks_fall_back_to_buffers_if_one_cannot_read_from_another(monkeypatch: Any):
    monkeypatch.setattr(shm_algorithms, "PEER_READ_BYTES_MIN", 1)
    reaches = reaching(3)
    reaches[1] = ProcessVmReader([os.getpid(), os.getpid(), 0])
    ranks = Ranks(3, seed=1, reaches=reaches)
    for _ in range(2):
        given = arrays("f4", 900, 3)
        own = [array.copy() for array in given]
        ranks.run(lambda at, lanes, own=own: shm_algorithms.allreduce(lanes, own[at], np.add))
        assert all(np.array_equal(array, reduced(given, ReduceOp.SUM)) for array in own)
    assert [lanes.peer_reader.is_allowed for lanes in ranks.lanes] == [False] * 3


def test_a_failed_direct_read_raises_on_every_rank_instead_of_giving_a_wrong_sum(monkeypatch: Any):
    monkeypatch.setattr(shm_algorithms, "PEER_READ_BYTES_MIN", 1)
    ranks = Ranks(2, seed=1, reaches=reaching(2))
    own = arrays("f4", 900, 2)
    ranks.run(lambda at, lanes: shm_algorithms.allreduce(lanes, own[at], np.add))
    monkeypatch.setattr(ranks.lanes[0].peer_reader, "read", lambda *_: False)

    def fail(at, lanes):
        with pytest.raises(OSError, match="can't be read now"):
            yield from shm_algorithms.allreduce(lanes, own[at], np.add)

    ranks.run(fail)


@pytest.mark.parametrize("size", [1, 2, 5])
def test_broadcast_and_allgather_copy_data_intact(size: int):
    ranks = Ranks(size, seed=size)
    for dtype in ("i1", "f8", "M8[s]", "U3"):
        for count in (0, 1, 300, 2500):
            given = [array.astype("i4").astype(dtype) for array in arrays("i4", count, size)]
            own = [array.copy() for array in given]
            root = (count + 1) % size
            ranks.run(
                lambda at, lanes, own=own, root=root: shm_algorithms.broadcast(
                    lanes, own[at].view(BYTES), root=root
                )
            )
            assert all(np.array_equal(array, given[root]) for array in own), (dtype, count)
            found = [[np.zeros_like(array) for array in given] for _ in given]
            ranks.run(
                lambda at, lanes, given=given, found=found: shm_algorithms.allgather(
                    lanes, [each.view(BYTES) for each in found[at]], given[at].view(BYTES)
                )
            )
            for each in found:
                assert all(map(np.array_equal, each, given)), (dtype, count)


@pytest.mark.parametrize("size", [1, 2, 3, 8])
def test_each_rank_gets_its_part_of_a_reducescatter_even_in_place(size: int):
    ranks = Ranks(size, seed=size)
    for count in (0, 1, 40, 333):
        given = [arrays("f4", count, size) for _ in range(size)]
        expected = [reduced([each[at] for each in given], ReduceOp.SUM) for at in range(size)]
        own = [[array.copy() for array in each] for each in given]
        ranks.run(
            lambda at, lanes, own=own: shm_algorithms.reducescatter(
                lanes, own[at][at], own[at], np.add
            )
        )
        assert all(np.array_equal(own[at][at], expected[at]) for at in range(size)), count


def test_a_fast_rank_does_not_overwrite_data_that_others_still_read():
    size = 4
    for seed in range(200):
        ranks = Ranks(size, seed)
        sums, copies = arrays("f4", 900, size), arrays("i4", 700, size)
        expected, source = reduced(sums, ReduceOp.SUM), copies[2].copy()
        ranks.run(
            lambda at, lanes, sums=sums, copies=copies: chain(
                shm_algorithms.allreduce(lanes, sums[at], np.add),
                shm_algorithms.broadcast(lanes, copies[at].view(BYTES), root=2),
                shm_algorithms.allreduce(lanes, sums[at], np.maximum),
            )
        )
        assert all(np.array_equal(array, expected) for array in sums)
        assert all(np.array_equal(array, source) for array in copies)


@pytest.fixture
def small_full_reductions() -> Iterator[None]:
    with shrunk({"util.collective.shm_algorithms.FULL_REDUCE_BYTES_MAX": 64}):
        yield
