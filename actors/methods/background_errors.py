"""Reports the exceptions of an actor's asyncio tasks that nothing awaits.

asyncio logs such an exception only when the task is collected, and an actor keeps its tasks in
attributes. A failed task counts as *abandoned* once the call and the task that have created it are
done, or once it is collected. Only then may it crash the actor. While its creator still runs, that
may await it later, so the exception is merely reported, after a delay.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, cast

from zray.client.task_context import Execution, ExecutionInfo
from zray.session.routes import sending_key

from .. import current_task

_CHECK_S = 0.05
"""The interval of checks. A task that waits for the failed one has resumed before the first."""
_REPORT_AFTER_S = 2.0
_SLOW_CHECK_S = 1.0


class TaskFailure(NamedTuple):
    """An exception on an actor's event loop."""

    info: ExecutionInfo | None
    """The actor whose code has created the task, if that is known."""
    name: str
    error: BaseException

    @property
    def leaves(self) -> list[BaseException]:
        """The exception, and those within it if it is a group, as a TaskGroup raises."""
        found = [self.error]
        for each in found:
            found += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        return found


class _Origin(NamedTuple):
    """The name of a task's coroutine, and the call and the task that have created it."""

    name: str
    execution: Execution | None
    parent: weakref.ref[Any] | None


class _Failed:
    """A task whose exception has not been retrieved."""

    def __init__(self, task: Any, origin: _Origin, now: float) -> None:
        self.task: weakref.ref[Any] = weakref.ref(task)
        self.origin = origin
        info = None if origin.execution is None else origin.execution.info
        error = task._exception
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        self.raised = task._exception
        self.key = id(self.raised)
        self.failure = TaskFailure(info, origin.name, error)
        self.report_at: float | None = now + _REPORT_AFTER_S
        self.is_collected = False

    @property
    def may_be_awaited(self) -> bool:
        _name, execution, parent = self.origin
        creators = (
            None if parent is None else parent(),
            None if execution is None else execution.task,
        )
        return any(each is not None and not each.done() for each in creators)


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
    ) -> None:
        self._loop = loop
        self._report = report
        self._on_abandoned = on_abandoned
        self._failed: dict[int, _Failed] = {}
        """By the id of the exception. An entry ends with its task."""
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
        origin = _Origin(name, current_task.current(), parent)
        task.add_done_callback(partial(self._on_done, origin))
        if origin.execution is not None and (info := origin.execution.info) is not None:
            if info.tasks is None:
                info.tasks = weakref.WeakSet()
            info.tasks.add(task)
        return task

    def _on_done(self, origin: _Origin, task: Any) -> None:
        # exception() would count as a retrieval. An exit has its own path.
        if task._log_traceback and isinstance(task._exception, Exception):
            failed = _Failed(task, origin, self._loop.time())
            self._failed[failed.key] = failed
            self._check_in(_CHECK_S, failed)
            for outer in self._gathering(task):
                outer.add_done_callback(partial(self._on_done, origin))

    def _gathering(self, task: Any) -> Iterator[Any]:
        """Yield the futures of asyncio.gather() that are about to take over a task's exception.

        No hook sees their creation. The task's other callbacks are next in the loop's queue.
        """
        ready = getattr(self._loop, "_ready", deque[Any]())
        handles = (ready[at] for at in range(len(ready)))  # Other threads may append to it.
        own = takewhile(lambda handle: handle._args and handle._args[0] is task, handles)
        callbacks = [handle._callback for handle in own]
        for callback in callbacks:
            if getattr(callback, "__qualname__", "") == "gather.<locals>._done_callback":
                outer = inspect.getclosurevars(callback).nonlocals.get("outer")
                if outer is not None and not outer.done():
                    callbacks += [each for each, _context in outer._callbacks or ()]
                    yield outer

    def _check_in(self, delay_s: float, failed: _Failed) -> None:
        self._loop.call_later(delay_s, self._check, failed, context=contextvars.Context())

    def _check(self, failed: _Failed) -> None:
        task = failed.task()
        is_unretrieved = failed.is_collected or (task is not None and task._log_traceback)
        is_abandoned = failed.is_collected or not failed.may_be_awaited
        is_due = failed.report_at is not None and self._loop.time() >= failed.report_at
        if is_unretrieved and failed.report_at is not None and (is_abandoned or is_due):
            failed.report_at = None
            self._report(failed.failure)
        if is_unretrieved and not is_abandoned:
            self._check_in(_SLOW_CHECK_S if failed.report_at is None else _CHECK_S, failed)
            return
        if self._failed.get(failed.key) is failed:
            del self._failed[failed.key]
        if is_unretrieved:
            if task is not None:
                task.exception()  # Otherwise asyncio would log it again.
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
