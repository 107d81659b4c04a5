"""Follows references from running code and from global variables, as a garbage collector does."""

import asyncio
import gc
import sys
import threading
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import Context
from functools import lru_cache, partial
from math import inf
from types import AsyncGeneratorType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from zray.protocol import knobs
from zray.serialization.blob import PLAIN
from zray.serialization.containers import CONTAINERS
from zray.serialization.module_sources import is_library

_OPAQUE = (
    *(type, ModuleType, FrameType, Context),
    *(asyncio.Future, asyncio.AbstractEventLoop, threading.Thread),
)
"""The types whose references lead to the whole process."""
_TRANSPARENT = ("builtins", "collections", "itertools", "asyncio")
"""The packages whose objects give code their members without an attribute name."""


def coroutines_of(task: asyncio.Task[Any]) -> Iterator[tuple[Any, FrameType]]:
    """Yield a task's chain of awaiting coroutines with their frames, the outermost first."""
    each: Any = task.get_coro()
    each = getattr(each, "__wrapped__", each)
    while each is not None:
        if type(each).__name__ == "async_generator_asend":  # No attribute leads inside.
            each = next((g for g in gc.get_referents(each) if type(g) is AsyncGeneratorType), None)
        if frame := getattr(each, "cr_frame", None) or getattr(each, "ag_frame", None):
            yield each, frame
        each = getattr(each, "cr_await", None) or getattr(each, "ag_await", None)


def frames_of(work: asyncio.Task[Any] | threading.Thread) -> list[FrameType]:
    """Return the stack of a task or a thread, the outermost frame first."""
    if isinstance(work, threading.Thread):
        return [*callers_of(sys._current_frames().get(work.ident or 0))][::-1]
    return [frame for _coroutine, frame in coroutines_of(work)]


def callers_of(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def package_of(value: Any) -> str:
    """Return the top-level package of a frame's code, or of any other value's class."""
    name = value.f_globals.get("__name__") if type(value) is FrameType else type(value).__module__
    return str(name).partition(".")[0]


@lru_cache(maxsize=knobs.memoized(8192))
def is_users_module(name: str) -> bool:
    package = name.partition(".")[0]
    return package != "zray" and not is_library(package)


def data_in(value: Any) -> Iterable[Any]:
    if type(value) is FunctionType:
        return value.__closure__ or ()
    is_opaque = issubclass(type(value), _OPAQUE) or package_of(value) == "zray"
    return () if is_opaque else gc.get_referents(value)


def reachable(
    roots: Iterable[Any],
    boundary: type | None = None,
    follow: Callable[[Any], Iterable[Any]] = data_in,
) -> dict[int, Any]:
    """Return the objects that the roots lead to, by id, but not through a `boundary` instance."""
    found, stack = dict[int, Any](), [*roots]
    while stack:
        each = stack.pop()
        if type(each) not in PLAIN and id(each) not in found:
            found[id(each)] = each
            if type(each) is not boundary:
                stack += follow(each)
    return found


def global_objects(cls: type, roots: Iterable[Any] = (), len_max: float = inf) -> dict[int, Any]:
    """Return what a class and the user's modules lead to, other than through its instances.

    Args:
        len_max: the search leaves out the members of a longer collection.
    """
    modules = (each for name, each in sys.modules.copy().items() if is_users_module(name))
    return reachable([cls, *modules, *roots], cls, partial(_globals_in, len_max))


def _globals_in(len_max: float, value: Any) -> Iterable[Any]:
    kind = type(value)
    if kind in (*CONTAINERS, defaultdict, OrderedDict) and len(value) > len_max:
        return ()
    if issubclass(kind, CONTAINERS):  # Programs keep any task in one, only to keep it alive.
        members = filter(gc.is_tracked, gc.get_referents(value))
        return [each for each in members if not issubclass(type(each), asyncio.Task)]
    if kind is FunctionType and is_users_module(str(value.__module__)):
        return *value.__globals__.values(), value.__closure__, value.__defaults__
    if kind is ModuleType and is_users_module(value.__name__):
        return [*vars(value).values()]
    if issubclass(kind, type) and is_users_module(str(value.__module__)):
        return *vars(value).values(), *value.__bases__
    return (data := data_in(value)) and [*data, *namespace_of(value).values()]


def namespace_of(value: Any) -> dict[str, Any]:
    """Return an object's __dict__ without running a proxy's __getattr__."""
    try:
        return {**object.__getattribute__(value, "__dict__")}
    except Exception:  # It has none, or it is a proxy without a target.
        return {}


def usable_by(coroutines: Iterable[tuple[Any, FrameType]]) -> dict[int, Any]:
    """Return what coroutines have in variables, and in the attributes that their code names."""
    roots, found = dict[CodeType, list[Any]](), dict[int, Any]()
    for coroutine, frame in coroutines:
        if package_of(frame) != "zray":
            used = map(frame.f_globals.get, frame.f_code.co_names)
            roots.setdefault(frame.f_code, []).extend((*gc.get_referents(coroutine), *used))
    for code, variables in roots.items():
        found |= reachable(variables, follow=partial(_named_in, code.co_names))
    return found


def _named_in(names: Collection[str], value: Any) -> Iterable[Any]:
    if package_of(value) in _TRANSPARENT or not (namespace := namespace_of(value)):
        return data_in(value)
    return map(namespace.get, names)
