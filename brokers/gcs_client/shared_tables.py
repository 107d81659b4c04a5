"""What a program finds from anywhere: named actors, key-value pairs, code, jobs.

What    One interface with answers by callback, and two that have it: OwnTables, of a node without
        a GCS process, answers at once from the tables in its own process; those of a cluster,
        which ask the GCS, are in brokers/gcs_client/tables.py.
Never   decides whether an actor lives: its home node does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from zray.errors import GcsError
from zray.protocol.ids import ActorId, ProcessId
from zray.protocol.specs import ActorSpec

from ..lineage.local_tables import Catalog
from ..processes.loop import Loop

Done = Callable[[Any, Exception | None], None]
"""Called once with (result, None) or (None, error)."""

Hold = Callable[[ActorId], None]
"""Takes a hold of an actor for who asks for it by its name, before anybody says that it lives."""


FindActor = Callable[[str, str, Hold, Done], None]
"""SharedTables.find_actor()."""

Settled = Callable[[int, Exception | None], None]
"""Called once with how many lives an actor has had, 0 where it is dead, or with an error."""


class OwnActor(Protocol):
    """What is told of a living actor of this node."""

    actor: ActorId
    class_id: bytes
    details: ActorSpec


class SharedTables(Protocol):
    """What is the same from every node that shares it."""

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        """Record a named actor of a job (in hex); `done` gets whether the name was free."""
        ...

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """An actor of this node is in another state, or another worker."""
        ...

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """An actor of this node has ended: its name is free, or will be with free_name().

        Either way the dispatcher hears of it when nobody finds the actor by its name any more.
        """
        ...

    def free_name(self, actor: ActorId) -> None:
        """Nothing of a dead actor runs any more."""
        ...

    def after_registration(self, actor: ActorId, then: Callable[[], None]) -> None:
        """Call when an actor of this node that is being registered, if so, has been."""
        ...

    def find_actor(self, name: str, namespace: str, hold: Hold, done: Done) -> None:
        """Find a living actor; `done` gets [actor, details], and who asks holds it, or None."""
        ...

    def actor_names(self, namespace: str | None, done: Done) -> None:
        """Find all names; `done` gets [namespace, name] of each."""
        ...

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        """Serve one KV request; `done` gets its answer."""
        ...

    def mark_detached(self, actor: ActorId) -> None:
        """Record a detached actor without a name, so that stored code is kept while it lives."""
        ...

    def put_function(self, function: bytes, code: bytes) -> None:
        """Keep code that this node's processes have sent."""
        ...

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        """Find code and where its job imports from; `done` gets [code, details], each or None."""
        ...

    def job_started(self, driver: ProcessId, pid: int, entrypoint: str, now: float) -> None:
        """A driver has connected to this node."""
        ...

    def job_ended(self, driver: ProcessId, state: str, now: float) -> None:
        """A driver of this node has gone."""
        ...


class OwnTables:
    """Those of a node that shares them with nobody.

    Args:
        catalog: has them.
        loop: of the node.
        actors: of the node, as long as they live.
        is_ending: whether an end of one is under way.
        when_settled: ActorEnds.when_settled(), for those.
        name_is_free: called with a dead one that nobody finds by its name any more.
    """

    def __init__(
        self,
        catalog: Catalog,
        loop: Loop,
        *,
        actors: Mapping[ActorId, OwnActor],
        is_ending: Callable[[ActorId], bool],
        when_settled: Callable[[ActorId, float, Settled], None],
        name_is_free: Callable[[ActorId], None],
    ) -> None:
        self._catalog = catalog
        self._loop = loop
        self._actors = actors
        self._is_ending = is_ending
        self._when_settled = when_settled
        self._name_is_free = name_is_free

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        """Record a named actor of a job (in hex); `done` gets whether the name was free."""

        def settled(lives: int, error: Exception | None) -> None:
            if lives or error is not None:
                done(False, error)
            else:
                self.register_actor(actor, class_id, job, details, done)

        try:
            holder = self._catalog.actor_created(actor, class_id, job, details)
        except GcsError as error:  # Who makes the actor waits for the answer.
            done(False, error)
            return
        if holder is None:
            done(True, None)
        else:
            self._when_settled(holder, self._loop.now, settled)

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Nobody else is to know."""

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Nobody else is to know; the catalog has freed its name."""
        self._name_is_free(actor)

    def free_name(self, actor: ActorId) -> None:
        """Nobody else is to know."""

    def after_registration(self, actor: ActorId, then: Callable[[], None]) -> None:
        """Call at once: a registration never waits."""
        then()

    def find_actor(self, name: str, namespace: str, hold: Hold, done: Done) -> None:
        """Find a living actor; `done` gets [actor, details], and who asks holds it, or None."""
        if not self.find_own(name, namespace, hold, done, again=self.find_actor):
            done(None, None)

    def find_own(
        self, name: str, namespace: str, hold: Hold, done: Done, *, again: FindActor
    ) -> bool:
        """Answer with this node's living actor of a name; False: there is none, nobody is answered.

        Of one that is about to end nobody is told: who asks waits until it has, and asks `again`.
        """
        actor = self._catalog.actor_named(name, namespace)
        if actor is None:
            return False

        def settled(lives: int, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
            elif lives:
                hold(actor)
                done([actor, self._actors[actor].details], None)
            else:
                again(name, namespace, hold, done)

        if actor not in self._actors and not self._is_ending(actor):
            return False  # It is being registered, or its node has forgotten it.
        self._when_settled(actor, self._loop.now, settled)
        return True

    def actor_names(self, namespace: str | None, done: Done) -> None:
        """Find all names; `done` gets [namespace, name] of each."""
        done(self._catalog.actor_names(namespace), None)

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        """Serve one KV request; `done` gets its answer."""
        done(self._catalog.kv(op, arguments), None)

    def mark_detached(self, actor: ActorId) -> None:
        """Do nothing: this node sees all its actors."""

    def put_function(self, function: bytes, code: bytes) -> None:
        """Nobody else is to know; the catalog has it already."""

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        """Find nothing that is not here."""
        done([self._catalog.code_of(function), None], None)

    def job_started(self, driver: ProcessId, pid: int, entrypoint: str, now: float) -> None:
        """Nobody else is to know; the catalog has it already."""

    def job_ended(self, driver: ProcessId, state: str, now: float) -> None:
        """Nobody else is to know; the catalog has it already."""
