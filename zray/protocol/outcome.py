"""Outcomes: what became of a task, in bytes that travel and rest unopened.

What    The first byte says what follows. 0x80 (every pickle's first byte): the value itself;
        so the common outcome needs no wrapping. Otherwise a tag of this module.
Never   unpickles.
"""

from .packing import packb, unpackb

PICKLE = 0x80
BLOB = 0x01
ERROR = 0x02
STORED = 0x03
HOLDING = 0x04
ELSEWHERE = 0x06
RECORD = 0x09
"""An argument record (arguments.py). The tags 0x05, 0x07 and 0x08 are retired."""
VALUES = frozenset((PICKLE, BLOB))
"""Outcomes that are the value itself, and lie in no store."""

_ERROR, _STORED, _HOLDING = bytes([ERROR]), bytes([STORED]), bytes([HOLDING])
ELSEWHERE_OUTCOME = bytes([ELSEWHERE])
"""The value exists, ask the node where."""
AT_NODE = bytes([ELSEWHERE, 0])
"""The same among arguments, of a value that is in no store: the node has it, and says it."""

DATA_HEAD = bytes([BLOB, 1, 4])
"""How a blob begins whose codec is data: nothing in it is a pickle
(zray/serialization/safe_codec.py)."""


def is_data(blob: bytes) -> bool:
    """Return whether the reader of these bytes unpickles nothing, whatever they hold."""
    return blob[:3] == DATA_HEAD


def error(encoded_exception: bytes) -> bytes:
    """Outcome of a task that raised."""
    return _ERROR + encoded_exception


ON_DISK = 1 << 44
"""Offsets from here on are of extents on disk (zray/store/fallback_allocation.py). No segment is
that large."""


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
