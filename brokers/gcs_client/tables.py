"""The shared tables of a cluster: asked of the GCS, answered when it has answered.

What    Named actors are registered there before they begin, so that a name has one holder in the
        whole cluster; what lives on this node is found without asking, since only an actor's home
        frees its name. Whether the holder of a name lives its home says, which counts who holds
        it: an answer that names an actor waits for that, and until the home can be reached.
Never   waits, or loses a question: each is answered once, at the latest with an error.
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
"""After so long a name is asked for again that a dead actor is about to free."""
_SHOWN = ("class", "methods", "pending", "data_only", "recovery", "async", "concurrency")
"""Of an actor's details: what a handle is made of."""


@define
class _Awaited:
    """Somebody has to do with an actor whose home is not linked yet."""

    actor: ActorId
    then: Callable[[Exception | None], None]
    """Called when it is, or is gone; or with an error."""
    until: float


class GcsTables:
    """The tables that all nodes of a cluster share.

    Args:
        node: that asks.
        session: with the GCS; another one may begin in it at any time.
        role: of the node among the others.
        members: the others.
        membership: which of them can't be reached now, and may live.
        loop: of the node.
        catalog: what it has written down.
        processes: its own.
        actors: its own, as long as they live.
        when_settled: ActorEnds.when_settled(), for those.
        ask: ActorsElsewhere.ask(), for those of others.
        home: returns who has the books of an actor; b"": nobody; None: that is not known yet.
        own: what the node has by itself.
        name_is_free: called with a dead one that nobody finds by its name any more.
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
        """Living named actors of this node, as the GCS was told of them."""
        self._marked: set[ActorId] = set()
        self._kept_names: dict[ActorId, tuple[str, str]] = {}
        """Of dead actors, whose last host may not know it yet."""
        self._refused: list[tuple[float, Callable[[], None]]] = []
        """Registrations under a name that is about to be free, and when to try again."""
        self._awaited: list[_Awaited] = []
        self.failures = 0
        """What the GCS was to be told and could not be, where nobody waits for an answer."""

    def _ask(self, name: str, *fields: Any, done: Done, timeout_s: float = ASK_TIMEOUT_S) -> None:
        if not may_ask(self._role, name):
            done(None, errors.SecurityError(f"a {self._role} may not ask for {name}"))
            return
        try:
            self._session.ask(Command(name, fields), done, timeout_s=timeout_s)
        except errors.ZrayError as error:
            done(None, error)

    def _tell(self, name: str, *fields: Any, frees: ActorId = b"") -> None:
        """Ask where nobody waits for the answer: it is repeated for as long as it takes.

        frees: the dead actor whose name nobody has when it is done.
        """

        def told(result: Any, error: Exception | None) -> None:
            self._told(result, error)
            if frees:
                self._name_is_free(frees)

        self._ask(name, *fields, done=told, timeout_s=float("inf"))
        # Machines command at the end of a wake, after the session was flushed.
        self._session.flush()

    def _told(self, _result: Any, error: Exception | None) -> None:
        if error is None or isinstance(error, errors.GcsSessionLostError):
            return  # After the latter all that is still true is told again.
        self.failures += 1
        if self.failures < 20:
            print(f"the GCS has refused what it was told: {error}", flush=True)

    # -- named actors ----------------------------------------------------------------------------

    def register_actor(
        self, actor: ActorId, class_id: bytes, job: str, details: ActorSpec, done: Done
    ) -> None:
        """Record a named actor of a job (in hex); `done` gets whether the name was free."""
        record = self._record(actor, class_id, job, details)
        self._registering[actor] = []
        deadline = self._loop.now + ASK_TIMEOUT_S

        def registered(holder: Any, error: Exception | None) -> None:
            if error is None and holder is not None and self._loop.now < deadline:
                if holder == b"":
                    again()
                else:
                    self._ask_home(holder, lambda lives, why: asked(holder, lives, why))
                return
            finish(holder, error)

        def asked(holder: ActorId, lives: int, error: Exception | None) -> None:
            if lives or error is not None:
                finish(holder, error)
            else:
                again()

        def again() -> None:
            self._refused.append((self._loop.now + _AGAIN_S, register))

        def finish(holder: Any, error: Exception | None) -> None:
            free = error is None and holder is None
            if free:
                free = self._catalog.actor_created(actor, class_id, job, details) is None
                self._registered[actor] = record
            elif isinstance(error, errors.GcsUnavailableError):
                # It may have happened, or happen still: then nobody would ever free the name.
                self._ask("ACTOR_UPDATE", actor, {"state": "dead"}, done=_ignore)
            done(free, error)
            for then in self._registering.pop(actor):
                then()

        def register() -> None:
            self._ask("ACTOR_REGISTER", record, done=registered)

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
        """An actor of a dead node is this one's now: the GCS has it, if it has a name."""
        if actor.details["name"] is not None:
            job = actor.details["env"][JOB_VARIABLE]
            self._registered[actor.actor] = self._record(
                actor.actor, actor.class_id, job, actor.details
            )
            self._tell("ACTOR_UPDATE", actor.actor, {"node_id": self._node})
        elif actor.details["detached"]:
            self.mark_detached(actor.actor)

    def mark_detached(self, actor: ActorId) -> None:
        """Record a detached actor without a name, so that stored code is kept while it lives."""
        self._marked.add(actor)
        self._tell("TRANSACT", [], [["put", "cluster", detached_key(actor), b""]], [])

    def end_unknown(self, home: NodeId) -> None:
        """Free the names that actors of a dead home have, of whose end this node was not told."""

        def ask(after: bytes) -> None:
            self._ask("RANGE", "actors", home[:NODE_PREFIX_BYTES], PAGE_LEN_MAX, after, done=took)

        def took(page: Any, error: Exception | None) -> None:
            if error is not None:
                self._told(None, error)
                return
            _revision, rows, more = page
            for actor, packed, *_revisions in rows:
                if actor not in self._actors and ActorRecord.field_of(packed, "state") != "dead":
                    self._tell("ACTOR_END", actor, False)
            if more:
                ask(rows[-1][0])

        ask(b"")

    def actor_changed(
        self, actor: ActorId, state: str, worker: ProcessId, incarnation: int, restarts_left: int
    ) -> None:
        """Tell the GCS of a named actor's state."""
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
        """Free the name of an actor of this node, or keep it until free_name()."""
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
        """Nothing of a dead actor runs any more."""
        name = self._kept_names.pop(actor, None)
        if name is not None:
            self._tell("NAME_RELEASE", *name, actor, frees=actor)

    def after_registration(self, actor: ActorId, then: Callable[[], None]) -> None:
        """Call when an actor that is being registered, if so, has been."""
        waiting = self._registering.get(actor)
        if waiting is None:
            then()
        else:
            waiting.append(then)

    def find_actor(self, name: str, namespace: str, hold: Hold, done: Done) -> None:
        """Find a living actor; `done` gets [actor, details], and who asks holds it, or None."""
        if self._own.find_own(name, namespace, hold, done, again=self.find_actor):
            return

        def took_holder(holder: Any, error: Exception | None) -> None:
            if error is not None or holder is None:
                done(None, error)
            elif self._home(holder) == self._node:
                # It is being registered, or has ended and the GCS is about to hear of it.
                self.after_registration(holder, registered)
            else:
                self._ask("ACTOR_LOOKUP", holder, done=took_record)

        def registered() -> None:
            if not self._own.find_own(name, namespace, hold, done, again=self.find_actor):
                done(None, None)

        def took_record(packed: Any, error: Exception | None) -> None:
            record = None if error is not None or packed is None else ActorRecord.unpack(packed)
            if record is None or record.state == "dead":
                done(None, error)
                return
            if self._is_out_of_reach(self._membership.home_of(record.actor_id)):
                done(None, errors.ClusterError(_OF_ANOTHER_DRIVER.format(name=name)))
                return
            found = [record.actor_id, dict(record.options)]

            def asked(lives: int, why: Exception | None) -> None:
                done(found if lives else None, why)

            self._ask_home(record.actor_id, asked, hold)

        self._ask("NAME_LOOKUP", namespace, name, done=took_holder)

    def _ask_home(self, actor: ActorId, then: Settled, hold: Hold = lambda _actor: None) -> None:
        """Have an actor's home say whether it lives, as soon as that one is linked.

        hold: called before it is asked: who lives then lives on.
        """

        def reached(error: Exception | None) -> None:
            if error is not None:
                then(0, error)
                return
            hold(actor)
            if self._home(actor) == self._node:
                now = self._loop.now
                self.after_registration(actor, lambda: self._when_settled(actor, now, then))
            else:
                self._ask_elsewhere(actor, then)

        self._awaited.append(_Awaited(actor, reached, self._loop.now + _HOME_TIMEOUT_S))
        self.tick(self._loop.now)

    def _is_out_of_reach(self, home: NodeId) -> bool:
        """Whether both ends are drivers elsewhere, which have no link to each other."""
        row = self._membership.living.get(home)
        return row is not None and Role.NODE not in (row.role, self._role)

    def actor_names(self, namespace: str | None, done: Done) -> None:
        """Find all names; `done` gets [namespace, name] of each."""
        found: list[list[str]] = []

        def ask(after: bytes) -> None:
            self._ask("NAME_LIST", namespace, PAGE_LEN_MAX, after, done=took)

        def took(page: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            rows, cursor = page
            found.extend([space, name] for space, name, _actor in rows)
            if cursor is None:
                done(found, None)
            else:
                ask(cursor)

        ask(b"")

    # -- key-value -------------------------------------------------------------------------------

    def kv(self, op: str, arguments: list[Any], done: Done) -> None:
        """Serve one KV request; `done` gets its answer."""
        if op == "keys":
            namespace, prefix = arguments
            self._kv_keys(namespace, prefix, done)
            return
        name = KV_COMMANDS.get(op)
        if name is None:
            done(None, errors.RemoteProtocolError(f"unknown KV operation {op!r}"))
            return

        def took(result: Any, error: Exception | None) -> None:
            if isinstance(error, errors.LocalProtocolError):
                error = errors.GcsError(f"kv.{op}() is refused: {error}")
            done(result, error)

        self._ask(name, *arguments, done=took)

    def _kv_keys(self, namespace: str, prefix: bytes, done: Done) -> None:
        found: list[bytes] = []

        def ask(after: bytes) -> None:
            self._ask("KV_KEYS", namespace, prefix, PAGE_LEN_MAX, after, done=took)

        def took(page: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            keys, cursor = page
            found.extend(keys)
            if cursor is None:
                done(found, None)
            else:
                ask(cursor)

        ask(b"")

    # -- code and jobs ---------------------------------------------------------------------------

    def put_function(self, function: bytes, code: bytes) -> None:
        """Keep code where it is found when this node does not answer."""
        try:
            self._session.put_function(code, self._told, timeout_s=float("inf"))
        except errors.ZrayError as error:
            self._told(None, error)

    def get_function(self, function: bytes, job: str, done: Done) -> None:
        """Find code and where its job imports from; `done` gets [code, details], each or None."""
        details: list[Any] = [None]

        def took_details(row: Any, error: Exception | None) -> None:
            if error is not None:
                done(None, error)
                return
            details[0] = None if row is None else unpackb(row[0])
            try:
                self._session.get_function(function, took_code)
            except errors.GcsUnavailableError as full:
                done(None, full)

        def took_code(code: Any, error: Exception | None) -> None:
            done(None if error is not None else [code, details[0]], error)

        self._ask("GET", "cluster", job_place(bytes.fromhex(job)), done=took_details)

    def job_started(self, driver: ProcessId, pid: int, entrypoint: str, now: float) -> None:
        """Tell the GCS of a driver, and where its job imports from."""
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
        if self._role is not Role.GATEWAY:  # Whose code no worker ever runs.
            self.keep_job(driver, details)

    def job_ended(self, driver: ProcessId, state: str, now: float) -> None:
        """Tell the GCS that a driver has gone."""
        self._tell("JOB_FINISH", driver, state, now, "")
        if self._role is not Role.GATEWAY:
            self.forget_job(driver)

    def keep_job(self, driver: ProcessId, details: dict[str, Any]) -> None:
        """Have the GCS know where a job imports from."""
        self._tell("TRANSACT", [], [["put", "cluster", job_place(driver), packb(details)]], [])

    def forget_job(self, driver: ProcessId) -> None:
        """No worker of a job begins any more."""
        self._tell("TRANSACT", [], [["delete", "cluster", job_place(driver)]], [])

    # -- as time goes ----------------------------------------------------------------------------

    def joined(self, now: float) -> None:
        """The GCS has taken this node in: tell it all that is true here and it may not know."""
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
            print(f"a name of an actor here is that of {holder.hex()} in the cluster", flush=True)

    def tick(self, now: float) -> None:
        """Answer with actors whose homes are linked by now, or gone; ask again for names."""
        refused, self._refused = self._refused, []
        for at, register in refused:
            if now >= at:
                register()
            else:
                self._refused.append((at, register))
        if not self._awaited:
            return
        awaited, self._awaited = self._awaited, []
        for each in awaited:
            # Where nobody has its books it is asked for, too: nobody answers, and it lives no more.
            if self._home(each.actor) is not None:
                each.then(None)
            elif now < each.until:
                self._awaited.append(each)
            else:
                home = self._membership.home_of(each.actor)
                each.then(errors.ClusterError(_unreachable(home)))


def _unreachable(home: NodeId) -> str:
    return (
        f"node {home.hex()}, where the actor lives, is alive and was not reached within"
        f" {_HOME_TIMEOUT_S} s; look at the network between the nodes, then try again"
    )


_OF_ANOTHER_DRIVER = (
    "actor {name!r} was made by another driver elsewhere, and such drivers do not reach each other:"
    ' make it with lifetime="detached", or from a task, and it belongs to a node of the cluster'
)


def _ignore(_result: Any, _error: Exception | None) -> None:
    """Nothing depends on whether there was something to undo."""
