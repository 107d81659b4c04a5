"""Typed wrappers around msgpack, for plain values only.

User values are pickled instead (zray/serialization).
"""

import reprlib
import struct
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgpack

from zray.errors import OptionError, RemoteProtocolError

from . import knobs

_Packer: Any = msgpack.Packer
_LENGTH32 = struct.Struct(">BI")
"""The msgpack header of an array or a byte string, with a 32-bit length."""
_LONG_BYTES_MIN = knobs.tunes(1024)
"""A list whose first value is shorter is packed by msgpack."""


def packb(value: Any) -> bytes:
    """Do as msgpack.packb() without options does, in two thirds of the time."""
    try:
        packed: bytes = _Packer().pack(value)
    except UnicodeEncodeError as error:
        raise encoding_error(error) from None
    return packed


def encode_text(text: str) -> bytes:
    """Return a name or key in UTF-8, or raise OptionError."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise encoding_error(error) from None


def encoding_error(error: UnicodeEncodeError) -> OptionError:
    """Return the error for a name or key with surrogates, which no message can carry."""
    return OptionError(
        f"{reprlib.repr(error.object)} is not valid Unicode text, like a file name that is not"
        " UTF-8. Pass ascii() of it, or os.fsencode() of it where bytes are allowed"
    )


def pack_os_strings(value: Any) -> bytes:
    """Pack a value whose strings may not be UTF-8, such as the arguments of a command."""
    packed: bytes = _Packer(unicode_errors="surrogateescape").pack(value)
    return packed


def packer() -> Callable[[Any], bytes]:
    """Return a function like packb() that is a third faster again, but is not thread-safe."""
    pack: Callable[[Any], bytes] = _Packer().pack
    return pack


def pack_bytes(values: Sequence[bytes]) -> bytes:
    """Pack a list of byte strings as packb() does, three times faster if they are long.

    The msgpack packer copies its buffer each time that it grows. Only the first value's length is
    checked, because all values come from calls of one function.
    """
    if not values or len(values[0]) < _LONG_BYTES_MIN:
        return packb(values)
    parts = [_LENGTH32.pack(0xDD, len(values))]
    for value in values:
        parts += (_LENGTH32.pack(0xC6, len(value)), value)
    return b"".join(parts)


unpackb = cast("Callable[..., Any]", msgpack.unpackb)


def unpack_plain(packed: bytes) -> Any:
    """Unpack msgpack bytes from a peer.

    Raises:
        RemoteProtocolError: the bytes are not msgpack.
    """
    try:
        return unpackb(packed, strict_map_key=False)
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        raise RemoteProtocolError(f"bytes that are not msgpack: {error}") from None
