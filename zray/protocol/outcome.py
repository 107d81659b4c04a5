"""Outcomes: the serialized result of a task, which is a value, an error or a location.

The first byte is a tag. Every pickle starts with 0x80, so the common case, a pickled value, needs
no wrapper. Nodes store and forward outcomes without unpickling them.
"""

import struct

from .attempts import split_attempt
from .limits import INLINE_BYTES_MAX
from .packing import packb, unpackb

PICKLE = 0x80
BLOB = 0x01
ERROR = 0x02
STORED = 0x03
WITH_REFS = 0x04
REMOTE = 0x06
RECORD = 0x09
"""An argument record (arguments.py). The tags 0x05, 0x07 and 0x08 are retired."""
VALUES = frozenset((PICKLE, BLOB))
"""The tags of outcomes that contain the value itself instead of a location."""

_ERROR, _STORED, _WITH_REFS = bytes([ERROR]), bytes([STORED]), bytes([WITH_REFS])
REMOTE_OUTCOME = bytes([REMOTE])
"""The value exists, but the reader must ask its node for the location."""
AT_NODE = bytes([REMOTE, 0])
"""The same in an argument record, for an inline value: the node replies with the value itself."""

BLOB_HEADER = struct.Struct("<BBBxIQ")
"""The tag, version, codec, buffer count and in-band length of a blob (serialization/blob.py)."""
BLOB_ALIGNMENT_BYTES = 64

DATA_PREFIX = bytes([BLOB, 1, 4])
"""The prefix of a blob in the data codec, which contains no pickle
(zray/serialization/safe_codec.py)."""


def is_data(blob: bytes) -> bool:
    """Return whether these bytes are decoded without unpickling, whatever they contain."""
    return blob[:3] == DATA_PREFIX


def is_medium(outcome: bytes) -> bool:
    """Return whether an outcome is an eager result, which is too large for repeated copies."""
    return len(outcome) > INLINE_BYTES_MAX and outcome[0] == BLOB


def error(encoded_exception: bytes) -> bytes:
    """Return the outcome of a task that raised."""
    return _ERROR + encoded_exception


ON_DISK = 1 << 44
"""Offsets from here on refer to extents on disk (zray/store/fallback_allocation.py). No segment is
this large."""


def stored(offset: int, nbytes: int) -> bytes:
    """Return the outcome of a value in the node's shared memory."""
    packed: bytes = packb((offset, nbytes))
    return _STORED + packed


def stored_location(outcome: bytes) -> tuple[int, int]:
    """Return (offset, nbytes) of a STORED outcome."""
    offset, nbytes = unpackb(split_attempt(outcome)[0][1:])
    return offset, nbytes


def with_refs(contained: list[bytes], outcome: bytes) -> bytes:
    """Wrap an outcome with the ids of the references that its value contains and keeps alive."""
    packed: bytes = packb((contained, outcome))
    return _WITH_REFS + packed


def split_refs(outcome: bytes) -> tuple[list[bytes], bytes]:
    """Return (contained ids, inner outcome) of a WITH_REFS outcome."""
    contained, inner = unpackb(outcome[1:])
    return contained, inner
