"""Failover: how long a write waits after the GCS leader is lost.

The leader's processes are killed or stopped, and a client on another node writes a key at once. The
lost node then rejoins, and the next leader is lost in the same way.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from tests.chaos.machines import Machine, Machines
from zray.util import kv

TITLE = "Loss of the leader"
ABOUT = """If the leader's processes are killed, their connections close and the other voters start
an election at once. If the leader is stopped or partitioned, they start it after an election
timeout of 0.4 to 0.8 s."""
TIME_LIMIT_S = 600.0
CALM_S = 0.3
"""The client writes for this long first, so that its connections are open."""
PAUSE_S = 0.01
"""The pause between writes leaves CPU time to the node that rejoins."""

Act = Callable[[Machine], None]


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "leader",
        "A write while the leader is lost",
        note=(
            'The time from the signal to the reply on another node. "Later" is the longest of'
            " the following writes, until the lost node is a connected voter again."
        ),
    )
    faults: dict[str, tuple[Act, Act, int]] = {
        "is killed": (Machine.power_off, Machine.start, 3 if bench.quick else 30),
        "is stopped": (Machine.stand_still, Machine.go_on, 2 if bench.quick else 20),
    }
    machines = Machines(bench.folder)
    try:
        for what, (lose, bring_back, times) in faults.items():
            waits = [wait_s(machines, lose, bring_back) for _ in range(times)]
            first_ms = [first_s * 1e3 for first_s, _later_s in waits]
            curve.add(
                {
                    "what": what,
                    "p50 ms": measuring.median(first_ms),
                    "longest ms": max(first_ms),
                    "later, longest ms": max(later_s for _first_s, later_s in waits) * 1e3,
                }
            )
    finally:
        machines.close()
    return [curve]


def wait_s(machines: Machines, lose: Act, bring_back: Act) -> tuple[float, float]:
    """Lose the leader, and return the duration of the first write and of the longest later one."""
    leader = machines.leader()
    if leader is None:
        raise RuntimeError("there is no leader")
    other = next(one for one in machines.all if one is not leader)

    def comes_back() -> None:
        bring_back(leader)
        machines.await_whole()

    with zray.init(other.directory, log_to_driver=False), ThreadPoolExecutor(1) as beside:
        measuring.for_seconds(_write, CALM_S)
        lose(leader)
        first_s, later_s = measuring.elapsed_s(_write), 0.0
        coming = beside.submit(comes_back)
        while not coming.done():
            time.sleep(PAUSE_S)
            later_s = max(later_s, measuring.elapsed_s(_write))
        coming.result()
    return first_s, later_s


def _write() -> None:
    kv.put("failover", b"%d" % time.monotonic_ns())
