"""Holds an actor's replies until the successor knows where its journal is (output commit).

In a failover, the successor restarts an actor from the location that it has last heard of. The copy
there is stale as soon as the actor has replied from another location. So the owner node waits for
one acknowledgement after each change. A successor that has never heard of an actor does not restart
it, so neither the first location nor a new successor delays a reply.

The end of an actor waits for the same kind of acknowledgement, as a *barrier*.
"""

from collections import deque
from collections.abc import Callable

from msgspec import Struct

from zray.protocol.ids import ActorId, NodeId

from ..actor_manager.manager import Actor


class Location(Struct, frozen=True):
    """The facts from which a successor chooses the copy for a restart."""

    node: NodeId
    is_in_transfer: bool
    """The actor has a worker on another node, which has yet to confirm its copy."""
    may_start_fresh: bool
    """A restart on another node would run __init__."""
    is_unreplicated: bool
    """The owner node runs the actor, and has stopped updating the successor's replica."""


class _Entry(Struct):
    location: Location
    version: int
    """The number of the change that has set `location`."""


class _Barrier(Struct):
    version: int
    done: Callable[[], None]


class JournalLocations:
    """The locations of the journals that one owner node has told a successor of."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._entries: dict[ActorId, _Entry] = {}
        self._waiting: dict[ActorId, list[Callable[[], None]]] = {}
        self._barriers: deque[_Barrier] = deque()
        self.version = self.acknowledged = 0
        """The number of the last change, and of the last one that no successor can have missed."""

    def _location_of(self, actor: Actor) -> Location:
        return Location(
            actor.moves_from or actor.journal_node,
            is_in_transfer=bool(actor.moves_from and actor.worker),
            may_start_fresh=actor.spec.survives_node and not actor.lifecycle.has_journal,
            is_unreplicated=actor.journal_node == self._node and not actor.outlives_owner_node,
        )

    def track(self, actor: Actor) -> None:
        """Record that a successor may restart an actor from now on."""
        self._entries.setdefault(actor.actor, _Entry(self._location_of(actor), 0))

    def forget(self, actor: ActorId) -> None:
        self._entries.pop(actor, None)
        self._waiting.pop(actor, None)

    def has_changed(self, actor: Actor) -> bool:
        entry = self._entries.get(actor.actor)
        return entry is not None and entry.location != self._location_of(actor)

    def on_sent(self, actor: Actor) -> None:
        """Record that an actor's state is on its way to the successor, if there is one."""
        if self.has_changed(actor):
            self.version += 1
            self._entries[actor.actor] = _Entry(self._location_of(actor), self.version)

    def is_known(self, actor: Actor) -> bool:
        """Return whether no successor can restart an actor from an earlier location."""
        entry = self._entries.get(actor.actor)
        return entry is None or (self._is_acknowledged(entry) and not self.has_changed(actor))

    def _is_acknowledged(self, entry: _Entry) -> bool:
        return entry.version <= self.acknowledged and not entry.location.is_in_transfer

    def wait(self, actor: ActorId, retry: Callable[[], None]) -> None:
        """Call `retry` once the actor's location has been acknowledged."""
        self._waiting.setdefault(actor, []).append(retry)

    def add_barrier(self, done: Callable[[], None]) -> None:
        """Call `done` once everything that the successor was sent so far has been acknowledged."""
        self.version += 1
        self._barriers.append(_Barrier(self.version, done))

    def on_acknowledged(self, version: int) -> None:
        """Handle a cumulative acknowledgement."""
        self.acknowledged = max(self.acknowledged, version)
        for actor in [each for each in self._waiting if self._is_acknowledged(self._entries[each])]:
            for retry in self._waiting.pop(actor, ()):
                retry()
        while self._barriers and self._barriers[0].version <= self.acknowledged:
            self._barriers.popleft().done()
