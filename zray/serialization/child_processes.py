"""Sends definitions of the driver's __main__ to the multiprocessing children of a worker.

multiprocessing pickles classes and functions by name, and a child of the "spawn" or "forkserver"
method finds them by importing the parent's main script. A worker's main script is zray's own, so
the child would die, and its parent could block forever on the pipe to it. A worker therefore sends
these definitions by value. In the child they share one dict of globals, as the definitions of a
script do, so that a pool's tasks see what its initializer has set.
"""

import multiprocessing
import pickle
import sys
from functools import cache
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any

from zray.host.stdlib_patches import patch

from . import builtin_sentinels, main_module
from .reducers import by_value_pickler, dump_by_value

_LAUNCHERS = ("multiprocessing.popen_spawn_posix", "multiprocessing.popen_forkserver")
"""multiprocessing imports one of these when it first starts a child that inherits no memory."""
_main_globals: dict[str, Any] = {"__name__": "__main__"}
"""In a child, the globals of all functions of the driver's __main__."""


def install() -> None:
    """Extend multiprocessing's pickler. Only a worker or its child may call this."""
    main_module.install()
    patch(f"{ForkingPickler.__module__}.ForkingPickler.reducer_override", _reduce)


def _reduce(_pickler: Any, value: Any) -> Any:
    if type(value) is sentinel:
        reduced = builtin_sentinels.reduce(value)
        return NotImplemented if reduced is None else (_load_sentinel, reduced[1])
    if (
        not isinstance(value, (type, FunctionType))
        or value.__module__ != "__main__"
        or sys.modules.keys().isdisjoint(_LAUNCHERS)  # A forked child inherits the definitions.
    ):
        return NotImplemented
    name = value.__qualname__
    try:
        data = dump_by_value(value, None, _pickler_class())
    except Exception as error:
        from .inspect import pickling_error

        raise pickling_error({name: value}, f"{name}, which a child needs,", error) from error
    return _load, (name if main_module.received.get(name) is value else "", data)


class _MainGlobals:
    """Unpickles as the receiver's _main_globals."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _get_main_globals, ()


def _get_main_globals() -> dict[str, Any]:
    return _main_globals


@cache
def _pickler_class() -> Any:
    base: Any = by_value_pickler()

    class ChildPickler(base):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, FunctionType) and value.__globals__.get("__name__") == "__main__":
                self.globals_ref[id(value.__globals__)] = _MainGlobals()
            return super().reducer_override(value)

    return ChildPickler


def _install_in_child() -> None:
    """Extend the pickler of a child, which sends values back and may start children of its own."""
    is_starting = getattr(multiprocessing.current_process(), "_inheriting", False)
    if is_starting or multiprocessing.parent_process() is not None:
        install()


def _load_sentinel(*identity: Any) -> Any:
    _install_in_child()
    return builtin_sentinels.load(*identity)


def _load(name: str, data: bytes) -> Any:
    """Return this process's definition with this name, or else load the one in `data`."""
    definition = main_module.received.get(name)
    if definition is None:
        _install_in_child()
        current = dict(_main_globals)
        definition = pickle.loads(data)
        _main_globals.update(current)  # The child's own assignments take precedence.
    return definition
