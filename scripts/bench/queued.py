"""Queued tasks: the time and memory per task with up to a million in the queue."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import (
    NUM_CPUS,
    Bench,
    idle_workers,
    queued_tasks,
    started_node,
    tasks_at_node,
)
from scripts.bench.curve import Curve, Row, number
from scripts.bench.driver import echo
from scripts.bench.limits import Pipeline
from zray.protocol.limits import WORKER_BACKLOG_TASKS_MAX

TITLE = "Queued tasks"
ABOUT = """Two tasks block both CPUs until the node has queued all the others. The baseline is a
bare pipeline without a router, which sends pickled batches to two processes and receives their
pickled results."""
MAP_CHUNK = 2048


@zray.remote
def hold(entered: str, gate: str) -> None:
    """Occupy a CPU until the gate file exists."""
    Path(entered).touch()
    while not Path(gate).exists():
        time.sleep(0.005)


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "queued",
        "Tasks queued at once",
        size="tasks",
        group="by",
        per_unit=("submit µs", "drain µs", "driver B", "node B"),
        plotted=("submit µs", "drain µs", "raw µs"),
        unit="µs per task",
        note=(
            "Submit: until the node has queued the last task. Drain: until the driver has the"
            " last value. B: private memory per queued task. Node MB after: the memory that"
            " the node retains after all references are dropped."
        ),
    )
    by: dict[str, Callable[[int], Any]] = {
        ".remote()": lambda count: [echo.remote(item) for item in range(count)],
        ".map()": lambda count: echo.map(range(count)),
    }
    for name, submit in by.items():
        for count in bench.sizes(10_000, 100_000, 1_000_000, quick=10_000):
            raw_us = _raw_us(bench, name, min(count, 200_000))
            with started_node(bench) as node:
                zray.get([echo.remote(item) for item in range(1000)])
                row = _queue(submit, count, node, bench.folder)
            total = number(row["submit µs"]) + number(row["drain µs"])
            curve.add(
                {"by": name, "tasks": count},
                row,
                {"tasks per s": 1e6 / total, "raw µs": raw_us, "ratio": total / raw_us},
            )
    return [curve]


def _queue(submit: Callable[[int], Any], count: int, node: int, folder: Path) -> Row:
    measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "idle workers")
    stamp = time.monotonic_ns()
    gate = folder / f"gate-{stamp}"
    entered = [folder / f"entered-{stamp}-{number}" for number in range(NUM_CPUS)]
    holders = [hold.remote(str(path), str(gate)) for path in entered]
    measuring.wait_until(lambda: all(path.exists() for path in entered), "both gate tasks")
    driver_before, node_before = measuring.anonymous_bytes(), measuring.anonymous_bytes(node)
    submitted_s, refs = _timed(lambda: _until_queued(submit, count))
    driver_bytes = measuring.anonymous_bytes() - driver_before
    node_bytes = measuring.anonymous_bytes(node) - node_before
    gate.touch()
    drained_s, values = _timed(lambda: zray.get(refs))
    assert values == list(range(count)), "a queued task returned the wrong value"
    zray.get(holders)
    del values, holders
    refs = None
    zray.nodes()  # This request follows all releases, so the node has freed its part.
    left = measuring.anonymous_bytes(node) - node_before
    return {
        "submit µs": submitted_s * 1e6 / count,
        "drain µs": drained_s * 1e6 / count,
        "driver B": driver_bytes / count,
        "node B": max(0, node_bytes) / count,
        "node MB after": max(0, left) / 1e6,
    }


def _until_queued(submit: Callable[[int], Any], count: int) -> Any:
    refs = submit(count)
    # Some tasks are already prefetched by the workers. Counting those is expensive for the node, so
    # first wait for the others.
    at_workers = NUM_CPUS * WORKER_BACKLOG_TASKS_MAX
    measuring.wait_until(lambda: queued_tasks() >= count - at_workers, f"{count} queued tasks")
    measuring.wait_until(lambda: tasks_at_node() >= count, f"{count} tasks at the node")
    return refs


def _timed(operation: Callable[[], Any]) -> tuple[float, Any]:
    started = time.perf_counter()
    value = operation()
    return time.perf_counter() - started, value


def _raw_us(bench: Bench, name: str, count: int) -> float:
    mode, chunk = ("map", MAP_CHUNK) if name == ".map()" else ("tasks", limits.BATCH)
    with Pipeline(bench.folder, mode) as pipeline:
        pipeline.run_s(chunk * 4, chunk)
        return pipeline.run_s(count, chunk) * 1e6 / count
