"""The interface of the tables that all nodes share: named actors, key-value pairs, code, jobs.

StandaloneTables, for a node outside any cluster, answers from the node's local tables. GcsTables in
tables.py implements the interface for a cluster. Neither decides whether an actor is alive: only
the actor's owner node does.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from zray.protocol.ids import ActorId, ProcessId
from zray.protocol.messages import TOPICS_NAMESPACE, SubscriptionChanges
from zray.protocol.specs import ActorSpec, encode_handle

from ..actor_manager.manager import ActorManager
from ..actor_manager.termination import ActorTerminations
from ..lineage.local_tables import LocalTables
from ..processes.loop import Loop
from .topic_index import TopicIndex

_RETRY_S = 0.005

AddRef = Callable[[ActorId], None]
"""Adds a reference to an actor for the process that looks it up, before the actor is confirmed
alive."""

FoundActor = tuple[ActorId, Mapping[str, Any]]
"""An actor, and the stored map of its HandleSpec."""


class SharedTables(Protocol):
    """The tables that look the same from every node."""

    async def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, spec: ActorSpec
    ) -> bool:
        """Register a named actor of a job (in hex). Return whether the name was free."""
        ...

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Record the new state or worker of an actor that this node owns."""
        ...

    def class_changed(self, actor: ActorId, spec: ActorSpec) -> None:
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

    async def find_actor(self, name: str, namespace: str, add_ref: AddRef) -> FoundActor | None:
        """Look up a living actor and add a reference."""
        ...

    async def actor_names(self, namespace: str | None) -> list[list[str]]:
        """List the named actors. Return [namespace, name] for each."""
        ...

    async def kv(self, op: str, arguments: list[Any]) -> Any:
        """Run one key-value request. Return its result."""
        ...

    async def read_subscriptions(self, topic: bytes, after: int) -> SubscriptionChanges:
        """Return a topic's changes after a revision, if possible without asking another node."""
        ...

    async def await_topic_replicas(self) -> None:
        """Wait until read_subscriptions() shows the writes so far on every node."""
        ...

    def put_function(self, function: bytes, code: bytes) -> None:
        """Store code that a local process has sent."""
        ...

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Record that a driver has connected to this node."""
        ...

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Record that a driver of this node has ended."""
        ...


@dataclass(eq=False)
class StandaloneTables:
    """The shared tables of a node outside any cluster. GcsTables uses only their find_actor()."""

    _loop: Loop
    _local_tables: LocalTables
    _manager: ActorManager
    _terminations: ActorTerminations

    def __post_init__(self) -> None:
        self._topics = TopicIndex()
        self._has_topics = False
        """Whether that index equals the table. The first read loads it."""

    async def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, spec: ActorSpec
    ) -> bool:
        while holder := self._local_tables.actor_created(actor, class_id, job, spec):
            if await self._terminations.settled(holder, self._loop.now):
                return False
            await self._loop.sleep(_RETRY_S)  # The holder may still be claiming its journal.
        return True

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Do nothing: there is no other node to inform."""

    def class_changed(self, actor: ActorId, spec: ActorSpec) -> None:
        """Do nothing: lookups read the actor manager's record."""

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Report the name as free, because the local tables have already released it."""
        self._terminations.death_recorded(actor)

    def free_name(self, actor: ActorId) -> None:
        """Do nothing: a standalone node never keeps a dead actor's name."""

    async def find_actor(self, name: str, namespace: str, add_ref: AddRef) -> FoundActor | None:
        """Look up a name among this node's own actors, and wait for a termination in progress."""
        manager = self._manager
        while (actor := self._local_tables.actor_named(name, namespace)) is not None:
            if actor not in manager.actors and not manager.is_ending(actor):
                break  # The actor is still being registered, or this node has forgotten it.
            if await self._terminations.settled(actor, self._loop.now):
                add_ref(actor)
                return actor, encode_handle(manager.actors[actor].spec)
        return None

    async def actor_names(self, namespace: str | None) -> list[list[str]]:
        return self._local_tables.actor_names(namespace)

    async def kv(self, op: str, arguments: list[Any]) -> Any:
        kv = self._local_tables.kv
        is_change = op in ("put", "delete") and arguments[:1] == [TOPICS_NAMESPACE]
        if not (is_change and self._has_topics):
            return kv(op, arguments)
        self._has_topics = False  # A write that fails may have taken effect.
        result = kv(op, arguments)
        self._topics.apply(arguments[1], kv("get", arguments[:2]))
        self._has_topics = True
        return result

    async def read_subscriptions(self, topic: bytes, after: int) -> SubscriptionChanges:
        if not self._has_topics:
            kv = self._local_tables.kv
            self._topics.clear()
            for key in kv("keys", [TOPICS_NAMESPACE, b""]):
                self._topics.apply(key, kv("get", [TOPICS_NAMESPACE, key]))
            self._has_topics = True
        return self._topics.changes(topic, after)

    async def await_topic_replicas(self) -> None:
        """Do nothing: a standalone node has no replica."""

    def put_function(self, function: bytes, code: bytes) -> None:
        """Do nothing: the local tables already have the code."""

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Do nothing: the local tables already have the job."""

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Do nothing: the local tables already have the job's end."""
