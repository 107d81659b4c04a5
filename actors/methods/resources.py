"""Finds the attributes of a concurrent actor that cannot move to another process as they are.

- A *resource* is a task, a thread or a socket. The saved state leaves it out, and the code that has
  created it runs again.
- A *primitive* is a lock, an event, a semaphore or a queue. The saved state has an equal one.

Any other attribute that cannot be pickled may contain data, so it fails the upgrade.
"""

import asyncio
import concurrent.futures
import queue
import threading
from collections.abc import Iterable
from itertools import islice
from typing import Any

from zray.serialization.containers import CONTAINERS, values_in

_RUNNING = (asyncio.Task, asyncio.TimerHandle, threading.Thread, concurrent.futures.Executor)
_FUTURES = (asyncio.Future, concurrent.futures.Future)
_IO_PACKAGES = ("asyncio", "selectors", "socket", "ssl", "uvloop", "zmq")
_IO_METHODS = ("close", "cancel", "register", "term")

_LOCKS: dict[type, Any] = {
    type(threading.Lock()): threading.Lock,
    type(threading.RLock()): threading.RLock,
    **{kind: kind for kind in (threading.Condition, asyncio.Lock, asyncio.Condition)},
}
_EVENTS = (threading.Event, asyncio.Event)
_SEMAPHORES = (
    *(threading.Semaphore, threading.BoundedSemaphore),
    *(asyncio.Semaphore, asyncio.BoundedSemaphore),
)
QUEUES = (
    *(queue.Queue, queue.LifoQueue, queue.PriorityQueue),
    *(asyncio.Queue, asyncio.LifoQueue, asyncio.PriorityQueue),
)
PRIMITIVES = frozenset((*_LOCKS, *_EVENTS, *_SEMAPHORES, *QUEUES))


def is_resource(value: Any) -> bool:
    """Return whether a value is a resource, or a container of nothing but resources."""
    if type(value) in CONTAINERS:
        first = [*islice(values_in(value), 1)]
        # The first member usually decides, and then a large container is not copied.
        return any(map(_is_single_resource, first)) and all(
            map(_is_single_resource, members_of(value))
        )
    return _is_single_resource(value)


def _is_single_resource(value: Any) -> bool:
    if issubclass(kind := type(value), _RUNNING):
        return True
    if issubclass(kind, _FUTURES):
        return not value.done()  # A result is data.
    is_io = kind.__module__.partition(".")[0] in _IO_PACKAGES
    return is_io and any(hasattr(kind, name) for name in _IO_METHODS)


def members_of(value: Any) -> Iterable[Any]:
    """Return a copy of a container's values, or else the value alone."""
    if type(value) not in CONTAINERS:
        return (value,)
    return [*values_in(value)]


def held_by_loop(values: Iterable[Any]) -> list[Any]:
    """Return the sockets and servers that an event loop keeps open after their last reference."""
    return [
        each
        for value in values
        if is_resource(value)
        for each in members_of(value)
        if isinstance(each, asyncio.AbstractServer)
        or (type(each).__module__ == "zmq.asyncio" and hasattr(type(each), "close"))
    ]


def has_ended(resource: Any) -> bool:
    """Return whether a resource consists of tasks and threads that have finished."""
    return all(
        not each.is_alive() and each.ident is not None
        if isinstance(each, threading.Thread)
        else isinstance(each, asyncio.Task) and each.done()
        for each in members_of(resource)
    )


class SavedPrimitive:
    """Stands in for a primitive in a pickle, and unpickles as an equal one without waiters.

    An event keeps the value that it had at this object's creation, because __ray_shutdown__ may
    set it afterwards to stop a loop.
    """

    def __init__(self, primitive: Any) -> None:
        self._primitive = primitive
        self._was_set = type(primitive) in _EVENTS and primitive.is_set()

    def __reduce__(self) -> tuple[Any, ...]:
        primitive, kind = self._primitive, type(self._primitive)
        if kind in _EVENTS:
            return _new_event, (kind, self._was_set)
        if kind in _SEMAPHORES:
            return kind, (primitive._value,)
        if kind in QUEUES:
            return _new_queue, (kind, primitive.maxsize, _items_of(primitive))
        return _LOCKS[kind], ()

    def load_into(self, new: Any) -> None:
        """Move the value of an event or the items of a queue into another one."""
        if type(new) in _EVENTS:
            (new.set if self._was_set else new.clear)()
        elif type(new) in QUEUES:
            while not new.empty():
                new.get_nowait()
                new.task_done()
            for item in _items_of(self._primitive):
                new.put_nowait(item)


def _items_of(items: Any) -> list[Any]:
    return [*(items.queue if isinstance(items, queue.Queue) else items._queue)]


def _new_event(kind: Any, is_set: bool) -> Any:
    event = kind()
    if is_set:
        event.set()
    return event


def _new_queue(kind: Any, size_max: int, items: list[Any]) -> Any:
    new = kind(size_max)
    for item in items:
        new.put_nowait(item)
    return new
