"""The steps of latency.py as Ray Compiled Graphs. Only latency.py may start it, isolated."""

import importlib
import json
import statistics
import time
from typing import Any

ray: Any = importlib.import_module("ray")  # The project's own environment does not have it.
dag: Any = importlib.import_module("ray.dag")
clusters: Any = importlib.import_module("ray.cluster_utils")
STEPS = 2000


class Stage:
    def work(self, number: int) -> int:
        return number + 1


def _median_us(width: int, length: int, **options: Any) -> float:
    """Return the median time of a graph with `width` lines of `length` actors."""
    cls, actors, ends = ray.remote(num_cpus=0, **options)(Stage), list[Any](), list[Any]()
    with dag.InputNode() as source:
        for _ in range(width):
            node = source
            for _ in range(length):
                actors.append(cls.remote())
                node = actors[-1].work.bind(node)
            ends.append(node)
    graph = (dag.MultiOutputNode(ends) if width > 1 else ends[0]).experimental_compile()
    # If torch is installed, each actor first imports it, which exceeds the default timeout.
    ray.get(graph.execute(0), timeout=120)
    times = []
    for _ in range(STEPS):
        started = time.perf_counter()
        ray.get(graph.execute(0))
        times.append(time.perf_counter() - started)
    graph.teardown(kill_actors=True)
    return statistics.median(times[STEPS // 10 :]) * 1e6


def main() -> None:
    cluster = clusters.Cluster()
    try:
        cluster.add_node(num_cpus=2, resources={"near": 8}, include_dashboard=False)
        ray.init(address=cluster.address, log_to_driver=False)
        near = {"near": 0.1}
        figures = {
            "version": ray.__version__,
            "call": _median_us(1, 1, resources=near),
            "pipeline of 4": _median_us(1, 4, resources=near),
            "call to 8 and back": _median_us(8, 1, resources=near),
        }
        cluster.add_node(num_cpus=1, resources={"far": 1})
        figures["call to another node"] = _median_us(1, 1, resources={"far": 1})
    finally:
        ray.shutdown()
        cluster.shutdown()
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
