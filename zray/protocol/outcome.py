"""Outcomes: what became of a task, in bytes that travel and rest unopened.

What    The first byte says what follows. 0x80 (every pickle's first byte): the value itself;
        so the common outcome needs no wrapping. Otherwise a tag of this module.
Never   unpickles.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import Any

from .ids import ObjectId
from .packing import packb, unpackb
from .pickles import START, with_values

PICKLE = 0x80
BLOB = 0x01
ERROR = 0x02
STORED = 0x03
HOLDING = 0x04
ARGUMENTS = 0x05
ELSEWHERE = 0x06
NAMED = 0x08
"""Arguments alone: see task_names.py."""
VALUES = frozenset((PICKLE, BLOB))
"""Outcomes that are the value itself, and lie in no store."""

_ERROR, _STORED = bytes([ERROR]), bytes([STORED])
_HOLDING, _ARGUMENTS = bytes([HOLDING]), bytes([ARGUMENTS])
_NAMED = bytes([NAMED])
_WRITTEN_MAX = 2
_SHORT, _SHORT_BYTES_MAX = bytes([ARGUMENTS, 0x92, 0xC4]), 255
"""How arguments() begins where its blob is short: msgpack's list of two, and bytes."""
_LONGER = bytes([ARGUMENTS, 0x92, 0xC5])
"""The same where its length takes two bytes."""
_ENDINGS_MAX, _ENDING_BYTES_MAX = 64, 1024
_PART, _UINT32 = struct.Struct(">BIBI"), 0xCE
"""Two numbers as msgpack writes them, always in as many bytes."""
ELSEWHERE_OUTCOME = bytes([ELSEWHERE])
"""The value exists, ask the node where."""
AT_NODE = bytes([ELSEWHERE, 0])
"""The same among arguments, of a value that is in no store: the node has it, and says it."""

DATA_HEAD = bytes([BLOB, 1, 4])
"""How a blob begins whose codec is data: nothing in it is a pickle (zray/serialization/data.py)."""


def is_data(blob: bytes) -> bool:
    """Return whether the reader of these bytes unpickles nothing, whatever they hold."""
    return blob[:3] == DATA_HEAD


def error(encoded_exception: bytes) -> bytes:
    """Outcome of a task that raised."""
    return _ERROR + encoded_exception


ON_DISK = 1 << 44
"""Offsets from here on are of extents on disk (zray/store/disk_extents.py). No segment is that
large."""


def stored(offset: int, nbytes: int) -> bytes:
    """Outcome that lies in the node's segment."""
    packed: bytes = packb((offset, nbytes))
    return _STORED + packed


def stored_location(outcome: bytes) -> tuple[int, int]:
    """Return (offset, nbytes) of a STORED outcome."""
    offset, nbytes = unpackb(outcome[1:])
    return offset, nbytes


def holding(contained: list[bytes], outcome: bytes) -> bytes:
    """Outcome whose value contains references; their holds travel with it."""
    packed: bytes = packb((contained, outcome))
    return _HOLDING + packed


def held(outcome: bytes) -> tuple[list[bytes], bytes]:
    """Return (contained ids, inner outcome) of a HOLDING outcome."""
    contained, inner = unpackb(outcome[1:])
    return contained, inner


def arguments(blob: bytes, filled: dict[Any, Any]) -> bytes:
    """Arguments of which some, by position or name, are [object id, outcome] pairs.

    Where all of them lie in a part of an object, these are [object id, outcome, begin, bytes].
    Where the value of one does, the id of its own object follows these four.
    Negative positions have values of refs that are inside of the arguments.
    Small values are simply written among the others where that can be.
    """
    if len(filled) <= _WRITTEN_MAX and blob[:2] == START:
        written = with_values(blob, filled)
        if written is not None:
            return written
    packed: bytes = packb((blob, filled))
    return _ARGUMENTS + packed


def ref_of(named: Sequence[Any]) -> ObjectId:
    """Return the object whose ref was in the place that this is filled into."""
    identity: ObjectId = named[4 if len(named) > 4 else 0]
    return identity


def without_name(arguments: bytes) -> bytes:
    """Return what follows the name of NAMED arguments: a byte for its length, and itself."""
    return arguments[2 + arguments[1] :]


def is_inside(position: int | str) -> bool:
    """Whether what is filled in there is no argument, but the value of a ref inside of one."""
    return type(position) is int and position < 0


def ending(filled: Mapping[Any, Any]) -> bytes:
    """Return how arguments() ends for all calls that have these in these places."""
    packed: bytes = packb(filled)
    return packed


def ended(blob: bytes, ending: bytes) -> bytes:
    """Return what arguments() does of `blob`, less than 64 KiB, and what ending() was given."""
    if len(blob) <= _SHORT_BYTES_MAX:
        return b"%b%c%b%b" % (_SHORT, len(blob), blob, ending)
    return b"%b%b%b%b" % (_LONGER, len(blob).to_bytes(2, "big"), blob, ending)


def before_ending(packed: bytes, ending: bytes) -> bytes | None:
    """Return the blob that ended() has made these arguments of; None: they end otherwise."""
    if packed.endswith(ending):
        end, head = len(packed) - len(ending), packed[:3]
        if head == _SHORT and packed[3] == end - 4:
            return packed[4:end]
        if head == _LONGER and packed[3] << 8 | packed[4] == end - 5:
            return packed[5:end]
    return None


def parts_of(identity: ObjectId, found: bytes) -> bytes:
    """Return how arguments() begins for a call all of whose arguments lie in a part of an object.

    What follows is written by part(): thousands of calls share one object.
    """
    return arguments(b"", {"": (identity, found, 0, 0)})[:-2]


def part(beginning: bytes, begin: int, nbytes: int) -> bytes:
    """Return the arguments that lie at `begin` of the object that parts_of() was given."""
    return beginning + _PART.pack(_UINT32, begin, _UINT32, nbytes)


def part_of(packed: bytes, beginning: bytes) -> slice | None:
    """Return where arguments lie in the object that parts_of() was given; None: elsewhere."""
    if packed[: -_PART.size] != beginning:
        return None
    _tag, begin, _same, nbytes = _PART.unpack_from(packed, len(beginning))
    return slice(begin, begin + nbytes)


def arguments_parts(packed: bytes) -> tuple[bytes, dict[Any, Any]]:
    """Return (blob, {position or name: [object id, outcome]})."""
    blob, filled = unpackb(packed[1:], strict_map_key=False)
    return blob, filled


class Endings:
    """How arguments have ended of late: thousands of calls take the same objects."""

    __slots__ = ("_known",)

    def __init__(self) -> None:
        self._known: dict[bytes, dict[Any, Any]] = {}

    def parts(self, packed: bytes) -> tuple[bytes, dict[Any, Any]]:
        """Return what arguments_parts() does; the dict is the same for calls that end alike."""
        head = packed[:3]
        if head == _SHORT:
            begin, end = 4, 4 + packed[3]
        elif head == _LONGER:
            begin, end = 5, 5 + (packed[3] << 8 | packed[4])
        else:
            return arguments_parts(packed)
        if len(packed) - end > _ENDING_BYTES_MAX:
            return arguments_parts(packed)
        ending = packed[end:]
        filled = self._known.get(ending)
        if filled is None:
            if len(self._known) >= _ENDINGS_MAX:
                self._known.clear()
            filled = self._known[ending] = arguments_parts(packed)[1]
        return packed[begin:end], filled


def inputs_of(packed: bytes, count: int = 1) -> list[tuple[bytes, ...]]:
    """Return what the complete arguments of a task, or of a map's items, can't be read without.

    For each task the objects that lie in the memory of nodes, and those that refs are of.
    """
    each: list[tuple[bytes, ...]] = [()] * count
    while packed[:1] in (_ARGUMENTS, _HOLDING, _NAMED):
        if packed[0] == NAMED:
            packed = without_name(packed)
            continue
        if packed[0] == HOLDING:
            contained, packed = held(packed)
            each = [(*one, *contained) for one in each]
            continue
        packed, filled = arguments_parts(packed)
        for position, (identity, place, *_part) in filled.items():
            if place[0] in (STORED, ELSEWHERE):
                # A position says which item it is; of one task all are that one's.
                for item in range(count) if position == "" or count == 1 else (position,):
                    each[item] = (*each[item], identity)
    return each
