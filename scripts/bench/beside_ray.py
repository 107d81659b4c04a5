"""Beside Ray: one program of ordinary tasks and calls, on zray and on Ray."""

import json
import os
import statistics
import subprocess
import sys

from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Row
from scripts.bench.ray_isolation import RAY_VARIABLE, isolated_command

TITLE = "Ordinary tasks and calls"
ABOUT = f"""`scripts/bench/either_runtime.py` runs on both runtimes in turn, in a network namespace.
Each figure is the median of three runs. The second node is on the same machine. Ray runs without
its dashboard, with the Python that `{RAY_VARIABLE}` names."""
TIME_LIMIT_S = 900.0


def measure(bench: Bench) -> list[Curve]:
    pythons = {"zray": sys.executable}
    if RAY_VARIABLE in os.environ:
        pythons["Ray"] = os.environ[RAY_VARIABLE]
    runs: dict[str, list[dict[str, float]]] = {name: [] for name in pythons}
    versions = {}
    for _ in range(1 if bench.quick else 3):
        for name, python in pythons.items():
            command = [*isolated_command(python, "either_runtime.py", bench.folder), name.lower()]
            versions[name], figures = json.loads(subprocess.check_output(command).splitlines()[-1])
            runs[name].append(figures)
    note = " and ".join(f"{name} {version}" for name, version in versions.items())
    curve = Curve("beside_ray", "Time for one operation", note=f"Releases: {note}.")
    for operation in runs["zray"][0]:
        times = {name: statistics.median(run[operation] for run in runs[name]) for name in runs}
        row: Row = {"operation": operation, **times}
        if "Ray" in times:
            row["speedup"] = times["Ray"] / times["zray"]
        curve.add(row)
    return [curve]
