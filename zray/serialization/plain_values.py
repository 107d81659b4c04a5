"""Pickles a value for a gateway, which has none of the application's modules.

A subclass of a plain type, such as a named tuple or a StrEnum, is pickled as that type, which is
how MessagePack encodes it anyway. An instance of any other application class becomes a NotData,
which the gateway refuses by name. The sender does not raise, because a RestartPolicy would take
that for a fault of the actor.
"""

import pickle
import sys
from collections.abc import Callable, MutableMapping, MutableSequence
from datetime import UTC, datetime, timedelta, timezone
from types import BuiltinFunctionType, FunctionType
from typing import Any

import msgpack

from zray.errors import SerializationError

from . import arrays, blob
from .containers import MAPPINGS
from .pickler import Output
from .safe_codec import NotData


def _reduce_datetime(value: datetime) -> Any:
    if value.utcoffset() is None:
        return datetime, (*value.timetuple()[:6], value.microsecond)
    utc = datetime.astimezone(value, UTC)  # The class of its zone may be the application's.
    return datetime, (*utc.timetuple()[:6], utc.microsecond, UTC)


_REDUCERS: dict[type[Any], Callable[[Any], Any]] = {
    msgpack.ExtType: lambda value: (msgpack.ExtType, (value.code, value.data)),
    tuple: lambda value: (tuple, ([*value],)),
    str: lambda value: (str, (str.__str__(value),)),
    int: lambda value: (int, (int.__int__(value),)),
    float: lambda value: (float, (float.__float__(value),)),
    **dict.fromkeys(MAPPINGS, lambda value: (dict, (), None, None, iter(value.items()))),
    list: lambda value: (list, (), None, iter(value)),
    set: lambda value: (list, (), None, iter(value)),
    frozenset: lambda value: (tuple, ([*value],)),
    bytes: lambda value: (bytes, (bytes(memoryview(value)),)),
    bytearray: lambda value: (bytes, (bytes(memoryview(value)),)),
    datetime: _reduce_datetime,
}
"""The reducer of the subclasses of each type. The first match applies."""

_KEPT_TYPES = frozenset((complex, timedelta, timezone, msgpack.Timestamp))
_SHARED_PACKAGES = frozenset(("builtins", "copyreg", "datetime", "msgpack", "numpy"))
"""The packages whose classes and functions rebuild plain values."""


def _package_of(code: Any) -> str:
    return str(code.__module__).partition(".")[0]


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Reduce a value whose type is not exactly one of pickle's own."""
        kind = type(value)
        if kind in arrays.reducers:
            return arrays.reducers[kind](value) or NotImplemented
        if kind in _KEPT_TYPES or value is NotData or value is arrays.array:
            return NotImplemented
        is_code = issubclass(kind, (type, FunctionType, BuiltinFunctionType))
        if is_code and _package_of(value) in _SHARED_PACKAGES:
            return NotImplemented
        for base, reduce in _REDUCERS.items():
            if isinstance(value, base):
                return reduce(value)
        if _package_of(kind) == "zray" and isinstance(value, (MutableSequence, MutableMapping)):
            return value.__reduce__()  # A stored collection is sent as a list or a dict.
        if _package_of(kind) == "numpy":
            numpy = sys.modules["numpy"]
            if isinstance(value, (numpy.generic, numpy.dtype)):
                return NotImplemented
        if kind is getattr(sys.modules.get("zmq"), "Frame", None):
            return bytes, (pickle.PickleBuffer(value.buffer),)
        return NotData, (f"{kind.__module__}.{kind.__qualname__}",)


def _is_direct(value: Any) -> bool:
    """Return whether a value is an atom or an array of atoms, which has no class to replace."""
    if not arrays.reducers:
        arrays.install_reducers()
    kind = type(value)
    return kind in blob.PLAIN or (kind is arrays.array_type and not value.dtype.hasobject)


def encode_for_gateway(value: Any) -> blob.Encoded:
    """Serialize a value as blob.encode() does, without naming any class of the application."""
    if type(value) is blob.EncodedSnapshot:
        value = blob.decode(blob.to_bytes(value.encoded()))
    if _is_direct(value):
        return blob.encode(value)
    output = Output()
    try:
        _PlainPickler(output, 5, buffer_callback=output.take_buffer).dump(value)
    except Exception as error:  # A user's dict subclass may raise anything.
        raise SerializationError(f"the result can't be sent as data: {error}") from error
    return blob.assemble(b"".join(output.parts), output.buffers, ())


def argument_for_gateway(value: Any) -> Any:
    """Return an object that any pickler turns into the result of encode_for_gateway()."""
    return value if _is_direct(value) else blob.as_member(encode_for_gateway(value))
