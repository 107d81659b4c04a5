"""VectorEnv: a Gymnasium vector environment whose environments live in actors, on any node.

What    VectorEnv, with the results of gymnasium's SyncVectorEnv for the same seeds. Each actor
        steps several environments, so that a step costs a call an actor and not one each.
Never   has rules of its own for resets or infos: those of the installed gymnasium decide.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from numbers import Integral
from typing import TYPE_CHECKING, Any, SupportsIndex, cast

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
from gymnasium.vector import SyncVectorEnv
from gymnasium.vector.utils import batch_differing_spaces, batch_space, create_empty_array

from zray import _global_state, api, errors
from zray._decorators import remote
from zray.options.timeout import seconds
from zray.state import cluster_resources

if TYPE_CHECKING:
    from gymnasium.vector import AutoresetMode

    _SyncVectorEnv = SyncVectorEnv[Any, Any]
else:
    _SyncVectorEnv = SyncVectorEnv  # It is generic only from gymnasium 1.4 on.

_MODES: Any = getattr(gymnasium.vector, "AutoresetMode", None)
"""None in gymnasium 1.0, which resets at the next step and has no reset_mask."""
_REFUSED = {
    "context": "zray starts its workers in its own way",
    "worker": "the environments run in actors: put that code into a gymnasium.Wrapper",
}

Make = Callable[[], Any]
Info = tuple[int, dict[str, Any]]
"""What an environment tells, and its number."""

_CLOSE_S = 10.0
"""Environments have so long to close, such as to write a video."""


_ROW_BYTES_MAX = 1024
"""Larger observations are pickled, which copies them less often."""
_COLUMNS = ("observation", "reward", "ended", "cut")


class _TimeoutError(errors.GetTimeoutError, multiprocessing.TimeoutError):
    """An actor is late. Handlers for AsyncVectorEnv's error catch it too."""


class _SpacesError(ValueError, RuntimeError):
    """The spaces of two environments do not fit. Gymnasium raises RuntimeError for that."""


class _MaskError(ValueError, TypeError):
    """A reset_mask is malformed. Gymnasium raises either of the two."""


def _row_of(space: Any) -> np.dtype[Any] | None:
    """Return a type for what one environment tells of a step; None: it is no small array.

    Of each actor four small arrays would be pickled, and put together with those of the others,
    which takes longer than a step of CartPole. Bytes of rows need only be joined.
    """
    batch = create_empty_array(space, 1)
    if not isinstance(batch, np.ndarray) or batch.dtype.hasobject or batch.nbytes > _ROW_BYTES_MAX:
        return None
    types = ((batch.dtype, batch.shape[1:]), np.float64, np.bool_, np.bool_)
    return np.dtype(list(zip(_COLUMNS, types, strict=True)))


# -- in an actor -----------------------------------------------------------------------------------


class _Numbered(list[Any]):
    """The environments of an actor; it knows which one was turned to last."""

    last = 0

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        self.last = cast(int, index)
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Any]:
        for index in range(len(self)):
            yield self[index]


class _Part(_SyncVectorEnv):
    """The environments of one actor. What each tells goes to the driver as it is."""

    def _add_info(self, vector_infos: Any, env_info: dict[str, Any], env_num: int) -> Any:
        if env_info:
            vector_infos = vector_infos or []
            vector_infos.append((env_num, env_info))
        return vector_infos


class _Stepper:
    """The actor.

    Args:
        makers: make its environments.
        first: the number of the first one.
        modes: observation_mode and autoreset_mode, for SyncVectorEnv.
    """

    _part: _Part
    _envs: _Numbered
    _row: np.dtype[Any] | None

    def __init__(self, makers: Sequence[Make], first: int, modes: dict[str, Any]) -> None:
        self._makers = makers
        self._first = first
        self._modes = modes
        self._spaces: tuple[Any, Any] | None = None

    def _make(self, number: int, make: Make) -> Any:
        try:
            env = make()
        except Exception as error:
            error.add_note(f"Raised as environment {number} was made.")
            raise
        found = env.observation_space, env.action_space
        if self._spaces is None:
            self._spaces = found
        _check_same((found, number), (self._spaces, self._first), self._modes["observation_mode"])
        return env

    def make(self) -> tuple[Any, ...]:
        """Make the environments; returns what all have in common.

        What raises in here keeps its type. In __init__ it would be the death of an actor.
        """
        made = [partial(self._make, *each) for each in enumerate(self._makers, self._first)]
        self._part = part = _Part(made, copy=False, **self._modes)
        part.envs = self._envs = _Numbered(part.envs)
        self._row = _row_of(part.single_observation_space)
        of_each = [env.observation_space for env in part.envs]
        return (of_each[0], part.single_action_space), part.metadata, part.render_mode, of_each

    def do(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the part, and name the environment that raises."""
        try:
            return getattr(self._part, method)(*args, **kwargs)
        except Exception as error:
            error.add_note(f"Raised in environment {self._first + self._envs.last}.")
            raise

    def step(self, actions: Any) -> Any:
        """Return observations, rewards, what has ended and was cut off, and the infos.

        Where the observations are small, all but the infos is one value of bytes: see _row_of().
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

    def reset(self, seed: list[Any], options: dict[str, Any] | None, chosen: Any) -> Any:
        """Return observations and infos; of those chosen alone, where it is not None."""
        if chosen is not None:
            if not chosen.any():
                return self._part._observations, ()
            options = {**(options or {}), "reset_mask": chosen}
        return self.do("reset", seed=seed, options=options)


def _check_same(checked: tuple[Any, int], reference: tuple[Any, int], mode: Any) -> None:
    """Raise ValueError if two environments can't be batched. Each is (its spaces, its number)."""
    (found, number), (first, other) = checked, reference
    for what, one, another in zip(("observation", "action"), found, first, strict=True):
        may_differ = what == "observation" and mode != "same"
        if not (is_space_dtype_shape_equiv(one, another) if may_differ else one == another):
            raise _SpacesError(
                f"the environments have different {what} spaces: {another} of environment {other},"
                f" {one} of environment {number}"
            )


# -- in the driver ---------------------------------------------------------------------------------


def _cut(space: Any, batch: Any, parts: Sequence[slice]) -> list[Any]:
    """Return what each part gets of the actions of all environments.

    Raises ValueError where there are more or fewer actions than environments.
    """
    if isinstance(space, spaces.Dict):
        by_key = {key: _cut(each, batch[key], parts) for key, each in space.items()}
        return [{key: cut[at] for key, cut in by_key.items()} for at in range(len(parts))]
    if isinstance(space, spaces.Tuple):
        each_cut = [_cut(each, batch[at], parts) for at, each in enumerate(space)]
        return [tuple(cut[at] for cut in each_cut) for at in range(len(parts))]
    if len(batch) != parts[-1].stop:
        raise ValueError(f"{len(batch)} actions for {parts[-1].stop} environments")
    return [batch[part] for part in parts]


def _joined(space: Any, parts: Sequence[Any]) -> Any:
    """Return the batch that these are the parts of."""
    if isinstance(space, spaces.Dict):
        return {key: _joined(each, [part[key] for part in parts]) for key, each in space.items()}
    if isinstance(space, spaces.Tuple):
        return tuple(_joined(each, [part[at] for part in parts]) for at, each in enumerate(space))
    if isinstance(parts[0], np.ndarray):
        return np.concatenate(parts)
    return tuple(value for part in parts for value in part)


class VectorEnv(gymnasium.vector.VectorEnv[Any, Any, Any]):
    """Environments in actors, with the API of gymnasium's AsyncVectorEnv.

    A step takes as long as the slowest actor. For environments as quick as CartPole gymnasium's
    SyncVectorEnv, in this process, is often quicker than any processes are.

    Args:
        env_fns: one callable for each environment. They run in the actors alone.
        num_actors: they share the environments evenly; None: one for each CPU of the cluster.
        autoreset_mode: when to reset an environment after an episode; needs gymnasium 1.1.
        observation_mode: "same", "different", or a batched and a single space, as in gymnasium.
        max_concurrency: environments that run at once, at most; it limits num_actors.
        shared_memory: either value works; large observations always use the object store.
        copy: either value works; observations are always new arrays.
        daemon: either value works; actors end with the program and may start processes.
        actor_options: such as num_cpus=1 or scheduling_strategy="SPREAD".

    Raises ValueError where the environments have different spaces, and what a callable raises.
    """

    def __init__(
        self,
        env_fns: Sequence[Make],
        num_actors: int | None = None,
        autoreset_mode: str | AutoresetMode = "NextStep",
        *,
        observation_mode: str | tuple[Any, Any] = "same",
        max_concurrency: int | None = None,
        shared_memory: bool = True,
        copy: bool = True,
        daemon: bool = True,
        **actor_options: Any,
    ) -> None:
        self.env_fns = env_fns = list(env_fns)
        self.shared_memory, self.copy, self.daemon = shared_memory, copy, daemon
        self.observation_mode, self.max_concurrency = observation_mode, max_concurrency
        self.num_envs = len(env_fns)
        if not env_fns:
            raise ValueError("env_fns is empty: it has a callable for each environment")
        for name, limit in (("num_actors", num_actors), ("max_concurrency", max_concurrency)):
            if limit is not None and not (isinstance(cast(object, limit), Integral) and limit >= 1):
                raise ValueError(f"{name}={limit!r}: it is 1 or more, or None")
        for name, instead in _REFUSED.items():
            if actor_options.pop(name, None) is not None:
                raise errors.OptionError(f"{name}: {instead}", option=name)
        modes: dict[str, Any] = {"observation_mode": observation_mode}
        if _MODES is not None:
            self.autoreset_mode = modes["autoreset_mode"] = _MODES(autoreset_mode)
        elif autoreset_mode != "NextStep":
            raise errors.OptionError(
                f"autoreset_mode={autoreset_mode!r} needs gymnasium 1.1 or newer",
                option="autoreset_mode",
            )
        _global_state.runtime()
        if num_actors is None:
            num_actors = max(1, int(cluster_resources().get("CPU", 1)))
        count = min(num_actors, self.num_envs, max_concurrency or num_actors)
        cuts = [self.num_envs * at // count for at in range(count + 1)]
        self._parts = [slice(*ends) for ends in pairwise(cuts)]
        self._waits_for = ""
        self._refs: list[Any] = []
        make = remote(_Stepper).options(**actor_options)
        self._actors: list[Any] = [
            make.remote(env_fns[part], part.start, modes) for part in self._parts
        ]
        try:
            self._take_over(api.get([actor.make.remote() for actor in self._actors]))
        except BaseException:
            self._kill()
            raise

    def _take_over(self, found: list[tuple[Any, ...]]) -> None:
        first, metadata, self.render_mode, _spaces = found[0]
        for part, (each, *_rest) in zip(self._parts, found, strict=True):
            _check_same((each, part.start), (first, 0), self.observation_mode)
        self.metadata = metadata
        self.single_observation_space, self.single_action_space = first
        if isinstance(self.observation_mode, tuple):
            self.observation_space, self.single_observation_space = self.observation_mode
        elif self.observation_mode == "different":
            own_spaces = [space for *_rest, of_part in found for space in of_part]
            self.observation_space = batch_differing_spaces(own_spaces)
        else:
            self.observation_space = batch_space(self.single_observation_space, self.num_envs)
        self._row = _row_of(self.single_observation_space)
        self.action_space = batch_space(self.single_action_space, self.num_envs)

    # -- asking the actors -----------------------------------------------------------------------

    def _check_open(self, what: str) -> None:
        if self.closed:
            raise ClosedEnvironmentError(f"{what} of a VectorEnv after close()")

    def _begin(self, what: str, refs: Callable[[], list[Any]]) -> None:
        self._check_open(what)
        if self._waits_for:
            raise AlreadyPendingCallError(
                f"{what} while the results of {self._waits_for} are awaited", self._waits_for
            )
        self._refs = refs()
        self._waits_for = what

    def _end(self, what: str, timeout: float | None = None) -> list[Any]:
        """Return what the actors have answered; raises GetTimeoutError where one is late."""
        self._check_open(what)
        if self._waits_for != what:
            raise NoAsyncCallError(f"{what} was not called, whose results are awaited", what)
        refs, self._refs, self._waits_for = self._refs, [], ""
        try:
            answers: list[Any] = api.get(refs, timeout=seconds(timeout))
        except errors.GetTimeoutError as error:
            if isinstance(error, errors.TaskError):
                raise  # An environment has raised it.
            raise _TimeoutError(
                f"{what}_wait() has timed out after {timeout} s", timeout_s=timeout or 0
            ) from None
        except errors.ActorError as error:
            for part, ref in zip(self._parts, refs, strict=True):
                if ref.done() and isinstance(ref.exception(), errors.ActorError):
                    first, last = part.start, part.stop - 1
                    who = f"s {first} to {last}" if last > first else f" {first}"
                    error.add_note(f"Environment{who} lived there.")
            raise
        return answers

    def _infos(self, parts: Iterator[Sequence[Info]]) -> dict[str, Any]:
        infos: dict[str, Any] = {}
        for part, told in zip(self._parts, parts, strict=True):
            for number, info in told:
                infos = self._add_info(infos, info, part.start + number)
        return infos

    # -- as gymnasium has it ---------------------------------------------------------------------

    def reset(
        self,
        *,
        seed: int | Sequence[int | None] | None = None,
        options: dict[str, Any] | None = None,
    ) -> tuple[Any, dict[str, Any]]:
        """Begin all episodes anew; returns observations and infos.

        Args:
            seed: of the first environment, the others get the numbers behind it; or one for each.
            options: for each environment. "reset_mask" in it is an array of bool for which ones.
        """
        self.reset_async(seed, options)
        return self.reset_wait()

    def reset_async(
        self, seed: int | Sequence[int | None] | None = None, options: dict[str, Any] | None = None
    ) -> None:
        """Begin a reset; reset_wait() returns its result."""
        if seed is None or isinstance(seed, int):
            seeds = [None if seed is None else seed + at for at in range(self.num_envs)]
        else:
            seeds = list(seed)
        if len(seeds) != self.num_envs:
            raise ValueError(f"{len(seeds)} seeds for {self.num_envs} environments")
        options = dict(options) if options is not None else None
        chosen = None if options is None or _MODES is None else options.pop("reset_mask", None)
        if chosen is not None and (
            getattr(chosen, "dtype", None) != np.bool_
            or chosen.shape != (self.num_envs,)
            or not chosen.any()
        ):
            raise _MaskError(
                f"reset_mask is an array of {self.num_envs} bools, at least one of them true, and"
                f" not {chosen!r}"
            )
        self._begin(
            "reset",
            lambda: [
                actor.reset.remote(seeds[part], options, None if chosen is None else chosen[part])
                for actor, part in zip(self._actors, self._parts, strict=True)
            ],
        )

    def reset_wait(self, timeout: float | None = None) -> tuple[Any, dict[str, Any]]:
        """Return what reset() does. Raises GetTimeoutError after ``timeout`` seconds."""
        observations, infos = zip(*self._end("reset", timeout), strict=True)
        return _joined(self.single_observation_space, observations), self._infos(iter(infos))

    def step(self, actions: Any) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Take an action in each environment.

        Returns:
            Observations, rewards, which episodes have ended, which were cut off, and infos.
        """
        self.step_async(actions)
        return self.step_wait()

    def step_async(self, actions: Any) -> None:
        """Begin a step; step_wait() returns what comes of it."""
        space, parts = self.single_action_space, self._parts
        self._begin(
            "step",
            lambda: [
                actor.step.remote(its)
                for actor, its in zip(self._actors, _cut(space, actions, parts), strict=True)
            ],
        )

    def step_wait(self, timeout: float | None = None) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        """Return what step() does. Raises GetTimeoutError after ``timeout`` seconds."""
        answers = self._end("step", timeout)
        if self._row is not None:
            return self._unpacked(answers, self._row)
        observations, rewards, ended, cut, infos = zip(*answers, strict=True)
        return (
            _joined(self.single_observation_space, observations),
            np.concatenate(rewards),
            np.concatenate(ended),
            np.concatenate(cut),
            self._infos(iter(infos)),
        )

    def _unpacked(
        self, answers: list[Any], row: np.dtype[Any]
    ) -> tuple[Any, Any, Any, Any, dict[str, Any]]:
        told = [each if type(each) is tuple else (each, ()) for each in answers]
        rows = np.frombuffer(b"".join([packed for packed, _infos in told]), row)
        observations, rewards, ended, cut = (rows[name].copy() for name in _COLUMNS)
        return observations, rewards, ended, cut, self._infos(infos for _packed, infos in told)

    def render(self) -> tuple[Any, ...]:
        """Return what each environment renders."""
        return self.call("render")

    def call(self, name: str, *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Call a method of each environment, or read an attribute; returns a value for each."""
        self.call_async(name, *args, **kwargs)
        return self.call_wait()

    def call_async(self, name: str, /, *args: Any, **kwargs: Any) -> None:
        """Begin a call(); call_wait() returns its result."""
        actors = self._actors
        self._begin("call", lambda: [a.do.remote("call", name, *args, **kwargs) for a in actors])

    def call_wait(self, timeout: float | None = None) -> tuple[Any, ...]:
        """Return what call() does. Raises GetTimeoutError after ``timeout`` seconds."""
        return tuple(value for part in self._end("call", timeout) for value in part)

    def get_attr(self, name: str) -> tuple[Any, ...]:
        """Return an attribute of each environment."""
        return self.call(name)

    def set_attr(self, name: str, values: Any) -> None:
        """Set an attribute of each environment: a value for each in a list or tuple, or one."""
        each = list(values) if isinstance(values, (list, tuple)) else [values] * self.num_envs
        if len(each) != self.num_envs:
            raise ValueError(f"{len(each)} values for {self.num_envs} environments")
        self._begin(
            "set_attr",
            lambda: [
                actor.do.remote("set_attr", name, each[part])
                for actor, part in zip(self._actors, self._parts, strict=True)
            ],
        )
        self._end("set_attr")

    @property
    def np_random(self) -> Any:
        """The random generators of the environments, as copies."""
        return self.get_attr("np_random")

    @np_random.setter
    def np_random(self, value: Any) -> None:
        self.set_attr("np_random", value)

    @property
    def np_random_seed(self) -> Any:
        """The seeds of those."""
        return self.get_attr("np_random_seed")

    def close_extras(self, timeout: float | None = _CLOSE_S, terminate: bool = False) -> None:
        """Close the environments, and end the actors whatever comes of that.

        Args:
            timeout: seconds the environments have for it.
            terminate: end the actors at once, without closing the environments.
        """
        try:
            if not terminate:
                closing = [actor.do.remote("close") for actor in self._actors]
                api.wait(closing, num_returns=len(closing), timeout=timeout)
        finally:
            self._kill()

    def __del__(self) -> None:
        """Let the actors end with their handles. Before 1.3 gymnasium calls close() here."""

    def _kill(self) -> None:
        for actor in self._actors:
            api.kill(actor)
