"""Reports the exceptions of an actor's asyncio tasks that nothing awaits.

asyncio logs such an exception only when the task is collected, and an actor keeps its tasks in
attributes. A failed task counts as *abandoned* once it is collected, or once a grace period has
passed and no running code can await it. Only then may it crash the actor. An exception that running
code could await, but does not, is merely reported, and late. Until then the node holds a
provisional report, in case the worker or its job ends first.
"""

import asyncio
import contextlib
import contextvars
import gc
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, cast

from zray.client.task_context import ExecutionInfo
from zray.host import interpreter
from zray.session.routes import sending_key

from .. import current_task
from ..provisional_reports import ProvisionalReports
from .background_work import Origin, origins
from .references import coroutines_of, package_of, usable_by

_CHECK_S = 0.05
_GRACE_S = 2.0
"""The time in which a later call may begin to await a failed task."""
_REPORT_AFTER_S = 30.0
"""The delay of the report of an exception that running code may still await."""
_SEARCH_OVERHEAD_RATIO = 50
"""The pause after a search for waiters, as a multiple of its CPU time."""


class TaskFailure(NamedTuple):
    """An exception on an actor's event loop."""

    info: ExecutionInfo | None
    """The actor whose code has created the task, if that is known."""
    name: str
    error: BaseException

    @property
    def label(self) -> str:
        return f"background task {self.name}"

    @property
    def leaves(self) -> list[BaseException]:
        """The exception, and those within it if it is a group, as a TaskGroup raises."""
        found = [self.error]
        for each in found:
            found += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        return found


class _Failed:
    """An exception of a task, which a gather() may take over."""

    def __init__(self, task: Any, origin: Origin, now: float) -> None:
        self.future: weakref.ref[Any] = weakref.ref(task)
        self.origin, self.failed_at = origin, now
        info = None if origin.execution is None else origin.execution.info
        error = self.raised = task._exception
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        self.failure = TaskFailure(info, origin.name, error)
        self.traceback = self.raised.__traceback__
        self.is_collected = self.is_reported = False
        self.holder: weakref.ref[Any] | None = None
        """The task, or the gather() that has taken its exception. None until that is known."""
        self.is_awaited = self.has_provisional_report = False

    def needs_report(self) -> bool:
        """Return whether the exception would be lost if the worker ended now (any thread)."""
        holder = (self.holder or self.future)()
        is_unretrieved = self.is_collected or getattr(holder, "_log_traceback", False)
        return is_unretrieved and not (self.is_reported or self.is_awaited)

    def find_holder(self, gathers: dict[object, Any]) -> Any:
        """Set `holder`, and return the outermost future that the task's end has reached."""
        future, self.holder = self.future(), self.future
        while future is not None and future.done() and future in gathers:
            future = gathers[future]
            if future._exception is self.raised:
                self.holder = weakref.ref(future)
        return future

    @property
    def is_handled(self) -> bool:
        """Whether the task has gone, or an await has raised the exception again."""
        future = self.future()
        is_raised = self.raised.__traceback__ is not self.traceback
        return future is None or (is_raised and not future._log_traceback)

    @property
    def has_running_creator(self) -> bool:
        parent, execution = self.origin.parent, self.origin.execution
        creators = (parent() if parent else None, execution.task if execution else None)
        return any(each is not None and not each.done() for each in creators)


def _gathers_by_child() -> dict[object, Any]:
    """Return the future of asyncio.gather() that has each future. No hook sees its creation."""
    kinds = [each for each in asyncio.Future.__subclasses__() if each is not asyncio.Task]
    futures = (each for each in gc.get_referrers(*kinds) if type(each) in kinds)
    return {child: each for each in futures for child in getattr(each, "_children", ())}


def _is_in_call(running: asyncio.Task[Any] | None) -> bool:
    if running is not None and running in origins:
        return origins[running].is_from_call
    # In the main thread, the callbacks of __init__ share their Execution with the plain methods.
    is_main = threading.current_thread() is threading.main_thread()
    execution = current_task.main if running is None and is_main else current_task.current()
    return execution is not None and execution.number != 0


class BackgroundErrors:
    """Watches the tasks of one loop that zray has created.

    Args:
        report: called once with each exception.
        on_abandoned: called afterwards, when nothing can retrieve the exception any more.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        report: Callable[[TaskFailure], None],
        on_abandoned: Callable[[TaskFailure], None],
        provisional: ProvisionalReports,
    ) -> None:
        self._loop = loop
        self._report = report
        self._on_abandoned = on_abandoned
        self._provisional = provisional
        self._failed: dict[int, _Failed] = {}
        """By the id of the exception. An entry ends with its task."""
        self._is_checking = False
        self._search_at = self._gather_search_at = 0.0
        self._create_task = loop.create_task
        # A task factory would be replaced by the one that the user's code sets.
        cast("Any", loop).create_task = self._create_watched  # vars() would slow the whole loop.
        loop.set_exception_handler(self._on_exception)

    def _create_watched(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        running = asyncio.current_task(self._loop)
        parent = None if running is None else weakref.ref(running)
        task: asyncio.Task[Any] = self._create_task(coro, **options)
        if running is not None and (current_task.scope.get() or sending_key.get()):
            current_task.add_branch(running, task)  # Only journaled actors and keys repeat calls.
        name = getattr(coro, "__qualname__", "") or task.get_name()
        origin = origins[task] = Origin(name, current_task.current(), parent, _is_in_call(running))
        task.add_done_callback(partial(self._on_done, origin))
        if origin.execution is not None and (info := origin.execution.info) is not None:
            if info.tasks is None:
                info.tasks = weakref.WeakSet()
            info.tasks.add(task)
        return task

    def _on_done(self, origin: Origin, task: Any) -> None:
        # exception() would count as a retrieval. An exit has its own path.
        is_unretrieved = getattr(task, "_log_traceback", False)
        if is_unretrieved and isinstance(getattr(task, "_exception", None), Exception):
            self._failed[id(task._exception)] = _Failed(task, origin, self._loop.time())
            self._check_later()

    def _check_later(self) -> None:
        if self._failed and not self._is_checking:
            self._is_checking = True
            self._loop.call_later(_CHECK_S, self._check, context=contextvars.Context())

    def _check(self) -> None:
        self._is_checking, now, due = False, self._loop.time(), list[_Failed]()
        self._check_later()
        for failed in [*self._failed.values()]:
            if failed.is_handled or failed.is_collected:
                self._close(failed, is_abandoned=failed.is_collected)
            elif now >= max(failed.failed_at + _GRACE_S, self._search_at):
                due.append(failed)
        if due:
            began = time.thread_time()
            self._search_waiters(due, now)
            self._search_at = now + (time.thread_time() - began) * _SEARCH_OVERHEAD_RATIO
        self._report_provisionally(now)

    def _report_provisionally(self, now: float) -> None:
        # A running creator usually awaits its task, so that case waits for the search for waiters.
        new = [
            each
            for each in self._failed.values()
            if not each.has_provisional_report and (each.holder or not each.has_running_creator)
        ]
        retrieved = [each for each in new if each.holder is None and not each.needs_report()]
        if retrieved and now >= self._gather_search_at:
            began, gathers = time.thread_time(), _gathers_by_child()
            self._gather_search_at = now + (time.thread_time() - began) * _SEARCH_OVERHEAD_RATIO
            for failed in retrieved:
                failed.find_holder(gathers)
        for failed in filter(_Failed.needs_report, new):
            failure = failed.failure
            if not self._provisional.add(failure.label, failure.error, failed.needs_report):
                break
            failed.has_provisional_report = True
        self._provisional.flush()

    def _search_waiters(self, due: list[_Failed], now: float) -> None:
        running = [each for task in asyncio.all_tasks(self._loop) for each in coroutines_of(task)]
        awaited = usable_by(each for each in running if package_of(each[1]) == "asyncio")
        usable, gathers = usable_by(running), _gathers_by_child()
        for failed in due:
            if (future := failed.find_holder(gathers)) is None:
                continue
            failed.is_awaited = not future.done() or id(future) in awaited
            if failed.is_awaited:
                failed.has_provisional_report = False  # The check's flush retracts the report.
                continue
            if not future._log_traceback or future._exception is not failed.raised:
                self._close(failed, is_abandoned=False)
            elif (
                interpreter.is_known and id(future) not in usable and not failed.has_running_creator
            ):
                future.exception()  # Otherwise asyncio would log it again.
                self._close(failed, is_abandoned=True)
            elif now >= failed.failed_at + _REPORT_AFTER_S:
                self._report_once(failed)

    def report_remaining(self, info: ExecutionInfo) -> None:
        """Report the exceptions of an actor that ends during their grace period (any thread)."""
        for failed in [*self._failed.values()]:
            is_unretrieved = failed.is_collected or getattr(
                failed.future(), "_log_traceback", False
            )
            if failed.failure.info is info and is_unretrieved:
                self._report_once(failed)

    def _report_once(self, failed: _Failed) -> None:
        if not failed.is_reported:
            failed.is_reported = True
            self._report(failed.failure)

    def _close(self, failed: _Failed, *, is_abandoned: bool) -> None:
        del self._failed[id(failed.raised)]
        if is_abandoned:
            self._report_once(failed)
            self._on_abandoned(failed.failure)

    def _on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle what asyncio itself reports. The garbage collector may call this at any point."""
        error = context.get("exception")
        if (failed := self._failed.get(id(error))) is not None:
            failed.is_collected = True
        elif isinstance(error, Exception) and not loop.is_closed():
            name = "a callback" if "handle" in context else context["message"]
            failure = TaskFailure(None, name, error)
            with contextlib.suppress(RuntimeError):  # Another thread has just closed the loop.
                loop.call_soon_threadsafe(self._report, failure, context=contextvars.Context())
        else:
            loop.default_exception_handler(context)
