"""A codec for plain data, which is safe to read from clients that may not send code.

A blob of codec 4 is MessagePack, followed by the raw buffers of its numpy arrays. Whatever the
bytes are, decoding builds only None, bool, int, float, complex, str, bytes, list, tuple, dict, set,
frozenset, datetime, and arrays and scalars of numpy's plain dtypes. It never unpickles, and never
looks up a class or function by name. A bytearray or zmq.Frame arrives as bytes, and a frozendict as
a dict. Subclasses are rejected.
"""

import math
import re
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgpack

from zray.errors import SerializationError
from zray.protocol import knobs
from zray.protocol.outcome import DATA_PREFIX

ALIGNMENT_BYTES = 64
_HEADER = struct.Struct("<3sxIQ")
_TUPLE, _INTEGER, _COMPLEX, _SET, _FROZENSET, _ARRAY, _SCALAR = range(7)
_DTYPE = re.compile(r"[<>|=]?[biufcmMSU][0-9]*(\[[0-9a-z]+\])?")
_READ_ONLY = "read-only"
_BUFFERS_MAX = knobs.raises(1 << 16)
"""The number of arrays in one value of plain data, as a data-only call carries it. More raise
SerializationError."""
_DIMENSIONS_MAX = knobs.raises(64)
"""The number of dimensions of such an array, which is numpy's own limit."""
_DEPTH_MAX = knobs.raises(32)
"""The deepest nesting of tuples and sets in plain data. A deeper value raises SerializationError,
because each level takes 40 KB of the reader's C stack."""
_PLAIN = (
    "None, bool, int, float, complex, str, bytes, list, tuple, dict, set, frozenset and"
    " numpy arrays of numbers, strings and times"
)


class NotData:
    """Stands for an object that is not plain data, and has the name of its class."""

    def __init__(self, class_name: str) -> None:
        self.class_name = class_name


# -- Encoding ------------------------------------------------------------------------------------


def encode_data(value: Any) -> bytes:
    """Encode a value as a blob of plain data.

    Raises:
        SerializationError: the value contains an unsupported type; the message names it.
    """
    buffers: list[bytes] = []
    inband = _pack(value, buffers, 0)
    return data_blob(inband, buffers)


def data_blob(inband: bytes, buffers: Sequence[bytes | memoryview] = ()) -> bytes:
    """Return the blob for a packed value and the buffers of its arrays."""
    header = _HEADER.pack(DATA_PREFIX, len(buffers), len(inband)) + inband
    if not buffers:
        return header
    header += struct.pack(f"<{len(buffers)}Q", *map(len, buffers))
    parts: list[bytes | memoryview] = [header]
    end = len(header)
    for buffer in buffers:
        parts += (bytes(-end % ALIGNMENT_BYTES), buffer)
        end += -end % ALIGNMENT_BYTES + len(buffer)
    return b"".join(parts)


def _pack(value: Any, buffers: list[bytes], depth: int) -> bytes:
    if depth > _DEPTH_MAX:
        knobs.reached("_DEPTH_MAX")
        raise SerializationError(
            f"only data can be sent here, with tuples and sets nested at most {_DEPTH_MAX}"
            " deep: make it flatter, or use lists"
        )

    def other(part: Any) -> Any:
        return _extension(part, buffers, depth + 1)

    try:
        # strict_types sends tuples and subclasses to the callback.
        packed = cast("bytes", msgpack.packb(value, default=other, strict_types=True))
    except SerializationError:
        raise
    except (ValueError, OverflowError, RecursionError, TypeError) as error:
        raise SerializationError(
            f"only data can be sent here, and this value is not: {error}"
        ) from None
    return packed


def _extension(part: Any, buffers: list[bytes], depth: int) -> Any:
    kind = type(part)
    if kind is tuple:
        return msgpack.ExtType(_TUPLE, _pack(list(part), buffers, depth))
    if kind is int:  # Beyond 64 bits.
        return msgpack.ExtType(
            _INTEGER, part.to_bytes(part.bit_length() // 8 + 1, "big", signed=True)
        )
    if kind is complex:
        return msgpack.ExtType(_COMPLEX, struct.pack("<dd", part.real, part.imag))
    if kind is set or kind is frozenset:
        packed = _pack(list(part), buffers, depth)
        return msgpack.ExtType(_SET if kind is set else _FROZENSET, packed)
    if kind is getattr(sys.modules.get("zmq"), "Frame", None):
        return part.bytes
    numpy = sys.modules.get("numpy")
    if numpy is not None and (kind is numpy.ndarray or isinstance(part, numpy.generic)):
        return _array(part, kind is numpy.ndarray, buffers)
    raise SerializationError(
        f"only data can be sent here: {kind.__module__}.{kind.__qualname__} is not one of {_PLAIN}."
        " Send what it is made of, and make the object where it is used"
    )


def _array(part: Any, is_array: bool, buffers: list[bytes]) -> Any:
    import numpy as np

    array = np.asarray(part)
    name = array.dtype.str
    if array.dtype.hasobject or array.dtype.fields is not None or not _DTYPE.fullmatch(name):
        raise SerializationError(
            f"only data can be sent here: an array of dtype {array.dtype} has more in it than plain"
            " numbers, strings and times"
        )
    if len(buffers) >= _BUFFERS_MAX:
        knobs.reached("_BUFFERS_MAX")
        raise SerializationError(f"a value with more than {_BUFFERS_MAX} arrays: stack them")
    buffers.append(array.tobytes())
    fields = [name, list(array.shape), len(buffers) - 1]
    if is_array and not array.flags.writeable:
        fields.append(_READ_ONLY)  # A read-only array stays read-only at the reader.
    return msgpack.ExtType(_ARRAY if is_array else _SCALAR, msgpack.packb(fields))


# -- Decoding ------------------------------------------------------------------------------------


def decode_data(inband: memoryview, buffers: Sequence[memoryview], *, writable: bool) -> Any:
    """Decode the parts of a blob of plain data.

    Args:
        inband: the MessagePack bytes.
        buffers: the buffers that the decoded arrays will view.
        writable: make even the arrays that were sent read-only writable.

    Raises SerializationError if an array does not have the size of its buffer, and ValueError,
    TypeError or msgpack's errors if the bytes are malformed in another way.
    """
    return _Decoder(buffers, is_writable=writable).read(inband)


class _Decoder:
    """Decodes the MessagePack bytes of one blob."""

    __slots__ = ("_buffers", "_depth", "_is_writable")

    def __init__(self, buffers: Sequence[memoryview], *, is_writable: bool) -> None:
        self._buffers, self._is_writable = buffers, is_writable
        self._depth = 0

    def read(self, packed: bytes | memoryview) -> Any:
        # Only clients in other languages send MessagePack timestamps.
        return msgpack.unpackb(packed, ext_hook=self._extension, strict_map_key=False, timestamp=3)

    def _extension(self, code: int, packed: bytes) -> Any:
        if code in (_ARRAY, _SCALAR):
            array, is_read_only = _rebuild_array(self.read(packed), self._buffers)
            if code == _SCALAR:
                return array[()]
            if is_read_only and not self._is_writable:
                array.flags.writeable = False
            return array
        constructor = _CONSTRUCTORS.get(code)
        if constructor is None:
            raise ValueError(f"an extension of the unknown kind {code}")
        return constructor(self._nested(packed) if code in _NESTED else packed)

    def _nested(self, packed: bytes) -> Any:
        if self._depth >= _DEPTH_MAX:
            knobs.reached("_DEPTH_MAX")
            raise ValueError(f"tuples and sets are nested more than {_DEPTH_MAX} deep")
        self._depth += 1
        try:
            return self.read(packed)
        finally:
            self._depth -= 1


def _rebuild_array(fields: Any, buffers: Sequence[memoryview]) -> tuple[Any, bool]:
    import numpy as np

    name, shape, index, *flags = fields
    if flags not in ([], [_READ_ONLY]):
        raise ValueError("an array has unexpected fields")
    if type(name) is not str or not _DTYPE.fullmatch(name):
        raise ValueError(f"{name!r} is not a dtype of plain data")
    if type(index) is not int or not 0 <= index < len(buffers):
        raise ValueError("an array without its buffer")
    if type(shape) is not list or not all(type(each) is int and each >= 0 for each in shape):
        raise ValueError("an array without a shape")
    if len(shape) > _DIMENSIONS_MAX:
        knobs.reached("_DIMENSIONS_MAX")
        raise ValueError(f"an array has more than {_DIMENSIONS_MAX} dimensions")
    dtype = np.dtype(name)
    if dtype.hasobject:
        raise ValueError(f"{name!r} is not a dtype of plain data")
    if (nbytes := math.prod(shape) * dtype.itemsize) != len(buffers[index]):
        raise SerializationError(
            f"an array of dtype {name} and shape {shape} has {nbytes} bytes, and its buffer has"
            f" {len(buffers[index])}: correct the dtype or the shape"
        )
    return np.ndarray(tuple(shape), dtype, buffers[index]), bool(flags)


def _complex(packed: bytes) -> complex:
    return complex(*struct.unpack("<dd", packed))


def _integer(packed: bytes) -> int:
    return int.from_bytes(packed, "big", signed=True)


_NESTED = frozenset((_TUPLE, _SET, _FROZENSET))
_CONSTRUCTORS: dict[int, Callable[[Any], Any]] = {
    _TUPLE: tuple,
    _INTEGER: _integer,
    _COMPLEX: _complex,
    _SET: set,
    _FROZENSET: frozenset,
}
