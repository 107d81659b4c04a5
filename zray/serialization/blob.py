"""The blob: the one byte layout of a value, in memory, on the wire and in a spill file.

What    A value without large buffers is its pickle (protocol 5, first byte 0x80) and nothing else.
        Any other blob is
            0x01, version, codec, 0   u32 buffer count   u64 in-band length   (16 bytes)
            in-band bytes, u64 length of each buffer, buffers
        little-endian, each buffer at a multiple of 64 bytes from the blob's start.
        Codec 0 is a pickle with its out-of-band buffers, 1 a plain C-contiguous ndarray,
        2 bytes, 3 bytearray, 4 data without any pickle (safe_codec.py).
Never   copies a large buffer on the way in (Encoded refers to the value's own memory) or on the
        way out, where the reader may write to the blob: arrays are views of it then.
Spec    docs/reference/protocol.md, "Blob".
"""

from __future__ import annotations

import io
import os
import pickle
import struct
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from zray.errors import NotInitializedError, OutOfMemoryError, SerializationError, ZrayError
from zray.interrupts.atomic import succeeds
from zray.protocol.legacy_arguments import register_extension_codes

from . import arrays, contained_refs
from .contained_refs import open_collectors
from .pickler import Output, dump_sending, dump_sending_by_value
from .reducers import dump_by_value
from .safe_codec import decode_data

PLAIN = frozenset((int, float, bool, str, bytes, type(None)))
"""Immutable types that the standard pickler handles without running user code."""
ALIGNMENT_BYTES = 64
_DIRECT_BYTES_MIN = 64 * 1024
"""bytes from this size on skip the pickle; below, the pickle is a blob without a second copy."""
_COPYTO_BYTES_MIN = 64 * 1024
"""From this size on numpy copies, because it lets go of the GIL; below, a slice is faster."""
_TWO_THREADS_BYTES_MIN = 16 << 20
"""From this size on a second thread copies half: 1.4 times as fast on two cores; below 16 MiB the
data is in the processor's cache and the thread's start eats the gain."""

_TAG = 0x01  # zray/protocol/outcome.py tells a blob by it.
_VERSION = 1
_PICKLED, _NDARRAY, _BYTES, _BYTEARRAY, _DATA = range(5)
_PICKLE_TAG = 0x80
_HEADER = struct.Struct("<BBBxIQ")
_ATOMS = frozenset((int, str, float, bool, type(None)))
register_extension_codes()
_dumps, _loads = pickle.dumps, pickle.loads
_tuple = tuple.__new__


class Encoded(NamedTuple):
    """A value on its way into a blob. Its buffers are the value's own memory, not copies."""

    inband: bytes
    buffers: tuple[memoryview, ...]
    refs: tuple[Any, ...]
    nbytes: int
    codec: int = _PICKLED

    def to_parts(self) -> list[bytes | memoryview]:
        """Return the blob as bytes that follow each other; its buffers are not copied."""
        if not self.buffers:
            return [self.inband]
        head = _head(self)
        parts: list[bytes | memoryview] = [head]
        end = len(head)
        for buffer in self.buffers:
            parts.append(bytes(-end % ALIGNMENT_BYTES))
            parts.append(buffer)
            end += -end % ALIGNMENT_BYTES + len(buffer)
        return parts

    @staticmethod
    def of_data(data: bytes) -> Encoded:
        """Return a blob of data that is written already as what it is encoded as."""
        return Encoded(data, (), (), len(data), _DATA)

    def copied(self) -> Encoded:
        """Return the same encoding with buffers of its own."""
        return self._replace(buffers=tuple(map(_copy_of, self.buffers)))


class Snapshot:
    """A value that is encoded at once and sent later: encode() returns the stored encoding.

    If the value cannot be pickled, encode() raises that error.
    """

    __slots__ = ("_encoded", "value")

    def __init__(self, value: Any) -> None:
        self.value = value
        self._encoded: Encoded | Exception
        try:
            self._encoded = encode(value).copied()
        except Exception as error:
            self._encoded = error

    def encoded(self) -> Encoded:
        """Return the encoding of the value as it was."""
        if isinstance(self._encoded, Exception):
            raise self._encoded
        return self._encoded


_PICKLE_ERRORS = (pickle.PicklingError, AttributeError, TypeError, ZrayError)
"""What pickling itself raises; a __reduce__ may raise anything."""


def encode(value: Any) -> Encoded:
    """Pickle `value`; large contiguous buffers stay where they are.

    Classes and functions go by reference, those of __main__ and those without an importable name
    by value.

    Returns:
        Encoded: in-band bytes, flat uint8 views of the buffers, the ObjectRefs contained in order,
        and the size of the blob in bytes.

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
        arrays.learn()
    if kind is arrays.array_type and (direct := encode_array(value)) is not None:
        return direct
    if open_collectors:
        return _encode_carefully(value)  # References may be meant for whoever has opened it.
    try:
        sent = dump_sending(value)
    except Exception as error:
        # Something in it pickles by itself and has met a reference, or it cannot be pickled at all.
        if not isinstance(error, _PICKLE_ERRORS) and succeeds(partial(_dumps, value, 5)):
            raise  # It came from outside: a time limit of the program, say.
        return _encode_carefully(value)
    if sent is None:
        return _encode_by_value(value)
    inband, buffers, refs = sent
    if buffers:
        return _assemble(inband, buffers, refs)
    return _tuple(Encoded, (inband, (), refs, len(inband), _PICKLED))


def encode_array(array: Any) -> Encoded | None:
    """Encode a numpy array without a pickle; return None if only numpy's pickle preserves it."""
    found = arrays.described(array)
    if found is None:
        return None
    description, memory = found
    start = _HEADER.size + len(description) + 8
    nbytes = start + -start % ALIGNMENT_BYTES + len(memory)
    return _tuple(Encoded, (description, (memory,), (), nbytes, _NDARRAY))


def pickled(value: Any) -> Encoded:
    """Encode plain data, without a look for anything else."""
    inband = _dumps(value, 5)
    return _tuple(Encoded, (inband, (), (), len(inband), _PICKLED))


def with_stored_buffers(encoded: Encoded, stored: Sequence[Any]) -> Encoded:
    """Replace buffers of a pickled value by references to stored copies; None keeps a buffer."""
    pairs = zip(stored, encoded.buffers, strict=True)
    buffers = [pickle.PickleBuffer(own) if ref is None else ref for ref, own in pairs]
    outer = encode(_Parts(encoded.inband, buffers))
    return outer._replace(refs=(*outer.refs, *encoded.refs))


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
    """Return the blob as bytes; no copy where it has no buffers."""
    inband, buffers, _refs, _nbytes, codec = encoded
    if len(buffers) == 1:
        return _padded_head(inband, codec, len(buffers[0])) + buffers[0]
    return b"".join(encoded.to_parts()) if buffers else inband


def write_into(encoded: Encoded, dest: memoryview) -> None:
    """Write the blob to `dest`, a writable flat view of exactly `encoded.nbytes` bytes."""
    if not encoded.buffers:
        dest[:] = encoded.inband
        return
    head = _head(encoded)
    end = len(head)
    dest[:end] = head
    for buffer in encoded.buffers:
        start = end + -end % ALIGNMENT_BYTES
        end = start + len(buffer)
        copy_into(dest[start:end], buffer)


def copy_into(dest: memoryview, source: memoryview) -> None:
    """Copy flat bytes of equal length, without the GIL where it would be held for over 2 us."""
    if len(source) < _COPYTO_BYTES_MIN:
        dest[:] = source
        return
    import numpy as np

    to, frm = np.frombuffer(dest, np.uint8), np.frombuffer(source, np.uint8)
    if len(source) < _TWO_THREADS_BYTES_MIN or len(os.sched_getaffinity(0)) < 2:
        np.copyto(to, frm)
        return
    half = len(source) // 2
    helper = threading.Thread(target=np.copyto, args=(to[:half], frm[:half]))
    try:
        helper.start()
    except RuntimeError:  # The system gives no more threads.
        np.copyto(to, frm)
        return
    np.copyto(to[half:], frm[half:])
    helper.join()


def decode(view: bytes | memoryview, *, writable: bool = False) -> Any:
    """Return the value of a blob.

    Args:
        view: the whole blob. Arrays in the value refer to it and keep it alive if it is writable,
            and have memory of their own if it is not: either way they can be written to.
        writable: copy all buffers, also for arrays that were read-only when they were sent.

    Raises:
        OutOfMemoryError: there is no memory for a copy.
        SerializationError: the bytes are no blob of this version, or the value cannot be unpickled
            here (a module is missing, say). zray's own errors pass as they are.
    """
    try:
        if view[0] == _PICKLE_TAG and not writable:
            return _loads(view)
        return _decode_parts(memoryview(view), writable)
    except ZrayError:
        raise
    except MemoryError as error:
        raise _no_memory(len(view)) from error
    except Exception as error:
        if succeeds(partial(_decode_parts, memoryview(view), writable)):
            raise  # It came from outside: a time limit of the program, say.
        from .unreadable import unreadable

        raise unreadable(view, error) from error


# ------------------------------------------------------------------------------------- encoding


def _encode_carefully(value: Any) -> Encoded:
    """Encode with a collector open, for what pickles by itself: plainly if that will do."""
    refs = contained_refs.start()
    try:
        sent = dump_sending(value)
    except Exception:
        sent = None  # By value it may go.
    finally:
        contained_refs.stop(refs)
    if sent is None:
        return _encode_by_value(value)
    inband, buffers, sent_refs = sent
    return _assemble(inband, buffers, (*sent_refs, *refs))


def _encode_by_value(value: Any) -> Encoded:
    """Encode what takes code of the program along."""
    output = Output()
    refs = contained_refs.start()
    try:
        inband = dump_sending_by_value(value, output.keep)
        return _assemble(inband, output.buffers, tuple(refs))
    except NotInitializedError:
        raise  # A reference of a session that has ended: not a matter of pickling.
    except Exception as error:
        if succeeds(partial(dump_by_value, value, Output().keep)):
            raise  # It came from outside: a time limit of the program, say.
        raise _refusal(value, error) from error
    finally:
        contained_refs.stop(refs)


def _no_memory(nbytes: int) -> OutOfMemoryError:
    """What a copy of so many bytes is refused with."""
    return OutOfMemoryError(
        f"this process has no memory for another {nbytes} bytes: drop values that it does not need,"
        " or give it more memory"
    )


def _refusal(value: Any, error: Exception) -> ZrayError:
    from .inspect import refusal

    return refusal({"value": value}, f"a value of type {type(value).__qualname__}", error)


def _assemble(
    inband: bytes, buffers: Sequence[memoryview], refs: tuple[Any, ...], codec: int = _PICKLED
) -> Encoded:
    """Work out the size of the blob."""
    if not buffers:
        return _tuple(Encoded, (inband, (), refs, len(inband), codec))
    end = _HEADER.size + len(inband) + 8 * len(buffers)
    for buffer in buffers:
        end += -end % ALIGNMENT_BYTES + len(buffer)
    return _tuple(Encoded, (inband, tuple(buffers), refs, end, codec))


def _head(encoded: Encoded) -> bytes:
    """Everything before the first buffer, without padding."""
    inband, buffers = encoded.inband, encoded.buffers
    count = len(buffers)
    lengths = struct.pack(f"<{count}Q", *map(len, buffers))
    return _HEADER.pack(_TAG, _VERSION, encoded.codec, count, len(inband)) + inband + lengths


def _padded_head(inband: bytes, codec: int, buffer_bytes: int) -> bytes:
    """Return everything before the only buffer of a blob."""
    head = _HEADER.pack(_TAG, _VERSION, codec, 1, len(inband)) + inband
    return head + buffer_bytes.to_bytes(8 + -(len(head) + 8) % ALIGNMENT_BYTES, "little")


def _encode_bytes(value: bytes) -> Encoded:
    if len(value) < _DIRECT_BYTES_MIN:
        return pickled(value)
    return _assemble(b"", [memoryview(value)], (), _BYTES)


def _encode_bytearray(value: bytearray) -> Encoded:
    if len(value) < _DIRECT_BYTES_MIN:
        return pickled(value)
    return _assemble(b"", [memoryview(value)], (), _BYTEARRAY)


_DIRECT: dict[type[Any], Callable[[Any], Encoded]] = {
    bytes: _encode_bytes,
    bytearray: _encode_bytearray,
    Snapshot: Snapshot.encoded,
}
"""Types with a codec of their own."""


# ------------------------------------------------------------------------------------- decoding


def _decode_parts(view: memoryview, writable: bool) -> Any:
    """Decode a blob with buffers, or any blob into writable arrays."""
    if view[0] == _PICKLE_TAG:
        return _WritableUnpickler(io.BytesIO(view)).load()
    tag, version, codec, count, inband_len = _HEADER.unpack_from(view)
    if tag != _TAG or version != _VERSION:
        raise SerializationError(
            f"these bytes are no blob of version {_VERSION} (they begin with {bytes(view[:2])!r}): "
            "all processes of a cluster must run the same release of zray"
        )
    end = _HEADER.size + inband_len
    inband = view[_HEADER.size : end]
    if codec == _NDARRAY:
        start = end + 8
        memory = view[start + -start % ALIGNMENT_BYTES :]
        if writable or view.readonly:
            memory = _copy_of(memory)
        return arrays.rebuilt(bytes(inband), memory, writable=writable)
    if codec == _DATA and not count and end == len(view):  # Each call from outside is one.
        return decode_data(inband, (), writable=writable)
    buffers = [view[place] for place in _places(view, end, count)]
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


def _places(view: memoryview, end: int, count: int) -> list[slice]:
    """Return where the buffers of a blob lie whose pickle has this end."""
    lengths = struct.unpack_from(f"<{count}Q", view, end)
    end += 8 * count
    places: list[slice] = []
    for length in lengths:
        start = end + -end % ALIGNMENT_BYTES
        end = start + length
        places.append(slice(start, end))
    if end > len(view):
        raise SerializationError(f"a blob of {end} bytes was cut off at {len(view)}")
    return places


def _copy_of(buffer: memoryview) -> memoryview:
    if len(buffer) < _COPYTO_BYTES_MIN:
        return memoryview(bytearray(buffer))
    import numpy as np

    # numpy copies without the GIL and into huge pages: twice as fast as bytearray(buffer).
    copy: Any = np.array(np.frombuffer(buffer, np.uint8))
    return memoryview(copy)


class _WritableUnpickler(pickle.Unpickler):
    """Unpickles arrays so that they can be written to, even those that were read-only before."""

    def find_class(self, module: str, name: str, /) -> Any:
        found = super().find_class(module, name)
        if found is _join_parts:
            return partial(found, writable=True)
        by_numpy = name == "_frombuffer" and module.startswith("numpy.")
        if by_numpy or found is arrays.array:
            return lambda *arguments: _writable(found(*arguments))
        return found


def _writable(array: Any) -> Any:
    return array if array.flags.writeable else array.copy(order="K")
