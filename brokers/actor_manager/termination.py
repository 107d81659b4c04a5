"""Ends of actors that are under way: who looks at an actor then waits for what becomes of it.

What    when_settled() says in which life an actor is, as soon as no end is under way: neither of
        its present life nor, where it is dead, of its claim to its name.
Never   decides that an actor ends (brokers/actor_manager/manager.py), or keeps anybody waiting in
        silence.
"""

from __future__ import annotations

from collections.abc import Callable

from zray._records import define
from zray.errors import ActorUnavailableError
from zray.protocol.ids import ActorId

from .manager import Dispatcher

ENDS_S = 30.0
"""An end that takes longer is an error for those who wait for it."""
BUSY_S = 1.0
"""A program that has served an actor has so long to say that it begins no more calls of it."""

Then = Callable[[int, Exception | None], None]
"""Called once with (how many lives the actor has had with the present one, or 0: it is dead, None)
or (0, error)."""


@define
class _Waiter:
    until: float
    then: Then


class ActorEnds:
    """The ends that somebody waits for.

    Args:
        dispatcher: which has the actors.
    """

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._waiting: dict[ActorId, list[_Waiter]] = {}
        self._changed: set[ActorId] = set()

    def when_settled(self, actor: ActorId, now: float, then: Then) -> None:
        """Call now, or when the end that is under way is over."""
        if self._dispatcher.is_ending(actor):
            self._waiting.setdefault(actor, []).append(_Waiter(now + ENDS_S, then))
        else:
            then(self._lives(actor), None)

    def when_told(self, actor: ActorId, now: float, then: Then) -> None:
        """Call when no end is under way, and who watches the actor has been told of the last one.

        Who is answered may have another process call the actor a moment later.
        """
        self._waiting.setdefault(actor, []).append(_Waiter(now + ENDS_S, then))
        self._changed.add(actor)

    def _lives(self, identity: ActorId) -> int:
        actor = self._dispatcher.actors.get(identity)
        return 0 if actor is None else actor.incarnation + 1

    def changed(self, actor: ActorId) -> None:
        """An actor is in another state, or its name is free: serve() looks whether all is over."""
        if actor in self._waiting:
            self._changed.add(actor)

    def name_is_free(self, actor: ActorId) -> None:
        """A dead actor is not found by its name any more."""
        self._dispatcher.name_is_free(actor)
        self.changed(actor)

    def serve(self) -> bool:
        """Answer those whose wait is over; returns whether there were any."""
        changed, self._changed = self._changed, set()
        over = [actor for actor in sorted(changed) if not self._dispatcher.is_ending(actor)]
        for actor in over:
            lives = self._lives(actor)
            for waiter in self._waiting.pop(actor):
                waiter.then(lives, None)
        return bool(over)

    def sweep(self, now: float) -> None:
        """Tell those who have waited too long."""
        for actor, waiters in list(self._waiting.items()):
            if waiters[0].until - ENDS_S + BUSY_S <= now and self._dispatcher.excuse(actor):
                continue  # They are told when the news of it has left.
            late = [waiter for waiter in waiters if waiter.until <= now]
            if not late:
                continue
            self._waiting[actor] = [waiter for waiter in waiters if waiter.until > now]
            if not self._waiting[actor]:
                del self._waiting[actor]
            text = (
                f"actor {actor.hex()} is about to end, and has not in {ENDS_S:.0f} s: what it was"
                " sent before still runs, or its node is out of reach; try again"
            )
            for waiter in late:
                error = ActorUnavailableError(text, actor_id=actor.hex(), reason="it is ending")
                waiter.then(0, error)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        for actor, waiters in self._waiting.items():
            assert waiters
            assert actor in self._changed or self._dispatcher.is_ending(actor), "waits for nothing"
