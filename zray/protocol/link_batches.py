"""Packs consecutive messages of a stream into the body of one DATA packet.

ZeroMQ and CURVE have a fixed cost for each frame, so the short frames of all messages share one.
It has a MessagePack array of messages, each an array of its header and payloads. A long frame is
not copied: it is nil in the array, and follows as a frame of the same multipart message.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from zray.errors import RemoteProtocolError

from . import knobs
from .buffers import LONG_BYTES, Buffer
from .link_streams import Message

BATCH_BYTES = knobs.waits(256 * 1024, tiny=2048)
"""A batch is full once its messages are charged this much. Further messages go into the next
packet."""
_BODY_BYTES_MAX = knobs.raises(1 << 20)
"""The size of the short frames in one packet between nodes, which is four full batches. A larger
packet ends its link."""

_Frames = Annotated[list[bytes | None], msgspec.Meta(min_length=1)]
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[_Frames]).decode


def pack_batch(messages: Sequence[Message]) -> tuple[bytes, list[Buffer]]:
    """Return the body of a packet, and the frames that follow it."""
    rows: list[Sequence[Buffer | None]] = []
    following: list[Buffer] = []
    for message in messages:
        frames = (message.header, *message.payloads)
        if message.nbytes < LONG_BYTES:
            rows.append(frames)
            continue
        limit = min(LONG_BYTES, BATCH_BYTES // len(frames))
        rows.append([each if len(each) < limit else None for each in frames])
        following += [each for each in frames if len(each) >= limit]
    return _encode(rows), following


def unpack_batch(body: bytes, following: list[Buffer]) -> list[list[Buffer]]:
    """Return the frames of each message of a packet, or raise RemoteProtocolError."""
    if len(body) > _BODY_BYTES_MAX:
        knobs.reached("_BODY_BYTES_MAX")
        raise RemoteProtocolError(f"a batch of {len(body)} bytes")
    try:
        rows = _decode(body)
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"a malformed batch: {error}") from None
    missing = 0
    for row in rows:
        missing += row.count(None)
    if missing != len(following):
        raise RemoteProtocolError(f"a batch has {len(following)} long frames instead of {missing}")
    if not missing:
        return rows  # type: ignore[return-value]
    frames = iter(following)
    return [[next(frames) if each is None else each for each in row] for row in rows]
