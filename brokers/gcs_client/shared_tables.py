"""The interface of the tables that all nodes share: named actors, key-value pairs, code, jobs.

Results are delivered by callback. StandaloneTables, for a node outside any cluster, answers from
the node's local tables. GcsTables in tables.py implements the interface for a cluster. Neither
decides whether an actor is alive: only the actor's owner node does.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from zray.errors import GcsError
from zray.protocol.ids import ActorId, ProcessId
from zray.protocol.specs import ActorSpec

from ..lineage.local_tables import LocalTables
from ..processes.loop import Loop

Done = Callable[[Any, Exception | None], None]
"""A callback that is called once, with (result, None) or (None, error)."""

AddRef = Callable[[ActorId], None]
"""Adds a reference to an actor for the process that looks it up, before the actor is confirmed
alive."""


FindActor = Callable[[str, str, AddRef, Done], None]
"""The signature of SharedTables.find_actor()."""

Settled = Callable[[int, Exception | None], None]
"""A callback that is called once, with an actor's number of incarnations (0 if it is dead) or an
error."""


class LocalActor(Protocol):
    """The fields that the tables need of a living actor that this node owns."""

    actor: ActorId
    class_id: bytes
    details: ActorSpec


class SharedTables(Protocol):
    """The tables that look the same from every node."""

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        """Register a named actor of a job (in hex). `done` receives whether the name was free."""
        ...

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Record the new state or worker of an actor that this node owns."""
        ...

    def class_changed(self, actor: ActorId, class_id: bytes, details: ActorSpec) -> None:
        """Record the new class of an upgraded actor, for lookups by name."""
        ...

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Record an actor's death and free its name, or keep the name until free_name().

        In both cases the actor manager is notified once lookups by name no longer find the actor.
        """
        ...

    def free_name(self, actor: ActorId) -> None:
        """Free the kept name of a dead actor, which has now certainly stopped running."""
        ...

    def after_registration(self, actor: ActorId, callback: Callable[[], None]) -> None:
        """Call `callback` after the actor's pending registration, or at once if there is none."""
        ...

    def find_actor(self, name: str, namespace: str, add_ref: AddRef, done: Done) -> None:
        """Look up a living actor and add a reference. `done` receives [actor, details] or None."""
        ...

    def actor_names(self, namespace: str | None, done: Done) -> None:
        """List the named actors. `done` receives [namespace, name] for each."""
        ...

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        """Run one key-value request. `done` receives its result."""
        ...

    def mark_detached(self, actor: ActorId) -> None:
        """Record a detached actor without a name, so that stored code is kept while it lives."""
        ...

    def put_function(self, function: bytes, code: bytes) -> None:
        """Store code that a local process has sent."""
        ...

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        """Look up code and the job's details. `done` receives [code, details]; each may be None."""
        ...

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Record that a driver has connected to this node."""
        ...

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Record that a driver of this node has ended."""
        ...


class LocalNames:
    """Finds the named actors that this node owns.

    Args:
        actors: the living actors that this node owns.
        is_ending: returns whether an actor is being terminated.
        when_settled: calls back once no termination of an actor is in progress.
    """

    def __init__(
        self,
        local_tables: LocalTables,
        loop: Loop,
        *,
        actors: Mapping[ActorId, LocalActor],
        is_ending: Callable[[ActorId], bool],
        when_settled: Callable[[ActorId, float, Settled], None],
    ) -> None:
        self._local_tables = local_tables
        self._loop = loop
        self._actors = actors
        self._is_ending = is_ending
        self._when_settled = when_settled

    def find(
        self, name: str, namespace: str, add_ref: AddRef, done: Done, *, retry: FindActor
    ) -> bool:
        """Look up a name among this node's actors. Return False, without a reply, if none has it.

        If the actor is being terminated, the lookup waits for that and continues with `retry`.
        """
        actor = self._local_tables.actor_named(name, namespace)
        if actor is None:
            return False

        def settled(incarnations: int, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
            elif incarnations:
                add_ref(actor)
                done([actor, self._actors[actor].details], None)
            else:
                retry(name, namespace, add_ref, done)

        if actor not in self._actors and not self._is_ending(actor):
            return False  # The actor is still being registered, or this node has forgotten it.
        self._when_settled(actor, self._loop.now, settled)
        return True


class StandaloneTables:
    """The shared tables of a node that is not in a cluster.

    Args:
        when_settled: calls back once no termination of an actor is in progress.
        on_name_freed: called with a dead actor once lookups by name no longer find it.
    """

    def __init__(
        self,
        local_tables: LocalTables,
        loop: Loop,
        *,
        local_names: LocalNames,
        when_settled: Callable[[ActorId, float, Settled], None],
        on_name_freed: Callable[[ActorId], None],
    ) -> None:
        self._local_tables = local_tables
        self._loop = loop
        self._local_names = local_names
        self._when_settled = when_settled
        self._on_name_freed = on_name_freed

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        def settled(incarnations: int, error: Exception | None) -> None:
            if incarnations or error is not None:
                done(False, error)
            else:
                self.register_actor(actor, class_id, job, details, done)

        try:
            holder = self._local_tables.actor_created(actor, class_id, job, details)
        except GcsError as error:  # The actor's creator is waiting for a reply.
            done(False, error)
            return
        if holder is None:
            done(True, None)
        else:
            self._when_settled(holder, self._loop.now, settled)

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Do nothing: there is no other node to inform."""

    def class_changed(self, actor: ActorId, class_id: bytes, details: ActorSpec) -> None:
        """Do nothing: lookups read the actor manager's record."""

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Report the name as free, because the local tables have already released it."""
        self._on_name_freed(actor)

    def free_name(self, actor: ActorId) -> None:
        """Do nothing: a standalone node never keeps a dead actor's name."""

    def after_registration(self, actor: ActorId, callback: Callable[[], None]) -> None:
        """Call `callback` at once, because a local registration is synchronous."""
        callback()

    def find_actor(self, name: str, namespace: str, add_ref: AddRef, done: Done) -> None:
        if not self._local_names.find(name, namespace, add_ref, done, retry=self.find_actor):
            done(None, None)

    def actor_names(self, namespace: str | None, done: Done) -> None:
        done(self._local_tables.actor_names(namespace), None)

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        done(self._local_tables.kv(op, arguments), None)

    def mark_detached(self, actor: ActorId) -> None:
        """Do nothing: this node sees all its actors."""

    def put_function(self, function: bytes, code: bytes) -> None:
        """Do nothing: the local tables already have the code."""

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        """Look up code in the local tables."""
        done([self._local_tables.code_of(function), None], None)

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Do nothing: the local tables already have the job."""

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Do nothing: the local tables already have the job's end."""
