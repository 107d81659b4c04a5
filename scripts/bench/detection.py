"""Failure detection: the time until a caller learns that a node is lost."""

import os
import signal
import time
from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray import errors
from zray.testing import Cluster, TestNode

TITLE = "Loss of a node"
ABOUT = """If a node is killed, its connections close and its peers notice at once. A stopped node
is only silent, so the GCS declares it dead when its lease expires, here two seconds after its last
heartbeat."""
WAYS = {"killed (SIGKILL)": signal.SIGKILL, "stopped (SIGSTOP)": signal.SIGSTOP}


@zray.remote(num_cpus=0)
class Sleeper(zray.Actor):
    """An actor with a call that does not return."""

    def pid(self) -> int:
        return os.getpid()

    def hold(self) -> None:
        time.sleep(measuring.WAIT_S)


def measure(bench: Bench) -> list[Curve]:
    curve = Curve(
        "lost",
        "A node that is lost during a call",
        note=(
            "The time from the signal to the call's error, and until zray.nodes() lists the"
            " node as dead."
        ),
    )
    with Cluster() as cluster:
        cluster.add_node(num_cpus=1)
        zray.init(address=cluster.address, log_to_driver=False)
        for name, signum in WAYS.items():
            times = 2 if bench.quick else 10 if signum == signal.SIGKILL else 4
            delays = [_lost_s(cluster, signum, f"{signum}-{turn}") for turn in range(times)]
            error_ms = [each[0] * 1e3 for each in delays]
            curve.add(
                {
                    "what": name,
                    "median ms": measuring.median(error_ms),
                    "longest ms": max(error_ms),
                    "listed as dead, longest ms": max(each[1] for each in delays) * 1e3,
                }
            )
    return [curve]


def _lost_s(cluster: Cluster, signum: int, name: str) -> tuple[float, float]:
    """Return the seconds until the call fails, and until the node is listed as dead."""
    node = cluster.add_node(num_cpus=1, resources={name: 1})
    actor: Any = Sleeper.options(resources={name: 1}).remote()
    zray.get(actor.pid.remote())
    call = actor.hold.remote()
    measuring.wait_until(lambda: _is_listed(node), "the node in the list")
    time.sleep(0.3)  # Let heartbeats and load reports reach their steady state.
    os.kill(node.pid, signum)
    started = time.perf_counter()
    try:
        zray.get(call, timeout=measuring.WAIT_S)
    except errors.ActorDiedError, errors.NodeDiedError:
        error_s = time.perf_counter() - started
    else:
        raise RuntimeError("the call returned although its node is lost")
    measuring.wait_until(lambda: not _is_listed(node), "a list without the node")
    listed_s = time.perf_counter() - started
    if signum == signal.SIGSTOP:
        cluster.remove_node(node, graceful=False)
    return error_s, listed_s


def _is_listed(node: TestNode) -> bool:
    return any(row["NodeID"] == node.node_id and row["Alive"] for row in zray.nodes())
