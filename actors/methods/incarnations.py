"""Matches each call to the incarnation of the actor that it is meant for.

A call for an incarnation that has not started is held. One for a dead incarnation is dropped, and
its caller learns that from the node.

In a shared worker, kills, calls and starts may overtake one another, because they come over the
control channel, from the caller and from the node. If several threads serve actors, they must hold
a lock around lookup() and register().
"""

from collections import OrderedDict
from typing import Protocol

from zray.protocol import knobs
from zray.protocol.rows import ActorStart

from ..actor_call import ActorCall, Delivery
from ..work_queue import ActorEnd

_REMEMBERED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The number of dead actors that a shared worker remembers. A late call to an earlier one is held
instead of dropped, and never runs either."""


class LiveActor(Protocol):
    """One incarnation of an actor."""

    actor: bytes
    incarnation: int


class Incarnations[A: LiveActor]:
    """The current, future and dead incarnations of one worker's actors."""

    def __init__(self) -> None:
        self.current: dict[bytes, A] = {}
        self._early: dict[bytes, list[ActorCall]] = {}
        self._dead: OrderedDict[bytes, tuple[int, bytes]] = OrderedDict()
        """The last dead incarnation of each actor, and its cause of death."""
        self._killed: set[tuple[bytes, int]] = set()
        """The incarnations whose kill has overtaken their start, until that start arrives."""

    def lookup(self, calls: Delivery) -> A | None:
        """Return the incarnation that calls are for, or None if they are held or dropped."""
        call = calls[0]
        instance = self.current.get(call.actor)
        if instance is not None:
            if instance.incarnation == call.incarnation:
                return instance
            latest = instance.incarnation
        else:
            latest, _cause = self._dead.get(call.actor, (-1, b""))
        if call.incarnation > latest:
            self._early.setdefault(call.actor, []).extend(calls)
        return None

    def may_start(self, start: ActorStart) -> bool:
        """Return whether an incarnation may start, which it may not if it was already killed."""
        if (start.actor, start.incarnation) not in self._killed:
            return True
        self._take_early(start.actor, start.incarnation)
        self._remember(start.actor, start.incarnation, b"")
        return False

    def register(self, instance: A) -> list[ActorCall] | None:
        """Register a started incarnation and return its early calls, or None if it was killed."""
        incarnation_id = (instance.actor, instance.incarnation)
        # Register before checking for a kill. The killing thread does the reverse.
        self.current[instance.actor] = instance
        self._dead.pop(instance.actor, None)
        calls = self._take_early(*incarnation_id)
        if incarnation_id in self._killed:
            self.record_death(instance, b"")
            return None
        return calls

    def _take_early(self, actor: bytes, incarnation: int) -> list[ActorCall]:
        calls = self._early.pop(actor, [])
        later = [call for call in calls if call.incarnation > incarnation]
        if later:
            self._early[actor] = later
        return [call for call in calls if call.incarnation == incarnation]

    def resolve_end(self, end: ActorEnd) -> A | None:
        """Record any kill, and return the incarnation to end, or None if it is not running."""
        incarnation_id = end.actor, end.incarnation
        if end.killed:
            self._killed.add(incarnation_id)
        instance = self.current.get(end.actor)
        latest = self._dead.get(end.actor, (-1,))[0] if instance is None else instance.incarnation
        if end.killed and latest >= end.incarnation:  # No start will come for this kill.
            self._killed.discard(incarnation_id)
        return instance if latest == end.incarnation else None

    def record_death(self, instance: A, cause: bytes, *, stays: bool = False) -> None:
        """Record the death of an incarnation.

        Args:
            stays: keep it in `current`, because its worker exits with it.
        """
        if not stays and self.current.get(instance.actor) is instance:
            del self.current[instance.actor]
        self._remember(instance.actor, instance.incarnation, cause)

    def _remember(self, actor: bytes, incarnation: int, cause: bytes) -> None:
        self._dead[actor] = incarnation, cause
        self._killed.discard((actor, incarnation))
        if len(self._dead) > _REMEMBERED_MAX:
            knobs.reached("_REMEMBERED_MAX")
            self._dead.popitem(last=False)

    def cause(self, actor: bytes) -> bytes:
        """Return the cause of an actor's death here, or b""."""
        _incarnation, cause = self._dead.get(actor, (-1, b""))
        return cause

    def waiting(self) -> list[ActorCall]:
        """Return the calls for incarnations that have not started (any thread)."""
        return [call for calls in list(self._early.values()) for call in list(calls)]
