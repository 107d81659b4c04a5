"""Runs turns in greenlets, so that one which waits lets the others run in the same thread.

A fiber switches to the hub when it *parks* in one of zray's blocking waits, or when a coroutine
that it drives yields a future. In a shard with an event loop, each fiber is the body of an asyncio
task, and the tasks that a turn creates are fibers of that turn too.

Threads would need a lock around all user code, and would break the resources that belong to one
thread, such as an sqlite3 connection.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, NoReturn

from greenlet import getcurrent, greenlet

from zray.client.leader_follower import Followers
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import knobs

from .hub import Hub
from .turn import Turn

_IDLE_MAX = knobs.rebuilds(64, tiny=1)
"""The number of idle fibers that are kept for later turns."""
_POLL_S = 0.2
"""Like a waiting thread, a parked fiber also checks its condition without a message."""
_FINISHED = object()


class _Parked:
    """The wait of one fiber."""

    __slots__ = ("deadline", "is_ready", "resume", "turn")

    def __init__(self, turn: Turn, is_ready: Callable[[], bool], deadline: float) -> None:
        self.turn, self.is_ready, self.deadline = turn, is_ready, deadline
        self.resume: Callable[[], object]


def _serve(job: Callable[[], object]) -> NoReturn:
    """Run jobs in a greenlet, which is reused because a new one must allocate its stack."""
    hub: Any = getcurrent().parent
    while True:
        job()
        del job
        job = hub.switch(_FINISHED)


class Fibers:
    """The fibers of one shard. `enter` and `leave` are called around each run of a turn's code."""

    def __init__(
        self,
        hub: Hub,
        followers: Followers,
        enter: Callable[[Turn], None],
        leave: Callable[[Turn], None],
    ) -> None:
        self.hub, self._followers, self._enter, self._leave = hub, followers, enter, leave
        self._main = getcurrent()
        self._idle: list[greenlet] = []
        self._parked: dict[_Parked, None] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self.turn: Turn | None = None
        """The unfinished turn whose code is running."""
        self.running: greenlet | None = None
        if hub.loop is not None:
            hub.loop.set_task_factory(self._create_task)

    # -- In the hub ------------------------------------------------------------------------------

    def start(self, turn: Turn, job: Callable[[], None]) -> None:
        """Run a job until it first waits. With an event loop, it starts in the next iteration."""
        loop, variables = self.hub.loop, self.hub.variables.copy()
        if loop is None:
            self._resume(turn, self.take(variables), job)
        else:
            task = asyncio.Task(_TaskBody(self, turn, job, None), loop=loop, context=variables)
            self._tasks.add(task)
            task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.hub.crash(error)

    def _create_task(self, loop: Any, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        if self.turn is not None and asyncio.iscoroutine(coroutine):
            options.pop("eager_start", None)  # Only the hub may switch to a fiber.
            coroutine = _TaskBody(self, self.turn, partial(self.drive, coroutine), coroutine)
        return asyncio.Task(coroutine, loop=loop, **options)

    def take(self, variables: Context | None) -> greenlet:
        if not self._idle:
            self._idle.append(new := greenlet(_serve, self._main))
            new.switch(bool)  # A greenlet keeps its first argument alive.
        fiber = self._idle.pop()
        fiber.gr_context = variables
        return fiber

    def _resume(self, turn: Turn, fiber: greenlet, value: object = None) -> None:
        parked = self.switch(turn, fiber, value)
        if parked is not _FINISHED:
            parked.resume = partial(self._resume, turn, fiber)

    def switch(self, turn: Turn, fiber: greenlet, value: object) -> Any:
        """Run a fiber until it waits, and return what it waits for. It raises an exception."""
        self.running = fiber
        if is_entered := not turn.is_finished:
            self.turn = turn
            self._enter(turn)
        try:
            awaited = fiber.switch(value)
        finally:
            if is_entered:
                self._leave(turn)
            self.turn = self.running = None
        if awaited is _FINISHED and len(self._idle) < _IDLE_MAX:
            fiber.gr_context = None
            self._idle.append(fiber)
        elif awaited is _FINISHED:
            knobs.reached("_IDLE_MAX")
        return awaited

    def poll_soon(self) -> None:
        self.hub.soon(self._poll)

    def _poll(self) -> None:
        now = time.monotonic()
        next_at = now + _POLL_S
        for each in [*self._parked]:
            if each.deadline <= now or each.turn.is_killed or each.is_ready():
                each.resume()
            elif each.deadline < next_at:
                next_at = each.deadline
        if self._parked:
            self.hub.at(next_at, self._poll)

    # -- In a fiber ------------------------------------------------------------------------------

    def park(self, is_ready: Callable[[], bool], deadline: float | None) -> None:
        """Let other turns run until a condition holds or a time.monotonic() has passed."""
        assert self.turn is not None
        parked = _Parked(self.turn, is_ready, inf if deadline is None else deadline)
        self._parked[parked], self._followers.listener = None, self.poll_soon
        if is_ready():  # Another thread has read a message before there was a listener.
            self.poll_soon()
        self.hub.at(min(parked.deadline, time.monotonic() + _POLL_S), self._poll)
        loop = asyncio._get_running_loop()  # The method may be inside its own asyncio.run().
        task = None if loop is None or loop is self.hub.loop else asyncio.current_task(loop)
        if task is not None:  # Since Python 3.14, the current task belongs to the thread.
            asyncio._leave_task(task.get_loop(), task)
        asyncio._set_running_loop(self.hub.loop)
        try:
            error = self._main.switch(parked)
        finally:
            asyncio._set_running_loop(loop)
            if task is not None:
                asyncio._enter_task(task.get_loop(), task)
            del self._parked[parked]
            if not self._parked:
                self._followers.listener = None
        if error is not None:
            raise error

    @calls_user_code
    def drive(self, awaitable: Awaitable[Any]) -> Any:
        """Do as `await` does, in the synchronous code of a task's fiber."""
        steps: Any = awaitable if hasattr(awaitable, "send") else awaitable.__await__()
        error = None
        try:
            while True:
                error = self._main.switch(steps.send(None) if error is None else steps.throw(error))
        except StopIteration as end:
            return end.value


class _TaskBody(Coroutine[Any, Any, Any]):
    """The coroutine of an asyncio task whose job runs in a fiber."""

    def __init__(self, fibers: Fibers, turn: Turn, job: Callable[[], Any], inner: Any) -> None:
        self._fibers, self._turn, self._job, self._inner = fibers, turn, job, inner
        self._fiber: greenlet | None = None
        self._end: list[BaseException] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)  # Libraries inspect cr_frame and the like.

    def __await__(self) -> Generator[Any]:
        raise TypeError("await the task, not its coroutine")

    def _run(self) -> None:
        try:
            self._end.append(StopIteration(self._job()))
        except SystemExit as error:  # It ends the key. The loop would end the shard.
            self._turn.running.request_exit(error)
            self._end.append(asyncio.CancelledError())
        except BaseException as error:
            self._end.append(error)

    def send(self, value: Any, /) -> Any:
        if self._fiber is None:
            self._fiber, value = self._fibers.take(getcurrent().gr_context), self._run
        awaited = self._fibers.switch(self._turn, self._fiber, value)
        if awaited is _FINISHED:
            self._fiber = None
            raise self._end.pop()
        if type(awaited) is not _Parked:
            return awaited
        future = asyncio.get_running_loop().create_future()

        def resume() -> None:
            if not future.done():
                future.set_result(None)

        awaited.resume = resume
        return next(iter(future))

    def throw(self, error: Any, *_rest: Any) -> Any:
        error = error() if isinstance(error, type) else error
        if self._fiber is not None:
            return self.send(error)
        self.close()
        raise error

    def close(self) -> None:
        if self._fiber is None and self._inner is not None:
            self._inner.close()
