"""Keeps the workers of another node's actors alive while that owner node fails over.

A worker is orphaned when this node loses its link to the node that leased it for an actor. If that
node is dead, the worker waits for the successor, which names the workers that it takes over. If the
node is alive and only partitioned from this one, it restarts its actors on other nodes once their
lease has expired, so the orphans are killed at that time. brokers/actor_manager/leases.py explains
the leases.
"""

from collections.abc import Callable, Iterable

from msgspec import Struct

from zray.protocol.ids import NodeId, ProcessId

TAKEOVER_TIMEOUT_S = 10.0
"""A successor that has not named its workers by then cannot reach this node."""


class _Orphan(Struct, frozen=True):
    """An orphaned worker's former owner node, when it was lost, and when its lease expires."""

    owner_node: NodeId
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
        self._has_successor = has_successor
        self._orphans: dict[ProcessId, _Orphan] = {}

    def owner_node_lost(
        self, owner_node: NodeId, workers: Iterable[ProcessId], *, lease_until: float, now: float
    ) -> None:
        """Mark the workers that an unreachable node had leased for actors as orphans."""
        for worker in workers:
            self._orphans[worker] = _Orphan(owner_node, now, lease_until)

    def take_over(self, worker: ProcessId) -> bool:
        """Hand an orphan to a successor. Return False if the worker is not an orphan."""
        return self._orphans.pop(worker, None) is not None

    def pop_remaining(self, owner_node: NodeId) -> list[ProcessId]:
        """Remove and return a node's remaining orphans, after it has reconnected or its successor
        has chosen.
        """
        workers = [
            worker for worker, orphan in self._orphans.items() if orphan.owner_node == owner_node
        ]
        for worker in workers:
            del self._orphans[worker]
        return workers

    def pop_expired(self, now: float) -> list[ProcessId]:
        """Remove and return the orphans that no node will take over. Called a few times a
        second."""
        expired = [
            worker for worker, orphan in self._orphans.items() if self._is_expired(orphan, now)
        ]
        for worker in expired:
            del self._orphans[worker]
        return expired

    def _is_expired(self, orphan: _Orphan, now: float) -> bool:
        if not self._has_successor(orphan.owner_node) or now - orphan.since >= TAKEOVER_TIMEOUT_S:
            return True
        return now >= orphan.lease_until and not self._is_dead(orphan.owner_node)
