"""The messages of the chunked object transfer between the bulk ports of two nodes.

Each message is the msgpack array [version, kind, pull, ...]. Only CHUNK has a second frame, which
holds the data. The puller numbers its pulls, so it can recognize and drop late messages for a pull
that has ended. Chunk n starts at byte n * CHUNK_BYTES, and the last chunk may be shorter.

    REQUEST_VOTE    puller -> source  requests chunks, and updates on the source's progress
    CHUNK  source -> puller  carries the data of one chunk
    HAVE   source -> puller  lists the refused and the new chunks of a partial copy
    GONE   source -> puller  reports that the source cannot serve this pull
    DROP   puller -> source  ends the pull
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from zray.errors import RemoteProtocolError

from .ids import OBJECT_ID_BYTES, ObjectId
from .limits import PROTOCOL_VERSION
from .packing import packb, unpackb

CHUNK_BYTES = 1 << 20
"""The unit of transfer. Larger chunks cause head-of-line blocking, and smaller ones add
overhead."""

ASK_CHUNKS_MAX = 4096
"""The maximum number of chunks in one REQUEST_VOTE. A longer list is a protocol error."""

_ASK, _CHUNK, _HAVE, _GONE, _DROP = range(1, 6)
_NUMBER_MAX = (1 << 64) - 1
_CHUNKS_MAX = 1 << 40
_HAVE_CHUNKS_MAX = 1 << 20
_REASON_CHARACTERS_MAX = 1000


@dataclass(slots=True)
class Ask:
    """A request for chunks of an object.

    Attributes:
        pull: the puller's number for this pull.
        nbytes: the size that the puller expects the object to have.
        priority: 0 for get, 1 for argument, 2 for prefetch.
        chunks: the chunk numbers. An empty list probes whether the source is alive and what it has.
    """

    pull: int
    object: ObjectId
    nbytes: int
    priority: int
    chunks: list[int]


@dataclass(slots=True)
class Chunk:
    """The header of a chunk, whose data is in the next frame."""

    pull: int
    chunk: int


@dataclass(slots=True)
class Have:
    """An update from a source that has only part of the object.

    Attributes:
        refused: the requested chunks that the source does not have yet.
        gained: the chunks that the source has and had not announced before.
    """

    pull: int
    refused: list[int]
    gained: list[int]


@dataclass(slots=True)
class Gone:
    """A notice that the source cannot serve this pull."""

    pull: int
    reason: str


@dataclass(slots=True)
class Drop:
    """A notice that the puller needs nothing more for this pull."""

    pull: int


Message = Ask | Chunk | Have | Gone | Drop


def chunk_count(nbytes: int) -> int:
    return -(-nbytes // CHUNK_BYTES)


def chunk_span(nbytes: int, chunk: int) -> tuple[int, int]:
    """Return the offset and the length of a chunk, in bytes."""
    start = chunk * CHUNK_BYTES
    return start, min(CHUNK_BYTES, nbytes - start)


def pack(message: Message) -> bytes:
    """Return the header frame of a message."""
    match message:
        case Chunk(pull, chunk):
            return packb((PROTOCOL_VERSION, _CHUNK, pull, chunk))
        case Ask(pull, object_id, nbytes, priority, chunks):
            return packb((PROTOCOL_VERSION, _ASK, pull, object_id, nbytes, priority, chunks))
        case Have(pull, refused, gained):
            fields = (_encode_runs(refused), _encode_runs(gained))
            return packb((PROTOCOL_VERSION, _HAVE, pull, *fields))
        case Gone(pull, reason):
            return packb((PROTOCOL_VERSION, _GONE, pull, reason[:_REASON_CHARACTERS_MAX]))
        case Drop(pull):
            return packb((PROTOCOL_VERSION, _DROP, pull))


def unpack(header: bytes) -> Message:
    """Decode and validate a header frame.

    Raises:
        RemoteProtocolError: the bytes are not a message of this protocol version.
    """
    try:
        fields = unpackb(header, strict_map_key=False)
    except Exception as error:  # msgpack raises a dozen types for malformed input.
        raise RemoteProtocolError(f"a bulk header that is not msgpack: {error}") from None
    if type(fields) is not list or len(fields) < 3 or fields[0] != PROTOCOL_VERSION:
        raise RemoteProtocolError(f"not a bulk header of version {PROTOCOL_VERSION}")
    _check_number(fields[2], _NUMBER_MAX)
    match fields[1:]:
        case [1, pull, bytes(object_id), nbytes, priority, list(chunks)]:
            if len(object_id) != OBJECT_ID_BYTES or len(chunks) > ASK_CHUNKS_MAX:
                raise RemoteProtocolError("ASK has an invalid object id or too many chunks")
            count = chunk_count(_check_number(nbytes, _CHUNKS_MAX * CHUNK_BYTES))
            for chunk in chunks:
                _check_number(chunk, count - 1)
            return Ask(pull, object_id, nbytes, _check_number(priority, 2), chunks)
        case [2, pull, chunk]:
            return Chunk(pull, _check_number(chunk, _CHUNKS_MAX))
        case [3, pull, list(refused), list(gained)]:
            return Have(pull, _decode_runs(refused), _decode_runs(gained))
        case [4, pull, str(reason)]:
            return Gone(pull, reason[:_REASON_CHARACTERS_MAX])
        case [5, pull]:
            return Drop(pull)
        case _:
            text = f"unknown bulk message {fields[1]!r} of {len(fields)} fields"
            raise RemoteProtocolError(text)


def _check_number(value: Any, largest: int) -> int:
    if type(value) is not int or not 0 <= value <= largest:
        raise RemoteProtocolError(
            f"a bulk header has {value!r} in place of a number up to {largest}"
        )
    return value


def _encode_runs(chunks: Iterable[int]) -> list[int]:
    """Run-length encode chunk numbers as [first, count, first, count, ...]."""
    runs: list[int] = []
    after = -1
    for chunk in sorted(chunks):
        if chunk == after:
            runs[-1] += 1
        else:
            runs += (chunk, 1)
        after = chunk + 1
    return runs


def _decode_runs(runs: list[Any]) -> list[int]:
    """Undo _encode_runs(). The limit keeps two numbers from expanding to terabytes."""
    chunks: list[int] = []
    if len(runs) % 2:
        raise RemoteProtocolError("HAVE has an incomplete run of chunks")
    for first, count in zip(runs[::2], runs[1::2], strict=True):
        _check_number(first, _CHUNKS_MAX)
        _check_number(count, _HAVE_CHUNKS_MAX)
        if len(chunks) + count > _HAVE_CHUNKS_MAX:
            raise RemoteProtocolError("HAVE names more chunks than an object can have")
        chunks.extend(range(first, first + count))
    return chunks
