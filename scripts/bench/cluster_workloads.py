"""Runs typical workloads on 32 logical CPUs of zray or Ray, and prints their costs as JSON.

All work sleeps, so a small machine can stand in for a cluster. The driver's node has no CPUs. The
script imports nothing from this repository, because other interpreters run it too.
"""

import argparse
import contextlib
import importlib
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

CPUS = 32
STEP_S = 0.02
ATARI_FRAME_BYTES = 210 * 160 * 3


def compute(seconds: float, result_bytes: int = 0, _input: object = None) -> Any:
    time.sleep(seconds)
    return np.ones(result_bytes, np.uint8) if result_bytes else 0


class Policy:
    def act(self, frame: Any) -> int:
        return len(frame)


class Environment:
    def step(self, frame_bytes: int) -> Any:
        return compute(STEP_S, frame_bytes)

    def run_episode(self, runtime: str, policy: Any, steps: int, frame_bytes: int) -> None:
        get = importlib.import_module(runtime).get
        for _ in range(steps):
            assert get(policy.act.remote(self.step(frame_bytes))) == frame_bytes


class Workloads:
    """Each workload gives every CPU `steps` operations, and returns the duration of one."""

    def __init__(self, ray: Any) -> None:
        self._ray, name = ray, ray.__name__
        self._task = task = ray.remote(compute)

        def fan_out(count: int) -> None:
            importlib.import_module(name).get([task.remote(STEP_S) for _ in range(count)])

        self._fan_out = ray.remote(fan_out)
        self._environments: list[Any] = []
        self._policy = ray.remote(num_cpus=0, resources={"head": 1})(Policy).remote()
        ray.get([task.remote(0.5, 1) for _ in range(3 * CPUS)])  # This starts the workers.

    def tasks(self, steps: int) -> float:
        self._ray.get([self._task.remote(STEP_S) for _ in range(steps * CPUS)])
        return STEP_S

    def rounds(self, steps: int) -> float:
        for _ in range(steps):
            self.tasks(1)
        return STEP_S

    def rollouts(self, steps: int) -> float:
        for _ in range(steps // 2):
            weights = self._ray.put(np.ones(1 << 20, np.uint8))
            self._ray.get([self._task.remote(0.05, 100_000, weights) for _ in range(2 * CPUS)])
        return 0.05

    def window(self, steps: int) -> float:
        running: list[Any] = []
        for _ in range(steps * CPUS):
            if len(running) == 2 * CPUS:
                finished, running = self._ray.wait(running)
                self._ray.get(finished)
            running.append(self._task.remote(STEP_S))
        self._ray.get(running)
        return STEP_S

    def chains(self, steps: int) -> float:
        tails = [None] * CPUS
        for _ in range(steps):
            tails = [self._task.remote(0.03, 200_000, tail) for tail in tails]
        self._ray.get(tails)
        return 0.03

    def nested(self, steps: int) -> float:
        self._ray.get([self._fan_out.remote(steps * CPUS // 8) for _ in range(8)])
        return STEP_S

    def lockstep(self, steps: int, frame_bytes: int = 0) -> float:
        for _ in range(steps):
            self._ray.get([each.step.remote(frame_bytes) for each in self._actors()])
        return STEP_S

    def serving(self, steps: int, frame_bytes: int = 64) -> float:
        episode = self._ray.__name__, self._policy, steps, frame_bytes
        self._ray.get([each.run_episode.remote(*episode) for each in self._actors()])
        return STEP_S

    def _actors(self) -> list[Any]:
        """Return the environments. They take all CPUs, so no task can run afterwards."""
        if not self._environments:
            actor_class = self._ray.remote(num_cpus=1)(Environment)
            self._environments = [actor_class.remote() for _ in range(CPUS)]
        return self._environments

    def by_name(self, frames: list[int]) -> dict[str, Callable[[int], float]]:
        of_tasks = self.tasks, self.rounds, self.rollouts, self.window, self.chains, self.nested
        named: dict[str, Callable[[int], float]] = {each.__name__: each for each in of_tasks}
        for each in (self.lockstep, self.serving):
            named[each.__name__] = each
            for nbytes in frames:
                named[f"{each.__name__}, {nbytes // 1000} kB"] = partial(each, frame_bytes=nbytes)
        return named


def _this_process() -> Any:
    import psutil  # Ray bundles it, and provides it only after `import ray`.

    return psutil.Process()


class CpuTimes(NamedTuple):
    """CPU seconds by pid."""

    processes: dict[int, float]
    main_threads: dict[int, float]

    @staticmethod
    def read() -> CpuTimes:
        """Return the times of this process and its descendants."""
        times, driver = CpuTimes({}, {}), _this_process()
        for pid in (each.pid for each in (*driver.children(recursive=True), driver)):
            with contextlib.suppress(OSError):  # The process has exited.
                # This is the id of clock_getcpuclockid(3). /proc/PID/stat counts only whole ticks.
                times.processes[pid] = time.clock_gettime(~pid << 3 | 2)
                running_ns = Path(f"/proc/{pid}/schedstat").read_text().split()[0]
                times.main_threads[pid] = int(running_ns) / 1e9
        return times

    def since(self, earlier: CpuTimes) -> CpuTimes:
        return CpuTimes._make(
            {pid: seconds - before.get(pid, 0.0) for pid, seconds in after.items()}
            for after, before in zip(self, earlier, strict=True)
        )


def _measure(
    name: str, workload: Callable[[int], float], steps: int, nodes: list[int]
) -> dict[str, float]:
    # zray links two processes after 64 messages, which would fall into one short measurement.
    workload(4 * steps if name in ("lockstep", "serving") else min(steps, 4))
    before, started = CpuTimes.read(), time.perf_counter()
    efficiency = steps * workload(steps) / (time.perf_counter() - started)
    used, scale = CpuTimes.read().since(before), 1e6 / (steps * CPUS)
    if not nodes:
        return {"efficiency": efficiency}
    return {
        "efficiency": efficiency,
        "node µs": max(used.main_threads[pid] for pid in nodes) * scale,
        "all µs": sum(used.processes.values()) * scale,
    }


def _start_cluster(runtime: str, nodes: int, stack: contextlib.ExitStack) -> str:
    cluster = importlib.import_module(f"{runtime}.cluster_utils").Cluster()
    stack.callback(cluster.shutdown)
    add_node = partial(cluster.add_node, object_store_memory=1 << 30)
    options = {"include_dashboard": False} if runtime == "ray" else {}
    add_node(num_cpus=0 if nodes > 1 else CPUS, resources={"head": 1}, **options)
    for index in range(nodes - 1):
        add_node(num_cpus=len(range(index, CPUS, nodes - 1)))
    return str(cluster.address)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("runtime", choices=("zray", "ray"))
    parser.add_argument("--only", nargs="+", default=[""], help="the workloads to run")
    parser.add_argument("--nodes", type=int, default=5, help="0 joins a running cluster")
    parser.add_argument("--frames", type=int, nargs="+", default=[ATARI_FRAME_BYTES])
    parser.add_argument("--steps", type=int, default=20, help="an even number of operations")
    options = parser.parse_args()
    if options.steps < 2 or options.steps % 2:
        parser.error("--steps must be even and positive")
    ray = importlib.import_module(options.runtime)
    with contextlib.ExitStack() as stack:
        address = _start_cluster(options.runtime, options.nodes, stack) if options.nodes else "auto"
        children = _this_process().children()
        nodes = [one.pid for one in children if options.runtime == "zray" or one.name() == "raylet"]
        stack.callback(ray.shutdown)
        ray.init(address=address)
        figures = {
            name: _measure(name, workload, options.steps, nodes)
            for name, workload in Workloads(ray).by_name(options.frames).items()
            if name.startswith(tuple(options.only))
        }
    print(json.dumps([ray.__version__, figures]))


if __name__ == "__main__":
    main()
