"""The messages of the chunked object transfer between the bulk ports of two nodes.

Each header is the msgpack array [kind, pull, ...]. Only CHUNK has a second frame, which holds the
data. The puller numbers its pulls, so it can recognize and drop late messages for a pull
that has ended. Chunk n starts at byte n * CHUNK_BYTES, and the last chunk may be shorter.

    ASK    puller -> source  requests chunks, and offers lanes to send them on
    CHUNK  source -> puller  carries the data of one chunk
    HAVE   source -> puller  lists the refused and the new chunks of a partial copy
    GONE   source -> puller  reports that the source cannot serve this pull
    DROP   puller -> source  ends the pull
"""

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, field

from . import knobs
from .codec import Decoder, Message
from .fields import Count, ObjectId
from .sizes import truncated

CHUNK_BYTES = knobs.tunes(1 << 20)
"""The unit of transfer. Larger chunks cause head-of-line blocking, and smaller ones add
overhead."""

ASK_CHUNKS_MAX = knobs.raises(4096)
"""The number of chunks that one request of an object transfer names. More are a protocol error."""

_HAVE_CHUNKS_MAX = knobs.raises(1 << 20)
"""The number of chunks that a node announces at once while it receives an object. More are a
protocol error."""
_REASON_CHARACTERS_MAX = knobs.counts(1000, tiny=40)
"""The length of the reason in GONE. A longer one ends with an ellipsis."""

Runs = list[tuple[Count, Count]]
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
        overdue: the chunks that the puller has requested before and that have timed out.
        lanes: the number of lanes that the puller accepts from the source.
        ticket: admits the source's next lane to the plain port. For encrypted lanes, it is the
            public key that the puller's port presents.
    """

    object: ObjectId
    nbytes: Count
    priority: Annotated[int, Meta(ge=0, le=2)]
    chunks: list[Count]
    overdue: list[Count] = field(default_factory=list)
    lanes: Count = 0
    ticket: Annotated[bytes, Meta(max_length=64)] = b""

    def __post_init__(self) -> None:
        if max(len(self.chunks), len(self.overdue)) > ASK_CHUNKS_MAX:
            knobs.reached("ASK_CHUNKS_MAX")
            raise ValueError(f"a request has more than {ASK_CHUNKS_MAX} chunks")
        if self.chunks and max(self.chunks) >= chunk_count(self.nbytes):
            raise ValueError("a chunk lies beyond the end of the object")


class Chunk(_OfPull, tag=2):
    """The header of a chunk, whose data is in the next frame."""

    chunk: Count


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
                knobs.reached("_HAVE_CHUNKS_MAX")
                raise ValueError("the runs have more chunks than an object can have")


class Gone(_OfPull, tag=4):
    """A notice that the source cannot serve this pull."""

    reason: str

    def __post_init__(self) -> None:
        self.reason = truncated(
            self.reason, _REASON_CHARACTERS_MAX, lambda: knobs.reached("_REASON_CHARACTERS_MAX")
        )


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
