"""Decides which objects are values, for the items of stored collections and the outcomes of steps.

A *value* compares by its content and has no writable attribute, so a copy can replace it. Any other
object has an identity, which zray must keep if two places share the object. The members of a value
need not be values. An *atom* is a value without such members.
"""

import sys
from collections.abc import Callable
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import lru_cache
from numbers import Number
from pathlib import PurePath
from re import Pattern
from types import (
    BuiltinFunctionType,
    CodeType,
    FrameType,
    FunctionType,
    MethodType,
    ModuleType,
    NoneType,
    TracebackType,
)
from typing import Any
from uuid import UUID

from zray.protocol import knobs
from zray.serialization.containers import IMMUTABLE
from zray.serialization.module_sources import is_users_class
from zray.stored_collections import StoredCollection

NAMES = (Enum, PurePath, UUID)
_SINGLETONS = (Enum, type, ModuleType, sentinel, BuiltinFunctionType, MethodType)
"""A pickle finds these objects again by their names, and a method also by its instance."""
_BUILT_IN: tuple[type, ...] = (str, bytes, int, float, complex, *IMMUTABLE)
_SCALARS = (
    *(str, bytes, Number, date, time, timedelta, tzinfo, range, Pattern, *NAMES),
    *(type, ModuleType, CodeType, FrameType, TracebackType),
)


def is_value(value: Any) -> bool:
    """Return whether a copy can replace an object, apart from the object's members."""
    kind: Any = type(value)
    if kind is FunctionType:  # A pickle finds only a named function again.
        return "<" not in value.__qualname__
    return _is_value_type(kind)


@lru_cache(maxsize=knobs.memoized(256))
def _is_value_type(kind: Any) -> bool:
    if issubclass(kind, _SINGLETONS) or is_handle(kind):
        return True
    if options := vars(kind).get("__dataclass_params__"):  # A subclass is not frozen.
        return bool(options.frozen) and _has_eq(kind)
    if issubclass(kind, _BUILT_IN):
        return _has_eq(kind) and not _has_attributes(kind)
    if is_scalar(kind):  # The attributes of a library's scalar, such as a Timestamp, are private.
        return not any(is_users_class(each) and _adds_attributes(each) for each in kind.__mro__)
    # Python requires that an object which hashes by its content never changes. zray assumes that
    # only for extension types, because an ORM's model is mutable and hashes by its primary key.
    has_content_hash = kind.__hash__ not in (None, object.__hash__)
    is_view = kind in (memoryview, getattr(sys.modules.get("numpy"), "void", None))
    return has_content_hash and not (is_view or is_users_class(kind) or _has_attributes(kind))


def _has_eq(kind: Any) -> bool:
    return kind.__eq__ is not object.__eq__


def _has_attributes(kind: Any) -> bool:
    return bool(kind.__dictoffset__) or any(vars(each).get("__slots__") for each in kind.__mro__)


def _adds_attributes(kind: Any) -> bool:
    """Return whether a class statement has given its instances a __dict__ or slots."""
    return bool(vars(kind).get("__slots__", True))


def _is_scalar(kind: Any) -> bool:
    np: Any = sys.modules.get("numpy")
    if np and issubclass(kind, (np.generic, np.dtype)):
        return kind is not np.void  # A row of a structured array is a view.
    return kind in (object, NoneType) or issubclass(kind, _SCALARS) or is_handle(kind)


def is_handle(kind: Any) -> bool:
    """Return whether a class is zray's own, such as that of a reference, a timer or a topic."""
    is_own = str(kind.__module__).partition(".")[0] == "zray"
    return is_own and not issubclass(kind, StoredCollection)


def _is_atom(kind: Any) -> bool:
    return is_scalar(kind) and _is_value_type(kind)


is_scalar: Callable[[Any], bool] = lru_cache(maxsize=knobs.memoized(256))(_is_scalar)
"""Returns whether a class is that of a text, a number, a date, a handle or the like. Such a class
may add attributes. The stored descriptions and paths of steps depend on this function."""
is_atom: Callable[[Any], bool] = lru_cache(maxsize=knobs.memoized(256))(_is_atom)
"""Returns whether the instances of a class are atoms."""
