"""Timing loops, percentiles and memory measurements. This module must not import zray."""

import gc
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

WAIT_S = 120.0
"""The timeout of every wait in a benchmark."""


class Latency(NamedTuple):
    """The latency percentiles and the rate of an operation."""

    p50_us: float
    p99_us: float
    per_s: float


def percentile(samples: Iterable[float], share: float) -> float:
    """Return the sample that ``share`` of the samples are below."""
    ordered = sorted(samples)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]


def median(samples: Iterable[float]) -> float:
    """Return the middle sample."""
    return percentile(samples, 0.5)


def elapsed_s(operation: Callable[[], Any]) -> float:
    """Return the seconds that one call takes."""
    started = time.perf_counter()
    operation()
    return time.perf_counter() - started


def for_seconds(operation: Callable[[], Any], seconds: float) -> tuple[list[float], float]:
    """Repeat a call for ``seconds``. Return the duration of each call, and the total."""
    samples: list[float] = []
    clock, append = time.perf_counter, samples.append
    started = now = clock()
    end = started + seconds
    while now < end:
        operation()
        before, now = now, clock()
        append(now - before)
    return samples, now - started


def latency(operation: Callable[[], Any], seconds: float) -> Latency:
    """Measure sequential calls for ``seconds``, after a warm-up of a tenth of that."""
    for_seconds(operation, seconds / 10)
    samples, total_s = for_seconds(operation, seconds)
    return summary(samples, total_s)


def summary(samples: list[float], total_s: float) -> Latency:
    """Return the percentiles of samples in seconds, and their rate over ``total_s``."""
    return Latency(median(samples) * 1e6, percentile(samples, 0.99) * 1e6, len(samples) / total_s)


def median_s(operation: Callable[[], Any], *, budget_s: float, at_least: int = 3) -> float:
    """Return the median seconds of a call, from as many calls as the budget allows.

    Args:
        operation: the function to time. The first call is a warm-up.
        budget_s: the time for all calls, unless ``at_least`` calls take longer.
        at_least: the minimum number of samples.
    """
    operation()
    samples: list[float] = []
    end = time.perf_counter() + budget_s
    while len(samples) < at_least or (time.perf_counter() < end and len(samples) < 10_000):
        samples.append(elapsed_s(operation))
    return median(samples)


def wait_until(condition: Callable[[], bool], what: str) -> None:
    """Poll until the condition holds. Raise a TimeoutError that names ``what`` after WAIT_S.

    The polling backs off, because each poll may be expensive for a loaded node.
    """
    started = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - started
        if waited_s > WAIT_S:
            raise TimeoutError(f"{what}: not within {WAIT_S:.0f} s")
        time.sleep(max(0.005, waited_s / 50))


def anonymous_bytes(pid: int | str = "self") -> int:
    """Return a process's private memory, without mapped files and shared memory."""
    gc.collect()
    return _kibibytes(Path(f"/proc/{pid}/status"), "RssAnon:") * 1024


def proportional_bytes(pid: int) -> int:
    """Return a process's PSS: its private pages plus its share of the shared ones."""
    return _kibibytes(Path(f"/proc/{pid}/smaps_rollup"), "Pss:") * 1024


def _kibibytes(path: Path, label: str) -> int:
    for line in path.read_text().splitlines():
        if line.startswith(label):
            return int(line.split()[1])
    raise LookupError(f"{path} has no {label}")
