"""Messages to bytes and back.

What    A header is a msgpack array [version, kind, payload_count, *fields]. Reading checks the
        version, the kind and the number of fields, so that a rule never sees a short message.
Never   opens a payload frame.
Spec    docs/reference/protocol.md.
"""

from functools import partial
from typing import Any

from zray.errors import LocalProtocolError, RemoteProtocolError
from zray.interrupts.atomic import succeeds

from .limits import CHANNEL_MESSAGE_BYTES_MAX, PROTOCOL_VERSION
from .messages import MESSAGES
from .packing import packb, unpackb
from .peer_messages import LINK_MESSAGES
from .schema import LinkMessage, Message
from .sizes import check_size

KIND, PAYLOAD_COUNT, FIELDS = 1, 2, slice(3, None)
"""The parts of an unpacked header. Handlers take the fields as named parameters."""

_ROWS: tuple[Message | LinkMessage, ...] = (*MESSAGES, *LINK_MESSAGES)
_FIELD_COUNT = {row.kind: len(row.fields) for row in _ROWS}
_NAMES = {row.kind: row.name for row in _ROWS}
_BEGINNINGS = {
    packb([PROTOCOL_VERSION, kind, 0, *[None] * count])[:3]
    for kind, count in _FIELD_COUNT.items()
    if kind < 0x80 and count < 13
}
"""Of headers with the right number of fields: what one byte each says of array, version, kind."""
_unpack = unpackb


def pack(kind: int, *fields: Any, payloads: int = 0) -> bytes:
    """Return the header frame of a message with ``payloads`` frames behind it.

    Raises LocalProtocolError where it is longer than who reads it takes: he would hang up.
    """
    # Not a shared Packer, though it saves 0.2 us: the collector may run a __del__ that packs.
    header = packb((PROTOCOL_VERSION, kind, payloads, *fields))
    if len(header) > CHANNEL_MESSAGE_BYTES_MAX:
        check_size(_NAMES[kind], len(header), CHANNEL_MESSAGE_BYTES_MAX, refusal=LocalProtocolError)
    return header


def other_version(header: bytes) -> tuple[int, int, dict[str, Any]] | None:
    """Return (version, kind, details) of a greeting in another version; None: it is none.

    Greetings of all versions are [version, kind, 0, details], with which one can answer.
    """
    try:
        message = _unpack(header, strict_map_key=False)
    except Exception:  # msgpack raises a dozen types for malformed input
        return None
    if type(message) is not list or len(message) != 4 or message[0] == PROTOCOL_VERSION:
        return None
    version, kind, count, details = message
    if type(version) is not int or type(kind) is not int or count != 0 or type(details) is not dict:
        return None
    return version, kind, details


def packed_kind(header: bytes) -> int | None:
    """Return the byte that holds a kind below 128, also of a header that unpack() rejects."""
    return header[2] if len(header) > 2 else None


def unpack(header: bytes) -> list[Any]:
    """Return [version, kind, payload_count, *fields] of a well-formed header.

    Raises RemoteProtocolError where the bytes are no header of this version.
    """
    try:
        if header[:3] in _BEGINNINGS and header[3] < 0x80:  # As mostly: all below holds.
            message: list[Any] = _unpack(header, strict_map_key=False)
            return message
        message = _unpack(header, strict_map_key=False)
    except Exception as error:  # msgpack raises a dozen types for malformed input
        if succeeds(partial(_unpack, header)):
            raise
        raise RemoteProtocolError(f"a header that is not msgpack: {error}") from None
    if type(message) is not list or len(message) < 3 or message[0] != PROTOCOL_VERSION:
        raise RemoteProtocolError(f"not a zray header of version {PROTOCOL_VERSION}")
    kind = message[KIND]
    expected = _FIELD_COUNT.get(kind) if type(kind) is int else None
    if expected is None or type(message[PAYLOAD_COUNT]) is not int:
        raise RemoteProtocolError(f"unknown message kind {kind!r}")
    if len(message) != expected + 3:
        name = _NAMES[kind]
        raise RemoteProtocolError(f"{name} has {len(message) - 3} fields, not {expected}")
    return message
