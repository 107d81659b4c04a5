"""A closed-loop load generator: each client sends its next request after the previous reply."""

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

import psutil

from scripts.bench import measuring

CLIENTS = 32
Request = Callable[[int], Awaitable[object]]
"""Sends the request with this sequence number."""


class Load(NamedTuple):
    """The result of one run. CPU time and disk bytes are the whole machine's, for one request."""

    per_s: float
    p99_ms: float
    cpu_us: float
    disk_bytes: float


async def run_clients(
    request: Request, *, seconds: float = math.inf, count: int | None = None
) -> Load:
    """Run the clients until `seconds` have passed or they have sent `count` requests."""
    numbers = itertools.islice(itertools.count(), count)
    latencies: list[float] = []
    cpu_s, disk_bytes, started_at = _cpu_s(), _disk_bytes(), time.perf_counter()

    async def client() -> None:
        for number in numbers:
            sent_at = time.perf_counter()
            await request(number)
            now = time.perf_counter()
            latencies.append(now - sent_at)
            if now - started_at >= seconds:
                return

    await asyncio.gather(*(client() for _ in range(CLIENTS)))
    return Load(
        per_s=len(latencies) / (time.perf_counter() - started_at),
        cpu_us=(_cpu_s() - cpu_s) / len(latencies) * 1e6,
        disk_bytes=(_disk_bytes() - disk_bytes) / len(latencies),
        p99_ms=measuring.percentile(latencies, 0.99) * 1e3,
    )


def median_load(runs: Iterable[Load]) -> Load:
    """Return the median of each field."""
    return Load(*map(measuring.median, zip(*runs, strict=True)))


def _cpu_s() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


def _disk_bytes() -> int:
    counters = psutil.disk_io_counters()
    return 0 if counters is None else int(counters.write_bytes)
