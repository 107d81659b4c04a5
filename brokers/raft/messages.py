"""Messages between voters, to bytes and back.

What    A message is one msgpack array [version, from, address, to, clusters, term, kind, *fields]:
        who says it and where it is reached, whom it is for, the cluster of the sender's tables
        (brokers/raft/configuration.py), and its term. An entry is [term, kind, body]; `before` is
        the one in front of the first of them.
            ASK         [is_trial, last, last_term, is_called] give me your vote; on trial, or
                        called by the leader itself
            GIVEN       [is_trial, is_given] the answer
            BEAT        [committed, round] I lead
            HEARD       [round] the answer
            APPEND      [before, before_term, committed, round, [entry, ...]]
            APPENDED    [is_done, has, round] up to where the logs agree, or may agree
            LEAD        [] take my place
            PAGE        [number, last, last_term, revision, rows, changes] a part of all tables
            PAGE_TAKEN  [number]
Never   opens a socket; knows what follows from a message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray._records import frozen
from zray.errors import RemoteProtocolError
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.validators import Check, is_count, is_flag, list_of, or_none

from .log import ENTRY, VOTER_ID_BYTES, VOTERS

VERSION = 2

ASK, GIVEN, BEAT, HEARD, APPEND, APPENDED, LEAD, PAGE, PAGE_TAKEN = range(1, 10)
ANSWERS = frozenset((HEARD, APPENDED, PAGE_TAKEN))
"""What a voter says to its leader alone."""


@frozen
class VoterMessage:
    """One of them."""

    sender: bytes
    address: str
    to: bytes
    term: int
    kind: int
    fields: list[Any]
    clusters: Sequence[bytes] = ()


def _index(value: Any) -> bool:
    return type(value) is int and -1 <= value < 1 << 62


def _is_entry(row: Any) -> bool:
    if type(row) is not list or len(row) != 3:
        return False
    term, kind, body = row
    return is_count(term) and kind in (ENTRY, VOTERS) and type(body) is bytes


def _is_snapshot_row(row: Any) -> bool:
    if type(row) is not list or len(row) != 5:
        return False
    table, key, value, create_revision, modify_revision = row
    return (
        type(table) is str
        and type(key) is bytes
        and type(value) is bytes
        and is_count(create_revision)
        and is_count(modify_revision)
    )


def _is_change(row: Any) -> bool:
    if type(row) is not list or len(row) != 5:
        return False
    revision, table, key, value, create_revision = row
    return (
        is_count(revision)
        and type(table) is str
        and type(key) is bytes
        and (value is None or type(value) is bytes)
        and is_count(create_revision)
    )


_entries = list_of(_is_entry)
_rows = list_of(_is_snapshot_row)
_changes = or_none(list_of(_is_change))

_FIELDS: dict[int, tuple[str, tuple[Check, ...]]] = {
    ASK: ("ASK", (is_flag, is_count, is_count, is_flag)),
    GIVEN: ("GIVEN", (is_flag, is_flag)),
    BEAT: ("BEAT", (is_count, is_count)),
    HEARD: ("HEARD", (is_count,)),
    APPEND: ("APPEND", (is_count, is_count, is_count, is_count, _entries)),
    APPENDED: ("APPENDED", (is_flag, _index, is_count)),
    LEAD: ("LEAD", ()),
    PAGE: ("PAGE", (is_count, is_count, is_count, is_count, _rows, _changes)),
    PAGE_TAKEN: ("PAGE_TAKEN", (is_count,)),
}


def pack_voter_message(message: VoterMessage) -> bytes:
    """Return the one frame of a message."""
    head = (message.sender, message.address, message.to, message.clusters)
    return packb((VERSION, *head, message.term, message.kind, *message.fields))


def unpack_voter_message(frame: bytes) -> VoterMessage:
    """Return what pack_voter_message() has packed.

    Raises:
        RemoteProtocolError: the bytes are no such message of this version.
    """
    found = unpack_plain(frame)
    if type(found) is not list or len(found) < 7 or found[0] != VERSION:
        raise RemoteProtocolError(
            f"not a message to a voter of version {VERSION}; let all nodes run one release"
        )
    sender, address, to, clusters, term, kind, *fields = found[1:]
    if type(address) is not str or not is_count(term) or type(kind) is not int:
        raise RemoteProtocolError("a message to a voter with a malformed head")
    if type(clusters) is not list:
        raise RemoteProtocolError("a message to a voter with malformed clusters")
    for voter in (sender, to, *clusters):
        if type(voter) is not bytes or len(voter) != VOTER_ID_BYTES:
            raise RemoteProtocolError("a message to or from no voter")
    name, checks = _FIELDS.get(kind, ("", ()))
    if not name or len(fields) != len(checks):
        raise RemoteProtocolError(f"a message to a voter of kind {kind} and {len(fields)} fields")
    for place, field in enumerate(fields):
        if not checks[place](field):
            raise RemoteProtocolError(f"{name} with a malformed field {place}")
    return VoterMessage(sender, address, to, term, kind, fields, tuple(clusters))
