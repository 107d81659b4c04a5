"""Actor classes, which create actors. This package is the caller's side; actors/ is the worker's.

handle.py           ActorHandle and ActorMethod
special_methods.py  remote calls of special methods such as __len__
durable.py          creates durable actors
stored_arguments.py reads the summary of the arguments of a durable actor's creation
lookup.py           lets get_actor() wait for a durable actor that will come back
remote_durable.py   finds the durable directories of other machines
delegation.py       tasks that act on behalf of a remote driver
kill.py             zray.kill()
upgrade.py          zray.upgrade()
"""

import inspect
import time
from functools import cached_property, partial
from types import FunctionType, GenericAlias, SimpleNamespace
from typing import Any, NoReturn

from msgspec.structs import replace

from zray import errors
from zray.actor.handle import (
    ActorHandle,
    ActorMethod,
    ActorProxy,
    _restore_method,
    _restore_weak_method,
    named_handle,
    restore_handle,
    restore_packed,
)
from zray.actor.special_methods import is_remote
from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.client.function_table import loading_code
from zray.client.method_signature import parameters_of
from zray.client.placement_groups import check_request, placement_of
from zray.client.runtime_env import env_vars_for, portable_options
from zray.dag import ClassNode
from zray.errors import ActorExit
from zray.options.table import ActorOptions, MethodOptions, holds_devices
from zray.protocol import knobs, version
from zray.protocol.limits import OPTION_BYTES_MAX as OPTION_BYTES_MAX  # A released name.
from zray.protocol.method_names import (
    READ_ONLY_GROUP,
    REPEATABLE_METHODS,
    REPEATABLE_SINCE,
    SHARD_CODE,
    STOP_HOOK,
)
from zray.protocol.specs import JOURNALED, ActorSpec, Lifecycle, MethodSpec, RestartSpec
from zray.remote_function import (
    CalledWithOptions,
    packed_retry_types,
    positional,
    returns_of,
)
from zray.serialization import script_catalog
from zray.serialization.annotations import signature_of
from zray.serialization.reducers import copy_function

METHOD_OPTIONS = "__zray_method_options__"
_ACTOR_CLASS = "__zray_actor_class__"

_NAME_ATTEMPTS_MAX = knobs.raises(200)
"""The number of times that get_if_exists tries to find or create an actor whose name is taken. It
then raises ActorUnavailableError."""
_NAME_TIMEOUT_S = 30.0
"""get_if_exists gives up at either limit if it can neither find nor register the name."""
_VARIANTS_MAX = knobs.rebuilds(256, tiny=1)
"""The number of option sets that one class caches. Further ones are validated each time."""
_DEFAULT = -3
"""In ClassInfo, the retries of a method that follows its actor's max_task_retries."""

ActorClassInheritanceException = TypeError
"""The name under which Ray programs catch an attempt to subclass an actor class."""


class ClassInfo:
    """The results of inspecting an actor class, shared by all its .options() variants."""

    __slots__ = (
        "__weakref__",
        "args_max",
        "args_min",
        "asynchronous",
        "exported",
        "has_catalog",
        "methods",
        "read_only",
    )

    def __init__(self, cls: type) -> None:
        self.args_min, self.args_max = positional(cls)
        self.exported: tuple[CoreWorker, bytes, list[Any]] | None = None
        self.has_catalog = False
        """Whether the exported class has its script's catalog, which a durable actor needs."""
        self.asynchronous = False
        self.methods: dict[str, MethodSpec] = {}
        self.read_only: set[str] = set()
        if hasattr(cls, SHARD_CODE):  # A shard has the methods of its keys.
            of_keys = ClassInfo(vars(cls)["instance_class"])
            self.read_only = of_keys.read_only
            for name, spec in of_keys.methods.items():
                group = READ_ONLY_GROUP if name in self.read_only else ""
                self.methods[name] = spec._replace(concurrency_group=group)
            self.methods[SHARD_CODE] = MethodSpec(1, _DEFAULT, "")
            return
        repeatable: list[str] = []
        for name, member in inspect.getmembers(cls, callable):
            if inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member):
                self.asynchronous = True
            if name.startswith("__") and not is_remote(name, member):
                continue
            if inspect.getattr_static(cls, name) is Actor.__dict__.get(name, cls):
                continue  # Skip remote() and options() of the Actor base class.
            parsed: MethodOptions = getattr(member, METHOD_OPTIONS, None) or MethodOptions.parse({})
            if parsed.read_only:
                self.read_only.add(name)
            if parsed.deduplicate is False:
                repeatable.append(name)
            self.methods[name] = MethodSpec(
                returns_of(parsed.num_returns, member),
                _DEFAULT if parsed.max_task_retries is None else parsed.max_task_retries,
                parsed.concurrency_group or "",
                parameters_of(cls, name),
                parsed.timeout,
            )
        if repeatable:
            self.methods[REPEATABLE_METHODS] = MethodSpec(1, _DEFAULT, "", " ".join(repeatable))

    def method_specs(self, options: ActorOptions) -> dict[str, MethodSpec]:
        """Return the methods of an actor that is to start. Raises OptionError."""
        if self.read_only and SHARD_CODE not in self.methods:
            raise errors.OptionError(
                f"read_only=True on {min(self.read_only)} needs KeyedActors: another actor has no"
                " stored state to read",
                option="read_only",
            )
        if REPEATABLE_METHODS in self.methods and version.in_use() < REPEATABLE_SINCE:
            text = version.too_new("deduplicate=False", REPEATABLE_SINCE, version.in_use())
            raise errors.OptionError(text, option="deduplicate")
        default = options.max_task_retries
        return {
            name: spec._replace(max_retries=default) if spec.max_retries == _DEFAULT else spec
            for name, spec in self.methods.items()
        }


class ActorClass(CalledWithOptions):
    """A class whose instances are actors, created by ``@zray.remote``.

    The constants, static methods and class methods of the original class remain available through
    this object, both in the driver and in the class's own methods.
    """

    __class_getitem__: Any = classmethod(GenericAlias)
    _first_lifecycle = Lifecycle()
    _init_summary: bytes | None = None
    """Replaces the summary of a durable actor's arguments. A group's creator makes its own."""

    def __init__(self, cls: type, options: ActorOptions, facts: ClassInfo | None = None) -> None:
        self._cls = cls
        self._options = options
        if facts is not None:
            self._facts = facts
        if options.recovery == "replay" and (facts or ClassInfo(cls)).asynchronous:
            raise errors.OptionError(
                f'{cls.__name__} has async methods, and recovery="replay" cannot repeat what they'
                ' await: use recovery="state"',
                option="recovery",
            )
        self._variants: dict[Any, ActorClass] = {}
        self._actor_spec: ActorSpec
        self._runtime: CoreWorker | None = None
        self._group: list[Any] | None = None
        self._revision = 0
        """The job's captured placement group, and its revision, when _prepare() ran."""
        self.__doc__ = cls.__doc__
        self.__name__ = cls.__name__
        self.__qualname__ = cls.__qualname__
        self.__module__ = cls.__module__
        self.__wrapped__ = cls

    @cached_property
    def _facts(self) -> ClassInfo:
        """Inspect the class lazily: a self-referential class has no methods yet when unpickled."""
        return ClassInfo(self._cls)

    def __getattr__(self, name: str) -> Any:
        cls = self.__dict__.get("_cls")
        if cls is None:  # __init__ has not run yet.
            raise AttributeError(name)
        value = getattr(cls, name)
        if not isinstance(value, FunctionType):
            return value
        if name.startswith("__"):
            raise AttributeError(f"{name} is for instances of {self.__name__}")
        return copy_function(value)

    def __setattr__(self, name: str, value: Any) -> None:
        """Forward other attributes to the wrapped class, whose methods may keep state there."""
        if name in _OWN_FIELDS or hasattr(ActorClass, name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._cls, name, value)

    def __delattr__(self, name: str) -> None:
        if name in self.__dict__:
            object.__delattr__(self, name)
        else:
            delattr(self._cls, name)

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *dir(self._cls)})

    def __instancecheck__(self, value: object) -> bool:
        return isinstance(value, self._cls)

    def __subclasscheck__(self, cls: type) -> bool:
        return issubclass(cls, self._cls)

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        """Raise TypeError, so that a local instance is not mistaken for an actor."""
        raise TypeError(
            f"actor class {self.__name__} cannot be instantiated directly: use"
            f" {self.__name__}.remote(...), or {self.__name__}.__wrapped__(...)"
            " for an instance in this process"
        )

    def __mro_entries__(self, bases: tuple[Any, ...]) -> tuple[type, ...]:
        """Raise TypeError, because the subclass would inherit from this wrapper."""
        raise TypeError(
            f"a class can't derive from actor class {self.__name__}: derive from the"
            " plain class and make both remote, or derive it from zray.Actor"
        )

    def options(self, **options: Any) -> ActorClass:
        """Return a copy of this actor class with other options (see docs/reference/options.md)."""
        try:
            # Programs call Class.options(...).remote() in loops, and validation takes 20 us.
            key = tuple((name, type(value), value) for name, value in options.items())
            variant = self._variants.get(key)
        except TypeError:  # An option is unhashable.
            return ActorClass(self._cls, self._options.merged(options), self._facts)
        if variant is None:
            variant = ActorClass(self._cls, self._options.merged(options), self._facts)
            if not isinstance(variant._options.scheduling_strategy, str):
                return variant  # The object hashes by identity, and the program may change it.
            if len(self._variants) < _VARIANTS_MAX:
                self._variants[key] = variant
            else:
                knobs.reached("_VARIANTS_MAX")
        return variant

    def remote(self, /, *args: Any, **kwargs: Any) -> ActorHandle:
        """Create an actor and return its handle, without waiting for __init__.

        Raises:
            TypeError: the arguments do not match the signature of __init__.
            NameTakenError: a live actor has this name, and get_if_exists is not set.
            OptionError: a stored state has other arguments, and get_if_exists is not set.
            SerializationError: the class or an argument cannot be pickled.
            UnschedulableError: no node can ever provide the requested resources.
        """
        runtime = global_state.runtime_if_ready()
        if (
            runtime is None
            or runtime is not self._runtime
            or runtime.job.captured_group is not self._group
            or runtime.job.revision != self._revision
        ):
            runtime = self._prepare()
        options = self._options
        if options.durable:
            before_durable_creation(runtime, options)
        if type(options.durable) is str and runtime.is_remote_driver:
            running = options.get_if_exists and named_handle(options.name or "", options.namespace)
            if isinstance(running, ActorHandle):
                return self._checked(running)
            return self._in_cluster_directory().remote(*args, **kwargs)
        if self._actor_spec.detached and runtime.is_remote_driver:
            return self._create_in_cluster(args, kwargs)
        if options.durable is True and runtime.connection.welcome.get("is_ephemeral"):
            # The creator's node owns the actor, and keeps the replica of its journal.
            running = options.get_if_exists and named_handle(options.name or "", options.namespace)
            if isinstance(running, ActorHandle):
                return self._checked(running)
            return self._create_in_cluster(args, kwargs)
        if options.get_if_exists:
            return self._get_or_create(runtime, args, kwargs)
        return self._create(runtime, args, kwargs)

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassNode:
        """Return a DAG node that creates the actor when the graph is executed."""
        return ClassNode(self.remote, args, kwargs)

    @property
    def __ray_metadata__(self) -> SimpleNamespace:
        """The attribute through which Ray programs find the original class (``__wrapped__``)."""
        return SimpleNamespace(modified_class=self._cls, class_name=self.__name__)

    @property
    def __ray_actor_class__(self) -> type:
        """Ray's name for ``__wrapped__``."""
        return self._cls

    def _checked(self, running: ActorHandle) -> ActorHandle:
        """Return the actor that get_if_exists has found, unless its state is in another place."""
        if self._options.durable:
            from zray.actor.durable import check_same_place

            check_same_place(running._runtime, self._options, running._route.durable)
        return running

    def _get_or_create(
        self, runtime: CoreWorker, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> ActorHandle:
        name, deadline = self._options.name or "", float("inf")
        for _ in range(_NAME_ATTEMPTS_MAX):
            handle = named_handle(name, self._options.namespace)
            if handle is not None:
                return self._checked(handle)
            try:
                return self._create(runtime, args, kwargs)
            except errors.NameTakenError:
                # Another process won the race. The next lookup finds its actor, unless it has died.
                deadline = min(deadline, time.monotonic() + _NAME_TIMEOUT_S)
                if time.monotonic() >= deadline:
                    break
        else:
            knobs.reached("_NAME_ATTEMPTS_MAX")
        raise errors.ActorUnavailableError(
            f"get_if_exists: the name {name!r} is taken, but no living actor is found under"
            " it. If the actor's node was lost, the name is freed when that node's lease"
            " expires: try again later, and check `zray-node status`",
            reason="its name is taken",
        )

    def _create(
        self, runtime: CoreWorker, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> ActorHandle:
        facts, spec = self._facts, self._actor_spec
        if kwargs or not facts.args_min <= len(args) <= facts.args_max:
            signature_of(self._cls).bind(*args, **kwargs)
        assert facts.exported is not None
        _runtime, class_id, refs = facts.exported
        if loading_code.is_active and _repeats_own_creation(spec):
            raise errors.UserError(
                f"each actor of {self.__name__} would create another: {loading_code.EXPLANATION}"
            )
        if spec.resources and runtime.session.tasks.open:
            runtime.sender.flush()  # Earlier tasks go first: the actor may take their resources.
        create = runtime.actors.create
        if self._options.durable:
            from zray.actor import durable  # Few programs need it.

            create = partial(durable.create, runtime, self._options)
            summary, must_match = self._init_summary, not self._options.get_if_exists
            if summary is None and SHARD_CODE not in spec.methods:
                summary = durable.init_summary(self._cls, args, kwargs, must_match=must_match)
            spec = replace(spec, init_summary=summary or b"")
        ref, route = create(class_id, spec, args, kwargs, refs, self._first_lifecycle)
        cls = vars(self._cls)["instance_class"] if SHARD_CODE in spec.methods else self._cls
        if spec.is_journaled and not spec.detached and hasattr(cls, STOP_HOOK):
            runtime.actors.last_checkpoints.add_for_hook(route, spec.name or spec.class_name)
        return ActorHandle(runtime, ref, self.__name__, spec.methods, route)

    def _in_cluster_directory(self) -> ActorClass:
        """Return this class with its `durable` directory resolved, for a remote driver."""
        import dataclasses

        from zray.actor.remote_durable import locate

        options = dataclasses.replace(self._options, durable=locate(self._options))
        return ActorClass(self._cls, options, self._facts)

    def _create_in_cluster(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ActorHandle:
        """Create a detached actor from a task, because this process's node does not last."""
        from zray.actor.delegation import call_in_cluster, refs_in

        pending = {ref.id for ref in refs_in(*args, **kwargs) if not ref.done()}
        runtime = global_state.runtime()
        fields: list[Any] = [self, args, kwargs, runtime.connection.node, pending]
        if runtime.job.captured_group:
            fields.append(runtime.job.captured_group)
        is_durable = self._options.durable is True
        return call_in_cluster("create_detached", _create, *fields, lasting=is_durable)

    def _prepare(self) -> CoreWorker:
        runtime = global_state.runtime()
        options, revision = self._options, runtime.job.revision
        if (cls := runtime.job.reloaded(self._cls, self._revision)) is not None:
            vars(self).update(_cls=cls, __wrapped__=cls, _facts=ClassInfo(cls), _variants={})
        options.check_durable()
        # A shared actor runs in a worker with other actors, so it has no placement of its own.
        where = None if options.isolation == "shared" else placement_of(options, runtime)
        check_request(runtime, where, options.placement_request(), self.__name__, actor=True)
        facts = self._facts
        lacks_catalog = bool(options.durable) and not facts.has_catalog
        if facts.exported is None or facts.exported[0] is not runtime or lacks_catalog:
            code = script_catalog.attach(self._cls) if options.durable else self._cls
            facts.exported = (runtime, *runtime.functions.export(code))
            runtime.job.refresh_modules()
            runtime.functions.hold(facts)
            facts.has_catalog = bool(options.durable)
        runtime.functions.hold(self)
        detached = options.lifetime == "detached"
        self._actor_spec = options.spec(
            self.__name__,
            facts.method_specs(options),
            is_async=facts.asynchronous and options.recovery not in JOURNALED,  # It stays serial.
            namespace=runtime.job.namespace,
            env_vars=env_vars_for(
                runtime,
                options.runtime_env,
                has_devices=holds_devices(options),
                outlives_job=detached,
            ),
            where=where,
        )
        if (policy := options.restart_policy) is not None:
            classes = packed_retry_types(policy.on or False) or b""
            restarts = RestartSpec(policy.max_restarts, policy.window, *policy.backoff, classes)
            self._actor_spec = replace(self._actor_spec, restart_policy=restarts)
        self._runtime, self._group = runtime, runtime.job.captured_group
        self._revision = revision
        return runtime

    def __reduce__(self) -> tuple[Any, ...]:
        options = portable_options(global_state.runtime_if_ready(), self._options)
        cls = script_catalog.attach(self._cls, refresh=False) if options.durable else self._cls
        return ActorClass, (cls, options)

    def __repr__(self) -> str:
        return f"<actor class {self.__name__}>"


_OWN_FIELDS = frozenset(
    (
        *("_cls", "_options", "_facts", "_variants", "_actor_spec", "_runtime", "_group"),
        *("__doc__", "__name__", "__qualname__", "__module__", "__wrapped__", "_revision"),
    )
)


def _create(
    actor: ActorClass,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    source: bytes,
    pending: set[bytes],
    captured_group: list[Any] | None = None,
) -> ActorHandle:
    """Create a detached actor with arguments that outlive the node of its driver, ``source``."""
    from zray.actor.delegation import adopt_refs, refs_in

    adopt_refs(refs_in(*args, **kwargs), source, pending)
    job = global_state.runtime().job
    before, job.captured_group = job.captured_group, captured_group
    try:
        return actor.remote(*args, **kwargs)
    finally:
        job.captured_group = before


class Actor:
    """A base class for actors that type checkers understand: ``class Counter(zray.Actor)``.

    ``Counter.remote(...)`` creates an actor, and ``Counter.options(...).remote(...)`` creates one
    with other options. ``@zray.remote(...)`` on the class sets its default options.
    ``Counter(...)`` creates an ordinary local instance, which is useful in tests.
    """

    @classmethod
    def remote(cls, /, *args: Any, **kwargs: Any) -> ActorHandle:
        """Create an actor of this class and return its handle. See ActorClass.remote()."""
        return actor_class(cls).remote(*args, **kwargs)

    @classmethod
    def options(cls, **options: Any) -> ActorClass:
        """Return an actor class for this class with other options."""
        return actor_class(cls).options(**options)


def _repeats_own_creation(spec: ActorSpec) -> bool:
    """Return whether a worker that loads its actor's class is to create that actor again."""
    running = global_state.execution()
    if running is None or not running.info.actor_id:
        return False
    own = running.info.spec
    if spec.name:
        return (spec.namespace, spec.name) == (own.namespace, own.name)
    is_own_class = spec.class_name == own.class_name and spec.methods.keys() == own.methods.keys()
    return is_own_class and spec.isolation == "process"


def before_durable_creation(runtime: CoreWorker, options: ActorOptions) -> None:
    recorder = runtime.hooks.recorder
    if recorder is not None and (attempt := recorder.attempt()) is not None:
        from zray.actor import lookup  # Only a journaled actor needs it.

        lookup.before_creation(runtime, attempt, options.name or "", options.namespace)


def actor_class(cls: type[Actor], options: ActorOptions | None = None) -> ActorClass:
    """Return the ActorClass of a subclass of Actor. Passing ``options`` replaces it."""
    wrapper: ActorClass | None = cls.__dict__.get(_ACTOR_CLASS)
    if wrapper is None or options is not None:
        wrapper = ActorClass(cls, options or ActorOptions.parse({}))
        setattr(cls, _ACTOR_CLASS, wrapper)
    return wrapper


def exit_actor() -> NoReturn:
    """Exit the current actor. Its unfinished calls fail with ActorDiedError.

    Raises:
        TypeError: the caller is not an actor method.
    """
    execution = global_state.execution()
    if execution is None or not execution.info.actor_id:
        raise TypeError("exit_actor() can only be called from an actor's method")
    raise execution.request_exit(ActorExit("exit_actor() was called"))


# Stored pickles name these under this module, and a handle keeps its bytes across releases.
for _stored in (ActorHandle, ActorMethod, restore_packed, _restore_method, _restore_weak_method):
    _stored.__module__ = __name__

__all__ = [
    "Actor",
    "ActorClass",
    "ActorExit",
    "ActorHandle",
    "ActorMethod",
    "ActorProxy",
    "actor_class",
    "exit_actor",
    "named_handle",
    "restore_handle",
]
