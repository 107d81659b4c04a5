"""A Stable-Baselines3 vector environment that runs its environments in actors.

Each actor runs one DummyVecEnv, so the installed Stable-Baselines3 decides how seeds, resets and
infos work, and the results equal those of one DummyVecEnv with all environments.
"""

import importlib
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from gymnasium.error import ClosedEnvironmentError, NoAsyncCallError

from zray import api
from zray.decorators import remote
from zray.util.gymnasium import factories
from zray.util.gymnasium.factories import EnvFactory, Registry
from zray.util.gymnasium.vector_env import (
    _CLOSE_S,
    _check_same,
    _concatenate,
    _partition,
    _split,
)

try:
    # The type checks must give the same result with and without the package.
    _sb3: Any = importlib.import_module("stable_baselines3.common.vec_env")
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        "SB3VecEnv needs Stable-Baselines3: pip install stable-baselines3", name=missing.name
    ) from missing

Indices = int | Iterable[int] | None


class _SB3Stepper:
    """The actor that runs a slice of the environments."""

    _part: Any

    def make(
        self, env_fns: Sequence[EnvFactory], registry: Registry
    ) -> tuple[list[Any], dict[str, Any]]:
        """Create the environments, and return the spaces of each and their metadata.

        This is not done in __init__, where an error would become an ActorDiedError.
        """
        factories.import_registry(registry)
        self._part = part = _sb3.DummyVecEnv(factories.independent(env_fns))
        return [(env.observation_space, env.action_space) for env in part.envs], part.metadata

    def reset(self, seeds: list[int | None], options: list[dict[str, Any]]) -> tuple[Any, Any]:
        self._part._seeds, self._part._options = seeds, options
        return self._part.reset(), self._part.reset_infos

    def step(self, actions: Any) -> tuple[Any, ...]:
        """Return the results of the step, and the reset infos of the episodes that it ended."""
        observations, rewards, dones, infos = self._part.step(actions)
        reset_infos = [self._part.reset_infos[index] for index in np.flatnonzero(dones)]
        return observations, rewards, dones, infos, reset_infos

    def call(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return getattr(self._part, method)(*args, **kwargs)


class SB3VecEnv(_sb3.VecEnv):  # type: ignore[misc, name-defined, unused-ignore]
    """A replacement for Stable-Baselines3's SubprocVecEnv, whose environments run in actors.

    Pass an instance to an algorithm, or the class as ``make_vec_env(..., vec_env_cls=SB3VecEnv)``.

    Args:
        env_fns: one function per environment that creates it. They are called only in the actors.
        num_actors: the number of actors, which share the environments evenly. The default is one
            per CPU of the cluster. A string in this position is the start method.
        start_method: any start method of multiprocessing. Actors are new processes with each.
        actor_options: options for the actors, such as num_cpus=1 or scheduling_strategy="SPREAD".

    Raises:
        ValueError: the environments have different spaces. Errors of ``env_fns`` propagate too.
    """

    def __init__(
        self,
        env_fns: Sequence[EnvFactory],
        num_actors: int | str | None = None,
        *,
        start_method: str | None = None,
        **actor_options: Any,
    ) -> None:
        if isinstance(num_actors, str):
            num_actors, start_method = None, num_actors
        factories.check_start_method(start_method)
        env_fns = list(env_fns)
        self._parts = _partition(len(env_fns), num_actors)
        self._step_refs: list[Any] = []
        self.closed = False
        actor_class = remote(_SB3Stepper).options(**actor_options)
        self._actors: list[Any] = [actor_class.remote() for _ in self._parts]
        try:
            registry = factories.export_registry()
            made = api.get(
                [actor.make.remote(env_fns[part], registry) for actor, part in self._slices()]
            )
            spaces = [env_spaces for of_part, _metadata in made for env_spaces in of_part]
            for index, env_spaces in enumerate(spaces):
                _check_same((env_spaces, index), (spaces[0], 0), "shapes")
            super().__init__(len(env_fns), *spaces[0])
            self.metadata = made[0][1]
        except BaseException:
            self._kill()
            raise

    @property
    def waiting(self) -> bool:
        """Whether a step has started whose result step_wait() has not returned."""
        return bool(self._step_refs)

    def _slices(self) -> list[tuple[Any, slice]]:
        """Return each actor with the indices of its environments."""
        if self.closed:
            raise ClosedEnvironmentError("this SB3VecEnv is closed: create a new one")
        return list(zip(self._actors, self._parts, strict=True))

    def reset(self) -> Any:
        """Reset all environments, with the values of seed() and set_options() if there are any."""
        refs = [
            actor.reset.remote(self._seeds[part], self._options[part])
            for actor, part in self._slices()
        ]
        observations, infos = zip(*api.get(refs), strict=True)
        self.reset_infos = [info for of_part in infos for info in of_part]
        self._reset_seeds()
        self._reset_options()
        return _concatenate(self.observation_space, observations)

    def step_async(self, actions: Any) -> None:
        """Start a step. step_wait() returns its result."""
        # Stable-Baselines3 indexes actions by environment first, whatever their space is.
        batches = _split(None, actions, self._parts)
        self._step_refs = [
            actor.step.remote(batch)
            for (actor, _part), batch in zip(self._slices(), batches, strict=True)
        ]

    def step_wait(self) -> tuple[Any, Any, Any, list[dict[str, Any]]]:
        """Return the observations, rewards, dones and infos of the step."""
        if not self._step_refs:
            raise NoAsyncCallError("step_wait() needs a step_async() before it", "step")
        refs, self._step_refs = self._step_refs, []
        observations, rewards, part_dones, infos, reset_infos = zip(*api.get(refs), strict=True)
        dones = np.concatenate(part_dones)
        new_infos = [info for of_part in reset_infos for info in of_part]
        for index, info in zip(np.flatnonzero(dones), new_infos, strict=True):
            self.reset_infos[index] = info
        return (
            _concatenate(self.observation_space, observations),
            np.concatenate(rewards),
            dones,
            [info for of_part in infos for info in of_part],
        )

    def _call_actors(self, method: str, *args: Any) -> list[Any]:
        refs = [actor.call.remote(method, args, {}) for actor, _part in self._slices()]
        return list(api.get(refs))

    def _call_envs(self, method: str, indices: Indices, /, *args: Any, **kwargs: Any) -> list[Any]:
        """Call a method of DummyVecEnv for each index, and return the replies in that order."""
        locations = [
            (actor, [index])
            for actor, part in self._slices()
            for index in range(part.stop - part.start)
        ]
        # An index that is out of range raises before any environment has changed.
        targets = [locations[index] for index in self._get_indices(indices)]
        refs = [actor.call.remote(method, args, {**kwargs, "indices": at}) for actor, at in targets]
        return list(api.get(refs))

    def has_attr(self, attr_name: str) -> bool:
        """Return whether all environments have an attribute, which need not be picklable."""
        return all(self._call_actors("has_attr", attr_name))

    def get_attr(self, attr_name: str, indices: Indices = None) -> list[Any]:
        """Return a copy of an attribute of each selected environment."""
        return [value for (value,) in self._call_envs("get_attr", indices, attr_name)]

    def set_attr(self, attr_name: str, value: Any, indices: Indices = None) -> None:
        """Set an attribute of the outermost wrapper of each selected environment."""
        self._call_envs("set_attr", indices, attr_name, value)

    def env_method(
        self, method_name: str, *method_args: Any, indices: Indices = None, **method_kwargs: Any
    ) -> list[Any]:
        """Call a method of each selected environment, and return the results."""
        replies = self._call_envs("env_method", indices, method_name, *method_args, **method_kwargs)
        return [value for (value,) in replies]

    def env_is_wrapped(self, wrapper_class: type, indices: Indices = None) -> list[bool]:
        """Return whether each selected environment has a wrapper of this class."""
        return [value for (value,) in self._call_envs("env_is_wrapped", indices, wrapper_class)]

    def get_images(self) -> list[Any]:
        """Return the rendered frame of each environment."""
        return [image for images in self._call_actors("get_images") for image in images]

    def close(self) -> None:
        """Close the environments, and kill the actors even if that fails."""
        if self.closed:
            return
        try:
            closing = [actor.call.remote("close", (), {}) for actor in self._actors]
            api.wait(closing, num_returns=len(closing), timeout=_CLOSE_S)
        finally:
            self._kill()

    def _kill(self) -> None:
        self.closed, self._step_refs = True, []
        for actor in self._actors:
            api.kill(actor)
