"""Encodes the arguments, results and errors that cross the gateway.

A client's MessagePack arguments are not decoded here. They are wrapped into a data blob
(zray/serialization/safe_codec.py), which no worker unpickles. A result becomes MessagePack, with a
separate frame for each array, and an error becomes a map.
"""

import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgpack

from zray.errors import SerializationError, TaskError
from zray.protocol import knobs
from zray.protocol.limits import GATEWAY_BUFFERS_MAX
from zray.protocol.sizes import truncated
from zray.serialization.containers import SETS
from zray.serialization.safe_codec import NotData, data_blob

Buffer = bytes | memoryview

_ARRAY = 5
"""The MessagePack extension type of an array: [dtype, shape, buffer index]."""

_BY_POSITION, _BY_NAME = (b"\x92", b"\x80"), (b"\x92\x90", b"")
"""The prefix and suffix that turn the arguments into [arguments, {}] or [[], arguments]."""

_WRAPPERS = {
    **dict.fromkeys([bytes([first]) for first in (*range(0x90, 0xA0), 0xDC, 0xDD)], _BY_POSITION),
    **dict.fromkeys([bytes([first]) for first in (*range(0x80, 0x90), 0xDE, 0xDF)], _BY_NAME),
}
"""The wrapper for each first byte of a MessagePack array or map."""

_PACKER_BYTES_MAX = knobs.rebuilds(1 << 20, tiny=64)
"""After a larger result, the packer and its buffer are replaced."""
_MESSAGE_CHARACTERS_MAX = knobs.counts(10_000)
"""The length of an error's message for a client. A longer one ends with an ellipsis."""


def call_blob(arguments: bytes, buffers: Sequence[Buffer] = ()) -> bytes:
    """Wrap a client's arguments into the blob of a call.

    Malformed bytes cannot inject anything, because the decoder rejects a blob that does not have
    exactly one value between the prefix and the suffix. Raises SerializationError if the arguments
    are neither an array nor a map.
    """
    wrapper = _WRAPPERS.get(arguments[:1])
    if wrapper is None:
        raise SerializationError(
            "arguments are a MessagePack array (by position) or a map (by name), and these begin"
            f" with {bytes(arguments[:1])!r}"
        )
    if len(buffers) > GATEWAY_BUFFERS_MAX:
        knobs.reached("GATEWAY_BUFFERS_MAX")
        raise SerializationError(
            f"a call has {len(buffers)} buffers, and the limit is {GATEWAY_BUFFERS_MAX}:"
            " stack the arrays"
        )
    prefix, suffix = wrapper
    return data_blob(prefix + arguments + suffix, buffers)


class ResultEncoder:
    """Encodes results with a reusable packer."""

    def __init__(self) -> None:
        self.buffers: list[Buffer] = []
        """The buffers of the arrays in the value that pack() encoded last."""
        self.pack = self._packer()

    def _packer(self) -> Callable[[Any], bytes]:
        pack: Callable[[Any], bytes] = msgpack.Packer(default=self._convert, datetime=True).pack
        return pack

    def frames(self, value: Any) -> tuple[Buffer, ...]:
        """Return a result as MessagePack, followed by a frame for each array.

        Raises a SerializationError that names the type of any part that is not plain data.
        """
        try:
            packed = self.pack(value)
        except SerializationError:
            self.buffers = []
            raise
        except Exception as error:  # A user's dict subclass may raise anything.
            self.buffers = []
            raise SerializationError(f"the result can't be sent as data: {error}") from error
        if len(packed) > _PACKER_BYTES_MAX:  # The packer's buffer never shrinks.
            knobs.reached("_PACKER_BYTES_MAX")
            self.pack = self._packer()
        if not self.buffers:
            return (packed,)
        buffers, self.buffers = self.buffers, []
        return (packed, *buffers)

    def _convert(self, part: Any) -> Any:
        """Convert a value that MessagePack does not support."""
        if isinstance(part, SETS):
            return list(part)
        if type(part) is complex:
            return self._array("<c16", [], struct.pack("<dd", part.real, part.imag))
        numpy = sys.modules.get("numpy")
        if numpy is not None and isinstance(part, numpy.generic):
            plain = part.item()
            if type(plain) in (bool, int, float):
                return plain
            part = numpy.asarray(part)
        if numpy is None or type(part) is not numpy.ndarray:
            _refuse(part)
        if part.dtype.kind not in "biufcmMSU":
            raise SerializationError(
                f"an array of dtype {part.dtype} is not plain data: return an array of"
                " numbers, strings or times, or a list"
            )
        flat = numpy.ascontiguousarray(part).reshape(-1)
        memory = flat.view(numpy.uint8).data if part.nbytes else b""
        return self._array(part.dtype.str, list(part.shape), memory)

    def _array(self, dtype: str, shape: list[int], memory: Buffer) -> Any:
        self.buffers.append(memory)
        return msgpack.ExtType(_ARRAY, msgpack.packb([dtype, shape, len(self.buffers) - 1]))


def _refuse(part: Any) -> NoReturn:
    if type(part) is int:
        raise SerializationError(
            f"an int of {part.bit_length()} bits exceeds MessagePack's 64: return text or a float"
        )
    kind = type(part)
    name = part.class_name if kind is NotData else f"{kind.__module__}.{kind.__qualname__}"
    if getattr(part, "tzinfo", kind) is None:
        raise SerializationError(f"{part!r} has no time zone, so it can't be sent: give it one")
    raise SerializationError(
        f"{name} is not plain data: return numbers, text, bytes, lists, dicts or numpy arrays"
    )


def error_map(error: BaseException) -> dict[str, str]:
    """Return an error's type and message for a client, without the traceback."""
    if isinstance(error, TaskError):
        # Use the TaskError itself, because the user's exception may shadow its fields.
        report: TaskError = vars(error).get("task_error", error)
        kind, _colon, line = report.summary.partition(": ")
        if type(report.cause).__name__ != kind:  # The user's exception class is not available here.
            return {"type": _sendable(kind), "message": _sendable(line)}
        assert report.cause is not None
        error = report.cause
    try:
        text = str(error)
    except Exception as broken:
        text = f"its __str__ raised {type(broken).__name__}"
    return {"type": type(error).__name__, "message": _sendable(text)}


def _sendable(text: str) -> str:
    """Return the text truncated, and as valid UTF-8."""
    text = truncated(
        text, _MESSAGE_CHARACTERS_MAX, lambda: knobs.reached("_MESSAGE_CHARACTERS_MAX")
    )
    return text.encode(errors="backslashreplace").decode()
