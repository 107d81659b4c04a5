"""Grants read leases on the subscriptions of topics, as Chubby does for its clients' caches.

A node with publishers follows the subscriptions with a watch (gcs_client/topic_replica.py). It may
answer reads from that replica while it holds a read lease. After a write, the writer asks for a
barrier. The barrier passes once every holder has acknowledged the write or has lost its lease, so
no node answers with older rows afterwards.

Each grant names the revision of the last change, and counts only for a replica that has reached
it. A barrier therefore waits only for earlier grants, and never for longer than one lease. A new
leader does not know the grants of its predecessor, so it assumes that every living node has one.
"""

from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from zray.protocol.limits import TOPIC_READ_LEASE_S
from zray.protocol.messages import TOPICS_NAMESPACE

from ..storage.store import Change

TOPIC_ROWS = TOPICS_NAMESPACE.encode() + b"\0"
"""The prefix of the subscriptions in the key-value table."""


class Barrier(NamedTuple):
    """A writer's request, which its session has numbered."""

    peer: bytes
    session: bytes
    number: int


class _Grant(NamedTuple):
    acknowledged: int
    expires_at: float


class _Wait(NamedTuple):
    revision: int
    deadline: float


class ReadLeases:
    """The leases and the waiting barriers of one term.

    Args:
        revision: the store's revision at the start of the term.
        nodes: the living nodes at that time.
    """

    def __init__(self, revision: int, nodes: Iterable[bytes], now: float) -> None:
        self._changed_revision = revision
        self._grants = dict.fromkeys(nodes, _Grant(-1, now + TOPIC_READ_LEASE_S))
        self._barriers: dict[Barrier, _Wait] = {}

    def on_commit(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.table == "kv" and change.key.startswith(TOPIC_ROWS):
                self._changed_revision = change.revision

    def grant(self, node: bytes, acknowledged: int, now: float) -> int:
        """Renew a node's lease, and return the revision that its replica must have."""
        self._grants[node] = _Grant(acknowledged, now + TOPIC_READ_LEASE_S)
        return self._changed_revision

    def retain(self, living: Container[bytes]) -> None:
        """Drop the leases of dead nodes, whose messages the other nodes refuse."""
        self._grants = {node: grant for node, grant in self._grants.items() if node in living}

    def add_barrier(self, barrier: Barrier, now: float) -> None:
        self._barriers.setdefault(barrier, _Wait(self._changed_revision, now + TOPIC_READ_LEASE_S))

    def take_passed(self, now: float) -> list[Barrier]:
        """Remove and return the barriers that have passed."""
        if not self._barriers:
            return []
        valid = (grant.acknowledged for grant in self._grants.values() if now < grant.expires_at)
        acknowledged = min(valid, default=self._changed_revision)
        passed = [
            barrier
            for barrier, wait in self._barriers.items()
            if wait.revision <= acknowledged or wait.deadline <= now
        ]
        for barrier in passed:
            del self._barriers[barrier]
        return passed
