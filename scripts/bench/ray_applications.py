"""Runs a program of docs/examples on Ray. Only applications.py may start it, isolated.

Usage: ray_applications.py NUM_CPUS EXAMPLE [ARGUMENT ...]

The example's `import zray` gets Ray. This file replaces only the features that Ray's core lacks.
"""

import asyncio
import contextlib
import importlib
import itertools
import os
import sys
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

ray: Any = importlib.import_module("ray")  # The project's own environment does not have it.
torch: Any = importlib.import_module("torch")


class RoundRobinGroup:
    """The part of zray.ActorGroup that PPO uses. Its rollouts are equally long."""

    def __init__(self, cls: type, size: int, **options: Any) -> None:
        actor_class = ray.remote(**options)(cls)
        actors = [actor_class.remote() for _ in range(size)]
        ready = SimpleNamespace(remote=lambda: [actor.__ray_ready__.remote() for actor in actors])
        self.all = SimpleNamespace(__ray_ready__=ready)
        self._cycle = itertools.cycle(actors)

    @property
    def any(self) -> Any:
        return next(self._cycle)


def _save(state: Any, path: Path) -> None:
    partial = path.with_suffix(".partial")
    with partial.open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fdatasync(file)
    partial.replace(path)


def _port_grpo(example: Any) -> None:
    """Replace the durable optimizer by one that syncs a checkpoint before each reply."""

    class CheckpointedOptimizer(example.Optimizer):
        def __init__(self, directory: Path, *arguments: Any) -> None:
            super().__init__(*arguments)
            directory.mkdir(parents=True, exist_ok=True)
            self.path = directory / "optimizer.pt"

        def update(self, *arguments: Any) -> Any:
            weights = super().update(*arguments)
            _save((weights, self.progress(), self.adam.state_dict()), self.path)
            return weights

    actor_class = ray.remote(CheckpointedOptimizer)
    example.start_optimizer = lambda path, *rest: actor_class.remote(path.resolve(), *rest)


def _port_ppo(example: Any) -> None:
    """Replace the durable learner by one that syncs a checkpoint before each reply."""

    class CheckpointedLearner(example.Learner):
        def __init__(self, directory: Path) -> None:
            super().__init__()
            directory.mkdir(parents=True, exist_ok=True)
            self.path = directory / "learner.pt"

        def update(self, *rollouts: Any) -> Any:
            reply = super().update(*rollouts)
            state = self.progress(), self.optimizer.state_dict(), torch.get_rng_state()
            _save(state, self.path)
            return reply

    ray.ActorGroup = RoundRobinGroup
    example.start_learner = lambda path: ray.remote(CheckpointedLearner).remote(path.resolve())


class HandleClient:
    """The policy server's client, which calls the actor through its handle."""

    def __init__(self, _endpoint: str) -> None:
        self.policy = ray.get_actor("policy")
        self.in_flight: deque[tuple[int, Any]] = deque()
        self.sent_at: dict[int, float] = {}
        self.latencies: list[float] = []

    def request(self, number: int, observation: list[float], deadline_s: float) -> None:
        self.sent_at[number] = time.perf_counter()
        ref = self.policy.request.remote(observation, time.time() + deadline_s)
        self.in_flight.append((number, ref))

    def reply(self) -> tuple[int, int | None]:
        # The actor answers in order, so the client does not need the slower ray.wait.
        number, ref = self.in_flight.popleft()
        action = ray.get(ref)
        self.latencies.append(time.perf_counter() - self.sent_at.pop(number))
        return number, action


def _port_policy_server(example: Any) -> None:
    """Replace batch_size= and the gateway by an async actor that batches its requests."""
    batch_size, batch_wait_s = example.BATCH_SIZE, example.BATCH_WAIT_S

    class BatchingPolicy(example.Policy):
        def __init__(self) -> None:
            super().__init__()
            self.queue: list[tuple[list[float], asyncio.Future[int]]] = []

        async def request(self, observation: list[float], deadline: float) -> int | None:
            if time.time() > deadline:
                return None
            loop = asyncio.get_running_loop()
            if not self.queue:
                self.timer = loop.call_later(batch_wait_s, self._answer_batch)
            self.queue.append((observation, future := loop.create_future()))
            if len(self.queue) == batch_size:
                self.timer.cancel()
                self._answer_batch()
            return await future

        def _answer_batch(self) -> None:
            observations, futures = zip(*self.queue, strict=True)
            self.queue = []
            for future, action in zip(futures, self.act(observations), strict=True):
                future.set_result(action)

    @contextlib.contextmanager
    def serve(_endpoint: str) -> Iterator[Any]:
        ray.init()
        policy = ray.remote(BatchingPolicy).options(name="policy", num_cpus=1).remote()
        ray.get(policy.__ray_ready__.remote())
        yield policy

    example.serve, example.Client = serve, HandleClient


def _alias_zray(num_cpus: int) -> None:
    """Make `import zray` load Ray, and drop the options that only zray has."""
    init, method = ray.init, ray.method
    ray.init = lambda preload=(): init("local", num_cpus=num_cpus, include_dashboard=False)
    ray.method = lambda **options: (lambda f: f) if "batch_size" in options else method(**options)
    sys.modules["zray"], sys.modules["zray.util"] = ray, ray.util


def main() -> None:
    _script, num_cpus, *sys.argv = sys.argv
    path = Path(sys.argv[0])
    _alias_zray(int(num_cpus))
    if path.stem == "data_parallel_sgd":
        sys.modules["zray.util.collective"] = importlib.import_module("ray.util.collective")
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    # The module is not in sys.modules, so Ray pickles its classes by value, like a main script's.
    example: Any = ModuleType(path.stem)
    code = compile(path.read_text(encoding="utf-8"), path, "exec", dont_inherit=True)
    exec(code, vars(example))
    ports = {"grpo": _port_grpo, "ppo": _port_ppo, "policy_server": _port_policy_server}
    if port := ports.get(path.stem):
        port(example)
    example.main()


if __name__ == "__main__":
    main()
