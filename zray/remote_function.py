"""Functions whose calls are tasks.

What    RemoteFunction (.remote, .map, .options), and what a call returns by its num_returns.
Never   starts zray on import: the first .remote() does, as in Ray.
"""

from __future__ import annotations

import inspect
import marshal
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, repeat
from math import inf
from operator import is_
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from zray import _global_state, errors
from zray._method_signature import fitting
from zray.client.actor_client import STREAMING
from zray.client.arguments import encode_arguments
from zray.client.core_worker import Runtime
from zray.client.placement_groups import check_request, where_of
from zray.client.runtime_env import for_everywhere, variables_of
from zray.options.table import TaskOptions
from zray.protocol.specs import TaskSpec
from zray.refs import ObjectRef
from zray.serialization import snapshots
from zray.serialization.annotations import signature_of
from zray.serialization.reducers import dump_by_value
from zray.session.batches import TaskClass

if TYPE_CHECKING:
    from zray.client.arguments import Arguments
    from zray.dag import FunctionNode
    from zray.serialization.closure_tasks import Family

_VARIANTS_MAX = 256
_NAMES_MAX = 32
"""So many names of a function's tasks are of kinds, it seems. With more each task has its own."""
_NAME_LENGTH_MAX = 255
_MARSHAL_VERSION = 2
_OPTION_MODULES = ("zray.util.scheduling_strategies", "zray.util.placement_group")
"""Values of options that programs make anew for each call: their fields say all."""
_ATOMS = frozenset((int, float, bool, str, bytes, type(None), type))


def key_of(options: Any) -> Any:
    """Return what options of the same values have in common; None where they may change."""
    try:
        # As mostly: plain values. This version writes the same for all that are equal in type too.
        return marshal.dumps(options, _MARSHAL_VERSION)
    except ValueError:
        return _key_of_parts(options)


def _key_of_parts(options: Any) -> Any:
    kind = type(options)
    if kind in _ATOMS or isinstance(options, bytes):  # A group's id is bytes, with a method.
        return kind, options
    if kind is dict:
        items: Iterable[Any] = chain.from_iterable(options.items())
    elif kind is list or kind is tuple:
        items = options
    elif kind.__module__ in _OPTION_MODULES:
        names = [name for each in kind.__mro__ for name in getattr(each, "__slots__", ())]
        items = [getattr(options, name) for name in names]
    else:
        return None
    parts = tuple(map(_key_of_parts, items))
    return None if None in parts else (kind, parts)


def returns_of(given: Any, function: Any) -> int:
    """Return the number of returns: STREAMING for generators unless told otherwise."""
    if given is None:
        generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        return STREAMING if generator else 1
    if given == "dynamic":
        return 1
    return STREAMING if given == "streaming" else int(given)


def _spreading(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `function` for a map over several iterables, whose bulk items arrive as one tuple."""

    def call(*args: Any) -> Any:
        return function(*args[0]) if len(args) == 1 else function(*args)

    for name in ("__name__", "__qualname__", "__module__", "__doc__"):
        setattr(call, name, getattr(function, name, None) or getattr(call, name))
    return call


def packed_retry_types(given: Any) -> bytes | None:
    """Pickle what retry_exceptions names, for the worker: classes, or all exceptions for True."""
    if given is False:
        return None
    return dump_by_value((Exception,) if given is True else tuple(given))


def packed_spec(parts: Any) -> bytes:
    """Pack plain values: a key to compare by, or a name that carries options."""
    packed: Any = msgpack.packb(parts)
    return bytes(packed)


def refs_of(runtime: Runtime, number: int, returns: int) -> Any:
    """Return what ``.remote()`` gives for a task of ``returns`` returns."""
    if returns == 1:
        return ObjectRef(runtime, number)
    if returns == STREAMING:
        return runtime.tasks.stream(number)
    if returns == 0:
        ObjectRef(runtime, number)  # Made and dropped: its outcome is let go when it arrives.
        return None
    return [ObjectRef(runtime, index << 40 | number) for index in range(returns)]


class _Sent(NamedTuple):
    """How the code of a function went to the GCS. Threads that send it at once may differ in it."""

    runtime: Runtime
    function_id: bytes
    refs: list[Any]
    classes: dict[bytes, TaskClass]
    """By packed spec: f.options(...) in a loop declares each variant once."""
    latest: list[Any]
    """What a function with this code asked for last, and the class that was declared for it."""
    values: tuple[Any, ...] = ()
    """What the code takes ahead of the arguments, where other functions share it."""
    family: Family | None = None
    """Those functions."""


class _Code:
    """What a function and its variants by .options() share: its bytes travel once."""

    __slots__ = ("names", "sent")

    def __init__(self) -> None:
        self.sent: _Sent | None = None
        self.names = 0
        """How many variants were given one."""


def _sent(runtime: Runtime, function: Callable[..., Any], *, alone: bool) -> _Sent:
    """Have the code of a function sent, unless that of one made by the same line was."""
    found = None if alone else runtime.functions.families.find(function)
    if found is None:
        return _Sent(runtime, *runtime.functions.export(function), {}, [])
    family, values = found
    if family.sent is None:
        family.sent = _sent(runtime, family.function, alone=True)
    shared: _Sent = family.sent
    return _Sent(*shared[:5], values, family)


def _whole(family: Family, values: tuple[Any, ...]) -> Any:
    """Return a function with the values that its code takes, for map(): items are arguments."""
    whole: Any = partial(family.function, *values)
    whole.__name__, whole.__qualname__ = family.qualname.rpartition(".")[2], family.qualname
    return whole


class CalledWithOptions:
    """Ray's older way to write ``x.options(...).remote(...)``, for all that has both."""

    __slots__ = ()

    def _remote(
        self: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        return self.options(**options).remote(*(args or ()), **(kwargs or {}))


class RemoteFunction(CalledWithOptions):
    """A function whose calls are tasks. Made by @zray.remote."""

    def __init__(
        self, function: Callable[..., Any], options: TaskOptions, code: _Code | None = None
    ) -> None:
        self._function = function
        self._options = options
        self._is_dynamic = options.num_returns == "dynamic"
        generates = inspect.isgeneratorfunction(function)
        if self._is_dynamic and not generates:
            raise errors.OptionError(
                'num_returns="dynamic" can only be used with generator functions, and'
                f" {getattr(function, '__name__', function)} is none",
                option="num_returns",
            )
        self._has_one_ref = self._is_dynamic or (options.num_returns == 1 and generates)
        """Something stands in its place at the worker."""
        self._code = code if code is not None and not self._has_one_ref else _Code()
        self._name = options.name or str(getattr(function, "__name__", function))
        self._has_names = False
        """Whether it submits for _Named, and for nobody else."""
        self._returns = returns_of(options.num_returns, function)
        if options.speculate and self._returns == STREAMING:
            options.refuse_speculation()
        self._args_min, self._args_max = positional(function)
        self._runtime: Runtime | None = None
        self._group: list[Any] | None = None
        """What the runtime captured for its placement group when this was prepared."""
        self._task: tuple[TaskClass, tuple[Any, ...], Family | None] | None = None
        """What is submitted, and with what values: see _Sent."""
        self._fitting: set[tuple[object, ...]] = set()
        """How many positional arguments and which names were given in calls that fit."""
        self._spread_alone: tuple[tuple[Any, ...], RemoteFunction] | None = None
        """Its values, and what has them in it: map() gives each task an item and nothing else."""
        self._spread: RemoteFunction | None = None
        """Takes what map() has of several iterables as one item."""
        self._variants: dict[Any, RemoteFunction] = {}
        """By the options given: f.options(...) in a loop makes one."""
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", self._name)
        self.__qualname__ = getattr(function, "__qualname__", self._name)
        self.__module__ = function.__module__
        self.__wrapped__ = function

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        """Refuse: a call that runs here and one that runs elsewhere must not look alike."""
        raise TypeError(
            f"remote function {self._name} cannot be called directly: use"
            f" {self.__name__}.remote(...), or {self.__name__}.__wrapped__(...)"
            " to run it here"
        )

    def options(self, **options: Any) -> RemoteFunction:
        """Return the same function with other options (see docs/reference/options.md)."""
        key = key_of(options)
        variant = None if key is None else self._variants.get(key)
        if variant is not None:
            return variant
        if "name" in options:
            self._code.names += 1
            if self._code.names > _NAMES_MAX and (named := self._named(options)) is not None:
                return named
        return self._variant(key, self._options.merged(options))

    def _variant(
        self, key: Any, options: TaskOptions, *, has_names: bool = False
    ) -> RemoteFunction:
        """Make one with other options, and keep it by their key where they have one."""
        code = None if self._has_one_ref else self._code
        variant = RemoteFunction(self._function, options, code)
        variant._has_names = has_names
        if key is not None:
            if len(self._variants) >= _VARIANTS_MAX:
                self._variants.clear()
            self._variants[key] = variant
        return variant

    def _named(self, options: dict[str, Any]) -> RemoteFunction | None:
        """Return one whose tasks take their name along; None: they need a class of that name."""
        others = options.copy()
        name = others.pop("name")
        key = key_of(others)
        is_usual = type(name) is str and name.isprintable() and 0 < len(name) <= _NAME_LENGTH_MAX
        if key is None or not is_usual:
            return None
        unnamed = self._variants.get(("unnamed", key))
        if unnamed is None:
            unnamed = self._variant(("unnamed", key), self._options.merged(others), has_names=True)
        # What tasks take is learnt by name, and second runs are told from first ones by it.
        is_apart = unnamed._options.speculate or unnamed._options.learns
        return None if is_apart else _Named(unnamed, name)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit one task; returns its ObjectRef (a list, a generator or None by num_returns).

        Raises:
            TypeError: the arguments do not fit the function.
            SerializationError: the function or an argument cannot be pickled.
            UnschedulableError: no node could ever meet the resources asked for.
        """
        return self._submit(args, kwargs, "")

    def _submit(self, args: tuple[Any, ...], kwargs: dict[str, Any], name: str) -> Any:
        if kwargs:
            given = (len(args), *kwargs)
            if given not in self._fitting:
                signature_of(self._function).bind(*args, **kwargs)
                if len(self._fitting) < _VARIANTS_MAX:  # Names for **kwargs may have no end.
                    self._fitting.add(given)
        elif not self._args_min <= len(args) <= self._args_max:
            signature_of(self._function).bind(*args)
        runtime, returns = _global_state.runtime_if_ready(), self._returns
        try:
            if runtime is not None and runtime.lock._is_owned():
                runtime.connection.refuse_reentry()
            if (
                runtime is None
                or runtime is not self._runtime
                or runtime.job.captured_group is not self._group
            ):
                runtime = self._prepare()
            assert self._task is not None
            task_class, values, _family = self._task
            call_args = values + args if values else args
            streaming = returns == STREAMING
            number = runtime.tasks.submit(
                task_class, call_args, kwargs, streaming=streaming, name=name
            )
        except errors.ReentrantWaitError:  # A handler has interrupted zray in this thread.
            runtime = _global_state.runtime()
            encoded = encode_arguments(runtime, args, kwargs).snapshot()
            return runtime.deferred.add(partial(self._submit_deferred, encoded, name), returns)
        if runtime.hooks.on_submitted is not None:
            runtime.hooks.on_submitted(number)
        if returns == 1:
            return ObjectRef(runtime, number)
        return refs_of(runtime, number, returns)

    def _submit_deferred(self, encoded: Arguments, name: str) -> Any:
        runtime, task_class = self._without_values()
        number = runtime.tasks.submit(task_class, (encoded,), {}, name=name)
        if runtime.hooks.on_submitted is not None:
            runtime.hooks.on_submitted(number)
        return refs_of(runtime, number, self._returns)

    def _without_values(self) -> tuple[Runtime, TaskClass]:
        """Return a task class that takes the caller's arguments and no closure values."""
        runtime = _global_state.runtime()
        if runtime is not self._runtime or runtime.job.captured_group is not self._group:
            self._prepare()
        assert self._task is not None
        task_class, values, family = self._task
        if not values:
            return runtime, task_class
        assert family is not None
        if self._spread_alone is None or self._spread_alone[0] is not values:
            whole = RemoteFunction(_whole(family, values), self._options)
            whole._has_names = self._has_names
            self._spread_alone = values, whole
        return self._spread_alone[1]._without_values()

    def bind(self, /, *args: Any, **kwargs: Any) -> FunctionNode:
        """Return a step of a graph that runs when its execute() is called."""
        from zray.dag import FunctionNode

        return FunctionNode(self.remote, args, kwargs)

    def map(self, items: Iterable[Any], *others: Iterable[Any]) -> Sequence[ObjectRef[Any]]:
        """Submit a task for each item; returns their refs, made lazily.

        Of several iterables each task gets an item, and the shortest one ends it, as in map().
        """
        if not others:
            runtime, task_class = self._without_values()
            self._check_map(1)
            return runtime.tasks.submit_map(task_class, items)
        self._check_map(1 + len(others))
        if self._spread is None:
            self._spread = RemoteFunction(_spreading(self._function), self._options)
        calls: Iterable[Any] = zip(items, *others, strict=False)
        if all(type(each) in (list, tuple, range, repeat) for each in (items, *others)):
            calls = list(calls)  # No user code can change one item while the next is read.
        runtime, task_class = self._spread._without_values()
        return runtime.tasks.submit_map(task_class, calls, spread=True)

    def _check_map(self, given: int) -> None:
        """Refuse a map() that gives each task so many arguments, where that can't be."""
        if self._returns != 1:
            raise errors.OptionError("map() needs a function with one return", option="num_returns")
        if not self._args_min <= given <= self._args_max:
            arguments = "one argument" if given == 1 else f"{given} arguments"
            raise TypeError(
                f"map() calls {self._name} with {arguments}, an item of each iterable, and it"
                f" takes {self._args_min}: give it as many iterables"
            )

    def _prepare(self) -> Runtime:
        runtime = _global_state.runtime()
        options, code = self._options, self._code.sent
        if code is None or code.runtime is not runtime:
            function = self._function
            if self._is_dynamic:
                function = with_dynamic_returns(function, options.retry_exceptions)
            elif self._has_one_ref:
                function = with_one_value(function)
            alone = self._has_one_ref or self._returns == STREAMING
            code = self._code.sent = _sent(runtime, function, alone=alone)
        group = runtime.job.captured_group
        asked = options, self._name, self._returns, group, runtime.job.env_vars
        latest = tuple(code.latest)  # At once: another thread may write it.
        # The files that a runtime_env names are looked at each time.
        if latest and all(map(is_, latest, asked)) and not options.runtime_env:
            declared = latest[-1]
        else:
            declared = self._declared(runtime, code)
            code.latest[:] = *asked, declared
        self._task = declared, code.values, code.family
        self._runtime, self._group = runtime, group
        return runtime

    def _declared(self, runtime: Runtime, code: _Sent) -> TaskClass:
        """Return the class of this function's tasks; the node is told of one that it lacks."""
        options = self._options
        resources = options.resource_request()
        where = where_of(options, runtime)
        check_request(runtime, where, resources, self._name)
        env_vars = variables_of(runtime, options.runtime_env, gpus=options.num_gpus)
        spec = TaskSpec(
            function_id=code.function_id,
            name=self._name,
            resources=resources,
            returns=self._returns,
            max_retries=options.max_retries,
            retry_types=packed_retry_types(options.retry_exceptions),
            generator_backlog=options.generator_backlog,
            env_vars=env_vars,
            max_calls=options.calls_max,
            where=where,
            writable=options.writable,
            speculate=options.speculate,
            auto_resources=options.learns,
            has_task_names=self._has_names,
        )
        packed = packed_spec(spec)
        declared = code.classes.get(packed)
        if declared is None:
            with runtime.lock:
                declared = runtime.session.tasks.declare(spec)
                declared.keep = code.refs
            code.classes[packed] = declared
        return declared

    def __reduce__(self) -> tuple[Any, ...]:
        options = for_everywhere(_global_state.runtime_if_ready(), self._options)
        return RemoteFunction, (self._function, options)

    def __repr__(self) -> str:
        return f"<remote function {self._name}>"


class _Named(RemoteFunction):
    """A function whose tasks have a name that few others have: it goes into the argument record.

    It is made for one call, mostly. For all else it becomes what it would have been at once.
    """

    def __init__(self, unnamed: RemoteFunction, name: str) -> None:
        self._unnamed, self._name = unnamed, name

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit one task, as any remote function does."""
        return self._unnamed._submit(args, kwargs, self._name)

    def __getattr__(self, attribute: str) -> Any:
        if "_options" not in vars(self):
            options = self._unnamed._options.merged({"name": self._name})
            vars(self).update(vars(self._unnamed._variant(None, options)))
        return object.__getattribute__(self, attribute)


def _function_of(remote: RemoteFunction) -> Any:
    """Return all that may change of it; None: so may the files that its runtime_env names."""
    return None if remote._options.runtime_env else remote._function


snapshots.wrappers[RemoteFunction] = _function_of


def with_dynamic_returns(
    function: Callable[..., Any], retried: bool | tuple[type[BaseException], ...]
) -> Callable[..., Any]:
    """Return what runs in the place of a generator with num_returns="dynamic".

    Args:
        function: the generator.
        retried: its retry_exceptions.
    """
    from zray._dynamic_returns import collect, fail

    failing = RemoteFunction(fail, TaskOptions.parse({"num_cpus": 0}))
    kinds = retried if isinstance(retried, tuple) else (Exception,) * retried
    return partial(collect, function, failing, kinds)


def with_one_value(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return what runs in the place of a function with num_returns=1: itself, but of generators."""
    if inspect.isgeneratorfunction(function):
        from zray._dynamic_returns import only

        return partial(only, function)
    if inspect.isasyncgenfunction(function):
        from zray._dynamic_returns import only_of_async

        return partial(only_of_async, function)
    return function


def positional(function: Callable[..., Any]) -> tuple[float, float]:
    """Return how many positional arguments fit a function or a class."""
    if type(function) is FunctionType and not function.__dict__:
        code = function.__code__  # A lambda in a loop has no time for a signature.
        most = inf if code.co_flags & inspect.CO_VARARGS else code.co_argcount
        if code.co_kwonlyargcount > len(function.__kwdefaults__ or ()):
            return inf, most
        return code.co_argcount - len(function.__defaults__ or ()), most
    try:
        return fitting(signature_of(function).parameters.values())
    except (TypeError, ValueError):
        return 0, inf  # A builtin that does not tell.
