"""Envelopes for messages that nodes relay between processes on different nodes.

An envelope has the destination, the source, a fragment number and a fragment of the message. Nodes
read only the two addresses, and each node verifies the source of the envelopes that its own
processes send. A long message is fragmented, so that no hop buffers all of it and small messages
can pass between the fragments.

The message is a MessagePack array of its frames. A fragmented one has only 32-bit lengths.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from zray.errors import RemoteProtocolError

from . import knobs
from .buffers import LONG_BYTES, Buffer, BufferChain, concatenate
from .codec import encode
from .ids import NODE_PREFIX_BYTES, PROCESS_ID_BYTES, NodeId, ProcessId
from .limits import DIRECT_MESSAGE_BYTES_MAX, ENVELOPE_BYTES_MAX
from .messages import Forward

FORWARD = encode(Forward(b""))[:2]
"""The start of a packed FORWARD."""

NUMBERED = b""
"""The last frame of a message that has a number of a direct link (zray/net/link_table.py)."""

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
_ARRAY_HEADER_BYTES = {0xDC: 3, 0xDD: 5}
_LENGTH32 = struct.Struct(">BI")
"""The msgpack header of an array or a byte string, with a 32-bit length."""
_ARRAY32, _BIN32 = 0xDD, 0xC6
FRAMES_MAX = knobs.raises(65_536)
"""The number of frames in a fragmented message between nodes. More are a protocol error."""
_ORPHANS_MAX = knobs.tunes(16)
"""The dead processes whose incomplete message a receiver keeps, because its rest may follow."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Annotated[list[bytes], msgspec.Meta(min_length=1)]).decode


def seal(destination: ProcessId, source: ProcessId, frames: Sequence[Buffer]) -> list[bytes]:
    """Return the envelopes for a message (its header and payloads), in sending order."""
    forwards = map(bytes, pack_forwards(destination, source, frames))
    return [each[2 + _BIN_HEADER_BYTES[each[2]] :] for each in forwards]


def pack_forwards(
    destination: ProcessId, source: ProcessId, frames: Sequence[Buffer]
) -> list[bytes | BufferChain]:
    """Return a packed FORWARD for each envelope of a message, without copying a long frame."""
    if sum(map(len, frames)) < LONG_BYTES and len(short := _encode(frames)) <= ENVELOPE_BYTES_MAX:
        return [FORWARD + _encode(destination + source + _UNFRAGMENTED + short)]
    buffers: list[Buffer] = [_LENGTH32.pack(_ARRAY32, len(frames))]
    for frame in frames:
        buffers += (_LENGTH32.pack(_BIN32, len(frame)), frame)
    body = BufferChain(buffers)
    forwards: list[bytes | BufferChain] = []
    for number, start in enumerate(range(0, len(body), ENVELOPE_BYTES_MAX)):
        stop = min(start + ENVELOPE_BYTES_MAX, len(body))
        length = _LENGTH32.pack(_BIN32, _HEADER_BYTES + stop - start)
        header = _HEADER.pack(destination, source, number << 1 | (stop < len(body)))
        forwards.append(concatenate((FORWARD + length + header, *body.views(start, stop))))
    if len(forwards) > 1:
        knobs.reached("ENVELOPE_BYTES_MAX")
    return forwards


def open_forward(forward: Buffer, source: ProcessId) -> tuple[NodeId, Buffer]:
    """Return the destination node and the envelope of a packed FORWARD, without decoding it.

    Raises RemoteProtocolError unless the envelope is from ``source`` to a process of another node.
    """
    try:
        envelope = forward[2 + _BIN_HEADER_BYTES[forward[2]] :]
    except LookupError:
        raise RemoteProtocolError("FORWARD without an envelope") from None
    node = check_envelope(envelope, source)[:NODE_PREFIX_BYTES]
    if source.startswith(node):
        raise RemoteProtocolError("FORWARD to a process of this node")
    return node + _NODE_SUFFIX, envelope


def check_envelope(envelope: Buffer, source: bytes) -> ProcessId:
    """Return an envelope's destination. Raise RemoteProtocolError for a wrong size or source.

    Args:
        source: the required prefix of the source id: a whole process id, or a node's prefix.
    """
    if 0 < len(envelope) - _HEADER_BYTES <= ENVELOPE_BYTES_MAX:
        header: tuple[ProcessId, ProcessId, int] = _HEADER.unpack_from(envelope)
        destination, claimed, _fragment = header
        if claimed.startswith(source):
            return destination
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
    frame_at = _HEADER_BYTES + _ARRAY_HEADER_BYTES.get(envelope[_HEADER_BYTES], 1)
    try:
        return envelope[frame_at + _BIN_HEADER_BYTES[envelope[frame_at]] + 1]
    except LookupError:
        return None  # The receiving process rejects the envelope.


class Reassembly:
    """Reassembles messages from envelopes, which arrive in order from each source.

    An undo log makes the additions a transaction. A reader that an exception has interrupted before
    commit() calls roll_back(), and adds the same envelopes again.
    """

    def __init__(self) -> None:
        self._partial: dict[ProcessId, list[memoryview]] = {}
        """The fragments of the incomplete message of each source."""
        self._orphans: list[ProcessId] = []
        """The dead sources with an incomplete message, in the order of their deaths."""
        self._undo: dict[ProcessId, list[memoryview]] = {}
        """The fragments that each changed source had at the last commit."""
        self.commit: Callable[[], None] = self._undo.clear
        """A C function, so that the reader can commit atomically with its own input."""

    @staticmethod
    def is_unfragmented(envelope: Buffer) -> bool:
        """Return whether an envelope contains a complete message."""
        return envelope[_FRAGMENT_AT:_HEADER_BYTES] == _UNFRAGMENTED

    def add(self, envelope: Buffer) -> tuple[ProcessId, bytes, list[bytes]] | None:
        """Add an envelope, and return (source, header, payloads) if it completes a message.

        A first fragment discards the source's incomplete message, whose rest was lost with a link.

        Raises:
            RemoteProtocolError: the envelope is malformed, or an earlier fragment is missing.
        """
        if envelope[_FRAGMENT_AT:_HEADER_BYTES] == _UNFRAGMENTED:
            source = bytes(envelope[PROCESS_ID_BYTES:_FRAGMENT_AT])
            header, payloads = _unpack_body(memoryview(envelope)[_HEADER_BYTES:])
            # A node may resend a numbered message between two fragments of another.
            if self._partial and payloads[-1:] != [NUMBERED]:
                self._take(source)
            return source, header, payloads
        if len(envelope) < _HEADER_BYTES:
            raise RemoteProtocolError("an envelope without a header")
        return self._add_fragment(envelope)

    @staticmethod
    def is_continuation(envelope: bytes) -> bool:
        """Return whether an envelope contains a fragment other than the first."""
        return bool(int.from_bytes(envelope[_FRAGMENT_AT:_HEADER_BYTES], "little") >> 1)

    def _add_fragment(self, envelope: Buffer) -> tuple[ProcessId, bytes, list[bytes]] | None:
        _destination, source, fragment = _HEADER.unpack_from(envelope)
        before = self._take(source)
        number = fragment >> 1
        if number > len(before):
            raise RemoteProtocolError(
                f"fragment {number} of a message arrived after only {len(before)} fragments"
            )
        fragments = [*before[:number], memoryview(envelope)[_HEADER_BYTES:]]
        if not fragment & _MORE:
            return source, *_unpack_fragments(BufferChain(fragments))
        if sum(map(len, fragments)) > DIRECT_MESSAGE_BYTES_MAX:
            knobs.reached("DIRECT_MESSAGE_BYTES_MAX")
            raise RemoteProtocolError(f"a message of more than {DIRECT_MESSAGE_BYTES_MAX} bytes")
        self._partial[source] = fragments
        return None

    def _take(self, source: ProcessId) -> list[memoryview]:
        self._undo.setdefault(source, self._partial.get(source, []))
        return self._partial.pop(source, [])

    def roll_back(self) -> None:
        """Undo the additions since the last commit."""
        if self._undo:
            for source, fragments in self._undo.items():
                self._partial.pop(source, None)
                if fragments:
                    self._partial[source] = fragments
            self._undo.clear()

    def on_death(self, source: ProcessId) -> None:
        """Keep a dead process's incomplete message, because the notice may overtake its rest."""
        others = [each for each in self._orphans if each != source]
        orphans = [each for each in (*others, source) if each in self._partial]
        for each in orphans[:-_ORPHANS_MAX]:
            self._undo.pop(each, None)
            self._partial.pop(each, None)
        self._orphans = orphans[-_ORPHANS_MAX:]


def admit_fragment(envelope: Buffer, begun: set[bytes]) -> bool:
    """Return False for a fragment whose message has begun on an earlier link.

    Its receiver could otherwise append it to the incomplete message from before the outage.

    Args:
        begun: the two addresses of each incomplete message on this link, which this call updates.
    """
    destination, source, fragment = _HEADER.unpack_from(envelope)
    if fragment >> 1 and destination + source not in begun:
        return False
    (begun.add if fragment & _MORE else begun.discard)(destination + source)
    return True


def _unpack_body(body: Buffer) -> tuple[bytes, list[bytes]]:
    try:
        frames = _decode(body)
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"an envelope without a message: {error}") from None
    return frames[0], frames[1:]


def _unpack_fragments(body: BufferChain) -> tuple[bytes, list[bytes]]:
    """Do as _unpack_body() does, but copy each frame straight out of the fragments."""

    def length_at(offset: int, expected: int) -> int:
        header = b"".join(body.views(offset, offset + _LENGTH32.size))
        if len(header) < _LENGTH32.size or header[0] != expected:
            raise RemoteProtocolError("fragments without a message")
        return int.from_bytes(header[1:], "big")

    count, end = length_at(0, _ARRAY32), _LENGTH32.size
    if not 0 < count <= FRAMES_MAX:
        if count:
            knobs.reached("FRAMES_MAX")
        raise RemoteProtocolError(f"a message of {count} frames")
    frames: list[bytes] = []
    for _ in range(count):
        start = end + _LENGTH32.size
        end = start + length_at(end, _BIN32)
        frames.append(b"".join(body.views(start, end)))
    if end != len(body):
        raise RemoteProtocolError(f"a message of {end} bytes in fragments of {len(body)}")
    return frames[0], frames[1:]
