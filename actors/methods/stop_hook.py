"""Ends the background work of an actor or a key before its last save.

zray cannot know whether a task holds data, so only __zray_stop__ permits it to cancel one. A stop
has two steps. settle() runs that hook, or waits for the tasks of calls if the class has none. If
work is left that zray may not cancel, the stop is refused, or reports that work. cancel_tasks()
follows, so that the saved state has the effects of the tasks' `finally` clauses.

These coroutines run on the actor's loop. Without a loop they never yield, and run_now() runs them.
"""

import asyncio
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from math import inf
from types import FrameType
from typing import Any

from zray.client.core_worker import CoreWorker
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol import knobs
from zray.protocol.limits import UPGRADE_DRAIN_S
from zray.protocol.method_names import STOP_HOOK
from zray.protocol.sizes import listed
from zray.serialization.exception_fields import one_line
from zray.serialization.start_hook import has_stop_hook

from ..execution_context import ExecutionContext
from .background_work import Work, describe, is_running, origins, run_in_steps
from .references import callers_of

POLL_S = 0.005
END_S = 1.0
"""The time that cancelled tasks and signalled threads get to end."""
ADVICE = (
    f"Add a method that lets the work finish, such as `async def {STOP_HOOK}(self): await"
    " self.queue.join()`. An empty one lets zray cancel the work"
)
_LATE_ADVICE = (
    "If the hook still ends that work, zray starts it again, and what calls have queued for it"
    " until then is lost"
)
_POLL_S_MAX = knobs.tunes(0.2)
"""The longest pause between two looks at the work. A shard may wait for thousands of keys."""
_NAMES_SHOWN = knobs.counts(5)
"""The number of calls, tasks or threads that a message names. It counts the others."""
_SIGNAL = signal.SIGRTMIN + 1
_now = time.monotonic


@dataclass(eq=False)
class Stop:
    """One upgrade, eviction, move or exit, with its limits and its result."""

    may_refuse: bool
    timeout_s: float = UPGRADE_DRAIN_S
    """The time limit of each hook."""
    patience_s: float = END_S
    """The wait for the tasks of calls, if the class has no hook. It counts from `began_at`."""
    deadline: float = inf
    """The time.monotonic() that cuts both short."""
    refusal: str = ""
    """Set if an actor or a key goes on with its work."""
    failure: str = ""
    """Set if a hook has raised an exception or has overrun its limit."""
    began_at: float = inf
    """The start of the first wait for tasks, which the keys of a shard share."""
    settled: int = 0
    """The number of instances whose hook or wait is over."""
    _reports: int = 0

    def report(self, actor: str, work: list[Work], cause: str) -> None:
        """Print the work that this stop ends, for the first few keys of a shard."""
        self._reports += 1
        if self._reports <= _NAMES_SHOWN:
            report_ended(actor, some_of(map(describe, work)), cause)
        elif self._reports == _NAMES_SHOWN + 1:
            print("zray: so do more keys of that shard", file=sys.stderr)

    @property
    def obstacle(self) -> str:
        """The reason why an upgrade must not follow, or ""."""
        reason = self.refusal or (self.failure if self.may_refuse else "")
        return reason and f"{reason}. Pass cancel_tasks=True to upgrade it regardless"


@dataclass(eq=False)
class Stopper:
    """The background work of one instance. `find` returns the part of it that is running."""

    context: ExecutionContext
    name: str
    value: Any
    find: Callable[[], list[Work]]
    retry: Callable[[], None]
    """Has the instance stop and start again. The I/O thread calls it."""
    around_hook: Callable[[], AbstractContextManager[None]] = nullcontext
    """The context of the hook's own code, between two awaits."""
    has_stopped_work: bool = False
    """Whether the hook has run or a task was cancelled, so the instance must start again."""
    _hook: asyncio.Task[str] | None = None

    @calls_user_code
    async def stop(self, stop: Stop) -> bool:
        """Take both steps, and return what settle() does."""
        if is_settled := await self.settle(stop):
            await self.cancel_tasks()
        return is_settled

    @calls_user_code
    async def settle(self, stop: Stop) -> bool:
        """Let the work finish. Return False, with `stop.refusal`, if it must go on."""
        if has_hook := has_stop_hook(self.value):
            self.has_stopped_work = True
            limit_s = max(0.0, min(stop.timeout_s, stop.deadline - _now()))
            cause, advice = await self._run_hook(limit_s), _LATE_ADVICE
            stop.failure = cause or stop.failure
        else:
            stop.began_at = min(stop.began_at, _now())
            until = min(stop.began_at + stop.patience_s, stop.deadline)
            await _wait(lambda: not any(map(_may_end, self.find())), until)
            cause, advice = f"its class has no {STOP_HOOK}", ADVICE
        stop.settled += 1
        work = [each for each in self.find() if each is not self._hook] if cause else []
        if work and stop.may_refuse:
            names = some_of(map(describe, work))
            stop.refusal = f"{self.name} still runs its {names}, and {cause}. {advice}"
            if has_hook:
                self.retry_after(work)
            return False
        if work:
            stop.report(self.name, work, cause if has_hook else f"{cause}. {advice}")
        if self._hook is not None:
            self._hook.cancel()
        return True

    def retry_after(self, work: list[Work]) -> None:
        """Call `retry` once a part of the work has ended, perhaps because of a failed hook."""
        runtime = self.context.runtime
        action = partial(self.retry_after, work) if all(map(is_running, work)) else None
        with runtime.lock:
            runtime.timers.set_alarm(action or self.retry, _now() + _POLL_S_MAX)

    async def cancel_tasks(self) -> None:
        """Cancel the tasks after settle(), and report the work that does not end."""
        work, has_hook = self.find(), has_stop_hook(self.value)
        for task in (tasks := [each for each in work if isinstance(each, asyncio.Task)]):
            self.has_stopped_work = True
            task.get_loop().call_soon_threadsafe(task.cancel)
        awaited = work if has_hook else tasks  # Only a hook can signal a thread.
        await _wait(lambda: not any(map(is_running, awaited)), _now() + END_S)
        if has_hook and (names := some_of(map(describe, filter(is_running, work)))):
            report_ended(self.name, names, f"its {STOP_HOOK} must end that work")

    @calls_user_code
    async def _run_hook(self, limit_s: float) -> str:
        """Run __zray_stop__, and return why it has failed, or "".

        A late async hook goes on, because its cancellation would reach the task that it awaits.
        """
        until, late = _now() + limit_s, f"its {STOP_HOOK} has not returned within {limit_s:.3g} s"
        try:
            with self.around_hook():
                result = _call_until(self.context.runtime, getattr(self.value, STOP_HOOK), until)
        except _Overrun:
            return late
        except Exception as error:
            return self._failure(error)
        if not isawaitable(result):
            return ""
        hook = self._hook = asyncio.create_task(self._await_hook(result))
        await asyncio.wait([hook], timeout=until - _now())
        if not hook.done():
            return late
        return "" if hook.cancelled() else hook.result()  # It may await a task that it cancels.

    @calls_user_code
    async def _await_hook(self, result: Awaitable[Any]) -> str:
        try:
            await run_in_steps(lambda: result, self.around_hook)
        except Exception as error:
            return self._failure(error)
        return ""

    def _failure(self, error: Exception) -> str:
        self.context.report_failure(f"{self.name}.{STOP_HOOK}", error)
        return f"its {STOP_HOOK} has raised {one_line(error)}"


def upgrade_stop(drain_timeout_s: float, *, cancels_tasks: bool) -> Stop:
    return Stop(not cancels_tasks, drain_timeout_s, END_S if cancels_tasks else drain_timeout_s)


def report_ended(actor: str, work: str, cause: str) -> None:
    text = f"zray: {actor} stops with its {work}, so work in progress may be lost: {cause}"
    print(text, file=sys.stderr)


@calls_user_code
def run_now[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of a Stopper in a thread without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("only a loop can suspend a stop")


def some_of(names: Iterable[str]) -> str:
    return listed([*names], _NAMES_SHOWN, lambda: knobs.reached("_NAMES_SHOWN"))


def _may_end(work: Work) -> bool:
    """Return False for the tasks of __init__ and __zray_start__, which are usually endless."""
    return work not in origins or origins[work].is_from_call


async def _wait(is_done: Callable[[], bool], until: float) -> None:
    began_at = _now()
    while not is_done() and (now := _now()) < until:
        pause_s = min(POLL_S + (now - began_at) / 2, _POLL_S_MAX, until - now)
        if asyncio._get_running_loop() is None:
            time.sleep(pause_s)
        else:
            await asyncio.sleep(pause_s)


# -- The time limit of a plain hook --------------------------------------------------------------


class _Overrun(BaseException):
    """Interrupts a plain hook."""


@calls_user_code
def _call_until(runtime: CoreWorker, hook: Callable[[], Any], until: float) -> Any:
    """Call a hook. In the main thread, a signal interrupts it once `until` has passed."""
    thread = threading.get_ident()
    if iscoroutinefunction(hook) or thread != threading.main_thread().ident:
        return hook()
    interrupt = partial(signal.pthread_kill, thread, _SIGNAL)
    signal.signal(_SIGNAL, _on_signal)
    with runtime.lock:
        runtime.timers.set_alarm(interrupt, until)
    try:
        return hook()
    finally:
        with runtime.lock:
            runtime.timers.alarms.pop(interrupt, None)


def _on_signal(_number: int, frame: FrameType | None) -> None:
    """Raise only inside a late hook, because a shard runs other keys while a hook waits."""
    for each in callers_of(frame and frame.f_back):
        if each.f_code is _call_until.__code__ and each.f_locals["until"] <= _now():
            raise _Overrun
