"""The leader's replication state for each follower.

Replication is pipelined: the leader sends each new entry once without waiting, and retransmits the
entries that are not acknowledged in time. A follower that lacks compacted entries needs a snapshot.
"""

from collections.abc import Iterable

from msgspec import Struct

RESEND_S = 0.4
RESEND_BYTES_PER_S = 16 << 20
"""The assumed throughput, which extends the retransmission timeout of large messages."""


class Progress(Struct):
    """The replication state of one follower.

    `match_index` is the index up to which the follower's log matches the leader's. `sent_index` is
    the last index that was sent (Raft's nextIndex - 1). `read_round` is the last ReadIndex round
    that the follower has acknowledged.
    """

    sent_index: int
    last_response_at: float
    match_index: int = 0
    read_round: int = 0
    is_match_known: bool = False
    """Whether the follower has confirmed `match_index`. Until then the leader probes for it."""
    resend_at: float = 0.0
    needs_snapshot: bool = False
    is_disconnected: bool = False
    """Whether the follower's connection has closed since its last response."""
    sync_s: float = 0.0
    """For how long the follower had been waiting for its disk at its last response."""

    def on_sent(self, index: int, nbytes: int, now: float) -> None:
        """Record that entries up to `index` are in flight, and set the retransmission deadline."""
        self.sent_index = index
        self.resend_at = now + RESEND_S + nbytes / RESEND_BYTES_PER_S

    def on_acknowledged(self, match_index: int, read_round: int, now: float) -> None:
        """Record that the follower's log matches the leader's up to `match_index`."""
        self.is_match_known = True
        self.needs_snapshot = False
        self.match_index = max(self.match_index, match_index)
        self.sent_index = max(self.sent_index, self.match_index)
        self.read_round = max(self.read_round, read_round)
        self.last_response_at = now


def quorum_value(values: Iterable[float]) -> float:
    """Return the highest value that a quorum has reached, given one value per voter."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]
