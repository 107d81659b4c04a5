"""Many journals: the recovery of hundreds of actors that shared one killed worker."""

import os
import signal
import time
from typing import Any

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve
from zray.util import state

TITLE = "Many recoverable actors"
ABOUT = """Five workers host 2,000 actors with `recovery="replay"`. After each actor has had 29
calls, one worker is killed, and its 400 actors recover in the other workers and in a new one.
Without checkpoints all of their calls are replayed. With `checkpoint_every=10` only the calls after
the last checkpoint are."""
WORKERS = 5
CALLS, EVERY = 29, 10
WORK = range(1500)
"""Summing this range takes about 20 us."""
POINTS = 10
WAYS = {"without": {}, "with": {"checkpoint_every": EVERY}}


def _counter() -> Any:
    """Return an actor class that counts the method executions in its process."""
    runs = [0]

    class Counter:
        def __init__(self) -> None:
            self.total = 0

        def add(self) -> int:
            runs[0] += 1
            self.total += sum(WORK) > 0
            return self.total

        def runs(self) -> tuple[int, int]:
            return os.getpid(), runs[0]

    return zray.remote(recovery="replay", isolation="shared")(Counter)


def _workers() -> dict[str, int]:
    """Return the pid of each actor's worker."""
    return {row.actor_id: row.pid for row in state.list_actors(limit=10_000)}


def _fill_workers(counter: Any) -> None:
    """Create actors until all workers exist, so that later actors are spread evenly."""
    actors: list[Any] = []

    def are_there() -> bool:
        actors.append(counter.remote())
        zray.get(actors[-1].add.remote())
        return len(set(_workers().values())) == WORKERS

    measuring.wait_until(are_there, "workers for actors")


def _runs(actors: list[Any]) -> dict[int, int]:
    """Return the number of executed calls in each of these actors' workers."""
    return dict(zray.get([actor.runs.remote() for actor in actors], timeout=measuring.WAIT_S))


def _came_back(count: int, options: dict[str, int]) -> tuple[int, int, list[float], float]:
    """Kill a worker.

    Return the number of recovered actors, the number of replayed calls, the milliseconds until each
    actor replied, and the calls per second before the kill.
    """
    with zray.init(num_cpus=WORKERS):
        counter = _counter().options(**options)
        _fill_workers(counter)
        actors = [counter.remote() for _ in range(count)]
        zray.get([actor.add.remote() for actor in actors], timeout=measuring.WAIT_S)
        began = time.perf_counter()
        for _ in range(CALLS - 1):
            zray.get([actor.add.remote() for actor in actors], timeout=measuring.WAIT_S)
        per_s = (CALLS - 1) * count / (time.perf_counter() - began)
        pids = _workers()
        by_worker: dict[int, list[Any]] = {}
        for actor in actors:
            by_worker.setdefault(pids[actor._actor_id.hex()], []).append(actor)
        victim, *others = sorted(by_worker)
        before = _runs([by_worker[pid][0] for pid in others])
        killed = time.perf_counter()
        os.kill(victim, signal.SIGKILL)
        waiting, late_ms = [actor.add.remote() for actor in by_worker[victim]], []
        while waiting:
            ready, waiting = zray.wait(waiting, timeout=measuring.WAIT_S)
            assert zray.get(ready) == [CALLS + 1]
            late_ms.append((time.perf_counter() - killed) * 1e3)
        ran = sum(_runs(actors).values()) - sum(before.values())
        return len(late_ms), ran - len(late_ms), late_ms, per_s


def measure(bench: Bench) -> list[Curve]:
    back = Curve(
        "back",
        "Actors of a killed worker that have answered",
        size="ms since the kill",
        group="checkpoints",
        plotted=("actors",),
        unit="actors",
        is_log=False,
        note="The time includes the start of a worker.",
    )
    again = Curve(
        "again",
        "Recovery with and without checkpoints",
        note="The call rate is that of all actors before the kill.",
    )
    count = 200 if bench.quick else 2000
    for name, options in WAYS.items():
        recovered, ran, late_ms, per_s = _came_back(count, options)
        for part in range(1, POINTS + 1):
            answered = max(1, recovered * part // POINTS)
            back.add(
                {"checkpoints": name, "ms since the kill": late_ms[answered - 1]},
                {"actors": answered},
            )
        again.add(
            {"checkpoints": name, "actors": count, "recovered": recovered},
            {"calls replayed": ran, "all recovered ms": late_ms[-1], "calls/s": per_s},
        )
    return [again, back]
