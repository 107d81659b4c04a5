"""Collectives: allreduce() among the actors of one node, from 8 kB to 64 MiB."""

import time
from typing import Any

import numpy as np

import zray
import zray.util.collective as col
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Collective operations"
ABOUT = """The ranks of one node exchange arrays through shared memory. Each rank writes its array
in pieces, and reads the other ranks' pieces or their reduced parts. The baseline is np.add of two
such arrays in one process."""

MIB = 1 << 20


@zray.remote(num_cpus=0)
class Rank:
    """One actor of a group."""

    def __init__(self, rank: int, size: int) -> None:
        col.init_collective_group(size, rank)

    def allreduce_s(self, nbytes: int, count: int) -> float:
        """Return the median duration of ``count`` calls, each of which starts at a barrier."""
        array = np.zeros(nbytes // 4, "f4")
        samples = []
        for _ in range(count + 1):
            col.barrier()
            began = time.perf_counter()
            col.allreduce(array)
            samples.append(time.perf_counter() - began)
        return measuring.median(samples[1:])


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "allreduce",
        "allreduce() of an array of float32",
        size="bytes",
        group="ranks",
        plotted=("µs", "raw µs"),
        unit="µs",
    )
    with started_node(bench):
        for size in (2, 4):
            ranks: list[Any] = [Rank.remote(rank, size) for rank in range(size)]
            for nbytes in bench.sizes(8 << 10, MIB, 64 * MIB, quick=MIB):
                count = max(5, min(1000, (256 * MIB) // nbytes))
                taken = zray.get([rank.allreduce_s.remote(nbytes, count) for rank in ranks])
                ours_s, raw_s = measuring.median(taken), _add_s(nbytes)
                curve.add(
                    {"ranks": size, "bytes": nbytes},
                    {"µs": ours_s * 1e6, "raw µs": raw_s * 1e6, "ratio": ours_s / raw_s},
                )
            for rank in ranks:
                zray.kill(rank)
    return [curve]


def _add_s(nbytes: int) -> float:
    own, other = (np.ones(nbytes // 4, "f4") for _ in range(2))
    return measuring.median_s(lambda: np.add(own, other, out=own), budget_s=0.2)
