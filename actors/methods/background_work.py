"""The asyncio tasks and threads that an actor runs beside its calls, and the code that starts them.

An upgrade cannot move them to the fresh process. It stops them, and the new class starts them
again: in __zray_start__, or in __init__ if that has started them before.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
import threading
from collections.abc import Generator, Iterable, Iterator
from types import CellType
from typing import Any, NamedTuple
from weakref import WeakSet

from zray.serialization.start_hook import attributes_of, declared_transient

from .resources import CONTAINERS, PRIMITIVES, is_resource, members_of

Work = asyncio.Task[Any] | threading.Thread
Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Construction(NamedTuple):
    """The unpicklable attributes and the work that __init__ or __setstate__ has created."""

    attributes: frozenset[str]
    work: WeakSet[Work]
    arguments: Arguments
    """The arguments of __init__. The node drops them if the actor cannot restart."""


def live_work(loops: Iterable[asyncio.AbstractEventLoop | None]) -> set[Work]:
    """Return the user's threads in this process, and the tasks of these loops."""
    main = threading.main_thread()
    threads = (each for each in threading.enumerate() if not each.name.startswith("zray-"))
    tasks = (task for loop in loops if loop is not None for task in asyncio.all_tasks(loop))
    work: set[Work] = {*threads, *tasks}
    return work - {main}


class ConstructionRecorder:
    """Watches an instance's creation. Make it in the thread in which that runs."""

    def __init__(self) -> None:
        self._loops = [asyncio._get_running_loop()]
        self._before = live_work(self._loops)

    def finish(self, value: Any, arguments: Arguments, *, is_shared: bool) -> Construction | None:
        """Return what was created meanwhile, or None if it is nothing but data."""
        declared = declared_transient(value)
        attributes = frozenset(
            name
            for name, each in attributes_of(value).items()
            if is_resource(each) or (name in declared and each is not None)
        )
        work = owned_by(value, live_work(self._loops) - self._before, is_shared=is_shared)
        return Construction(attributes, WeakSet(work), arguments) if attributes or work else None


def owned_by(value: Any, candidates: Iterable[Work], *, is_shared: bool) -> list[Work]:
    """Return the work that an instance's attributes hold, or whose variables hold the instance.

    The process also has the work of libraries and, if it is shared, of other actors. In a dedicated
    worker, a variable with one of the instance's containers or resources counts too. Pass tasks
    only in the thread of their loop: the variables of a task that is running cannot be seen.
    """
    if not (candidates := [*candidates]):
        return []
    attributes = attributes_of(value).values()
    resources = [member for each in attributes if is_resource(each) for member in members_of(each)]
    held, marks = {*map(id, resources)}, {id(value)}
    if not is_shared:
        mutable = {*CONTAINERS, *PRIMITIVES} - {tuple}
        marks |= held | {id(each) for each in attributes if type(each) in mutable}
        marks -= {id(each) for each in resources if isinstance(each, asyncio.AbstractEventLoop)}
    return [
        each
        for each in candidates
        if id(each) in held or not marks.isdisjoint(map(id, _variables_of(each, type(value))))
    ]


def _variables_of(work: Work, cls: type) -> Iterator[Any]:
    """Yield the values that work uses, mostly without f_locals, whose copy keeps them alive."""
    found: list[Any] = []
    if isinstance(work, threading.Thread):
        target = getattr(work, "_target", None)
        found += (*vars(work).values(), *getattr(work, "_args", ()))
        found += (getattr(target, "__self__", None), *(getattr(target, "__closure__", None) or ()))
        # The thread of an executor shows its job only in its stack.
        methods = tuple(f"{base.__qualname__}." for base in cls.__mro__)
        frame = sys._current_frames().get(work.ident or 0)
        while frame is not None:
            if frame.f_code.co_qualname.startswith(methods):
                found.append(frame.f_locals.get("self"))
            frame = frame.f_back
    else:
        coroutine: Any = work.get_coro()
        while hasattr(coroutine, "cr_await"):
            found += gc.get_referents(coroutine)
            coroutine = coroutine.cr_await
    for each in found:
        yield from gc.get_referents(each) if type(each) is CellType else (each,)


def is_running(work: Work) -> bool:
    return work.is_alive() if isinstance(work, threading.Thread) else not work.done()


def describe(work: Work) -> str:
    if isinstance(work, threading.Thread):
        return f"thread {work.name!r}"
    return f"asyncio task {getattr(work.get_coro(), '__qualname__', work.get_name())}"


@contextlib.contextmanager
def keeping_attributes(value: Any) -> Generator[None]:
    """Ignore the calling code's assignments to the attributes that an instance already has.

    __init__ can then run on a restored instance. Restoring the attributes afterwards would lose the
    changes of the threads and tasks that __init__ has started.
    """
    cls: Any = type(value)
    kept, caller = frozenset(attributes_of(value)), _caller()

    def assign_new(self: Any, name: str, new: Any) -> None:
        if self is not value or name not in kept or _caller() != caller:
            cls.__setattr__(self, name, new)

    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__slots__": ()}
    guarded = type(cls)(cls.__name__, (cls,), {**names, "__setattr__": assign_new})
    object.__setattr__(value, "__class__", guarded)
    try:
        yield
    finally:
        object.__setattr__(value, "__class__", cls)


def _caller() -> tuple[int, object]:
    loop = asyncio._get_running_loop()
    return threading.get_ident(), loop and asyncio.current_task(loop)
