"""The wire format of Raft messages, with validation of received ones.

A message is one msgpack array, [version, sender, address, to, cluster_ids, term, kind, *fields].
`address` is the sender's address, and `cluster_ids` identifies the cluster of the sender's tables
(see configuration.py). The fields of each kind are:

    REQUEST_VOTE               [pre_vote, last_log_index, last_log_term, force]
    VOTE_RESPONSE              [pre_vote, granted]
    HEARTBEAT                  [commit_index, read_round]
    HEARTBEAT_RESPONSE         [read_round]
    APPEND_ENTRIES             [prev_log_index, prev_log_term, commit_index, read_round, entries]
    APPEND_ENTRIES_RESPONSE    [success, match_index, read_round]
    TIMEOUT_NOW                []
    INSTALL_SNAPSHOT           [chunk_number, last_index, last_term, revision, rows, changes]
    INSTALL_SNAPSHOT_RESPONSE  [chunk_number]

Each entry is [term, kind, body]. `force` marks an election that the leader requested with
TIMEOUT_NOW. If `success` is false, `match_index` is a hint: the last index at which the logs may
match.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from zray.errors import RemoteProtocolError
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.validators import Check, is_count, is_flag, list_of, or_none

from .log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, VOTER_ID_BYTES

VERSION = 2

(
    REQUEST_VOTE,
    VOTE_RESPONSE,
    HEARTBEAT,
    HEARTBEAT_RESPONSE,
    APPEND_ENTRIES,
    APPEND_ENTRIES_RESPONSE,
    TIMEOUT_NOW,
    INSTALL_SNAPSHOT,
    INSTALL_SNAPSHOT_RESPONSE,
) = range(1, 10)
RESPONSES = frozenset((HEARTBEAT_RESPONSE, APPEND_ENTRIES_RESPONSE, INSTALL_SNAPSHOT_RESPONSE))
"""The kinds that a follower sends only to its leader."""


class RaftMessage(Struct, frozen=True):
    """A Raft message with the routing fields that it has on the wire."""

    sender: bytes
    address: str
    to: bytes
    term: int
    kind: int
    fields: list[Any]
    cluster_ids: Sequence[bytes] = ()


def _is_match_index(value: Any) -> bool:
    return type(value) is int and -1 <= value < 1 << 62


def _is_entry(row: Any) -> bool:
    if type(row) is not list or len(row) != 3:
        return False
    term, kind, body = row
    return is_count(term) and kind in (ENTRY_NORMAL, ENTRY_CONF_CHANGE) and type(body) is bytes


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
    REQUEST_VOTE: ("REQUEST_VOTE", (is_flag, is_count, is_count, is_flag)),
    VOTE_RESPONSE: ("VOTE_RESPONSE", (is_flag, is_flag)),
    HEARTBEAT: ("HEARTBEAT", (is_count, is_count)),
    HEARTBEAT_RESPONSE: ("HEARTBEAT_RESPONSE", (is_count,)),
    APPEND_ENTRIES: ("APPEND_ENTRIES", (is_count, is_count, is_count, is_count, _entries)),
    APPEND_ENTRIES_RESPONSE: ("APPEND_ENTRIES_RESPONSE", (is_flag, _is_match_index, is_count)),
    TIMEOUT_NOW: ("TIMEOUT_NOW", ()),
    INSTALL_SNAPSHOT: (
        "INSTALL_SNAPSHOT",
        (is_count, is_count, is_count, is_count, _rows, _changes),
    ),
    INSTALL_SNAPSHOT_RESPONSE: ("INSTALL_SNAPSHOT_RESPONSE", (is_count,)),
}


def pack_raft_message(message: RaftMessage) -> bytes:
    """Serialize a message into one frame."""
    header = (message.sender, message.address, message.to, message.cluster_ids)
    return packb((VERSION, *header, message.term, message.kind, *message.fields))


def unpack_raft_message(frame: bytes) -> RaftMessage:
    """Parse and validate a frame.

    Raises:
        RemoteProtocolError: the frame is not a Raft message of this version.
    """
    array = unpack_plain(frame)
    if type(array) is not list or len(array) < 7 or array[0] != VERSION:
        raise RemoteProtocolError(
            f"not a Raft message of version {VERSION}; run the same release on all nodes"
        )
    sender, address, to, cluster_ids, term, kind, *fields = array[1:]
    if type(address) is not str or not is_count(term) or type(kind) is not int:
        raise RemoteProtocolError("a Raft message with a malformed header")
    if type(cluster_ids) is not list:
        raise RemoteProtocolError("a Raft message with malformed cluster ids")
    for voter in (sender, to, *cluster_ids):
        if type(voter) is not bytes or len(voter) != VOTER_ID_BYTES:
            raise RemoteProtocolError("a Raft message with an invalid voter id")
    name, checks = _FIELDS.get(kind, ("", ()))
    if not name or len(fields) != len(checks):
        raise RemoteProtocolError(
            f"an invalid Raft message of kind {kind} with {len(fields)} fields"
        )
    for position, field in enumerate(fields):
        if not checks[position](field):
            raise RemoteProtocolError(f"{name} with a malformed field {position}")
    return RaftMessage(sender, address, to, term, kind, fields, tuple(cluster_ids))
