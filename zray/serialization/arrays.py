"""What numpy pickles slowly: its arrays and scalars, anywhere in a value.

The reducers take a third of numpy's time, and leave to numpy what only its own pickle preserves.
described() and rebuilt() need no pickle at all. This module never imports numpy before the program.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any

Reduced = tuple[Callable[..., Any], tuple[Any, ...]]

_dumps, _loads = pickle.dumps, pickle.loads
_numpy: Any = None
array_type: Any = None
"""numpy.ndarray, once learn() has met numpy."""

reducers: dict[type[Any], Callable[[Any], Reduced | None]] = {}
"""By exact type; None is returned where numpy has to do it. Empty until learn() has met numpy."""

_DTYPE_NAMES_MAX = 1000
_DTYPE_NAMES: dict[Any, str] = {}


def learn() -> bool:
    """Fill the table once the program has imported numpy; return whether that was now."""
    global _numpy, array_type
    if reducers or "numpy" not in sys.modules:
        return False
    numpy = sys.modules["numpy"]
    if not hasattr(numpy, "ndarray"):
        return False  # Another thread is importing it.
    _numpy = numpy
    for name, plain in _SCALARS.items():
        kind = getattr(numpy, name)
        reducers[kind] = _scalar_reducer(kind, plain)
    reducers[numpy.ndarray] = _reduce_array
    array_type = numpy.ndarray
    return True


_SCALARS: dict[str, type[Any]] = {
    **dict.fromkeys(("float64", "float32", "float16"), float),
    **dict.fromkeys(("int8", "int16", "int32", "int64"), int),
    **dict.fromkeys(("uint8", "uint16", "uint32", "uint64"), int),
    "bool_": bool,
}
"""Scalars that a plain number holds exactly."""


def _scalar_reducer(kind: type[Any], plain: type[Any]) -> Callable[[Any], Reduced]:
    return lambda value: (kind, (plain(value),))


def _reduce_array(value: Any) -> Reduced | None:
    found = lent(value)
    if found is not None:
        return array, (found[0], value.shape, found[1])
    flags, dtype = value.flags, value.dtype
    if flags.c_contiguous or not _DTYPE_NAMES.get(dtype) or dtype.metadata:
        return None
    if flags.f_contiguous:
        return getattr, (value.T, "T")
    # numpy would copy a column or a slice into the pickle, and its readers out of that.
    return _reduce_array(value.copy())


def array(name: str, shape: tuple[int, ...], data: Any) -> Any:
    """Return the array over `data`. Pickles that are kept name this function: it has to stay."""
    numpy = _numpy
    if numpy is None:
        import numpy
    return numpy.ndarray(shape, name, data)


def lent(value: Any) -> tuple[str, pickle.PickleBuffer] | None:
    """Return the name of an array's dtype and its memory; None where name and shape aren't all."""
    dtype = value.dtype
    name = _DTYPE_NAMES.get(dtype)
    if name is None:
        if len(_DTYPE_NAMES) >= _DTYPE_NAMES_MAX:  # Every width of string is a dtype.
            _DTYPE_NAMES.clear()
        name = _DTYPE_NAMES[dtype] = _name_of(dtype)
    # Equal dtypes may differ in metadata, which only numpy's own pickle keeps.
    if not name or not value.flags.c_contiguous or not value.nbytes or dtype.metadata:
        return None
    if dtype.kind in "mM":  # numpy lends no buffer of times.
        return name, pickle.PickleBuffer(value.reshape(-1).view("u1"))
    return name, pickle.PickleBuffer(value)


def _name_of(dtype: Any) -> str:
    """Name a dtype that its string says all about; "" for structured, object and foreign ones."""
    if dtype.hasobject or dtype.kind not in "biufcmMSU":
        return ""
    name: str = dtype.str
    return name if _numpy.dtype(name) == dtype and dtype.fields is None else ""


# ------------------------------------------------------------------- an array that is a whole blob


def described(value: Any) -> tuple[bytes, memoryview] | None:
    """Return what rebuilt() needs and the array's memory, flat; None: numpy has to pickle it."""
    found = lent(value)
    if found is None:
        return None
    return _description(found[0], value.shape, value.flags.writeable), found[1].raw()


@lru_cache(maxsize=1024)
def _description(name: str, shape: tuple[int, ...], is_writeable: bool) -> bytes:
    return _dumps((name, shape) if is_writeable else (name, shape, "read-only"), 5)


def rebuilt(description: bytes, memory: memoryview, *, writable: bool) -> Any:
    """Return the array over `memory`. A read-only array stays read-only unless `writable`."""
    make, shape, dtype, is_read_only = _parsed(description)
    made = make(shape, dtype, memory)
    if is_read_only and not writable:
        made.flags.writeable = False
    return made


@lru_cache(maxsize=1024)
def _parsed(description: bytes) -> tuple[Any, tuple[int, ...], Any, bool]:
    import numpy as np

    name, shape, *read_only = _loads(description)
    return np.ndarray, shape, np.dtype(name), bool(read_only)
