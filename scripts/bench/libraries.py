"""Libraries: zray's adapters compared with AsyncVectorEnv, ProcessPoolExecutor and loky."""

import functools
import importlib.util
import operator
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import gymnasium
from gymnasium.vector import AsyncVectorEnv

from scripts.bench import measuring
from scripts.bench.bench_node import NUM_CPUS, Bench, started_node
from scripts.bench.curve import Curve, Row
from zray.util.executor import Executor
from zray.util.gymnasium import VectorEnv

TITLE = "Other libraries"
ABOUT = """Each of `zray.util.gymnasium`, `zray.util.executor` and `zray.util.joblib` is compared
with the library that it replaces, in alternating runs. The speed-up is that library's time divided
by zray's. A CartPole step takes a few microseconds."""

CALLS = 2000
TURNS = 3
CLEARLY = 0.8
"""Ratios are accurate to about 20 %, so a smaller miss is noise."""

Compared = tuple[Callable[[], float], Callable[[], float]]
"""Two functions that time the same work, with zray and with the other library."""


class Simulator(gymnasium.Wrapper[Any, Any, Any, Any]):
    """An environment that uses a fixed amount of CPU time in each step."""

    def __init__(self, env: Any, step_us: int) -> None:
        super().__init__(env)
        self.step_us = step_us

    def step(self, action: Any) -> Any:
        # Use CPU time: wall time would pass while the process waits for a CPU.
        end = time.thread_time() + self.step_us / 1e6
        while time.thread_time() < end:
            pass
        return self.env.step(action)


def _environment(step_us: int) -> Any:
    environment = gymnasium.make("CartPole-v1")
    return Simulator(environment, step_us) if step_us else environment


def _step_s(make: Callable[[list[Any]], Any], count: int, step_us: int, seconds: float) -> float:
    """Return how long a step of all environments takes."""
    environments = make([functools.partial(_environment, step_us)] * count)
    try:
        environments.reset(seed=1)
        environments.action_space.seed(1)
        actions = environments.action_space.sample()
        return 1 / measuring.latency(lambda: environments.step(actions), seconds).per_s
    finally:
        environments.close()


def _environments(count: int, step_us: int, actors: int, seconds: float) -> Compared:
    def here(makers: list[Any]) -> Any:
        return VectorEnv(makers, num_actors=actors)

    return (
        lambda: _step_s(here, count, step_us, seconds),
        lambda: _step_s(AsyncVectorEnv, count, step_us, seconds),
    )


def _map_s(executor: Any) -> float:
    return measuring.elapsed_s(lambda: list(executor.map(operator.neg, range(CALLS))))


def _search_s(backend: str) -> float:
    from joblib import parallel_config
    from sklearn.datasets import make_classification
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import GridSearchCV

    x, y = make_classification(20_000, 40, random_state=0)
    grid = {"max_depth": [3, 5, 8, 10], "n_estimators": [5, 10]}
    search = GridSearchCV(RandomForestClassifier(random_state=0), grid, cv=3)
    with parallel_config(backend=backend, n_jobs=NUM_CPUS):
        return measuring.elapsed_s(lambda: search.fit(x, y))


def _row(what: str, compared: Compared, wanted: float, *, turns: int = TURNS) -> Row:
    """Measure the two sides alternately, because the machine's speed drifts."""
    pairs = [(compared[0](), compared[1]()) for _ in range(turns)]
    return {
        "what": what,
        "ms": measuring.median(here for here, _there in pairs) * 1e3,
        "raw ms": measuring.median(there for _here, there in pairs) * 1e3,
        "speed-up": measuring.median(there / here for here, there in pairs),
        "target": wanted,
    }


def measure(bench: Bench) -> list[Curve]:
    curve = Curve("libraries", "The same work with zray and with the usual library")
    seconds = bench.seconds(1.0)
    with started_node(bench):
        cartpoles = _environments(64, 0, 2, seconds)
        curve.add(_row("a step of 64 CartPoles, in 2 actors", cartpoles, 4.0))
        simulators = _environments(8, 1000, 8, seconds)
        curve.add(_row("a step of 8 simulators of 1 ms, in 8 actors", simulators, 0.95))
        simulators = _environments(8, 1000, 2, seconds)
        curve.add(_row("a step of 8 simulators of 1 ms, in 2 actors", simulators, 0.95))
        with Executor() as here, ProcessPoolExecutor(NUM_CPUS) as there:
            _map_s(here), _map_s(there)
            maps = functools.partial(_map_s, here), functools.partial(_map_s, there)
            curve.add(_row(f"{CALLS} tiny calls by Executor.map", maps, 1.0))
        if importlib.util.find_spec("sklearn") is None:
            curve.note = "scikit-learn was not installed, so its rows are missing."
            return [curve]
        from zray.util.joblib import register

        register()
        searches = functools.partial(_search_s, "zray"), functools.partial(_search_s, "loky")
        curve.add(_row("GridSearchCV, first run", searches, 0.8, turns=1))
        curve.add(_row("GridSearchCV, workers warm", searches, 1.0))
    return [curve]


def missed(curves: list[Curve]) -> str:
    """Return the rows that clearly miss their target."""
    return "\n".join(
        (f"{row['what']}: the speed-up is {row['speed-up']:.2f}, and the target is {row['target']}")
        for row in curves[0].rows
        if float(row["speed-up"] or 0) < CLEARLY * float(row["target"] or 0)
    )
