"""Fast serialization of numpy arrays and scalars.

The reducers take a third of the time of numpy's own, and fall back to those if the dtype and shape
do not describe an array fully. describe() and rebuild() handle a top-level array without pickling
it. This module never imports numpy before the program does.
"""

import pickle
import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from zray.protocol import knobs

Reduced = tuple[Callable[..., Any], tuple[Any, ...]]

_dumps, _loads = pickle.dumps, pickle.loads
_numpy: Any = None
array_type: Any = None
"""numpy.ndarray, after install_reducers() has found numpy."""

reducers: dict[type[Any], Callable[[Any], Reduced | None]] = {}
"""The reducers by exact type. A reducer returns None to fall back to numpy's."""

_DTYPE_NAMES_MAX = knobs.rebuilds(1000, tiny=1)
"""The number of dtypes whose names are cached."""
_DTYPE_NAMES: dict[Any, str] = {}


def install_reducers() -> bool:
    """Fill the table if the program has imported numpy; return whether this call filled it."""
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
"""The scalar types that a Python number represents exactly."""


def _scalar_reducer(kind: type[Any], plain: type[Any]) -> Callable[[Any], Reduced]:
    return lambda value: (kind, (plain(value),))


def _reduce_array(value: Any) -> Reduced | None:
    exported = export_buffer(value)
    if exported is not None:
        return array, (exported[0], value.shape, exported[1])
    flags, dtype = value.flags, value.dtype
    if flags.c_contiguous or not _DTYPE_NAMES.get(dtype) or dtype.metadata:
        return None
    if flags.f_contiguous:
        return getattr, (value.T, "T")
    # numpy would copy a strided view into the pickle, and each reader would copy it out again.
    return _reduce_array(value.copy())


def array(name: str, shape: tuple[int, ...], data: Any) -> Any:
    """Return an array that views `data`. Stored pickles name this function."""
    numpy = _numpy
    if numpy is None:
        import numpy
    return numpy.ndarray(shape, name, data)


def export_buffer(value: Any) -> tuple[str, pickle.PickleBuffer] | None:
    """Return an array's dtype name and buffer, or None if it needs numpy's own pickle."""
    dtype = value.dtype
    name = _DTYPE_NAMES.get(dtype)
    if name is None:
        if len(_DTYPE_NAMES) >= _DTYPE_NAMES_MAX:  # Each string width is a separate dtype.
            knobs.reached("_DTYPE_NAMES_MAX")
            _DTYPE_NAMES.clear()
        name = _DTYPE_NAMES[dtype] = _name_of(dtype)
    # Equal dtypes may differ in metadata, which only numpy's own pickle keeps.
    if not name or not value.flags.c_contiguous or not value.nbytes or dtype.metadata:
        return None
    if dtype.kind in "mM":  # numpy exports no buffer for datetimes.
        return name, pickle.PickleBuffer(value.reshape(-1).view("u1"))
    return name, pickle.PickleBuffer(value)


def _name_of(dtype: Any) -> str:
    """Return the string that describes a dtype fully; "" for structured, object or custom ones."""
    if dtype.hasobject or dtype.kind not in "biufcmMSU":
        return ""
    name: str = dtype.str
    return name if _numpy.dtype(name) == dtype and dtype.fields is None else ""


# -- Top-level arrays ----------------------------------------------------------------------------


def describe(value: Any) -> tuple[bytes, memoryview] | None:
    """Return the description for rebuild() and the flat memory, or None to use a pickle."""
    exported = export_buffer(value)
    if exported is None:
        return None
    return _description(exported[0], value.shape, value.flags.writeable), exported[1].raw()


@lru_cache(maxsize=knobs.memoized(1024))
def _description(name: str, shape: tuple[int, ...], is_writeable: bool) -> bytes:
    return _dumps((name, shape) if is_writeable else (name, shape, "read-only"), 5)


def rebuild(description: bytes, memory: memoryview, *, writable: bool) -> Any:
    """Return an array that views `memory`. A read-only array stays so unless `writable`."""
    make, shape, dtype, is_read_only = _parse_description(description)
    result = make(shape, dtype, memory)
    if is_read_only and not writable:
        result.flags.writeable = False
    return result


@lru_cache(maxsize=knobs.memoized(1024))
def _parse_description(description: bytes) -> tuple[Any, tuple[int, ...], Any, bool]:
    import numpy as np

    name, shape, *read_only = _loads(description)
    return np.ndarray, shape, np.dtype(name), bool(read_only)
