"""Garbage collection of the journals in a node's directory.

What    A journal outlives its actor when the notice of the actor's end does not reach this node:
        the home died, a link was down, or this node was an earlier host or standby. The collector
        goes through the journals a few at a time and asks each actor's home whether it is dead.
Never   removes a journal because a home is unreachable: the journal may be the last copy.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from zray.protocol.ids import ActorId, NodeId

from ..peers.membership import Membership
from .termination import Then

ROUND_S = 2.0
"""The shortest time between two listings of the directory."""

_BATCH = 25
"""Journals checked in one sweep, so that thousands of them cause no burst of requests."""


class JournalCollector:
    """The collector of one node.

    Args:
        membership: which nodes the GCS has declared dead, and their successors.
        stored: returns the actors that have a journal in this node's directory.
        home: returns the node to ask about an actor; b"" or None: there is none now.
        is_own: whether an actor whose home is this node lives.
        ask: ActorsElsewhere.ask().
        remove: deletes the journal of an actor.
    """

    def __init__(
        self,
        membership: Membership,
        *,
        stored: Callable[[], list[ActorId]],
        home: Callable[[ActorId], NodeId | None],
        is_own: Callable[[ActorId], bool],
        ask: Callable[[ActorId, Then], None],
        remove: Callable[[ActorId], None],
    ) -> None:
        self._membership = membership
        self._stored = stored
        self._home = home
        self._is_own = is_own
        self._ask = ask
        self._remove = remove
        self._queue: list[ActorId] = []
        self._asked: set[ActorId] = set()
        self._next_round = 0.0

    def sweep(self, now: float) -> None:
        """Check the next journals; called a few times a second."""
        if not self._queue and now >= self._next_round:
            self._next_round = now + ROUND_S
            self._queue = self._stored()
        for _ in range(min(_BATCH, len(self._queue))):
            self._check(self._queue.pop())

    def _check(self, actor: ActorId) -> None:
        membership, home = self._membership, self._home(actor)
        if membership.is_dead(membership.home_of(actor)):
            self._remove(actor)  # The home died without a successor.
        elif home == membership.own:
            if not self._is_own(actor):
                self._remove(actor)
        elif home and actor not in self._asked:
            self._asked.add(actor)
            self._ask(actor, partial(self._answered, actor, home))

    def _answered(self, actor: ActorId, home: NodeId, lives: int, error: Exception | None) -> None:
        self._asked.discard(actor)
        # The loss of the link to a home also arrives as "dead", and proves nothing.
        if not lives and error is None and self._home(actor) == home:
            self._remove(actor)
