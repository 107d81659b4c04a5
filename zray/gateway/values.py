"""Values at the gateway: MessagePack outside, and inside what no reader unpickles.

What    Arguments go on as they came, between a few bytes that make them a blob of data. Results
        become MessagePack, and their arrays of numbers buffers beside it. Errors become a map.
Never   opens arguments; makes a result of what is no data.
Spec    docs/reference/gateway.md, "Values"; zray/serialization/safe_codec.py.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import msgpack

from zray.errors import SerializationError, TaskError
from zray.protocol.limits import GATEWAY_BUFFERS_MAX
from zray.serialization.safe_codec import data_blob

Buffer = bytes | memoryview

_ARRAY = 5
"""The extension of arrays: [dtype, shape, number of its buffer]."""

_BY_POSITION, _BY_NAME = (b"\x92", b"\x80"), (b"\x92\x90", b"")
"""What stands around arguments in a call's blob: [arguments, {}], or [[], arguments]."""

_AROUND = {
    **dict.fromkeys([bytes([first]) for first in (*range(0x90, 0xA0), 0xDC, 0xDD)], _BY_POSITION),
    **dict.fromkeys([bytes([first]) for first in (*range(0x80, 0x90), 0xDE, 0xDF)], _BY_NAME),
}
"""By the first byte of the arguments: a MessagePack array, or a map."""

_KEPT_BYTES_MAX = 1 << 20
_MESSAGE_CHARACTERS_MAX = 10_000


def call_blob(arguments: bytes, buffers: Sequence[Buffer] = ()) -> bytes:
    """Return a client's arguments as the blob of a call.

    Whatever else the bytes hold, nothing but these arguments can come of them: a blob with less or
    more than one value between its head and its tail has no reader.

    Raises SerializationError where they are neither a MessagePack array nor a map.
    """
    around = _AROUND.get(arguments[:1])
    if around is None:
        raise SerializationError(
            "arguments are a MessagePack array (by position) or a map (by name), and these begin"
            f" with {bytes(arguments[:1])!r}"
        )
    if len(buffers) > GATEWAY_BUFFERS_MAX:
        raise SerializationError(
            f"a call with {len(buffers)} buffers, and {GATEWAY_BUFFERS_MAX} are the most: stack the"
            " arrays"
        )
    before, after = around
    return data_blob(before + arguments + after, buffers)


class Results:
    """Writes results, one after the other, with a packer that is made once."""

    def __init__(self) -> None:
        self.buffers: list[Buffer] = []
        """Of the arrays in the value that pack() has returned last; for the caller to take."""
        self.pack = self._packer()

    def _packer(self) -> Callable[[Any], bytes]:
        pack: Callable[[Any], bytes] = msgpack.Packer(default=self._other, datetime=True).pack
        return pack

    def frames(self, value: Any) -> tuple[Buffer, ...]:
        """Return a result as it is sent: MessagePack, and a frame for each array.

        Raises SerializationError where a part of it is no data; the message names its type.
        """
        try:
            packed = self.pack(value)
        except SerializationError:
            self.buffers = []
            raise
        except (
            Exception
        ) as error:  # A class of the program's own may be a dict, and raise anything.
            self.buffers = []
            raise SerializationError(f"the result can't be sent as data: {error}") from error
        if len(packed) > _KEPT_BYTES_MAX:  # The packer's own memory never shrinks.
            self.pack = self._packer()
        if not self.buffers:
            return (packed,)
        buffers, self.buffers = self.buffers, []
        return (packed, *buffers)

    def _other(self, part: Any) -> Any:
        """Return what MessagePack has for a value that it does not know."""
        if isinstance(part, (set, frozenset)):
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
                f"an array of dtype {part.dtype} is no data: return one of numbers, strings or"
                " times, or a list"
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
            f"an int of {part.bit_length()} bits, and MessagePack has 64: return text or a float"
        )
    kind = type(part)
    if getattr(part, "tzinfo", kind) is None:
        raise SerializationError(
            f"{part!r} has no time zone, without which it is no data: give it one"
        )
    raise SerializationError(
        f"{kind.__module__}.{kind.__qualname__} is no data: return numbers, text, bytes, lists,"
        " dicts or numpy arrays"
    )


def error_map(error: BaseException) -> dict[str, str]:
    """Return what a client is told of an error: its type and its message, and no traceback."""
    if isinstance(error, TaskError):
        # Itself, as the user's exception may have fields of these names.
        report: TaskError = vars(error).get("task_error", error)
        kind, _colon, line = report.summary.partition(": ")
        if type(report.cause).__name__ != kind:  # Its class is one of the program's, and not here.
            return {"type": _sendable(kind), "message": _sendable(line)}
        assert report.cause is not None
        error = report.cause
    try:
        text = str(error)
    except Exception as broken:
        text = f"its __str__ raised {type(broken).__name__}"
    return {"type": type(error).__name__, "message": _sendable(text)}


def _sendable(text: str) -> str:
    """Return text that every reader takes for UTF-8, and not a book."""
    return text[:_MESSAGE_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
