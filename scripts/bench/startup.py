"""Start-up: import, init(), the first task, the creation of many actors, and shutdown()."""

import os
import subprocess
import sys
from typing import Any

import zray
from scripts.bench import limits, measuring
from scripts.bench.alone import Alone
from scripts.bench.bench_node import (
    NUM_CPUS,
    Bench,
    idle_workers,
    living_actors,
    started_node,
    worker_pids,
)
from scripts.bench.curve import Curve, Row
from scripts.bench.driver import Counter, echo

TITLE = "Start-up and shutdown"
ABOUT = """A private node is two Python processes, itself and the zygote that forks its workers, so
the baseline of init() is the start of two interpreters. The baseline of an actor with its own
process is a fork that creates a ZeroMQ socket and gets one reply."""


TIME_LIMIT_S = 420.0
"""This benchmark creates and destroys 100,000 actors."""


def measure(bench: Bench) -> list[Curve]:
    once = _once(bench)
    with started_node(bench) as node:
        actors = _actors(bench, node)
    with started_node(bench) as node:
        shared = _shared(bench, node)
    return [once, actors, shared]


def _import_s() -> float:
    """Time the import inside a new interpreter, whose own start varies by more than that."""
    program = "from time import perf_counter as now; at = now(); import zray; print(now() - at)"
    return float(subprocess.check_output([sys.executable, "-c", program]))


def _once(bench: Bench) -> Curve:
    curve = Curve(
        "once",
        "One-time costs",
        note=(
            "An idle worker's memory is its PSS: its private pages plus its share of the zygote's."
        ),
    )
    times = 2 if bench.quick else 5
    raw_s = min(limits.python_s("pass") for _ in range(times * 2))
    import_s = measuring.median([_import_s() for _ in range(times * 2)])
    samples: dict[str, list[float]] = {"init()": [], "first task": [], "shutdown()": []}
    pss: list[float] = []
    for _ in range(times):
        samples["init()"].append(
            measuring.elapsed_s(lambda: zray.init("local", num_cpus=NUM_CPUS, log_to_driver=False))
        )
        samples["first task"].append(measuring.elapsed_s(lambda: zray.get(echo.remote(1))))
        measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        pss += [measuring.proportional_bytes(pid) / 1e6 for pid in worker_pids()]
        samples["shutdown()"].append(measuring.elapsed_s(zray.shutdown))
    interpreter = f"one interpreter, {raw_s * 1e3:.0f} ms"

    def row(name: str, seconds: float, raw: str, ratio: float | None) -> Row:
        return {
            "what": name,
            "value": seconds * 1e3,
            "unit": "ms",
            "baseline": raw,
            "ratio": ratio,
        }

    init_s = measuring.median(samples["init()"])
    curve.rows = [
        row("import zray", import_s, interpreter, import_s / raw_s),
        row("init()", init_s, f"two interpreters, {raw_s * 2e3:.0f} ms", init_s / raw_s / 2),
        row("first task", measuring.median(samples["first task"]), "–", None),
        row("shutdown()", measuring.median(samples["shutdown()"]), "–", None),
        {
            "what": "idle worker",
            "value": measuring.median(pss),
            "unit": "MB",
            "baseline": "–",
            "ratio": None,
        },
    ]
    return curve


def _actors(bench: Bench, node: int) -> Curve:
    curve = Curve(
        "process-actors",
        "Actors with a process each",
        size="actors",
        per_unit=("ms per actor", "PSS MB per actor"),
        plotted=("ms per actor", "raw fork ms"),
        unit="ms per actor",
        note=(
            "The time from the first .remote() to the last reply. Kill: until the last process"
            " has exited."
        ),
    )
    _process_actors(1, node)
    for count in bench.sizes(1, 10, 50, 100, quick=10):
        raw_ms = limits.forks_s(bench.folder, count, nested=False) * 1e3 / count
        row = _process_actors(count, node)
        cost = row["ms per actor"]
        curve.add({"actors": count}, row, {"raw fork ms": raw_ms, "ratio": cost / raw_ms})
    return curve


def _process_actors(count: int, node: int) -> dict[str, float]:
    before = measuring.anonymous_bytes(node)
    actors: list[Any] = []
    pids: set[int] = set()

    def create() -> None:
        actors.extend(Alone.remote() for _ in range(count))
        pids.update(zray.get([actor.pid.remote() for actor in actors], timeout=measuring.WAIT_S))

    created_s = measuring.elapsed_s(create)
    assert len(pids) == count, f"{count} actors in {len(pids)} processes"
    pss = sum(measuring.proportional_bytes(pid) for pid in pids)
    node_bytes = measuring.anonymous_bytes(node) - before

    def kill() -> None:
        for actor in actors:
            zray.kill(actor)
        measuring.wait_until(lambda: not any(_runs(pid) for pid in pids), "the end of all actors")

    killed_s = measuring.elapsed_s(kill)
    return {
        "ms per actor": created_s * 1e3 / count,
        "kill ms per actor": killed_s * 1e3 / count,
        "PSS MB per actor": pss / count / 1e6,
        "node kB per actor": max(0, node_bytes) / count / 1e3,
    }


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def _shared(bench: Bench, node: int) -> Curve:
    curve = Curve(
        "shared-actors",
        "Actors that share a process",
        size="actors",
        per_unit=(
            *("µs per actor", "call µs", "drop µs per actor"),
            *("worker kB per actor", "node kB per actor", "driver kB per actor"),
        ),
        plotted=("µs per actor", "call µs", "raw fork µs"),
        unit="µs per actor",
        note=(
            'The time from the first .remote() to the last reply, with isolation="shared".'
            " Call: one more call to each actor. Drop: from dropping all handles until the"
            " last actor has exited. Left: heap fragments that the node retains and reuses for"
            " later actors."
        ),
    )
    raw_us = limits.forks_s(bench.folder, 10, nested=False) * 1e6 / 10
    for count in (10, *bench.sizes(1_000, 10_000, 100_000, quick=1_000)):
        row = _shared_actors(count, node)
        if count > 10:  # The first ten only start the shared worker.
            curve.add(
                {"actors": count},
                row,
                {"raw fork µs": raw_us, "ratio": row["µs per actor"] / raw_us},
            )
    return curve


def _shared_actors(count: int, node: int) -> dict[str, float]:
    hosts = worker_pids()
    before = [
        sum(measuring.anonymous_bytes(pid) for pid in hosts),
        measuring.anonymous_bytes(node),
        measuring.anonymous_bytes(),
    ]
    actors: list[Any] = []
    option = Counter.options(isolation="shared")

    def create() -> None:
        actors.extend(option.remote() for _ in range(count))
        assert sum(zray.get([actor.add.remote() for actor in actors])) == count

    created_s = measuring.elapsed_s(create)
    called_s = measuring.elapsed_s(lambda: zray.get([actor.add.remote() for actor in actors]))
    after = [
        sum(measuring.anonymous_bytes(pid) for pid in worker_pids()),
        measuring.anonymous_bytes(node),
        measuring.anonymous_bytes(),
    ]

    def drop() -> None:
        actors.clear()
        measuring.wait_until(lambda: living_actors() <= 0, "the end of all actors")

    dropped_s = measuring.elapsed_s(drop)
    left = measuring.anonymous_bytes(node) - before[1]
    host, node_kb, driver = (
        max(0, late - early) / count / 1e3 for early, late in zip(before, after, strict=True)
    )
    return {
        "µs per actor": created_s * 1e6 / count,
        "call µs": called_s * 1e6 / count,
        "drop µs per actor": dropped_s * 1e6 / count,
        "worker kB per actor": host,
        "node kB per actor": node_kb,
        "driver kB per actor": driver,
        "node kB left per actor": max(0, left) / count / 1e3,
    }
