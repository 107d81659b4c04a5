"""The timers that no journal records (see call_timers.py). Each is a call that is ready to send."""

import pickle
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.client.arguments import Arguments, encode_arguments, plain_arguments
from zray.client.call_timers import Timer
from zray.protocol import outcome
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.ids import object_id
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import (
    END_KEY_TIMER,
    END_TIMER,
    IF_EXISTS,
    KEEP_TIMER,
    KEPT_TIMER,
    REPEATABLE,
    TIMER_ID,
    KeptTimer,
    MethodField,
    key_of,
    method_field,
    options_of,
    with_options,
)
from zray.refs import ObjectRef
from zray.serialization.exceptions import report_or_error_of
from zray.session.routes import from_timer

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.session.dependency_resolver import RefArgs
    from zray.session.routes import ActorRoute


class Target(NamedTuple):
    """The method that a timer calls, with its options."""

    route: ActorRoute
    name: str
    wire_name: MethodField
    returns: int
    retries: int
    timeout_s: float | None


class PreparedCall(Timer):
    """A timer whose arguments are encoded when it is set, so that firing runs no user code."""

    __slots__ = ("_arguments", "_keepalive", "_ref_args", "_runtime", "_stored", "_target")

    def __init__(
        self,
        runtime: CoreWorker,
        target: Target,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        period_s: float | None,
    ) -> None:
        super().__init__(target.route, target.name, period_s)
        self._runtime, self._target = runtime, target
        self._stored: ObjectRef[bytes] | None = None
        """The receiver's reply to keep(), until this timer has read it."""
        self._keepalive: object = None
        self._ref_args: RefArgs | None = None
        self._arguments: bytes | ArgumentRecord
        is_data = self.route.data_only or runtime.actors.sends_data_only
        data = None if is_data else plain_arguments(args, kwargs, INLINE_BYTES_MAX)
        if data is not None:
            self._arguments = data
            return
        if is_data:
            encoded = runtime.actors.snapshot(self.route, target.wire_name, args, kwargs)
        else:
            encoded = encode_arguments(runtime, args, kwargs)
        self._arguments = encoded.encoded.inband if is_data else encoded.place(runtime)
        if self.route.is_journaled and not isinstance(self._arguments, bytes):
            self._arguments = encoded.with_nested(runtime, self._arguments)
        self._keepalive, self._ref_args = encoded.keepalive, encoded.ref_args

    def describe(self) -> tuple[Target, bytes, RefArgs, object]:
        """Return the target, the packed arguments, their unresolved references and their inputs."""
        packed = self._arguments if isinstance(self._arguments, bytes) else self._arguments.pack()
        return self._target, packed, self._ref_args or {}, self._keepalive

    def fire(self) -> None:
        self._read_reply()
        runtime, target, arguments = self._runtime, self._target, self._arguments
        if not isinstance(arguments, bytes):  # The resolver fills in the record.
            arguments = arguments._replace(entries={**arguments.entries})
        number = runtime.actors.call_encoded(
            self.route,
            target.wire_name,
            target.returns,
            arguments,
            self._keepalive,
            target.retries,
            runtime.deadlines.new(target.timeout_s, inherits=False),
            self._ref_args and {**self._ref_args},
            may_flush=False,
        )
        result: ObjectRef[Any] = ObjectRef(runtime, number)
        runtime.call_timers.on_sent(self, result)
        if self.is_kept:
            runtime.call_timers.when_ready(result, partial(self._on_result, result))

    # -- The receiver's copy ---------------------------------------------------------------------

    @property
    def is_kept(self) -> bool:
        return TIMER_ID in options_of(self._target.wire_name)

    def keep(self, call: Callable[..., int], arguments: Arguments, delay_s: float) -> None:
        """Send the receiver its copy of this timer. `call` submits as ActorClient.call() does."""
        runtime, target = self._runtime, self._target
        with runtime.lock:
            timer_id = object_id(runtime.session.process, runtime.session.tasks.take_numbers())
        kept = KeptTimer(timer_id, delay_s, *target[2:])
        own = options_of(target.wire_name)
        options = {name: own[name] for name in ("key", REPEATABLE) if name in own}
        field = method_field(KEEP_TIMER, "", options | {KEPT_TIMER: kept})
        with from_timer():
            number = call(self.route, field, 1, (arguments,), {}, -1, None)
        self._stored = ObjectRef(runtime, number)
        self._set_id(timer_id)
        runtime.call_timers.when_ready(self._stored, self._on_stored)
        runtime.sender.flush()

    def _set_id(self, timer_id: bytes) -> None:
        field = with_options(self._target.wire_name, {TIMER_ID: timer_id})
        self._target = self._target._replace(wire_name=field)

    def _read_reply(self) -> None:
        """Take the copy's id from the receiver. A retried task gets that of its first attempt."""
        result = None if self._stored is None else self._runtime.results.get(self._stored.key)
        if result and result[0] == outcome.PICKLE:
            self._set_id(pickle.loads(result))

    def _on_stored(self) -> None:
        runtime, timers = self._runtime, self._runtime.call_timers
        with timers.paused():
            self._read_reply()
            stored, self._stored = self._stored, None
            assert stored is not None
            if (result := runtime.results[stored.key])[0] == outcome.ERROR:
                self._on_store_failed(stored, result)
            elif self.number not in timers.timers and self.result is None:
                self._end_copy()  # The first request may have overtaken the copy.

    def _on_store_failed(self, stored: ObjectRef[bytes], error: bytes) -> None:
        """End the timer with the error of keep(), and let only one reference report that."""
        runtime, timers = self._runtime, self._runtime.call_timers
        # A retry looks for its unread refusals among its calls (actors/unchecked_calls.py).
        is_refused = isinstance(report_or_error_of(error[1:]), errors.CallRecoveryError)
        if not is_refused:
            with runtime.lock:
                runtime.session.references.unhandled_errors.dismiss(stored.key)
        if self.result is not None:
            return
        if is_refused or error == self.route.cause:
            timers.finish(self, error)
        else:
            timers.on_sent(self, stored)

    def _on_result(self, result: ObjectRef[Any]) -> None:
        if self._runtime.results[result.key][0] == outcome.ERROR:
            self._end_copy()  # The call may have expired, or its key may have undone it.

    def on_cancelled(self) -> None:
        if self.is_kept:
            self._read_reply()
            self._end_copy()

    def _end_copy(self) -> None:
        runtime, field = self._runtime, self._target.wire_name
        if self.route.is_gone:
            return  # The copy stays in the actor's stored state.
        key = key_of(field)
        options = {"key": key, IF_EXISTS: True}
        end = END_TIMER if key is None else method_field(END_KEY_TIMER, "", options)
        args = options_of(field)[TIMER_ID], runtime.call_timers.cancelled_outcome(self)
        with from_timer():
            number = runtime.actors.call(self.route, end, 1, args, {}, -1, None)
        with runtime.lock:
            runtime.session.references.unhandled_errors.ignore(number)
        runtime.garbage.append(number)
        runtime.sender.flush()
