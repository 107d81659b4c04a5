"""Lineage log: its append rate, and its overhead per task."""

import os
import time
import zlib
from pathlib import Path

import psutil

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, idle_workers
from scripts.bench.curve import Curve
from scripts.bench.driver import echo
from zray.brokers.storage.lineage_log import LineageLog

TITLE = "The lineage log"
ABOUT = """A node logs the tasks submitted to it, so that lost results can be reconstructed. It
buffers the batches and writes them a few times a second, with a checksum. The baseline appends the
same bytes and checksum to a plain file."""
SPEC_BYTES = (100, 200, 1000)
APPEND_LEN = 100
"""About the number of task specs in one message."""
FLUSH_LEN = 20_000
"""The specs between two flushes: about what a node queues in 0.1 s."""
BURST = 5000


def measure(bench: Bench) -> list[Curve]:
    return [_appended(bench), _of_a_task(bench)]


# -- the log alone -------------------------------------------------------------------------------


def _appended(bench: Bench) -> Curve:
    curve = Curve(
        "append",
        "Task specs appended and written",
        note=(
            "Each record holds one spec; a node writes one record per batch, which is cheaper."
            " The ratio is to a plain file."
        ),
    )
    for nbytes in SPEC_BYTES:
        ours = _rate(bench, nbytes)
        raw = _raw_rate(bench.folder / "raw", nbytes, bench.seconds(2.0))
        curve.add({"spec B": nbytes, "per s": ours, "raw per s": raw, "ratio": ours / raw})
    return curve


def _specs(nbytes: int) -> list[bytes]:
    return [os.urandom(nbytes) for _ in range(APPEND_LEN)]


def _rate(bench: Bench, nbytes: int) -> float:
    """Return the specs per second, for a log that is at its size limit most of the time."""
    specs, count = _specs(nbytes), 0
    with LineageLog(bench.folder / f"ledger-{nbytes}", max_bytes=64 << 20) as ledger:
        started = time.perf_counter()
        while time.perf_counter() - started < bench.seconds(3.0):
            for _ in range(FLUSH_LEN // APPEND_LEN):
                ledger.append(specs)
            ledger.flush()
            count += FLUSH_LEN
        return count / (time.perf_counter() - started)


def _raw_rate(path: Path, nbytes: int, seconds: float) -> float:
    specs, count = _specs(nbytes), 0
    # Rewinding the file is the cheapest possible size limit.
    with open(path, "wb", buffering=0) as file:
        started = time.perf_counter()
        while time.perf_counter() - started < seconds:
            for _ in range(FLUSH_LEN // APPEND_LEN):
                blob = b"".join(specs)
                file.write(zlib.crc32(blob).to_bytes(4, "big") + blob)
            count += FLUSH_LEN
            if file.tell() > 64 << 20:
                file.seek(0)
        return count / (time.perf_counter() - started)


# -- in a node -------------------------------------------------------------------------------------


def _of_a_task(bench: Bench) -> Curve:
    curve = Curve(
        "task",
        "A task on one node, with and without the lineage log",
        note=(
            "Medians of alternating runs, each on a new node. CPU time is the user and system"
            " time of driver, node and workers. The ratio is that of the CPU times."
        ),
    )
    costs: dict[str, list[tuple[float, float]]] = {"without": [], "with": []}
    for turn in range(3 if bench.quick else 10):
        # Alternate the order, so that the machine's drift affects both alike.
        for name in list(costs)[:: -1 if turn % 2 else 1]:
            costs[name].append(_cost(bench, "1GiB" if name == "with" else "0"))
    without_us = measuring.median(cpu for _wall, cpu in costs["without"])
    for name, samples in costs.items():
        cpu_us = measuring.median(cpu for _wall, cpu in samples)
        curve.add(
            {
                "lineage log": name,
                "µs per task": measuring.median(wall for wall, _cpu in samples),
                "CPU µs per task": cpu_us,
                "ratio": cpu_us / without_us,
            }
        )
    return curve


def _cost(bench: Bench, lineage_bytes: str) -> tuple[float, float]:
    """Return the wall time and the CPU time of a task, in microseconds."""
    os.environ["ZRAY_LINEAGE_BYTES"] = lineage_bytes
    with zray.init("local", num_cpus=NUM_CPUS, log_to_driver=False):
        measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        for _ in range(4):  # Warm up.
            _burst()
        processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
        bursts, before = 10 if bench.quick else 40, _cpu_s(processes)
        started = time.perf_counter()
        for _ in range(bursts):
            _burst()
        taken_s = time.perf_counter() - started
        cpu_s = _cpu_s(processes) - before
        return taken_s / bursts / BURST * 1e6, cpu_s / bursts / BURST * 1e6


def _burst() -> None:
    zray.get([echo.remote(item) for item in range(BURST)])


def _cpu_s(processes: list[psutil.Process]) -> float:
    times = [each.cpu_times() for each in processes]
    return sum(each.user + each.system for each in times)
