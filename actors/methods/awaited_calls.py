"""Finds the objects without which a running call cannot end, for deadlocks.py.

A call may wait in zray.get(), await a reference, or wait for asyncio tasks, threads and futures
that do. This module reads those links from stacks and futures when it is asked, so a wait costs
nothing. It follows only the waits that nothing else can end: no timer, no cancellation by another
task, and no failure of a sibling. Anything that it does not know counts as a wait that will end.
"""

import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import Container, Iterable, Iterator
from functools import cached_property
from types import FrameType
from typing import Any, cast

from zray.client.core_worker import CoreWorker
from zray.client.task_context import Execution
from zray.host import interpreter
from zray.refs import ObjectRef
from zray.session.reference_counter import RefKey

from .references import callers_of, coroutines_of, frames_of, reachable, usable_by


def has_thread(running: Execution) -> bool:
    """Return False for an async call that awaits, which leaves its thread to the others."""
    task = running.task
    return task is None or asyncio.current_task(task.get_loop()) is task


def other_stacks() -> dict[int, FrameType]:
    """Return the innermost frame of each other thread."""
    stacks = sys._current_frames()
    stacks.pop(threading.get_ident(), None)  # Its frame would keep all stacks alive in a cycle.
    return stacks


class AwaitedObjects:
    """The waits of one process at one moment (any thread).

    Args:
        with_timed: also follow an await that a timeout or a cancellation may end.
    """

    def __init__(self, runtime: CoreWorker, *, with_timed: bool = False) -> None:
        self._runtime, self._with_timed = runtime, with_timed
        self._timed: dict[asyncio.AbstractEventLoop, Container[int]] = {}
        self._cancellers: dict[asyncio.AbstractEventLoop, dict[int, list[int]]] = {}

    def of(self, running: Execution) -> set[RefKey]:
        """Return the objects that a call needs."""
        return self._needed_by(running.task or _Thread(running.thread), frozenset(), {})

    def needs_task(self, waiter: asyncio.Task[Any], task: asyncio.Task[Any]) -> bool:
        """Return whether one task would wait for ever if another one did."""
        return b"" in self._needed_by(waiter, frozenset(), {id(task): {b""}})

    def _needed_by(
        self, awaited: Any, path: frozenset[int], known: dict[int, set[RefKey]]
    ) -> set[RefKey]:
        """Search depth-first. `path` has the ids of the waiters, and `known` the results by id."""
        if type(awaited) in (int, bytes):
            return {awaited}
        identity = awaited.ident if type(awaited) is _Thread else id(awaited)
        path |= {identity}
        if identity not in known and len(path) < sys.getrecursionlimit() // 2:
            found = known[identity] = set()
            for part in self._parts_of(awaited):
                if asyncio.isfuture(part) and part.done():
                    continue
                if not (needed := self._needed_by(part, path, known)):
                    found.clear()  # That part may raise, which ends the wait for the others.
                    break
                found |= needed
        if not (found := known.get(identity, set())) or not isinstance(awaited, asyncio.Task):
            return found
        # A cancellation cannot interrupt a blocking wait.
        is_blocking = asyncio.current_task(awaited.get_loop()) is awaited and b"" not in found
        is_needed = is_blocking or self._with_timed or not self.may_be_cancelled(awaited, path)
        return found if is_needed else set()

    def may_be_cancelled(self, task: asyncio.Task[Any], waiters: Container[int]) -> bool:
        """Return whether a timer refers to a task, or a task other than these may cancel it."""
        loop: Any = task.get_loop()
        if not (interpreter.is_known and isinstance(loop, asyncio.BaseEventLoop)):
            return True  # The timers of uvloop are invisible.
        if loop not in self._timed:
            timers = [*cast("Any", loop)._scheduled]
            self._timed[loop] = reachable(each for each in timers if not each.cancelled())
            cancellers = self._cancellers[loop] = {}
            for other in asyncio.all_tasks(loop):
                own = (each for each in coroutines_of(other) if "cancel" in each[1].f_code.co_names)
                for target in usable_by(own):
                    cancellers.setdefault(target, []).append(id(other))
        others = self._cancellers[loop].get(id(task), ())
        return id(task) in self._timed[loop] or any(each not in waiters for each in others)

    def _parts_of(self, awaited: Any) -> Iterable[Any]:
        if type(awaited) is _Thread:
            return self._of_thread(awaited.ident)
        if isinstance(awaited, ObjectRef):  # asyncio.wait() takes references.
            return (awaited.key,)
        if awaited is None or awaited.done() or not interpreter.is_known:
            return ()
        if isinstance(awaited, concurrent.futures.Future):
            ref = getattr(awaited, "_awaited", None)
            return self._jobs.get(awaited, ()) if ref is None else (ref.key,)
        if isinstance(awaited, asyncio.Task):
            return self._of_task(awaited)
        if awaited in self._ref_futures:
            return (self._ref_futures[awaited],)
        return [*getattr(awaited, "_children", ()), *_wrapped_futures(awaited)]

    def _of_thread(self, thread: int) -> Iterable[Any]:
        if (wait := self._runtime.receiver.awaited.get(thread)) is not None:
            ref_keys, is_strict = wait
            return [*ref_keys] if is_strict else ()
        for frame in callers_of(self._stacks.get(thread)) if interpreter.is_known else ():
            module, name = frame.f_globals.get("__name__"), frame.f_code.co_name
            if not str(module).startswith(("threading", "concurrent.", "asyncio.", "selectors")):
                break
            if name in ("result", "join", "run_until_complete"):
                variables = frame.f_locals
                if variables.get("timeout") is not None:
                    break
                waiter = variables.get("future") or variables["self"]
                return (_Thread(waiter.ident) if isinstance(waiter, threading.Thread) else waiter,)
        return ()

    def _of_task(self, task: Any) -> Iterable[Any]:
        loop, coroutine = task.get_loop(), task.get_coro()
        if asyncio.current_task(loop) is task:
            return (_Thread(getattr(loop, "_thread_id", None)),)
        if (parked := getattr(coroutine, "parked", None)) is not None:  # A key's plain wait.
            return [*parked.ref_keys] if parked.is_strict else ()
        frames = [f for f in frames_of(task) if f.f_globals.get("__name__") != "asyncio.locks"]
        return (frames and _members_of(frames[-1])) or [task._fut_waiter]

    @cached_property
    def _stacks(self) -> dict[int, FrameType]:
        return other_stacks()

    @cached_property
    def _jobs(self) -> dict[object, tuple[_Thread]]:
        """The thread that runs each future of a ThreadPoolExecutor."""
        return {
            frame.f_locals["self"].future: (_Thread(thread),)
            for thread, innermost in self._stacks.items()
            for frame in callers_of(innermost)
            if frame.f_code.co_qualname == "_WorkItem.run" and frame.f_locals.get("self")
        }

    @cached_property
    def _ref_futures(self) -> dict[object, RefKey]:
        with self._runtime.lock:
            callbacks = self._runtime.session.callbacks.items()
            return {getattr(each, "future", None): key for key, all in callbacks for each in all}


class _Thread:
    def __init__(self, ident: int | None) -> None:
        self.ident = ident or 0


def _members_of(frame: FrameType) -> Iterable[Any]:
    """Return what a coroutine waits for, if it is asyncio.wait(), a TaskGroup or a stream."""
    module, variables = frame.f_globals.get("__name__"), frame.f_locals
    if module == "asyncio.taskgroups":
        return [*variables["self"]._tasks]
    if module == "zray.refs" and frame.f_code.co_name == "__anext__":
        return (variables["self"]._completion.key,)
    if module == "asyncio.tasks" and frame.f_code.co_name == "_wait":
        needs_all = variables["return_when"] != asyncio.FIRST_COMPLETED or len(variables["fs"]) == 1
        return [*variables["fs"]] if needs_all and variables["timeout"] is None else ()
    return ()


def _wrapped_futures(future: Any) -> Iterator[Any]:
    """Yield the future of an executor that asyncio.wrap_future() has chained to this one."""
    for callback, _context in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__name__", "") == "_call_check_cancel":
            yield callback.__closure__[callback.__code__.co_freevars.index("source")].cell_contents
