"""Actors and checks that the single-node and multi-node collective tests share."""

import os
from typing import Any

import numpy as np

import zray
import zray.util.collective as col


@zray.remote(num_cpus=0)
class Rank(zray.Actor):
    """A member of a collective group."""

    def init(self, rank: int, size: int = 3, name: str = "default", limit_ms: int = 20_000) -> None:
        col.init_collective_group(size, rank, group_name=name, gloo_timeout=limit_ms)

    def call(self, function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    def pid(self) -> int:
        return os.getpid()


def on_all(ranks: list[Any], function: Any, *arguments: Any) -> list[Any]:
    """Run a function on all ranks, and return their results or errors."""
    refs = [rank.call.remote(function, *arguments) for rank in ranks]
    return [ref.exception() or zray.get(ref) for ref in refs]


def each_operation(count: int) -> list[Any]:
    """Run every operation on arrays of ``count`` elements, and return the arrays."""
    rank, size = col.get_rank(), col.get_collective_group_size()
    total = np.full((2, count), rank)
    col.allreduce(total)
    largest = np.full(2 * count, rank, "f4")[::2]  # Non-contiguous.
    col.reduce(largest, 1, op=col.ReduceOp.MAX)
    copied = np.full(count, rank, "i1")
    col.broadcast(copied, size - 1)
    gathered = [np.empty(count) for _ in range(size)]
    col.allgather(gathered, np.full(count, rank / 2))
    part = np.empty(count)
    col.reducescatter(part, [np.full(count, 10.0 * at + rank) for at in range(size)])
    passed = np.full(count, rank)
    if rank == 0:
        col.send(passed, 2)
    elif rank == 2:
        col.recv(passed, 0)
    col.barrier()
    return [total, largest, copied, np.array(gathered), part, passed]


def check_operations(found: list[Any], count: int) -> None:
    """Check each rank's results against numpy."""
    size = len(found)
    total = sum(range(size))
    for rank, (summed, largest, copied, gathered, part, passed) in enumerate(found):
        assert np.array_equal(summed, np.full((2, count), total))
        assert np.array_equal(largest, np.full(count, size - 1 if rank == 1 else rank))
        assert np.array_equal(copied, np.full(count, size - 1))
        assert np.array_equal(gathered, np.repeat(np.arange(size) / 2, count).reshape(size, -1))
        assert np.array_equal(part, np.full(count, 10.0 * rank * size + total))
        assert np.array_equal(passed, np.full(count, 0 if rank == 2 else rank))


def ones(count: int) -> tuple[float, float]:
    """Allreduce an array of ones, and return the minimum and maximum of the result."""
    array = np.ones(count, "f4")
    col.allreduce(array)
    return float(array.min()), float(array.max())
