"""The event loop of an async actor with recovery="state".

Such an actor is serial. The thread that runs a journaled call drives the loop until the method has
returned, so the journal sees a synchronous call, and no checkpoint falls inside it.

A task that outlives its call or hook is a *background task*, which the journal does not cover.
Between calls, a watcher thread waits for the loop's descriptors and timers, and then queues one
iteration of the loop as work of the actor. The loop therefore never runs during a checkpoint.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import math
import selectors
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from types import MethodType
from typing import TYPE_CHECKING, Any

from zray.interrupts.reentrancy import calls_user_code
from zray.net.retry import start_thread
from zray.protocol.limits import BLOCKED_AFTER_S

from .. import current_task
from ..generators import iterate_async
from .delayed_callbacks import ActorLoop

if TYPE_CHECKING:
    from ..execution_context import ExecutionContext

_Events = list[tuple[selectors.SelectorKey, int]]
_BUSY_RETRY_S = 0.01
_CLOSE_S = 1.0


@functools.cache
def _watcher() -> asyncio.AbstractEventLoop:
    """Return the loop that watches this process's idle loops. It runs no user code."""
    loop = asyncio.SelectorEventLoop()
    start_thread(threading.Thread(target=loop.run_forever, name="zray-loop-watcher", daemon=True))
    return loop


class _Selector(selectors.DefaultSelector):  # gevent removes EpollSelector.
    """Leaves the decision to sleep to a function."""

    def __init__(self, select: Callable[[float | None], _Events]) -> None:
        super().__init__()
        self._select, self.poll = select, super().select

    def select(self, timeout: float | None = None) -> _Events:
        return self._select(timeout)


class _Loop(ActorLoop):
    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Any, *args: Any
    ) -> Any:
        """Let the thread of a step see its id."""
        if current_task.step() and (executor is None or isinstance(executor, ThreadPoolExecutor)):
            run: Any = contextvars.copy_context().run
            return super().run_in_executor(executor, run, func, *args)
        return super().run_in_executor(executor, func, *args)


class SerialLoop:
    """One actor's loop, which one thread at a time may drive.

    Args:
        on_ready: runs as work of the worker if a background task can continue. It calls step() or
            postpone().
    """

    def __init__(self, context: ExecutionContext, on_ready: Callable[[], None]) -> None:
        self._context, self._on_ready, self._watcher = context, on_ready, _watcher()
        self._selector = _Selector(self._select)
        self._loop = self.asyncio_loop = _Loop(self._selector)
        context.watch_tasks(self._loop)
        self._is_done: Callable[[], object] = bool
        self._is_closed = self._is_killed = False
        self._due_at = math.inf
        """The time of the stopped loop's next callback."""
        self._watched_until: float | None = None
        """The time at which the watcher wakes the loop, or None if it does not watch."""
        self._alarm: asyncio.TimerHandle | None = None
        self._scope = current_task.Scope()
        self._assigned: dict[contextvars.ContextVar[Any], Any] = {}
        """The context variables that calls and hooks have set. They last, as in a plain actor."""

    # -- Calls -----------------------------------------------------------------------------------

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a synchronous function or generator function that runs this one on the loop."""
        if inspect.ismethod(function):
            return MethodType(self.wrap(function.__func__), function.__self__)

        @calls_user_code
        def call(*args: Any, **kwargs: Any) -> Any:
            result = self.call(lambda: function(*args, **kwargs))
            return self._iterate(result) if inspect.isasyncgen(result) else result

        @calls_user_code
        def generate(*args: Any, **kwargs: Any) -> Generator[Any]:
            yield from self._iterate(function(*args, **kwargs))

        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            return functools.wraps(function)(generate)
        return functools.wraps(function)(call)

    @calls_user_code
    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function on the loop, and await its result if that is a coroutine."""

        @calls_user_code
        async def run() -> Any:
            result = function()
            return await result if inspect.iscoroutine(result) else result

        with self._task_of(run()) as task:
            self._run_until(task.done)
            return task.result()

    @calls_user_code
    def _iterate(self, generator: Any) -> Generator[Any]:
        """Yield a generator's items. One task runs all its steps, as cancel scopes require."""
        items: list[Any] = []
        demand = asyncio.Queue[bool]()

        @calls_user_code
        async def produce() -> None:
            try:
                async for item in iterate_async(generator):
                    items.append(item)
                    if not await demand.get():
                        break
            finally:
                if inspect.isasyncgen(generator):
                    await generator.aclose()
                else:
                    generator.close()

        with self._task_of(produce()) as task:
            try:
                while True:
                    self._run_until(lambda: items or task.done())
                    if not items:
                        break
                    yield items.pop()
                    demand.put_nowait(True)
            finally:
                demand.put_nowait(False)
                self._run_until(task.done)
                task.result()

    @contextlib.contextmanager
    def _task_of(self, coroutine: Any) -> Generator[asyncio.Task[Any]]:
        """Make a coroutine the task of the running call, which a cancellation interrupts."""
        running, variables = current_task.current(), contextvars.copy_context()
        assert running is not None
        for variable, value in self._assigned.items():
            variables.run(variable.set, value)
        variables.run(current_task.local.set, running)
        variables.run(current_task.scope.set, scope := current_task.Scope())
        before, self._scope = variables.copy(), scope
        # The loop's task factory may be eager, and the loop is not running yet.
        task = running.task = asyncio.Task(coroutine, loop=self._loop, context=variables)
        if running.is_cancelled:
            task.cancel()
        try:
            yield task
        finally:
            running.task, scope.has_ended = None, True
            for variable, value in variables.items():
                if before.get(variable, before) is not value:
                    self._assigned[variable] = value
            if task.done() and not task.cancelled():
                task.exception()  # Otherwise asyncio would log a SystemExit.

    @calls_user_code
    def _run_until(self, is_done: Callable[[], object]) -> None:
        """Run at least one iteration. An exit from any task is raised only at the end."""
        self._is_done, exits = is_done, list[BaseException]()
        while True:
            try:
                self._loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                exits.append(error)
                self._due_at = 0.0
            if self._is_killed and not self._is_closed:
                raise SystemExit  # The actor has ended, so the call gets no commit and no reply.
            if is_done():
                break
        self._is_done = bool
        self._watch(self._due_at)
        if exits:
            raise exits.pop(0)

    def _select(self, timeout_s: float | None) -> _Events:
        poll, runtime = self._selector.poll, self._context.runtime
        if self._is_done() or (self._is_killed and not self._is_closed):
            self._loop.stop()
            events = poll(0)
            delay_s = 0 if events else math.inf if timeout_s is None else timeout_s
            self._due_at = time.monotonic() + delay_s
            return events
        if timeout_s == 0:
            return poll(0)
        runtime.sender.flush()
        if not self._context.shared or (worker := runtime.hooks.worker) is None:
            return poll(timeout_s)
        # A short sleep counts as blocked at once: a polling loop would starve the other actors.
        if timeout_s is None and (events := poll(BLOCKED_AFTER_S)):
            return events
        worker.on_blocked(True)
        try:
            return poll(timeout_s)
        finally:
            worker.on_blocked(False)

    def undo(self) -> None:
        """Keep the tasks of the latest call from calling journaled actors (any thread)."""
        self._scope.is_undone = True

    def kill(self) -> None:
        """Abandon the running call at its await, because a shared worker lives on (any thread)."""
        self._is_killed = True
        if not self._scope.has_ended:
            self.undo()
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(bool)

    # -- Between calls ---------------------------------------------------------------------------

    def step(self) -> None:
        """Run one iteration for the background tasks."""
        self._watched_until = None
        if not self._is_closed:
            self._run_until(lambda: True)

    def postpone(self) -> None:
        """Ask again later, because another thread is running the actor."""
        self._watched_until = None
        if not self._loop.is_running():  # Otherwise its thread calls _watch().
            self._watcher.call_soon_threadsafe(self._set_alarm, time.monotonic() + _BUSY_RETRY_S)

    def _watch(self, due_at: float) -> None:
        watched_until = self._watched_until
        if not self._is_closed and (watched_until is None or due_at < watched_until):
            self._watched_until = due_at
            self._watcher.call_soon_threadsafe(self._arm, due_at)

    @calls_user_code
    def close(self) -> None:
        """Cancel the background tasks, so that their finally clauses run, and close the loop."""
        if self._is_closed or self._loop.is_running():
            return
        self._is_closed = True
        try:
            for task in (tasks := asyncio.all_tasks(self._loop)):
                task.cancel()
            if tasks:
                self._run_until(self._loop.create_task(asyncio.wait(tasks, timeout=_CLOSE_S)).done)
        finally:
            self._watcher.call_soon_threadsafe(self._release)

    # -- In the watcher's thread -----------------------------------------------------------------

    def _arm(self, due_at: float) -> None:
        self._watcher.add_reader(self._selector.fileno(), self._wake)
        self._set_alarm(due_at)

    def _set_alarm(self, due_at: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        is_needed = due_at < math.inf and not self._is_closed
        self._alarm = self._watcher.call_at(due_at, self._wake) if is_needed else None

    def _disarm(self) -> None:
        self._watcher.remove_reader(self._selector.fileno())
        self._set_alarm(math.inf)

    def _wake(self) -> None:
        self._disarm()
        if self._context.exiting is None:
            self._context.call_soon(self._on_ready)

    def _release(self) -> None:
        self._disarm()
        self._loop.close()
