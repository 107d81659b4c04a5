"""Payloads: put, get, arguments and results from 0 bytes to 1 GiB.

Sizes that would need more than half of the free memory are skipped.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import psutil

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Payloads"
ABOUT = """Values up to 64 KiB travel inside messages. A larger value is written to shared memory
once and read in place, so `get` of an array costs the same at any size, and each write costs one
copy. The baseline is np.copyto between two arrays whose pages are resident."""
KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
COPIES = 7
"""The most copies of an array that exist at once in the driver, the store and a worker."""
_made: dict[int, Any] = {}


@zray.remote
def length(array: Any) -> int:
    return len(array)


@zray.remote
def array_of(size_bytes: int) -> Any:
    """Return a cached array, so that only the cost of returning it is measured."""
    if size_bytes not in _made:
        _made.clear()
        _made[size_bytes] = np.ones(size_bytes, np.uint8)
    return _made[size_bytes]


def measure(bench: Bench) -> list[Curve]:
    free = psutil.virtual_memory().available
    sizes = [
        size
        for size in bench.sizes(
            0, KIB, 60 * KIB, 65 * KIB, 256 * KIB, MIB, 16 * MIB, 128 * MIB, GIB, quick=MIB
        )
        if size * COPIES < free / 2
    ]
    times = Curve(
        "us",
        "Time of one operation",
        size="bytes",
        note=(
            "Times are in microseconds. The process that put the value also gets it, without a"
            " copy above 64 KiB."
        ),
    )
    rates = Curve(
        "gb-s",
        "Throughput",
        size="bytes",
        plotted=("put GB/s", "argument GB/s", "result GB/s", "raw copy GB/s"),
        unit="GB/s",
        note="The ratio compares put with np.copyto of the same size.",
    )
    with started_node(bench):
        for size in sizes:
            budget_s = bench.seconds(0.4)
            copy_s = limits.copy_s(size, budget_s)
            costs = _operations(size, budget_s)
            times.add(
                {"bytes": size},
                {f"{name} µs": cost * 1e6 for name, cost in costs.items()},
                {"raw copy µs": copy_s * 1e6},
            )
            if size < 60 * KIB:
                continue
            per_s = {name: size / cost / 1e9 for name, cost in costs.items() if name != "get"}
            rates.add(
                {"bytes": size},
                {f"{name} GB/s": rate for name, rate in per_s.items()},
                {"raw copy GB/s": size / copy_s / 1e9, "ratio": copy_s / costs["put"]},
            )
    return [times, rates]


def _operations(size: int, budget_s: float) -> dict[str, float]:
    array = np.ones(size, np.uint8)
    ref = zray.put(array)

    def get() -> None:
        assert len(zray.get(ref)) == size

    def argument() -> None:
        assert zray.get(length.remote(array)) == size

    def result() -> None:
        assert len(zray.get(array_of.remote(size))) == size

    operations: dict[str, Callable[[], Any]] = {
        "put": lambda: zray.put(array),
        "get": get,
        "argument": argument,
        "result": result,
    }
    return {
        name: measuring.median_s(operation, budget_s=budget_s)
        for name, operation in operations.items()
    }
