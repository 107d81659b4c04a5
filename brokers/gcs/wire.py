"""The wire format of messages between the GCS process and its clients.

A message is one msgpack array, [version, kind, *fields]. Each command in it is serialized
separately, so a retransmission needs no new serialization and a malformed command affects no other.

To the GCS:

    COMMANDS     [session, acknowledged, first, [command, ...]]
    SOFT         [session, acknowledged, [command, ...]]

From the GCS:

    REPLIES      [term, session, first, [[ok, value], ...]]
    EXPECTED     [term, session, number]
    REFUSED      [term, session, reason, text]
    RENEWED      [term, session, stamp, incarnation, [watch, ...]]
    EVENTS       [term, table, prefix, after, upto, [change, ...]]
    COMPACTED    [term, table, prefix, oldest]
    LOADS        [term, first_version, last_version, {node: report}]
    UNAVAILABLE  [term, session, text]

`term` is the leader's Raft term as 8 bytes, and rises with each start of the GCS process. A message
with a lower term than an earlier one comes from a deposed leader. A change is [revision, key, value
or None, create_revision]. A watch is [table, prefix, position], where `position` is the `upto` or
`last_version` of the latest message for that watch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.validators import list_of

VERSION = 1
SESSION_BYTES = 16

COMMANDS = 1
SOFT = 2
REPLIES = 16
EXPECTED = 17
REFUSED = 18
RENEWED = 19
EVENTS = 20
COMPACTED = 21
LOADS = 22
UNAVAILABLE = 23

Check = Callable[[Any], bool]


def _count(value: Any) -> bool:
    return type(value) is int and 0 <= value < 1 << 63


def _bytes(value: Any) -> bool:
    return type(value) is bytes


def _text(value: Any) -> bool:
    return type(value) is str


def _number(value: Any) -> bool:
    return type(value) in (int, float)


def _session(value: Any) -> bool:
    return type(value) is bytes and len(value) == SESSION_BYTES


def _blobs(value: Any) -> bool:
    return type(value) is list and all(type(item) is bytes for item in value)


def _replies(value: Any) -> bool:
    return type(value) is list and all(
        type(item) is list and len(item) == 2 and type(item[0]) is bool for item in value
    )


def _is_change(row: Any) -> bool:
    if type(row) is not list or len(row) != 4:
        return False
    revision, key, value, created = row
    return _count(revision) and _bytes(key) and (value is None or _bytes(value)) and _count(created)


def _is_watch(row: Any) -> bool:
    if type(row) is not list or len(row) != 3:
        return False
    table, prefix, upto = row
    return _text(table) and _bytes(prefix) and type(upto) is int


def _rows(value: Any) -> bool:
    return type(value) is dict and all(
        type(node) is bytes and type(row) is bytes for node, row in value.items()
    )


_FIELDS: dict[int, tuple[str, tuple[Check, ...]]] = {
    COMMANDS: ("COMMANDS", (_session, _count, _count, _blobs)),
    SOFT: ("SOFT", (_session, _count, _blobs)),
    REPLIES: ("REPLIES", (_bytes, _session, _count, _replies)),
    EXPECTED: ("EXPECTED", (_bytes, _session, _count)),
    REFUSED: ("REFUSED", (_bytes, _session, _text, _text)),
    RENEWED: ("RENEWED", (_bytes, _session, _number, _count, list_of(_is_watch))),
    EVENTS: ("EVENTS", (_bytes, _text, _bytes, _count, _count, list_of(_is_change))),
    COMPACTED: ("COMPACTED", (_bytes, _text, _bytes, _count)),
    LOADS: ("LOADS", (_bytes, _count, _count, _rows)),
    UNAVAILABLE: ("UNAVAILABLE", (_bytes, _session, _text)),
}
_TO_GCS = frozenset((COMMANDS, SOFT))


def pack(kind: int, *fields: Any) -> bytes:
    """Serialize a message into one frame."""
    return packb((VERSION, kind, *fields))


def is_renewal(frame: bytes) -> bool:
    """Return whether a frame from pack() is RENEWED, which may overtake all other messages."""
    return frame[2:3] == bytes((RENEWED,))


def is_soft(frame: bytes) -> bool:
    """Return whether a frame from pack() is SOFT, which may overtake COMMANDS."""
    # In msgpack, the header of a short array and each small integer take one byte.
    return frame[2] == SOFT


def unpack(frame: bytes, *, to_gcs: bool) -> tuple[int, list[Any]]:
    """Parse and validate a message in the given direction, and return (kind, fields).

    Raises:
        RemoteProtocolError: the frame is not such a message of this version.
    """
    message = unpack_plain(frame)
    if type(message) is not list or len(message) < 2 or message[0] != VERSION:
        raise RemoteProtocolError(
            f"not a GCS message of version {VERSION}; run the same release on all nodes"
        )
    kind, *fields = message[1:]
    spec = _FIELDS.get(kind) if type(kind) is int else None
    if spec is None or (kind in _TO_GCS) is not to_gcs:
        raise RemoteProtocolError(f"unknown kind {kind!r} of a message of the GCS")
    name, checks = spec
    if len(fields) != len(checks):
        raise RemoteProtocolError(f"{name} has {len(fields)} fields, not {len(checks)}")
    for position, field in enumerate(fields):
        if not checks[position](field):
            raise RemoteProtocolError(f"{name} with a malformed field {position}")
    return kind, fields
