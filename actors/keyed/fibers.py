"""Runs turns in greenlets, so that one which waits lets the others run in the same thread.

A fiber switches to the hub when it *parks* in one of zray's blocking waits, or when a coroutine
that it drives yields a future. In a shard with an event loop, each fiber is the body of an asyncio
task, and the tasks that a turn creates are fibers of that turn too. They belong to its
activation. While another turn's wait is exclusive (interleaving.py), a fiber waits at a *gate*.

A library may run a part of a turn in a greenlet of its own. That greenlet then parks in the place
of the fiber.

Threads would need a lock around all user code, and would break the resources that belong to one
thread, such as an sqlite3 connection.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from contextlib import contextmanager, nullcontext
from contextvars import Context, copy_context
from functools import partial
from math import inf
from threading import get_ident
from types import FrameType
from typing import Any, NoReturn, Protocol
from weakref import WeakSet

from greenlet import getcurrent, greenlet, settrace

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import knobs
from zray.protocol.ids import task_number_of
from zray.session.reference_counter import RefKey

from .hub import Hub
from .turn import Activation, ActiveKey, KeyTask, Turn, current_activation

_IDLE_MAX = knobs.rebuilds(64, tiny=1)
"""The number of idle fibers that are kept for later turns."""
_POLL_S, _POLL_S_PER_FIBER = 0.2, 0.001
"""Like a waiting thread, a parked fiber also checks its condition without a message."""
_FINISHED = object()
_UNGUARDED = nullcontext()


class Parked:
    """The wait of one fiber."""

    __slots__ = (
        "deadline",
        "error",
        "greenlet",
        "is_ready",
        "is_strict",
        "ref_keys",
        "resume",
        "turn",
    )

    def __init__(
        self,
        turn: Turn,
        is_ready: Callable[[], bool],
        deadline: float | None,
        ref_keys: Collection[RefKey],
        needs_all: bool,
    ) -> None:
        self.turn, self.is_ready, self.ref_keys = turn, is_ready, ref_keys
        self.greenlet = getcurrent()
        self.error: Any = None
        """The exception that the wait raises when it resumes, or None.

        The result of switch() cannot carry it: after a refused switch into this greenlet, that
        result belongs to the library that has tried the switch.
        """
        self.deadline = inf if deadline is None else deadline
        self.is_strict = needs_all and deadline is None
        self.resume: Callable[[], object] | None = None
        """None once the fiber has been woken."""

    def resume_if_due(self) -> None:
        if (resume := self.resume) is not None and (
            self.turn.is_killed or self.is_ready() or self.deadline <= time.monotonic()
        ):
            self.resume = None
            resume()


class Scheduler(Protocol):
    """The part of TurnRunner that the fibers need."""

    def may_run(self, turn: Turn) -> bool: ...
    def enter(self, turn: Turn) -> None: ...
    def leave(self, turn: Turn) -> None: ...
    def on_task_done(self, activation: Activation) -> None: ...


def _serve(job: Callable[[], object]) -> NoReturn:
    """Run jobs in a greenlet, which is reused because a new one must allocate its stack."""
    hub: Any = getcurrent().parent
    while True:
        job()
        del job
        job = hub.switch(_FINISHED)


class Fibers:
    """The fibers of one shard."""

    def __init__(self, hub: Hub, runtime: CoreWorker) -> None:
        self.hub, self._runtime, self._thread = hub, runtime, hub.thread
        self.scheduler: Scheduler
        """Set before the first turn starts."""
        self._main = getcurrent()
        self._own = WeakSet([self._main])
        self._idle: list[greenlet] = []
        self.parked: dict[greenlet, Parked] = {}
        """The waits by fiber."""
        self._interrupted: set[greenlet] = set()
        """The greenlets of libraries that have parked, and their parents."""
        self._other_tracer: Any = None
        self._unindexed: dict[Parked, None] = {}
        """The waits for no object, which any message may end."""
        self.gated: dict[ActiveKey, list[Callable[[], object]]] = {}
        """Resumes the fibers that could go on, but must not yet."""
        self._tasks: set[asyncio.Task[Any]] = set()
        self.starting = 0
        """The number of turns whose asyncio tasks have yet to take their first step."""
        self.turn: Turn | None = None
        """The unfinished turn whose code is running."""
        self._owner: Turn | None = None
        """The turn of the running fiber, which may have finished."""
        self.running: greenlet | None = None
        if hub.loop is not None:
            hub.loop.set_task_factory(self._create_task)

    def journaled_turn(self) -> Turn | None:
        """Return the turn whose effects the calling code is a part of (any thread)."""
        turn = self.turn
        is_own = turn is not None and turn.is_journaled and get_ident() == self._thread
        return turn if is_own else None

    # -- In the hub ------------------------------------------------------------------------------

    def start(self, turn: Turn, job: Callable[[], None]) -> None:
        """Run a job until it first waits. With an event loop, it starts in the next iteration."""
        loop, variables = self.hub.loop, turn.activation.variables
        if loop is None:
            self._resume(turn, self.take(variables), job)
        else:
            self.starting += 1
            task = asyncio.Task(_TaskBody(self, turn, job, None), loop=loop, context=variables)
            self._tasks.add(task)
            task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.hub.crash(error)

    def _create_task(self, loop: Any, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        turn, activation = self._owner, current_activation.get()
        if turn is not None and asyncio.iscoroutine(coroutine):
            options.pop("eager_start", None)  # Only the hub may switch to a fiber.
            coroutine = _TaskBody(self, turn, partial(self.drive, coroutine), coroutine)
        if options.get("context") is None:
            options["context"] = copy_context()
        task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, **options)
        if activation is not None:
            tasks = activation.tasks = activation.tasks or {}
            parent = tasks.get(asyncio.current_task(loop) or task)
            call = parent.call if parent else self.journaled_turn()
            tasks[task] = KeyTask(call, options["context"])
            task.add_done_callback(partial(self._on_key_task_done, activation))
        return task

    def _on_key_task_done(self, activation: Activation, task: asyncio.Task[Any]) -> None:
        assert activation.tasks is not None
        call = activation.tasks.pop(task).call
        if not activation.tasks:
            activation.refused_at = None
        if (call is None or call.is_finished) and not _is_awaited(task):
            self.scheduler.on_task_done(activation)

    def take(self, variables: Context | None) -> greenlet:
        if not self._idle:
            self._idle.append(new := greenlet(_serve, self._main))
            self._own.add(new)
            new.switch(bool)  # A greenlet keeps its first argument alive.
        fiber = self._idle.pop()
        fiber.gr_context = variables
        return fiber

    def _resume(self, turn: Turn, fiber: greenlet, value: object = None) -> None:
        parked = self.switch(turn, fiber, value)
        if parked is not _FINISHED:
            parked.resume = partial(self._resume_or_gate, turn, fiber)

    def _resume_or_gate(self, turn: Turn, fiber: greenlet) -> None:
        if self.scheduler.may_run(turn):
            self._resume(turn, fiber)
        else:
            self.gate(turn, partial(self._resume_or_gate, turn, fiber))

    def gate(self, turn: Turn, resume: Callable[[], object]) -> None:
        self.gated.setdefault(turn.key, []).append(resume)

    def open_gate(self, key: ActiveKey) -> None:
        for resume in self.gated.pop(key, ()):
            resume()

    def switch(self, turn: Turn, fiber: greenlet, value: object) -> Any:
        """Run a fiber until it waits, and return what it waits for. It raises an exception."""
        self.running, self._owner = fiber, turn
        self.turn = None if turn.is_finished else turn
        self.scheduler.enter(turn)
        try:
            if (parked := self.parked.get(fiber)) is not None:
                parked.error = value
            awaited = (fiber if parked is None else parked.greenlet).switch(value)
        finally:
            self.scheduler.leave(turn)
            self.turn = self.running = self._owner = None
        if awaited is _FINISHED and len(self._idle) < _IDLE_MAX:
            fiber.gr_context = None
            self._idle.append(fiber)
        elif awaited is _FINISHED:
            knobs.reached("_IDLE_MAX")
        return awaited

    def wake(self, turn: Turn) -> None:
        """Have the fibers of a killed turn notice that."""
        for each in [each for each in self.parked.values() if each.turn is turn]:
            self.hub.soon(each.resume_if_due)

    def _on_message(self) -> None:
        self.hub.soon(self._poll_unindexed)

    def _poll_unindexed(self) -> None:
        for each in [*self._unindexed]:
            each.resume_if_due()

    def _poll(self) -> None:
        for each in [*self.parked.values()]:
            each.resume_if_due()
        if self.parked:
            self._poll_later()

    def _poll_later(self) -> None:
        self.hub.at(time.monotonic() + _POLL_S + _POLL_S_PER_FIBER * len(self.parked), self._poll)

    # -- In a fiber ------------------------------------------------------------------------------

    def park(
        self,
        is_ready: Callable[[], bool],
        deadline: float | None,
        ref_keys: Collection[RefKey] = (),
        *,
        needs_all: bool = False,
    ) -> None:
        """Let other turns run until a condition holds or a time.monotonic() has passed.

        Args:
            ref_keys: the objects whose arrival may make it hold, if the caller knows them.
        """
        fiber = self.running
        assert self.turn is not None
        assert fiber is not None
        parked = self.parked[fiber] = Parked(self.turn, is_ready, deadline, [*ref_keys], needs_all)
        try:
            with self._woken(parked), _UNGUARDED if parked.greenlet is fiber else self._guarded():
                self._switch_to_hub(parked)
        finally:
            del self.parked[fiber]
            parked.resume = None

    @contextmanager
    def _guarded(self) -> Generator[None]:
        """Keep other turns out of the library's greenlets that lead to the current one.

        One may be a scheduler, such as gevent's hub, which would resume this turn inside theirs.
        """
        chain = [getcurrent()]
        while (parent := chain[-1].parent) is not None and parent not in self._own:
            chain.append(parent)
        if not self._interrupted:
            self._other_tracer = settrace(self._on_switch)
        self._interrupted |= {*chain}
        try:
            yield
        finally:
            self._interrupted -= {*chain}
            if not self._interrupted:
                settrace(self._other_tracer)

    def _on_switch(self, event: str, greenlets: tuple[greenlet, greenlet]) -> None:
        origin, target = greenlets
        if self._other_tracer is not None:
            self._other_tracer(event, greenlets)
        if target in self._interrupted and origin is not self._main and not origin.dead:
            error = errors.DeadlockError(
                f"another key of this shard waits inside a greenlet of {type(target).__module__},"
                " so this key can't use that library meanwhile. Call zray.get() in the method"
                " itself, and not in the library's greenlet"
            )
            origin.throw(error)

    @contextmanager
    def _woken(self, parked: Parked) -> Generator[None]:
        """Have the hub check a wait after each event that may end it."""
        runtime, check = self._runtime, parked.resume_if_due
        followers, index = runtime.connection.followers, runtime.session.parked
        wake = partial(self.hub.soon, check)
        names = {task_number_of(each) if type(each) is int else each for each in parked.ref_keys}
        with runtime.lock:
            for name in names:
                index.setdefault(name, {})[wake] = None
        if not names:
            self._unindexed[parked], followers.listener = None, self._on_message
        if parked.is_ready():  # Another thread has read a message before there was a listener.
            wake()
        self.hub.at(parked.deadline, check)
        self._poll_later()
        try:
            yield
        finally:
            self.hub.cancel(check)
            with runtime.lock:
                for name in names:
                    del index[name][wake]
                    if not index[name]:
                        del index[name]
            self._unindexed.pop(parked, None)
            if not self._unindexed:
                followers.listener = None

    def _switch_to_hub(self, parked: Parked) -> None:
        loop = asyncio._get_running_loop()  # The method may be inside its own asyncio.run().
        task = None if loop is None or loop is self.hub.loop else asyncio.current_task(loop)
        if task is not None:  # The current task belongs to the thread.
            asyncio._leave_task(task.get_loop(), task)
        asyncio._set_running_loop(self.hub.loop)
        try:
            self._main.switch(parked)
        finally:
            asyncio._set_running_loop(loop)
            if task is not None:
                asyncio._enter_task(task.get_loop(), task)
        if parked.error is not None:
            error, parked.error = parked.error, None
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


def _is_awaited(task: asyncio.Task[Any]) -> bool:
    """Return whether another task waits for this one, and so is in the middle of its own work."""
    graph = asyncio.capture_call_graph(task, limit=0)
    return graph is not None and bool(graph.awaited_by)


def driven_by(frame: FrameType | None) -> Any:
    """Return the coroutine of a suspended fiber with this innermost frame, if it is in drive()."""
    is_driving = frame is not None and frame.f_code is Fibers.drive.__code__
    return frame.f_locals.get("steps") if frame is not None and is_driving else None


class _TaskBody(Coroutine[Any, Any, Any]):
    """The coroutine of an asyncio task whose job runs in a fiber."""

    def __init__(self, fibers: Fibers, turn: Turn, job: Callable[[], Any], inner: Any) -> None:
        self._fibers, self._turn, self._job, self._inner = fibers, turn, job, inner
        self._fiber: greenlet | None = None
        self._end: list[BaseException] = []
        self._is_starting = inner is None
        self._error: BaseException | None = None
        """An exception that was thrown while the fiber was at its gate."""

    @property
    def parked(self) -> Parked | None:
        return None if self._fiber is None else self._fibers.parked.get(self._fiber)

    @property
    def __wrapped__(self) -> Any:
        return self._inner or self.cr_await

    @property
    def cr_await(self) -> Any:
        """The coroutine that the fiber is awaiting, or None."""
        if self._inner is not None:
            return self._inner.cr_await
        return None if self._fiber is None else driven_by(self._fiber.gr_frame)

    @property
    def cr_frame(self) -> FrameType | None:
        return getattr(self._inner, "cr_frame", None)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)  # Libraries inspect cr_code and the like.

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
        fibers = self._fibers
        if self._is_starting:
            self._is_starting = False
            fibers.starting -= 1
        value, self._error = self._error if value is None else value, None
        if not fibers.scheduler.may_run(self._turn):
            self._error = value
            future, resume = _wakeup()
            fibers.gate(self._turn, resume)
            return future
        if self._fiber is None:
            self._fiber, value = fibers.take(getcurrent().gr_context), self._run
        awaited = fibers.switch(self._turn, self._fiber, value)
        if awaited is _FINISHED:
            self._fiber = None
            raise self._end.pop()
        if type(awaited) is not Parked:
            return awaited
        future, awaited.resume = _wakeup()
        return future

    def throw(self, error: Any, *_rest: Any) -> Any:
        error = error() if isinstance(error, type) else error
        if self._fiber is not None:
            return self.send(error)
        if self._inner is None:  # The turn must finish, so that its key goes on.
            return self.send(None)
        self.close()
        raise error

    def close(self) -> None:
        if self._fiber is None and self._inner is not None:
            self._inner.close()


def _wakeup() -> tuple[Any, Callable[[], None]]:
    """Return what a task yields to sleep, and the function that wakes it."""
    future = asyncio.get_running_loop().create_future()

    def resume() -> None:
        if not future.done():
            future.set_result(None)

    return next(iter(future)), resume
