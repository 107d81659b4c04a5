"""Toolkit: the costs of deadlines, timers, groups and batches."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import Bench, started_node
from scripts.bench.curve import Curve

TITLE = "Deadlines, timers, groups and batches"
ABOUT = """Each baseline does the same work without the feature. The figures are medians of
alternating rounds."""
CALLS, MEMBERS = 8000, 8


def measure(bench: Bench) -> list[Curve]:
    class Model:
        def __init__(self) -> None:
            self.weights = np.ones((512, 512))

        def echo(self, _value: Any = None) -> None:
            return None

        def act(self, observation: Any) -> int:
            return int((observation @ self.weights).argmax())

        @zray.method(batch_size=32)
        def act_batched(self, observation: list[Any]) -> Any:
            return (np.stack(observation) @ self.weights).argmax(axis=1).tolist()

    class Plain:
        def echo(self, _value: Any = None) -> None:
            return None

    with started_node(bench):
        cls: Any = zray.remote(num_cpus=0)(Plain)
        model: Any = zray.remote(num_cpus=0)(Model)
        return [_costs(bench, cls, model.remote()), _timers(bench, cls.remote())]


def _repeat(submit: Callable[[], Any], count: int) -> None:
    zray.get(submit() if count == 1 else [submit() for _ in range(count)])


def _costs(bench: Bench, cls: Any, model: Any) -> Curve:
    actor, group = cls.remote(), zray.ActorGroup(cls, size=MEMBERS)
    members, timed = list(group), actor.echo.options(timeout=10).remote
    large, observation = {"weights": bytes(1 << 20)}, np.ones(512)

    def each(*args: Any) -> list[Any]:
        return [member.echo.remote(*args) for member in members]

    cases: dict[str, tuple[Callable[[], Any], Callable[[], Any], int]] = {
        "call with a timeout, synchronous": (timed, actor.echo.remote, 1),
        "call with a timeout, pipelined": (timed, actor.echo.remote, CALLS),
        "all of 8 actors": (lambda: group.all.echo.remote(), each, 1),
        "all of 8 actors, 1 MiB": (lambda: group.all.echo.remote(large), partial(each, large), 1),
        "batched inference, pipelined": (
            partial(model.act_batched.remote, observation),
            partial(model.act.remote, observation),
            CALLS // 8,
        ),
    }
    note = (
        "The baselines are a call without a timeout, a list comprehension over the same actors, and"
        " one product of a vector and a 512 × 512 matrix for each call."
    )
    curve = Curve("toolkit", "The cost of one call", note=note)
    for name, (ours, raw, count) in cases.items():
        times: dict[Callable[[], Any], list[float]] = {ours: [], raw: []}
        for _ in range(1 if bench.quick else 9):
            for submit, samples in times.items():
                took = measuring.latency(partial(_repeat, submit, count), 0.15)
                samples.append(took.p50_us / count)
        ours_us, raw_us = map(measuring.median, times.values())
        curve.add({"case": name, "µs": ours_us, "raw µs": raw_us, "ratio": ours_us / raw_us})
    return curve


def _timers(bench: Bench, actor: Any) -> Curve:
    count, idle_s = (1000, 0.1) if bench.quick else (100_000, 3.0)

    def idle_share() -> float:
        time.sleep(idle_s / 3)  # Earlier work ends.
        before_s = time.process_time()
        time.sleep(idle_s)
        return 100 * (time.process_time() - before_s) / idle_s

    zray.get(actor.echo.remote())
    raw, before_bytes = idle_share(), measuring.anonymous_bytes()
    later = actor.echo.options(after=3600).remote
    set_s = measuring.elapsed_s(lambda: [later() for _ in range(count)])
    row = {"timers": count, "µs to set one": set_s / count * 1e6}
    row["bytes each"] = (measuring.anonymous_bytes() - before_bytes) / count
    note = "The CPU share is that of the process which holds the timers, while it sleeps."
    curve = Curve("timers", "Pending timers", note=note)
    curve.add({**row, "CPU %": idle_share(), "raw CPU %": raw})
    return curve
