"""Cluster efficiency: tasks and actors on five nodes, beside Ray and another release of zray."""

import json
import os
import subprocess
import sys
from statistics import geometric_mean

from scripts.bench.bench_node import Bench
from scripts.bench.cluster_workloads import ATARI_FRAME_BYTES
from scripts.bench.curve import Curve, number
from scripts.bench.ray_isolation import RAY_VARIABLE, isolated_command

BASELINE_VARIABLE = "BASELINE_PYTHON"
TITLE = "Efficiency of a cluster"
ABOUT = f"""`scripts/bench/cluster_workloads.py` keeps 32 logical CPUs on four nodes busy from a
fifth. All nodes are on one machine, and the work sleeps. The actors first take 80 steps, so the
set-up of their connections does not count. zray runs before and after Ray, and its figures are the
geometric means of both runs. `{RAY_VARIABLE}` names a Python with Ray, and
`{BASELINE_VARIABLE}` one with another release of zray.

| workload | operations, of 20 ms unless stated |
| :-- | :-- |
| tasks | the driver submits all tasks at once |
| rounds | the driver submits one task for each CPU, and waits for all |
| rollouts | tasks of 50 ms take 1 MiB of weights, which change each round, and return 100 kB |
| window | the driver keeps 64 tasks in flight with `wait` |
| chains | each task of 30 ms takes 200 kB from the previous one |
| nested | eight tasks submit the others |
| lockstep | the driver steps 32 actors together, which may return a frame |
| serving | 32 actors call one actor on the driver's node after each step, and may pass a frame |"""
TIME_LIMIT_S = 900.0
FRAMES = (30_000, ATARI_FRAME_BYTES, 400_000)
TITLES = {
    "efficiency": "Ideal time over measured time",
    "node µs": "CPU µs of the busiest node's main thread, for one operation",
    "all µs": "CPU µs of all processes, for one operation",
}


def measure(bench: Bench) -> list[Curve]:
    pythons = {"zray": sys.executable}
    for name, variable in (("baseline", BASELINE_VARIABLE), ("Ray", RAY_VARIABLE)):
        if variable in os.environ:
            pythons[name] = os.environ[variable]
    options = ["--steps", "2"] if bench.quick else ["--frames", *map(str, FRAMES)]
    runs: dict[str, list[dict[str, dict[str, float]]]] = {name: [] for name in pythons}
    versions = {}
    again = [] if bench.quick else [name for name in reversed(pythons) if name != "Ray"]
    for name in (*pythons, *again):
        command = isolated_command(pythons[name], "cluster_workloads.py", bench.folder)
        command += ["ray" if name == "Ray" else "zray", *options]
        versions[name], figures = json.loads(subprocess.check_output(command).splitlines()[-1])
        runs[name].append(figures)
    curves = [Curve(figure, title) for figure, title in TITLES.items()]
    for curve in curves:
        for workload in runs["zray"][0]:
            values = {name: [run[workload][curve.name] for run in runs[name]] for name in runs}
            curve.add({"workload": workload}, {name: geometric_mean(values[name]) for name in runs})
        means = {name: geometric_mean(number(row[name]) for row in curve.rows) for name in runs}
        curve.add({"workload": "geometric mean"}, means)
    releases = ", ".join(f"{name} {version}" for name, version in versions.items())
    curves[-1].note = f"Releases: {releases}. A process that exits during a run is not counted."
    return curves
