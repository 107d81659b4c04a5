"""Runs one actor call in the calling thread, and sends its reply.

execute() runs synchronous methods. The event loop awaits async ones itself, and uses the reply
methods here. A method's exception goes to the caller, unless it ends the actor.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.deadlines import deadline_exceeded
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import outcome
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import return_number
from zray.protocol.method_names import name_of

from .. import current_task
from ..execution_context import ExecutionContext
from ..multiple_returns import split_returns
from ..telemetry.events import CALL, CoalescedSpan
from ..work_queue import ActorCall
from .batches import BATCHED, Arguments, columns_of, members_of, split_results
from .instance import Instance, Method

_PICKLE, _BLOB = outcome.PICKLE, outcome.BLOB
_now = time.monotonic


Reply = Callable[[bytes, int, bytes, bool], None]
"""Takes the caller, the number, the outcome, and whether that is more than a plain value."""


class CallValues(Protocol):
    """Loads arguments and encodes results. A journaled actor wraps the worker's ValueIO."""

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs)."""

    def make_outcome(self, value: Any, client: bytes, number: int) -> bytes:
        """Encode a result for `client` as its object `number`."""

    def make_error(self, error: BaseException, where: str) -> bytes:
        """Encode an exception from user code as an outcome."""


class CallExecutor:
    """Runs the calls of one worker's actors.

    Args:
        exits: called with the actor, the method name and the SystemExit if a method exits.
        values: replaces the worker's ValueIO.
        reply: receives the outcomes, which are otherwise sent to the callers.
    """

    def __init__(
        self,
        context: ExecutionContext,
        exits: Callable[[Instance, str, SystemExit], None],
        *,
        values: CallValues | None = None,
        reply: Reply | None = None,
    ) -> None:
        self.context = context
        self.values: CallValues = context.values if values is None else values
        self.record_event = context.events.record
        self.cancelled: OrderedDict[tuple[bytes, int], bool] = OrderedDict()
        """Calls that must not start, each with whether its caller has been notified."""
        self.reply: Reply = context.outbound.reply if reply is None else reply
        self._exits = exits
        self._skips_members = reply is None
        self._started_calls = context.started_calls

    def record_start(self, instance: Instance, call: ActorCall) -> None:
        """Record that a call starts, so that a crash does not resend it without using a retry.

        Concurrent calls of one actor may start out of order, so the caller holds the lock under
        which they start.
        """
        if call.returns == BATCHED:
            for member in members_of(call):
                self.record_start(instance, member)
            return
        numbers, slot = self._started_calls.numbers, instance.slots[call.client]
        if numbers[slot] < call.number:
            numbers[slot] = call.number

    def entered(self, running: Execution) -> _Entered:
        """Return a context manager that makes this the calling thread's execution."""
        return _Entered(running, threading.get_ident() == self.context.main_thread)

    @calls_user_code
    def execute(
        self,
        instance: Instance,
        call: ActorCall,
        running: Execution,
        span: CoalescedSpan | None = None,
    ) -> None:
        """Run one call in this thread and reply. `span` is this thread's span, if it has one."""
        running.submitter = call.client
        running.number = call.number
        if running.children:
            running.children = None
        if call.deadline is not None:
            running.deadline = self.context.local_deadline(call.deadline, call.since)
        label, began = "", 0.0
        try:
            method = instance.methods.get(call.method) or instance.method(call.method)
            running.name = label = method.label
            if span is None:
                began = _now()
            else:
                if span.name != label:
                    span.begin(label, call.client, call.number, _now())
                span.count += 1
            if call.returns == BATCHED:
                args, kwargs = self.load(call, method)
            else:  # Inlines load().
                args, kwargs = self.values.load_arguments(call.arguments, method.writable)
            if method.retry_types:
                value = self._call_with_retries(running, method, call, args, kwargs)
            else:
                value = method.function(*args, **kwargs)
            if running.cancelled == call.number:
                self.refuse_value(running, label)
            if call.returns == 1:
                result = self.values.make_outcome(value, call.client, call.number)
                is_special = result[0] != _PICKLE and result[0] != _BLOB
                self.reply(call.client, call.number, result, is_special)
            elif call.returns == STREAMING:
                count = self.context.streams.run(value, call.client, call.number, method.backlog)
                if running.exit_request is not None:
                    raise running.exit_request
                if count is not None:
                    self.reply_count(call, count)
            else:
                self.reply_parts(instance, call, value, label)
        except BaseException as error:
            self.handle_error(instance, call, running, label, error)
            if span is None:
                self.record_failure(call, label, began, error)
            elif label:
                span.close(_now(), failed=not isinstance(error, SystemExit))
        else:
            if span is None:
                self.record_event(CALL, label, call.client, call.number, began, _now())
        running.deadline = None

    def refuse_value(self, running: Execution, label: str) -> NoReturn:
        """Raise for a call that returned although it was cancelled or had exited its actor."""
        if running.exit_request is not None:
            raise running.exit_request
        self.context.runtime.hooks.on_unreplayable()  # A replay would return the value.
        raise task_cancelled(f"call {label} was cancelled", running.submitter, running.number)

    def record_failure(
        self, call: ActorCall, label: str, started: float, error: BaseException
    ) -> None:
        """Record the event of a call that raised. An exit does not count as a failure."""
        if label:  # Otherwise the method does not exist.
            failed = not isinstance(error, SystemExit)
            self.record_event(CALL, label, call.client, call.number, started, _now(), failed=failed)

    @calls_user_code
    def _call_with_retries(
        self,
        running: Execution,
        method: Method,
        call: ActorCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Retry while the method raises one of retry_exceptions; the last error propagates."""
        attempts = method.retries
        while True:
            try:
                return method.function(*args, **kwargs)
            except method.retry_types:
                if attempts == 0 or running.is_cancelled:
                    raise
            attempts -= 1 if attempts > 0 else 0
            args, kwargs = self.load(call, method)

    def load(self, call: ActorCall, method: Method) -> Arguments:
        """Return the arguments of a call or a batch. A member that can't run leaves its batch."""
        if call.returns != BATCHED:
            return self.values.load_arguments(call.arguments, method.writable)
        members, loaded = members_of(call), list[Arguments]()
        for member in members[:]:
            # A journal has logged the batch as it is.
            if not (self._skips_members and self.must_skip(member)):
                try:
                    if member.returns == STREAMING:
                        raise TypeError(f"{method.label} has batch_size, so it can't stream")
                    loaded.append(self.values.load_arguments(member.arguments, method.writable))
                    continue
                except Exception as error:
                    self.reply_all(member, self.values.make_error(error, method.label))
            members.remove(member)
        if not members:
            raise errors.TaskCancelledError(f"no call of this batch of {method.label} can run")
        return columns_of(method.function, loaded)

    # -- replies -----------------------------------------------------------------------------------

    def reply_count(self, call: ActorCall, count: int) -> None:
        """Reply with the number of items of a finished generator."""
        result = self.values.make_outcome(count, call.client, call.number)
        self.reply(call.client, call.number, result, False)

    def reply_parts(self, instance: Instance, call: ActorCall, value: Any, label: str) -> None:
        """Reply to a batch, or to a call with zero or several returns."""
        client, number, reply = call.client, call.number, self.reply
        if call.returns == BATCHED:
            self._reply_batch(instance, members_of(call), value, label)
            return
        if call.returns == 0:
            reply(client, number, self.values.make_outcome(None, client, number), False)
            return
        yielded: list[Any] = []
        try:
            values = split_returns(value, call.returns, f"method {label}", yielded=yielded)
        except Exception as error:
            if not yielded or instance.is_crash(error):
                raise
            self.reply_yielded(call, yielded, error, label)
        else:
            self._reply_values(call, values, label)

    def _reply_batch(
        self, instance: Instance, members: list[ActorCall], value: Any, label: str
    ) -> None:
        for member, part in zip(members, split_results(value, len(members), label), strict=True):
            try:
                if member.returns == 1:
                    result = self.values.make_outcome(part, member.client, member.number)
                    self.reply(
                        member.client, member.number, result, result[0] not in outcome.VALUES
                    )
                else:
                    self.reply_parts(instance, member, part, label)
            except Exception as error:
                self.reply_all(member, self.values.make_error(error, label))

    def reply_yielded(
        self, call: ActorCall, yielded: list[Any], error: Exception, label: str
    ) -> None:
        """Reply with the values that a failed generator has yielded, and its error for the rest."""
        self._reply_values(call, yielded, label)
        result = self.values.make_error(error, label)
        for index in range(len(yielded), call.returns):
            self.reply(call.client, return_number(call.number, index), result, True)

    def _reply_values(self, call: ActorCall, values: list[Any], label: str) -> None:
        client = call.client
        for index, part in enumerate(values):
            number = return_number(call.number, index)
            try:
                result = self.values.make_outcome(part, client, number)
            except BaseException as error:
                result = self.values.make_error(error, label)
            self.reply(client, number, result, True)

    def reply_all(self, call: ActorCall, result: bytes) -> None:
        """Reply with the same outcome for all returns of a call, or of a batch."""
        for each in members_of(call):
            for index in range(max(1, each.returns)):
                self.reply(each.client, return_number(each.number, index), result, True)

    def handle_error(
        self,
        instance: Instance,
        call: ActorCall,
        running: Execution,
        label: str,
        error: BaseException,
    ) -> None:
        """Send an exception from user code to the caller, or end the actor."""
        may_crash = instance.crashes is not None and bool(label) and not running.is_cancelled
        label = label or f"{instance.class_name}.{name_of(call.method)}"
        if running.exit_request is not None:
            # The method may have replaced it. Clear it, because its traceback holds the instance.
            error, running.exit_request = running.exit_request, None
        if not isinstance(error, Exception) and self.context.propagates(error):
            reason = f"{type(error).__name__} ended it in the program that serves its actor"
            text = f"{label} was interrupted: {reason}"
            unavailable = errors.ActorUnavailableError(
                text, actor_id=instance.actor.hex(), reason=reason
            )
            self.reply_all(call, self.values.make_error(unavailable, label))
        elif isinstance(error, SystemExit):
            self._exits(instance, label, error)
        elif running.is_cancelled and _is_cancellation(error):
            result = self.cancelled_outcome(call.client, call.number, label, had_begun=True)
            self.reply_all(call, result)
        elif not (may_crash and instance.crashes.on_call_failed(instance, call, label, error)):
            self.reply_all(call, self.values.make_error(error, label))

    # -- Cancellation ----------------------------------------------------------------------------

    def cancelled_outcome(
        self, client: bytes, number: int, label: str, *, had_begun: bool = False
    ) -> bytes:
        message = f"call {label} was cancelled"
        error = task_cancelled(message, client, number, had_begun=had_begun)
        return self.values.make_error(error, label)

    def reply_cancelled(self, call: ActorCall) -> None:
        """Reply to a call that was cancelled before it started."""
        result = self.cancelled_outcome(call.client, call.number, name_of(call.method))
        self.reply_all(call, result)

    def must_skip(self, call: ActorCall) -> bool:
        """Return whether a call that is about to start was cancelled or has expired, and reply.

        Callers first test ``cancelled or call.deadline``, which is false for nearly all calls.
        """
        was_notified = self.cancelled.pop((call.client, call.number), None)
        if was_notified:
            return True
        if self.is_expired(call):
            self.reply_all(call, deadline_exceeded(name_of(call.method)))
        elif was_notified is None:
            return False
        else:
            self.reply_cancelled(call)
        return True

    def is_expired(self, call: ActorCall) -> bool:
        deadline = call.deadline
        return deadline is not None and _now() >= self.context.local_deadline(deadline, call.since)


class _Entered:
    """Sets the current execution: a global in the main thread, a ContextVar in others."""

    __slots__ = ("_is_main", "_previous", "_running")

    def __init__(self, running: Execution, is_main: bool) -> None:
        self._running = running
        self._is_main = is_main
        self._previous: Execution | None = None

    def __enter__(self) -> None:
        if self._is_main:
            self._previous, current_task.main = current_task.main, self._running
        else:
            self._previous = current_task.local.get()
            current_task.local.set(self._running)

    def __exit__(self, *_error: object) -> None:
        if self._is_main:
            current_task.main = self._previous
        else:
            current_task.local.set(self._previous)


def _is_cancellation(error: BaseException) -> bool:
    import asyncio

    return isinstance(error, (asyncio.CancelledError, KeyboardInterrupt, errors.TaskCancelledError))
