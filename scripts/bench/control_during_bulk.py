"""Control traffic: the latency of a small call during bulk transfers."""

import time
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Row
from scripts.bench.driver import Counter
from zray.testing import Cluster

TITLE = "Small calls during bulk transfers"
ABOUT = """Object transfer has its own port and thread, so a small message between two nodes never
queues behind a large object. The remaining delay comes from competition for the cores."""
NBYTES = 64 << 20
STORE_BYTES = 1 << 30


@zray.remote(num_cpus=0)
class Source(zray.Actor):
    """An actor that creates large objects."""

    def make(self) -> np.ndarray[Any, Any]:
        return np.ones(NBYTES, np.uint8)


@zray.remote(num_cpus=0)
class Sink(zray.Actor):
    """An actor that fetches large objects in a loop."""

    def pull(self, source: Any, seconds: float) -> int:
        """Return the number of bytes fetched."""
        nbytes = 0
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            nbytes += zray.get(source.make.remote()).nbytes
        return nbytes


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "control",
        "A call of an actor on another node",
        note="Calls are synchronous. Moved: the transfer rate of both directions together.",
    )
    seconds = bench.seconds(5.0)
    with Cluster() as cluster:
        near, _far = (
            cluster.add_node(num_cpus=1, resources={name: 10}, object_store_memory=STORE_BYTES)
            for name in ("near", "far")
        )
        zray.init(address=near.directory, log_to_driver=False)
        there, here = {"far": 1}, {"near": 1}
        counter: Any = Counter.options(resources=there).remote()
        pairs: list[tuple[Any, Any]] = [
            (Source.options(resources=there).remote(), Sink.options(resources=here).remote()),
            (Source.options(resources=here).remote(), Sink.options(resources=there).remote()),
        ]
        zray.get([sink.pull.remote(source, 0.2) for source, sink in pairs])

        def call() -> int:
            return int(zray.get(counter.add.remote()))

        alone = measuring.latency(call, seconds)
        # The transfers outlast the measurement, so that they overlap every call.
        moving = [sink.pull.remote(source, seconds * 1.3) for source, sink in pairs]
        busy = measuring.latency(call, seconds)
        moved = sum(zray.get(moving))
    for beside, latency, rate in (
        ("none", alone, 0.0),
        ("64 MiB objects both ways", busy, moved / (seconds * 1.3) / 1e9),
    ):
        row: Row = {"load": beside, "p50 µs": latency.p50_us, "p99 µs": latency.p99_us}
        curve.add(row, {"moved GB/s": rate})
    return [curve]
