"""A Gymnasium vector environment that runs its environments in actors.

For the same seeds, the results equal those of Gymnasium's SyncVectorEnv: each actor runs one, so
the installed Gymnasium decides how resets and infos work. An actor steps several environments, so a
step costs one call per actor.
"""

import multiprocessing
from collections.abc import Callable, Iterator, Sequence
from functools import partial, wraps
from itertools import pairwise
from numbers import Integral
from typing import Any, SupportsIndex, cast

try:
    import gymnasium
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        "zray.util.gymnasium needs gymnasium: pip install gymnasium", name=missing.name
    ) from missing
import numpy as np
from gymnasium import spaces
from gymnasium.error import AlreadyPendingCallError, ClosedEnvironmentError, NoAsyncCallError
from gymnasium.spaces.utils import is_space_dtype_shape_equiv
from gymnasium.vector import AutoresetMode, SyncVectorEnv
from gymnasium.vector.utils import batch_differing_spaces, batch_space, create_empty_array

from zray import api, errors
from zray.client import global_state
from zray.decorators import remote
from zray.options.timeout import seconds
from zray.protocol import knobs
from zray.state import cluster_resources
from zray.util.gymnasium import factories
from zray.util.gymnasium.factories import EnvFactory, Registry

_ASYNC_PARAMETERS = (
    *("shared_memory", "copy", "context", "daemon", "worker", "observation_mode"),
    *("autoreset_mode", "max_concurrency"),
)
"""The parameters of AsyncVectorEnv after env_fns, in order."""

Info = tuple[int, dict[str, Any]]
"""The index of an environment and its info dict."""

_CLOSE_S = 10.0
"""The time that environments get to close, for example to write a video."""


_ROW_BYTES_MAX = knobs.tunes(1024)
"""Larger observations are pickled, which copies them fewer times."""
_COLUMNS = ("observation", "reward", "ended", "cut")


class _TimeoutError(errors.GetTimeoutError, multiprocessing.TimeoutError):
    """An actor timed out. Handlers for AsyncVectorEnv's error catch it too."""


class _SpacesError(ValueError, RuntimeError):
    """The spaces of two environments are incompatible. Gymnasium raises RuntimeError for that."""


class _MaskError(ValueError, TypeError):
    """A reset_mask is malformed. Gymnasium raises either of the two."""


def _row_dtype(space: Any) -> np.dtype[Any] | None:
    """Return a structured dtype for one environment's step, or None if that is not a small array.

    Pickling and concatenating four small arrays per actor takes longer than a step of CartPole.
    Rows of bytes only need to be joined.
    """
    batch = create_empty_array(space, 1)
    if not isinstance(batch, np.ndarray) or batch.dtype.hasobject or batch.nbytes > _ROW_BYTES_MAX:
        return None
    types = ((batch.dtype, batch.shape[1:]), np.float64, np.bool_, np.bool_)
    return np.dtype(list(zip(_COLUMNS, types, strict=True)))


# -- in an actor -----------------------------------------------------------------------------------


class _TrackedEnvs(list[Any]):
    """An actor's environments. The list remembers the last one accessed, for error notes."""

    last = 0

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        self.last = cast(int, index)
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        for index in range(len(self)):
            yield self[index]


class _EnvSlice(SyncVectorEnv[Any, Any]):
    """One actor's environments. Their infos are passed to the driver without being merged."""

    def _add_info(self, vector_infos: Any, env_info: dict[str, Any], env_num: int) -> Any:
        if env_info:
            vector_infos = vector_infos or []
            vector_infos.append((env_num, env_info))
        return vector_infos


class _Stepper:
    """The actor that runs a slice of the environments.

    Args:
        first: the index of its first environment.
        modes: observation_mode and autoreset_mode, for SyncVectorEnv.
    """

    _part: _EnvSlice
    _envs: _TrackedEnvs
    _row: np.dtype[Any] | None

    def __init__(self, env_fns: Sequence[EnvFactory], first: int, modes: dict[str, Any]) -> None:
        self._env_fns = env_fns
        self._first = first
        self._modes = modes
        self._spaces: tuple[Any, Any] | None = None

    def _make(self, index: int, make: EnvFactory) -> Any:
        try:
            env = make()
        except Exception as error:
            error.add_note(f"Raised as environment {index} was made.")
            raise
        env_spaces = env.observation_space, env.action_space
        if self._spaces is None:
            self._spaces = env_spaces
        _check_same(
            (env_spaces, index), (self._spaces, self._first), self._modes["observation_mode"]
        )
        return env

    def make(self, registry: Registry) -> tuple[Any, ...]:
        """Create the environments, and return their spaces, metadata and render mode.

        This is not done in __init__, where an error would become an ActorDiedError.
        """
        factories.import_registry(registry)
        env_fns = [partial(self._make, *entry) for entry in enumerate(self._env_fns, self._first)]
        self._part = part = _EnvSlice(factories.independent(env_fns), copy=False, **self._modes)
        part.envs = self._envs = _TrackedEnvs(part.envs)
        self._row = _row_dtype(part.single_observation_space)
        observation_spaces = [env.observation_space for env in part.envs]
        return (
            (observation_spaces[0], part.single_action_space),
            part.metadata,
            part.render_mode,
            observation_spaces,
        )

    def do(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the SyncVectorEnv, and note which environment raised."""
        try:
            return getattr(self._part, method)(*args, **kwargs)
        except Exception as error:
            error.add_note(f"Raised in environment {self._first + self._envs.last}.")
            raise

    def step(self, actions: Any) -> Any:
        """Return observations, rewards, terminations, truncations and infos.

        If observations are small, everything but the infos is packed as bytes (see _row_dtype()).
        """
        stepped = self.do("step", actions)
        if self._row is None:
            return stepped
        *columns, infos = stepped
        if len(self._envs) == 1:
            packed = b"".join([column.tobytes() for column in columns])
        else:
            rows = np.empty(len(self._envs), self._row)
            for name, column in zip(_COLUMNS, columns, strict=True):
                rows[name] = column
            packed = rows.tobytes()
        return (packed, infos) if infos else packed

    def reset(self, seed: list[Any], options: dict[str, Any] | None, mask: Any) -> Any:
        """Return observations and infos, after resetting the environments in `mask` or all."""
        if mask is not None:
            if not mask.any():
                return self._part._observations, ()
            options = {**(options or {}), "reset_mask": mask}
        return self.do("reset", seed=seed, options=options)


def _check_same(checked: tuple[Any, int], reference: tuple[Any, int], mode: Any) -> None:
    """Raise ValueError if two environments cannot be batched. Each is (spaces, index).

    `mode` is an observation_mode, or "shapes" if the bounds of the actions may differ too.
    """
    (env_spaces, number), (first, other) = checked, reference
    for kind, space, other_space in zip(("observation", "action"), env_spaces, first, strict=True):
        may_differ = mode == "shapes" or (kind == "observation" and mode != "same")
        if not (
            is_space_dtype_shape_equiv(space, other_space) if may_differ else space == other_space
        ):
            raise _SpacesError(
                f"the environments have different {kind} spaces: {other_space} of environment"
                f" {other}, {space} of environment {number}"
            )


# -- in the driver ---------------------------------------------------------------------------------


def _partition(
    num_envs: int, num_actors: int | None, max_concurrency: int | None = None
) -> list[slice]:
    """Return the indices of each actor's environments. Raise ValueError for an invalid count."""
    if not num_envs:
        raise ValueError("env_fns is empty: pass one callable for each environment")
    for name, limit in (("num_actors", num_actors), ("max_concurrency", max_concurrency)):
        if limit is not None and not (isinstance(cast(object, limit), Integral) and limit >= 1):
            raise ValueError(f"{name}={limit!r}: it must be 1 or more, or None")
    global_state.runtime()
    if num_actors is None:
        num_actors = max(1, int(cluster_resources().get("CPU", 1)))
    count = min(num_actors, num_envs, max_concurrency or num_actors)
    cuts = [num_envs * index // count for index in range(count + 1)]
    return [slice(*ends) for ends in pairwise(cuts)]


def _split(space: Any, batch: Any, parts: Sequence[slice]) -> list[Any]:
    """Split a batch of actions among the actors. Raise ValueError if its length is wrong."""
    if isinstance(space, spaces.Dict):
        by_key = {key: _split(subspace, batch[key], parts) for key, subspace in space.items()}
        return [{key: cut[index] for key, cut in by_key.items()} for index in range(len(parts))]
    if isinstance(space, spaces.Tuple):
        by_position = [
            _split(subspace, batch[index], parts) for index, subspace in enumerate(space)
        ]
        return [tuple(cut[index] for cut in by_position) for index in range(len(parts))]
    if len(batch) != parts[-1].stop:
        raise ValueError(f"{len(batch)} actions for {parts[-1].stop} environments")
    return [batch[part] for part in parts]


def _concatenate(space: Any, parts: Sequence[Any]) -> Any:
    """Concatenate the actors' batches."""
    if isinstance(space, spaces.Dict):
        return {
            key: _concatenate(subspace, [part[key] for part in parts])
            for key, subspace in space.items()
        }
    if isinstance(space, spaces.Tuple):
        return tuple(
            _concatenate(subspace, [part[index] for part in parts])
            for index, subspace in enumerate(space)
        )
    if isinstance(parts[0], np.ndarray):
        return np.concatenate(parts)
    return tuple(value for part in parts for value in part)


def _with_async_order[Init: Callable[..., None]](init: Init) -> Init:
    """Accept the positional arguments of AsyncVectorEnv too. They begin with a bool."""

    @wraps(init)
    def initialize(self: Any, env_fns: Any, *args: Any, **kwargs: Any) -> None:
        if args and isinstance(args[0], bool):
            named = dict(zip(_ASYNC_PARAMETERS[: len(args)], args, strict=True))
            init(self, env_fns, **named, **kwargs)
        else:
            init(self, env_fns, *args, **kwargs)

    return cast(Init, initialize)


class VectorEnv(gymnasium.vector.VectorEnv[Any, Any, Any]):
    """A vector environment that runs in actors, with the API of Gymnasium's AsyncVectorEnv.

    A step takes as long as the slowest actor. For environments as cheap as CartPole, Gymnasium's
    in-process SyncVectorEnv is often faster than any multi-process one.

    Args:
        env_fns: one function per environment that creates it. They are called only in the actors.
        num_actors: the number of actors, which share the environments evenly. The default is one
            per CPU of the cluster.
        autoreset_mode: the point at which an environment resets after an episode.
        observation_mode: "same", "different", or a batched and a single space, as in Gymnasium.
        max_concurrency: an upper limit for num_actors.
        shared_memory: ignored. Large observations always use the object store.
        copy: ignored. Observations are always new arrays.
        context: any start method of multiprocessing. Actors are new processes with each.
        daemon: ignored. Actors exit with the program and may start processes.
        actor_options: options for the actors, such as num_cpus=1 or scheduling_strategy="SPREAD".

    Raises:
        ValueError: the environments have different spaces. Errors of ``env_fns`` propagate too.
    """

    @_with_async_order
    def __init__(
        self,
        env_fns: Sequence[EnvFactory],
        num_actors: int | None = None,
        autoreset_mode: str | AutoresetMode = "NextStep",
        *,
        observation_mode: str | tuple[Any, Any] = "same",
        max_concurrency: int | None = None,
        shared_memory: bool = True,
        copy: bool = True,
        context: str | None = None,
        daemon: bool = True,
        **actor_options: Any,
    ) -> None:
        self.env_fns = env_fns = list(env_fns)
        self.shared_memory, self.copy, self.daemon = shared_memory, copy, daemon
        self.observation_mode, self.max_concurrency = observation_mode, max_concurrency
        self.num_envs = len(env_fns)
        factories.check_start_method(context)
        self.context, self.worker = context, actor_options.pop("worker", None)
        if self.worker is not None:
            raise errors.OptionError(
                "worker: actors have no pipe to serve: put that code into a gymnasium.Wrapper",
                option="worker",
            )
        self.autoreset_mode = AutoresetMode(autoreset_mode)
        modes = {"observation_mode": observation_mode, "autoreset_mode": self.autoreset_mode}
        self._parts = _partition(self.num_envs, num_actors, max_concurrency)
        self._pending_operation = ""
        self._refs: list[Any] = []
        actor_class = remote(_Stepper).options(**actor_options)
        self._actors: list[Any] = [
            actor_class.remote(env_fns[part], part.start, modes) for part in self._parts
        ]
        try:
            registry = factories.export_registry()
            self._init_spaces(api.get([actor.make.remote(registry) for actor in self._actors]))
        except BaseException:
            self._kill()
            raise

    def _init_spaces(self, replies: list[tuple[Any, ...]]) -> None:
        first, metadata, self.render_mode, _spaces = replies[0]
        for part, (env_spaces, *_rest) in zip(self._parts, replies, strict=True):
            _check_same((env_spaces, part.start), (first, 0), self.observation_mode)
        self.metadata = metadata
        self.single_observation_space, self.single_action_space = first
        if isinstance(self.observation_mode, tuple):
            self.observation_space, self.single_observation_space = self.observation_mode
        elif self.observation_mode == "different":
            own_spaces = [space for *_rest, of_part in replies for space in of_part]
            self.observation_space = batch_differing_spaces(own_spaces)
        else:
            self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self._row = _row_dtype(self.single_observation_space)
        self.action_space = batch_space(self.single_action_space, self.num_envs)

    # -- calls to the actors ---------------------------------------------------------------------

    def _check_open(self, operation: str) -> None:
        if self.closed:
            raise ClosedEnvironmentError(f"{operation} of a VectorEnv after close()")

    def _start_call(self, operation: str, refs: Callable[[], list[Any]]) -> None:
        self._check_open(operation)
        if self._pending_operation:
            raise AlreadyPendingCallError(
                f"{operation} while the results of {self._pending_operation} are awaited",
                self._pending_operation,
            )
        self._refs = refs()
        self._pending_operation = operation

    def _finish_call(self, operation: str, timeout: float | None = None) -> list[Any]:
        """Return the actors' replies to the pending call. Raise GetTimeoutError on timeout."""
        self._check_open(operation)
        if self._pending_operation != operation:
            raise NoAsyncCallError(
                f"{operation} was not called, whose results are awaited", operation
            )
        refs, self._refs, self._pending_operation = self._refs, [], ""
        try:
            replies: list[Any] = api.get(refs, timeout=seconds(timeout))
        except errors.GetTimeoutError as error:
            if isinstance(error, errors.TaskError):
                raise  # An environment raised it.
            raise _TimeoutError(
                f"{operation}_wait() has timed out after {timeout} s", timeout_s=timeout or 0
            ) from None
        except errors.ActorError as error:
            for part, ref in zip(self._parts, refs, strict=True):
                if ref.done() and isinstance(ref.exception(), errors.ActorError):
                    first, last = part.start, part.stop - 1
                    which = f"s {first} to {last}" if last > first else f" {first}"
                    error.add_note(f"Environment{which} ran in that actor.")
            raise
        return replies

    def _infos(self, parts: Iterator[Sequence[Info]]) -> dict[str, Any]:
        infos: dict[str, Any] = {}
        for part, part_infos in zip(self._parts, parts, strict=True):
            for number, info in part_infos:
                infos = self._add_info(infos, info, part.start + number)
        return infos

    # -- Gymnasium's API -------------------------------------------------------------------------

    def reset(
        self,
        *,
        seed: int | Sequence[int | None] | None = None,
        options: dict[str, Any] | None = None,
    ) -> tuple[Any, dict[str, Any]]:
        """Reset the environments, and return their observations and infos.

        Args:
            seed: one seed per environment, or an int that is incremented for each environment.
            options: passed to each environment. Its "reset_mask", a boolean array, selects the
                environments to reset.
        """
        self.reset_async(seed, options)
        return self.reset_wait()

    def reset_async(
        self, seed: int | Sequence[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> None:
        """Start a reset. reset_wait() returns its result."""
        if seed is None or isinstance(seed, int):
            seeds = [None if seed is None else seed + index for index in range(self.num_envs)]
        else:
            seeds = list(seed)
        if len(seeds) != self.num_envs:
            raise ValueError(f"{len(seeds)} seeds for {self.num_envs} environments")
        options = dict(options) if options is not None else None
        mask = None if options is None else options.pop("reset_mask", None)
        if mask is not None and (
            getattr(mask, "dtype", None) != np.bool_
            or mask.shape != (self.num_envs,)
            or not mask.any()
        ):
            raise _MaskError(
                f"reset_mask must be an array of {self.num_envs} bools, at least one of"
                f" them true, not {mask!r}"
            )
        self._start_call(
            "reset",
            lambda: [
                actor.reset.remote(seeds[part], options, None if mask is None else mask[part])
                for actor, part in zip(self._actors, self._parts, strict=True)
            ],
        )

    def reset_wait(self, timeout: float | None = None) -> tuple[Any, dict[str, Any]]:
        """Return the result of reset_async(). Raise GetTimeoutError after ``timeout`` seconds."""
        observations, infos = zip(*self._finish_call("reset", timeout), strict=True)
        return _concatenate(self.single_observation_space, observations), self._infos(iter(infos))

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Take one action in each environment.

        Returns:
            The observations, rewards, terminations, truncations and infos.
        """
        self.step_async(actions)
        return self.step_wait()

    def step_async(self, actions: Any) -> None:
        """Start a step. step_wait() returns its result."""
        space, parts = self.single_action_space, self._parts
        self._start_call(
            "step",
            lambda: [
                actor.step.remote(part_actions)
                for actor, part_actions in zip(
                    self._actors, _split(space, actions, parts), strict=True
                )
            ],
        )

    def step_wait(self, timeout: float | None = None) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Return the result of step_async(). Raise GetTimeoutError after ``timeout`` seconds."""
        replies = self._finish_call("step", timeout)
        if self._row is not None:
            return self._unpacked(replies, self._row)
        observations, rewards, terminated, truncated, infos = zip(*replies, strict=True)
        return (
            _concatenate(self.single_observation_space, observations),
            np.concatenate(rewards),
            np.concatenate(terminated),
            np.concatenate(truncated),
            self._infos(iter(infos)),
        )

    def _unpacked(
        self, replies: list[Any], row: np.dtype[Any]
    ) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        pairs = [reply if type(reply) is tuple else (reply, ()) for reply in replies]
        rows = np.frombuffer(b"".join([packed for packed, _infos in pairs]), row)
        observations, rewards, terminated, truncated = (rows[name].copy() for name in _COLUMNS)
        return (
            observations,
            rewards,
            terminated,
            truncated,
            self._infos(infos for _packed, infos in pairs),
        )

    def render(self) -> tuple[Any, ...]:
        """Return the rendered frame of each environment."""
        return self.call("render")

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Call a method or read an attribute of each environment, and return the results."""
        self.call_async(name, *args, **kwargs)
        return self.call_wait()

    def call_async(self, name: str, /, *args: Any, **kwargs: Any) -> None:
        """Start a call(). call_wait() returns its result."""
        actors = self._actors
        self._start_call(
            "call", lambda: [a.do.remote("call", name, *args, **kwargs) for a in actors]
        )

    def call_wait(self, timeout: float | None = None) -> tuple[Any, ...]:
        """Return the result of call_async(). Raise GetTimeoutError after ``timeout`` seconds."""
        return tuple(value for part in self._finish_call("call", timeout) for value in part)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of each environment."""
        return self.call(name)

    def set_attr(self, name: str, values: Any) -> None:
        """Set an attribute of each environment. A list or tuple gives each its own value."""
        per_env = list(values) if isinstance(values, (list, tuple)) else [values] * self.num_envs
        if len(per_env) != self.num_envs:
            raise ValueError(f"{len(per_env)} values for {self.num_envs} environments")
        self._start_call(
            "set_attr",
            lambda: [
                actor.do.remote("set_attr", name, per_env[part])
                for actor, part in zip(self._actors, self._parts, strict=True)
            ],
        )
        self._finish_call("set_attr")

    @property
    def np_random(self) -> Any:
        """Copies of the environments' random generators."""
        return self.get_attr("np_random")

    @np_random.setter
    def np_random(self, value: Any) -> None:
        self.set_attr("np_random", value)

    @property
    def np_random_seed(self) -> Any:
        """The seeds of the environments' random generators."""
        return self.get_attr("np_random_seed")

    def close_extras(self, timeout: float | None = _CLOSE_S, terminate: bool = False) -> None:
        """Close the environments, and kill the actors even if that fails.

        Args:
            timeout: the time that the environments get to close, in seconds.
            terminate: if true, kill the actors without closing the environments.
        """
        try:
            if not terminate:
                closing = [actor.do.remote("close") for actor in self._actors]
                api.wait(closing, num_returns=len(closing), timeout=timeout)
        finally:
            self._kill()

    def __del__(self) -> None:
        """Do nothing: the actors exit with their handles. Before 1.3, Gymnasium closes here."""

    def _kill(self) -> None:
        for actor in self._actors:
            api.kill(actor)
