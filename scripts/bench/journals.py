"""Journals: the cost of recoverable actors, and their recovery time."""

import os
import signal
import time
from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve
from zray.testing import Cluster

TITLE = "Recoverable actors"
ABOUT = """The actor adds numbers. With `recovery="replay"` each call is journaled before it runs.
With `recovery="state"` the state is journaled before the reply is sent. With `survives="node"` the
reply also waits until a second node has the record. The baseline is the same actor without
recovery."""
CALLS = 8000
SYNC_S = 0.3
ROUNDS = 9
ONE = {"no journal": {}, "replay": {"recovery": "replay"}, "state": {"recovery": "state"}}
TWO = {
    "no journal, on another node": {},
    'replay, survives="node"': {"recovery": "replay", "survives": "node"},
}


def _counter() -> Any:
    @zray.remote(num_cpus=0)
    class Counter:
        def __init__(self) -> None:
            self.total = 0

        def add(self, number: int) -> int:
            self.total += number
            return self.total

        def pid(self) -> int:
            return os.getpid()

    return Counter


def measure(bench: Bench) -> list[Curve]:
    cost = Curve(
        "journals",
        "The cost of a journal",
        note="Medians of alternating rounds. The rate is that of 8,000 pipelined calls.",
    )
    rounds = 3 if bench.quick else ROUNDS
    with started_node(bench):
        _compare(cost, ONE, rounds, {})
        back = _back(rounds)
    with Cluster() as cluster:
        cluster.add_node(num_cpus=1)
        cluster.add_node(num_cpus=1, resources={"there": 1})
        with zray.init(cluster.address):
            _compare(cost, TWO, rounds, {"resources": {"there": 0.1}})
    return [cost, back]


def _compare(curve: Curve, kinds: dict[str, Any], rounds: int, where: dict[str, Any]) -> None:
    counter = _counter()
    actors = {name: counter.options(**options, **where).remote() for name, options in kinds.items()}
    rates: dict[str, list[float]] = {name: [] for name in kinds}
    syncs: dict[str, list[float]] = {name: [] for name in kinds}
    for _ in range(rounds):
        for name, actor in actors.items():
            took_s = measuring.elapsed_s(
                lambda actor=actor: zray.get([actor.add.remote(1) for _ in range(CALLS)])
            )
            rates[name].append(CALLS / took_s)
            call = measuring.latency(lambda actor=actor: zray.get(actor.add.remote(1)), SYNC_S)
            syncs[name].append(call.p50_us)
    first = next(iter(kinds))
    base_rate, base_us = measuring.median(rates[first]), measuring.median(syncs[first])
    for name in kinds:
        rate, sync_us = measuring.median(rates[name]), measuring.median(syncs[name])
        row = {"actor": name, "calls/s": rate, "ratio": rate / base_rate}
        curve.add({**row, "synchronous µs": sync_us, "extra µs": sync_us - base_us})


def _back(rounds: int) -> Curve:
    curve = Curve(
        "back",
        "From the kill of an actor's worker to its next reply",
        note=(
            "The journal holds 10,000 calls after the last checkpoint. The time includes the"
            " start of a new worker."
        ),
    )
    late_ms = []
    for _ in range(rounds):
        actor = _counter().options(recovery="replay").remote()
        pid = zray.get(actor.pid.remote())
        zray.get([actor.add.remote(1) for _ in range(10_000)])
        killed = time.perf_counter()
        os.kill(pid, signal.SIGKILL)
        assert zray.get(actor.add.remote(1)) == 10_001
        late_ms.append((time.perf_counter() - killed) * 1e3)
        zray.kill(actor)
    late_ms.sort()
    curve.add({"calls": 10_000, "median ms": measuring.median(late_ms), "longest ms": late_ms[-1]})
    return curve
