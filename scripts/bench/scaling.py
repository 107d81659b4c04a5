"""Scaling: the cost of a task and of an idle node in real clusters of 2 to 32 nodes.

The costs calibrate the bottleneck model of docs/internals/scaling.md.
"""

import os
import time
from collections.abc import Callable
from statistics import linear_regression
from typing import NamedTuple
from unittest import mock

import psutil

import zray
from scripts.bench.bench_node import Bench
from scripts.bench.cluster_workloads import CpuTimes
from scripts.bench.curve import Curve, shown
from zray.protocol.limits import NODE_LEASE_S
from zray.testing import Cluster

TITLE = "Scaling"
ABOUT = """[Scaling](../scaling.md) has the cost of tasks and idle nodes in clusters of 2 to 32
nodes, and the number of cores that one driver can feed."""
TIME_LIMIT_S = 400.0
CPUS = 4
TASK_MS = (1, 20, 500)
TASKS_MAX = 6_000


class Usage(NamedTuple):
    """The CPU seconds of each part, for one second or for one task."""

    driver: float
    head_loop: float
    head_io: float
    """The other threads of the head, which encrypt and send."""
    gcs: float
    total: float
    """All processes of the cluster."""


SERIAL_PARTS = {"driver": "driver", "head_loop": "loop", "head_io": "I/O threads", "gcs": "GCS"}
"""The fields of Usage that can use one core at most, with their labels."""


class Run(NamedTuple):
    """One measurement with tasks of one duration."""

    nodes: int
    task_ms: int
    per_s: float
    idle: Usage
    per_task: Usage


def serial_limit(per_task: Usage, idle: Usage) -> tuple[float, str]:
    """Return the tasks a second at which the first serial part saturates, and that part."""
    return min(
        ((1 - getattr(idle, part)) / getattr(per_task, part), label)
        for part, label in SERIAL_PARTS.items()
        if getattr(per_task, part)
    )


def predict(run: Run, per_task: Usage, cores: int) -> tuple[float, str]:
    """Return the model's tasks a second for the cluster of a run, and its bottleneck."""
    return min(
        ((run.nodes - 1) * CPUS * 1e3 / run.task_ms, "workers"),
        ((cores - run.idle.total) / per_task.total, "machine"),
        serial_limit(per_task, run.idle),
    )


def _usage(head: int, work: Callable[[], object]) -> tuple[Usage, float]:
    """Return the CPU seconds for each second of some work, and its duration."""
    gcs = [each.pid for each in psutil.Process(head).children() if "gcs" in each.cmdline()]
    before = CpuTimes.read()
    started, driver_s = time.perf_counter(), time.process_time()
    work()
    seconds, driver_s = time.perf_counter() - started, time.process_time() - driver_s
    processes, main_threads = CpuTimes.read().since(before)
    processes[os.getpid()] = driver_s  # This leaves out the reading of the times.
    loop_s, gcs_s = main_threads[head], sum(processes[pid] for pid in gcs)
    used = driver_s, loop_s, processes[head] - loop_s, gcs_s, sum(processes.values())
    return Usage._make(each / seconds for each in used), seconds


def _run(bench: Bench, head: int, nodes: int, task_ms: int, idle: Usage) -> Run:
    @zray.remote  # Each duration has its own function, because the scheduler learns durations.
    def task() -> None:
        time.sleep(task_ms / 1e3)

    workers = (nodes - 1) * CPUS
    count = min(TASKS_MAX, workers * max(4, round(bench.seconds(1e3) / task_ms)))
    zray.get([task.remote() for _ in range(count // 4)])
    busy, seconds = _usage(head, lambda: zray.get([task.remote() for _ in range(count)]))
    extra = (max(0.0, used - unused) for used, unused in zip(busy, idle, strict=True))
    per_s = count / seconds
    return Run(nodes, task_ms, per_s, idle, Usage._make(each / per_s for each in extra))


def measure(bench: Bench) -> list[Curve]:
    runs: list[Run] = []
    start_worker = zray.remote(lambda: time.sleep(0.5))
    # The short lease of test clusters could expire while 32 nodes share a few cores.
    with mock.patch("zray.testing.NODE_LEASE_S_MIN", NODE_LEASE_S), Cluster() as cluster:
        head = cluster.add_node(num_cpus=0)
        zray.init(head.directory)
        for nodes in bench.sizes(2, 4, 8, 16, 32, quick=4):
            while len(cluster.nodes) < nodes:
                cluster.add_node(num_cpus=CPUS)
            zray.get([start_worker.remote() for _ in range(nodes * CPUS)])
            time.sleep(1.0)  # The workers send their last reports.
            idle, _seconds = _usage(head.pid, lambda: time.sleep(bench.seconds(2.0)))
            runs += [_run(bench, head.pid, nodes, task_ms, idle) for task_ms in TASK_MS[::-1]]
    runs.sort(key=lambda run: run.task_ms)
    largest = {run.task_ms: run for run in runs}
    return [_one_driver(largest), _calibration(runs, largest), _idle(runs)]


def _one_driver(largest: dict[int, Run]) -> Curve:
    curve = Curve(
        "one-driver",
        "The cores that one driver can feed",
        note="The model extrapolates these limits from the costs in the largest cluster.",
    )
    for task_ms, run in largest.items():
        per_s, part = serial_limit(run.per_task, run.idle)
        limits = {"cores": per_s * task_ms / 1e3, "tasks per s": per_s}
        curve.add(
            {"task ms": task_ms},
            {name: round(float(f"{limit:.2g}")) for name, limit in limits.items()},
            {"bottleneck": part, "workers kept busy here": run.per_s * task_ms / 1e3},
        )
    return curve


def _calibration(runs: list[Run], largest: dict[int, Run]) -> Curve:
    curve = Curve(
        "calibration",
        "The cost of a task, and the model against real clusters",
        note=(
            "The model uses the costs of the largest cluster for all sizes, so the smaller"
            " clusters test it. Ratio: the measured rate over the model's."
        ),
    )
    for run in runs:
        per_s, part = predict(run, largest[run.task_ms].per_task, len(os.sched_getaffinity(0)))
        costs = SERIAL_PARTS | {"total": "all"}
        curve.add(
            {"task ms": run.task_ms, "nodes": run.nodes},
            {f"{costs[name]} µs": round(s * 1e6) for name, s in run.per_task._asdict().items()},
            {"tasks per s": run.per_s, "model": per_s, "ratio": run.per_s / per_s, "limit": part},
        )
    return curve


def _idle(runs: list[Run]) -> Curve:
    curve = Curve("idle", "Idle clusters, in % of a core")
    by_nodes = {run.nodes: run.idle for run in runs}
    heads = [each.head_loop + each.head_io + each.gcs for each in by_nodes.values()]
    for (nodes, idle), head in zip(by_nodes.items(), heads, strict=True):
        shares = {"loop": idle.head_loop, "I/O threads": idle.head_io, "GCS": idle.gcs}
        shares["each other node"] = (idle.total - head - idle.driver) / (nodes - 1)
        curve.add({"nodes": nodes}, {name: share * 100 for name, share in shares.items()})
    slope = linear_regression([*by_nodes], heads).slope
    curve.note = f"By a linear fit, each idle node costs the head {shown(slope * 100)} % of a core."
    return curve
