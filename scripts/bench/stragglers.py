"""Stragglers: the cost of one slow worker, with and without speculative execution.

The tasks sleep, so four workers do not need four cores.
"""

import os
import time
from pathlib import Path

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, idle_workers, scheduler
from scripts.bench.curve import Curve

TITLE = "Stragglers"
ABOUT = """A worker may be slow because its machine swaps, its container is throttled or its process
is stopped. With `speculate=True` the node starts a second copy of a task that takes four times as
long as usual, and avoids that worker for a while. The baseline is the same work on four healthy
workers."""

WORKERS, SLOWNESS = 4, 20
TASK_S = 0.02
WHAT = "speculate=True"


def work(slow: str) -> None:
    """Sleep. The first worker to create the file ``slow`` sleeps longer in every task."""
    times = 1
    if slow:
        path = Path(slow)
        if not path.exists():
            try:
                with path.open("x") as file:
                    file.write(str(os.getpid()))
            except FileExistsError:
                pass
        times = SLOWNESS if path.read_text() == str(os.getpid()) else 1
    time.sleep(TASK_S * times)


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "slow-worker",
        "One worker of four is 20 times slower",
        note=(
            f"Tasks take {TASK_S * 1e3:.0f} ms. Second runs: the speculative copies' share of"
            " the total run time."
        ),
    )
    count, times = (100, 1) if bench.quick else (400, 5)
    plain, twice = zray.remote(work), zray.remote(speculate=True)(work)
    took: dict[str, list[float]] = {"healthy": [], "plain": [], WHAT: []}
    share = 0.0
    for number in range(times):
        for name, seconds in took.items():
            slow = "" if name == "healthy" else str(bench.folder / f"{name}{number}")
            function = twice if name == WHAT else plain
            with zray.init(num_cpus=WORKERS):
                measuring.wait_until(lambda: idle_workers() >= WORKERS, "the first workers")
                started = time.perf_counter()
                zray.get([function.remote(slow) for _ in range(count)], timeout=measuring.WAIT_S)
                seconds.append(time.perf_counter() - started)
                share = max(share, scheduler()["second_runs"]["share"])
    healthy_s = measuring.median(took["healthy"])
    for name, seconds in took.items():
        median_s = measuring.median(seconds)
        curve.add(
            {"what": name, "s": median_s, "longest s": max(seconds), "ratio": median_s / healthy_s},
            {"second runs %": share * 100 if name == WHAT else 0.0},
        )
    return [curve]
