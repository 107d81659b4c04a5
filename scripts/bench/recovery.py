"""Recovery: the delay of a result after its worker is killed with SIGKILL."""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zray
from scripts.bench import limits, measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, idle_workers, started_node
from scripts.bench.curve import Curve

TITLE = "Recovery"
ABOUT = """When a worker dies, its sockets close, so the node notices without a timeout. The task is
retried in another worker, and an actor restarts in a new one. The baseline is a bare fork that
creates a ZeroMQ socket and gets one reply."""


def _mortals() -> tuple[Any, Any]:
    """Return a task and an actor that die on the first attempt and return the time of death.

    They are local definitions, so they are pickled by value. Otherwise the retry would first import
    this module in a new worker, which adds 30 ms.
    """

    def die_once(mark: str) -> float:
        path = Path(mark)
        if not path.exists():
            path.write_text(repr(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)
        return float(path.read_text())

    @zray.remote(num_cpus=0, max_restarts=-1, max_task_retries=1)
    class Mortal(zray.Actor):
        def die_once(self, mark: str) -> float:
            return die_once(mark)

    return zray.remote(max_retries=1)(die_once), Mortal.remote()


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "killed",
        "Results of killed workers",
        note=(
            "The time from the kill until the driver has the value, on an idle node. A leased"
            " task goes straight to a worker, because the driver has been submitting"
            " synchronously."
        ),
    )
    times = 3 if bench.quick else 15
    raw_ms = limits.forks_s(bench.folder, 5, nested=True) * 1e3 / 5
    with started_node(bench):
        die_once, mortal = _mortals()
        there = bench.folder / "died"
        there.write_text("0")

        def leased(mark: str) -> Any:
            for _ in range(10):
                zray.get(die_once.remote(str(there)))
            return die_once.remote(mark)

        variants: dict[str, Callable[[str], Any]] = {
            "task, queued": die_once.remote,
            "task, leased": leased,
            "actor call, with a restart": mortal.die_once.remote,
        }
        for name, call in variants.items():
            late_ms = sorted(_late_ms(bench.folder, call) for _ in range(times))
            median = measuring.median(late_ms)
            curve.add(
                {
                    "what": name,
                    "median ms": median,
                    "longest ms": late_ms[-1],
                    "raw fork ms": raw_ms,
                    "ratio": median / raw_ms,
                }
            )
    return [curve]


def _late_ms(folder: Path, call: Callable[[str], Any]) -> float:
    measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "idle workers")
    mark = folder / f"died-{time.monotonic_ns()}"
    died_at = zray.get(call(str(mark)), timeout=measuring.WAIT_S)
    return (time.time() - died_at) * 1e3
