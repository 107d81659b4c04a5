"""Memory pressure: tasks that together need more memory than their cgroup allows."""

import json
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from itertools import repeat
from pathlib import Path

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.store.available_memory import cgroup_directories

TITLE = "Memory pressure"
ABOUT = """The plain program declares no memory needs. Its node stops a task before the kernel's OOM
killer would, and retries it alone. In the row "learnt", `memory="auto"` and `num_cpus="auto"` place
each task by the use of earlier ones. `runs` includes the stopped attempts."""
TIME_LIMIT_S = 900.0

WORKERS, TASKS = 4, 40
LIMIT_MB = 6 << 10
SMALLEST_MB, LARGEST_MB = 100, 3000
QUICK_SHARE = 10
"""A quick run divides all sizes by this."""
LEARNT = "zray, learnt"
WHO = ("ProcessPoolExecutor", "zray", LEARNT)


def work(runs: str, megabytes: int) -> int:
    """Allocate and fill ``megabytes``, and return the amount."""
    with Path(runs).open("ab") as file:
        file.write(b"1")
    return len(np.ones(megabytes << 17)) >> 17


def _by_zray(runs: str, sizes: list[int], *, learns: bool) -> list[int]:
    with zray.init(num_cpus=WORKERS):
        function = zray.remote(work)
        if learns:
            function = function.options(memory="auto", num_cpus="auto")
        return zray.get([function.remote(runs, size) for size in sizes])


def _in_group(group: str, who: str, runs: str, largest_mb: int) -> None:
    """Join the cgroup, run the tasks, and print the outcome."""
    Path(group, "cgroup.procs").write_text(str(os.getpid()))
    draw = random.Random(1)
    smallest_mb = largest_mb * SMALLEST_MB // LARGEST_MB
    sizes = [draw.randint(smallest_mb, largest_mb) for _ in range(TASKS)]
    started, ended = time.perf_counter(), "wrong"
    try:
        if who == WHO[0]:
            with ProcessPoolExecutor(WORKERS) as pool:
                results = list(pool.map(work, repeat(runs), sizes))
        else:
            results = _by_zray(runs, sizes, learns=who == LEARNT)
        ended = "correct" if results == sizes else ended
    except Exception as error:
        ended = type(error).__name__
    print(json.dumps({"outcome": ended, "s": time.perf_counter() - started}))


def made_group(limit_mb: int) -> Path | None:
    """Create a child cgroup (v1 or v2) with a memory limit. Return None without permission."""
    for folder in cgroup_directories(Path("/"), "memory"):
        for name in ("memory.limit_in_bytes", "memory.max"):
            group = folder / f"zray-{os.getpid()}"
            try:
                group.mkdir()
            except OSError:
                continue
            try:
                (group / name).write_text(str(limit_mb << 20))
            except OSError:
                group.rmdir()
                continue
            return group
    return None


def measure(bench: Bench) -> list[Curve]:
    share = QUICK_SHARE if bench.quick else 1
    limit_mb, largest_mb = LIMIT_MB // share, LARGEST_MB // share
    curve = Curve("memory", f"{TASKS} tasks of up to {largest_mb} MiB in {limit_mb} MiB")
    group = made_group(limit_mb)
    if group is None:
        curve.note = "This benchmark needs permission to create a cgroup with a memory limit."
        return [curve]
    try:
        for who in WHO:
            runs = bench.folder / f"runs{len(curve.rows)}"
            arguments = [str(group), who, str(runs), str(largest_mb)]
            command = [sys.executable, "-m", "scripts.bench.memory", *arguments]
            completed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
            outcome = json.loads(completed.stdout.splitlines()[-1])
            curve.add({"run by": who, **outcome, "runs": runs.stat().st_size})
    finally:
        measuring.wait_until(lambda: not (group / "cgroup.procs").read_text(), "its last process")
        group.rmdir()
    return [curve]


def missed(curves: list[Curve]) -> str:
    """Return the zray variants that did not finish correctly."""
    return "\n".join(
        f"{row['run by']}: its tasks ended with {row['outcome']}"
        for row in curves[0].rows
        if row["run by"] != WHO[0] and row["outcome"] != "correct"
    )


if __name__ == "__main__":
    _in_group(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
