"""Resolves the methods of a shard's keys, for the CallExecutor.

All keys share one table, whose functions are synchronous: each calls the method on the instance of
the running turn, and drives a coroutine or an async generator in that turn's fiber.
"""

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from types import MethodType
from typing import Any

from msgspec.structs import replace

from zray import errors
from zray.actor import METHOD_OPTIONS, ClassInfo
from zray.client.actor_client import STREAMING
from zray.compat.legacy_calls import CALL_BY_NAME
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.end_reasons import KILLED
from zray.protocol.method_names import (
    DELETE_KEY,
    IF_EXISTS,
    KEEP_TIMER,
    KILL_KEY,
    REQUEST,
    SUBSCRIPTION,
    TIMER_ID,
    CallTarget,
    options_of,
)
from zray.protocol.rows import ActorStart
from zray.serialization.annotations import signature_of
from zray.serialization.tensors import with_separate_rows

from ..actor_call import ActorCall
from ..methods.batches import BATCHED, members_of, split_results
from ..methods.instance import TERMINATE, Instance, Method
from ..methods.mailbox import Callers
from ..recovery.attempts import call_id_of
from .activations import Activations
from .fibers import Fibers
from .requests import Requests
from .shard_store import ShardStore
from .timers import END, FIRE, KeyTimers
from .turn import REACTIVATE, RESTARTS, SAVE, STOP, UNLOAD, Turn
from .turn_hooks import TurnHooks

_DECISIONS = "wanted messages"
_YIELDS = "yields its results, and only one outcome is stored"


class KeyMethods(Instance):
    """The running key, as an Instance."""

    __slots__ = (
        *("_activations", "_cls", "_fibers", "_hooks", "_instance", "_store", "_timers"),
        *("read_only", "requests"),
    )

    def __init__(
        self,
        instance: Instance,
        callers: Callers,
        store: ShardStore,
        fibers: Fibers,
        timers: KeyTimers,
        hooks: TurnHooks,
        activations: Activations,
        requests: Requests,
    ) -> None:
        self._instance, self._store, self._fibers = instance, store, fibers
        self._timers, self._hooks, self._activations = timers, hooks, activations
        shard, self._cls = instance, store.instance_class
        spec = replace(shard.spec, class_name=self._cls.__name__)
        start = ActorStart(shard.actor, shard.incarnation, b"", spec, b"", (b"", ""))
        super().__init__(start, callers, shard.executor)
        self.info = shard.info.for_key(b"")
        self.info.class_name = self.info.printed_name = self._cls.__name__
        self.set_policies(self._cls)
        self.requests, self.read_only = requests, ClassInfo(self._cls).read_only

    @property
    def _turn(self) -> Turn:
        turn = self._fibers.turn
        assert turn is not None
        return turn

    @property
    def description(self) -> str:
        return self._store.label(self._turn.key.packed)

    def is_crash(self, error: BaseException) -> bool:
        return self._instance.is_crash(error)

    def on_call_failed(self, call: ActorCall, label: str, error: BaseException) -> bool:
        """Let an exception that the RestartPolicy lists crash the key, and not its shard."""
        self._turn.has_crashed = not self._turn.is_answered and self.is_crash(error)
        return False

    def retries_of(self, target: CallTarget) -> int:
        spec = self.spec.methods.get(target.name)
        return int(target.options.get("retries", spec.max_retries if spec else 0))

    def _resolve(self, target: CallTarget) -> Method:
        method = super()._resolve(target)
        if REQUEST in target.options:
            method.function = self._once(method, target.name)
            method.batch_size = 0
        if target.options.get(IF_EXISTS):
            method.function = self._guarded(method)
        if TIMER_ID in target.options:
            method.function = self._replacing_timer(target.options[TIMER_ID], method.function)
        return method

    def _replacing_timer(self, timer_id: bytes, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that runs a delayed call in place of its kept timer."""

        @functools.wraps(function)
        @calls_user_code
        def call(*args: Any, **kwargs: Any) -> Any:
            self._timers.replace(self._turn, self._activations.activate, timer_id)
            return function(*args, **kwargs)

        return call

    def _once(self, method: Method, name: str) -> Callable[..., Any]:
        """Return a function that answers a repeated request id with its first outcome."""
        function, declared = method.function, getattr(self._cls, name, None)
        obstacle = ""
        if name in self.read_only:
            obstacle = "has read_only=True, so it is safe to repeat"
        elif method.batch_size:
            obstacle = "has batch_size, so its calls share one run"
        elif inspect.isgeneratorfunction(declared) or inspect.isasyncgenfunction(declared):
            obstacle = _YIELDS

        @calls_user_code
        def once(*args: Any, **kwargs: Any) -> Any:
            turn = self._turn
            try:
                if reason := obstacle or (_YIELDS if turn.call.returns == STREAMING else ""):
                    turn.is_answered = True
                    text = f"{method.label} takes no request_id: it {reason}"
                    raise errors.OptionError(text, option="request_id")
                return self.requests.answer(turn, function, args, kwargs)
            finally:
                if turn.is_answered:
                    turn.call.retries = method.retries  # Each retry would get the same error.

        return once

    def _guarded(self, method: Method) -> Callable[..., Any]:
        """Return a function that leaves out the unwanted calls, even within a batch."""
        function, label = method.function, method.label

        @calls_user_code
        def guarded(*args: Any, **kwargs: Any) -> Any:
            call = self._turn.call
            members = members_of(call)
            wanted = [index for index, is_wanted in enumerate(self._decide(members)) if is_wanted]
            if len(wanted) == len(members):
                return function(*args, **kwargs)
            results = [(None,) * each.returns if each.returns > 1 else None for each in members]
            if wanted:
                value = function(
                    *([column[index] for index in wanted] for column in args),
                    **{name: [each[index] for index in wanted] for name, each in kwargs.items()},
                )
                for index, part in zip(
                    wanted,
                    split_results(with_separate_rows(value), len(wanted), label),
                    strict=True,
                ):
                    results[index] = part
            return results if call.returns == BATCHED else results[0]

        if method.batch_size:
            vars(guarded)["__signature__"] = signature_of(function)
        return guarded

    def _decide(self, calls: list[ActorCall]) -> list[bool]:
        """Return whether each message still has its subscription, or each other call its key."""
        turn = self._turn
        key, subscriptions = turn.key, self._store.subscriptions
        sources = [options_of(each.method).get(SUBSCRIPTION) for each in calls]
        decisions = [
            self._activations.exists(key) or subscriptions.has_any(key.packed)
            if source is None
            else subscriptions.covers(key.packed, turn.target.name, *source)
            for source in sources
        ]
        if not any(sources):
            return decisions
        # A method that has begun must finish, even if it has unsubscribed its key meanwhile.
        attempts, ids = self._hooks.running_attempts(turn), [*map(call_id_of, calls)]
        first = attempts.first_of(_DECISIONS)
        if first is None:
            attempts.read(_DECISIONS, lambda: [*zip(ids, decisions, strict=True)])
        elif turn.is_open or self._activations.exists(key):  # An open turn precedes a delete.
            return [*map(dict(first).get, ids, decisions)]
        return decisions

    def _function(self, name: str) -> Callable[..., Any]:
        timers, activate = self._timers, self._activations.activate
        system: dict[str, Callable[..., Any]] = {
            "__ray_ready__": lambda: self._invoke(lambda _value: True, (), {}),
            "__ray_call__": lambda function, /, *args, **named: self._invoke(function, args, named),
            CALL_BY_NAME: lambda _key, method, /, *args, **named: self._invoke(method, args, named),
            FIRE: lambda *args: timers.fire(self._turn, activate, *args),
            END: lambda *args: timers.end(self._turn, activate, *args),
            KEEP_TIMER: lambda *args, **named: timers.keep(self._turn, activate, *args, **named),
            REACTIVATE: lambda _key: self._activations.reactivate(self._turn),
            DELETE_KEY: self._delete,
            KILL_KEY: self._kill,
            UNLOAD: lambda: self._kill(False),
            STOP: self._stop,
            SAVE: lambda: None,
        }
        if name == TERMINATE:
            return super()._function(name)
        return system.get(name) or self._user_method(name)

    def _user_method(self, name: str) -> Callable[..., Any]:
        declared, invoke = getattr(self._cls, name), self._invoke

        @calls_user_code
        def call(_self: object, /, *args: Any, **kwargs: Any) -> Any:
            return invoke(name, args, kwargs)

        @calls_user_code
        def generate(_self: object, /, *args: Any, **kwargs: Any) -> Generator[Any]:
            yield from invoke(name, args, kwargs)

        yields = inspect.isgeneratorfunction(declared) or inspect.isasyncgenfunction(declared)
        function: Any = generate if yields else call
        function.__wrapped__ = getattr(declared, "__func__", declared)  # For a batch's signature.
        setattr(function, METHOD_OPTIONS, getattr(declared, METHOD_OPTIONS, None))
        return MethodType(function, self)

    @calls_user_code
    def _invoke(self, method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        turn: Any = self._fibers.turn
        key = turn.key
        value = self._activations.activate(turn) if key.transient is None else key.value
        if type(method) is not str:
            function = functools.partial(method, value)
        elif not callable(function := getattr(value, method)):  # An attribute shadows the method.
            function = inspect.getattr_static(type(value), method).__get__(value)
        result = function(*args, **kwargs)
        if self._fibers.hub.loop is not None:
            if inspect.iscoroutine(result):
                result = self._fibers.drive(result)
            if inspect.isasyncgen(result):
                return self._iterate(result)
        return result

    @calls_user_code
    def _iterate(self, items: AsyncGenerator[Any, Any]) -> Generator[Any]:
        drive = self._fibers.drive
        try:
            while True:
                yield drive(anext(items))
        except StopAsyncIteration:
            return
        finally:
            drive(items.aclose())

    def _delete(self, *_key: bytes) -> bool:
        key = self._turn.key
        with self._store.refs.loading(key.slot) as refs:
            self._timers.table.end_for_key(key.packed, {ref.key for ref in refs.values()})
        self._turn.deletes, self._turn.end = True, (KILLED, "it was deleted")
        return self._activations.exists(self._turn.key)

    @calls_user_code
    def _stop(self) -> None:
        turn = self._turn
        stop = turn.local and turn.local.stop
        if stop and self._activations.stop(turn, stop):
            turn.end = turn.end or RESTARTS

    def _kill(self, no_restart: bool) -> None:
        self._turn.end = (KILLED, "zray.kill() ended it") if no_restart else RESTARTS
