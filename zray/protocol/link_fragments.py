"""Fragments and reassembles the messages that exceed the frame limit or the window of a link.

A fragment is a stream message with an empty header and two payloads: its channel with a "more
fragments" flag, and its data. Flows take turns in a stream, so each channel is reassembled
separately.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from zray.errors import RemoteProtocolError

from . import knobs
from .buffers import Buffer
from .link_streams import FRAGMENTED_BYTES_MAX, OVERHEAD_BYTES, Message
from .relay import FRAMES_MAX

_FRAGMENT_BYTES = knobs.waits(1 << 20)
"""The size of a fragment. Other lanes take their turns between two fragments."""
_Frames = Annotated[list[bytes], msgspec.Meta(min_length=1, max_length=FRAMES_MAX)]
_decode = msgspec.msgpack.Decoder(_Frames).decode


def split_message(message: Message, channel: int, piece_bytes: int = 0) -> list[Message]:
    """Return the fragments of a message in order."""
    body = memoryview(msgspec.msgpack.encode((message.header, *message.payloads)))
    piece_bytes = piece_bytes or _FRAGMENT_BYTES
    fragments: list[Message] = []
    for start in range(0, len(body), piece_bytes):
        data = body[start : start + piece_bytes]
        tag = bytes((channel, start + len(data) < len(body)))
        fragments.append(Message(b"", (tag, data), OVERHEAD_BYTES + len(tag) + len(data)))
    if len(fragments) > 1:
        knobs.reached("_FRAGMENT_BYTES")
    return fragments


class Reassembler:
    """The incomplete messages of one stream."""

    def __init__(self) -> None:
        self._partial: dict[int, bytearray] = {}

    def add(self, payloads: Sequence[Buffer]) -> list[Buffer]:
        """Add a fragment, and return the frames of its message, or [] if more fragments follow.

        Raises:
            RemoteProtocolError: the fragment is malformed, or the message is too large.
        """
        try:
            (channel, has_more), data = payloads
            if sum(map(len, self._partial.values())) + len(data) > FRAGMENTED_BYTES_MAX:
                knobs.reached("FRAGMENTED_BYTES_MAX")
                raise RemoteProtocolError(f"fragments exceed {FRAGMENTED_BYTES_MAX} bytes")
            self._partial.setdefault(channel, bytearray()).extend(data)
            return [] if has_more else [*_decode(self._partial.pop(channel))]
        except (ValueError, msgspec.DecodeError) as error:
            raise RemoteProtocolError(f"a fragment is malformed: {error}") from None
