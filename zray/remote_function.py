"""Remote functions, whose calls run as tasks."""

import inspect
import logging
import marshal
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice, repeat
from math import inf
from operator import is_
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.client import global_state
from zray.client.actor_client import STREAMING
from zray.client.arguments import encode_arguments
from zray.client.core_worker import CoreWorker
from zray.client.function_table import loading_code
from zray.client.method_signature import positional_bounds
from zray.client.placement_groups import check_request, placement_of
from zray.client.runtime_env import env_vars_for, portable_options
from zray.dag import FunctionNode
from zray.options.table import TaskOptions, holds_devices
from zray.protocol import knobs, specs
from zray.protocol.packing import packb
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    FILES,
    PRELOAD,
    PRELOAD_OPTIONAL_VARIABLE,
    preload_of,
)
from zray.protocol.specs import TaskSpec
from zray.refs import ObjectRef
from zray.serialization import snapshots
from zray.serialization.annotations import signature_of
from zray.serialization.containers import MAPPINGS
from zray.serialization.fingerprint_kinds import kind_in_use
from zray.serialization.reducers import dump_by_value
from zray.session.batches import TaskClass

if TYPE_CHECKING:
    from zray.client.arguments import Arguments
    from zray.serialization.closure_tasks import ClosureFamily

_VARIANTS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of option sets, and of checked keyword patterns, that one function caches."""
_UPLOADS_MAX = knobs.tunes(8, tiny=1)
"""The same for task classes with uploaded files, each of which may keep a version of those."""
_NAMES_MAX = knobs.tunes(32, tiny=1)
"""The number of `name` options that get a task class each. Beyond it, names are assumed to be
unique per task and are sent with the arguments."""
_NAME_LENGTH_MAX = knobs.tunes(255)
"""A longer name gets a task class too."""
_MARSHAL_VERSION = 2
_OPTION_MODULES = ("zray.util.scheduling_strategies", "zray.util.placement_group")
"""The modules of option values that programs often create per call. They are compared by field."""
REFUSALS = (errors.NodeDiedError, errors.PendingCallsLimitError, errors.TaskCancelledError)
"""The errors of a submission that depend on the state of the session, and not on the call."""
_ATOMS = frozenset((int, float, bool, str, bytes, type(None), type))


def key_of(options: Any) -> Any:
    """Return a hashable key that is equal for equal options, or None if they may be mutated."""
    try:
        # The common case is plain values. This version encodes equal values of one type alike.
        return marshal.dumps(options, _MARSHAL_VERSION)
    except ValueError:
        return _key_of_parts(options)


def _key_of_parts(options: Any) -> Any:
    kind = type(options)
    # A placement group's id is a subclass of bytes.
    if kind in _ATOMS or isinstance(options, bytes):
        return kind, options
    if kind in MAPPINGS:
        items: Iterable[Any] = chain.from_iterable(options.items())
    elif kind is list or kind is tuple:
        items = options
    elif kind.__module__ in _OPTION_MODULES:
        names = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ())]
        items = [getattr(options, name) for name in names]
    else:
        return None
    parts = tuple(map(_key_of_parts, items))
    return None if None in parts else (kind, parts)


def returns_of(given: Any, function: Any) -> int:
    """Convert the num_returns option to a count. The default for a generator is STREAMING."""
    if given is None:
        generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        return STREAMING if generator else 1
    if given == "dynamic":
        return 1
    return STREAMING if given == "streaming" else int(given)


def _unpacking(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `function` for a map over several iterables, whose bulk items arrive as one tuple."""

    def call(*args: Any) -> Any:
        return function(*args[0]) if len(args) == 1 else function(*args)

    for name in ("__name__", "__qualname__", "__module__", "__doc__"):
        setattr(call, name, getattr(function, name, None) or getattr(call, name))
    return call


def packed_retry_types(given: Any) -> bytes | None:
    """Pickle the exception classes of the retry_exceptions option. True means all exceptions."""
    if given is False:
        return None
    return dump_by_value((Exception,) if given is True else tuple(given))


def packed_spec(parts: Any) -> bytes:
    """Pack plain values with msgpack, for use as a key or as a method name with options."""
    return packb(parts)


def refs_of(runtime: CoreWorker, number: int, returns: int) -> Any:
    """Return the result of ``.remote()`` for a task with this many returns."""
    if returns == 1:
        return ObjectRef(runtime, number)
    if returns == STREAMING:
        return runtime.tasks.stream(number)
    if returns == 0:
        ObjectRef(runtime, number)  # Dropping the ref releases the outcome when it arrives.
        return None
    return [ObjectRef(runtime, index << 40 | number) for index in range(returns)]


def refused(error: errors.ZrayError, returns: int) -> Any:
    """Return refs that hold the error of a call that was not sent. Without embed(), raise it."""
    runtime = global_state.runtime_if_ready()
    if runtime is None or runtime.hooks.embedding is None:
        raise error
    return refs_of(runtime, runtime.hooks.embedding.failed_call(error, returns), returns)


class _TaskClasses:
    """The latest task classes of one function, so that a variant is registered only once."""

    def __init__(self, function_id: bytes, refs: list[Any]) -> None:
        self._refs = refs
        self._function_id = function_id
        """The collector finds it here, and keeps the code for later variants."""
        self._by_spec: dict[bytes, TaskClass] = {}

    def get(self, runtime: CoreWorker, spec: TaskSpec) -> TaskClass:
        packed = packed_spec(spec)
        with runtime.lock:
            task_class = self._by_spec.pop(packed, None)
            if task_class is None:
                has_files = FILES in spec.env_vars.get(ENVIRONMENT_VARIABLE, "")
                excess = len(self._by_spec) + 1 - (_UPLOADS_MAX if has_files else _VARIANTS_MAX)
                for oldest in [*islice(self._by_spec, max(0, excess))]:
                    del self._by_spec[oldest]
                task_class = runtime.session.tasks.register_class(spec)
                task_class.keepalive = self._refs
            self._by_spec[packed] = task_class
        return task_class


class _Export(NamedTuple):
    """A function's code as exported to the GCS. Concurrent exports may give different records."""

    runtime: CoreWorker
    function_id: bytes
    classes: _TaskClasses
    latest: list[Any]
    """The inputs of the last _prepare() with this code, followed by the resulting task class."""
    values: tuple[Any, ...] = ()
    """The closure values that are passed before the arguments, if the code is shared."""
    family: ClosureFamily | None = None
    """The closures that share the code."""


class _Code:
    """The state that a function shares with its .options() variants, to export the code once."""

    __slots__ = ("export", "name_count")

    def __init__(self) -> None:
        self.export: _Export | None = None
        self.name_count = 0
        """The number of variants with a `name` option."""


def _export(runtime: CoreWorker, function: Callable[..., Any], *, alone: bool) -> _Export:
    """Export a function's code. Unless `alone`, closures of one code object share an export."""
    match = None if alone else runtime.functions.families.find(function)
    if match is None:
        function_id, refs = runtime.functions.export(function, preload_of(runtime.job.env_vars))
        runtime.functions.keep(function_id, refs)  # Its lineage may outlive the function.
        runtime.functions.hold(classes := _TaskClasses(function_id, refs))
        return _Export(runtime, function_id, classes, [])
    family, values = match
    if family.exported is None:
        family.exported = _export(runtime, family.function, alone=True)
    shared: _Export = family.exported
    return _Export(*shared[:4], values, family)


def _bind_closure_values(family: ClosureFamily, values: tuple[Any, ...]) -> Any:
    """Bind closure values to their shared code, for map(), whose tasks take only an item."""
    bound: Any = partial(family.function, *values)
    bound.__name__, bound.__qualname__ = family.qualname.rpartition(".")[2], family.qualname
    return bound


class CalledWithOptions:
    """A mixin for ``_remote()``, Ray's older spelling of ``.options(...).remote(...)``."""

    __slots__ = ()

    def _remote(
        self: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        return self.options(**options).remote(*(args or ()), **(kwargs or {}))


class RemoteFunction(CalledWithOptions):
    """A function whose calls run as tasks, created by ``@zray.remote``."""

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
                f" {getattr(function, '__name__', function)} is not one",
                option="num_returns",
            )
        self._is_wrapped_generator = self._is_dynamic or (options.num_returns == 1 and generates)
        """The worker runs a wrapper from dynamic_returns.py instead of the generator."""
        self._code = code if code is not None and not self._is_wrapped_generator else _Code()
        self._name = options.name or str(getattr(function, "__name__", function))
        self._timeout_s = options.timeout
        self._has_names = False
        """This variant submits only on behalf of _NamedFunction, with a name for each task."""
        self._returns = returns_of(options.num_returns, function)
        if options.speculate and self._returns == STREAMING:
            options.refuse_speculation()
        self._args_min, self._args_max = positional(function)
        self._runtime: CoreWorker | None = None
        self._group: list[Any] | None = None
        self._revision = 0
        """The job's captured placement group, and its revision, when _prepare() ran."""
        self._task: tuple[TaskClass, tuple[Any, ...], ClosureFamily | None] | None = None
        """The task class, and the closure values and family as in _Export."""
        self._valid_call_patterns: set[tuple[object, ...]] = set()
        """The argument count and keywords of earlier calls that matched the signature."""
        self._bound_variant: tuple[tuple[Any, ...], RemoteFunction] | None = None
        """The closure values, and a function that has them bound, for map()."""
        self._unpacking_variant: RemoteFunction | None = None
        """The variant for a map() over several iterables, which takes one tuple per task."""
        self._variants: dict[Any, RemoteFunction] = {}
        """Cached results of options(), which programs call in loops."""
        self._strategy_key: Any = None
        """The value that a cached variant's strategy object had, which the program may change."""
        self.__doc__ = function.__doc__
        self.__name__ = getattr(function, "__name__", self._name)
        self.__qualname__ = getattr(function, "__qualname__", self._name)
        self.__module__ = function.__module__
        self.__wrapped__ = function

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        """Raise TypeError, so that a remote call is not mistaken for a local one."""
        raise TypeError(
            f"remote function {self._name} cannot be called directly: use"
            f" {self.__name__}.remote(...), or {self.__name__}.__wrapped__(...)"
            " to run it here"
        )

    def options(self, **options: Any) -> RemoteFunction:
        """Return a copy of this function with other options (see docs/reference/options.md)."""
        key = key_of(options)
        if (variant := self._cached(key)) is not None:
            return variant
        if "name" in options:
            self._code.name_count += 1
            if (
                self._code.name_count > _NAMES_MAX
                and (named := self._named_variant(options)) is not None
            ):
                return named
        return self._variant(key, self._options.merged(options))

    def _cached(self, key: Any) -> RemoteFunction | None:
        """Return the variant of these options, unless its strategy has changed since."""
        variant = self._variants.get(key)
        if variant is None or variant._strategy_key is None:
            return variant
        current = _key_of_parts(variant._options.scheduling_strategy)
        return variant if current == variant._strategy_key else None

    def _variant(
        self, key: Any, options: TaskOptions, *, has_names: bool = False
    ) -> RemoteFunction:
        """Create a variant with other options, and cache it unless `key` is None."""
        code = None if self._is_wrapped_generator else self._code
        variant = RemoteFunction(self._function, options, code)
        variant._has_names = has_names
        if key is not None:
            if len(self._variants) >= _VARIANTS_MAX:
                knobs.reached("_VARIANTS_MAX")
                self._variants.clear()
            self._variants[key] = variant
            if not isinstance(options.scheduling_strategy, str):
                variant._strategy_key = _key_of_parts(options.scheduling_strategy)
        return variant

    def _named_variant(self, options: dict[str, Any]) -> RemoteFunction | None:
        """Return a variant that sends its name with each task, or None if it needs a task class."""
        others = options.copy()
        name = others.pop("name")
        key = key_of(others)
        is_plain_name = (
            type(name) is str and name.isprintable() and 0 < len(name) <= _NAME_LENGTH_MAX
        )
        if key is None or not is_plain_name:
            return None
        unnamed = self._cached(("unnamed", key))
        if unnamed is None:
            unnamed = self._variant(("unnamed", key), self._options.merged(others), has_names=True)
        # Automatic resource sizing and speculative execution keep their statistics by name.
        needs_own_class = unnamed._options.speculate or unnamed._options.auto_resources
        return None if needs_own_class else _NamedFunction(unnamed, name)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a task and return its ObjectRef.

        Depending on num_returns, the result is a list of refs, an ObjectRefGenerator or None
        instead.

        Raises:
            TypeError: the arguments do not match the function's signature.
            SerializationError: the function or an argument cannot be pickled.
            UnschedulableError: no node can ever provide the requested resources.
        """
        return self._submit(args, kwargs, "")

    def _submit(self, args: tuple[Any, ...], kwargs: dict[str, Any], name: str) -> Any:
        if kwargs:
            call_pattern = (len(args), *kwargs)
            if call_pattern not in self._valid_call_patterns:
                self._check_arguments(args, kwargs)
                # **kwargs allows any number of names.
                if len(self._valid_call_patterns) < _VARIANTS_MAX:
                    self._valid_call_patterns.add(call_pattern)
        elif not self._args_min <= len(args) <= self._args_max:
            self._check_arguments(args, kwargs)
        runtime, returns = global_state.runtime_if_ready(), self._returns
        try:
            if runtime is not None and runtime.lock._is_owned():
                runtime.connection.refuse_reentry()
            if (
                runtime is None
                or runtime is not self._runtime
                or runtime.job.captured_group is not self._group
                or runtime.job.revision != self._revision
            ):
                runtime = self._prepare()
                returns = self._returns
            assert self._task is not None
            task_class, values, _family = self._task
            call_args = values + args if values else args
            streaming = returns == STREAMING
            deadline = None
            if self._timeout_s is not None or runtime.hooks.deadline is not None:
                deadline = runtime.deadlines.new_for_task(self._timeout_s)
            if runtime.hooks.recorder is not None:
                runtime.hooks.recorder.before_task()
            number = runtime.tasks.submit(
                task_class, call_args, kwargs, streaming=streaming, name=name, deadline=deadline
            )
        except errors.ReentrantWaitError:  # A signal handler has interrupted zray in this thread.
            runtime = global_state.runtime()
            encoded = encode_arguments(runtime, args, kwargs).snapshot()
            return runtime.deferred.add(partial(self._submit_deferred, encoded, name), returns)
        except REFUSALS as error:
            return refused(error, returns)
        if runtime.hooks.worker is not None:
            runtime.hooks.worker.on_submitted(number)
            if runtime.hooks.on_work is not None:
                runtime.hooks.on_work(number, self._function, args, kwargs)
        if returns == 1:
            return ObjectRef(runtime, number)
        return refs_of(runtime, number, returns)

    def _check_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        try:
            signature_of(self._function).bind(*args, **kwargs)
        except TypeError:
            runtime = global_state.runtime_if_ready()
            if runtime is None or runtime.job.revision == self._revision:
                raise
            self._prepare()  # A reload may have changed the signature.
            signature_of(self._function).bind(*args, **kwargs)

    def _submit_deferred(self, encoded: Arguments, name: str) -> Any:
        runtime, task_class = self._without_values()
        deadline = runtime.deadlines.new_for_task(self._timeout_s)
        number = runtime.tasks.submit(task_class, (encoded,), {}, name=name, deadline=deadline)
        if runtime.hooks.worker is not None:
            runtime.hooks.worker.on_submitted(number)
        return refs_of(runtime, number, self._returns)

    def _without_values(self) -> tuple[CoreWorker, TaskClass]:
        """Return a task class that takes the caller's arguments and no closure values."""
        runtime = global_state.runtime()
        job = runtime.job
        is_current = job.captured_group is self._group and job.revision == self._revision
        if runtime is not self._runtime or not is_current:
            self._prepare()
        assert self._task is not None
        task_class, values, family = self._task
        if not values:
            return runtime, task_class
        assert family is not None
        if self._bound_variant is None or self._bound_variant[0] is not values:
            bound = RemoteFunction(_bind_closure_values(family, values), self._options)
            bound._has_names = self._has_names
            self._bound_variant = values, bound
        return self._bound_variant[1]._without_values()

    def bind(self, /, *args: Any, **kwargs: Any) -> FunctionNode:
        """Return a DAG node that submits the task when the graph is executed."""
        return FunctionNode(self.remote, args, kwargs)

    def map(self, items: Iterable[Any], *others: Iterable[Any]) -> Sequence[ObjectRef[Any]]:
        """Submit one task per item, and return a lazy sequence of their refs.

        As with the built-in map(), each task gets one item of every iterable, and the shortest
        iterable determines the number of tasks.
        """
        if not others:
            runtime, task_class = self._without_values()
            self._check_map(1)
            deadline = runtime.deadlines.new_for_task(self._timeout_s)
            return runtime.tasks.submit_map(task_class, items, deadline=deadline)
        self._without_values()  # It follows a reload.
        self._check_map(1 + len(others))
        if self._unpacking_variant is None:
            self._unpacking_variant = RemoteFunction(_unpacking(self._function), self._options)
        calls: Iterable[Any] = zip(items, *others, strict=False)
        if all(type(iterable) in (list, tuple, range, repeat) for iterable in (items, *others)):
            calls = list(calls)  # No user code can change one item while the next is read.
        runtime, task_class = self._unpacking_variant._without_values()
        deadline = runtime.deadlines.new_for_task(self._timeout_s)
        return runtime.tasks.submit_map(task_class, calls, spread=True, deadline=deadline)

    def _check_map(self, count: int) -> None:
        """Raise unless map() can call the function with `count` arguments."""
        if self._returns != 1:
            raise errors.OptionError("map() needs a function with one return", option="num_returns")
        if not self._args_min <= count <= self._args_max:
            arguments = "one argument" if count == 1 else f"{count} arguments"
            raise TypeError(
                f"map() calls {self._name} with {arguments}, an item of each iterable, and it"
                f" takes {self._args_min}: give it as many iterables"
            )

    def _prepare(self) -> CoreWorker:
        runtime = global_state.runtime()
        revision = runtime.job.revision
        if (latest_function := runtime.job.reloaded(self._function, self._revision)) is not None:
            renewed = RemoteFunction(latest_function, self._options)
            renewed._has_names, renewed._revision = self._has_names, runtime.job.revision
            renewed._prepare()
            vars(self).update(vars(renewed))
            return runtime
        options, code = self._options, self._code.export
        if code is None or code.runtime is not runtime:
            function = self._function
            if self._is_dynamic:
                function = with_dynamic_returns(function, options.retry_exceptions)
            elif self._is_wrapped_generator:
                function = with_one_value(function)
            alone = self._is_wrapped_generator or self._returns == STREAMING
            code = self._code.export = _export(runtime, function, alone=alone)
            runtime.job.refresh_modules()
            running = global_state.execution() if loading_code.is_active else None
            if running is not None and running.name == self._name:
                # Without a wait for the task this ends, so it is no error.
                text = "zray: each worker of %s submits it once more: %s"
                logging.getLogger("zray").warning(text, self._name, loading_code.EXPLANATION)
        group = runtime.job.captured_group
        inputs = options, self._name, self._returns, group, runtime.job.env_vars
        latest = tuple(code.latest)  # Take a snapshot: another thread may replace it.
        # A runtime_env is resolved every time, because its files may have changed.
        if latest and all(map(is_, latest, inputs)) and not options.runtime_env:
            task_class = latest[-1]
        else:
            task_class = self._task_class(runtime, code)
            code.latest[:] = *inputs, task_class
        self._task = task_class, code.values, code.family
        self._runtime, self._group, self._revision = runtime, group, revision
        return runtime

    def _task_class(self, runtime: CoreWorker, code: _Export) -> TaskClass:
        """Return the task class of this function, and register it with the node if it is new."""
        options = self._options
        resources = options.resource_request()
        where = placement_of(options, runtime)
        check_request(runtime, where, resources, self._name)
        env_vars = env_vars_for(runtime, options.runtime_env, has_devices=holds_devices(options))
        has_own_preload = PRELOAD in (options.runtime_env or {})
        if code.function_id in runtime.functions.independent and not has_own_preload:
            env_vars[PRELOAD_OPTIONAL_VARIABLE] = "1"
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
            auto_resources=options.auto_resources,
            has_task_names=self._has_names,
            comparison=specs.ANY_ATTEMPT if options.any_attempt else kind_in_use(),
        )
        return code.classes.get(runtime, spec)

    def __reduce__(self) -> tuple[Any, ...]:
        options = portable_options(global_state.runtime_if_ready(), self._options)
        return RemoteFunction, (self._function, options)

    def __repr__(self) -> str:
        return f"<remote function {self._name}>"


class _NamedFunction(RemoteFunction):
    """A variant with a per-task name, which is sent in the argument record.

    It is usually created for a single .remote() call. Any other use turns it into a full variant.
    """

    def __init__(self, unnamed: RemoteFunction, name: str) -> None:
        self._unnamed, self._name = unnamed, name

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._unnamed._submit(args, kwargs, self._name)

    def __getattr__(self, attribute: str) -> Any:
        if "_options" not in vars(self):
            options = self._unnamed._options.merged({"name": self._name})
            vars(self).update(vars(self._unnamed._variant(None, options)))
        return object.__getattribute__(self, attribute)


def _function_of(remote: RemoteFunction) -> Any:
    """Return the mutable part of a remote function, or None if its runtime_env may change too."""
    return None if remote._options.runtime_env else remote._function


snapshots.wrappers[RemoteFunction] = _function_of


def with_dynamic_returns(
    function: Callable[..., Any], retried: bool | tuple[type[BaseException], ...]
) -> Callable[..., Any]:
    """Wrap a generator that has num_returns="dynamic". `retried` is its retry_exceptions."""
    from zray.client.dynamic_returns import collect, fail

    failing = RemoteFunction(fail, TaskOptions.parse({"num_cpus": 0}))
    kinds = retried if isinstance(retried, tuple) else (Exception,) * retried
    return partial(collect, function, failing, kinds)


def with_one_value(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a generator that has num_returns=1. Other functions are returned unchanged."""
    if inspect.isgeneratorfunction(function):
        from zray.client.dynamic_returns import only

        return partial(only, function)
    if inspect.isasyncgenfunction(function):
        from zray.client.dynamic_returns import only_of_async

        return partial(only_of_async, function)
    return function


def positional(function: Callable[..., Any]) -> tuple[float, float]:
    """Return the minimum and maximum number of positional arguments of a function or class."""
    if type(function) is FunctionType and not function.__dict__:
        code = function.__code__  # inspect.signature() is too slow for lambdas created in a loop.
        maximum = inf if code.co_flags & inspect.CO_VARARGS else code.co_argcount
        if code.co_kwonlyargcount > len(function.__kwdefaults__ or ()):
            return inf, maximum
        return code.co_argcount - len(function.__defaults__ or ()), maximum
    try:
        return positional_bounds(signature_of(function).parameters.values())
    except TypeError, ValueError:
        return 0, inf  # Some builtins have no signature.
