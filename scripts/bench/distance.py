"""Distance: tasks, calls and topics between separate hosts on a network with delay."""

import contextlib
import json
from pathlib import Path
from typing import Any

from scripts.bench.bench_node import Bench
from scripts.bench.cluster_workloads import CPUS
from scripts.bench.curve import Curve
from scripts.bench.measuring import WAIT_S
from tests.netns.hosts import Host, Hosts
from tests.netns.network import reason_for_none

TITLE = "Hosts at a distance"
ABOUT = """Five hosts are namespaces of one machine, which needs root. The driver runs on the head.
A Python process delays the packets between the head and the other hosts, and takes CPU time from
them."""
NEAR_MS, FAR_MS = 1, 40
WORKER_HOSTS = 4


def _run(host: Host, script: str, *arguments: str) -> Any:
    path = str(Path(__file__).with_name(script))
    return json.loads(host.run("python", "-I", path, *arguments, timeout_s=WAIT_S).splitlines()[-1])


def _add_host(hosts: Hosts, name: str) -> Host:
    host = hosts.add(name)
    # BBR paces by its past estimates, which a sudden change of the delay makes wrong.
    host.run("sh", "-c", "echo reno > /proc/sys/net/ipv4/tcp_congestion_control")
    return host


def measure(bench: Bench) -> list[Curve]:
    if reason := reason_for_none():
        return [Curve("skipped", "Not measured", rows=[{"skipped": reason}])]
    streams = Curve(
        "streams",
        "Tasks and topics",
        note="The publisher and the subscriber are on the same host, away from the head.",
    )
    calls = Curve(
        "calls",
        "An actor call with an array",
        note="Round trips: the extra time at the greater distance, over the extra delay. That"
        " includes the slow start of TCP Reno.",
    )
    workloads = Curve(
        "workloads",
        f"Workloads at {NEAR_MS} ms",
        note="[Beside Ray](ray.md) describes the workloads, and has their figures without delay.",
    )
    times = {}
    with contextlib.closing(Hosts(bench.folder)) as hosts:
        head, store = _add_host(hosts, "head"), ("--object-store-memory", "1GiB")
        head.start_head("--num-cpus", "0", *store)
        for index in range(WORKER_HOSTS):
            worker = _add_host(hosts, f"worker{index}")
            worker.join(head, "--num-cpus", str(CPUS // WORKER_HOSTS), *store)
        for rtt_ms in (FAR_MS, NEAR_MS):
            head.shape(rtt_ms=rtt_ms)
            times[rtt_ms], figures = _run(head, "distant_calls.py", "1" if bench.quick else "5")
            streams.add({"round trip ms": rtt_ms}, figures)
        steps = ("--steps", "2") if bench.quick else ()
        _version, by_name = _run(head, "cluster_workloads.py", "zray", "--nodes", "0", *steps)
    for name, figures in by_name.items():
        workloads.add({"workload": name}, figures)
    for (nbytes, *near), (_nbytes, *far) in zip(times[NEAR_MS], times[FAR_MS], strict=True):
        for role, near_ms, far_ms in zip(("argument", "result"), near, far, strict=True):
            calls.add(
                {"kB": nbytes // 1000, "as": role},
                {f"ms at {NEAR_MS} ms": near_ms, f"ms at {FAR_MS} ms": far_ms},
                {"round trips": (far_ms - near_ms) / (FAR_MS - NEAR_MS)},
            )
    return [streams, calls, workloads]
