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

BIRTH = 1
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
REFUSAL = 6
"""The reason why later calls cannot be recovered: a required checkpoint could not be pickled."""
KNOWN = 7
"""An update of the call deduplication table (actors/replay/dedup_table.py): [call number, added
calls by parent task and position, removed ranges as [[parent task, first, end], ...]]."""
ALL_KNOWN = 9
"""[call number, calls as above]: a snapshot of that table, which replaces all earlier updates."""
UNFINISHED = 10
"""The pending tasks that the next checkpoint's state waits for (actors/replay/pending_refs.py)."""
HELD = 11
"""[objects] that the next checkpoint or the next calls refer to. It is written only if the actor
may restart on another node, which keeps the objects alive until then."""
_APART = 0
"""The first byte of a CHECKPOINT with an out-of-band state. The length of the packed fields, those
fields and the raw state follow. msgpack would copy the state, and is limited to 4 GiB."""
_OF_KNOWN = (KNOWN, ALL_KNOWN)


def large_checkpoint(
    fields: tuple[Any, ...], state: list[bytes | memoryview], *, is_final: bool
) -> list[bytes | memoryview]:
    """Return the data of a CHECKPOINT as a list of buffers, which saves two copies of the state.

    Args:
        fields: the four fields before the state.
        is_final: the field after the state.
    """
    packed = packb((*fields, is_final))
    return [bytes([_APART]) + len(packed).to_bytes(8, "big") + packed, *state]


def _apart(data: bytes | memoryview) -> list[Any]:
    """Return the fields of a checkpoint that large_checkpoint() has encoded."""
    end = 9 + int.from_bytes(data[1:9], "big")
    *fields, is_final = unpackb(data[9:end], strict_map_key=False)
    return [*fields, data[end:], is_final]


@define
class PastCall:
    """A call in the journal."""

    row: list[Any]
    """[client, client's call number, method, returns, arguments]."""
    values: list[Any]
    digest: int | None = None
    """The checksum of the outcome, or None if the incarnation ended before it was written."""
    is_cancelled: bool = False


class Past:
    """The parsed contents of a journal."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.seed = 0
        self.checkpoint: list[Any] | None = None
        self.first = 1
        """The number of calls[0]."""
        self.refusal = ""
        self.values: list[Any] = []
        """The nondeterministic values that __init__ read."""
        self.calls: list[PastCall] = []
        """The calls after the checkpoint. The last ones may not have finished, or even started."""
        self.unfinished: list[Any] = []
        self._unfinished: list[Any] = []
        """The pending tasks of the next checkpoint."""
        self.known: list[tuple[int, Any]] = []
        """The deduplication records with their kinds. A checkpoint does not reset them."""
        self.class_id = self.arguments = b""
        """The class and arguments of __init__. Both are empty if the journal starts later."""
        for kind, data in records:
            self._add(kind, data)

    @classmethod
    def chapters(cls, records: Iterable[Record]) -> Iterator[Past]:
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
        if kind == CHECKPOINT and data[0] == _APART:
            fields = _apart(data)
        else:
            fields = unpackb(data, strict_map_key=False)
        if kind in _OF_KNOWN:
            self.known.append((kind, fields))
        else:
            self._READ[kind](self, fields)

    def _birth(self, fields: list[Any]) -> None:
        self.seed, self.class_id, self.arguments = fields

    def _calls(self, fields: list[Any]) -> None:
        first, rows, packed = fields
        del self.calls[first - self.first :]
        digests = array("I", packed)
        if digests:
            for call, digest in zip(self.calls[-len(digests) :], digests, strict=True):
                call.digest = digest
        self.calls += [PastCall(row, []) for row in rows]

    def _value(self, fields: list[Any]) -> None:
        number, value = fields
        (self.calls[number - self.first].values if number else self.values).append(value)

    def _cancelled(self, number: int) -> None:
        self.calls[number - self.first].is_cancelled = True

    def _begun(self, rows: list[Any]) -> None:
        self._unfinished = rows

    def _checkpoint(self, fields: list[Any]) -> None:
        self.checkpoint = fields
        self.unfinished, self._unfinished = self._unfinished, []
        self.first = fields[0] + 1
        self.refusal = ""
        self.calls = []

    def _held(self, objects: list[bytes]) -> None:
        """Ignore the record: the state and the calls contain the same references."""

    def _refusal(self, reason: str) -> None:
        self.refusal = reason

    _READ: ClassVar[dict[int, Callable[[Past, Any], None]]] = {
        BIRTH: _birth,
        CALLS: _calls,
        VALUE: _value,
        CANCELLED: _cancelled,
        CHECKPOINT: _checkpoint,
        REFUSAL: _refusal,
        UNFINISHED: _begun,
        HELD: _held,
    }
