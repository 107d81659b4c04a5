"""Programs: rollouts, a parameter server, a tree reduction and an actor pipeline.

Each program runs once with steps that compute for a millisecond, and once with empty steps, which
leaves only zray's overhead.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

import zray
from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, idle_workers
from scripts.bench.curve import Curve

TITLE = "Programs"
ABOUT = """These are typical programs with tasks and actors, on two CPUs. Each step computes for 1
ms. The ideal assumes that both CPUs do nothing else, so it allows no time for the driver or for
moving arrays."""

STEP_S = 0.001
STEPS = 600
UNDER_WAY = 8
"""The number of concurrent rollouts."""
LEARNS_AFTER = 16
"""The number of rollouts that use the same weights."""


def _compute(seconds: float) -> None:
    """Use ``seconds`` of CPU time."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        continue


@zray.remote
def rollout(weights: Any, seconds: float) -> dict[str, Any]:
    """Return a trajectory of 200 steps."""
    _compute(seconds)
    return {"observations": np.full((200, 4), weights[0]), "rewards": np.ones(200)}


@zray.remote
def merge(left: Any, right: Any, seconds: float) -> Any:
    _compute(seconds)
    return left + right


@zray.remote
class Stage:
    """A pipeline stage, a parameter server, one of its workers, or a learner."""

    def work(self, array: Any, seconds: float) -> Any:
        _compute(seconds)
        return array * 0.5

    def apply(self, *gradients: Any) -> Any:
        """Return the next weights."""
        return sum(gradients)

    def learn(self, *rollouts: Any) -> Any:
        """Return a policy of 40 kB."""
        return np.full(5000, float(len(rollouts)))


def _rollouts(numbers: int, steps: int, seconds: float) -> None:
    weights: Any = zray.put(np.zeros(numbers))
    running: list[Any] = [rollout.remote(weights, seconds) for _ in range(UNDER_WAY)]
    for step in range(steps - UNDER_WAY):
        (done,), running = zray.wait(running)
        zray.get(done)
        if step % LEARNS_AFTER == 0:
            weights = zray.put(np.full(numbers, float(step)))
        running.append(rollout.remote(weights, seconds))
    zray.get(running)


def _rounds(steps: int, seconds: float) -> None:
    for step in range(steps // UNDER_WAY):
        weights = zray.put(np.full(5000, float(step)))
        zray.get([rollout.remote(weights, seconds) for _ in range(UNDER_WAY)])


def _with_learner(learner: Any, steps: int, seconds: float) -> None:
    weights = learner.learn.remote()
    for _ in range(steps // UNDER_WAY):
        rollouts = [rollout.remote(weights, seconds) for _ in range(UNDER_WAY)]
        weights = learner.learn.remote(*rollouts)
    zray.get(weights)


def _parameter_server(actors: list[Any], steps: int, seconds: float) -> None:
    server, *workers = actors
    weights = zray.put(np.ones(10_000))
    for _ in range(steps // len(workers)):
        weights = server.apply.remote(*[each.work.remote(weights, seconds) for each in workers])
    zray.get(weights)


def _tree(steps: int, seconds: float) -> None:
    level: list[Any] = [zray.put(np.ones(1000))] * (steps + 1)
    while len(level) > 1:
        pairs = zip(level[::2], level[1::2], strict=False)
        level = [merge.remote(*pair, seconds) for pair in pairs] + level[len(level) // 2 * 2 :]
    zray.get(level)


def _line(actors: list[Any], steps: int, seconds: float) -> None:
    ends = []
    for _ in range(steps // len(actors)):
        value = np.ones(1000)
        for actor in actors:
            value = actor.work.remote(value, seconds)
        ends.append(value)
    zray.get(ends)


class Program(NamedTuple):
    """A named program. ``run`` takes the number of steps and the seconds per step."""

    what: str
    run: Callable[[int, float], None]


def _programs() -> Iterator[Program]:
    stage: Any = Stage.options(num_cpus=0)
    actors = [stage.remote() for _ in range(1 + NUM_CPUS)]
    yield Program("rollouts with wait, new weights of 40 kB", partial(_rollouts, 5000))
    yield Program("rollouts with wait, new weights of 800 kB", partial(_rollouts, 100_000))
    yield Program("rounds of eight rollouts, new weights of 40 kB", _rounds)
    yield Program(
        "rounds of eight rollouts, with a learner actor", partial(_with_learner, actors[0])
    )
    yield Program("parameter server, two workers, 80 kB", partial(_parameter_server, actors))
    yield Program("tree that sums arrays of 8 kB", _tree)
    yield Program("pipeline of three actors, arrays of 8 kB", partial(_line, actors))


def measure(bench: Bench) -> list[Curve]:
    steps = STEPS // 10 if bench.quick else STEPS
    note = (
        "Medians of several runs. The ratio is to the ideal. Empty: the same program with"
        " steps that do not compute."
    )
    curve = Curve("programs", "Steps of one millisecond", note=note)
    ideal_us = STEP_S * 1e6 / NUM_CPUS
    with zray.init("local", num_cpus=NUM_CPUS, log_to_driver=False):
        measuring.wait_until(lambda: idle_workers() >= NUM_CPUS, "the first workers")
        for what, run in _programs():
            each_us, empty_us = (
                measuring.median_s(partial(run, steps, seconds), budget_s=bench.seconds(1.0))
                * 1e6
                / steps
                for seconds in (STEP_S, 0.0)
            )
            costs = {"µs a step": each_us, "ideal µs": ideal_us, "ratio": each_us / ideal_us}
            curve.add({"what": what}, costs, {"empty µs": empty_us})
    return [curve]
