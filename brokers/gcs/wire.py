"""The messages between the GCS process and its clients. zray/protocol/codec.py has their encoding.

Each command in a message is serialized separately, so a retransmission needs no new serialization
and a malformed command affects no other.
"""

from typing import Annotated, Any

from msgspec import Meta

from zray.protocol.codec import Decoder, Message, kind_of, kinds_of
from zray.protocol.fields import Count

SESSION_BYTES = 16
SessionId = Annotated[bytes, Meta(min_length=SESSION_BYTES, max_length=SESSION_BYTES)]


class Commands(Message, tag=1):
    """Commands that are numbered from `first`. The client has all replies below `acknowledged`."""

    session: SessionId
    acknowledged: Count
    first: Count
    packed: list[bytes]


class Soft(Message, tag=2):
    """Commands without sequence numbers."""

    session: SessionId
    acknowledged: Count
    packed: list[bytes]


class FromGcs(Message):
    """A message of the leader."""

    term: bytes
    """The leader's Raft term as 8 bytes, which rises with each start of the GCS process. A message
    with a lower term than an earlier one comes from a deposed leader."""


class ToSession(FromGcs):
    """A message that only the named session accepts."""

    session: SessionId


class Replies(ToSession, tag=16):
    """The [ok, value] of each command from number `first` on."""

    first: Count
    replies: list[Annotated[list[Any], Meta(min_length=2, max_length=2)]]


class Expected(ToSession, tag=17):
    """Asks for a retransmission from this sequence number on."""

    number: Count


class Refused(ToSession, tag=18):
    """Ends the session. The reason is "lost" or "fenced"."""

    reason: str
    text: str


class Renewed(ToSession, tag=19):
    """The reply to a heartbeat."""

    stamp: float
    incarnation: Count
    watches: list[tuple[str, bytes, int]]
    """Each is [table, prefix, the `upto` or `last_version` of the watch's latest message]."""
    received_at: float
    """The heartbeat's arrival on the leader's monotonic clock."""


class Unavailable(ToSession, tag=23):
    """Gives the reason why the GCS cannot commit now."""

    text: str


class ReadLeaseGranted(ToSession, tag=24):
    """The reply to READ_LEASE. It counts only if the replica has reached this revision."""

    stamp: float
    revision: Count


class BarrierPassed(ToSession, tag=25):
    """The reply to READ_BARRIER."""

    number: Count


class Events(FromGcs, tag=20):
    """The changes of a watched range between two revisions."""

    table: str
    prefix: bytes
    after: Count
    upto: Count
    changes: list[tuple[Count, bytes, bytes | None, Count]]
    """Each is [revision, key, value or None, create_revision]."""


class Compacted(FromGcs, tag=21):
    """The history no longer has the changes that a watch needs."""

    table: str
    prefix: bytes
    oldest: Count


class Loads(FromGcs, tag=22):
    """The load reports that have changed, by node."""

    first_version: Count
    last_version: Count
    reports: dict[bytes, bytes]


decode_to_gcs = Decoder[Commands | Soft]([Commands, Soft]).decode
decode_from_gcs = Decoder(kinds_of(FromGcs)).decode

# In msgpack, the header of a short array and a small integer take one byte each.
_RENEWED, _SOFT = bytes([kind_of(Renewed)]), bytes([kind_of(Soft)])


def is_renewal(frame: bytes) -> bool:
    """Return whether a frame is RENEWED, which may overtake all other messages."""
    return frame[1:2] == _RENEWED


def is_soft(frame: bytes) -> bool:
    """Return whether a frame is SOFT, which may overtake COMMANDS."""
    return frame[1:2] == _SOFT
