"""What the leader knows of each other voter: what it has, and when it has answered.

What    A follower is sent entries as they come, each once; what is not acknowledged in time is sent
        again. One that lacks what is not in memory any more needs a copy of the tables.
Never   sends anything.
"""

from __future__ import annotations

from collections.abc import Iterable

from zray._records import define

RESEND_S = 0.4
RESEND_BYTES_PER_S = 16 << 20
"""A large entry is given so much longer."""


@define
class Follower:
    """One of them.

    `has` is the index up to which its log is the leader's, `sent` up to which it was sent entries,
    `round` the last round that it has answered.
    """

    sent: int
    heard_at: float
    has: int = 0
    round: int = 0
    is_known: bool = False
    """Whether it has said what it has."""
    resend_at: float = 0.0
    needs_copy: bool = False
    is_disconnected: bool = False
    """Whether its connection has ended since its last answer."""

    def was_sent(self, index: int, nbytes: int, now: float) -> None:
        """Entries up to this one are on their way."""
        self.sent = index
        self.resend_at = now + RESEND_S + nbytes / RESEND_BYTES_PER_S

    def answered(self, has: int, round_: int, now: float) -> None:
        """Its log is the leader's up to `has`."""
        self.is_known = True
        self.needs_copy = False
        self.has = max(self.has, has)
        self.sent = max(self.sent, self.has)
        self.round = max(self.round, round_)
        self.heard_at = now


def majority_value(values: Iterable[float]) -> float:
    """Return the highest value that a majority has reached, of one for each voter."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]
