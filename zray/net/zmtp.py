"""Encodes and decodes ZeroMQ's wire format: ZMTP 3.1 (RFC 37) with the NULL mechanism."""

import struct
from collections.abc import Sequence

from zray.errors import LocalProtocolError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.limits import SOCKET_MESSAGE_BYTES_MAX

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
MORE, LONG, COMMAND = 1, 2, 4
LENGTH = struct.Struct(">Q")
Message = tuple[bytes, bytes, list[bytes]]
"""(sender, header, payloads)."""


LAST_SHORT = tuple(bytes((0, length)) for length in range(256))
"""The prefixes of short final frames, indexed by length."""
MORE_SHORT = tuple(bytes((MORE, length)) for length in range(256))
"""The prefixes of short frames that another frame follows, indexed by length."""


def prefix(flags: int, length: int) -> bytes:
    """Return the wire prefix of a frame of this length."""
    if length < 256:
        return bytes((flags, length))
    if length > SOCKET_MESSAGE_BYTES_MAX:  # The receiver would close the connection in silence.
        knobs.reached("SOCKET_MESSAGE_BYTES_MAX")
        raise LocalProtocolError(
            f"a frame has {length} bytes, but the limit is {SOCKET_MESSAGE_BYTES_MAX}: put() the"
            " data, and pass its reference"
        )
    return bytes((flags | LONG,)) + LENGTH.pack(length)


def frame(flags: int, body: bytes) -> bytes:
    return prefix(flags, len(body)) + body


def message_frames(header: bytes, payloads: Sequence[bytes]) -> bytes:
    if len(payloads) == 1 and len(header) < 256 and len(payloads[0]) < 256:
        (payload,) = payloads
        return MORE_SHORT[len(header)] + header + LAST_SHORT[len(payload)] + payload
    parts = [frame(MORE, header)]
    for payload in payloads[:-1]:
        parts += (prefix(MORE, len(payload)), payload)
    parts += (prefix(0, len(payloads[-1])), payloads[-1])
    return b"".join(parts)


def ready(routing_id: bytes, token: bytes) -> bytes:
    """Return the greeting and the READY command of a DEALER."""

    def item(name: bytes, value: bytes) -> bytes:
        return bytes((len(name),)) + name + struct.pack(">I", len(value)) + value

    body = b"".join(
        (
            b"\x05READY",
            item(b"Socket-Type", b"DEALER"),
            item(b"Identity", routing_id),
            item(b"X-Token", token),
        )
    )
    return GREETING + frame(COMMAND, body)


def parse_ready(command: bytes) -> dict[bytes, bytes]:
    """Return a READY command's properties, with lower-case names.

    Raises RemoteProtocolError if the command is not READY.
    """
    if command[:6] != b"\x05READY":
        raise RemoteProtocolError("a direct channel does not begin with READY")
    properties: dict[bytes, bytes] = {}
    at = 6
    while at < len(command):
        name_end = at + 1 + command[at]
        (length,) = struct.unpack_from(">I", command, name_end)
        end = name_end + 4 + length
        properties[command[at + 1 : name_end].lower()] = command[name_end + 4 : end]
        at = end
    return properties


def split_messages(data: bytes) -> tuple[list[list[bytes]], int, int]:
    """Parse the complete messages at the start of some bytes.

    Returns the frames of each, their total size, and the size at which to parse the rest again.
    """
    messages: list[list[bytes]] = []
    frames: list[bytes] = []
    consumed = at = 0
    end = len(data)
    while end - at >= 2:
        flags = data[at]
        if not flags & LONG:
            start = at + 2
            at = start + data[at + 1]
        elif end - at >= 9:
            start = at + 9
            at = start + LENGTH.unpack_from(data, at + 1)[0]
        else:
            break
        if at > end:
            break
        frames.append(data[start:at])
        if not flags & MORE:
            messages.append(frames)
            frames = []
            consumed = at
    return messages, consumed, max(at, end + 1) - consumed
