"""Moves large arrays between four nodes of zray or of Ray. See bulk.py.

The arguments are the runtime, the scale of the sizes, and the nodes' further options as JSON.
"""

import importlib
import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil

MIB = 1 << 20
ROUNDS, WARM_UP_ROUNDS = 5, 2
"""The first rounds touch the stores' pages."""


class Holder:
    """An actor that creates arrays, or reads those of another node."""

    def __init__(self, runtime: str) -> None:
        self._runtime = importlib.import_module(runtime)

    def make(self, nbytes: int, count: int) -> list[Any]:
        array = np.full(nbytes, 7, np.uint8)
        return [self._runtime.put(array) for _ in range(count)]

    def read(self, refs: list[Any]) -> int:
        return sum(len(each) for each in self._runtime.get(refs) if each[0] == each[-1] == 7)


def _thread_times() -> dict[Path, float]:
    """Return the CPU seconds of each thread of this program and its descendants."""
    times = {}
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        try:
            for path in Path(f"/proc/{process.pid}/task").glob("*/schedstat"):
                times[path] = int(path.read_text().split()[0]) / 1e9
        except OSError:
            continue  # The process has exited.
    return times


def _measure(
    ray: Any, sources: list[Any], readers: list[Any], nbytes: int, count: int
) -> dict[str, float]:
    rows = []
    for _ in range(ROUNDS):
        refs = [ref for each in sources for ref in ray.get(each.make.remote(nbytes, count))]
        before, started = _thread_times(), time.perf_counter()
        total = sum(ray.get([each.read.remote(refs) for each in readers]))
        seconds, after = time.perf_counter() - started, _thread_times()
        if total != nbytes * len(refs) * len(readers):
            raise RuntimeError("an array has arrived with other contents")
        used, gigabytes = [after[key] - before.get(key, 0) for key in after], total / 1e9
        rows.append([gigabytes / seconds, sum(used) / gigabytes, gigabytes / max(used)])
        del refs
        time.sleep(0.3)  # The stores free the arrays.
    medians = np.median(rows[WARM_UP_ROUNDS:], axis=0).tolist()
    return dict(zip(("GB/s", "CPU s/GB", "ceiling"), medians, strict=True))


def main(runtime: str, scale: float, options: dict[str, Any]) -> None:
    ray = importlib.import_module(runtime)
    cluster = importlib.import_module(f"{runtime}.cluster_utils").Cluster()
    try:
        for number in range(4):
            cluster.add_node(
                num_cpus=1,
                resources={f"n{number}": 1},
                object_store_memory=1500 * MIB,
                **options,
                **({} if number else {"include_dashboard": False}),
            )
        ray.init(address=cluster.address)
        holder = ray.remote(num_cpus=0)(Holder)
        one, *others = (holder.options(resources={f"n{n}": 1}).remote(runtime) for n in range(4))
        workloads = {
            "one object of 512 MiB": ([one], others[:1], int(512 * MIB * scale), 1),
            "objects of 8 MiB": ([one], others[:1], 8 * MIB, int(48 * scale)),
            "objects of 1 MiB": ([one], others[:1], MIB, int(300 * scale)),
            "gather from three nodes": (others, [one], int(128 * MIB * scale), 1),
            "broadcast to three nodes": ([one], others, int(256 * MIB * scale), 1),
        }
        figures = {name: _measure(ray, *workload) for name, workload in workloads.items()}
    finally:
        ray.shutdown()
        cluster.shutdown()
    print(json.dumps(figures))


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), json.loads(sys.argv[3]))
