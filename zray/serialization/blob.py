"""The blob: the byte layout of a value in shared memory, on the wire and in a spill file.

Small values must cost little more than a pickle, and large arrays must not be copied. A value is
therefore pickled with protocol 5, which passes large buffers *out of band*. An Encoded refers to
the value's own memory until it is written to its destination, and decode() returns arrays that view
the blob if the blob is writable (a copy-on-write mapping). Otherwise it copies them. The value's
memory may be on a GPU (device_memory.py).

A value without large buffers is just its pickle, whose first byte is 0x80. Any other blob is:

    header   0x01, version, codec, 0, u32 buffer count, u64 in-band length (16 bytes)
    in-band  the pickle, or the codec's description of the value
    lengths  one u64 for each buffer
    buffers  each at a multiple of 64 bytes from the start of the blob

Integers are little-endian. Codec 0 is a pickle with out-of-band buffers, 1 a plain C-contiguous
ndarray, 2 bytes, 3 a bytearray, and 4 plain data without any pickle (safe_codec.py).

encode() uses the cheapest method that gives the same result as cloudpickle:

1. Atoms, bytes and top-level arrays need no custom pickler.
2. Most other values use the C pickler (pickler.py). Code that the receiver cannot import, such as a
   lambda or a class of __main__, must be sent *by value*. Such code is stored in the GCS once and
   then named by its digest (class_cache.py, closures.py).
3. If the digests cannot be proved to give the same result, cloudpickle pickles the whole value.

Every Encoded lists its references, so that the caller can keep them alive. The list includes those
that a member's __reduce__ has pickled by itself (contained_refs.py).

A signal handler may raise in the middle of pickling. So after a failure the operation is tried once
more, and if it then succeeds, the exception did not come from the value and propagates unchanged.
Otherwise a SerializationError names the member at fault (inspect.py, unreadable.py).
"""

import io
import os
import pickle
import struct
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from zray.compat.legacy_arguments import register_extension_codes
from zray.errors import (
    NodeDiedError,
    NotInitializedError,
    OutOfMemoryError,
    SerializationError,
    ZrayError,
)
from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import outcome

from . import arrays, contained_refs
from .device_memory import DeviceMemory
from .pickler import Buffer, Output, dump_fast, dump_with_cloudpickle
from .reducers import dump_by_value
from .safe_codec import decode_data

PLAIN = frozenset((int, float, bool, str, bytes, type(None)))
"""Immutable types that the standard pickler handles without running user code."""
ALIGNMENT_BYTES = outcome.BLOB_ALIGNMENT_BYTES
_DIRECT_BYTES_MIN = 64 * 1024
"""Smaller bytes objects are pickled, because a pickle is a blob without a further copy."""
_COPYTO_BYTES_MIN = 64 * 1024
"""The size from which numpy does the copy, to release the GIL. Below it, a slice is faster."""
_TWO_THREADS_BYTES_MIN = 16 << 20
"""The size from which a second thread copies half, which is 1.4 times as fast on two cores. Smaller
data fits in the CPU cache, and starting the thread would cost more than it saves."""

_TAG = 0x01  # zray/protocol/outcome.py recognizes a blob by this tag.
_VERSION = 1
_PICKLED, _NDARRAY, _BYTES, _BYTEARRAY, _DATA = range(5)
_PICKLE_TAG = 0x80
_HEADER = outcome.BLOB_HEADER
_ATOMS = frozenset((int, str, float, bool, type(None)))
register_extension_codes()
_dumps, _loads = pickle.dumps, pickle.loads
_tuple = tuple.__new__


class Encoded(NamedTuple):
    """A serialized value that is not yet a blob. Its buffers are the value's own memory."""

    inband: bytes
    buffers: tuple[Buffer, ...]
    refs: tuple[Any, ...]
    nbytes: int
    codec: int = _PICKLED

    def to_parts(self) -> list[bytes | memoryview]:
        """Return the blob as consecutive parts. Only the buffers on a device are copied."""
        if not self.buffers:
            return [self.inband]
        header = _header(self)
        parts: list[bytes | memoryview] = [header]
        end = len(header)
        for buffer in self.buffers:
            parts.append(bytes(-end % ALIGNMENT_BYTES))
            parts.append(_on_host(buffer))
            end += -end % ALIGNMENT_BYTES + len(buffer)
        return parts

    @staticmethod
    def of_data(data: bytes) -> Encoded:
        """Wrap bytes that are already a complete blob of the data codec."""
        return Encoded(data, (), (), len(data), _DATA)

    def with_copied_buffers(self) -> Encoded:
        """Return the same encoding with copies of its buffers."""
        return self._replace(buffers=tuple(map(_copy_of, self.buffers)))


class EncodedSnapshot:
    """A value that is encoded at once and sent later: encode() returns the stored encoding.

    If the value cannot be pickled, encode() raises that error.
    """

    __slots__ = ("_encoded", "value")

    def __init__(self, value: Any) -> None:
        self.value = value
        self._encoded: Encoded | Exception
        try:
            self._encoded = encode(value).with_copied_buffers()
        except Exception as error:
            self._encoded = error

    def encoded(self) -> Encoded:
        if isinstance(self._encoded, Exception):
            raise self._encoded
        return self._encoded


_PICKLE_ERRORS = (pickle.PicklingError, AttributeError, TypeError, ZrayError)
"""The errors that pickle itself raises. A __reduce__ may raise anything."""


def encode(value: Any) -> Encoded:
    """Serialize a value without copying its large contiguous buffers.

    Classes and functions are pickled by reference, except those of __main__ and those without an
    importable name, which are pickled by value.

    Returns:
        The in-band bytes, flat uint8 views of the buffers, the contained ObjectRefs in order, and
        the size of the blob in bytes.

    Raises:
        SerializationError: the value cannot be pickled; the message names the member at fault.
    """
    kind = type(value)
    if kind in _ATOMS:
        inband = _dumps(value, 5)
        return _tuple(Encoded, (inband, (), (), len(inband), _PICKLED))
    if kind in _DIRECT:
        return _DIRECT[kind](value)
    if not arrays.reducers:
        arrays.install_reducers()
    if kind is arrays.array_type and (direct := encode_array(value)) is not None:
        return direct
    try:
        sent = dump_fast(value)
    except Exception as error:
        if not isinstance(error, _PICKLE_ERRORS) and succeeds_on_retry(partial(_dumps, value, 5)):
            raise  # An asynchronous exception, such as the program's own timeout.
        sent = None  # cloudpickle may still succeed.
    if sent is None:
        return _encode_by_value(value)
    inband, buffers, refs = sent
    if buffers:
        return assemble(inband, buffers, refs)
    return _tuple(Encoded, (inband, (), refs, len(inband), _PICKLED))


def encode_array(array: Any) -> Encoded | None:
    """Encode a numpy array without a pickle; return None if only numpy's pickle preserves it."""
    described_array = arrays.describe(array)
    if described_array is None:
        return None
    description, memory = described_array
    start = _HEADER.size + len(description) + 8
    nbytes = start + -start % ALIGNMENT_BYTES + len(memory)
    return _tuple(Encoded, (description, (memory,), (), nbytes, _NDARRAY))


def encode_plain(value: Any) -> Encoded:
    """Encode plain data with the standard pickler and no checks."""
    inband = _dumps(value, 5)
    return _tuple(Encoded, (inband, (), (), len(inband), _PICKLED))


def with_stored_buffers(encoded: Encoded, stored: Sequence[Any]) -> Encoded:
    """Replace buffers of a pickled value by references to stored copies; None keeps a buffer."""
    pairs = zip(stored, encoded.buffers, strict=True)
    buffers = [pickle.PickleBuffer(_on_host(own)) if ref is None else ref for ref, own in pairs]
    outer = encode(_Parts(encoded.inband, buffers))
    return outer._replace(refs=(*outer.refs, *encoded.refs))


def as_member(encoded: Encoded) -> Any:
    """Return an object that stands for a pickled value inside another value."""
    return _Parts(encoded.inband, [pickle.PickleBuffer(_on_host(each)) for each in encoded.buffers])


class _Parts(NamedTuple):
    inband: bytes
    buffers: list[Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return _join_parts, tuple(self)


def _join_parts(inband: bytes, parts: list[Any], *, writable: bool = False) -> Any:
    buffers = [part.result() if hasattr(part, "result") else part for part in parts]
    if writable:
        copies = [_copy_of(memoryview(buffer)) for buffer in buffers]
        return _WritableUnpickler(io.BytesIO(inband), buffers=copies).load()
    return _loads(inband, buffers=buffers)


def to_bytes(encoded: Encoded) -> bytes:
    """Return the blob as bytes. A blob without buffers is not copied."""
    inband, buffers, _refs, _nbytes, codec = encoded
    if len(buffers) == 1:
        return _padded_header(inband, codec, len(buffers[0])) + _on_host(buffers[0])
    return b"".join(encoded.to_parts()) if buffers else inband


def to_bytes_with_header(encoded: Encoded) -> bytes:
    """Return the blob as bytes that have the tag of a blob, even if the value has no buffers."""
    return to_bytes(encoded) if encoded.buffers else _header(encoded) + encoded.inband


def write_into(encoded: Encoded, dest: memoryview) -> None:
    """Write the blob to `dest`, a writable flat view of exactly `encoded.nbytes` bytes."""
    if not encoded.buffers:
        dest[:] = encoded.inband
        return
    header = _header(encoded)
    end = len(header)
    dest[:end] = header
    for buffer in encoded.buffers:
        start = end + -end % ALIGNMENT_BYTES
        end = start + len(buffer)
        if isinstance(buffer, DeviceMemory):
            buffer.copy_to(dest[start:end])
        else:
            copy_into(dest[start:end], buffer)


def _on_host(buffer: Buffer) -> memoryview:
    return buffer.to_host() if isinstance(buffer, DeviceMemory) else buffer


def copy_into(dest: memoryview, source: memoryview) -> None:
    """Copy flat bytes of equal length. A copy that takes over 2 us releases the GIL."""
    if len(source) < _COPYTO_BYTES_MIN:
        dest[:] = source
        return
    import numpy as np

    dest_array, source_array = np.frombuffer(dest, np.uint8), np.frombuffer(source, np.uint8)
    if len(source) < _TWO_THREADS_BYTES_MIN or len(os.sched_getaffinity(0)) < 2:
        np.copyto(dest_array, source_array)
        return
    half = len(source) // 2
    helper = threading.Thread(target=np.copyto, args=(dest_array[:half], source_array[:half]))
    try:
        helper.start()
    except RuntimeError:  # The system is out of threads.
        np.copyto(dest_array, source_array)
        return
    np.copyto(dest_array[half:], source_array[half:])
    helper.join()


def pickle_in(data: bytes | memoryview) -> bytes | memoryview:
    """Return the in-band pickle of a blob, or b"" if its codec has none."""
    if data[0] == _PICKLE_TAG:
        return data
    _tag, _version, codec, _count, nbytes = _HEADER.unpack_from(data)
    return data[_HEADER.size : _HEADER.size + nbytes] if codec == _PICKLED else b""


def decode(view: bytes | memoryview, *, writable: bool = False) -> Any:
    """Return the value of a blob.

    Args:
        view: the whole blob. If it is writable, arrays in the value view it and keep it alive.
            Otherwise they are copies. Either way they can be written to.
        writable: copy all buffers, and make even arrays that were sent read-only writable.

    Raises:
        OutOfMemoryError: there is no memory for a copy.
        SerializationError: the bytes are not a blob of this version, or the value cannot be
            unpickled here, for example because a module is missing. zray's own errors propagate
            unchanged.
    """
    try:
        if view[0] == _PICKLE_TAG and not writable:
            return _loads(view)
        return _decode_parts(memoryview(view), writable)
    except ZrayError:
        raise
    except MemoryError as error:
        raise _out_of_memory(len(view)) from error
    except Exception as error:
        if succeeds_on_retry(partial(_decode_parts, memoryview(view), writable)):
            raise  # An asynchronous exception, such as the program's own timeout.
        from .unreadable import unpickling_error

        raise unpickling_error(view, error) from error


# ------------------------------------------------------------------------------------- encoding


def _encode_by_value(value: Any) -> Encoded:
    """Encode the whole value, including its by-value code, with cloudpickle."""
    output = Output()
    refs = contained_refs.start()
    try:
        inband = dump_with_cloudpickle(value, output.take_buffer)
        return assemble(inband, output.buffers, tuple(refs))
    except NotInitializedError, NodeDiedError:
        raise  # The value holds a reference from a session that has ended.
    except Exception as error:
        if succeeds_on_retry(partial(dump_by_value, value, Output().take_buffer)):
            raise  # An asynchronous exception, such as the program's own timeout.
        raise _pickling_error(value, error) from error
    finally:
        contained_refs.stop(refs)


def _out_of_memory(nbytes: int) -> OutOfMemoryError:
    return OutOfMemoryError(
        f"this process has no memory for another {nbytes} bytes: drop values that it does not need,"
        " or give it more memory"
    )


def _pickling_error(value: Any, error: Exception) -> ZrayError:
    from .inspect import pickling_error

    return pickling_error({"value": value}, f"a value of type {type(value).__qualname__}", error)


def assemble(
    inband: bytes, buffers: Sequence[Buffer], refs: tuple[Any, ...], codec: int = _PICKLED
) -> Encoded:
    """Return an Encoded with the size of its blob computed."""
    if not buffers:
        return _tuple(Encoded, (inband, (), refs, len(inband), codec))
    end = _HEADER.size + len(inband) + 8 * len(buffers)
    for buffer in buffers:
        end += -end % ALIGNMENT_BYTES + len(buffer)
    return _tuple(Encoded, (inband, tuple(buffers), refs, end, codec))


def _header(encoded: Encoded) -> bytes:
    """Return everything before the first buffer, without padding."""
    inband, buffers = encoded.inband, encoded.buffers
    count = len(buffers)
    lengths = struct.pack(f"<{count}Q", *map(len, buffers))
    return _HEADER.pack(_TAG, _VERSION, encoded.codec, count, len(inband)) + inband + lengths


def _padded_header(inband: bytes, codec: int, buffer_bytes: int) -> bytes:
    """Return everything before the only buffer of a blob, including the padding."""
    header = _HEADER.pack(_TAG, _VERSION, codec, 1, len(inband)) + inband
    return header + buffer_bytes.to_bytes(8 + -(len(header) + 8) % ALIGNMENT_BYTES, "little")


def _encode_bytes(value: bytes) -> Encoded:
    if len(value) < _DIRECT_BYTES_MIN:
        return encode_plain(value)
    return assemble(b"", [memoryview(value)], (), _BYTES)


def _encode_bytearray(value: bytearray) -> Encoded:
    if len(value) < _DIRECT_BYTES_MIN:
        return encode_plain(value)
    return assemble(b"", [memoryview(value)], (), _BYTEARRAY)


_DIRECT: dict[type[Any], Callable[[Any], Encoded]] = {
    bytes: _encode_bytes,
    bytearray: _encode_bytearray,
    EncodedSnapshot: EncodedSnapshot.encoded,
}
"""The encoders of types that bypass the pickler."""


# ------------------------------------------------------------------------------------- decoding


def _decode_parts(view: memoryview, writable: bool) -> Any:
    """Decode a blob with buffers, or any blob into writable arrays."""
    if view[0] == _PICKLE_TAG:
        return _WritableUnpickler(io.BytesIO(view)).load()
    tag, version, codec, count, inband_len = _HEADER.unpack_from(view)
    if tag != _TAG or version != _VERSION:
        raise SerializationError(
            f"the bytes are not a version {_VERSION} blob (they begin with {bytes(view[:2])!r}): "
            "all processes of a cluster must run the same release of zray"
        )
    end = _HEADER.size + inband_len
    inband = view[_HEADER.size : end]
    if codec == _NDARRAY:
        start = end + 8
        memory = view[start + -start % ALIGNMENT_BYTES :]
        if writable or view.readonly:
            memory = _copy_of(memory)
        return arrays.rebuild(bytes(inband), memory, writable=writable)
    if codec == _DATA and not count and end == len(view):  # Fast path for gateway calls.
        return decode_data(inband, (), writable=writable)
    buffers = [view[span] for span in _buffer_spans(view, end, count)]
    if codec == _BYTES:
        return bytes(buffers[0])
    if codec == _BYTEARRAY:
        return bytearray(buffers[0])
    if writable or view.readonly:
        buffers = [_copy_of(buffer) for buffer in buffers]
    if codec == _DATA:
        return decode_data(inband, buffers, writable=writable)
    if codec != _PICKLED:
        raise SerializationError(f"a blob with the unknown codec {codec}")
    if writable:
        return _WritableUnpickler(io.BytesIO(inband), buffers=buffers).load()
    return _loads(inband, buffers=buffers)


def _buffer_spans(view: memoryview, end: int, count: int) -> list[slice]:
    """Return the slice of each buffer, given the end of the in-band bytes."""
    lengths = struct.unpack_from(f"<{count}Q", view, end)
    end += 8 * count
    spans: list[slice] = []
    for length in lengths:
        start = end + -end % ALIGNMENT_BYTES
        end = start + length
        spans.append(slice(start, end))
    if end > len(view):
        raise SerializationError(f"a blob of {end} bytes is truncated at {len(view)}")
    return spans


def _copy_of(buffer: Buffer) -> memoryview:
    if isinstance(buffer, DeviceMemory):
        return buffer.to_host()
    if len(buffer) < _COPYTO_BYTES_MIN:
        return memoryview(bytearray(buffer))
    import numpy as np

    # numpy copies without the GIL and into huge pages: twice as fast as bytearray(buffer).
    copy: Any = np.array(np.frombuffer(buffer, np.uint8))
    return memoryview(copy)


class _WritableUnpickler(pickle.Unpickler):
    """Unpickles all arrays as writable, even those that were sent read-only."""

    def find_class(self, module: str, name: str, /) -> Any:
        loaded = super().find_class(module, name)
        if loaded is _join_parts:
            return partial(loaded, writable=True)
        by_numpy = name == "_frombuffer" and module.startswith("numpy.")
        if by_numpy or loaded is arrays.array:
            return lambda *arguments: _writable(loaded(*arguments))
        return loaded


def _writable(array: Any) -> Any:
    return array if array.flags.writeable else array.copy(order="K")
