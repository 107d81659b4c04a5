"""Finds the queued call that a method waits for through an event, a condition, a queue or a future.

Such a *primitive* does not record who will signal it, so this module uses a reachability analysis.
Code reaches its variables, and the attributes, globals and methods that it names. A method waits
for a queued call if that call's code reaches the primitive and names an operation that signals it,
and no other thread, task, timer or callback reaches the primitive.
"""

import asyncio
import concurrent.futures
import gc
import queue
import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from inspect import getattr_static
from itertools import takewhile
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from zray.client.task_context import Execution
from zray.host import interpreter

from ..actor_call import ActorCall
from ..methods.awaited_calls import has_thread
from ..methods.executor import RunningCall
from ..methods.references import (
    callers_of,
    data_in,
    frames_of,
    is_users_module,
    namespace_of,
    package_of,
    reachable,
)

_SIGNALS: dict[tuple[type, ...], set[str]] = {
    (asyncio.Event, threading.Event): {"set"},
    (asyncio.Condition, threading.Condition): {"notify", "notify_all"},
    (asyncio.Semaphore, threading.Semaphore, asyncio.Lock): {"release"},
    (asyncio.Future, concurrent.futures.Future): {"set_result", "set_exception"},
    (asyncio.Queue, queue.Queue): {"put", "put_nowait"},
}
_QUEUE_SIGNALS = {"put": {"get", "get_nowait"}, "join": {"task_done"}}
"""The operations that end the other waits of a queue."""
_PAUSE_S = 10.0
"""A wait with a shorter timeout ends before any warning, so it is a pause of a long method."""
_STANDARD = ("asyncio", "threading", "queue", "concurrent")


class SignalWait:
    """The wait of one call. `threads` has the innermost frame of each other thread."""

    def __init__(self, running: RunningCall, threads: Mapping[int, FrameType]) -> None:
        self._running, self._threads = running, threads
        execution, future, operation = running.execution, None, ""
        frames = list[FrameType]()
        if interpreter.is_known and has_thread(execution):
            frames += callers_of(threads.get(thread_of(execution)))
        elif interpreter.is_known:
            *_outer, task = _tasks_of(execution)
            frames, future = frames_of(task)[::-1], _awaited_future(task)
        self.primitive: Any = future
        timeout_s = None
        for frame in takewhile(lambda each: package_of(each) in _STANDARD, frames):
            if frame.f_code is not asyncio.wait_for.__code__:  # The user has called the outermost.
                self.primitive, operation = frame.f_locals.get("self"), frame.f_code.co_name
            timeout_s = frame.f_locals.get("timeout")
        if isinstance(timeout_s, int | float) and timeout_s < _PAUSE_S:
            self.primitive = None
        kind = type(self.primitive)
        signals = next((each for kinds, each in _SIGNALS.items() if issubclass(kind, kinds)), None)
        self.signals = signals and _QUEUE_SIGNALS.get(operation, signals)
        """The operations that end the wait, or None if the call waits for no primitive."""

    def signaller(
        self, queued: Iterable[ActorCall], siblings: Collection[Execution], callbacks: Iterable[Any]
    ) -> ActorCall | None:
        """Return a queued call that would signal the primitive, unless other work may do that.

        Args:
            siblings: the calls that hold up the queue, including this one.
            callbacks: the futures of object references.
        """
        value = self._running.value
        for name, call in {each.target.name: each for each in queued}.items():
            reach = _Reach([value, getattr_static(type(value), name, None)])
            if id(self.primitive) in reach.objects and not reach.names.isdisjoint(
                self.signals or ()
            ):
                return None if self._is_reached_by_others(siblings, callbacks) else call
        return None

    def _is_reached_by_others(
        self, siblings: Collection[Execution], callbacks: Iterable[Any]
    ) -> bool:
        own = {thread_of(each) for each in siblings if has_thread(each)}
        stacks = (each for thread, each in self._threads.items() if thread not in own)
        frames = [frame for each in stacks for frame in callers_of(each)]
        variables = (each.f_locals.get("self") for each in frames if package_of(each) == "asyncio")
        loops = {each for each in variables if isinstance(each, asyncio.AbstractEventLoop)}
        loops.update(each.task.get_loop() for each in siblings if each.task is not None)
        if not all(isinstance(each, asyncio.BaseEventLoop) for each in loops):
            return True  # The timers of uvloop are invisible.
        tasks = {task for loop in loops for task in asyncio.all_tasks(loop)}
        tasks -= {task for each in siblings for task in _tasks_of(each)}
        frames += (frame for task in tasks for frame in frames_of(task))
        # A loop calls the methods of protocols by names that the user's code does not have.
        handles = reachable(each for loop in loops for each in namespace_of(loop).values())
        frames = [each for each in frames if package_of(each) != "zray"]
        return id(self.primitive) in handles | _Reach([*tasks, *callbacks], frames).objects


class _Reach:
    """The objects that some code can use, and the names in that code: a least fixed point."""

    def __init__(self, roots: list[Any], frames: Iterable[FrameType] = ()) -> None:
        self.names, count = {"__call__"}, 0
        for frame in frames:
            roots += [*frame.f_locals.values(), *self._add_code(frame.f_code, frame.f_globals)]
        while count < len(self.names):
            count = len(self.names)
            self.objects = reachable(roots, follow=self._follow)

    def _add_code(self, code: CodeType, variables: Mapping[str, Any]) -> list[Any]:
        """Note the names in the user's code, and return the globals among them."""
        if not is_users_module(str(variables.get("__name__"))):
            return []
        self.names.update(code.co_names)
        nested = (
            self._add_code(each, variables) for each in code.co_consts if type(each) is CodeType
        )
        return [*map(variables.get, code.co_names), *(each for part in nested for each in part)]

    def _follow(self, value: Any) -> Iterable[Any]:
        kind = type(value)
        if kind is FunctionType:
            used = self._add_code(value.__code__, value.__globals__)
            return [*used, value.__closure__, value.__defaults__]
        if issubclass(kind, asyncio.Future):
            # Its callbacks, without its loop and its coroutine.
            return [
                each for each in gc.get_referents(value) if callable(each) or type(each) is list
            ]
        if issubclass(kind, threading.Thread | concurrent.futures.Future):
            return namespace_of(value).values()
        cls = value if issubclass(kind, type) else kind
        if not is_users_module(value.__name__ if kind is ModuleType else str(cls.__module__)):
            return data_in(value)
        spaces = [namespace_of(value), *map(vars, cls.__mro__)]
        named = [space[name] for space in spaces for name in self.names.intersection(space)]
        return named if spaces[0] else [*named, *data_in(value)]


def thread_of(execution: Execution) -> int:
    """Return the thread that runs a call, or its event loop."""
    loop = None if execution.task is None else execution.task.get_loop()
    return getattr(loop, "_thread_id", None) or execution.thread


def _tasks_of(execution: Execution) -> Iterator[asyncio.Task[Any]]:
    """Yield the task of a call, and the chain of tasks that it awaits."""
    task, seen = execution.task, set[object]()
    while isinstance(task, asyncio.Task) and task not in seen:
        seen.add(task)
        yield task
        task = _awaited_future(task)


def _awaited_future(task: Any) -> Any:
    """Return the future for which an asyncio task is suspended, or None."""
    return task._fut_waiter
