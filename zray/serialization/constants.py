"""What scripts have as global variables and attributes of classes, beside numbers and lists.

What    For own_code.py, which has to see whether a class is what it was: values of libraries that
        never change, small arrays as they are now, and functions that something is wrapped around.
Never   imports a library: where the program has not, it has none of its values.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any

Snapshot = tuple[Any, ...]

ARRAYS_BYTES_MAX = 64 * 1024
"""Of one class: they are compared for each of its values, on either side."""
_NEVER_CHANGE = (
    *(("pathlib", "PurePath"), ("uuid", "UUID"), ("decimal", "Decimal"), ("fractions", "Fraction")),
    *(("numpy", "number"), ("numpy", "bool_"), ("numpy", "dtype")),
)

wrappers: dict[type[Any], Callable[[Any], Any]] = {
    type(lru_cache(len)): lambda cached: cached.__wrapped__
}
"""Exact type -> what returns the function in one; None where that is not all that may change."""


def is_one(value: Any) -> bool:
    """Whether this is a value of a library that never changes."""
    kind = type(value)
    for module, name in _NEVER_CHANGE:
        base = getattr(sys.modules.get(module), name, None)
        # Not of a class that the program has derived, and the fields of a dtype can be renamed.
        if base is not None and issubclass(kind, base) and kind.__module__.startswith(module):
            return name != "dtype" or value.base.names is None
    return False


def snapshot_of(value: Any) -> Snapshot | None:
    """Return what is equal as long as a small array is what it is now; None: it is none."""
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    if type(value) is not array_type or value.nbytes > ARRAYS_BYTES_MAX:
        return None
    dtype = value.dtype
    if dtype.kind not in "biufcSU" or dtype.metadata:
        return None
    return dtype, value.shape, value.flags.writeable, value.tobytes()


def wrapped_by(value: Any) -> Any:
    """Return the function that is all that may change of a value; None: there is none."""
    unwrap = wrappers.get(type(value))
    return None if unwrap is None else unwrap(value)
