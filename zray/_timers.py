"""Sets the timers of `after=`, `every=` and zray.watch(notify=); see client/call_timers.py."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.client.arguments import encode_arguments, plain_arguments
from zray.client.call_timers import Timer
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.refs import ObjectRef
from zray.supervision import watch_route

if TYPE_CHECKING:
    from zray.actor import ActorMethod
    from zray.session.dependency_resolver import RefArgs


def set_timer(
    method: ActorMethod,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    *,
    after_s: float | None = None,
    every_s: float | None = None,
    watched: ActorMethod | None = None,
) -> Any:
    """Arrange a later call of a method, and return what its .remote() returns.

    Args:
        watched: any weak method of an actor. The call is made when that actor has ended, with the
            ActorEnd before `args`.
    """
    if method._returns not in (0, 1):
        raise errors.OptionError(
            f"{method._name} has several results or yields them, and a timer or a notification"
            " has one: call it with num_returns=1",
            option="num_returns",
        )
    runtime, weak = method._runtime, method._weak()
    delay_s = (every_s or 0.0) if after_s is None else after_s
    recorder = runtime.hooks.recorder
    if recorder is not None and recorder.timers.accepts_timer():
        ref = recorder.timers.set((weak, args, kwargs, watched), delay_s, every_s)
    elif watched is None:
        ref = runtime.call_timers.add(timer := _PreparedCall(weak, args, kwargs, every_s))
        runtime.call_timers.schedule(timer, time.monotonic() + delay_s)
    else:
        if weak._route.data_only:
            raise errors.OptionError(
                "notify: this actor accepts only plain data, and an ActorEnd is none. Use"
                " zray.watch(actor).add_done_callback(...)",
                option="notify",
            )
        end = watch_route(runtime, watched._route)
        ref = runtime.call_timers.add(timer := _PreparedCall(weak, (end, *args), kwargs, None))
        runtime.call_timers.schedule_on(timer, end)
    return ref if method._returns or every_s or watched else None  # The caller may need to cancel.


class _PreparedCall(Timer):
    """A timer whose arguments are encoded when it is set, so that firing runs no user code."""

    __slots__ = ("_arguments", "_keepalive", "_method", "_ref_args")

    def __init__(
        self,
        method: ActorMethod,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        period_s: float | None,
    ) -> None:
        super().__init__(method._route, method._name, period_s)
        runtime, self._method = method._runtime, method
        self._keepalive: object = None
        self._ref_args: RefArgs | None = None
        self._arguments: bytes | ArgumentRecord
        is_data = self.route.data_only or runtime.actors.sends_data_only
        data = None if is_data else plain_arguments(args, kwargs, INLINE_BYTES_MAX)
        if data is not None:
            self._arguments = data
            return
        if is_data:
            encoded = runtime.actors.snapshot(self.route, method._call_name, args, kwargs)
        else:
            encoded = encode_arguments(runtime, args, kwargs)
        self._arguments = encoded.encoded.inband if is_data else encoded.place(runtime)
        self._keepalive, self._ref_args = encoded.keepalive, encoded.ref_args

    def fire(self) -> None:
        method, arguments = self._method, self._arguments
        runtime = method._runtime
        if not isinstance(arguments, bytes):  # The resolver fills in the record.
            arguments = arguments._replace(entries={**arguments.entries})
        number = runtime.actors.call_encoded(
            self.route,
            method._call_name,
            method._returns,
            arguments,
            self._keepalive,
            method._retries,
            runtime.deadlines.new(method._timeout_s, inherits=False),
            self._ref_args and {**self._ref_args},
            may_flush=False,
        )
        runtime.call_timers.on_sent(self, ObjectRef(runtime, number))
