"""The shared tables of a cluster, backed by the GCS.

A named actor is registered with the GCS before it starts, so each name has one holder in the whole
cluster. Actors that this node owns are found without the GCS, because only the owner node frees an
actor's name.

The GCS knows which actor has a name, but only the owner node, which counts the references, knows
whether that actor is alive. A lookup therefore also asks the owner node, and waits until that node
is reachable. Every request gets exactly one reply, which may be an error.
"""

import contextlib
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import replace

from zray import errors
from zray.protocol.codec import name_of
from zray.protocol.ids import ActorId, NodeId, ProcessId
from zray.protocol.messages import TOPICS_NAMESPACE, SubscriptionChanges
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role
from zray.protocol.specs import ActorSpec, encode_handle

from ..actor_manager.manager import Actor, ActorManager
from ..actor_manager.remote_actors import RemoteActors
from ..actor_manager.termination import ActorTerminations
from ..gcs import commands as gcs_commands
from ..gcs.apply_deaths import NODE_PREFIX_BYTES, job_key
from ..gcs.commands import PAGE_LEN_MAX, Command
from ..gcs.permissions import may_issue
from ..gcs.records import ActorRecord, new_job
from ..lineage.local_tables import STATES, LocalTables
from ..peers.members import LocalNode
from ..processes.futures import Future
from ..processes.jobs import JOB_VARIABLE
from ..processes.registry import Processes
from .session import REQUEST_TIMEOUT_S, GcsSession
from .shared_tables import AddRef, FoundActor, StandaloneTables

_log = logging.getLogger(__name__)


_RETRY_S = 0.1
"""The delay before retrying a name that a dead actor is about to free."""


@dataclass(eq=False)
class GcsTables:
    """The tables that all nodes of a cluster share."""

    _local: LocalNode
    _processes: Processes
    _local_tables: LocalTables
    _manager: ActorManager
    _terminations: ActorTerminations
    _remote_actors: RemoteActors
    _session: GcsSession
    after_replication: Callable[[Callable[[], None]], None]
    """Calls back once no successor can have missed the changes of actors."""

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        self._owned = StandaloneTables(
            self._loop, self._local_tables, self._manager, self._terminations
        )
        self._registering: dict[ActorId, list[Future[None]]] = {}
        """The actors that are being registered, each with the requests that wait for it."""
        self._registered: dict[ActorId, dict[str, Any]] = {}
        """The records, as sent to the GCS, of the living named actors that this node owns."""
        self._reserved_names: dict[ActorId, tuple[str, str]] = {}
        """The names of dead actors that may still be running on their executing nodes."""
        self.failures = 0
        """The number of failed updates that no caller was waiting for."""

    def request(self, command: Command, *, timeout_s: float = REQUEST_TIMEOUT_S) -> Future[Any]:
        if not may_issue(self._local.role, command):
            raise errors.SecurityError(
                f"a {self._local.role} may not ask for {name_of(type(command))}"
            )
        return self._session.call(command, timeout_s=timeout_s)

    async def _list(self, command: gcs_commands.Paged) -> list[Any]:
        """Return the rows of all pages of a listing."""
        rows: list[Any] = []
        cursor: bytes | None = b""
        while cursor is not None:
            page, cursor = await self.request(replace(command, after=cursor))
            rows += page
        return rows

    def _update(self, command: Command, *, frees: ActorId = b"") -> None:
        """Send an update that no caller waits for. It is retransmitted without a deadline.

        Args:
            frees: the dead actor whose name this update releases.
        """

        async def update() -> None:
            try:
                await self.request(command, timeout_s=math.inf)
            except errors.ZrayError as error:
                self._update_failed(error)
            if frees:
                self._terminations.death_recorded(frees)

        self._loop.spawn(update())
        # Updates are issued at the end of an event loop iteration, after the session's flush.
        self._session.flush()

    def _update_failed(self, error: Exception) -> None:
        if isinstance(error, errors.GcsSessionLostError):
            return  # After a lost session, on_joined() sends the current state again.
        self.failures += 1
        if self.failures < 20:
            _log.warning(f"the GCS has refused an update: {error}")

    # -- named actors ----------------------------------------------------------------------------

    async def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, spec: ActorSpec
    ) -> bool:
        record = self._record(actor, class_id, job, spec)
        self._registering[actor] = []
        try:
            if not await self._claim_name(record):
                return False
        except errors.GcsUnavailableError:
            # The registration may have succeeded or may still, and would hold the name forever.
            with contextlib.suppress(errors.GcsUnavailableError):
                self.request(gcs_commands.ActorUpdate(actor, {"state": "dead"}))
            raise
        finally:
            # The timer lets the caller create the actor before the waiting requests look for it.
            self._loop.call_at(self._loop.now, partial(self._end_registration, actor))
        self._registered[actor] = record
        return self._local_tables.actor_created(actor, class_id, job, spec) is None

    async def _claim_name(self, record: dict[str, Any]) -> bool:
        """Register a record, and retry while a dead actor has its name."""
        loop, remote = self._loop, self._remote_actors
        deadline = loop.now + REQUEST_TIMEOUT_S
        while (holder := await self.request(gcs_commands.ActorRegister(record))) is not None:
            if loop.now >= deadline:
                return False
            if holder and await remote.at_owner_node(holder, remote.incarnations):
                return False
            await loop.sleep(_RETRY_S)
        return True

    def _end_registration(self, actor: ActorId) -> None:
        for waiter in self._registering.pop(actor, ()):
            waiter.complete()

    async def wait_registered(self, actor: ActorId) -> None:
        """Wait for a pending registration. Another node may learn the actor from the GCS first."""
        if actor in self._registering:
            self._registering[actor].append(waiter := Future[None]())
            await waiter

    def _record(self, actor: ActorId, class_id: bytes, job: str, spec: ActorSpec) -> dict[str, Any]:
        return {
            "actor_id": actor,
            "class_id": class_id,
            "job_id": bytes.fromhex(job),
            "name": spec.name,
            "namespace": spec.namespace,
            "class_name": spec.class_name,
            "node_id": self._local.node_id,
            "restarts_left": spec.max_restarts,
            "detached": spec.detached,
            "outlives_home": spec.is_lasting,
            "options": encode_handle(spec),
        }

    def take_over_actor(self, actor: Actor) -> None:
        """Take over the GCS's record of a dead node's actor, if it is named."""
        if actor.spec.name is not None:
            job = actor.spec.env_vars[JOB_VARIABLE]
            self._registered[actor.actor] = self._record(
                actor.actor, actor.class_id, job, actor.spec
            )
            self._loop.spawn(self._end_if_dead(actor.actor))
            self._update(gcs_commands.ActorUpdate(actor.actor, {"node_id": self._local.node_id}))

    async def _end_if_dead(self, actor: ActorId) -> None:
        """End an actor that this node has taken over only because it has missed FORGET_ACTOR."""
        try:
            packed = await self.request(gcs_commands.ActorLookup(actor), timeout_s=math.inf)
        except errors.ZrayError as error:
            self._update_failed(error)
            return
        if packed is not None and ActorRecord.field_of(packed, "state") == "dead":
            cause = "it had ended, or had no restart left, when its owner node died"
            self._manager.kill(actor, cause, no_restart=True, lost=True)

    async def end_unknown_actors(self, owner_node: NodeId) -> None:
        """End the actors of a dead owner node that this node does not know, to free their names."""
        prefix, known = owner_node[:NODE_PREFIX_BYTES], self._manager.actors
        cursor, has_more = b"", True
        while has_more:
            try:
                page = await self.request(
                    gcs_commands.Range("actors", prefix, PAGE_LEN_MAX, cursor)
                )
            except errors.ZrayError as error:
                self._update_failed(error)
                return
            _revision, rows, has_more = page
            for actor, packed, *_revisions in rows:
                if actor not in known and ActorRecord.field_of(packed, "state") != "dead":
                    self._update(gcs_commands.ActorEnd(actor, False))
                cursor = actor

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Send the new state of a named actor to the GCS."""
        record = self._registered.get(actor)
        if record is None:
            return
        changes = {
            "state": STATES[state],
            "worker_id": worker,
            "incarnation": incarnation,
            "restarts_left": restarts_left,
        }
        record.update(changes)
        self._update(gcs_commands.ActorUpdate(actor, changes))

    def class_changed(self, actor: ActorId, spec: ActorSpec) -> None:
        record = self._registered.get(actor)
        if record is not None:
            record["options"] = encode_handle(spec)
            self._update(gcs_commands.ActorUpdate(actor, {"options": record["options"]}))

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Free the name of a dead actor that this node owned, or keep it until free_name()."""
        record = self._registered.pop(actor, None)
        if record is None:
            if actor in self._manager.unrecorded_deaths:
                recorded = partial(self._terminations.death_recorded, actor)
                self.after_replication(recorded)
            else:
                self._terminations.actor_changed(actor)
        elif keeps_name:
            self._update(gcs_commands.ActorEnd(actor, keeps_name))
            self._reserved_names[actor] = (record["namespace"], record["name"])
        else:
            self._update(gcs_commands.ActorEnd(actor, keeps_name), frees=actor)

    def free_name(self, actor: ActorId) -> None:
        name = self._reserved_names.pop(actor, None)
        if name is not None:
            self._update(gcs_commands.NameRelease(*name, actor), frees=actor)

    async def find_actor(self, name: str, namespace: str, add_ref: AddRef) -> FoundActor | None:
        if found := await self._owned.find_actor(name, namespace, add_ref):
            return found
        actor = await self.request(gcs_commands.NameLookup(namespace, name))
        if actor is None:
            return None
        if self._remote_actors.is_own(actor):
            # The actor is being registered, or has died and the GCS does not know yet.
            await self.wait_registered(actor)
            return await self._owned.find_actor(name, namespace, add_ref)
        packed = await self.request(gcs_commands.ActorLookup(actor))
        if packed is None or (record := ActorRecord.unpack(packed)).state == "dead":
            return None

        async def hold(owner_node: NodeId, actor: ActorId) -> int:
            # The reference precedes the query, so that an actor that is reported alive stays alive.
            # It needs a reachable owner node: an ADD_REF to a dead one would block other messages.
            add_ref(actor)
            return await self._remote_actors.incarnations(owner_node, actor)

        is_alive = await self._remote_actors.at_owner_node(actor, hold)
        return (actor, dict(record.options)) if is_alive else None

    async def actor_names(self, namespace: str | None) -> list[list[str]]:
        return [
            [space, name]
            for space, name, _actor in await self._list(gcs_commands.NameList(namespace))
        ]

    # -- key-value -------------------------------------------------------------------------------

    async def kv(self, op: str, arguments: list[Any]) -> Any:
        try:
            command = gcs_commands.kv_command(op, arguments)
        except errors.RemoteProtocolError as error:
            raise errors.GcsError(f"kv.{op}() is refused: {error}") from None
        if isinstance(command, gcs_commands.Paged):
            return await self._list(command)
        return await self.request(command)

    async def read_subscriptions(self, topic: bytes, after: int) -> SubscriptionChanges:
        replica = self._session.topic_replica
        if replica.begin_read(self._loop.now):
            return replica.index.changes(topic, after)
        # The GCS is ahead of the replica, so the reader's next changes may overlap with these rows.
        revision = replica.index.revision
        values: dict[bytes, bytes] = {}
        while True:  # A missing row may have been replaced by one that the list lacks.
            keys = await self.kv("keys", [TOPICS_NAMESPACE, topic])
            for key in keys:
                value = values.get(key) or replica.index.get(key)
                if (value := value or await self.kv("get", [TOPICS_NAMESPACE, key])) is None:
                    break
                values[key] = value
            else:
                return SubscriptionChanges(revision, True, [(key, values[key]) for key in keys])

    async def await_topic_replicas(self) -> None:
        passed: Future[None] = Future()
        self._session.topic_replica.request_barrier(
            self._loop.now + REQUEST_TIMEOUT_S, passed.complete
        )
        await passed

    # -- code and jobs ---------------------------------------------------------------------------

    def put_function(self, function: bytes, code: bytes) -> None:
        """Store code in the GCS, as a fallback for when this node does not respond."""
        self._loop.spawn(self._put_function(code))

    async def _put_function(self, code: bytes) -> None:
        stored: Future[bool] = Future()
        try:
            self._session.put_function(code, stored.complete, timeout_s=math.inf)
            await stored
        except errors.ZrayError as error:
            self._update_failed(error)

    async def get_function(
        self, function: bytes, job: str
    ) -> tuple[bytes | None, dict[str, Any] | None]:
        """Return a function's code and a job's details, as far as the GCS has them."""
        row = await self.request(gcs_commands.Get("cluster", job_key(bytes.fromhex(job))))
        code: Future[bytes | None] = Future()
        self._session.get_function(function, code.complete)
        return await code, None if row is None else unpackb(row[0])

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Register a job and its details with the GCS."""
        self._update(gcs_commands.JobStart(new_job(driver, pid, hello, now)))
        if self._local.role is not Role.GATEWAY:  # No worker ever runs a gateway's code.
            self.put_job_details(driver, self._processes.jobs[driver.hex()])

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Record the end of a job in the GCS."""
        self._update(gcs_commands.JobFinish(driver, state, now, "", code))
        if self._local.role is not Role.GATEWAY:
            self.delete_job_details(driver)

    def put_job_details(self, driver: ProcessId, details: dict[str, Any]) -> None:
        """Store the details that a job's workers need, such as its import paths."""
        self._update(
            gcs_commands.Transact([], [["put", "cluster", job_key(driver), packb(details)]], [])
        )

    def delete_job_details(self, driver: ProcessId) -> None:
        """Delete a job's details, because no further worker will start for it."""
        self._update(gcs_commands.Transact([], [["delete", "cluster", job_key(driver)]], []))

    # -- joining ---------------------------------------------------------------------------------

    def on_joined(self, now: float) -> None:
        """Send the jobs and named actors to the GCS after this node has joined or rejoined."""
        for driver, process in self._processes.drivers.items():
            self.job_started(driver, process.pid, process.details, now)
        for actor in self._registered:
            self._loop.spawn(self._register_again(actor))

    async def _register_again(self, actor: ActorId) -> None:
        """Restore an actor's name in a GCS that has lost its tables, or else end the actor."""
        while record := self._registered.get(actor):
            try:
                holder = await self.request(gcs_commands.ActorRegister(record), timeout_s=math.inf)
            except errors.ZrayError as error:
                self._update_failed(error)
                return
            if holder is None:
                return
            if holder == b"":
                await self._loop.sleep(_RETRY_S)
            elif self._registered.pop(actor, None) is not None:
                cause = f"the GCS lost its tables, and gave the name to actor {holder.hex()}"
                _log.warning(f"actor {actor.hex()} ends: {cause}")
                self._manager.kill(actor, cause, no_restart=True, lost=True)
