"""Runs one actor call and sends its reply. No other module calls the methods of an actor.

execute() runs a call in the calling thread, and execute_async() in an asyncio task. An attempt
includes the iteration of a generator, and use_retry() decides whether another one follows. The last
exception goes to the caller, unless it ends the actor.
"""

import inspect
import sys
import threading
import time
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import outcome
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import return_number
from zray.protocol.method_names import MethodField
from zray.serialization.tensors import with_separate_rows

from .. import current_task
from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..multiple_returns import split_returns, split_returns_async
from ..telemetry.events import CALL, CoalescedSpan
from .batches import BATCHED, Arguments, columns_of, members_of, split_results
from .instance import Instance, Method

if TYPE_CHECKING:
    from zray.journal.checkpoints import Reply

_PICKLE, _BLOB = outcome.PICKLE, outcome.BLOB
_now = time.monotonic
_NO_VALUES: list[Any] = []


class CallValues(Protocol):
    """Loads arguments and encodes results. A journaled actor wraps the worker's ValueIO."""

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs)."""
        ...

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        """Encode a result for `client` as its object `number`."""
        ...

    def make_error(self, error: BaseException, where: str) -> bytes:
        """Encode an exception from user code as an outcome."""
        ...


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
        reply: Callable[[Reply], None] | None = None,
    ) -> None:
        self.context = context
        self.values: CallValues = context.values if values is None else values
        self.record_event = context.events.record
        self.reply = context.outbound.add if reply is None else reply
        self._exits = exits
        self.filter_items: Callable[[Any], Any] = lambda generator: generator
        """A journal sees the items of a generator before they are sent."""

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
        client = running.submitter = call.client
        number = running.number = call.number
        running.children, running.cancelled, running.abandoned_at = None, -1, inf
        running.method = call.method
        call.execution = running  # From here on, a cancellation marks the execution too.
        if call.deadline is not None and not call.outlives_caller:  # A key retries in place.
            running.deadline = self.context.local_deadline(call.deadline, call.since)
        label, yielded = "", _NO_VALUES
        try:
            field = call.method if call.decoded is None else call.decoded.method
            method = instance.methods.get(field) or instance.method(call.target)
            running.name = label = method.label
            if span is None:
                running.started_at = _now()
            else:
                if span.name != label:
                    span.begin(label, client, number, _now())
                span.count += 1
                running.started_at = span.began
            if call.is_cancelled:
                running.cancel(number)
            while True:
                if call.returns == BATCHED:
                    args, kwargs = self._load(call, method)
                else:  # Inlines _load().
                    args, kwargs = self.values.load_arguments(call.arguments, method.writable)
                try:
                    value = method.function(*args, **kwargs) if kwargs else method.function(*args)
                    if running.cancelled == number:
                        self._refuse_value(running, label)
                    if call.returns == 1:
                        break
                    if call.returns == STREAMING:
                        value = self.filter_items(value)
                        value = self.context.streams.run_call(value, call, method)
                        if running.cancelled == number:
                            self._refuse_value(running, label)
                    elif call.returns > 1:
                        yielded = []
                        value = split_returns(
                            value, call.returns, f"method {label}", yielded=yielded
                        )
                    break
                except BaseException as error:
                    if not _prepare_retry(instance, method, call, running, error):
                        raise
            if call.returns == 1:  # Inlines _reply_value().
                result = self.values.make_outcome(value, client, number, call.method)
                self.reply((client, number, result, result[0] != _PICKLE and result[0] != _BLOB))
            else:
                self._reply_value(call, running, value)
        except BaseException as error:
            self.handle_error(instance, call, running, label, error, yielded)
            if label:
                self._record_failure(running, error, span)
        else:
            if span is None:
                self.record_event(CALL, label, client, number, running.started_at, _now())
        running.deadline = None
        if call.outlives_caller:
            call.before_retry = None
            self.context.started_calls.mark_open(call, is_open=False)

    @calls_user_code
    async def execute_async(
        self, instance: Instance, call: ActorCall, running: Execution, method: Method
    ) -> None:
        """Run one call in the current asyncio task and reply."""
        client, number, label, yielded = call.client, call.number, method.label, _NO_VALUES
        call.execution, running.started_at = running, _now()
        running.method = call.method
        if call.deadline is not None:
            running.deadline = self.context.local_deadline(call.deadline, call.since)
        try:
            if call.is_cancelled or instance.mailbox.is_closed:  # Nothing could cancel the task.
                running.cancel(number)
                self._refuse_value(running, label)
            while True:
                args, kwargs = self._load(call, method)
                try:
                    value = method.function(*args, **kwargs)
                    if inspect.isawaitable(value):
                        value = await value
                    if running.cancelled == number:
                        self._refuse_value(running, label)
                    if call.returns == STREAMING:
                        value = await self.context.streams.run_async(value, call, method)
                    elif call.returns > 1:
                        yielded = []
                        value = await split_returns_async(
                            value, call.returns, f"method {label}", yielded=yielded
                        )
                    break
                except BaseException as error:
                    if instance.ended or not use_retry(method, call, running, error):
                        raise
            self._reply_value(call, running, value)
        except BaseException as error:
            # This includes a CancelledError: the caller gets it and the loop continues.
            if not instance.ended:
                self.handle_error(instance, call, running, label, error, yielded)
                self._record_failure(running, error)
        else:
            self.record_event(CALL, label, client, number, running.started_at, _now())
        running.deadline = None  # The asyncio tasks that it has created share this object.

    def _refuse_value(self, running: Execution, label: str) -> NoReturn:
        """Raise for a call that returned although it was cancelled or had exited its actor."""
        if running.exit_request is not None:
            raise running.exit_request
        self.context.runtime.hooks.on_unreplayable()  # A replay would return the value.
        raise task_cancelled(f"call {label} was cancelled", running.submitter, running.number)

    def _record_failure(
        self, running: Execution, error: BaseException, span: CoalescedSpan | None = None
    ) -> None:
        """Record the event of a call that raised. An exit does not count as a failure."""
        call, failed = (running.submitter, running.number), not isinstance(error, SystemExit)
        if span is not None:
            span.close(_now(), failed=failed)
            return
        self.record_event(CALL, running.name, *call, running.started_at, _now(), failed=failed)

    def _load(self, call: ActorCall, method: Method) -> Arguments:
        """Return the arguments of a call or a batch. A member that can't load leaves its batch."""
        if call.returns != BATCHED:
            return self.values.load_arguments(call.arguments, method.writable)
        members, loaded = members_of(call), list[Arguments]()
        for member in members[:]:
            try:
                if member.returns == STREAMING:
                    raise TypeError(f"{method.label} has batch_size, so it can't stream")
                loaded.append(self.values.load_arguments(member.arguments, method.writable))
            except Exception as error:
                self.reply_all(member, self.values.make_error(error, method.label))
                members.remove(member)
        if not members:
            raise errors.TaskCancelledError(f"no call of this batch of {method.label} can run")
        assert call.execution is not None
        call.execution.method = [member.method for member in members]
        return columns_of(method.function, loaded)

    # -- replies -----------------------------------------------------------------------------------

    def _reply_value(self, call: ActorCall, running: Execution, value: Any) -> None:
        """Reply with a result, a list of several returns, or a generator's number of items."""
        if running.exit_request is not None:  # A generator has caught it.
            raise running.exit_request
        if call.returns == BATCHED:
            self._reply_batch(members_of(call), running, value)
        elif call.returns > 1:
            self._reply_values(call, value, running.name)
        elif value is not None or call.returns != STREAMING:  # A served generator replies later.
            value = value if call.returns else None
            result = self.values.make_outcome(value, call.client, call.number, call.method)
            self.reply((call.client, call.number, result, result[0] not in outcome.VALUES))

    def _reply_batch(self, members: list[ActorCall], running: Execution, value: Any) -> None:
        label, value = running.name, with_separate_rows(value)
        for member, part in zip(members, split_results(value, len(members), label), strict=True):
            try:
                if member.returns > 1:
                    values = split_returns(part, member.returns, f"method {label}", yielded=[])
                    self._reply_values(member, values, label)
                else:
                    self._reply_value(member, running, part)
            except Exception as error:
                self.reply_all(member, self.values.make_error(error, label))

    def _reply_yielded(
        self, call: ActorCall, yielded: list[Any], error: Exception, label: str
    ) -> None:
        """Reply with the values that a failed generator has yielded, and its error for the rest."""
        self._reply_values(call, yielded, label)
        result = self.values.make_error(error, label)
        for index in range(len(yielded), call.returns):
            self.reply((call.client, return_number(call.number, index), result, True))

    def _reply_values(self, call: ActorCall, values: list[Any], label: str) -> None:
        client = call.client
        for index, part in enumerate(values):
            number = return_number(call.number, index)
            try:
                result = self.values.make_outcome(part, client, number, call.method)
            except BaseException as error:
                result = self.values.make_error(error, label)
            self.reply((client, number, result, True))

    def reply_all(self, call: ActorCall, result: bytes) -> None:
        """Reply with the same outcome for all returns of a call, or of a batch."""
        for each in members_of(call):
            for index in range(max(1, each.returns)):
                self.reply((each.client, return_number(each.number, index), result, True))

    def handle_error(
        self,
        instance: Instance,
        call: ActorCall,
        running: Execution,
        label: str,
        error: BaseException,
        yielded: list[Any] = _NO_VALUES,
    ) -> None:
        """Send an exception from user code to the caller, or end the actor."""
        may_crash = bool(label) and not running.is_cancelled
        label = label or f"{instance.class_name}.{call.target.name}"
        if running.exit_request is not None:
            # The method may have replaced it. Clear it, because its traceback holds the instance.
            error, running.exit_request = running.exit_request, None
        if call.outlives_caller:
            _warn_if_cut(call, running, label, error)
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
        elif yielded and isinstance(error, Exception) and not instance.is_crash(error):
            self._reply_yielded(call, yielded, error, label)
        elif not (may_crash and instance.on_call_failed(call, label, error)):
            result = self.values.make_error(error, label)
            self.context.outbound.kept_callers.record_error(call.client, call.number, result)
            self.reply_all(call, result)

    # -- Cancellation ----------------------------------------------------------------------------

    def cancelled_outcome(
        self, client: bytes, number: int, label: str, *, had_begun: bool = False
    ) -> bytes:
        message = f"call {label} was cancelled"
        error = task_cancelled(message, client, number, had_begun=had_begun)
        return self.values.make_error(error, label)

    def reply_cancelled(self, call: ActorCall) -> None:
        """Reply to a call that was cancelled before it started."""
        result = self.cancelled_outcome(call.client, call.number, call.target.name)
        self.reply_all(call, result)


def _prepare_retry(
    instance: Instance, method: Method, call: ActorCall, running: Execution, error: BaseException
) -> bool:
    """Do as use_retry() does, and tell the call's steps of any retry that may follow."""
    is_retried = use_retry(method, call, running, error)
    if call.before_retry and (is_retried or instance.is_crash(error)):
        call.before_retry(error, is_retried)
    return is_retried


def use_retry(method: Method, call: ActorCall, running: Execution, error: BaseException) -> bool:
    """Return whether a call runs again after this exception, and count the retry if so."""
    is_retryable = isinstance(error, method.retry_types) and not running.is_cancelled
    if (
        not is_retryable
        or call.retries == method.retries
        or type(error) is errors.StreamStalledError
    ):
        return False
    call.retries += 1
    return True


class _Entered:
    """Sets the current execution: a global in the main thread, a ContextVar in others."""

    __slots__ = ("_is_main", "_previous", "_running")

    def __init__(self, running: Execution, is_main: bool) -> None:
        self._running = running
        self._is_main = is_main
        self._previous: Execution | None = None

    def __enter__(self) -> None:
        self._running.thread = threading.get_ident()
        if self._is_main:
            self._previous, current_task.main = current_task.main, self._running
        else:
            self._previous = current_task.local.get()
            current_task.local.set(self._running)

    def __exit__(self, *_error: object) -> None:
        self._running.thread = 0
        if self._is_main:
            current_task.main = self._previous
        else:
            current_task.local.set(self._previous)


def _warn_if_cut(call: ActorCall, running: Execution, label: str, error: BaseException) -> None:
    """Say that a method with effects has not run to its end. Its caller's error does not."""
    if call.is_cancelled:
        cause = "was cancelled"
    elif isinstance(error, errors.DeadlineExceededError) and _now() >= running.abandoned_at:
        cause = "has waited for work that expired"
    else:
        return
    print(
        f"zray: {label} {cause}, but its calls to journaled actors and its steps stand. Undo them"
        " in an `except` clause, or let the method finish",
        file=sys.stderr,
    )


def _is_cancellation(error: BaseException) -> bool:
    import asyncio

    return isinstance(error, (asyncio.CancelledError, KeyboardInterrupt, errors.TaskCancelledError))
