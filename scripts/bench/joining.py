"""Joining: the time until a new node of a running cluster has run a task."""

import json
import subprocess
import time
from collections.abc import Callable

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import COMMAND, Bench
from scripts.bench.curve import Curve
from scripts.bench.driver import echo
from zray.testing import Cluster

TITLE = "Adding a node"
ABOUT = """A third node joins a running cluster of two. It counts as usable when it has run a task
that needs a resource of its own. A node is two Python processes, itself and the zygote that forks
its workers, so the baseline is the start of two interpreters."""


class _Adding:
    """Adds nodes to one cluster, one at a time."""

    def __init__(self, bench: Bench, cluster: Cluster) -> None:
        self._bench = bench
        self._cluster = cluster
        self._number = 0

    def by_code(self) -> tuple[float, float]:
        """Return the seconds until Cluster.add_node() returns, and until a task has run there."""
        self._number += 1
        name = f"new{self._number}"
        started = time.perf_counter()
        node = self._cluster.add_node(num_cpus=1, resources={name: 1})
        joined_s = time.perf_counter() - started
        zray.get(echo.options(resources={name: 1}).remote(1), timeout=measuring.WAIT_S)
        usable_s = time.perf_counter() - started
        self._cluster.remove_node(node)
        return joined_s, usable_s

    def by_command(self) -> tuple[float, float]:
        """Return the same times for `zray-node start --join`, including its interpreter's start."""
        self._number += 1
        name = f"new{self._number}"
        directory = str(self._bench.folder / f"n{self._number}")
        keys = self._cluster.keys
        assert keys is not None
        where = ("--join", self._cluster.nodes[0].address, "--keys", keys, "--dir", directory)
        offers = ("--num-cpus", "1", "--resources", json.dumps({name: 1}), "--json")
        started = time.perf_counter()
        subprocess.run(
            [COMMAND, "start", *where, *offers, "--object-store-memory", "256MiB"],
            stdout=subprocess.DEVNULL,
            timeout=measuring.WAIT_S,
            check=True,
        )
        joined_s = time.perf_counter() - started
        zray.get(echo.options(resources={name: 1}).remote(1), timeout=measuring.WAIT_S)
        usable_s = time.perf_counter() - started
        stop = [COMMAND, "stop", "--dir", directory, "--json"]
        subprocess.run(stop, stdout=subprocess.DEVNULL, timeout=measuring.WAIT_S, check=True)
        self._cluster.wait_for_nodes(len(self._cluster.nodes))
        return joined_s, usable_s


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "usable",
        "A third node",
        note="Joined: all nodes know the new one. Usable: a task has run on it.",
    )
    times = 2 if bench.quick else 9
    raw_s = measuring.median(limits.python_s("pass") for _ in range(times)) * 2
    with Cluster() as cluster:
        for _ in range(2):
            cluster.add_node(num_cpus=1)
        zray.init(address=cluster.address, log_to_driver=False)
        adding = _Adding(bench, cluster)
        methods: dict[str, Callable[[], tuple[float, float]]] = {
            "Cluster.add_node()": adding.by_code,
            "zray-node start --join": adding.by_command,
        }
        for name, add in methods.items():
            samples = [add() for _ in range(times)]
            usable_s = measuring.median(usable for _joined, usable in samples)
            curve.add(
                {
                    "by": name,
                    "joined ms": measuring.median(joined for joined, _usable in samples) * 1e3,
                    "usable ms": usable_s * 1e3,
                    "longest ms": max(usable for _joined, usable in samples) * 1e3,
                    "raw ms": raw_s * 1e3,
                    "ratio": usable_s / raw_s,
                }
            )
    return [curve]
