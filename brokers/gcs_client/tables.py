"""The shared tables of a cluster, backed by the GCS.

A named actor is registered with the GCS before it starts, so each name has one holder in the whole
cluster. Actors that this node owns are found without the GCS, because only the owner node frees an
actor's name.

The GCS knows which actor has a name, but only the owner node, which counts the references, knows
whether that actor is alive. A lookup therefore also asks the owner node, and waits until that node
is reachable. Every request gets exactly one reply, which may be an error.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec import Struct

from zray import errors
from zray.protocol.ids import ActorId, NodeId, ProcessId
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role
from zray.protocol.specs import ActorSpec, HandleSpec

from ..gcs.apply_deaths import NODE_PREFIX_BYTES, job_key
from ..gcs.code_gc import detached_key
from ..gcs.commands import PAGE_LEN_MAX, Command
from ..gcs.permissions import may_issue
from ..gcs.records import ActorRecord, new_job
from ..lineage.local_tables import KV_COMMANDS, STATES, LocalTables
from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.jobs import JOB_VARIABLE
from ..processes.loop import Loop
from ..processes.registry import Processes
from .session import REQUEST_TIMEOUT_S, GcsSession
from .shared_tables import AddRef, Done, LocalActor, LocalNames, Settled

_OWNER_TIMEOUT_S = 5.0
_RETRY_S = 0.1
"""The delay before retrying a name that a dead actor is about to free."""


class _OwnerQuery(Struct):
    """A request about an actor whose owner node is not linked yet."""

    actor: ActorId
    callback: Callable[[Exception | None], None]
    """Called with None once the owner node is linked or dead, or with an error on timeout."""
    deadline: float


class GcsTables:
    """The tables that all nodes of a cluster share.

    Args:
        node: this node's id.
        session: the GCS session, which may be replaced by a new one at any time.
        role: this node's role.
        members: the linked nodes.
        membership: knows the nodes that are unreachable but may be alive.
        actors: the living actors that this node owns.
        when_settled: calls back once no termination of such an actor is in progress.
        query_remote: asks the owner node of any other actor whether it is alive.
        owner_node: returns the node that manages an actor: b"" for none, None if not yet known.
        local_names: answers the lookups of this node's own actors.
        kill: ends such an actor, with a cause.
        on_name_freed: called with a dead actor once lookups by name no longer find it.
    """

    def __init__(
        self,
        node: NodeId,
        session: GcsSession,
        *,
        role: Role,
        members: Members,
        membership: Membership,
        loop: Loop,
        local_tables: LocalTables,
        processes: Processes,
        actors: Mapping[ActorId, LocalActor],
        when_settled: Callable[[ActorId, float, Settled], None],
        query_remote: Callable[[ActorId, Settled], None],
        owner_node: Callable[[ActorId], NodeId | None],
        local_names: LocalNames,
        kill: Callable[[ActorId, str], None],
        on_name_freed: Callable[[ActorId], None],
    ) -> None:
        self._node = node
        self._session = session
        self._role = role
        self._members = members
        self._membership = membership
        self._loop = loop
        self._local_tables = local_tables
        self._processes = processes
        self._actors = actors
        self._when_settled = when_settled
        self._query_remote = query_remote
        self._owner_node = owner_node
        self._local_names = local_names
        self._kill = kill
        self._on_name_freed = on_name_freed
        self._registering: dict[ActorId, list[Callable[[], None]]] = {}
        self._registered: dict[ActorId, dict[str, Any]] = {}
        """The records, as sent to the GCS, of the living named actors that this node owns."""
        self._unnamed_detached: set[ActorId] = set()
        self._reserved_names: dict[ActorId, tuple[str, str]] = {}
        """The names of dead actors that may still be running on their executing nodes."""
        self._retries: list[tuple[float, Callable[[], None]]] = []
        """The registrations that wait for a name to become free, with the time of their retry."""
        self._owner_queries: list[_OwnerQuery] = []
        self.failures = 0
        """The number of failed updates that no caller was waiting for."""

    def _request(
        self, name: str, *fields: Any, done: Done, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        if not may_issue(self._role, name):
            done(None, errors.SecurityError(f"a {self._role} may not ask for {name}"))
            return
        try:
            self._session.request(Command(name, fields), done, timeout_s=timeout_s)
        except errors.ZrayError as error:
            done(None, error)

    def _update(self, name: str, *fields: Any, frees: ActorId = b"") -> None:
        """Send an update that no caller waits for. It is retransmitted without a deadline.

        Args:
            frees: the dead actor whose name this update releases.
        """

        def on_reply(result: Any, error: Exception | None) -> None:
            self._on_update_reply(result, error)
            if frees:
                self._on_name_freed(frees)

        self._request(name, *fields, done=on_reply, timeout_s=float("inf"))
        # Updates are issued at the end of an event loop iteration, after the session's flush.
        self._session.flush()

    def _on_update_reply(self, _result: Any, error: Exception | None) -> None:
        if error is None or isinstance(error, errors.GcsSessionLostError):
            return  # After a lost session, on_joined() sends the current state again.
        self.failures += 1
        if self.failures < 20:
            print(f"the GCS has refused an update: {error}", flush=True)

    # -- named actors ----------------------------------------------------------------------------

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        record = self._record(actor, class_id, job, details)
        self._registering[actor] = []
        deadline = self._loop.now + REQUEST_TIMEOUT_S

        def on_reply(holder: Any, error: Exception | None) -> None:
            if error is None and holder is not None and self._loop.now < deadline:
                if holder == b"":
                    retry_later()
                else:
                    self._query_owner(
                        holder,
                        lambda incarnations, reason: on_holder_state(holder, incarnations, reason),
                    )
                return
            finish(holder, error)

        def on_holder_state(holder: ActorId, incarnations: int, error: Exception | None) -> None:
            if incarnations or error is not None:
                finish(holder, error)
            else:
                retry_later()

        def retry_later() -> None:
            self._retries.append((self._loop.now + _RETRY_S, register))

        def finish(holder: Any, error: Exception | None) -> None:
            free = error is None and holder is None
            if free:
                free = self._local_tables.actor_created(actor, class_id, job, details) is None
                self._registered[actor] = record
            elif isinstance(error, errors.GcsUnavailableError):
                # The registration may have succeeded or may still, and would then hold the name
                # forever.
                self._request("ACTOR_UPDATE", actor, {"state": "dead"}, done=_ignore)
            done(free, error)
            for callback in self._registering.pop(actor):
                callback()

        def register() -> None:
            self._request("ACTOR_REGISTER", record, done=on_reply)

        register()

    def _record(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec
    ) -> dict[str, Any]:
        return {
            "actor_id": actor,
            "class_id": class_id,
            "job_id": bytes.fromhex(job),
            "name": details["name"],
            "namespace": details["namespace"] or "",
            "class_name": details["class"],
            "node_id": self._node,
            "restarts_left": details["restarts"],
            "detached": details["detached"],
            "outlives_home": bool(details["detached"] or details.get("survives") == "node"),
            "options": {
                name: value for name, value in details.items() if name in HandleSpec.__annotations__
            },
        }

    def take_over_actor(self, actor: LocalActor) -> None:
        """Take over the GCS's record of a dead node's actor, if it is named or detached."""
        if actor.details["name"] is not None:
            job = actor.details["env"][JOB_VARIABLE]
            self._registered[actor.actor] = self._record(
                actor.actor, actor.class_id, job, actor.details
            )
            self._update("ACTOR_UPDATE", actor.actor, {"node_id": self._node})
        elif actor.details["detached"]:
            self.mark_detached(actor.actor)

    def mark_detached(self, actor: ActorId) -> None:
        self._unnamed_detached.add(actor)
        self._update("TRANSACT", [], [["put", "cluster", detached_key(actor), b""]], [])

    def end_unknown_actors(self, owner_node: NodeId) -> None:
        """End the actors of a dead owner node that this node does not know, to free their names."""

        def request_page(after: bytes) -> None:
            self._request(
                "RANGE", "actors", owner_node[:NODE_PREFIX_BYTES], PAGE_LEN_MAX, after, done=on_page
            )

        def on_page(page: Any, error: Exception | None) -> None:
            if error is not None:
                self._on_update_reply(None, error)
                return
            _revision, rows, more = page
            for actor, packed, *_revisions in rows:
                if actor not in self._actors and ActorRecord.field_of(packed, "state") != "dead":
                    self._update("ACTOR_END", actor, False)
            if more:
                request_page(rows[-1][0])

        request_page(b"")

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
        self._update("ACTOR_UPDATE", actor, changes)

    def class_changed(self, actor: ActorId, class_id: bytes, details: ActorSpec) -> None:
        record = self._registered.get(actor)
        if record is not None:
            record["options"] = self._record(actor, class_id, "", details)["options"]
            self._update("ACTOR_UPDATE", actor, {"options": record["options"]})

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Free the name of a dead actor that this node owned, or keep it until free_name()."""
        if actor in self._unnamed_detached:
            self._unnamed_detached.remove(actor)
            self._update("TRANSACT", [], [["delete", "cluster", detached_key(actor)]], [])
        record = self._registered.pop(actor, None)
        if record is None:
            self._on_name_freed(actor)
        elif keeps_name:
            self._update("ACTOR_END", actor, keeps_name)
            self._reserved_names[actor] = (record["namespace"], record["name"])
        else:
            self._update("ACTOR_END", actor, keeps_name, frees=actor)

    def free_name(self, actor: ActorId) -> None:
        name = self._reserved_names.pop(actor, None)
        if name is not None:
            self._update("NAME_RELEASE", *name, actor, frees=actor)

    def after_registration(self, actor: ActorId, callback: Callable[[], None]) -> None:
        waiting = self._registering.get(actor)
        if waiting is None:
            callback()
        else:
            waiting.append(callback)

    def find_actor(self, name: str, namespace: str, add_ref: AddRef, done: Done) -> None:
        if self._local_names.find(name, namespace, add_ref, done, retry=self.find_actor):
            return

        def on_holder(holder: Any, error: Exception | None) -> None:
            if error is not None or holder is None:
                done(None, error)
            elif self._owner_node(holder) == self._node:
                # The actor is being registered, or has died and the GCS does not know yet.
                self.after_registration(holder, on_registered)
            else:
                self._request("ACTOR_LOOKUP", holder, done=on_record)

        def on_registered() -> None:
            if not self._local_names.find(name, namespace, add_ref, done, retry=self.find_actor):
                done(None, None)

        def on_record(packed: Any, error: Exception | None) -> None:
            record = None if error is not None or packed is None else ActorRecord.unpack(packed)
            if record is None or record.state == "dead":
                done(None, error)
                return
            if self._is_unreachable(self._membership.owner_node_of(record.actor_id)):
                done(None, errors.ClusterError(_OTHER_DRIVER_TEXT.format(name=name)))
                return
            result = [record.actor_id, dict(record.options)]

            def on_state(incarnations: int, reason: Exception | None) -> None:
                done(result if incarnations else None, reason)

            self._query_owner(record.actor_id, on_state, add_ref)

        self._request("NAME_LOOKUP", namespace, name, done=on_holder)

    def _query_owner(
        self, actor: ActorId, callback: Settled, add_ref: AddRef = lambda _actor: None
    ) -> None:
        """Ask an actor's owner node whether the actor is alive, as soon as that node is linked.

        Args:
            add_ref: called before the query, so that an actor that is reported alive stays alive.
        """

        def on_reachable(error: Exception | None) -> None:
            if error is not None:
                callback(0, error)
                return
            if self._owner_node(actor):  # An ADD_REF to a dead node would hold up other messages.
                add_ref(actor)
            if self._owner_node(actor) == self._node:
                now = self._loop.now
                self.after_registration(actor, lambda: self._when_settled(actor, now, callback))
            else:
                self._query_remote(actor, callback)

        deadline = self._loop.now + _OWNER_TIMEOUT_S + self._membership.extra_wait_s
        self._owner_queries.append(_OwnerQuery(actor, on_reachable, deadline))
        self.tick(self._loop.now)

    def _is_unreachable(self, owner_node: NodeId) -> bool:
        """Return whether both nodes belong to remote drivers, which have no link to each other."""
        row = self._membership.living.get(owner_node)
        return row is not None and Role.NODE not in (row.role, self._role)

    def actor_names(self, namespace: str | None, done: Done) -> None:
        names: list[list[str]] = []

        def request_page(after: bytes) -> None:
            self._request("NAME_LIST", namespace, PAGE_LEN_MAX, after, done=on_page)

        def on_page(page: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            rows, cursor = page
            names.extend([space, name] for space, name, _actor in rows)
            if cursor is None:
                done(names, None)
            else:
                request_page(cursor)

        request_page(b"")

    # -- key-value -------------------------------------------------------------------------------

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        if op == "keys":
            namespace, prefix = arguments
            self._kv_keys(namespace, prefix, done)
            return
        name = KV_COMMANDS.get(op)
        if name is None:
            done(None, errors.RemoteProtocolError(f"unknown KV operation {op!r}"))
            return

        def on_reply(result: Any, error: Exception | None) -> None:
            if isinstance(error, errors.LocalProtocolError):
                error = errors.GcsError(f"kv.{op}() is refused: {error}")
            done(result, error)

        self._request(name, *arguments, done=on_reply)

    def _kv_keys(self, namespace: str, prefix: bytes, done: Done) -> None:
        all_keys: list[bytes] = []

        def request_page(after: bytes) -> None:
            self._request("KV_KEYS", namespace, prefix, PAGE_LEN_MAX, after, done=on_page)

        def on_page(page: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            keys, cursor = page
            all_keys.extend(keys)
            if cursor is None:
                done(all_keys, None)
            else:
                request_page(cursor)

        request_page(b"")

    # -- code and jobs ---------------------------------------------------------------------------

    def put_function(self, function: bytes, code: bytes) -> None:
        """Store code in the GCS, as a fallback for when this node does not respond."""
        try:
            self._session.put_function(code, self._on_update_reply, timeout_s=float("inf"))
        except errors.ZrayError as error:
            self._on_update_reply(None, error)

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        details: list[Any] = [None]

        def on_details(row: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            details[0] = None if row is None else unpackb(row[0])
            try:
                self._session.get_function(function, on_code)
            except errors.GcsUnavailableError as full:
                done(None, full)

        def on_code(code: Any, error: Exception | None) -> None:
            done(None if error is not None else [code, details[0]], error)

        self._request("GET", "cluster", job_key(bytes.fromhex(job)), done=on_details)

    def job_started(self, driver: ProcessId, pid: int, hello: dict[str, Any], now: float) -> None:
        """Register a job and its details with the GCS."""
        self._update("JOB_START", new_job(driver, pid, hello, now))
        if self._role is not Role.GATEWAY:  # No worker ever runs a gateway's code.
            self.put_job_details(driver, self._processes.jobs[driver.hex()])

    def job_ended(self, driver: ProcessId, state: str, now: float, code: int | None) -> None:
        """Record the end of a job in the GCS."""
        self._update("JOB_FINISH", driver, state, now, "", code)
        if self._role is not Role.GATEWAY:
            self.delete_job_details(driver)

    def put_job_details(self, driver: ProcessId, details: dict[str, Any]) -> None:
        """Store the details that a job's workers need, such as its import paths."""
        self._update("TRANSACT", [], [["put", "cluster", job_key(driver), packb(details)]], [])

    def delete_job_details(self, driver: ProcessId) -> None:
        """Delete a job's details, because no further worker will start for it."""
        self._update("TRANSACT", [], [["delete", "cluster", job_key(driver)]], [])

    # -- joining and timers ----------------------------------------------------------------------

    def on_joined(self, now: float) -> None:
        """Send the jobs and named actors to the GCS after this node has joined or rejoined."""
        for driver, process in self._processes.drivers.items():
            self.job_started(driver, process.pid, process.details, now)
        for actor in self._registered:
            self._register_again(actor)

    def _register_again(self, actor: ActorId) -> None:
        """Restore an actor's name in a GCS that has lost its tables, or else end the actor."""

        def on_reply(holder: Any, error: Exception | None) -> None:
            if error is not None:
                self._on_update_reply(None, error)
            elif holder == b"":
                retry = partial(self._register_again, actor)
                self._retries.append((self._loop.now + _RETRY_S, retry))
            elif holder is not None and self._registered.pop(actor, None) is not None:
                cause = f"the GCS lost its tables, and gave the name to actor {holder.hex()}"
                print(f"actor {actor.hex()} ends: {cause}", flush=True)
                self._kill(actor, cause)

        if record := self._registered.get(actor):
            self._request("ACTOR_REGISTER", record, done=on_reply, timeout_s=float("inf"))

    def tick(self, now: float) -> None:
        """Retry registrations, and resume the requests whose owner nodes are now linked or dead."""
        retries, self._retries = self._retries, []
        for retry_at, register in retries:
            if now >= retry_at:
                register()
            else:
                self._retries.append((retry_at, register))
        if not self._owner_queries:
            return
        queries, self._owner_queries = self._owner_queries, []
        for query in queries:
            # If no node manages the actor, the query proceeds too and reports it as dead.
            if self._owner_node(query.actor) is not None:
                query.callback(None)
            elif now < query.deadline:
                self._owner_queries.append(query)
            else:
                owner_node = self._membership.owner_node_of(query.actor)
                query.callback(errors.ClusterError(_unreachable_text(owner_node)))


def _unreachable_text(owner_node: NodeId) -> str:
    return (
        f"node {owner_node.hex()}, where the actor lives, is alive and was not reached within"
        " a lease; look at the network between the nodes, then try again"
    )


_OTHER_DRIVER_TEXT = (
    "actor {name!r} was made by another remote driver, and remote drivers do not reach"
    ' each other: make it with lifetime="detached", or from a task, so that it belongs to'
    " a node of the cluster"
)


def _ignore(_result: Any, _error: Exception | None) -> None:
    """Ignore the reply to a compensating command."""
