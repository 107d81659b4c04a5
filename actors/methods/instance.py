"""One actor in a worker: its instance, its resolved methods and its mailbox.

A call's target is resolved once, to its function, group, generator backlog and retries.
"""

import inspect
import pickle
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar, copy_context
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Protocol, cast

from zray import errors
from zray.actor import ActorExit, ClassInfo
from zray.client import global_state
from zray.client.task_context import Execution, ExecutionInfo
from zray.interrupts.reentrancy import calls_user_code
from zray.options.table import MethodOptions
from zray.protocol import knobs
from zray.protocol.ids import owner_in
from zray.protocol.limits import GENERATOR_BACKLOG_MAX, STREAM_STALL_S
from zray.protocol.method_names import (
    END_TIMER,
    KEEP_TIMER,
    LAST_CHECKPOINT,
    STORE_SUBSCRIPTIONS,
    TIMER_ID,
    UPGRADE,
    CallTarget,
    MethodField,
)
from zray.protocol.rows import ActorStart
from zray.protocol.sizes import truncated
from zray.protocol.specs import NEW
from zray.protocol.version import in_use
from zray.remote_function import with_dynamic_returns, with_one_value
from zray.serialization import bindings
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import (
    START_HOOK,
    Transient,
    attributes_of,
    has_start_hook,
    run_start_hook,
    set_attributes,
    transient_since,
)

from .. import current_task
from ..actor_call import ActorCall
from ..work_queue import group_of
from .background_work import Construction
from .call_journal import CallJournal
from .code_changes import CodeChanges
from .executor import Executor
from .mailbox import Callers, Mailbox
from .serial_loop import SerialLoop
from .versions import ClassVersion

if TYPE_CHECKING:
    from .crashes import CrashHandler

_PRINTED_NAME_LEN_MAX = knobs.counts(100)
"""The longest name that prefixes the actor's output lines."""

_NO_CALLS: Mapping[bytes, int] = {}
_METHOD_OPTIONS = "__zray_method_options__"
_DECLARED_SINCE = 8
"""The cluster version from which no program of an earlier release creates actors."""
TERMINATE = "__ray_terminate__"
TIMER_METHODS = frozenset(("__zray_timer__", END_TIMER, KEEP_TIMER))
SYSTEM_METHODS = TIMER_METHODS | {
    "__ray_ready__",
    LAST_CHECKPOINT,
    STORE_SUBSCRIPTIONS,
    "__zray_upgrade__",
    "__zray_upgrade_failure__",
}
"""The methods whose replay runs no user code."""
METHOD_CACHE_MAX = knobs.rebuilds(1024, tiny=2)
"""The size of the method cache. It is bounded because each call may have its own name."""


class Runner(Protocol):
    """Runs the calls of actors whose methods may run concurrently."""

    def dispatch(self, instance: Instance) -> None:
        """Run the calls that the actor's mailbox lets start, now and as others finish."""

    def abandon(self, instance: Instance, /) -> None:
        """Stop the running calls of an actor that has ended, as far as possible."""


class Method:
    """A method with the options of one wire name."""

    __slots__ = (
        *("asynchronous", "backlog", "function", "group", "label", "retries", "retry_types"),
        *("batch_size", "batch_wait_s", "is_compared", "stall_timeout_s", "wire_name", "writable"),
    )

    def __init__(
        self,
        wire_name: MethodField,
        function: Callable[..., Any],
        label: str,
        group: str,
        backlog: int,
        retries: int,
        retry_types: tuple[type[BaseException], ...],
    ) -> None:
        self.wire_name = wire_name
        self.function = function
        self.label = label
        self.group = group
        self.backlog = backlog
        self.retries = retries
        """The number of retries after an exception in retry_types; -1 means unlimited."""
        self.retry_types = retry_types
        self.asynchronous = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(
            function
        )
        self.writable = False
        """Whether array arguments are copied eagerly."""
        self.batch_size, self.batch_wait_s = 0, 0.0
        self.stall_timeout_s = STREAM_STALL_S
        self.is_compared = False
        """Whether its items carry checksums. A journaled actor compares its items itself."""


class Instance:
    """One incarnation of an actor."""

    __slots__ = (
        "actor",
        "born_at",
        "busy",
        "code_changes",
        "construction",
        "crashes",
        "created_at",
        "epoch",
        "error",
        "executor",
        "handed_over",
        "has_started",
        "incarnation",
        "info",
        "init_coroutine",
        "is_stopping",
        "lifecycle",
        "lock",
        "loop",
        "mailbox",
        "make_loop",
        "methods",
        "recovery",
        "refusal",
        "restart",
        "runner",
        "running",
        "slots",
        "spec",
        "start_numbers",
        "stop_work",
        "system_methods",
        "transient",
        "value",
        "variables",
        "version",
    )

    def __init__(
        self,
        start: ActorStart,
        callers: Callers,
        executor: Executor,
        system_methods: Mapping[str, Callable[..., Any]] = {},
    ) -> None:
        self.actor = start.actor
        self.incarnation = start.incarnation
        self.spec = spec = start.spec
        self.lifecycle = start.lifecycle
        age = start.age if start.received_at else None
        self.epoch = None if age is None else age.epoch
        self.born_at = 0.0 if age is None else start.received_at - age.seconds
        """With `epoch`, the arguments of its TimerClock."""
        self.system_methods = system_methods
        """The methods that the worker implements. Each takes this object first."""
        self.value: Any = None
        self.version: ClassVersion | None = None
        """The class of `value`, if the actor has a journal or has been upgraded."""
        self.code_changes = CodeChanges(start)
        self.has_started = False
        """Whether __zray_start__ has returned."""
        self.stop_work: Callable[[], object] = bool
        """Stops the background work of a journaled actor before a reload."""
        self.restart: Callable[[], None] | None = None
        """Set while its background work is stopped (stop_hook.py). It starts that work again."""
        self.refusal: errors.SerializationError | None = None
        """Set if its start has failed because of an undeclared attribute."""
        self.start_numbers = range(0)
        """The numbers of the timers and actors that __zray_start__ has created."""
        self.transient = Transient()
        self.construction: Construction | None = None
        """Set if the creation of a concurrent actor has made tasks, threads or sockets."""
        self.is_stopping = False
        """A stop is ending the background work, so an exception from it is no crash."""
        self.handed_over: Mapping[bytes, int] = _NO_CALLS
        """Each caller's highest call that ran before an upgrade, if the actor has no journal."""
        self.init_coroutine: Coroutine[Any, Any, None] | None = None
        """The coroutine of an async __init__, which the loop runs before any call."""
        self.error: bytes | None = None
        """The outcome of every call, if __init__ has failed."""
        self.recovery: CallJournal | None = None
        """Set if the actor has a journal."""
        self.crashes: CrashHandler | None = None
        """Set if its restart_policy lists exceptions."""
        self.executor = executor
        self.runner: Runner | None = None
        """The threads or loops of its methods, or None if they run in the dequeuing thread."""
        self.loop: SerialLoop | None = None
        """The event loop of a serial actor whose class has async methods."""
        self.variables: dict[ContextVar[Any], Any] = {}
        """The context variables from its creation, with which an async actor's calls begin."""
        self.make_loop: Callable[[Instance], SerialLoop] | None = None
        """Creates that loop. It is None unless the actor has recovery="state"."""
        self.methods: dict[MethodField, Method] = {}
        self.slots: dict[bytes, int] = {}
        """Each caller's slot in the record of started calls."""
        limits = {"": spec.max_concurrency, **spec.concurrency_groups}
        is_serial = limits == {"": 1} and not spec.is_async
        self.mailbox = Mailbox(callers, limits, is_serial=is_serial)
        if spec.isolation != "service":
            self.mailbox.barrier_method = UPGRADE
        self.lock = threading.RLock()
        """Guards `mailbox` and `busy`. It is reentrant because a finalizer may kill the actor."""
        self.busy = False
        """Whether a thread is running the calls of this serial actor, or is blocked in one."""
        group = group_of(spec.where)
        self.info = ExecutionInfo(spec.resources, start.gpus, group)
        self.info.actor_id = start.actor
        self.info.class_name = self.info.printed_name = spec.class_name
        self.info.incarnation = start.incarnation
        planned = start.lifecycle.load_failures + start.lifecycle.reloads
        self.info.is_restarted = start.incarnation > planned
        self.info.spec = spec
        self.running = Execution(b"", 0, "", self.info)
        self.created_at = 0.0
        """The time at which its worker began to load its class and to run __init__."""

    @property
    def ended(self) -> bool:
        return self.mailbox.is_closed

    @property
    def may_stop(self) -> bool:
        """Whether its background work has started, has not been stopped, and is zray's to stop."""
        is_running = self.has_started and self.value is not None and not self.is_stopping
        return is_running and self.spec.isolation != "service"

    def end(self) -> bool:
        """Start no more calls. Return False if the incarnation had already ended (any thread)."""
        with self.lock:
            had_ended, self.info.has_ended = self.ended, True
            self.mailbox.close()
        return not had_ended

    def running_calls(self) -> list[ActorCall]:
        with self.lock:
            return self.mailbox.running()

    def adopt(self, version: ClassVersion, value: Any) -> None:
        """Replace the instance and its class."""
        self.prepare_loop(version.cls)
        self.version, self.value, self.transient = version, value, Transient()
        self.methods.clear()
        self.set_policies(version.cls)
        if self.recovery is not None:
            bindings.activate(version.codec.table)

    def prepare_loop(self, cls: type) -> None:
        """Give a serial actor a loop if its class needs one. A change of code may add that need."""
        if self.loop is None and not self.spec.is_async and _is_async(cls):
            if self.make_loop is None:
                raise errors.OptionError(
                    f"{cls.__name__} has async methods, which run one at a time only with"
                    ' recovery="state"',
                    option="recovery",
                )
            self.loop = self.make_loop(self)

    def on_loop(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that runs this one on the actor's serial loop, if it has one."""
        return function if self.loop is None else self.loop.wrap(function)

    def set_policies(self, cls: type) -> None:
        """Have the mailbox look up the method of each call, if the actor has groups or batches."""
        members = (member for base in cls.__mro__[:-1] for member in vars(base).values())
        functions = (getattr(each, "__func__", each) for each in members)
        options = (getattr(each, _METHOD_OPTIONS, None) for each in functions)
        has_batches = any(type(each) is MethodOptions and each.batch_size for each in options)
        if has_batches or len(self.mailbox.groups) > 1:
            self.mailbox.policy_of = self.find_method

    def run_start_hook(self) -> bool:
        """Run __zray_start__ to its end, and return whether the class has one."""
        tasks = global_state.runtime().session.tasks
        first = tasks.next_number
        if inspect.iscoroutinefunction(getattr(type(self.value), START_HOOK, None)):
            self.transient = run_start_hook(self.value, self.on_loop(lambda coroutine: coroutine))
        else:
            self.transient = self.on_loop(run_start_hook)(self.value)
        self._on_started(range(first, tasks.next_number))
        return has_start_hook(self.value)

    @calls_user_code
    async def await_start_hook(self) -> None:
        """Do as run_start_hook() does for an actor without a journal, and await an async hook."""
        tasks, value = global_state.runtime().session.tasks, self.value
        if not has_start_hook(value):
            self.run_start_hook()  # The class may declare transient attributes.
            self.save_variables()
            return
        first, before = tasks.next_number, attributes_of(value)
        if inspect.iscoroutine(result := getattr(value, START_HOOK)()):
            await result
        self.transient = transient_since(before, value)
        self._on_started(range(first, tasks.next_number))
        self.save_variables()

    def _on_started(self, numbers: range) -> None:
        is_first, self.start_numbers, self.has_started = not self.has_started, numbers, True
        self.transient.may_refuse = may_refuse = self._may_refuse_class()
        if self.transient.undeclared and is_first and may_refuse:
            codec = self.version.codec if self.version else StateCodec(type(self.value))
            try:
                codec.refuse_undeclared(self.value, self.transient)
            except errors.SerializationError as error:
                self.refusal = error
                raise

    def _may_refuse_class(self) -> bool:
        """Return whether a program has just supplied the class. No edit repairs stored code."""
        changes = self.code_changes
        is_stored = (self.info.is_restarted or self.lifecycle.is_revived) and not (
            changes.may_roll_back
        )
        return changes.current.stage == NEW and not is_stored and in_use() >= _DECLARED_SINCE

    def save_variables(self) -> None:
        if self.spec.is_async:
            pairs = copy_context().items()
            self.variables = {k: v for k, v in pairs if not k.name.startswith("zray_")}

    def load_variables(self) -> Callable[[], None] | None:
        """Set the variables of a call, and return what separate_decimal_context() does."""
        for variable, value in self.variables.items():
            variable.set(value)
        return current_task.separate_decimal_context()

    def stop_started(self) -> None:
        """Let an instance that is being replaced release what its __zray_start__ has acquired."""
        if hasattr(type(self.value), START_HOOK) and hasattr(type(self.value), "__ray_shutdown__"):
            self.on_loop(self.value.__ray_shutdown__)()

    def reset_transients(self) -> None:
        """Give the transient attributes the values from before __zray_start__, as a load does."""
        set_attributes(self.value, self.transient.substitutes)

    def is_crash(self, error: BaseException) -> bool:
        """Return whether the actor's restart_policy lists this exception."""
        return self.crashes is not None and self.crashes.is_crash(error)

    def on_call_failed(self, call: ActorCall, label: str, error: BaseException) -> bool:
        """Crash the incarnation if the error is listed. Return False if the call needs a reply."""
        return self.crashes is not None and self.crashes.on_call_failed(self, call, label, error)

    def set_printed_name(self) -> None:
        """Prefix the actor's output with its repr(), if its class defines one."""
        cls: Any = type(self.value)
        if cls.__repr__ is object.__repr__:
            return
        try:
            name = repr(self.value)
        except Exception as error:
            name = f"{self.class_name} (its __repr__ raised {type(error).__name__})"
        name = truncated(
            name, _PRINTED_NAME_LEN_MAX, lambda: knobs.reached("_PRINTED_NAME_LEN_MAX")
        )
        self.info.printed_name = name or self.class_name

    @property
    def worker_owner(self) -> bytes:
        """The process or actor with which its worker ends, or b"" if the worker may outlive it."""
        spec = self.spec
        return b"" if spec.detached or spec.isolation != "process" else owner_in(spec.env_vars)

    @property
    def class_name(self) -> str:
        return self.spec.class_name

    @property
    def description(self) -> str:
        """Its name, class and id for messages, as in brokers/actor_manager/death_notices.py."""
        name = self.spec.name
        label = f"actor {name!r} of class {self.class_name}" if name else f"actor {self.class_name}"
        return f"{label} ({self.actor.hex()})"

    @property
    def advice(self) -> str:
        """The advice for callers after the actor has died."""
        if self.spec.isolation == "service":
            return "zray.get_actor() finds it when a program serves it again"
        return "make a new one"

    def method(self, target: CallTarget) -> Method:
        """Return the method that a call names.

        Raises AttributeError if there is none, and OptionError for an unknown group.
        """
        method = self.methods.get(target.method)
        if method is None:
            method = self._resolve(target)
            method.writable = self.spec.writable
            if len(self.methods) >= METHOD_CACHE_MAX:
                knobs.reached("METHOD_CACHE_MAX")
                self.methods.clear()
            self.methods[target.method] = method
        return method

    def find_method(self, call: ActorCall) -> Method | None:
        """Return the method of a call, or None."""
        try:
            return self.methods.get(call.method) or self.method(call.target)
        except Exception:  # The call raises it again when it runs.
            return None

    def _resolve(self, target: CallTarget) -> Method:
        name = target.name
        overrides = target.options
        function = self._function(name)
        options = getattr(function, _METHOD_OPTIONS, None)
        group = target.group or (options and options.concurrency_group) or ""
        if group not in self.mailbox.groups:
            known = ", ".join(repr(each) for each in self.mailbox.groups if each) or "none"
            raise errors.OptionError(
                f"actor class {self.class_name} has no concurrency group {group!r}; it has {known}",
                option="concurrency_group",
            )
        label = overrides.get("name") or (options and options.name) or f"{self.class_name}.{name}"
        backlog = overrides.get("backlog") or (options and options.generator_backlog)
        retry_types = self._retry_types(overrides.get("retry"), options)
        if overrides.get("dynamic", options and options.num_returns == "dynamic"):
            function = with_dynamic_returns(function, retry_types)
        elif overrides.get("only", options and options.num_returns == 1):
            function = with_one_value(function)
        function = self._with_timer(function, overrides.get(TIMER_ID))
        spec = self.spec.methods.get(name)
        retries = overrides.get("retries", spec.max_retries if spec else 0)
        method = Method(
            target.method,
            function,
            label,
            group,
            backlog or GENERATOR_BACKLOG_MAX,
            retries if retry_types else 0,
            retry_types,
        )
        method.is_compared = retries != 0 and self._compares_items(overrides, options)
        if options and options.stall_timeout:
            method.stall_timeout_s = options.stall_timeout
        if options and options.batch_size:
            method.batch_size, method.batch_wait_s = options.batch_size, options.batch_wait or 0.0
        return method

    def _with_timer(
        self, function: Callable[..., Any], timer_id: bytes | None
    ) -> Callable[..., Any]:
        """Return a function that runs a delayed call in place of its kept timer, if it has one."""
        if timer_id is None or self.recovery is None:
            return function
        return self.recovery.replacing_timer(timer_id, function)

    def _compares_items(self, overrides: Mapping[str, Any], options: MethodOptions | None) -> bool:
        any_attempt = overrides.get("any attempt", options and options.any_attempt)
        return not (any_attempt or self.spec.is_journaled)

    def _function(self, name: str) -> Callable[..., Any]:
        if name == "__ray_ready__":
            return lambda: True
        if self.spec.isolation == "service" and name not in self._served_methods():
            raise errors.SecurityError(
                f"{name} cannot be called on {self.description}: it runs in an embedding program,"
                f" which serves {', '.join(sorted(self.spec.methods))}"
            )
        if name == "__ray_call__":
            return self.on_loop(
                lambda function, *args, **kwargs: function(self.value, *args, **kwargs)
            )
        if name in self.system_methods:
            return partial(self.system_methods[name], self)
        if name == TERMINATE:
            return _terminate
        function: Any = getattr(self.value, name)
        if not callable(function) and callable(getattr(type(self.value), name, None)):
            # An instance attribute shadows the method, but the caller means the method.
            function = inspect.getattr_static(type(self.value), name).__get__(self.value)
        return self.on_loop(cast("Callable[..., Any]", function))

    def _served_methods(self) -> set[str]:
        """Return the only methods that callers may invoke on a served object."""
        terminate = () if self.spec.data_only else (TERMINATE,)
        return {*self.spec.methods, *terminate}

    @staticmethod
    def _retry_types(packed: bytes | None, options: Any) -> tuple[type[BaseException], ...]:
        retry_exceptions: Any = options.retry_exceptions if options is not None else False
        if packed is not None:
            retry_exceptions = pickle.loads(packed)
        if retry_exceptions is True:
            return (Exception,)
        return tuple(retry_exceptions) if retry_exceptions else ()


@lru_cache(maxsize=knobs.memoized(64))
def _is_async(cls: Any) -> bool:
    return ClassInfo(cls).asynchronous


def _terminate() -> None:
    raise ActorExit(f"{TERMINATE} was called")
