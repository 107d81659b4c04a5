"""msgpack with types: packb for plain values, unpackb for what a peer sent.

What    The functions of msgpack that zray uses, declared as what they are, and a quicker one for
        lists of long bytes.
Never   packs anything but plain types: user values are pickled (zray/serialization).
"""

import struct
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgpack

from zray.errors import RemoteProtocolError

_Packer: Any = msgpack.Packer
_LENGTH32 = struct.Struct(">BI")
"""What stands before a list, or before bytes, whatever their length."""
_LONG_BYTES_MIN = 1024


def packb(value: Any) -> bytes:
    """Return a value's bytes: msgpack.packb() without options, for two thirds of its time."""
    packed: bytes = _Packer().pack(value)
    return packed


def packer() -> Callable[[Any], bytes]:
    """Return what does as packb() does in two thirds of its time, for one thread alone."""
    pack: Callable[[Any], bytes] = _Packer().pack
    return pack


def pack_bytes(values: Sequence[bytes]) -> bytes:
    """Return what packb() does for a list of bytes; where they are long, in a third of the time.

    The packer copies each as often as its buffer has to grow. The first one tells for all: they
    are of calls of one function.
    """
    if not values or len(values[0]) < _LONG_BYTES_MIN:
        return packb(values)
    parts = [_LENGTH32.pack(0xDD, len(values))]
    for value in values:
        parts += (_LENGTH32.pack(0xC6, len(value)), value)
    return b"".join(parts)


unpackb = cast("Callable[..., Any]", msgpack.unpackb)


def unpack_plain(packed: bytes) -> Any:
    """Return what msgpack has packed.

    Raises:
        RemoteProtocolError: the bytes are not msgpack.
    """
    try:
        return unpackb(packed, strict_map_key=False)
    except Exception as error:  # msgpack raises a dozen types for malformed input
        raise RemoteProtocolError(f"bytes that are not msgpack: {error}") from None
