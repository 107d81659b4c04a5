"""Broadcast: the time to deliver one large object to eight nodes."""

import os
import time
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.launch.admin_client import AdminClient
from zray.testing import Cluster, TestNode

TITLE = "Broadcast"
ABOUT = """A node that has part of an object already serves that part, so eight receivers form a
pipeline and the origin sends the object about once. With enough cores, the last receiver would
finish soon after the first. A transfer keeps two cores busy, so on a small machine the ideal is the
total cost of eight transfers."""
NODES = 8
MIB = 1 << 20
TURNS = 5


@zray.remote(num_cpus=0)
class Receiver(zray.Actor):
    """An actor that fetches an object."""

    def get(self, box: list[Any]) -> float:
        """Fetch the object, and return the time at which it arrived."""
        value = zray.get(box[0])
        assert value[0] == value[-1] == 1
        return time.time()


def measure(bench: Bench) -> list[Curve]:
    nbytes = (32 if bench.quick else 256) * MIB
    curve = Curve(
        "broadcast",
        f"{nbytes // MIB} MiB to {NODES} nodes",
        note=(
            "Medians of alternating runs. Copies: the bytes sent by the origin, divided by the"
            " object's size. The ratio is to the ideal time."
        ),
    )
    with Cluster() as cluster:
        origin = cluster.add_node(num_cpus=0, object_store_memory=3 * nbytes)
        for number in range(NODES):
            cluster.add_node(
                num_cpus=0, resources={f"r{number}": 1}, object_store_memory=3 * nbytes
            )
        zray.init(address=origin.directory, log_to_driver=False)
        receivers = [
            Receiver.options(resources={f"r{number}": 1}).remote() for number in range(NODES)
        ]
        # Warm up: open the connections and load the code.
        _spread(receivers, nbytes // 8, origin)
        for receiver in receivers:
            _spread([receiver], MIB, origin)
        results = {
            count: [_spread(receivers[-count:], nbytes, origin) for _ in range(TURNS)]
            for count in (1, NODES)
        }
        one_s = measuring.median(seconds for seconds, _copies in results[1])
        for count, samples in results.items():
            seconds = measuring.median(seconds for seconds, _copies in samples)
            ideal_s = one_s * max(1.0, 2 * count / (os.cpu_count() or 1) if count > 1 else 1.0)
            curve.add(
                {
                    "nodes": count,
                    "s": seconds,
                    "ideal s": ideal_s,
                    "ratio": seconds / ideal_s,
                    "GB/s in all": count * nbytes / seconds / 1e9,
                    "copies": measuring.median(copies for _seconds, copies in samples),
                    "most copies": max(copies for _seconds, copies in samples),
                }
            )
    return [curve]


def _spread(receivers: list[Any], nbytes: int, origin: TestNode) -> tuple[float, float]:
    """Return the duration of a broadcast, and the number of copies that the origin sent."""
    ref = zray.put(np.ones(nbytes, np.uint8))
    before = _sent_bytes(origin)
    started = time.perf_counter()
    zray.get([each.get.remote([ref]) for each in receivers], timeout=measuring.WAIT_S)
    seconds = time.perf_counter() - started
    copies = (_sent_bytes(origin) - before) / nbytes
    del ref
    measuring.wait_until(lambda: not _stored_bytes(origin), "free space after a broadcast")
    return seconds, copies


def _sent_bytes(node: TestNode) -> int:
    with AdminClient(node.directory) as observer:
        return int(observer.query("status")["cluster"]["transfers"]["sent_bytes"])


def _stored_bytes(node: TestNode) -> int:
    with AdminClient(node.directory) as observer:
        return int(observer.query("status")["object_counts"]["stored_bytes"])
