"""Calls: latency and throughput, with one caller and with many."""

import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve, Row
from scripts.bench.driver import BURST, NAMESPACE, SHARED_ACTOR, Counter, Drivers, echo
from scripts.bench.limits import Echo, Pipeline
from scripts.bench.measuring import Latency

TITLE = "Calls"
ABOUT = """An actor call is one message each way on a direct channel, so its baseline is a bare
ZeroMQ round trip over ipc. A synchronous task takes the same path to a leased worker. With many
drivers on two cores, the total rate should not fall."""


@zray.remote(num_cpus=0)
def call_for(actor: Any, gate: str, seconds: float) -> tuple[list[float], float]:
    """Call the actor in a loop for ``seconds``, starting when the gate file exists."""
    zray.get(actor.add.remote())
    measuring.wait_until(Path(gate).exists, "the signal to begin")
    return measuring.for_seconds(lambda: zray.get(actor.add.remote()), seconds)


def measure(bench: Bench) -> list[Curve]:
    with started_node(bench):
        single = _single(bench)
        drivers = _drivers(bench)
        return [single, drivers, _callers(bench)]


def _single(bench: Bench) -> Curve:
    seconds = bench.seconds(1.2)
    counter: Any = Counter.remote()
    curve = Curve(
        "one-driver",
        "One driver",
        note=(
            "The ratio is to the row's baseline. For a latency, lower is better; for a rate,"
            " higher is better."
        ),
    )
    with Echo(bench.folder) as echoing, Pipeline(bench.folder, "tasks") as pipeline:
        raw = echoing.latency(seconds)
        raw_rate = echoing.per_s(seconds)
        pipeline.run_s(5000, limits.BATCH)
        count = 5000 if bench.quick else 40_000
        raw_tasks = count / pipeline.run_s(count, limits.BATCH)

    def one_at_a_time(name: str, operation: Callable[[], Any]) -> None:
        latency = measuring.latency(operation, seconds)
        curve.add(_latency_row(name, latency, raw))

    def in_bursts(name: str, operation: Callable[[], Any], limit_name: str, limit: float) -> None:
        each_s = measuring.median_s(operation, budget_s=seconds)
        rate = BURST * 5 / each_s
        curve.add(
            {
                "what": name,
                "p50 µs": None,
                "p99 µs": None,
                "per s": rate,
                "baseline": f"{limit_name}, {limit:,.0f}/s",
                "ratio": rate / limit,
            }
        )

    one_at_a_time("actor call, synchronous", lambda: zray.get(counter.add.remote()))
    one_at_a_time("task, synchronous", lambda: zray.get(echo.remote(1)))
    count = BURST * 5
    in_bursts(
        "actor calls, asynchronous",
        lambda: zray.get([counter.add.remote() for _ in range(count)]),
        "pipelined round trips",
        raw_rate,
    )
    in_bursts(
        "tasks, asynchronous",
        lambda: zray.get([echo.remote(item) for item in range(count)]),
        "bare pipeline of batches",
        raw_tasks,
    )
    zray.kill(counter)
    return curve


def _latency_row(name: str, latency: Latency, raw: Latency) -> Row:
    return {
        "what": name,
        "p50 µs": latency.p50_us,
        "p99 µs": latency.p99_us,
        "per s": latency.per_s,
        "baseline": f"round trip, {raw.p50_us:.0f} µs",
        "ratio": latency.p50_us / raw.p50_us,
    }


def _drivers(bench: Bench) -> Curve:
    seconds = bench.seconds(0.8)
    curve = Curve(
        "drivers",
        "Several drivers at once",
        size="drivers",
        group="work",
        per_unit=("µs per call",),
        plotted=("µs per call", "raw µs per call"),
        unit="µs per call, all drivers together",
        note=(
            "Each driver is a process on the same node. The baseline is the same number of"
            " process pairs that exchange 100 B synchronously. Asynchronous calls beat it"
            " because a batch is one message."
        ),
        reasons={
            "task_sync, µs per call": (
                "drivers beyond the number of CPUs share the workers, and each handover"
                " returns one lease and requests another"
            )
        },
    )
    _fill(
        curve,
        bench.sizes(1, 2, 4, 8, 16, quick=2),
        {
            kind: partial(_processes, bench, kind, seconds)
            for kind in ("actor_sync", "task_sync", "actor_calls", "tasks")
        },
        lambda count: limits.clients_per_s(bench.folder, count, seconds, shared=False),
    )
    for row in curve.rows:
        if row["work"] in ("actor_calls", "tasks"):  # A sample is a whole burst, not one call.
            row["p50 µs"] = row["p99 µs"] = None
    return curve


def _callers(bench: Bench) -> Curve:
    seconds = bench.seconds(0.8)
    curve = Curve(
        "callers",
        "Many callers of one actor",
        size="callers",
        group="callers are",
        per_unit=("µs per call",),
        plotted=("µs per call", "raw µs per call"),
        unit="µs per call, all callers together",
        note=(
            "Every caller waits for a reply before it calls again. The actor has one thread,"
            " so latency grows with the number of callers, but the cost of a call should not."
            " The baseline is one echo process with the same number of clients."
        ),
        reasons={
            "tasks, µs per call": "64 callers are 64 workers, so every call causes a context switch"
        },
    )
    shared: Any = Counter.options(name=SHARED_ACTOR, namespace=NAMESPACE).remote()
    zray.get(shared.add.remote())
    _fill(
        curve,
        bench.sizes(1, 4, 16, 64, quick=4),
        {
            "threads": partial(_threads, shared, seconds),
            "tasks": partial(_tasks, shared, seconds, bench.folder),
            "processes": partial(_processes, bench, "shared_actor", seconds),
        },
        lambda count: limits.clients_per_s(bench.folder, count, seconds, shared=True),
    )
    zray.kill(shared)
    return curve


def _fill(
    curve: Curve,
    counts: list[int],
    kinds: dict[str, Callable[[int], tuple[Latency, float]]],
    raw_per_s: Callable[[int], float],
) -> None:
    """Measure each kind of caller at each concurrency, next to the baseline.

    Args:
        curve: receives the rows; its group and size name the first two columns.
        counts: the numbers of concurrent callers.
        kinds: for each kind, a function of the count that returns the latency and the fairness (the
            slowest caller's calls divided by the fastest one's).
        raw_per_s: returns the baseline's round trips per second for a count.
    """
    raw: dict[int, float] = {}
    for kind, work in kinds.items():
        for count in counts:
            if count not in raw:
                raw[count] = raw_per_s(count)
            latency, fairness = work(count)
            curve.add(
                {
                    curve.group: kind,
                    curve.size: count,
                    "calls per s": latency.per_s,
                    "µs per call": 1e6 / latency.per_s,
                    "raw µs per call": 1e6 / raw[count],
                    "ratio": latency.per_s / raw[count],
                    "p50 µs": latency.p50_us,
                    "p99 µs": latency.p99_us,
                    "slowest / fastest": fairness,
                }
            )


def _joined(reports: list[tuple[list[float], float]]) -> tuple[Latency, float]:
    """Return the latency over all callers, and the fairness between them."""
    counts = [len(samples) for samples, _ in reports]
    samples = [sample for each, _ in reports for sample in each]
    rate = sum(len(each) / total_s for each, total_s in reports)
    latency = measuring.summary(samples, 1.0)
    return latency._replace(per_s=rate), min(counts) / max(counts)


def _threads(actor: Any, seconds: float, count: int) -> tuple[Latency, float]:
    reports: list[tuple[list[float], float]] = []
    barrier = threading.Barrier(count)

    def call() -> None:
        barrier.wait()
        reports.append(measuring.for_seconds(lambda: zray.get(actor.add.remote()), seconds))

    threads = [threading.Thread(target=call) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if len(reports) < count:
        raise RuntimeError(f"{count - len(reports)} of {count} calling threads failed")
    return _joined(reports)


def _tasks(actor: Any, seconds: float, folder: Path, count: int) -> tuple[Latency, float]:
    gate = folder / f"gate-{time.monotonic_ns()}"
    before = zray.get(actor.add.remote())
    refs = [call_for.remote(actor, str(gate), seconds) for _ in range(count)]
    # A caller's first call shows that its worker has started. Our own polls increment the counter
    # too.
    polls = 0

    def all_are_there() -> bool:
        nonlocal polls
        polls += 1
        return bool(zray.get(actor.add.remote()) - before - polls >= count)

    measuring.wait_until(all_are_there, f"{count} calling tasks")
    gate.touch()
    return _joined(zray.get(refs))


def _processes(bench: Bench, kind: str, seconds: float, count: int) -> tuple[Latency, float]:
    with Drivers(bench.address, kind, count, seconds) as drivers:
        return drivers.work()
