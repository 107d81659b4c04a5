"""Churn: task throughput while nodes are killed and added."""

import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.testing import Cluster

TITLE = "Node churn"
ABOUT = """Chains of ten tasks run on four nodes, two of which are killed and later replaced. Each
task sleeps for 50 ms and passes on an array of 100 kB, which is lost if its node dies. Lineage
reconstruction then runs the producing tasks again. The ratio is to the rate before the first loss.
All nodes share one machine."""
TASK_S = 0.05
NODES, CPUS = 4, 4
LENGTH = 10
SIZE = 12_500
EVENTS = ((0.25, "kill"), (0.4, "kill"), (0.6, "add"), (0.75, "add"))
"""The time of each event, as a fraction of the run."""
SLICES = 20


@zray.remote(max_retries=-1)
def step(array: Any, name: str, path: str) -> Any:
    """Sleep, log this execution, and pass the array on."""
    time.sleep(TASK_S)
    with open(path, "a", encoding="utf-8") as file:
        file.write(f"{name} {time.time()}\n")
    return array + 1


class _Nodes:
    """A thread that kills and adds nodes while tasks run."""

    def __init__(self, cluster: Cluster, seconds: float) -> None:
        self._cluster = cluster
        self._began, self._seconds = time.time(), seconds
        self.counts = [(0.0, NODES)]
        """The history of the node count, as (seconds, count)."""
        self.thread = threading.Thread(target=self._change)
        self.thread.start()

    def _change(self) -> None:
        for part, what in EVENTS:
            time.sleep(max(0.0, self._began + part * self._seconds - time.time()))
            if what == "kill":
                self._cluster.kill_node(self._cluster.nodes[-1])
            else:
                self._cluster.add_node(num_cpus=CPUS)
            change = 1 if what == "add" else -1
            self.counts.append((time.time() - self._began, self.counts[-1][1] + change))

    def at(self, seconds: float) -> int:
        """Return the node count at that time."""
        return next(count for since, count in reversed(self.counts) if since <= seconds)


def _run_chains(path: str, seconds: float) -> int:
    """Keep all nodes busy for ``seconds``, and return the number of verified chains."""
    number, ended = 0, 0
    chains: list[Any] = []
    until = time.time() + seconds
    while chains or time.time() < until:
        while len(chains) < 2 * NODES * CPUS and time.time() < until:
            ref: Any = np.zeros(SIZE)
            for position in range(LENGTH):
                ref = step.remote(ref, f"{number}.{position}", path)
            chains.append(ref)
            number += 1
        ready, chains = zray.wait(chains, timeout=measuring.WAIT_S)
        for ref in ready:
            assert zray.get(ref, timeout=measuring.WAIT_S).sum() == SIZE * LENGTH
            ended += 1
    return ended


def measure(bench: Bench) -> list[Curve]:
    rate = Curve(
        "rate",
        "Tasks while nodes are killed and added",
        size="s",
        plotted=("new per s", "again per s"),
        unit="tasks per s",
        is_log=False,
        note="Again: tasks that were re-executed because their result was on a lost node.",
    )
    seconds, path = bench.seconds(20.0), bench.folder / "ran"
    with Cluster() as cluster:
        cluster.add_node(num_cpus=0)
        for _ in range(NODES):
            cluster.add_node(num_cpus=CPUS)
        zray.init(address=cluster.address, log_to_driver=False)
        zray.get([step.remote(np.zeros(SIZE), "first", str(path)) for _ in range(4 * NODES * CPUS)])
        path.unlink()
        began, nodes = time.time(), _Nodes(cluster, seconds)
        ended = _run_chains(str(path), seconds)
        nodes.thread.join()
    new, again = _counted(path, began, seconds / SLICES)
    before = measuring.median(new[at] for at in range(int(SLICES * EVENTS[0][0])))
    for at in range(SLICES):
        now_s = (at + 1) * seconds / SLICES
        rates = {"new per s": new[at], "again per s": again[at]}
        rate.add(
            {"s": now_s, "nodes": nodes.at(now_s)},
            {name: count * SLICES / seconds for name, count in rates.items()},
            {"ratio": new[at] / before},
        )
    whole = Curve("whole", "Totals", note="Every chain ended with the correct array.")
    whole.add({"chains": ended, "tasks": ended * LENGTH, "run again": sum(again.values())})
    return [rate, whole]


def _counted(path: Path, began: float, slice_s: float) -> tuple[Counter[int], Counter[int]]:
    """Return the first executions and the re-executions in each time slice."""
    seen: set[str] = set()
    new: Counter[int] = Counter()
    again: Counter[int] = Counter()
    for line in path.read_text(encoding="utf-8").splitlines():
        name, ended = line.split()
        (again if name in seen else new)[int((float(ended) - began) / slice_s)] += 1
        seen.add(name)
    return new, again
