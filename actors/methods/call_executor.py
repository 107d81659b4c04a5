"""Runs one call of an actor, in whichever thread or coroutine, and replies.

What    execute() runs a synchronous method; the event loop awaits the others and replies with the
        same methods. What a method has raised goes to the caller; where it ends its actor, the
        runner of actors hears of it.
Never   decides when a call begins.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import outcome
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import return_number
from zray.protocol.method_names import name_of

from .. import current_task
from ..execution_context import Workplace
from ..multiple_returns import parts_of
from ..telemetry.events import CALL, Stretch
from ..work_queue import ActorCall
from .instance import Instance, Method

_PICKLE, _BLOB = outcome.PICKLE, outcome.BLOB
_now = time.monotonic


Reply = Callable[[bytes, int, bytes, bool], None]
"""Takes caller, number, outcome, and whether that is more than a plain value."""


class ValuesOfCalls(Protocol):
    """Arguments in, outcomes out: those of the worker, or of an actor that has a journal."""

    def load_arguments(
        self, data: bytes, writable: bool = False
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return (args, kwargs)."""

    def make_outcome(self, value: Any, client: bytes, number: int) -> bytes:
        """Encode a result for ``client`` as its object ``number``."""

    def make_error(self, error: BaseException, where: str) -> bytes:
        """Encode what user code raised."""


class CallRunner:
    """What runs the calls of one worker's actors.

    Args:
        workplace: of the worker.
        exits: told of an actor whose method has ended it: the actor, the method, its SystemExit.
        values: that calls take and give; None: those of the worker.
        reply: takes their outcomes; None: they are sent.
    """

    def __init__(
        self,
        workplace: Workplace,
        exits: Callable[[Instance, str, SystemExit], None],
        *,
        values: ValuesOfCalls | None = None,
        reply: Reply | None = None,
    ) -> None:
        self.workplace = workplace
        self.values: ValuesOfCalls = workplace.values if values is None else values
        self.ran = workplace.events.ran
        self.cancelled: OrderedDict[tuple[bytes, int], bool] = OrderedDict()
        """Calls that must not begin; whether their callers know."""
        self.reply: Reply = workplace.outbound.reply if reply is None else reply
        self._exits = exits
        self._notes = workplace.notes

    def begins(self, instance: Instance, call: ActorCall) -> None:
        """Note that a call begins: who hears of this worker's end does not send it again.

        Calls of one actor may begin in another order than they came: the caller holds the lock
        under which they do.
        """
        numbers, place = self._notes.numbers, instance.places[call.client]
        if numbers[place] < call.number:
            numbers[place] = call.number

    def entered(self, running: Execution) -> _Entered:
        """Return a context manager: the calling thread runs this execution."""
        return _Entered(running, threading.get_ident() == self.workplace.main_thread)

    @calls_user_code
    def execute(
        self,
        instance: Instance,
        call: ActorCall,
        running: Execution,
        stretch: Stretch | None = None,
    ) -> None:
        """Run one call in this thread and reply. A stretch is that of the calling thread."""
        running.client = call.client
        running.number = call.number
        if running.children:
            running.children = None
        label, began = "", 0.0
        try:
            method = instance.methods.get(call.method) or instance.method(call.method)
            running.name = label = method.label
            if stretch is None:
                began = _now()
            else:
                if stretch.name != label:
                    stretch.begin(label, call.client, call.number, _now())
                stretch.count += 1
            args, kwargs = self.values.load_arguments(call.arguments, method.writable)
            if method.retry_types:
                value = self._retrying(running, method, call, args, kwargs)
            else:
                value = method.function(*args, **kwargs)
            if running.cancelled == call.number:
                self.refuse_value(running, label)
            if call.returns == 1:
                found = self.values.make_outcome(value, call.client, call.number)
                is_special = found[0] != _PICKLE and found[0] != _BLOB
                self.reply(call.client, call.number, found, is_special)
            elif call.returns == STREAMING:
                count = self.workplace.streams.run(value, call.client, call.number, method.backlog)
                if running.exits is not None:
                    raise running.exits
                if count is not None:
                    self.reply_count(call, count)
            else:
                self.reply_parts(call, value, label)
        except BaseException as error:
            self.failed(instance, call, running, label, error)
            if stretch is None:
                self.ran_badly(call, label, began, error)
            elif label:
                stretch.close(_now(), failed=not isinstance(error, SystemExit))
        else:
            if stretch is None:
                self.ran(CALL, label, call.client, call.number, began, _now())

    def refuse_value(self, running: Execution, label: str) -> NoReturn:
        """A call that was cancelled, or was to end its actor, has returned nevertheless."""
        if running.exits is not None:
            raise running.exits
        self.workplace.runtime.hooks.on_unreplayable()  # It would have that value if it ran again.
        raise task_cancelled(f"call {label} was cancelled", running.client, running.number)

    def ran_badly(self, call: ActorCall, label: str, began: float, error: BaseException) -> None:
        """Note a call that has raised; to end its actor is no failure."""
        if label:  # Or there is no such method.
            failed = not isinstance(error, SystemExit)
            self.ran(CALL, label, call.client, call.number, began, _now(), failed=failed)

    @calls_user_code
    def _retrying(
        self,
        running: Execution,
        method: Method,
        call: ActorCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Call again where it raises one of retry_exceptions; the last error stands."""
        attempts = method.retries
        while True:
            try:
                return method.function(*args, **kwargs)
            except method.retry_types:
                if attempts == 0 or running.is_cancelled:
                    raise
            attempts -= 1 if attempts > 0 else 0
            args, kwargs = self.values.load_arguments(call.arguments, method.writable)

    # -- replies -----------------------------------------------------------------------------------

    def reply_count(self, call: ActorCall, count: int) -> None:
        """A generator has ended: its outcome is how many items it had."""
        found = self.values.make_outcome(count, call.client, call.number)
        self.reply(call.client, call.number, found, False)

    def reply_parts(self, call: ActorCall, value: Any, label: str) -> None:
        """The outcome of a call of none or several returns."""
        client, number, reply = call.client, call.number, self.reply
        if call.returns == 0:
            reply(client, number, self.values.make_outcome(None, client, number), False)
            return
        yielded: list[Any] = []
        try:
            values = parts_of(value, call.returns, f"method {label}", yielded=yielded)
        except Exception as error:
            if not yielded:
                raise
            self.reply_yielded(call, yielded, error, label)
        else:
            self._reply_values(call, values, label)

    def reply_yielded(
        self, call: ActorCall, yielded: list[Any], error: Exception, label: str
    ) -> None:
        """A generator has failed: what it had yielded is there, the error stands for the rest."""
        self._reply_values(call, yielded, label)
        found = self.values.make_error(error, label)
        for index in range(len(yielded), call.returns):
            self.reply(call.client, return_number(call.number, index), found, True)

    def _reply_values(self, call: ActorCall, values: list[Any], label: str) -> None:
        client = call.client
        for index, part in enumerate(values):
            number = return_number(call.number, index)
            try:
                found = self.values.make_outcome(part, client, number)
            except BaseException as error:
                found = self.values.make_error(error, label)
            self.reply(client, number, found, True)

    def reply_all(self, call: ActorCall, found: bytes) -> None:
        """One outcome for all returns of a call."""
        for index in range(max(1, call.returns)):
            self.reply(call.client, return_number(call.number, index), found, True)

    def failed(
        self,
        instance: Instance,
        call: ActorCall,
        running: Execution,
        label: str,
        error: BaseException,
    ) -> None:
        """User code has raised: tell the caller, or end the actor."""
        label = label or f"{instance.class_name}.{name_of(call.method)}"
        if running.exits is not None:
            # The method may have raised another one for it. Its traceback holds the instance.
            error, running.exits = running.exits, None
        if not isinstance(error, Exception) and self.workplace.passes_on(error):
            reason = f"{type(error).__name__} ended it in the program that serves its actor"
            text = f"{label} was cut off half way: {reason}"
            cut_off = errors.ActorUnavailableError(
                text, actor_id=instance.actor.hex(), reason=reason
            )
            self.reply_all(call, self.values.make_error(cut_off, label))
        elif isinstance(error, SystemExit):
            self._exits(instance, label, error)
        elif running.is_cancelled and _is_of_cancel(error):
            found = self.cancelled_outcome(call.client, call.number, label, had_begun=True)
            self.reply_all(call, found)
        else:
            self.reply_all(call, self.values.make_error(error, label))

    # -- cancelled before they begin -------------------------------------------------------------

    def cancelled_outcome(
        self, client: bytes, number: int, label: str, *, had_begun: bool = False
    ) -> bytes:
        """Return what the caller of a cancelled call gets."""
        what = f"call {label} was cancelled"
        error = task_cancelled(what, client, number, had_begun=had_begun)
        return self.values.make_error(error, label)

    def reply_cancelled(self, call: ActorCall) -> None:
        """Tell the caller of a call that never begins."""
        found = self.cancelled_outcome(call.client, call.number, name_of(call.method))
        self.reply_all(call, found)

    def was_cancelled(self, call: ActorCall) -> bool:
        """Whether a call that is about to begin was cancelled; its caller is told."""
        told = self.cancelled.pop((call.client, call.number), None)
        if told is None:
            return False
        if not told:
            self.reply_cancelled(call)
        return True


class _Entered:
    """The calling thread runs an execution: in the main thread by the global, else by context."""

    __slots__ = ("_is_main", "_running", "_was")

    def __init__(self, running: Execution, is_main: bool) -> None:
        self._running = running
        self._is_main = is_main
        self._was: Execution | None = None

    def __enter__(self) -> None:
        if self._is_main:
            self._was, current_task.main = current_task.main, self._running
        else:
            self._was = current_task.local.get()
            current_task.local.set(self._running)

    def __exit__(self, *_error: object) -> None:
        if self._is_main:
            current_task.main = self._was
        else:
            current_task.local.set(self._was)


def _is_of_cancel(error: BaseException) -> bool:
    import asyncio

    return isinstance(error, (asyncio.CancelledError, KeyboardInterrupt, errors.TaskCancelledError))
