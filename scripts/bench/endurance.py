"""Endurance: memory use while millions of tasks run.

It samples RssAnon, which excludes the page cache and the object store.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import psutil

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, worker_pids
from scripts.bench.curve import Curve, Row, number
from scripts.bench.driver import echo
from zray.testing import Cluster

TITLE = "Memory while millions of tasks run"
ABOUT = """One driver repeatedly submits a burst of tasks to a node with a GCS, gets the values and
drops the references. Lineage and events go to disk or to ring buffers, so the memory of every
process should stay constant."""
TIME_LIMIT_S = 1800.0
BURST = 10_000
POINTS = 20
WARM_SHARE = 0.25
"""The part of the run that the slope excludes, while ring buffers and caches fill."""
PROCESSES = ("driver", "node", "workers", "GCS")


def measure(bench: Bench) -> list[Curve]:
    total = 300_000 if bench.quick else 10_000_000
    columns = tuple(f"{name} MB" for name in PROCESSES)
    memory = Curve(
        "memory",
        "Memory of each kind of process",
        size="tasks",
        per_unit=columns,
        plotted=columns,
        unit="MB of RssAnon",
        is_log=False,
        note=(
            "RssAnon, with all workers added together. Growth compares the final value with an"
            " early one."
        ),
    )
    with Cluster() as cluster:
        node = cluster.add_node(num_cpus=NUM_CPUS)
        zray.init(address=cluster.address, log_to_driver=False)
        for row in _course(node.pid, total):
            memory.add(row)
    return [memory, _slopes(memory)]


def _course(node: int, total: int) -> Iterator[Row]:
    """Run the tasks, and yield the memory use at each sampling point."""
    pids = {"driver": [os.getpid()], "node": [node], "GCS": [_gcs_pid(node)]}
    step = total // POINTS
    done, next_point = 0, step
    while done < total:
        values = zray.get([echo.remote(item) for item in range(BURST)])
        assert values == list(range(BURST)), "a task returned the wrong value"
        done += BURST
        if done >= next_point:
            next_point += step
            pids["workers"] = worker_pids()
            yield {
                "tasks": done,
                **{
                    f"{name} MB": sum(map(measuring.anonymous_bytes, pids[name])) / 1e6
                    for name in PROCESSES
                },
            }


def _gcs_pid(node: int) -> int:
    """Return the pid of the active GCS process, not that of its standby."""
    for child in psutil.Process(node).children(recursive=True):
        try:
            command = child.cmdline()
        except psutil.NoSuchProcess:
            continue  # The process has exited since it was listed.
        if "gcs" in command and "--dir" in command:
            record = Path(command[command.index("--dir") + 1], "gcs.json").read_text()
            return int(json.loads(record)["pid"])
    raise LookupError(f"the node with pid {node} has no GCS process")


def _slopes(memory: Curve) -> Curve:
    curve = Curve(
        "slope",
        "Growth per million tasks",
        note=f"Least squares over the run, without its first {WARM_SHARE * 100:.0f} %.",
    )
    rows = memory.rows[int(len(memory.rows) * WARM_SHARE) :]
    for name in PROCESSES:
        points = [(number(row["tasks"]) / 1e6, number(row[f"{name} MB"])) for row in rows]
        curve.add(
            {
                "process": name,
                "MB per million tasks": _slope(points),
                "first MB": points[0][1],
                "last MB": points[-1][1],
            }
        )
    return curve


def _slope(points: list[tuple[float, float]]) -> float:
    mean_x = sum(x for x, _y in points) / len(points)
    mean_y = sum(y for _x, y in points) / len(points)
    spread = sum((x - mean_x) ** 2 for x, _y in points)
    return sum((x - mean_x) * (y - mean_y) for x, y in points) / spread
