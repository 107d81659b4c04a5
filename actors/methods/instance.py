"""An actor in this worker: its instance, its methods as they are called, its groups.

What    Data and lookups. A method's wire name is resolved once: what it is, the group it runs in,
        its back-pressure, its retries.
Never   runs a method.
"""

from __future__ import annotations

import inspect
import pickle
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, cast

import msgpack

from zray import errors
from zray.actor import ActorExit
from zray.client.task_context import Execution, Place
from zray.protocol.limits import GENERATOR_BACKLOG_MAX
from zray.protocol.specs import ActorSpec, MethodSpec
from zray.remote_function import with_dynamic_returns, with_one_value

from ..work_queue import ActorCall, ActorStart, group_of

_PRINTED_NAME_LEN_MAX = 100
"""It stands before each line that the actor prints."""

_METHOD_OPTIONS = "__zray_method_options__"
TERMINATE = "__ray_terminate__"
METHODS_KEPT_MAX = 1024
"""With their options: a caller may give each call another name."""
_LATE_MIN = 64
"""So many numbers are kept before somebody looks which may go."""


class Executor(Protocol):
    """Runs the calls of actors whose methods may run at the same time."""

    def submit(self, instance: Instance, call: ActorCall) -> None:
        """Take a call; it begins when its group has room."""

    def cancel(self, client: bytes, number: int) -> Execution | None:
        """Cancel a call that runs as far as that goes; returns its execution (any thread)."""

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        """Return a call that has been taken and has not begun (any thread)."""

    def waiting(self) -> list[ActorCall]:
        """Return the calls that have been taken and have not begun (any thread)."""

    def abandon(self, instance: Instance) -> None:
        """The actor was killed: begin nothing of it any more."""


class Method:
    """One method as it is called by one wire name."""

    __slots__ = (
        *("asynchronous", "backlog", "function", "group", "label", "retries", "retry_types"),
        "writable",
    )

    def __init__(
        self,
        function: Callable[..., Any],
        label: str,
        group: str,
        backlog: int,
        retries: int,
        retry_types: tuple[type[BaseException], ...],
    ) -> None:
        self.function = function
        self.label = label
        self.group = group
        self.backlog = backlog
        self.retries = retries
        """How often an exception in retry_types is answered by another try; -1: always."""
        self.retry_types = retry_types
        self.asynchronous = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(
            function
        )
        self.writable = False
        """Whether arrays among the arguments are copied at once."""


class Group:
    """Calls of one actor that run at the same time, up to a limit."""

    __slots__ = ("limit", "running", "waiting")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.running = 0
        self.waiting: deque[ActorCall] = deque()


class LateCalls:
    """Numbers of one caller's calls that came late, as long as they may come again."""

    __slots__ = ("_kept_max", "_taken")

    def __init__(self) -> None:
        self._taken: set[int] = set()
        self._kept_max = _LATE_MIN

    def take(self, number: int, oldest: int) -> bool:
        """Whether a call comes for the first time; none below ``oldest`` comes any more."""
        if number in self._taken:
            return False
        self._taken.add(number)
        if len(self._taken) > self._kept_max:
            self._taken = {each for each in self._taken if each >= oldest}
            self._kept_max = max(_LATE_MIN, 2 * len(self._taken))
        return True


class Instance:
    """One actor."""

    __slots__ = (
        "actor",
        "birth",
        "busy",
        "details",
        "ended",
        "ending",
        "error",
        "executor",
        "groups",
        "incarnation",
        "last",
        "late",
        "methods",
        "outstanding",
        "place",
        "places",
        "recovery",
        "running",
        "value",
        "waiting",
        "writable",
    )

    def __init__(self, start: ActorStart) -> None:
        details: ActorSpec = start.details
        self.actor = start.actor
        self.incarnation = start.incarnation
        self.details = details
        self.writable: bool = details.get("writable", False)
        self.value: Any = None
        self.birth: Coroutine[Any, Any, None] | None = None
        """What an async __init__ has begun: the loop runs it before anything else."""
        self.error: bytes | None = None
        """The outcome of every call, where __init__ has failed."""
        self.recovery: Any = None
        """Its journal (actors/replay/recovery.py), where it has one."""
        self.executor: Executor | None = None
        """Who runs the methods; None: the thread that takes the calls."""
        self.methods: dict[str | bytes, Method] = {}
        self.last: dict[bytes, int] = {}
        """Highest call number taken, by caller: a lower one is a duplicate, but for late ones."""
        self.late: dict[bytes, LateCalls] = {}
        """Those taken that others had overtaken, by caller."""
        self.places: dict[bytes, int] = {}
        """Where it is noted which calls have begun, by caller."""
        self.groups = {"": Group(details["concurrency"])}
        for name, limit in details["groups"].items():
            self.groups[name] = Group(limit)
        self.outstanding = 0
        """Calls that an executor has and that have not ended."""
        self.ending = False
        self.ended = False
        self.busy = False
        """In a shared worker: a thread runs its method, or waits in it."""
        self.waiting: deque[ActorCall] = deque()
        group = group_of(details.get("where"))
        self.place = Place(details["resources"], details["gpus"], group)
        self.place.actor_id = start.actor
        self.place.actor_name = details["name"] or ""
        self.place.class_name = self.place.printed_name = details["class"]
        self.place.incarnation = start.incarnation
        self.place.methods = details["methods"]
        self.place.pending_calls_max = details["pending"]
        self.running = Execution(b"", 0, "", self.place)

    def runs_plainly(self, client: bytes) -> bool:
        """Whether a caller is known, and its calls need no more than to run as they come."""
        is_plain = self.executor is None and self.recovery is None and self.error is None
        return is_plain and client in self.places

    def takes_late(self, call: ActorCall) -> bool:
        """Whether a call that others have overtaken comes for the first time."""
        calls = self.late.get(call.client)
        if calls is None:
            calls = self.late[call.client] = LateCalls()
        return calls.take(call.number, call.oldest or 0)

    def names_itself(self) -> None:
        """Have what it prints begin with its repr(), where its class says what that is."""
        cls: Any = type(self.value)
        if cls.__repr__ is object.__repr__:
            return
        try:
            name = repr(self.value)
        except Exception as error:
            name = f"{self.class_name} (its __repr__ raised {type(error).__name__})"
        self.place.printed_name = name[:_PRINTED_NAME_LEN_MAX] or self.class_name

    @property
    def class_name(self) -> str:
        """The name of its class."""
        name: str = self.details["class"]
        return name

    @property
    def described(self) -> str:
        """Its name, class and id, for people; as brokers/actor_manager/death_notices.py says
        them."""
        name = self.details["name"]
        who = f"actor {name!r} of class {self.class_name}" if name else f"actor {self.class_name}"
        return f"{who} ({self.actor.hex()})"

    @property
    def advice(self) -> str:
        """What a caller may do when it is dead."""
        if self.details["isolation"] == "service":
            return "zray.get_actor() finds it when a program serves it again"
        return "make a new one"

    def method(self, wire_name: str | bytes) -> Method:
        """Return the method that a call names.

        Raises AttributeError where there is none, OptionError for an unknown group.
        """
        found = self.methods.get(wire_name)
        if found is None:
            found = self._resolve(wire_name)
            found.writable = self.writable
            if len(self.methods) >= METHODS_KEPT_MAX:
                self.methods.clear()
            self.methods[wire_name] = found
        return found

    def _resolve(self, wire_name: str | bytes) -> Method:
        """A wire name is a name, "name@group", or packed [name, group, options of this call]."""
        overrides: dict[str, Any] = {}
        if isinstance(wire_name, bytes):
            name, group, overrides = msgpack.unpackb(wire_name)
        else:
            name, _at, group = wire_name.partition("@")
        function = self._function(name)
        options = getattr(function, _METHOD_OPTIONS, None)
        group = group or (options and options.concurrency_group) or ""
        if group not in self.groups:
            known = ", ".join(repr(each) for each in self.groups if each) or "none"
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
        spec = self.details["methods"].get(name)
        retries = overrides.get("retries", MethodSpec(*spec).max_retries if spec else 0)
        return Method(
            function,
            label,
            group,
            backlog or GENERATOR_BACKLOG_MAX,
            retries if retry_types else 0,
            retry_types,
        )

    def _function(self, name: str) -> Callable[..., Any]:
        if name == "__ray_ready__":
            return lambda: True
        if self.details["isolation"] == "service" and name not in self._served_methods():
            raise errors.SecurityError(
                f"{name} is not to be called of {self.described}: it lives in a program of its own,"
                f" which serves {', '.join(sorted(self.details['methods']))}"
            )
        if name == "__ray_call__":
            return lambda function, *args, **kwargs: function(self.value, *args, **kwargs)
        if name == TERMINATE:
            return _terminate
        function: Any = getattr(self.value, name)
        if not callable(function) and callable(getattr(type(self.value), name, None)):
            # An attribute of that name hides the method, which is what the caller means.
            function = inspect.getattr_static(type(self.value), name).__get__(self.value)
        return cast("Callable[..., Any]", function)

    def _served_methods(self) -> set[str]:
        """Return what may be called of an object that a program serves: it runs no other code."""
        ends = () if self.details.get("data_only") else (TERMINATE,)
        return {*self.details["methods"], *ends}

    @staticmethod
    def _retry_types(packed: bytes | None, options: Any) -> tuple[type[BaseException], ...]:
        given: Any = options.retry_exceptions if options is not None else False
        if packed is not None:
            given = pickle.loads(packed)
        if given is True:
            return (Exception,)
        return tuple(given) if given else ()


def _terminate() -> None:
    raise ActorExit(f"{TERMINATE} was called")
