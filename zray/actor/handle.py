"""Actor handles and their methods: calls, pickling, and the lookup by name."""

import functools
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import GenericAlias
from typing import Any

from zray import errors
from zray.actor.special_methods import SHADOWED, with_special_methods
from zray.client import global_state
from zray.client.actor_client import STREAMING
from zray.client.core_worker import CoreWorker
from zray.client.method_signature import ANY, check_arguments, positional_range
from zray.client.name_lookup import find_actor
from zray.client.prepared_calls import PreparedCall, Target
from zray.client.ray_ids import ActorID
from zray.client.task_context import running_step
from zray.dag import ClassMethodNode
from zray.options.table import MethodOptions
from zray.protocol import knobs, method_names, version
from zray.protocol.codec import convert
from zray.protocol.deadlines import Deadline
from zray.protocol.method_names import MethodField
from zray.protocol.packing import packb, unpackb
from zray.protocol.sizes import check_option_size
from zray.protocol.specs import DurableSpec, MethodSpec, is_repeatable
from zray.refs import ObjectRef, restore
from zray.remote_function import (
    REFUSALS,
    CalledWithOptions,
    key_of,
    packed_retry_types,
    refs_of,
    refused,
    returns_of,
)
from zray.serialization.reducers import reducers_of_refs
from zray.session.routes import DEAD, ActorRoute

_SYSTEM_METHODS: dict[str, MethodSpec] = {
    name: MethodSpec(1, 0, "") for name in ("__ray_ready__", "__ray_call__", "__ray_terminate__")
}
"""The methods that every actor has. They wait for __init__, call a function with the instance, and
exit gracefully."""
_KEPT_OVERRIDES = dict.fromkeys(("key", "dynamic", "only", "retries"), "") | {
    method_names.REPEATABLE: "",
    "name": "name",
    "backlog": "_generator_backpressure_num_objects",
    "retry": "retry_exceptions",
    "any attempt": "any_attempt",
    method_names.REQUEST: "request_id",
}
"""The parts of a method field that a further .options() keeps, unless it gives this option."""
_SHARD_TIMEOUT_S = 86400.0


class ActorMethod(CalledWithOptions):
    """A method of an actor handle, called as ``handle.add.remote(1)``."""

    __slots__ = (
        "_args_max",
        "_args_min",
        "_call",
        "_call_name",
        "_group",
        "_latest",
        "_name",
        "_parameters",
        "_ref",
        "_retries",
        "_returns",
        "_route",
        "_runtime",
        "_schedule",
        "_timeout_s",
    )

    def __init__(
        self,
        runtime: CoreWorker,
        ref: ObjectRef[Any] | None,
        route: ActorRoute,
        name: str,
        returns: int,
        retries: int,
        group: str,
        parameters: str = ANY,
        timeout_s: float | None = None,
        schedule: Sequence[float | None] | None = None,
        overrides: dict[str, Any] | None = None,
    ) -> None:
        # Hold the actor's ref instead of its handle. The handle caches its methods, and the cycle
        # would keep the actor alive until the garbage collector runs.
        self._runtime = runtime
        self._call: Callable[..., int] = runtime.actors.call
        if route.data_only:
            self._call = runtime.actors.call_with_data
        elif route.is_journaled and runtime.hooks.worker is not None:
            self._call = runtime.hooks.worker.call_journaled
        self._ref = ref
        self._route = route
        self._name = name
        self._returns = returns
        self._retries = retries
        self._group = group
        self._parameters = parameters
        self._timeout_s = timeout_s
        self._schedule = schedule
        """The options `after` and `every`, if either is set."""
        self._latest: tuple[Any, ActorMethod] | None = None
        """The key and result of the last options() call, which programs make in loops."""
        self._args_min, self._args_max = positional_range(parameters)
        self._call_name = method_names.method_field(name, group, overrides)

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit a call of the method and return its ObjectRef.

        Depending on num_returns, the result is a list of refs, an ObjectRefGenerator or None
        instead.

        Raises:
            TypeError: the arguments do not match the method's signature.
        """
        if kwargs or not self._args_min <= len(args) <= self._args_max:
            try:
                check_arguments(self._name, self._parameters, len(args), *kwargs)
            except TypeError:
                if not self._update_signature():
                    raise
                return self.remote(*args, **kwargs)
        if self._schedule is not None:
            ref = self._renewed()._set_timer(args, kwargs, *self._schedule)
            _after_s, every_s = self._schedule
            return ref if self._returns or every_s else None  # Only a ref can stop the ticks.
        runtime, route, returns = self._runtime, self._route, self._returns
        try:
            if not (
                (runtime.lock._is_owned() or runtime.deferred.calls)
                and runtime.deferred.must_defer()
            ):
                if runtime.hooks.recorder is not None and self._is_recorded():
                    ref = self._call_now(args, kwargs)
                    return ref if returns else None
                name, deadline = self._call_name, None
                if self._timeout_s is not None or runtime.hooks.deadline is not None:
                    deadline = self._deadline()
                number = self._call(
                    route, name, returns, args, kwargs, self._retries, self._ref, deadline
                )
                if runtime.hooks.worker is not None:
                    runtime.hooks.worker.on_submitted(number)
                    if runtime.hooks.on_work is not None:
                        runtime.hooks.on_work(number, self, args, kwargs)
                if returns == 1:
                    return ObjectRef(runtime, number)
                return refs_of(runtime, number, returns)
        except errors.ReentrantWaitError:
            pass  # The call interrupted a request of this thread, so defer it.
        except REFUSALS as error:
            if (successor := self._in_current_session()) is not None:
                return successor.remote(*args, **kwargs)
            return refused(error, returns)
        encoded = runtime.actors.snapshot(route, self._call_name, args, kwargs)
        return runtime.deferred.add(partial(self._submit_deferred, encoded), returns)

    @property
    def _key(self) -> bytes | None:
        return method_names.key_of(self._call_name)

    def _update_signature(self) -> bool:
        """Take the signature from the actor's current class, and return whether it differs."""
        spec = _current_spec(self._runtime, self._route, self._name)
        if spec is None or spec.parameters == self._parameters:
            return False
        self._parameters = spec.parameters
        self._args_min, self._args_max = positional_range(spec.parameters)
        return True

    def _set_timer(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        after_s: float | None = None,
        every_s: float | None = None,
        *,
        watched: ActorMethod | None = None,
        watch: Callable[[], ObjectRef[Any]] | None = None,
    ) -> Any:
        """Arrange a later call, and return its reference.

        Args:
            watched: any weak method of an actor. The call is made when that actor has ended, with
                the ActorEnd before `args`.
            watch: watches that actor.
        """
        if self._returns not in (0, 1):
            raise errors.OptionError(
                f"{self._name} has several results or yields them, and a timer or a notification"
                " has one: call it with num_returns=1",
                option="num_returns",
            )
        runtime, delay_s = self._runtime, (every_s or 0.0) if after_s is None else after_s
        if self._route.durable is not None:
            self._route.has_ended = False  # Another process may have created the actor again.
        recorder, timers = runtime.hooks.recorder, runtime.call_timers
        if recorder is not None and recorder.is_in_actor():
            if (step := running_step.get()) is not None:
                step.side_effect = "set a timer"
            return recorder.set_timer((self._weak(), args, kwargs, watched), delay_s, every_s)
        options = (self._returns, self._retries, self._timeout_s)
        target = Target(self._route, self._name, self._call_name, *options)
        ends = () if watch is None else (watch(),)
        kept = None
        if every_s is None and not ends and self._may_keep_timer():
            kept = runtime.actors.encode(self._route, args, kwargs)
            args, kwargs = (kept,), {}
        ref = timers.add(timer := PreparedCall(runtime, target, (*ends, *args), kwargs, every_s))
        if kept is not None:
            try:
                timer.keep(self._call, kept, delay_s)
            except BaseException:
                timers.cancel(timer)
                raise
        if ends:
            timers.schedule_on(timer, *ends)
        else:
            timers.schedule(timer, time.monotonic() + delay_s)
        return ref

    def _may_keep_timer(self) -> bool:
        """Return whether the receiver stores a delayed call, which then outlives this process."""
        runtime, route = self._runtime, self._route
        return (
            route.durable is not None
            # A journaled actor sets its unstored timers again in each incarnation.
            and runtime.hooks.recorder is None
            and self._group != method_names.READ_ONLY_GROUP
            and not (route.data_only or runtime.actors.sends_data_only)
            and version.in_use() >= method_names.DELAYED_CALLS_SINCE
        )

    def _in_current_session(self) -> ActorMethod | None:
        """Return a method that calls the name's holder, if this one's session has been replaced."""
        runtime, route = global_state.runtime_if_ready(), self._route
        if runtime is None or route.name is None or not _is_replaced(self._runtime):
            return None
        return self._moved(runtime, None, runtime.actors.resolver.route_after(route))

    def _moved(
        self, runtime: CoreWorker, ref: ObjectRef[Any] | None, route: ActorRoute
    ) -> ActorMethod:
        method = ActorMethod(runtime, ref, route, *self._spec())
        method._call_name = self._call_name
        return method

    def _renewed(self) -> ActorMethod:
        """Return this method of the name's current holder, if its own actor is out of reach."""
        handle = None if self._ref is None else _current_holder(self._runtime, self._route)
        return self if handle is None else self._moved(handle._runtime, handle._ref, handle._route)

    def _deadline(self) -> Deadline | None:
        # A call between journaled actors takes effect exactly once, even if its parent is late.
        recorder = self._runtime.hooks.recorder if self._route.is_journaled else None
        inherits = self._returns != 0 and (recorder is None or not recorder.is_in_actor())
        return self._runtime.deadlines.new_for_call(self._timeout_s, inherits=inherits)

    def _submit(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
        call = (self._route, self._call_name, self._returns, args, kwargs)
        number = self._call(*call, self._retries, self._ref, self._deadline())
        if number and self._runtime.hooks.worker is not None:
            self._runtime.hooks.worker.on_submitted(number)
            if self._runtime.hooks.on_work is not None:
                self._runtime.hooks.on_work(number, self, args, kwargs)
        return number

    def _submit_deferred(self, encoded: object) -> Any:
        return refs_of(self._runtime, self._submit((encoded,), {}), self._returns)

    def _is_recorded(self) -> bool:
        """Return whether a journal can have this call. Otherwise a checkpoint follows it."""
        recorder = self._runtime.hooks.recorder
        # Only a checkpoint has what it takes to retry a call to an actor without a journal.
        is_simple = self._returns in (0, 1) and (self._route.is_journaled or not self._retries)
        return is_simple and recorder is not None and recorder.is_recording()

    def _call_now(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ObjectRef[Any]:
        """Submit a call with at most one result from a journaled actor, whatever its schedule."""
        recorder, submit = self._runtime.hooks.recorder, partial(self._submit, args, kwargs)
        if recorder is None or not self._is_recorded():
            return ObjectRef(self._runtime, submit())
        ref: ObjectRef[Any] = recorder.call(self._route, self._call_name, submit, (args, kwargs))
        return ref

    def options(self, **options: Any) -> ActorMethod:
        """Return a copy of this method whose calls use other options."""
        if (request_id := options.get("request_id")) is not None:
            del options["request_id"]  # Each call has another one, which would defeat the cache.
            return (self.options(**options) if options else self)._with_request_id(request_id)
        key, latest = key_of(options), self._latest
        if key is None or latest is None or latest[0] != key:
            latest = self._latest = key, self._with_options(options)
        return latest[1]

    def _with_request_id(self, request_id: Any) -> ActorMethod:
        if not (type(request_id) is str and 0 < len(request_id) < 256 and request_id.isascii()):
            request_id = MethodOptions.parse({"request_id": request_id}).request_id
        every_s = self._schedule[1] if self._schedule else None
        check_request_id(self._name, self._key is not None, self._returns, every_s)
        method = self._moved(self._runtime, self._ref, self._route)
        method._call_name = method_names.with_options(
            self._call_name, {method_names.REQUEST: request_id}
        )
        return method

    def _with_options(self, options: dict[str, Any]) -> ActorMethod:
        parsed = MethodOptions.parse(options)
        parsed.refuse(("batch_size",), "changes how the method is called: set it in @zray.method")
        parsed.refuse(
            ("stall_timeout",), "protects the actor's other callers: set it in @zray.method"
        )
        parsed.refuse(
            ("may_block", "read_only", "deduplicate"),
            "describes the method's code: set it in @zray.method",
        )
        returns = (
            self._returns if parsed.num_returns is None else returns_of(parsed.num_returns, None)
        )
        retries = self._retries if parsed.max_task_retries is None else parsed.max_task_retries
        after_s, every_s = self._schedule or (None, None)
        schedule = (
            after_s if parsed.after is None else parsed.after,
            every_s if parsed.every is None else parsed.every,
        )
        earlier = method_names.options_of(self._call_name)
        kept = (name for name, option in _KEPT_OVERRIDES.items() if option not in options)
        overrides = {name: earlier[name] for name in kept if name in earlier}
        if parsed.name is not None:
            overrides["name"] = parsed.name
        if parsed.num_returns is not None:
            was_dynamic = overrides.pop("dynamic", False)
            if parsed.num_returns == "dynamic":
                overrides["dynamic"] = True
            if was_dynamic or (parsed.num_returns == 1) != (self._returns == 1):
                overrides["only"] = parsed.num_returns == 1  # This matters only for generators.
        if options.get("_generator_backpressure_num_objects") is not None:
            overrides["backlog"] = parsed.generator_backlog
        if options.get("retry_exceptions") is not None:
            overrides["retry"] = packed_retry_types(parsed.retry_exceptions or ())
        if parsed.max_task_retries is not None:
            overrides["retries"] = retries
        if parsed.any_attempt is not None:
            overrides["any attempt"] = parsed.any_attempt
        if method_names.REQUEST in overrides:
            check_request_id(self._name, "key" in overrides, returns, every_s=schedule[1])
        return ActorMethod(
            self._runtime,
            self._ref,
            self._route,
            self._name,
            returns,
            retries,
            parsed.concurrency_group or self._group,
            self._parameters,
            self._timeout_s if parsed.timeout is None else parsed.timeout,
            None if schedule == (None, None) else schedule,
            overrides,
        )

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        """Raise TypeError, so that a remote call is not mistaken for a local one."""
        raise TypeError(
            f"actor method {self._name} cannot be called directly: use .{self._name}.remote(...)"
        )

    def bind(self, /, *args: Any, **kwargs: Any) -> ClassMethodNode:
        """Return a DAG node that calls the method when the graph is executed."""
        return ClassMethodNode(self.remote, args, kwargs)

    def _spec(self) -> list[Any]:
        fields = (self._returns, self._retries, self._group, self._parameters, self._timeout_s)
        return [self._name, *fields, self._schedule]

    def _weak(self) -> ActorMethod:
        """Return a copy that does not keep the actor alive, even after pickling."""
        return self._moved(self._runtime, None, self._route)

    def __copy__(self) -> ActorMethod:
        return self

    def __deepcopy__(self, _memo: Any) -> ActorMethod:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        method = self._renewed() if self._runtime.connection.closed else self
        if method._ref is not None:
            method._ref.escape()
        return method._reduce()

    def _reduce(self) -> tuple[Any, ...]:
        """Return the __reduce__ value, which preserves the method's options."""
        route = self._route
        route_fields = [route.actor, route.max_pending_calls, *route.row()]
        rebuild = _restore_weak_method if self._ref is None else _restore_method
        return rebuild, (route_fields, self._spec(), self._call_name)


@with_special_methods
class ActorHandle:
    """A reference to an actor, through which its methods are called.

    A handle can be passed to tasks and to other actors. Unless it is detached, the actor exits when
    its last handle is gone.
    """

    __class_getitem__: Any = classmethod(GenericAlias)

    _runtime: CoreWorker
    _ref: ObjectRef[Any]
    """Actors use the reference counting of objects: a handle holds a ref to the actor's id."""
    _class_name: str
    _specs: Mapping[str, MethodSpec]
    _route: ActorRoute
    _packed: tuple[bytes, bytes] | None = None
    """The id for which the handle was last pickled, and its other fields."""
    _key: bytes | None = None
    """The packed key, if the actor is one of KeyedActors. The other fields are its shard's."""
    _shard: ActorHandle | None = None
    """The handle from which _of_key() has made this one."""

    def __init__(
        self,
        runtime: CoreWorker,
        ref: ObjectRef[Any],
        class_name: str,
        specs: Mapping[str, MethodSpec],
        route: ActorRoute,
    ) -> None:
        # Through __dict__, because __setattr__ would double the cost of receiving a handle.
        self.__dict__.update(
            _runtime=runtime, _ref=ref, _class_name=class_name, _specs=specs, _route=route
        )
        route.class_name = class_name
        # Only a journal asks about the handle of a revivable actor.
        if route.durable or (route.address and runtime.hooks.recorder and not route.is_inferred):
            route.has_handles = True
            runtime.actors.resolver.handle_refs[id(ref)] = ref

    @property
    def _actor_id(self) -> bytes:
        return self._route.actor

    @property
    def _ray_actor_id(self) -> ActorID:
        return ActorID(self._route.actor)

    @property
    def _user_class_name(self) -> str:
        name: str = self.__dict__.get("_class_name", "")
        return name if self._key is None else name.removesuffix(method_names.SHARD_SUFFIX)

    def __getattr__(self, name: str) -> ActorMethod:
        specs: Mapping[str, MethodSpec] = self.__dict__.get("_specs", {})
        spec = specs.get(name) or _SYSTEM_METHODS.get(name)
        if spec is None and name[:1] != "_" and "_route" in self.__dict__:
            spec = _current_spec(self._runtime, self._route, name)
        if spec is None:
            text = f"actor class {self._user_class_name} has no method {name!r}"
            raise AttributeError(
                text if name[:1] == "_" else f"{text}: {self._missing_method_hint(name)}"
            )
        overrides: dict[str, Any] = {} if self._key is None else {"key": self._key}
        if is_repeatable(specs, name) and self._route.is_journaled:
            overrides[method_names.REPEATABLE] = True
        method = ActorMethod(self._runtime, self._ref, self._route, name, *spec, None, overrides)
        if name not in SHADOWED:
            self.__dict__[name] = method  # Later lookups find it there, which saves 1 us per call.
        return method

    def _missing_method_hint(self, name: str) -> str:
        from difflib import get_close_matches

        if similar := get_close_matches(name, self._specs, n=1):
            return f"did you mean {similar[0]!r}?"
        return "a handle cannot read attributes of its actor; add a method that returns it"

    def __setattr__(self, name: str, value: Any) -> None:
        # Libraries tag handles with private names, and tests replace methods with mocks.
        if not name.startswith("_") and name not in self._specs:
            raise AttributeError(
                f"setting {name!r} on a handle would not reach the actor: add a method to"
                f" {self._user_class_name} that sets it"
            )
        if self._key is not None:  # Copy on write: see _alias().
            super().__setattr__("__dict__", {**vars(self)})
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        handle = self._renewed() if self._runtime.connection.closed else self
        handle._ref.escape()
        return handle._reduce()

    def _of_key(self, key: bytes | None) -> ActorHandle:
        """Return the handle of one key of this shard."""
        handle = object.__new__(ActorHandle)
        vars(handle).update(
            _runtime=self._runtime,
            _ref=self._ref,
            _class_name=self._class_name,
            _specs=self._specs,
            _route=self._route,
            _shard=self,
            _key=key,
        )
        return handle

    def _alias(self) -> ActorHandle:
        """Return another handle of this key. Both share their attributes and cached methods."""
        handle = object.__new__(ActorHandle)
        object.__setattr__(handle, "__dict__", self.__dict__)
        return handle

    def _system_method(self, name: str) -> ActorMethod:
        overrides = None if self._key is None else {"key": self._key}
        return ActorMethod(
            self._runtime, self._ref, self._route, name, 1, 0, "", overrides=overrides
        )

    def _durable_spec(self) -> DurableSpec | None:
        return self._route.durable

    def _renewed(self) -> ActorHandle:
        holder = _current_holder(self._runtime, self._route)
        return self if holder is None else holder._of_key(self._key)

    def _reduce(self) -> tuple[Any, ...]:
        """Return the __reduce__ value."""
        # The row of a durable route changes only with its id, so a shard packs it for all keys.
        shard = self._shard if self._route.durable and self._key is not None else None
        fields = (self if shard is None else shard)._packed_fields()
        return restore_packed, fields if self._key is None else (*fields, self._key)

    def _packed_fields(self) -> tuple[bytes, bytes]:
        """Return the id and the description of the class, which is packed once for each id."""
        route = self._route
        if self._packed is None or self._packed[0] != route.actor:
            parts: tuple[Any, ...] = (self._class_name, self._specs, route.max_pending_calls)
            if route.data_only or route.is_journaled or route.name or not route.has_order:
                parts = (*parts, *route.row())
            self._packed = route.actor, packb(parts)
        return self._packed

    def __copy__(self) -> ActorHandle:
        return self

    def __deepcopy__(self, _memo: Any) -> ActorHandle:
        return self

    def __dir__(self) -> list[str]:
        """List only the callable methods, for tab completion."""
        hidden = {method_names.SHARD_CODE, method_names.REPEATABLE_METHODS}
        return ["__init__", *_SYSTEM_METHODS, *self._specs.keys() - hidden]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ActorHandle) and (other._route.identity, other._key) == (
            self._route.identity,
            self._key,
        )

    def __hash__(self) -> int:
        return hash(self._route.identity + (self._key or b""))

    def __repr__(self) -> str:
        if self._key is None:
            return f"Actor({self._class_name}, {self._actor_id.hex()})"
        from zray.serialization.routing_keys import unpack_key  # It imports uuid, which is slow.

        return f"Actor({self._user_class_name}({unpack_key(self._key)!r}), {self._actor_id.hex()})"


def check_request_id(method: str, is_key: bool, returns: int, every_s: float | None = None) -> None:
    """Raise OptionError if a call cannot have a request id. Its shard checks the rest."""
    if not is_key:
        text = f"{method} takes no request_id: only the keys of KeyedActors store their answers"
    elif returns == STREAMING:
        text = f"{method} takes no request_id: it streams its results, and only one is stored"
    elif every_s is not None:
        text = "request_id contradicts every: the method would run only for the first tick"
    else:
        return
    raise errors.OptionError(text, option="request_id")


def restore_handle(
    actor: bytes,
    class_name: str,
    specs: Mapping[str, Sequence[Any]],
    pending_calls_max: int,
    data_only: bool = False,
    is_journaled: bool = False,
    has_order: bool = True,
    durable: Sequence[Any] | None = None,
    served_name: Sequence[str] | None = None,
    name: Sequence[str] | None = None,
    *,
    is_current: bool = False,
) -> ActorHandle:
    """Create the handle of an actor. Pickles of earlier releases name this function."""
    runtime = global_state.runtime()
    flags = (data_only, is_journaled, has_order, durable, served_name, name)
    route = runtime.actors.route_to(actor, pending_calls_max, *flags, is_current=is_current)
    methods = convert(specs, Mapping[str, MethodSpec]) if specs else {}
    return ActorHandle(runtime, restore(actor), class_name, methods, route)


def _restore_method(
    route_fields: list[Any], spec: list[Any], call_name: MethodField
) -> ActorMethod:
    """Unpickle an ActorMethod."""
    runtime = global_state.runtime()
    route = runtime.actors.route_to(*route_fields)
    handle = ActorHandle(runtime, restore(route_fields[0]), "", {}, route)
    method = ActorMethod(handle._runtime, handle._ref, handle._route, *spec)
    method._call_name = call_name
    return method


def _restore_weak_method(
    route_fields: list[Any], spec: list[Any], call_name: MethodField
) -> ActorMethod:
    """Unpickle the result of ActorMethod._weak()."""
    runtime = global_state.runtime()
    method = ActorMethod(runtime, None, runtime.actors.route_to(*route_fields), *spec)
    method._call_name = call_name
    return method


def _reduce_in_value(value: ActorHandle | ActorMethod, refs: list[Any]) -> tuple[Any, ...]:
    """Pickle a handle or method inside a value, which keeps the actor alive in transit."""
    if value._runtime.connection.closed:
        value = value._renewed()
    if value._ref is not None:
        value._ref.travel_in(refs)
    return value._reduce()


reducers_of_refs[ActorHandle] = _reduce_in_value
reducers_of_refs[ActorMethod] = _reduce_in_value


def restore_packed(actor: bytes, packed: bytes, key: bytes | None = None) -> ActorHandle:
    """Unpickle an ActorHandle."""
    runtime = global_state.runtime()
    class_name, specs, route_fields = _unpack_class_fields(packed)
    route = runtime.actors.route_to(actor, *route_fields)
    handle = ActorHandle(runtime, restore(actor), class_name, specs, route)
    if key is not None:
        vars(handle)["_key"] = key
    return handle


@functools.lru_cache(maxsize=knobs.memoized(256))
def _unpack_class_fields(packed: bytes) -> tuple[str, Mapping[str, MethodSpec], Sequence[Any]]:
    class_name, specs, *route_fields = unpackb(packed)
    return class_name, convert(specs, Mapping[str, MethodSpec]), route_fields


ActorProxy = ActorHandle
"""The name with which Ray programs annotate handles, as in ActorProxy[Counter]."""


def named_handle(name: str, namespace: str | None) -> ActorHandle | None:
    """Return a handle to the live actor with this name, or None."""
    runtime = global_state.runtime()
    strings = [name, namespace]
    check_option_size("an actor's name and namespace", strings, instead="shorten them")
    effective_namespace = runtime.job.namespace if namespace is None else namespace
    with runtime.actors.reply_holder() as reply_ref:
        reply = find_actor(runtime.rpc, effective_namespace, name, reply_ref)
        if reply is None:
            return None
        actor, spec = reply
        route = runtime.actors.route_of(actor, spec, (effective_namespace, name))
        return ActorHandle(runtime, restore(actor), spec.class_name, spec.methods, route)


def wait_for_shard(ref: ObjectRef[Any]) -> Any:
    """Block as a request to the node does. An embedding loop refuses a wait without a timeout."""
    return ref.client.getter.get_one(ref, _SHARD_TIMEOUT_S)


def _current_spec(runtime: CoreWorker, route: ActorRoute, method: str) -> MethodSpec | None:
    """Look a method up for a handle in a journaled actor, which may be older than its class."""
    durable = route.durable
    if runtime.hooks.recorder is None or not (
        route.address or route.follows_name or route.successor
    ):
        return None
    own = global_state.execution()
    if own is not None and own.info.identity == route.identity:
        return own.info.spec.methods.get(method)
    runtime.hooks.on_unreplayable()
    namespace, name = (
        (durable.stable_namespace, durable.name) if durable else route.name or ("", "")
    )
    current = named_handle(name, namespace or None)
    if current is None or (durable and current._route is not route):
        # The call waits for an absent durable actor, which then checks the name.
        return MethodSpec(1, -1, "") if durable else None
    return current._specs.get(method)


def _is_replaced(runtime: CoreWorker) -> bool:
    """Return whether an embedding program has opened a new session after losing this one."""
    current = global_state.runtime_if_ready()
    is_embedded = current is not None and current.hooks.embedding is not None
    return is_embedded and current is not runtime and runtime.connection.node_died is not None


def _current_holder(runtime: CoreWorker, route: ActorRoute) -> ActorHandle | None:
    """Look a route's name up again if its calls follow that name. This waits for the node."""
    follows = _is_replaced(runtime) or (route.successor is not None and route.state == DEAD)
    if route.name is None or not follows:
        return None
    namespace, name = route.name
    return named_handle(name, namespace) if global_state.is_initialized() else None
