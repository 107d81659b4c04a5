"""Runs closures that are created for each call, such as lambdas in a loop, as one function.

Exporting each closure would cost a cloudpickle run, an entry in the GCS and a fetch by the worker.
So all closures of one code object form a *family*, whose remote function is call(). The first
argument of each task is the closure's own small pickle (closures.py), taken when the closure is
first submitted. A worker loads each distinct pickle once, as it does an exported function.

The worker's copy of that remote function keeps the closures, and so their state. A full family is
followed by a new one, and the worker unloads it once its owner has dropped all its closures.
"""

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakValueDictionary

from zray.compat.moved_modules import forward
from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash

from . import class_cache, functions
from .pickler import dump_fast
from .snapshots import is_by_reference

_PICKLE_BYTES_MAX = knobs.tunes(2048)
"""Every task carries the pickle, so a larger closure is exported."""
_MEMBERS_MAX = knobs.tunes(256, tiny=8)
"""The distinct closures of one family."""
_SUSPENDS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_TRANSIENT = "zray_is_transient"

_loaded: WeakValueDictionary[bytes, Any] = WeakValueDictionary()


class ClosureFamily:
    """The closures that share one code object."""

    def __init__(self, function: Callable[..., Any], qualname: str) -> None:
        self.function = function
        """The function to export. It takes the values from find() before a task's arguments."""
        self.qualname = qualname
        self.exported: Any = None
        """The caller keeps the result of the export here."""
        self.path = list(sys.path)
        self.members: set[bytes] = set()


class ClosureFamilies:
    """The closure families of one session."""

    def __init__(self) -> None:
        self._known: dict[CodeType | FunctionType, ClosureFamily | None] = {}

    def find(self, function: Any) -> tuple[ClosureFamily, tuple[Any, ...]] | None:
        """Return a function's family and its leading arguments, or None if it must be exported."""
        if type(function) is not FunctionType:
            return None
        is_imported = is_by_reference(function)
        code, qualname = function.__code__, function.__qualname__
        key = function if is_imported else code
        if key not in self._known:
            # Most functions are created once, and their tasks should carry nothing extra.
            class_cache.cache_put(self._known, key, None)
            return None
        data = b"" if is_imported else _small_pickle(function)
        if data is None:
            return None
        family, digest = self._known.get(key), code_hash(data)
        if (
            family is None
            or family.qualname != qualname
            or family.path != sys.path  # A new export tells the workers about the new entries.
            or (len(family.members) >= _MEMBERS_MAX and digest not in family.members)
        ):
            shared = function if is_imported else transient(call, {(qualname, digest.hex())})
            family = self._known[key] = ClosureFamily(shared, qualname)
        if is_imported:
            return family, ()
        family.members.add(digest)
        return family, (_LoadedFirst(data) if class_cache.may_load_class(data) else data,)


def transient(function: Callable[..., Any], *args: Any) -> Callable[..., Any]:
    """Return a partial that no equal one will follow, so a worker unloads it once it is dropped."""
    bound = partial(function, *args)
    vars(bound)[_TRANSIENT] = True
    return bound


def is_transient(function: Any) -> bool:
    return type(function) is partial and _TRANSIENT in vars(function)


def _small_pickle(function: FunctionType) -> bytes | None:
    if function.__code__.co_flags & _SUSPENDS:
        return None
    try:
        sent = dump_fast(function)
    except Exception:
        if succeeds_on_retry(partial(dump_fast, function)):
            raise  # A signal handler has raised it.
        return None  # The export either succeeds with cloudpickle or reports the cause.
    if sent is None:
        return None
    data, buffers, refs = sent
    return None if buffers or refs or len(data) > _PICKLE_BYTES_MAX else data


class _LoadedFirst:
    """Loads a closure before the other arguments, whose version of a common class must win."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return load_closure, (self._data,)


@lru_cache(maxsize=knobs.memoized(1024))
def load_closure(data: bytes) -> Any:
    """Return the closure with this pickle. Stored pickles name this function."""
    closure = _loaded.get(data)
    if closure is None and type(closure := functions.load(data)) is FunctionType:
        _loaded[data] = closure
    return closure


def call(label: Any, closure: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a closure. `label` gives each family a function id of its own.

    From release 0.5 on, the label of a family is a set, which also keeps its closures.
    """
    if type(label) is tuple:
        from zray.compat.legacy_pickles import split_closure_call

        closure, args = split_closure_call(label, closure, args)
    elif type(closure) is bytes:
        closure = load_closure(closure)
    if type(label) is set:
        label.add(closure)
    return closure(*args, **kwargs)


forward(__name__, "zray.compat.legacy_pickles", "one_of", "_fill")
