"""Defers replies about an actor until its termination is complete.

kill() and lookups by name must not observe a half-dead actor. They wait until the current
incarnation has stopped and, if the actor is dead, until its death is recorded: in the GCS, which
frees its name, or else at the successor that would restart it. Every wait has a timeout.
"""

from msgspec import Struct

from zray.errors import ActorUnavailableError
from zray.protocol import knobs
from zray.protocol.ids import ActorId

from ..processes.futures import Future
from .manager import ActorManager

KILLED = "zray.kill() ended it"
TERMINATION_TIMEOUT_S = 30.0
"""The waiters get an error if a termination takes longer than this."""
CONFIRM_TIMEOUT_S = knobs.tunes(1.0)
"""The time that a program has to confirm the kill of an actor that it serves."""


class _Waiter(Struct):
    deadline: float
    incarnations: Future[int]


class ActorTerminations:
    """The requests that wait for the termination of actors."""

    def __init__(self, actor_manager: ActorManager) -> None:
        self._actor_manager = actor_manager
        self._waiting: dict[ActorId, list[_Waiter]] = {}
        self._changed: set[ActorId] = set()

    async def settled(self, actor: ActorId, now: float) -> int:
        """Wait for a termination in progress. Return the number of incarnations, or 0 if dead.

        Raises:
            ActorUnavailableError: the termination takes too long.
        """
        if not self._actor_manager.is_ending(actor):
            return self._incarnations(actor)
        return await self.published(actor, now)

    async def published(self, actor: ActorId, now: float) -> int:
        """Do as settled() does, but return only after the watchers have been notified.

        The process that gets the reply may have another process call the actor a moment later.
        """
        waiter = _Waiter(now + TERMINATION_TIMEOUT_S, Future())
        self._waiting.setdefault(actor, []).append(waiter)
        self._changed.add(actor)
        return await waiter.incarnations

    def _incarnations(self, actor_id: ActorId) -> int:
        actor = self._actor_manager.actors.get(actor_id)
        return 0 if actor is None else actor.incarnation + 1

    def actor_changed(self, actor: ActorId) -> None:
        """Have serve() check an actor whose state has changed."""
        if actor in self._waiting:
            self._changed.add(actor)

    def death_recorded(self, actor: ActorId) -> None:
        """Record that a dead actor's name is free, and that no failover can restart it."""
        self._actor_manager.death_recorded(actor)
        self.actor_changed(actor)

    def serve(self) -> bool:
        """Resume the requests whose wait has ended. Return whether there were any."""
        changed, self._changed = self._changed, set()
        settled = [actor for actor in sorted(changed) if not self._actor_manager.is_ending(actor)]
        for actor in settled:
            incarnations = self._incarnations(actor)
            for waiter in self._waiting.pop(actor, ()):
                waiter.incarnations.complete(incarnations)
        return bool(settled)

    def tick(self, now: float) -> None:
        """Fail the waits that have timed out."""
        for actor, waiters in list(self._waiting.items()):
            if (
                waiters[0].deadline - TERMINATION_TIMEOUT_S + CONFIRM_TIMEOUT_S <= now
                and self._actor_manager.skip_kill_confirmation(actor)
            ):
                continue  # The waiters are called after the notifications have been sent.
            late = [waiter for waiter in waiters if waiter.deadline <= now]
            if not late:
                continue
            self._waiting[actor] = [waiter for waiter in waiters if waiter.deadline > now]
            if not self._waiting[actor]:
                del self._waiting[actor]
            text = (
                f"actor {actor.hex()} is about to end, and has not in"
                f" {TERMINATION_TIMEOUT_S:.0f} s: its"
                " earlier calls are still running, or its node is unreachable; try again"
            )
            for waiter in late:
                error = ActorUnavailableError(text, actor_id=actor.hex(), reason="it is ending")
                waiter.incarnations.complete(error=error)

    def check(self) -> None:
        for actor, waiters in self._waiting.items():
            assert waiters
            assert actor in self._changed or self._actor_manager.is_ending(actor), (
                "a wait has no termination"
            )
