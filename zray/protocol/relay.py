"""Envelopes for messages that nodes relay between processes on different nodes.

An envelope has the destination, the source, a fragment number and a fragment of the message. Nodes
read only the two addresses, and each node verifies the source of the envelopes that its own
processes send. A long message is fragmented, so that no hop buffers all of it and small messages
can pass between the fragments.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import partial

from zray.errors import RemoteProtocolError
from zray.interrupts.atomic import succeeds_on_retry

from .ids import NODE_PREFIX_BYTES, PROCESS_ID_BYTES, NodeId, ProcessId
from .limits import DIRECT_MESSAGE_BYTES_MAX, ENVELOPE_BYTES_MAX
from .packing import packb, unpackb

_HEADER = struct.Struct(f"<{PROCESS_ID_BYTES}s{PROCESS_ID_BYTES}sI")
_HEADER_BYTES = _HEADER.size
_FRAGMENT = struct.Struct("<I")
_FRAGMENT_AT = 2 * PROCESS_ID_BYTES
_MORE = 1
"""The "more fragments" bit. The bits above it hold the fragment number, starting at 0."""
_NODE_SUFFIX = bytes(PROCESS_ID_BYTES - NODE_PREFIX_BYTES)
_UNFRAGMENTED = bytes(_FRAGMENT.size)
_BIN_HEADER_BYTES = {0xC4: 2, 0xC5: 3, 0xC6: 5}
"""The length of the msgpack header of a byte string, by its first byte."""


def seal(destination: ProcessId, source: ProcessId, frames: Sequence[bytes]) -> list[bytes]:
    """Return the envelopes for a message (its header and payloads), in sending order."""
    body = packb(frames)
    if len(body) <= ENVELOPE_BYTES_MAX:
        return [destination + source + _UNFRAGMENTED + body]
    view = memoryview(body)
    starts = range(0, len(body), ENVELOPE_BYTES_MAX)
    return [
        _HEADER.pack(destination, source, number << 1 | (number < len(starts) - 1))
        + view[start : start + ENVELOPE_BYTES_MAX]
        for number, start in enumerate(starts)
    ]


def check_envelope(envelope: bytes | memoryview, source: bytes) -> None:
    """Raise RemoteProtocolError if an envelope has an invalid size or the wrong source.

    Args:
        source: the required prefix of the source id: a whole process id, or a node's prefix.
    """
    if (
        type(envelope) not in (bytes, memoryview)
        or not _HEADER_BYTES < len(envelope) <= _HEADER_BYTES + ENVELOPE_BYTES_MAX
        or envelope[PROCESS_ID_BYTES : PROCESS_ID_BYTES + len(source)] != source
    ):
        raise RemoteProtocolError("an envelope that is malformed or whose source is not its sender")


def destination_of(envelope: bytes | memoryview) -> ProcessId:
    return bytes(envelope[:PROCESS_ID_BYTES])


def source_of(envelope: bytes | memoryview) -> ProcessId:
    return bytes(envelope[PROCESS_ID_BYTES:_FRAGMENT_AT])


def kind_of(envelope: bytes | memoryview) -> int | None:
    """Return the kind of the message in an envelope, or None if this is not the first fragment."""
    if int.from_bytes(envelope[_FRAGMENT_AT:_HEADER_BYTES], "little") >> 1:
        return None
    # The body is a list of frames, and the first frame is the packed list [kind, ...].
    kind_at = _HEADER_BYTES + 1 + _BIN_HEADER_BYTES[envelope[_HEADER_BYTES + 1]] + 1
    return envelope[kind_at]


def destination_node(envelope: bytes) -> NodeId:
    return envelope[:NODE_PREFIX_BYTES] + _NODE_SUFFIX


class Reassembly:
    """Reassembles messages from envelopes, which arrive in order from each source.

    Adding an envelope again, together with those after it, is idempotent. A reader that was
    interrupted by an exception can therefore start over.
    """

    def __init__(self) -> None:
        self._partial: dict[ProcessId, list[memoryview]] = {}
        """The fragments of the incomplete message of each source."""
        self._completed: list[ProcessId] = []

    @staticmethod
    def is_unfragmented(envelope: bytes) -> bool:
        """Return whether an envelope contains a complete message."""
        return envelope[_FRAGMENT_AT:_HEADER_BYTES] == _UNFRAGMENTED

    def add(self, envelope: bytes) -> tuple[ProcessId, bytes, list[bytes]] | None:
        """Add an envelope, and return (source, header, payloads) if it completes a message.

        A first fragment discards the source's incomplete message, whose rest was lost with a link.

        Raises:
            RemoteProtocolError: the envelope is malformed, or an earlier fragment is missing.
        """
        if envelope[_FRAGMENT_AT:_HEADER_BYTES] == _UNFRAGMENTED:
            source = envelope[PROCESS_ID_BYTES:_FRAGMENT_AT]
            if self._partial:
                self._partial.pop(source, None)
            return source, *_unpack_body(memoryview(envelope)[_HEADER_BYTES:])
        if len(envelope) < _HEADER_BYTES:
            raise RemoteProtocolError("an envelope without a header")
        return self._add_fragment(envelope)

    @staticmethod
    def is_continuation(envelope: bytes) -> bool:
        """Return whether an envelope contains a fragment other than the first."""
        return bool(int.from_bytes(envelope[_FRAGMENT_AT:_HEADER_BYTES], "little") >> 1)

    def _add_fragment(self, envelope: bytes) -> tuple[ProcessId, bytes, list[bytes]] | None:
        _destination, source, fragment = _HEADER.unpack_from(envelope)
        before = self._partial.get(source, [])
        number = fragment >> 1
        if number > len(before):
            self._partial.pop(source, None)
            raise RemoteProtocolError(
                f"fragment {number} of a message arrived after only {len(before)} fragments"
            )
        fragments = [*before[:number], memoryview(envelope)[_HEADER_BYTES:]]
        if not fragment & _MORE:
            self._completed.append(source)
            return source, *_unpack_body(b"".join(fragments))
        if sum(map(len, fragments)) > DIRECT_MESSAGE_BYTES_MAX:
            self._partial.pop(source, None)
            raise RemoteProtocolError(f"a message of more than {DIRECT_MESSAGE_BYTES_MAX} bytes")
        self._partial[source] = fragments
        return None

    def release_completed(self) -> None:
        """Release the fragments of completed messages, once the caller has safely stored those."""
        while self._completed:
            self._partial.pop(self._completed[-1], None)
            self._completed.pop()

    def forget(self, source: ProcessId) -> None:
        """Discard the incomplete message of a process that has died."""
        self._partial.pop(source, None)


def _unpack_body(body: bytes | memoryview) -> tuple[bytes, list[bytes]]:
    try:
        frames = unpackb(body)
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        if succeeds_on_retry(partial(unpackb, body)):
            raise
        raise RemoteProtocolError(f"an envelope that is not msgpack: {error}") from None
    # The decoder of each payload validates it later, but nothing else checks the header's type.
    if type(frames) is not list or not frames or type(frames[0]) is not bytes:
        raise RemoteProtocolError("an envelope without a message")
    return frames[0], frames[1:]
