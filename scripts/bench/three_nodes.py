"""Three nodes: the overhead of running one machine as three nodes.

The nodes share the cores, so this cannot show that three machines are faster than one.
"""

import time

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench
from scripts.bench.curve import Curve
from scripts.bench.driver import echo
from zray.testing import Cluster

TITLE = "Three nodes on one machine"
ABOUT = """One driver submits to one node or to three, each with its own logical CPUs. Queued tasks
spill back to workers of the other nodes. On one machine that cannot speed up computation, so the
difference is the overhead of spillback."""
BURST = 4000
SLEEP_S = 0.1
SLEEP_CPUS = 4
"""The CPU count of each node in the test with sleeping tasks."""
NODES = 3


@zray.remote
def nap() -> None:
    time.sleep(SLEEP_S)


def _burst_per_s() -> float:
    seconds = measuring.elapsed_s(lambda: zray.get([echo.remote(item) for item in range(BURST)]))
    return BURST / seconds


def _rate(nodes: int, seconds: float) -> float:
    """Return the median tasks per second of bursts on this many nodes."""
    with Cluster() as cluster:
        for _ in range(nodes):
            cluster.add_node(num_cpus=NUM_CPUS)
        zray.init(address=cluster.address, log_to_driver=False)
        _burst_per_s()
        rates = []
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            rates.append(_burst_per_s())
        return measuring.median(rates)


def _sleeps(count: int) -> float:
    """Return the seconds that ``count`` sleeping tasks take on three nodes."""
    with Cluster() as cluster:
        for _ in range(NODES):
            cluster.add_node(num_cpus=SLEEP_CPUS)
        zray.init(address=cluster.address, log_to_driver=False)
        # Fork the workers first, so that only the distribution of work is measured.
        zray.get([nap.remote() for _ in range(NODES * SLEEP_CPUS * 2)])
        return measuring.elapsed_s(lambda: zray.get([nap.remote() for _ in range(count)]))


def measure(bench: Bench) -> list[Curve]:
    tasks = Curve(
        "tasks",
        "Tasks that do nothing",
        note="The ratio is to one node. The two alternate, and the best run of each counts.",
    )
    turns = 1 if bench.quick else 3
    rates = {nodes: 0.0 for nodes in (1, NODES)}
    for _ in range(turns):
        for nodes in rates:
            rates[nodes] = max(rates[nodes], _rate(nodes, bench.seconds(2.5)))
    for nodes, rate in rates.items():
        tasks.add({"nodes": nodes, "per s": rate, "ratio": rate / rates[1]})
    sleeps = Curve(
        "sleeps",
        f"Tasks of {SLEEP_S * 1e3:.0f} ms that sleep, on {NODES} nodes of {SLEEP_CPUS} CPUs",
        note="The ratio is to the time with every CPU always busy.",
    )
    count = 120 if bench.quick else 1200
    taken_s = _sleeps(count)
    ideal_s = count * SLEEP_S / (NODES * SLEEP_CPUS)
    sleeps.add({"tasks": count, "s": taken_s, "ideal s": ideal_s, "ratio": taken_s / ideal_s})
    return [tasks, sleeps]
