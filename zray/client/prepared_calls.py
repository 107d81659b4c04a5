"""The timers that no journal records (see call_timers.py). Each is a call that is ready to send."""

from typing import TYPE_CHECKING, Any, NamedTuple

from zray.client.arguments import encode_arguments, plain_arguments
from zray.client.call_timers import Timer
from zray.protocol.arguments import ArgumentRecord
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import MethodField
from zray.refs import ObjectRef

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

    __slots__ = ("_arguments", "_keepalive", "_ref_args", "_runtime", "_target")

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
        runtime.call_timers.on_sent(self, ObjectRef(runtime, number))
