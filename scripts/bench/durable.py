"""Durable: the cost of syncing an actor's journal, and of a million keyed actors."""

import asyncio
import os
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Durable actors"
ABOUT = """With `durable=`, a reply waits until the journal is synced. The baseline is a call
without a journal, plus a bare append and `fdatasync` on the same disk."""
TIME_LIMIT_S = 900.0
CALLS, WINDOW = 8000, 20_000
DBOS_VARIABLE = "DBOS_PYTHON"
"""Names a Python that has the package dbos. Without it, that row is left out."""
_DBOS_PROGRAM = """
import statistics, sys, time
from dbos import DBOS

DBOS(config={"name": "bench", "system_database_url": f"sqlite:///{sys.argv[1]}/dbos.sqlite",
             "log_level": "ERROR"})

@DBOS.step()
def add(number):
    return number + 1

@DBOS.workflow()
def steps(count):
    took = []
    for number in range(count):
        started = time.perf_counter()
        add(number)
        took.append(time.perf_counter() - started)
    return took

DBOS.launch()
print(statistics.median(steps(300)) * 1e6, flush=True)
DBOS.destroy()
"""


def measure(bench: Bench) -> list[Curve]:
    with started_node(bench):
        return [_calls(bench), _interactions(bench), _key_calls(bench), *_keys(bench)]


def _calls(bench: Bench) -> Curve:
    @zray.remote(num_cpus=0)
    class Counter:
        total = 0

        def add(self, number: int) -> int:
            self.total += number
            return self.total

    directory = str(bench.folder / "calls")
    actors: dict[str, Any] = {"no journal": Counter.remote()}
    for mode in ("replay", "state"):
        actors[mode] = Counter.options(recovery=mode).remote()
        durable = Counter.options(recovery=mode, name=mode, durable=directory)
        actors[f"{mode}, durable"] = durable.remote()
    descriptor = os.open(bench.folder / "bare", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    syncs: list[float] = []
    latencies: dict[str, list[float]] = {name: [] for name in actors}
    rates: dict[str, list[float]] = {name: [] for name in actors}
    for _ in range(1 if bench.quick else 9):
        syncs.append(measuring.latency(partial(_append_and_sync, descriptor), 0.2).p50_us)
        for name, actor in actors.items():
            latencies[name].append(measuring.latency(partial(_add, actor, 1), 0.2).p50_us)
            rates[name].append(CALLS / measuring.elapsed_s(partial(_add, actor, CALLS)))
    os.close(descriptor)
    raw_us = measuring.median(latencies["no journal"]) + measuring.median(syncs)
    note = "Medians of alternating rounds. The rate is that of 8,000 pipelined calls."
    curve = Curve("durable", "The cost of a durable call", note=note)
    for name in actors:
        sync_us, rate = measuring.median(latencies[name]), measuring.median(rates[name])
        row = {"actor": name, "synchronous µs": sync_us, "raw µs": raw_us}
        share = rate / measuring.median(rates["replay"])
        curve.add({**row, "ratio": sync_us / raw_us, "calls/s": rate, "share of replay": share})
    if python := os.environ.get(DBOS_VARIABLE):
        command = [python, "-c", _DBOS_PROGRAM, str(bench.folder)]
        step_us = float(subprocess.check_output(command, timeout=measuring.WAIT_S).split()[-1])
        row = {"actor": "a step of DBOS on SQLite", "synchronous µs": step_us, "raw µs": raw_us}
        curve.add({**row, "ratio": step_us / raw_us})
        curve.note += f" DBOS runs in its caller's process, with the Python in `{DBOS_VARIABLE}`."
    return curve


def _append_and_sync(descriptor: int) -> None:
    os.write(descriptor, bytes(100))
    os.fdatasync(descriptor)


def _add(actor: Any, count: int) -> None:
    zray.get(actor.add.remote(1) if count == 1 else [actor.add.remote(1) for _ in range(count)])


def _interactions(bench: Bench) -> Curve:
    @zray.remote(num_cpus=0)
    class Learner:
        def __init__(self, nbytes: int, peer: Any) -> None:
            self.buffer, self.peer, self.ref = np.ones(nbytes, np.uint8), peer, zray.put(1)

        def ping(self) -> None:
            return None

        def call(self) -> None:
            zray.get(self.peer.ping.remote())

        def put(self) -> None:
            self.ref = zray.put(np.ones(1000))

        def get(self) -> None:
            zray.get(self.ref)

    nbytes, peer = 2_000_000 if bench.quick else 200_000_000, Learner.remote(0, None)
    plain = Learner.remote(nbytes, peer)
    journaled = Learner.options(recovery="replay").remote(nbytes, peer)
    note = 'A synchronous call of an actor with `recovery="replay"`, whose method does this once.'
    curve = Curve("interactions", "Interactions of an actor with 200 MB of state", note=note)
    for name in ("call", "put", "get"):
        raw_us, took_us = (
            measuring.latency(_waiting_for(getattr(actor, name)), bench.seconds(1)).p50_us
            for actor in (plain, journaled)
        )
        curve.add({"what": name, "µs": took_us, "no journal µs": raw_us, "ratio": took_us / raw_us})
    return curve


def _waiting_for(method: Any) -> Callable[[], Any]:
    return lambda: zray.get(method.remote())


def _key_calls(bench: Bench) -> Curve:
    class Counter:
        def __init__(self, _key: object = None) -> None:
            self.total = 0

        def add(self, number: int) -> int:
            self.total += number
            return self.total

        def remind(self) -> None:
            self.timer = zray.get_runtime_context().current_actor.add.options(after=1e6).remote(1)

    class Sleeper(Counter):
        async def sleep(self) -> None:
            await asyncio.sleep(0.1)

    options: dict[str, Any] = {"durable": str(bench.folder / "key calls")}
    single = zray.remote(Counter).options(recovery="state", name="single", **options).remote()
    classes = {"idle": Counter, "reminded": Counter, "sleepers": Sleeper}
    keyed = [zray.KeyedActors(cls, name=name, shards=1, **options) for name, cls in classes.items()]
    idle, reminded, sleepers = keyed
    timers = 1000 if bench.quick else 100_000
    for first in range(0, timers, 1000):
        zray.get([reminded[key].remind.remote() for key in range(first, first + 1000)])

    def pipelined_us(actor: Any) -> float:
        return measuring.elapsed_s(partial(_add, actor, CALLS)) / CALLS * 1e6

    def synchronous_us(actor: Any) -> float:
        return measuring.latency(partial(_add, actor, 1), 0.3).p50_us

    def sleep_us(count: int) -> float:
        calls = (sleepers[key].sleep.remote() for key in range(count))
        return measuring.elapsed_s(lambda: zray.get([*calls])) * 1e6

    comparisons: list[tuple[str, str, Callable[[Any], float], Any, Any]] = [
        ("a pipelined call", 'a single `"state"` actor', pipelined_us, idle["a"], single),
        ("a synchronous call", 'a single `"state"` actor', synchronous_us, idle["a"], single),
        (f"the same beside {timers:,} timers", "none", synchronous_us, reminded["a"], idle["a"]),
        ("1,000 keys await 100 ms each", "one key", sleep_us, 1000, 1),
    ]
    note = "One durable shard. Medians of alternating rounds."
    curve = Curve("key-calls", "Calls to keys", note=note)
    for what, baseline, time_us, *subjects in comparisons:
        rounds = [[*map(time_us, subjects)] for _ in range(1 if bench.quick else 7)]
        took_us, raw_us = (measuring.median([*each]) for each in zip(*rounds, strict=True))
        row = {"what": what, "µs": took_us, "baseline": baseline, "baseline µs": raw_us}
        curve.add({**row, "ratio": took_us / raw_us})
    for each in keyed:
        each.close()
    return curve


def _keys(bench: Bench) -> list[Curve]:
    class Cart:
        def __init__(self, _user: str) -> None:
            self.items: list[str] = []

        def add(self, item: str) -> int:
            self.items.append(item)
            return len(self.items)

        def pid(self) -> int:
            return os.getpid()

    directory = bench.folder / "carts"
    create = partial(zray.KeyedActors, Cart, name="carts", shards=8, durable=directory)
    note = (
        "Eight shards, and one call for each new key. The memory is the shards' private memory. To"
        " reopen, the shards are killed and created again, until an old key has answered."
    )
    curve = Curve("keys", "Keyed actors", note=note)
    carts, count = create(), 0
    for size in bench.sizes(WINDOW, 100_000, 1_000_000, quick=WINDOW):
        started_at = time.perf_counter()
        for first in range(count, size, WINDOW):
            zray.get([carts[f"user-{n}"].add.remote("tea") for n in range(first, first + WINDOW)])
        rate, count = (size - count) / (time.perf_counter() - started_at), size
        pids = set(zray.get([carts[f"user-{n}"].pid.remote() for n in range(200)]))
        memory = sum(map(measuring.anonymous_bytes, pids))
        carts.close()
        started_at = time.perf_counter()
        carts = create()
        assert zray.get(carts[f"user-{size - 1}"].add.remote("milk")) == 2
        reopen_s = time.perf_counter() - started_at
        row = {"keys": size, "new keys/s": rate, "disk MB": _disk_bytes(directory) / 1e6}
        curve.add({**row, "memory MB": memory / 1e6, "reopen s": reopen_s})
    return [curve]


def _disk_bytes(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.iterdir())
