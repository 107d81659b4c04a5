"""Workers of this node whose actors have lost their home: its successor may take them on.

What    The node that had borrowed them is gone. Where it is dead they wait for its successor, which
        says whom it takes on. Where it lives, and only the link is cut, it begins their next lives
        elsewhere when the lease is over that it had given: by then they end.
Never   decides until when an actor may run (brokers/actor_manager/leases.py).
Spec    docs/explanation/no-two-copies.md, "A living actor gets another home".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from zray._records import frozen
from zray.protocol.ids import NodeId, ProcessId

WAIT_S = 10.0
"""A successor that has said nothing by then has no way to this node."""


@frozen
class _Left:
    """What a lost home has left here."""

    home: NodeId
    since: float
    lease_until: float


class Orphans:
    """Those of one node.

    Args:
        is_dead: whether the GCS has declared a node dead.
        has_heir: whether somebody has its books, or will have them.
    """

    def __init__(
        self, is_dead: Callable[[NodeId], bool], has_heir: Callable[[NodeId], bool]
    ) -> None:
        self._is_dead = is_dead
        self._has_heir = has_heir
        self._left: dict[ProcessId, _Left] = {}

    def home_lost(
        self, home: NodeId, workers: Iterable[ProcessId], *, lease_until: float, now: float
    ) -> None:
        """A node is out of reach that had borrowed these for actors."""
        for worker in workers:
            self._left[worker] = _Left(home, now, lease_until)

    def taken(self, worker: ProcessId) -> bool:
        """A successor takes on the actor of a worker; False: it is not here."""
        return self._left.pop(worker, None) is not None

    def refused(self, home: NodeId) -> list[ProcessId]:
        """Return whom nobody takes on: the home is there again, or its successor has chosen."""
        left = [worker for worker, each in self._left.items() if each.home == home]
        for worker in left:
            del self._left[worker]
        return left

    def over(self, now: float) -> list[ProcessId]:
        """Return whom nobody will take on any more; a few times a second."""
        over = [worker for worker, left in self._left.items() if self._is_over(left, now)]
        for worker in over:
            del self._left[worker]
        return over

    def _is_over(self, left: _Left, now: float) -> bool:
        if not self._has_heir(left.home) or now - left.since >= WAIT_S:
            return True
        return now >= left.lease_until and not self._is_dead(left.home)
