"""What a journal says of an actor: its last checkpoint, and the calls that ended after it.

What    The kinds of records, and the one way to read them. Calls are numbered from 1 over all lives
        of the actor. A life that begins writes over what the one before it had not ended.
Never   runs a call, or unpickles anything.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar

from zray._records import define
from zray.protocol.packing import packb, unpackb

from .journal import Record

BIRTH = 1
"""[the seed of random numbers, the id of the class, the arguments of __init__]."""
CALLS = 2
"""[number of the first, [[client, its number, method, returns, arguments], ...], checksums of the
outcomes of the calls before it]: these are to run."""
VALUE = 3
"""[number of a call, what the system has told it]: a time, say. The call 0 is __init__."""
CANCELLED = 4
"""[number of a call]: it never ran."""
CHECKPOINT = 5
"""[calls before it, last number by client, replies that may not have left, random numbers, state,
whether the last call has dealt with others: it can't run again]."""
REFUSAL = 6
"""Why nothing behind this can be had again: the state could not be pickled when it had to be."""
KNOWN = 7
"""[number of a call, calls that may come again by maker and position, [[maker, the first, the end],
...]]: up to that call these are known as well, and those forgotten. See
actors/replay/dedup_table.py."""
ALL_KNOWN = 9
"""[number of a call, calls as above]: in place of what was said before."""
UNFINISHED = 10
"""How the results are made that the state in the next checkpoint awaits:
actors/replay/pending_refs.py."""
HELD = 11
"""[objects]: what the next checkpoint refers to, or the next calls take. Only written where another
node may begin the next life: it keeps them until then."""
_APART = 0
"""How a CHECKPOINT begins whose state lies behind the other fields, as it is: their length follows.
msgpack would copy it, and takes no more than 4 GiB."""
_OF_KNOWN = (KNOWN, ALL_KNOWN)


def large_checkpoint(
    fields: tuple[Any, ...], state: list[bytes | memoryview], *, is_final: bool
) -> list[bytes | memoryview]:
    """Return the data of a CHECKPOINT in parts: packed in one piece it would be copied twice.

    Args:
        fields: the four that stand before the state.
        state: in parts.
        is_final: the last field.
    """
    packed = packb((*fields, is_final))
    return [bytes([_APART]) + len(packed).to_bytes(8, "big") + packed, *state]


def _apart(data: bytes | memoryview) -> list[Any]:
    """Return the fields of a checkpoint that large_checkpoint() has made."""
    end = 9 + int.from_bytes(data[1:9], "big")
    *fields, is_final = unpackb(data[9:end], strict_map_key=False)
    return [*fields, data[end:], is_final]


@define
class PastCall:
    """One call, as the journal has it."""

    row: list[Any]
    """[client, its number, method, returns, arguments]."""
    values: list[Any]
    digest: int | None = None
    """None: the life ended before it was written."""
    is_cancelled: bool = False


class Past:
    """All that a journal has.

    Args:
        records: of kind and data.
    """

    def __init__(self, records: Iterable[Record]) -> None:
        self.seed = 0
        self.checkpoint: list[Any] | None = None
        self.first = 1
        """The number of calls[0]."""
        self.refusal = ""
        self.values: list[Any] = []
        """What the system has told __init__."""
        self.calls: list[PastCall] = []
        """Those behind the checkpoint; the last ones may not have ended, or not have begun."""
        self.unfinished: list[Any] = []
        self._unfinished: list[Any] = []
        """Of the next checkpoint."""
        self.known: list[tuple[int, Any]] = []
        """What is said of calls that may come again, by kind: a checkpoint does not end it."""
        self.class_id = self.arguments = b""
        """Of __init__; empty where the journal begins later."""
        for kind, data in records:
            self._add(kind, data)

    @classmethod
    def chapters(cls, records: Iterable[Record]) -> Iterator[Past]:
        """Yield what lies between one checkpoint and the next, from the first record on."""
        chapter = cls(())
        for kind, data in records:
            if kind == CHECKPOINT:
                yield chapter
                chapter = cls(((kind, data),))
            else:
                chapter._add(kind, data)
        yield chapter

    def _add(self, kind: int, data: bytes | memoryview) -> None:
        if kind == CHECKPOINT and data[0] == _APART:
            found = _apart(data)
        else:
            found = unpackb(data, strict_map_key=False)
        if kind in _OF_KNOWN:
            self.known.append((kind, found))
        else:
            self._READ[kind](self, found)

    def _birth(self, found: list[Any]) -> None:
        self.seed, self.class_id, self.arguments = found

    def _calls(self, found: list[Any]) -> None:
        first, rows, packed = found
        del self.calls[first - self.first :]
        digests = array("I", packed)
        if digests:
            for call, digest in zip(self.calls[-len(digests) :], digests, strict=True):
                call.digest = digest
        self.calls += [PastCall(row, []) for row in rows]

    def _value(self, found: list[Any]) -> None:
        number, value = found
        (self.calls[number - self.first].values if number else self.values).append(value)

    def _cancelled(self, number: int) -> None:
        self.calls[number - self.first].is_cancelled = True

    def _begun(self, rows: list[Any]) -> None:
        self._unfinished = rows

    def _checkpoint(self, found: list[Any]) -> None:
        self.checkpoint = found
        self.unfinished, self._unfinished = self._unfinished, []
        self.first = found[0] + 1
        self.refusal = ""
        self.calls = []

    def _held(self, objects: list[bytes]) -> None:
        """Whoever restores the state or runs the calls finds them there."""

    def _refusal(self, why: str) -> None:
        self.refusal = why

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
