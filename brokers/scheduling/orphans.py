"""Keeps the workers of another node's actors alive while that owner node fails over.

A worker is orphaned when this node loses its link to the node that leased it for an actor. If that
node is dead, the worker waits for the successor, which names the workers that it takes over. If the
node is alive and only partitioned from this one, it restarts its actors on other nodes once their
lease has expired, so the orphans are killed at that time. brokers/actor_manager/leases.py explains
the leases.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from zray._records import frozen
from zray.protocol.ids import NodeId, ProcessId

WAIT_S = 10.0
"""A successor that has not named its workers by then cannot reach this node."""


@frozen
class _Left:
    """An orphaned worker's former owner node, when it was lost, and when its lease expires."""

    home: NodeId
    since: float
    lease_until: float


class Orphans:
    """The orphaned workers of one node.

    Args:
        is_dead: returns whether the GCS has declared a node dead.
        has_successor: returns whether a live node has taken over a node's actors, or will do so.
    """

    def __init__(
        self, is_dead: Callable[[NodeId], bool], has_successor: Callable[[NodeId], bool]
    ) -> None:
        self._is_dead = is_dead
        self._has_heir = has_successor
        self._left: dict[ProcessId, _Left] = {}

    def home_lost(
        self, owner_node: NodeId, workers: Iterable[ProcessId], *, lease_until: float, now: float
    ) -> None:
        """Mark the workers that an unreachable node had leased for actors as orphans."""
        for worker in workers:
            self._left[worker] = _Left(owner_node, now, lease_until)

    def taken(self, worker: ProcessId) -> bool:
        """Hand an orphan to a successor. Return False if the worker is not an orphan."""
        return self._left.pop(worker, None) is not None

    def refused(self, owner_node: NodeId) -> list[ProcessId]:
        """Remove and return a node's remaining orphans, after it has reconnected or its successor
        has chosen.
        """
        workers = [worker for worker, orphan in self._left.items() if orphan.home == owner_node]
        for worker in workers:
            del self._left[worker]
        return workers

    def over(self, now: float) -> list[ProcessId]:
        """Remove and return the orphans that no node will take over. Called a few times a
        second."""
        expired = [worker for worker, orphan in self._left.items() if self._is_over(orphan, now)]
        for worker in expired:
            del self._left[worker]
        return expired

    def _is_over(self, orphan: _Left, now: float) -> bool:
        if not self._has_heir(orphan.home) or now - orphan.since >= WAIT_S:
            return True
        return now >= orphan.lease_until and not self._is_dead(orphan.home)
