"""The messages of the chunked object transfer between the bulk ports of two nodes.

Each header is the msgpack array [kind, pull, ...]. Only CHUNK has a second frame, which holds the
data. The puller numbers its pulls, so it can recognize and drop late messages for a pull
that has ended. Chunk n starts at byte n * CHUNK_BYTES, and the last chunk may be shorter.

    ASK    puller -> source  requests chunks, and updates on the source's progress
    CHUNK  source -> puller  carries the data of one chunk
    HAVE   source -> puller  lists the refused and the new chunks of a partial copy
    GONE   source -> puller  reports that the source cannot serve this pull
    DROP   puller -> source  ends the pull
"""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from .codec import Decoder, Message
from .fields import Count, ObjectId

CHUNK_BYTES = 1 << 20
"""The unit of transfer. Larger chunks cause head-of-line blocking, and smaller ones add
overhead."""

ASK_CHUNKS_MAX = 4096
"""The maximum number of chunks in one ASK. A longer list is a protocol error."""

_CHUNKS_MAX = 1 << 40
_HAVE_CHUNKS_MAX = 1 << 20
_REASON_CHARACTERS_MAX = 1000

_ChunkNumber = Annotated[int, Meta(ge=0, le=_CHUNKS_MAX)]
Runs = list[tuple[_ChunkNumber, Count]]
"""Chunk numbers in run-length encoding: each run is [first, count]."""


class _OfPull(Message):
    pull: Annotated[int, Meta(ge=0)]
    """The puller's number for this pull."""


class Ask(_OfPull, tag=1):
    """A request for chunks of an object.

    Attributes:
        nbytes: the size that the puller expects the object to have.
        priority: 0 for get, 1 for argument, 2 for prefetch.
        chunks: the chunk numbers. An empty list probes whether the source is alive and what it has.
    """

    object: ObjectId
    nbytes: Annotated[int, Meta(ge=0, le=_CHUNKS_MAX * CHUNK_BYTES)]
    priority: Annotated[int, Meta(ge=0, le=2)]
    chunks: Annotated[list[_ChunkNumber], Meta(max_length=ASK_CHUNKS_MAX)]

    def __post_init__(self) -> None:
        if self.chunks and max(self.chunks) >= chunk_count(self.nbytes):
            raise ValueError("a chunk lies beyond the end of the object")


class Chunk(_OfPull, tag=2):
    """The header of a chunk, whose data is in the next frame."""

    chunk: _ChunkNumber


class Have(_OfPull, tag=3):
    """An update from a source that has only part of the object.

    Attributes:
        refused: the requested chunks that the source does not have yet.
        gained: the chunks that the source has and had not announced before.
    """

    refused: Runs
    gained: Runs

    def __post_init__(self) -> None:
        # The limit keeps two numbers from expanding to terabytes.
        for runs in (self.refused, self.gained):
            if sum(count for _first, count in runs) > _HAVE_CHUNKS_MAX:
                raise ValueError("the runs have more chunks than an object can have")


class Gone(_OfPull, tag=4):
    """A notice that the source cannot serve this pull."""

    reason: str

    def __post_init__(self) -> None:
        self.reason = self.reason[:_REASON_CHARACTERS_MAX]


class Drop(_OfPull, tag=5):
    """A notice that the puller needs nothing more for this pull."""


TransferMessage = Ask | Chunk | Have | Gone | Drop
decode = Decoder[TransferMessage]([Ask, Chunk, Have, Gone, Drop]).decode


def chunk_count(nbytes: int) -> int:
    return -(-nbytes // CHUNK_BYTES)


def chunk_span(nbytes: int, chunk: int) -> tuple[int, int]:
    """Return the offset and the length of a chunk, in bytes."""
    start = chunk * CHUNK_BYTES
    return start, min(CHUNK_BYTES, nbytes - start)


def runs_of(chunks: Iterable[int]) -> Runs:
    runs: Runs = []
    for chunk in sorted(chunks):
        first, count = runs.pop() if runs and sum(runs[-1]) == chunk else (chunk, 0)
        runs.append((first, count + 1))
    return runs


def chunks_of(runs: Runs) -> list[int]:
    return [chunk for first, count in runs for chunk in range(first, first + count)]
