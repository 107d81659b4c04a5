"""Remote calls: the latency, rate and CPU time of calls to an actor on another node."""

import json
import os
import subprocess
import sys
from typing import Any

import psutil

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Row
from scripts.bench.limits import Echo
from zray.testing import Cluster

TITLE = "Calls of actors on other nodes"
ABOUT = """The caller and the actor talk often, so their calls take a direct link with TLS, whether
or not the cluster has keys. The baseline is a bare DEALER and ROUTER over TCP, without
encryption."""
TURNS = 16
"""zray and the baseline alternate this often, so that noise affects both alike."""
BURST = 10_000
HOPS_TURNS = 3


@zray.remote(num_cpus=0, resources={"far": 1})
class Remote(zray.Actor):
    """An actor that does almost nothing."""

    def add(self) -> int:
        return 1

    def pid(self) -> int:
        return os.getpid()


def _cpu_s(pids: list[int]) -> list[float]:
    """Return the CPU seconds that each process has used so far."""
    times = [psutil.Process(pid).cpu_times() for pid in pids]
    return [each.user + each.system for each in times]


def _row(keys: bool, seconds: float) -> Row:
    with Echo(None) as echo, Cluster(keys=keys) as cluster:
        near = cluster.add_node(num_cpus=1)
        far = cluster.add_node(num_cpus=1, resources={"far": 1})
        zray.init(address=near.directory, log_to_driver=False)
        actor: Any = Remote.remote()
        pids = [os.getpid(), near.pid, far.pid, zray.get(actor.pid.remote())]
        ours: list[float] = []
        raw: list[float] = []
        p99: list[float] = []
        calls, cpu_s = 0, [0.0] * len(pids)
        for _ in range(TURNS):
            raw.append(echo.latency(seconds / TURNS / 4).p50_us)
            before = _cpu_s(pids)
            samples, total_s = measuring.for_seconds(
                lambda: zray.get(actor.add.remote()), seconds / TURNS
            )
            for place, (start, end) in enumerate(zip(before, _cpu_s(pids), strict=True)):
                cpu_s[place] += end - start
            calls += len(samples)
            latency = measuring.summary(samples, total_s)
            ours.append(latency.p50_us)
            p99.append(latency.p99_us)
        driver, near_s, far_s, worker = [each / calls * 1e6 for each in cpu_s]
        return {
            "keys": "CURVE" if keys else "none",
            "p50 µs": measuring.median(ours),
            "p99 µs": measuring.median(p99),
            "raw p50 µs": measuring.median(raw),
            "ratio": measuring.median(ours) / measuring.median(raw),
            "ratio of the best": min(ours) / min(raw),
            "async per s": max(_burst_per_s(actor) for _ in range(3)),
            "CPU µs, driver": driver,
            "its node": near_s,
            "the other node": far_s,
            "worker": worker,
        }


def _burst_per_s(actor: Any) -> float:
    seconds = measuring.elapsed_s(lambda: zray.get([actor.add.remote() for _ in range(BURST)]))
    return BURST / seconds


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "remote-call",
        "Calls to an actor on another node",
        note=(
            "Medians of alternating runs. The ratio of the best compares the fastest run of"
            " each. CPU times are per synchronous call."
        ),
    )
    for keys in (False, True):
        curve.add(_row(keys, bench.seconds(8.0)))
    return [curve, _bare_way()]


def _bare_way() -> Curve:
    """Measure four bare processes that only relay a message."""
    curve = Curve(
        "remote-hops",
        "The same path without zray",
        note=(
            "The caller, both nodes and the actor are bare processes. The nodes read the link"
            " directly or, as zray's do, through libzmq's I/O threads."
        ),
    )
    program = [sys.executable, "-m", "scripts.bench.hops", str(HOPS_TURNS)]
    done = subprocess.run(program, stdout=subprocess.PIPE, check=True)
    for link, p50_us in json.loads(done.stdout).items():
        curve.add({"link read by": link, "p50 µs": p50_us})
    return curve
