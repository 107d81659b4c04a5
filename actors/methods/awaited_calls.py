"""Finds the objects without which a running call cannot end, for deadlocks.py.

A call may wait in zray.get(), await a reference, or wait for asyncio tasks, threads and futures
that do. This module reads those links from stacks and futures when it is asked, so a wait costs
nothing. It follows only the waits that no timeout ends and that need all their parts. Anything that
it does not know counts as a wait that will end.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import gc
import sys
import threading
from collections.abc import Iterable, Iterator
from functools import cached_property
from inspect import isasyncgen
from types import FrameType
from typing import Any

from zray.client.core_worker import CoreWorker
from zray.client.task_context import Execution
from zray.session.reference_counter import RefKey


def has_thread(running: Execution) -> bool:
    """Return False for an async call that awaits, which leaves its thread to the others."""
    task = running.task
    return task is None or asyncio.current_task(task.get_loop()) is task


class AwaitedObjects:
    """The waits of one process at one moment (any thread)."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._timed: dict[asyncio.AbstractEventLoop, set[object]] = {}

    def of(self, running: Execution) -> set[RefKey]:
        """Return the objects that a call needs."""
        found, seen = set[RefKey](), set[int]()
        stack: list[Any] = [running.task or _Thread(running.thread)]
        while stack:
            each = stack.pop()
            if type(each) in (int, bytes):
                found.add(each)
            elif (identity := each.ident if type(each) is _Thread else id(each)) not in seen:
                seen.add(identity)
                stack += self._parts_of(each)
        return found

    def _parts_of(self, awaited: Any) -> Iterable[Any]:
        if type(awaited) is _Thread:
            return self._of_thread(awaited.ident)
        if awaited is None or awaited.done():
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
        for frame in _frames(self._stacks.get(thread)):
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
            return (_Thread(loop._thread_id),)
        if (parked := getattr(coroutine, "parked", None)) is not None:  # A key's plain wait.
            return [*parked.ref_keys] if parked.is_strict else ()
        if task in self._with_timeouts(loop):
            return ()
        frame = None
        while coroutine is not None:
            if type(coroutine).__name__ == "async_generator_asend":  # No attribute leads inside.
                generator = next(filter(isasyncgen, gc.get_referents(coroutine)), None)
                coroutine = getattr(generator, "ag_await", None)
                continue
            inner = getattr(coroutine, "cr_frame", None)
            if inner is not None and inner.f_globals.get("__name__") != "asyncio.locks":
                frame = inner
            coroutine = getattr(coroutine, "cr_await", None)
        return [task._fut_waiter, *(() if frame is None else _members_of(frame))]

    def _with_timeouts(self, loop: Any) -> set[object]:
        """Return the tasks that a timer will cancel, as asyncio.timeout() and anyio do."""
        if loop not in self._timed:
            handles = [each for each in [*getattr(loop, "_scheduled", ())] if not each.cancelled()]
            owners = [getattr(each._callback, "__self__", None) for each in handles]
            self._timed[loop] = {
                task
                for each in owners
                for task in (each, getattr(each, "_task", None), getattr(each, "_host_task", None))
                if isinstance(task, asyncio.Task)
            }
        return self._timed[loop]

    @cached_property
    def _stacks(self) -> dict[int, FrameType]:
        return sys._current_frames()

    @cached_property
    def _jobs(self) -> dict[object, tuple[_Thread]]:
        """The thread that runs each future of a ThreadPoolExecutor."""
        return {
            frame.f_locals["self"].future: (_Thread(thread),)
            for thread, innermost in self._stacks.items()
            for frame in _frames(innermost)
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


def _frames(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _members_of(frame: FrameType) -> Iterable[Any]:
    """Return what a coroutine waits for, if it is asyncio.wait(), a TaskGroup or a stream."""
    module, variables = frame.f_globals.get("__name__"), frame.f_locals
    if module == "asyncio.taskgroups":
        return [*variables["self"]._tasks]
    if module == "zray.refs" and frame.f_code.co_name == "__anext__":
        return (variables["self"].completed().key,)
    if module == "asyncio.tasks" and frame.f_code.co_name == "_wait":
        needs_all = variables["return_when"] != asyncio.FIRST_COMPLETED or len(variables["fs"]) == 1
        return [*variables["fs"]] if needs_all and variables["timeout"] is None else ()
    return ()


def _wrapped_futures(future: Any) -> Iterator[Any]:
    """Yield the future of an executor that asyncio.wrap_future() has chained to this one."""
    for callback, _context in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__name__", "") == "_call_check_cancel":
            yield callback.__closure__[callback.__code__.co_freevars.index("source")].cell_contents
