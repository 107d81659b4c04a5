"""Pickles the set literals in code so that each load iterates over them in the same order.

CPython interns the strings of a new code object, and rebuilds a constant frozenset only if one of
them was already interned. That changes the order of colliding items, so the second load of a pickle
could differ from the first, and a replay from the original run. Strings that are interned before
the set is built leave nothing to rebuild.
"""

import sys
from typing import Any, cast


class _Call:
    """Unpickles as the result of a call."""

    def __init__(self, function: Any, argument: Any) -> None:
        self._reduced = function, (argument,)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


def with_stable_sets(parts: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the arguments of a code object's constructor, with stand-ins for its frozensets."""
    return tuple(_constants(cast("Any", part)) if type(part) is tuple else part for part in parts)


def _constants(values: Any) -> Any:
    if frozenset not in map(type, values):
        return values
    return tuple(_stand_in(each) if type(each) is frozenset else each for each in values)


def _stand_in(value: Any) -> Any:
    kind: object = value.__class__
    if kind is frozenset:
        return _Call(frozenset, tuple(map(_stand_in, sorted(value, key=repr))))
    if kind is tuple:
        return tuple(map(_stand_in, value))
    return _Call(sys.intern, value) if kind is str else value
