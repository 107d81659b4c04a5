"""The allow-list of immutable values that a cached class may refer to.

This module imports no library: a program that has not imported one has none of its values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

_IMMUTABLE_TYPES = {
    "builtins": ("str", "bytes", "complex", "range"),
    "datetime": ("date", "timedelta"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "logging": ("Logger",),  # A logger is pickled by its name.
    "numpy": ("number", "bool_", "dtype", "ufunc"),
    "pathlib": ("PurePath",),
    "re": ("Pattern",),
    "uuid": ("UUID",),
}

wrappers: dict[type[Any], Callable[[Any], Any]] = {}
"""Exact type -> callable that returns the wrapped function, or None if more than it may change."""


def is_immutable(value: Any) -> bool:
    """Return whether the pickle of a value can never change."""
    kind = type(value)
    # The type's own module selects the entry, so that a user's subclass never matches.
    package = str(kind.__module__).partition(".")[0]
    for name in _IMMUTABLE_TYPES.get(package, ()):
        if issubclass(kind, getattr(sys.modules.get(package), name, ())):
            if name == "dtype":  # The fields of a structured dtype can be renamed.
                return value.base.names is None and not value.metadata
            return name != "date" or getattr(value, "tzinfo", None) is None
    return False
