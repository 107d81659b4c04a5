"""Times ordinary operations on the runtime that the argument names. See beside_ray.py."""

import importlib
import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

BATCH = 1000


class Echo:
    def echo(self, value: object) -> object:
        return value


def _median_us(step: Callable[[], object], count: int = 6) -> float:
    """Repeat a step for a second and at least `count` times, and ignore the first half."""
    step()
    times, end = list[float](), time.perf_counter() + 1.0
    while (started := time.perf_counter()) < end or len(times) < count:
        step()
        times.append(time.perf_counter() - started)
    return statistics.median(times[len(times) // 2 :]) * 1e6


def _one_node(ray: Any) -> dict[str, float]:
    started = time.perf_counter()
    ray.init("local", num_cpus=2, include_dashboard=False)
    init_s = time.perf_counter() - started
    call, task = ray.remote(Echo).remote(), ray.remote(lambda value: value)
    array = np.ones(128 << 20, np.uint8)

    def pipelined_us(target: Any) -> float:
        return _median_us(lambda: ray.get([target.remote(n) for n in range(BATCH)])) / BATCH

    # The first write to each page of a store faults. Ray still reaches new pages after 100 puts.
    put_us = _median_us(lambda: ray.put(array), count=200)
    return {
        "`init()`, ms": init_s * 1e3,
        "`put` of a 128 MiB array, ms": put_us / 1e3,
        "a task and its result, µs": _median_us(lambda: ray.get(task.remote(0))),
        "one of 1,000 pipelined tasks, µs": pipelined_us(task),
        "an actor call and its reply, µs": _median_us(lambda: ray.get(call.echo.remote(0))),
        "one of 1,000 pipelined calls, µs": pipelined_us(call.echo),
    }


def _two_nodes(ray: Any, cluster: Any) -> dict[str, float]:
    cluster.add_node(num_cpus=1, include_dashboard=False)
    cluster.add_node(num_cpus=1, resources={"far": 1})
    ray.init(address=cluster.address)
    far, array = ray.remote(resources={"far": 1})(Echo).remote(), np.ones(100_000, np.uint8)
    return {
        "a call to another node, µs": _median_us(lambda: ray.get(far.echo.remote(0))),
        "the same with 100 kB each way, µs": _median_us(lambda: ray.get(far.echo.remote(array))),
    }


def main(runtime: str) -> None:
    ray = importlib.import_module(runtime)
    figures = _one_node(ray)
    ray.shutdown()
    cluster = importlib.import_module(f"{runtime}.cluster_utils").Cluster()
    try:
        figures |= _two_nodes(ray, cluster)
    finally:
        ray.shutdown()
        cluster.shutdown()
    print(json.dumps([ray.__version__, figures]))


if __name__ == "__main__":
    main(sys.argv[1])
