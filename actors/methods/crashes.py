"""Turns the exceptions that an actor's RestartPolicy lists into crashes ("let it crash").

The incarnation starts no more calls, and the call that raised gets no reply. The worker reports the
exception to the node instead (ACTOR_CRASHED), which passes it to the caller together with the
restart. The caller then retries the call or fails it. A dedicated worker exits; in a shared worker
the node kills only this incarnation. A journal forgets the call, so the next incarnation has the
state from before it.
"""

import os
import pickle
import time
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs, messages, outcome
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.sizes import truncated
from zray.serialization.exception_fields import one_line, user_traceback
from zray.serialization.exceptions import encode_exception

from ..telemetry.events import CALL
from .batches import members_of

if TYPE_CHECKING:
    from ..actor_call import ActorCall
    from ..execution_context import ExecutionContext
    from .instance import Instance

_NEVER_CRASHES = (
    *(errors.ReplayError, errors.RuntimeEnvSetupError),
    *(errors.SerializationError, errors.UpgradeError, errors.StreamStalledError),
)
"""zray's own errors, for which a restart is no remedy even if the policy lists Exception."""
_DRAIN_S = 1.0
_SUMMARY_LEN_MAX = knobs.counts(500)
"""The length of the one-line reason of a crash."""
_TRACEBACK_LEN_MAX = knobs.counts(8000)
"""The length of the traceback of an exception that is too large to send to every caller."""


class CrashHandler:
    """The crashes of one incarnation. `packed_classes` is the pickle of RestartPolicy.on."""

    def __init__(self, context: ExecutionContext, packed_classes: bytes) -> None:
        self._context = context
        self._packed_classes = packed_classes
        self.replay_error: BaseException | None = None
        """The listed exception of the call that is being replayed, if it has raised one."""

    @cached_property
    def _classes(self) -> tuple[type[Exception], ...]:
        """Loaded late, because their modules may need the sys.path that the actor's class sets."""
        try:
            return tuple(pickle.loads(self._packed_classes))
        except Exception as error:
            self._context.report_failure("restart_policy", error)
            return ()

    def is_crash(self, error: BaseException) -> bool:
        return isinstance(error, self._classes) and not isinstance(error, _NEVER_CRASHES)

    def on_call_failed(
        self, instance: Instance, call: ActorCall, label: str, error: BaseException
    ) -> bool:
        """Crash the incarnation if the error is listed. Return False if the call needs a reply."""
        if not self.is_crash(error) or call.target.name.startswith("__zray_"):
            return False
        recovery = instance.recovery
        if recovery is not None and recovery.is_replaying:
            self.replay_error = error
            return False
        calls = members_of(call)
        if recovery is not None:
            recovery.abort_calls([call, *calls], label)
            if not recovery.is_restored:
                raise error  # A resuming actor finishes earlier calls as a part of its start.
        result = self._context.values.make_error(error, label)
        self.crash(instance, label, error, result, calls)
        return True

    def crash(
        self,
        instance: Instance,
        label: str,
        error: BaseException,
        result: bytes,
        calls: Sequence[ActorCall] = (),
    ) -> None:
        """End the incarnation. `result` is the error for these calls, or that of __init__."""
        context = self._context
        if not instance.end():
            return
        summary = _summary(f"its {label} raised {one_line(error)}")
        if len(result) > INLINE_BYTES_MAX:  # The node sends it to every process with a handle.
            result = _without_exception(error, label)
        numbers = context.started_calls.numbers
        started = {caller: numbers[slot] for caller, slot in list(instance.slots.items())}
        failed = [(call.client, call.number) for call in calls]
        context.runtime.sender.flush()  # The replies of earlier calls go first.
        context.runtime.receiver.drain_outbound(_DRAIN_S)
        fields = (instance.actor, instance.incarnation, summary, result, failed, started)
        context.runtime.sender.notify(messages.ActorCrashed(*fields))
        if not context.shared:
            if calls:
                self._record_event(calls[0], label)
            context.crash(1)
        elif instance.runner is not None:
            instance.runner.abandon(instance)

    def _record_event(self, call: ActorCall, label: str) -> None:
        """Record the failed call now, because its executor does not get control back."""
        events, now = self._context.events, time.monotonic()
        if events.span.count:
            events.span.close(now, failed=True)
        else:
            events.record(CALL, label, call.client, call.number, now, now, failed=True)


def _summary(text: str) -> str:
    return truncated(text, _SUMMARY_LEN_MAX, lambda: knobs.reached("_SUMMARY_LEN_MAX"))


def _without_exception(error: BaseException, label: str) -> bytes:
    """Return an outcome with only the text of a large exception."""
    report = errors.TaskError(
        _summary(one_line(error)),
        function_name=label,
        traceback_text=truncated(
            user_traceback(error), _TRACEBACK_LEN_MAX, lambda: knobs.reached("_TRACEBACK_LEN_MAX")
        ),
    )
    return outcome.error(encode_exception(report, where=label, pid=os.getpid()))
