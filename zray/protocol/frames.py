"""Encodes and decodes message headers.

A header is the msgpack array ``[kind, *fields]``, as in codec.py.
"""

from functools import partial
from typing import Any

from zray.errors import LocalProtocolError, RemoteProtocolError
from zray.interrupts.atomic import succeeds_on_retry

from .limits import CHANNEL_MESSAGE_BYTES_MAX, PROTOCOL_VERSION
from .packing import packb, unpackb
from .peer_messages import LINK_HELLO, PEER_ROWS
from .sizes import check_size

KIND, PAYLOAD_COUNT, FIELDS = 1, 2, slice(3, None)
"""The indexes into an unpacked header. Handlers take the fields as named parameters."""

_ROWS = PEER_ROWS.values()
_FIELD_COUNT = {row.kind: len(row.fields) for row in _ROWS}
_NAMES = {row.kind: row.name for row in _ROWS}
_unpack = unpackb


def pack(kind: int, *fields: Any, payloads: int = 0) -> bytes:
    """Return the header frame of a message that is followed by ``payloads`` frames.

    Raises:
        LocalProtocolError: the header is too large. The receiver would close the connection.
    """
    # A shared Packer would save 0.2 us, but the garbage collector may run a __del__ that packs.
    header = packb((PROTOCOL_VERSION, kind, 0, *fields) if kind == LINK_HELLO else (kind, *fields))
    if len(header) > CHANNEL_MESSAGE_BYTES_MAX:
        check_size(
            _NAMES[kind], len(header), CHANNEL_MESSAGE_BYTES_MAX, error_type=LocalProtocolError
        )
    return header


def parse_other_version(header: bytes) -> tuple[int, int, dict[str, Any]] | None:
    """Return (version, kind, details) of a handshake in another protocol version, or None.

    The handshake is [version, kind, 0, details] in all versions, so the receiver can always reply.
    """
    try:
        message = _unpack(header, strict_map_key=False)
    except Exception:  # msgpack raises a dozen types for malformed input.
        return None
    if type(message) is not list or len(message) != 4 or message[0] == PROTOCOL_VERSION:
        return None
    version, kind, count, details = message
    if type(version) is not int or type(kind) is not int or count != 0 or type(details) is not dict:
        return None
    return version, kind, details


def unpack(header: bytes) -> list[Any]:
    """Return [version, kind, payload_count, *fields] of a well-formed header.

    Raises:
        RemoteProtocolError: the bytes are not a header of this protocol version.
    """
    try:
        message = _unpack(header, strict_map_key=False)
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        if succeeds_on_retry(partial(_unpack, header)):
            raise
        raise RemoteProtocolError(f"a header that is not msgpack: {error}") from None
    if type(message) is not list or not message:
        raise RemoteProtocolError(f"not a zray header of version {PROTOCOL_VERSION}")
    is_handshake = len(message) == 4 and message[1:3] == [LINK_HELLO, 0]
    if not (is_handshake and (message[0] == PROTOCOL_VERSION or type(message[-1]) is dict)):
        message = [PROTOCOL_VERSION, message[0], 0, *message[1:]]
    elif message[0] != PROTOCOL_VERSION:
        raise RemoteProtocolError(f"not a zray header of version {PROTOCOL_VERSION}")
    kind = message[KIND]
    expected = _FIELD_COUNT.get(kind) if type(kind) is int else None
    if expected is None or type(message[PAYLOAD_COUNT]) is not int:
        raise RemoteProtocolError(f"unknown message kind {kind!r}")
    if len(message) != expected + 3:
        name = _NAMES[kind]
        raise RemoteProtocolError(f"{name} has {len(message) - 3} fields, not {expected}")
    return message
