"""Map: the time and memory per item of f.map(), for up to 4 million items."""

from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve, Row
from scripts.bench.driver import echo
from scripts.bench.limits import Pipeline
from scripts.bench.queued import MAP_CHUNK

MEASURABLE = 100_000
"""With fewer items, the memory fits into pages that the process already has."""

TITLE = "Map"
ABOUT = """`f.map(items)` submits one task for each item. Up to 2,048 items share one message and
one queue entry, and references are created on demand. The baseline is a bare pipeline that pickles
lists of 2,048 numbers and maps the function over them in two processes."""


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "items",
        "Items of one map",
        size="items",
        per_unit=("µs per item", "driver B per item"),
        plotted=("µs per item", "raw µs per item", "µs per ref looked at"),
        unit="µs per item, from 1 000 items",
        note=(
            "Driver B: the driver's private memory per item while the sequence is alive and"
            " its values are dropped. Ref: the cost of then creating up to 100,000 references."
        ),
    )
    with started_node(bench), Pipeline(bench.folder, "map") as pipeline:
        for count in bench.sizes(1, 100, 10_000, 100_000, 1_000_000, 4_000_000, quick=100_000):
            curve.add({"items": count}, _map(count, pipeline))
    return [curve]


def _map(count: int, pipeline: Pipeline) -> Row:
    budget_s = 0.2 if count < 1_000_000 else 0.0
    at_least = 3 if count < 1_000_000 else 1

    def run() -> None:
        values = zray.get(echo.map(range(count)))
        assert len(values) == count
        assert values[-1] == count - 1

    each_s = measuring.median_s(run, budget_s=budget_s, at_least=at_least)
    raw_s = measuring.median_s(
        lambda: pipeline.run_s(count, MAP_CHUNK), budget_s=budget_s, at_least=at_least
    )
    before = measuring.anonymous_bytes()
    refs: Any = echo.map(range(count))
    zray.get(refs)
    driver_bytes = max(0, measuring.anonymous_bytes() - before)
    looked_at = min(count, 100_000)
    refs_s = measuring.elapsed_s(lambda: [refs[item] for item in range(looked_at)])
    return {
        "µs per item": each_s * 1e6 / count,
        "items per s": count / each_s,
        "raw µs per item": raw_s * 1e6 / count,
        "ratio": each_s / raw_s,
        "driver B per item": driver_bytes / count if count >= MEASURABLE else None,
        "µs per ref looked at": refs_s * 1e6 / looked_at,
    }
