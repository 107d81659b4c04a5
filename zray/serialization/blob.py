"""The blob: the one byte layout of a value, in memory, on the wire and in a spill file.

What    A value without large buffers is its pickle (protocol 5, first byte 0x80) and nothing else.
        Any other blob is
            0x01, version, codec, 0   u32 buffer count   u64 in-band length   (16 bytes)
            in-band bytes, u64 length of each buffer, buffers
        little-endian, each buffer at a multiple of 64 bytes from the blob's start.
        Codec 0 is a pickle with its out-of-band buffers, 1 a plain C-contiguous ndarray,
        2 bytes, 3 bytearray, 4 data without any pickle (data.py).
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
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.signals.steps import succeeds

from . import arrays, collector, numbered, small_arrays
from .collector import open_collectors
from .data import decode_data
from .reducers import dump_by_value
from .sending import INBAND_BUFFER_BYTES_MAX, Output, dump_sending, dump_sending_by_value

ALIGNMENT_BYTES = 64
_DIRECT_BYTES_MIN = 64 * 1024
"""bytes from this size on skip the pickle; below, the pickle is a blob without a second copy."""
_COPYTO_BYTES_MIN = 64 * 1024
"""From this size on numpy copies, because it lets go of the GIL; below, a slice is faster."""
_ALIKE_BYTES_MAX = INLINE_BYTES_MAX - 1024
"""With what describes it such an array rides in a message still."""
_TWO_THREADS_BYTES_MIN = 16 << 20
"""From this size on a second thread copies half: 1.4 times as fast on two cores; below 16 MiB the
data is in the processor's cache and the thread's start eats the gain."""

_TAG = 0x01  # zray/protocol/outcome.py tells a blob by it.
_VERSION = 1
_PICKLED, _NDARRAY, _BYTES, _BYTEARRAY, _DATA = range(5)
_PICKLE_TAG = 0x80
_ARRAY_HEAD = bytes((_TAG, _VERSION, _NDARRAY))
_HEADER = struct.Struct("<BBBxIQ")
_ATOMS = frozenset((int, str, float, bool, type(None)))
numbered.register()
_dumps, _loads = pickle.dumps, pickle.loads
_PickleBuffer = pickle.PickleBuffer
_tuple = tuple.__new__


Read = Callable[[bytes | memoryview, list[memoryview]], Any]


class Encoded(NamedTuple):
    """A value on its way into a blob. Its buffers are the value's own memory, not copies."""

    inband: bytes
    buffers: tuple[memoryview, ...]
    refs: tuple[Any, ...]
    nbytes: int
    codec: int = _PICKLED
    head: bytes = b""
    """All that stands before its one buffer, where that is known: see of_array()."""

    def to_parts(self) -> list[bytes | memoryview]:
        """Return the blob as bytes that follow each other; its buffers are not copied."""
        if self.head:
            return [self.head, *self.buffers]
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

    @staticmethod
    def small_array(value: Any) -> bytes | None:
        """Return an array for a message as bytes at once; None: encode() has to look at it."""
        if type(value) is not arrays.array_type or value.nbytes > _ALIKE_BYTES_MAX:
            return None
        return small_arrays.write(value, _SMALL, _write_first)

    @staticmethod
    def of_array(
        array: Any, known: dict[Any, Encoded], encode_first: Callable[[Any], Encoded | None]
    ) -> Encoded | None:
        """Encode an array, or a call with one, like others of its shape: only the memory differs.

        Args:
            array: of numpy.
            known: what was encoded before, by what such arrays have in common.
            encode_first: encodes one where nothing is known.
        """
        flags, dtype = array.flags, array.dtype
        if not flags.c_contiguous or not flags.writeable or dtype.metadata:
            return encode_first(array)
        alike = (dtype, array.shape)
        like = known.get(alike)
        if like is not None:
            inband, _none, refs, nbytes, codec, head = like
            buffers = (_PickleBuffer(array).raw(),)
            return _tuple(Encoded, (inband, buffers, refs, nbytes, codec, head))
        encoded = encode_first(array)
        if encoded is not None and len(encoded.buffers) == 1 and dtype.kind in _NUMBERS:
            head = _head(encoded)
            encoded = encoded._replace(head=head + bytes(-len(head) % ALIGNMENT_BYTES))
            if len(known) >= _ALIKE_MAX:
                known.clear()
            known[alike] = encoded._replace(buffers=())
        return encoded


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
        return _tuple(Encoded, (inband, (), (), len(inband), _PICKLED, b""))
    if kind in _DIRECT:
        direct = _DIRECT[kind](value)
        if direct is not None:
            return direct
    if not arrays.reducers and arrays.learn():
        _DIRECT[arrays.array_type] = _encode_array
        return encode(value)  # It may be an array itself.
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
    return _tuple(Encoded, (inband, (), refs, len(inband), _PICKLED, b""))


def pickled(value: Any) -> Encoded:
    """Encode plain data, without a look for anything else."""
    inband = _dumps(value, 5)
    return _tuple(Encoded, (inband, (), (), len(inband), _PICKLED, b""))


def _write_first(value: Any) -> bytes:
    return to_bytes(encode(value))


def to_bytes(encoded: Encoded) -> bytes:
    """Return the blob as bytes; no copy where it has no buffers."""
    if encoded.head:
        return encoded.head + encoded.buffers[0]
    return b"".join(encoded.to_parts()) if encoded.buffers else encoded.inband


def write_into(encoded: Encoded, dest: memoryview) -> None:
    """Write the blob to `dest`, a writable flat view of exactly `encoded.nbytes` bytes."""
    if encoded.head:
        start = len(encoded.head)
        dest[:start] = encoded.head
        copy_into(dest[start:], encoded.buffers[0])
        return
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
        if len(view) == _alike.nbytes and type(view) is bytes:
            made = _alike.read(view)
            if made is not None:
                return made
        is_short = INBAND_BUFFER_BYTES_MAX <= len(view) < _COPYTO_BYTES_MIN
        if is_short and type(view) is bytes and view[:3] == _ARRAY_HEAD:
            return _copied_array(view, writable)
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


def made_anew(
    value: Any, view_again: Callable[[memoryview], memoryview | None], *, writable: bool = False
) -> Any:
    """Return a value as a reader would get it who was sent this one: they share nothing.

    Args:
        value: what is pickled, and unpickled at once.
        view_again: returns memory that holds what a buffer held when it came, as a view of its
            own; None where it has to be copied.
        writable: as for decode().
    """
    encoded = encode(value)
    if encoded.codec == _BYTES:
        return value
    buffers: list[memoryview] = []
    for buffer in encoded.buffers:
        own = None if writable else view_again(buffer)
        buffers.append(_copy_of(buffer) if own is None else own)
    if encoded.codec == _NDARRAY:
        return _rebuild_array(encoded.inband, buffers[0], 0, writable)
    if encoded.codec == _BYTEARRAY:
        return bytearray(buffers[0])
    if writable:
        return _WritableUnpickler(io.BytesIO(encoded.inband), buffers=buffers).load()
    return _loads(encoded.inband, buffers=buffers)


def reader(view: memoryview) -> Callable[[memoryview], Any] | None:
    """Return what reads this blob again from other views of the same bytes; None: decode() has to.

    Where its parts lie, and the shape of an array, need not be looked up for each reader.
    """
    if view[0] != _TAG or view.readonly or view[2] not in (_NDARRAY, _PICKLED):
        return None
    _tag, _version, codec, count, inband_len = _HEADER.unpack_from(view)
    end = _HEADER.size + inband_len
    inband, places = slice(_HEADER.size, end), _places(view, end, count)
    if codec == _NDARRAY:
        return arrays.reader(bytes(view[inband]), places[0].start)

    def read(again: memoryview) -> Any:
        try:
            return _loads(again[inband], buffers=map(again.__getitem__, places))
        except Exception:
            decode(again)  # This says what can't be rebuilt.
            raise

    return read


def read_with(view: bytes | memoryview, read: Read) -> Any:
    """Return what `read` makes of a blob's pickle and its buffers."""
    view = memoryview(view)
    return read(view, []) if view[0] == _PICKLE_TAG else _decode_parts(view, False, read)


def written_with(write: Callable[[Callable[[pickle.PickleBuffer], bool]], bytes]) -> Encoded:
    """Return what `write` has pickled; it is given what decides which buffers stay outside."""
    output = Output()
    return _assemble(write(output.keep), output.buffers, ())


def rebuilt(encoded: Encoded, *, writable: bool = False) -> Any:
    """Return the value of a pickle that was read from a blob; its arrays refer to the buffers."""
    if writable:
        buffers = [_copy_of(buffer) for buffer in encoded.buffers]
        return _WritableUnpickler(io.BytesIO(encoded.inband), buffers=buffers).load()
    return _loads(encoded.inband, buffers=encoded.buffers)


# ------------------------------------------------------------------------------------- encoding


def _encode_carefully(value: Any) -> Encoded:
    """Encode with a collector open, for what pickles by itself: plainly if that will do."""
    refs = collector.start()
    try:
        sent = dump_sending(value)
    except Exception:
        sent = None  # By value it may go.
    finally:
        collector.stop(refs)
    if sent is None:
        return _encode_by_value(value)
    return _assemble(sent[0], sent[1], (*sent[2], *refs))


def _encode_by_value(value: Any) -> Encoded:
    """Encode what takes code of the program along."""
    output = Output()
    refs = collector.start()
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
        collector.stop(refs)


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
        return _tuple(Encoded, (inband, (), refs, len(inband), codec, b""))
    end = _HEADER.size + len(inband) + 8 * len(buffers)
    for buffer in buffers:
        end += -end % ALIGNMENT_BYTES + len(buffer)
    return _tuple(Encoded, (inband, tuple(buffers), refs, end, codec, b""))


def _head(encoded: Encoded) -> bytes:
    """Everything before the first buffer, without padding."""
    inband, buffers = encoded.inband, encoded.buffers
    count = len(buffers)
    lengths = struct.pack(f"<{count}Q", *map(len, buffers))
    return _HEADER.pack(_TAG, _VERSION, encoded.codec, count, len(inband)) + inband + lengths


def _encode_bytes(value: bytes) -> Encoded | None:
    if len(value) < _DIRECT_BYTES_MIN:
        return pickled(value)
    return _assemble(b"", [memoryview(value)], (), _BYTES)


def _encode_bytearray(value: bytearray) -> Encoded | None:
    if len(value) < _DIRECT_BYTES_MIN:
        return pickled(value)
    return _assemble(b"", [memoryview(value)], (), _BYTEARRAY)


def _encode_array(value: Any) -> Encoded | None:
    return Encoded.of_array(value, _ARRAYS, _encode_first_array)


def _encode_first_array(value: Any) -> Encoded | None:
    found = arrays.described(value)
    return None if found is None else _assemble(found[0], [found[1]], (), _NDARRAY)


_NUMBERS = "biufc"
"""Kinds of dtypes that lend their memory, and of which there is nothing to know but the name."""
_ALIKE_MAX = 1000
_ARRAYS: dict[Any, Encoded] = {}
"""Blobs of arrays, by what many arrays have in common."""
_SMALL: small_arrays.Around = {}
_alike = small_arrays.Alike()
"""The last small one that was read."""


_DIRECT: dict[type[Any], Callable[[Any], Encoded | None]] = {
    bytes: _encode_bytes,
    bytearray: _encode_bytearray,
}
"""Types with a codec of their own. numpy.ndarray joins once the program has imported numpy."""


# ------------------------------------------------------------------------------------- decoding


def _decode_parts(view: memoryview, writable: bool, read: Read | None = None) -> Any:
    """Decode a blob with buffers, or any blob into writable arrays, or as `read` does."""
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
        return _rebuild_array(bytes(inband), view, start + -start % ALIGNMENT_BYTES, writable)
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
    if read is not None:
        return read(inband, buffers)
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


def _rebuild_array(head: bytes, view: memoryview, start: int, writable: bool) -> Any:
    if not (writable or view.readonly):
        return arrays.rebuilt(head, view, start, writable=writable)
    made = arrays.rebuilt(head, _copy_of(view[start:]), 0, writable=writable)
    if made.nbytes < INBAND_BUFFER_BYTES_MAX and made.flags.writeable and not writable:
        global _alike
        _alike = small_arrays.Alike.to(bytes(view), start, made)
    return made


def _copied_array(blob: bytes, writable: bool) -> Any:
    """Return an array that came in a message, over a copy of the whole blob: that is quickest."""
    end = _HEADER.size + _HEADER.unpack_from(blob)[4]
    start = end + 8 + -(end + 8) % ALIGNMENT_BYTES
    return arrays.rebuilt(blob[_HEADER.size : end], bytearray(blob), start, writable=writable)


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
        by_numpy = name == "_frombuffer" and module.startswith("numpy.")
        if by_numpy or found is arrays.array:
            return lambda *arguments: _writable(found(*arguments))
        return found


def _writable(array: Any) -> Any:
    return array if array.flags.writeable else array.copy(order="K")
