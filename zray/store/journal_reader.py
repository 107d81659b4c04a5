"""The record types of a journal, and the parser that yields the last checkpoint and later calls.

Calls are numbered from 1 across all incarnations of the actor. A new incarnation reuses the numbers
of the calls that its predecessor had not finished, and its records replace theirs. This module
never unpickles.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar

from zray._records import define
from zray.protocol.packing import packb, unpackb

from .journal import Record

CREATION = 1
"""[random seed, class id, arguments of __init__]."""
CALLS = 2
"""Calls that are about to run: [number of the first, [[client, client's call number, method,
returns, arguments], ...], checksums of the outcomes of the preceding calls]."""
VALUE = 3
"""[call number, a nondeterministic value that the call read, such as the time]. Call 0 is
__init__."""
CANCELLED = 4
"""[call number] of a call that never ran."""
CHECKPOINT = 5
"""[number of preceding calls, last call number by client, replies that may be unsent, RNG state,
actor state, whether the last call interacted with other processes and so cannot be replayed]."""
UNRECOVERABLE = 6
"""The reason why later calls cannot be recovered: a required checkpoint could not be pickled."""
DEDUP_UPDATE = 7
"""An update of the call deduplication table (actors/replay/dedup_table.py): [call number, added
calls by parent task and position, removed ranges as [[parent task, first, end], ...]]."""
DEDUP_SNAPSHOT = 9
"""[call number, calls as above]: a snapshot of that table, which replaces all earlier updates."""
PENDING_TASKS = 10
"""The pending tasks that the next checkpoint's state waits for (actors/replay/pending_refs.py)."""
PINNED_OBJECTS = 11
"""[objects] that the next checkpoint or the next calls refer to. It is written only if the actor
may restart on another node, which keeps the objects alive until then."""
_OUT_OF_BAND = 0
"""The first byte of a CHECKPOINT with an out-of-band state. The length of the packed fields, those
fields and the raw state follow. msgpack would copy the state, and is limited to 4 GiB."""
_DEDUP_KINDS = (DEDUP_UPDATE, DEDUP_SNAPSHOT)


def large_checkpoint(
    fields: tuple[Any, ...], state: list[bytes | memoryview], *, is_final: bool
) -> list[bytes | memoryview]:
    """Return the data of a CHECKPOINT as a list of buffers, which saves two copies of the state.

    Args:
        fields: the four fields before the state.
        is_final: the field after the state.
    """
    packed = packb((*fields, is_final))
    return [bytes([_OUT_OF_BAND]) + len(packed).to_bytes(8, "big") + packed, *state]


def _unpack_large_checkpoint(data: bytes | memoryview) -> list[Any]:
    """Return the fields of a checkpoint that large_checkpoint() has encoded."""
    end = 9 + int.from_bytes(data[1:9], "big")
    *fields, is_final = unpackb(data[9:end], strict_map_key=False)
    return [*fields, data[end:], is_final]


@define
class JournaledCall:
    """A call in the journal."""

    row: list[Any]
    """[client, client's call number, method, returns, arguments]."""
    values: list[Any]
    digest: int | None = None
    """The checksum of the outcome, or None if the incarnation ended before it was written."""
    is_cancelled: bool = False


class JournalContents:
    """The parsed contents of a journal."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.seed = 0
        self.checkpoint: list[Any] | None = None
        self.first = 1
        """The number of calls[0]."""
        self.unrecoverable_reason = ""
        self.values: list[Any] = []
        """The nondeterministic values that __init__ read."""
        self.calls: list[JournaledCall] = []
        """The calls after the checkpoint. The last ones may not have finished, or even started."""
        self.pending_tasks: list[Any] = []
        self._next_pending_tasks: list[Any] = []
        """The pending tasks of the next checkpoint."""
        self.dedup_records: list[tuple[int, Any]] = []
        """The deduplication records with their kinds. A checkpoint does not reset them."""
        self.class_id = self.arguments = b""
        """The class and arguments of __init__. Both are empty if the journal starts later."""
        for kind, data in records:
            self._add(kind, data)

    @classmethod
    def split_at_checkpoints(cls, records: Iterable[Record]) -> Iterator[JournalContents]:
        """Yield the contents between each checkpoint and the next, from the first record on."""
        interval = cls(())
        for kind, data in records:
            if kind == CHECKPOINT:
                yield interval
                interval = cls(((kind, data),))
            else:
                interval._add(kind, data)
        yield interval

    def _add(self, kind: int, data: bytes | memoryview) -> None:
        if kind == CHECKPOINT and data[0] == _OUT_OF_BAND:
            fields = _unpack_large_checkpoint(data)
        else:
            fields = unpackb(data, strict_map_key=False)
        if kind in _DEDUP_KINDS:
            self.dedup_records.append((kind, fields))
        else:
            self._READERS[kind](self, fields)

    def _read_creation(self, fields: list[Any]) -> None:
        self.seed, self.class_id, self.arguments = fields

    def _read_calls(self, fields: list[Any]) -> None:
        first, rows, packed = fields
        del self.calls[first - self.first :]
        digests = array("I", packed)
        if digests:
            for call, digest in zip(self.calls[-len(digests) :], digests, strict=True):
                call.digest = digest
        self.calls += [JournaledCall(row, []) for row in rows]

    def _read_value(self, fields: list[Any]) -> None:
        number, value = fields
        (self.calls[number - self.first].values if number else self.values).append(value)

    def _read_cancelled(self, number: int) -> None:
        self.calls[number - self.first].is_cancelled = True

    def _read_pending_tasks(self, rows: list[Any]) -> None:
        self._next_pending_tasks = rows

    def _read_checkpoint(self, fields: list[Any]) -> None:
        self.checkpoint = fields
        self.pending_tasks, self._next_pending_tasks = self._next_pending_tasks, []
        self.first = fields[0] + 1
        self.unrecoverable_reason = ""
        self.calls = []

    def _read_pinned_objects(self, objects: list[bytes]) -> None:
        """Ignore the record: the state and the calls contain the same references."""

    def _read_unrecoverable(self, reason: str) -> None:
        self.unrecoverable_reason = reason

    _READERS: ClassVar[dict[int, Callable[[JournalContents, Any], None]]] = {
        CREATION: _read_creation,
        CALLS: _read_calls,
        VALUE: _read_value,
        CANCELLED: _read_cancelled,
        CHECKPOINT: _read_checkpoint,
        UNRECOVERABLE: _read_unrecoverable,
        PENDING_TASKS: _read_pending_tasks,
        PINNED_OBJECTS: _read_pinned_objects,
    }
