"""Translates Majordomo requests (RFC 7 and RFC 18) into calls, and results into replies.

Bodies are opaque: a method receives each frame as bytes, and returns bytes or a list of bytes. The
protocol has no error reply, so a failed call gets no reply at all.
"""

from collections.abc import Sequence
from typing import Any, cast

import msgpack

from zray.errors import SerializationError

MDP_01, MDP_02 = b"MDPC01", b"MDPC02"
_REQUEST, _FINAL = b"\x01", b"\x03"

MMI_PREFIX, MMI_SERVICE = b"mmi.", b"mmi.service"
"""The prefix of the broker's own services, and the service discovery request (RFC 8)."""
FOUND, NOT_FOUND, NOT_IMPLEMENTED = b"200", b"404", b"501"

_NUMBER_BYTES = 8


def call_frames(frames: Sequence[bytes], offset: int, number: int) -> list[bytes] | None:
    """Convert a request to the frames of a gateway call, or return None if it is not one.

    Args:
        frames: the received frames, including the routing id.
        offset: the index of the frame with the protocol's name.
        number: a unique number. With the service name it forms the call id, which Majordomo lacks.
    """
    version, *rest = frames[offset:] or (b"",)
    if version == MDP_02 and rest[:1] == [_REQUEST]:
        rest = rest[1:]
    elif version != MDP_01:
        return None
    if len(rest) < 2:
        return None
    service, *body = rest
    call_id = number.to_bytes(_NUMBER_BYTES, "big") + service
    arguments = cast("bytes", msgpack.packb(body))
    return [*frames[:offset], version, call_id, service, arguments]


def service_of(head: Sequence[bytes]) -> bytes:
    """Return the service name of a call, given the head of its replies."""
    return head[-1][_NUMBER_BYTES:]


def reply_frames(head: Sequence[bytes], value: Any) -> tuple[bytes, ...]:
    """Return a call's reply. Raise SerializationError unless its parts are all bytes."""
    body = value if isinstance(value, (list, tuple)) else (value,)
    if not body or not all(isinstance(part, bytes) for part in body):
        raise SerializationError(
            f"a Majordomo reply must be bytes or a list of them, and not {type(value).__name__}"
        )
    command = (_FINAL,) if head[-2] == MDP_02 else ()
    return (*head[:-1], *command, service_of(head), *body)
