"""The messages between the members of a Raft group. zray/protocol/codec.py has their encoding."""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from zray.protocol.codec import Decoder, Message
from zray.protocol.fields import Count, CountOrMinusOne

from .log import ENTRY_CONF_CHANGE, ENTRY_NORMAL, VOTER_ID_BYTES

VoterId = Annotated[bytes, Meta(min_length=VOTER_ID_BYTES, max_length=VOTER_ID_BYTES)]


class RequestVote(Message, tag=1):
    """Asks for a vote. `force` marks an election that the leader requested with TIMEOUT_NOW."""

    pre_vote: bool
    last_log_index: Count
    last_log_term: Count
    force: bool


class VoteResponse(Message, tag=2):
    """The response to REQUEST_VOTE."""

    pre_vote: bool
    granted: bool


class Heartbeat(Message, tag=3):
    """Maintains the leadership while the leader has no entries to send."""

    commit_index: Count
    read_round: Count


class HeartbeatResponse(Message, tag=4):
    """The response to HEARTBEAT, and to APPEND_ENTRIES during a slow sync."""

    read_round: Count
    sync_s: float = 0.0
    """For how long the sender has been waiting for its disk."""


class AppendEntries(Message, tag=5):
    """Replicates log entries. Each is [term, kind, body]."""

    prev_log_index: Count
    prev_log_term: Count
    commit_index: Count
    read_round: Count
    entries: list[tuple[Count, int, bytes]]

    def __post_init__(self) -> None:
        if any(kind not in (ENTRY_NORMAL, ENTRY_CONF_CHANGE) for _term, kind, _ in self.entries):
            raise ValueError("a log entry has an unknown kind")


class AppendEntriesResponse(Message, tag=6):
    """If `success` is false, `match_index` is the last index at which the logs may match."""

    success: bool
    match_index: CountOrMinusOne
    read_round: Count


class TimeoutNow(Message, tag=7):
    """Leadership transfer: asks the receiver to start an election at once."""


class InstallSnapshot(Message, tag=8):
    """One chunk of a snapshot. The last one has the changes that were made during the transfer."""

    chunk_number: Count
    last_index: Count
    last_term: Count
    revision: Count
    rows: list[tuple[str, bytes, bytes, Count, Count]]
    """Each is [table, key, value, create_revision, modify_revision]."""
    changes: Sequence[tuple[Count, str, bytes, bytes | None, Count]] | None
    """Each is [revision, table, key, value, create_revision]."""


class InstallSnapshotResponse(Message, tag=9):
    """Acknowledges one chunk."""

    chunk_number: Count


FromLeader = Heartbeat | AppendEntries | InstallSnapshot | TimeoutNow
ToLeader = HeartbeatResponse | AppendEntriesResponse | InstallSnapshotResponse
Rpc = RequestVote | VoteResponse | FromLeader | ToLeader


class RaftMessage(Message, tag=10):
    """An RPC with the routing fields that it has on the wire."""

    sender: VoterId
    address: str
    """The sender's address."""
    to: VoterId
    term: Count
    rpc: Rpc
    cluster_ids: tuple[VoterId, ...] = ()
    """Identifies the cluster of the sender's tables (see configuration.py)."""


decode_raft_message = Decoder([RaftMessage]).decode
