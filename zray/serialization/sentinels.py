"""Keeps `x is SENTINEL` true for a value that returns to the process that defined its class.

That process keeps its own class (class_state.py), whose methods compare with the original sentinel
and not with an unpickled copy. So a sentinel of a by-value class is pickled with the place where
the class refers to it, and the defining process gets its original back. A sentinel here is an
object() or a plain instance whose only attributes are strings. Any other object may carry a task's
writes, and always arrives as a copy.
"""

from __future__ import annotations

import copyreg
from types import CodeType, FunctionType
from typing import Any

from . import class_state
from .snapshots import is_by_reference

_PICKLE_HOOKS = frozenset(
    ("__new__", "__reduce_ex__", "__reduce__", "__getstate__", "__setstate__", "__slots__")
)


def reductions(cls: type[Any]) -> dict[int, tuple[Any, ...]]:
    """Return the reductions of the sentinels that a class refers to, by their ids."""
    return {
        id(value): (load_sentinel, (cls, place, type(value), getattr(value, "__dict__", {})))
        for place, value in _variables(cls)
        if _is_sentinel(value)
    }


def load_sentinel(cls: type[Any], place: Any, kind: Any, attributes: dict[str, str]) -> Any:
    """Return the original sentinel if this process has it. Stored pickles name this function."""
    if class_state.is_local(cls):
        original = dict(_variables(cls)).get(place)
        if type(original) is kind and getattr(original, "__dict__", {}) == attributes:
            return original
    sentinel = object.__new__(kind)
    if attributes:
        vars(sentinel).update(attributes)
    return sentinel


def _variables(cls: type[Any]) -> list[tuple[tuple[str, ...], Any]]:
    """Return the attributes of a class and the globals that its code reaches, with their places."""
    variables: list[Any] = [((name,), value) for name, value in sorted(vars(cls).items())]
    seen: set[FunctionType] = set()
    for place, value in variables:  # Both lists grow during their loops.
        function: Any = value.fget if type(value) is property else value
        if type(function) in (classmethod, staticmethod):
            function = function.__func__
        if type(function) is not FunctionType or function in seen or is_by_reference(function):
            continue
        seen.add(function)
        codes, namespace = [function.__code__], function.__globals__
        for code in codes:
            codes += [each for each in code.co_consts if type(each) is CodeType]
            names = [name for name in code.co_names if name in namespace]
            variables += [((*place, name), namespace[name]) for name in names]
    return variables


def _is_sentinel(value: Any) -> bool:
    kind = type(value)
    return kind is object or (
        kind.__bases__ == (object,)
        and kind.__module__ == "__main__"
        and kind not in copyreg.dispatch_table
        and _PICKLE_HOOKS.isdisjoint(vars(kind))
        and all(type(each) is str for each in vars(value).values())
    )
