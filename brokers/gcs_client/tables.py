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
from typing import Any

from zray import errors
from zray._records import define
from zray.protocol.ids import ActorId, NodeId, ProcessId
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role
from zray.protocol.specs import ActorSpec

from ..gcs.apply_deaths import NODE_PREFIX_BYTES, job_place
from ..gcs.code_gc import detached_key
from ..gcs.commands import PAGE_LEN_MAX, Command
from ..gcs.permissions import may_ask
from ..gcs.records import ActorRecord
from ..lineage.local_tables import KV_COMMANDS, STATES, Catalog
from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.jobs import JOB_VARIABLE
from ..processes.loop import Loop
from ..processes.registry import Processes
from .session import ASK_TIMEOUT_S, GcsSession
from .shared_tables import Done, Hold, OwnActor, OwnTables, Settled

_HOME_TIMEOUT_S = 5.0
_AGAIN_S = 0.1
"""The delay before retrying a name that a dead actor is about to free."""
_SHOWN = ("class", "methods", "pending", "data_only", "recovery", "async", "concurrency")
"""The fields of an actor's details that a handle needs."""


@define
class _Awaited:
    """A request about an actor whose owner node is not linked yet."""

    actor: ActorId
    then: Callable[[Exception | None], None]
    """Called with None once the owner node is linked or dead, or with an error on timeout."""
    until: float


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
        standalone: answers the lookups of this node's own actors.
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
        catalog: Catalog,
        processes: Processes,
        actors: Mapping[ActorId, OwnActor],
        when_settled: Callable[[ActorId, float, Settled], None],
        ask: Callable[[ActorId, Settled], None],
        home: Callable[[ActorId], NodeId | None],
        own: OwnTables,
        name_is_free: Callable[[ActorId], None],
    ) -> None:
        self._node = node
        self._session = session
        self._role = role
        self._members = members
        self._membership = membership
        self._loop = loop
        self._catalog = catalog
        self._processes = processes
        self._actors = actors
        self._when_settled = when_settled
        self._ask_elsewhere = ask
        self._home = home
        self._own = own
        self._name_is_free = name_is_free
        self._registering: dict[ActorId, list[Callable[[], None]]] = {}
        self._registered: dict[ActorId, dict[str, Any]] = {}
        """The records, as sent to the GCS, of the living named actors that this node owns."""
        self._marked: set[ActorId] = set()
        self._kept_names: dict[ActorId, tuple[str, str]] = {}
        """The names of dead actors that may still be running on their executing nodes."""
        self._refused: list[tuple[float, Callable[[], None]]] = []
        """The registrations that wait for a name to become free, with the time of their retry."""
        self._awaited: list[_Awaited] = []
        self.failures = 0
        """The number of failed updates that no caller was waiting for."""

    def _ask(self, name: str, *fields: Any, done: Done, timeout_s: float = ASK_TIMEOUT_S) -> None:
        if not may_ask(self._role, name):
            done(None, errors.SecurityError(f"a {self._role} may not ask for {name}"))
            return
        try:
            self._session.ask(Command(name, fields), done, timeout_s=timeout_s)
        except errors.ZrayError as error:
            done(None, error)

    def _tell(self, name: str, *fields: Any, frees: ActorId = b"") -> None:
        """Send an update that no caller waits for. It is retransmitted without a deadline.

        Args:
            frees: the dead actor whose name this update releases.
        """

        def on_reply(result: Any, error: Exception | None) -> None:
            self._told(result, error)
            if frees:
                self._name_is_free(frees)

        self._ask(name, *fields, done=on_reply, timeout_s=float("inf"))
        # Updates are issued at the end of an event loop iteration, after the session's flush.
        self._session.flush()

    def _told(self, _result: Any, error: Exception | None) -> None:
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
        deadline = self._loop.now + ASK_TIMEOUT_S

        def on_reply(holder: Any, error: Exception | None) -> None:
            if error is None and holder is not None and self._loop.now < deadline:
                if holder == b"":
                    retry_later()
                else:
                    self._ask_home(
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
            self._refused.append((self._loop.now + _AGAIN_S, register))

        def finish(holder: Any, error: Exception | None) -> None:
            free = error is None and holder is None
            if free:
                free = self._catalog.actor_created(actor, class_id, job, details) is None
                self._registered[actor] = record
            elif isinstance(error, errors.GcsUnavailableError):
                # The registration may have succeeded or may still, and would then hold the name
                # forever.
                self._ask("ACTOR_UPDATE", actor, {"state": "dead"}, done=_ignore)
            done(free, error)
            for callback in self._registering.pop(actor):
                callback()

        def register() -> None:
            self._ask("ACTOR_REGISTER", record, done=on_reply)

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
            "options": {name: value for name, value in details.items() if name in _SHOWN},
        }

    def inherit_actor(self, actor: OwnActor) -> None:
        """Take over the GCS's record of a dead node's actor, if it is named or detached."""
        if actor.details["name"] is not None:
            job = actor.details["env"][JOB_VARIABLE]
            self._registered[actor.actor] = self._record(
                actor.actor, actor.class_id, job, actor.details
            )
            self._tell("ACTOR_UPDATE", actor.actor, {"node_id": self._node})
        elif actor.details["detached"]:
            self.mark_detached(actor.actor)

    def mark_detached(self, actor: ActorId) -> None:
        self._marked.add(actor)
        self._tell("TRANSACT", [], [["put", "cluster", detached_key(actor), b""]], [])

    def end_unknown(self, owner_node: NodeId) -> None:
        """End the actors of a dead owner node that this node does not know, to free their names."""

        def request_page(after: bytes) -> None:
            self._ask(
                "RANGE", "actors", owner_node[:NODE_PREFIX_BYTES], PAGE_LEN_MAX, after, done=on_page
            )

        def on_page(page: Any, error: Exception | None) -> None:
            if error is not None:
                self._told(None, error)
                return
            _revision, rows, more = page
            for actor, packed, *_revisions in rows:
                if actor not in self._actors and ActorRecord.field_of(packed, "state") != "dead":
                    self._tell("ACTOR_END", actor, False)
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
        self._tell("ACTOR_UPDATE", actor, changes)

    def actor_died(self, actor: ActorId, *, keeps_name: bool) -> None:
        """Free the name of a dead actor that this node owned, or keep it until free_name()."""
        if actor in self._marked:
            self._marked.remove(actor)
            self._tell("TRANSACT", [], [["delete", "cluster", detached_key(actor)]], [])
        record = self._registered.pop(actor, None)
        if record is None:
            self._name_is_free(actor)
        elif keeps_name:
            self._tell("ACTOR_END", actor, keeps_name)
            self._kept_names[actor] = (record["namespace"], record["name"])
        else:
            self._tell("ACTOR_END", actor, keeps_name, frees=actor)

    def free_name(self, actor: ActorId) -> None:
        name = self._kept_names.pop(actor, None)
        if name is not None:
            self._tell("NAME_RELEASE", *name, actor, frees=actor)

    def after_registration(self, actor: ActorId, callback: Callable[[], None]) -> None:
        waiting = self._registering.get(actor)
        if waiting is None:
            callback()
        else:
            waiting.append(callback)

    def find_actor(self, name: str, namespace: str, add_ref: Hold, done: Done) -> None:
        if self._own.find_own(name, namespace, add_ref, done, again=self.find_actor):
            return

        def on_holder(holder: Any, error: Exception | None) -> None:
            if error is not None or holder is None:
                done(None, error)
            elif self._home(holder) == self._node:
                # The actor is being registered, or has died and the GCS does not know yet.
                self.after_registration(holder, on_registered)
            else:
                self._ask("ACTOR_LOOKUP", holder, done=on_record)

        def on_registered() -> None:
            if not self._own.find_own(name, namespace, add_ref, done, again=self.find_actor):
                done(None, None)

        def on_record(packed: Any, error: Exception | None) -> None:
            record = None if error is not None or packed is None else ActorRecord.unpack(packed)
            if record is None or record.state == "dead":
                done(None, error)
                return
            if self._is_out_of_reach(self._membership.home_of(record.actor_id)):
                done(None, errors.ClusterError(_OF_ANOTHER_DRIVER.format(name=name)))
                return
            result = [record.actor_id, dict(record.options)]

            def on_state(incarnations: int, reason: Exception | None) -> None:
                done(result if incarnations else None, reason)

            self._ask_home(record.actor_id, on_state, add_ref)

        self._ask("NAME_LOOKUP", namespace, name, done=on_holder)

    def _ask_home(
        self, actor: ActorId, callback: Settled, add_ref: Hold = lambda _actor: None
    ) -> None:
        """Ask an actor's owner node whether the actor is alive, as soon as that node is linked.

        Args:
            add_ref: called before the query, so that an actor that is reported alive stays alive.
        """

        def on_reachable(error: Exception | None) -> None:
            if error is not None:
                callback(0, error)
                return
            add_ref(actor)
            if self._home(actor) == self._node:
                now = self._loop.now
                self.after_registration(actor, lambda: self._when_settled(actor, now, callback))
            else:
                self._ask_elsewhere(actor, callback)

        self._awaited.append(_Awaited(actor, on_reachable, self._loop.now + _HOME_TIMEOUT_S))
        self.tick(self._loop.now)

    def _is_out_of_reach(self, owner_node: NodeId) -> bool:
        """Return whether both nodes belong to remote drivers, which have no link to each other."""
        row = self._membership.living.get(owner_node)
        return row is not None and Role.NODE not in (row.role, self._role)

    def actor_names(self, namespace: str | None, done: Done) -> None:
        names: list[list[str]] = []

        def request_page(after: bytes) -> None:
            self._ask("NAME_LIST", namespace, PAGE_LEN_MAX, after, done=on_page)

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

        self._ask(name, *arguments, done=on_reply)

    def _kv_keys(self, namespace: str, prefix: bytes, done: Done) -> None:
        all_keys: list[bytes] = []

        def request_page(after: bytes) -> None:
            self._ask("KV_KEYS", namespace, prefix, PAGE_LEN_MAX, after, done=on_page)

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
            self._session.put_function(code, self._told, timeout_s=float("inf"))
        except errors.ZrayError as error:
            self._told(None, error)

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

        self._ask("GET", "cluster", job_place(bytes.fromhex(job)), done=on_details)

    def job_started(self, driver: ProcessId, pid: int, entrypoint: str, now: float) -> None:
        """Register a job and its details with the GCS."""
        details = self._processes.jobs[driver.hex()]
        record = {
            "job_id": driver,
            "driver_id": driver,
            "driver_pid": pid,
            "entrypoint": entrypoint,
            "namespace": details["namespace"],
            "started_at": now,
        }
        self._tell("JOB_START", record)
        if self._role is not Role.GATEWAY:  # No worker ever runs a gateway's code.
            self.keep_job(driver, details)

    def job_ended(self, driver: ProcessId, state: str, now: float) -> None:
        """Record the end of a job in the GCS."""
        self._tell("JOB_FINISH", driver, state, now, "")
        if self._role is not Role.GATEWAY:
            self.forget_job(driver)

    def keep_job(self, driver: ProcessId, details: dict[str, Any]) -> None:
        """Store the details that a job's workers need, such as its import paths."""
        self._tell("TRANSACT", [], [["put", "cluster", job_place(driver), packb(details)]], [])

    def forget_job(self, driver: ProcessId) -> None:
        """Delete a job's details, because no further worker will start for it."""
        self._tell("TRANSACT", [], [["delete", "cluster", job_place(driver)]], [])

    # -- joining and timers ----------------------------------------------------------------------

    def joined(self, now: float) -> None:
        """Send the jobs and named actors to the GCS after this node has joined or rejoined."""
        for driver, process in self._processes.drivers.items():
            entrypoint = str(process.details.get("entrypoint", ""))
            self.job_started(driver, process.pid, entrypoint, now)
        for actor in self._actors.values():
            if actor.details["name"] is not None and actor.actor not in self._registered:
                job = actor.details["env"][JOB_VARIABLE]
                record = self._record(actor.actor, actor.class_id, job, actor.details)
                self._registered[actor.actor] = record
        for record in self._registered.values():
            self._ask("ACTOR_REGISTER", record, done=self._registered_again)

    def _registered_again(self, holder: Any, error: Exception | None) -> None:
        if error is not None:
            self._told(None, error)
        elif holder is not None:
            print(
                (
                    f"the name of an actor on this node belongs to actor {holder.hex()} in the"
                    " cluster"
                ),
                flush=True,
            )

    def tick(self, now: float) -> None:
        """Retry registrations, and resume the requests whose owner nodes are now linked or dead."""
        retries, self._refused = self._refused, []
        for retry_at, register in retries:
            if now >= retry_at:
                register()
            else:
                self._refused.append((retry_at, register))
        if not self._awaited:
            return
        queries, self._awaited = self._awaited, []
        for query in queries:
            # If no node manages the actor, the query proceeds too and reports it as dead.
            if self._home(query.actor) is not None:
                query.then(None)
            elif now < query.until:
                self._awaited.append(query)
            else:
                owner_node = self._membership.home_of(query.actor)
                query.then(errors.ClusterError(_unreachable(owner_node)))


def _unreachable(owner_node: NodeId) -> str:
    return (
        f"node {owner_node.hex()}, where the actor lives, is alive and was not reached within"
        f" {_HOME_TIMEOUT_S} s; look at the network between the nodes, then try again"
    )


_OF_ANOTHER_DRIVER = (
    "actor {name!r} was made by another remote driver, and remote drivers do not reach"
    ' each other: make it with lifetime="detached", or from a task, so that it belongs to'
    " a node of the cluster"
)


def _ignore(_result: Any, _error: Exception | None) -> None:
    """Ignore the reply to a compensating command."""
