"""The actor life cycle: where each actor runs, and what happens when its worker dies.

The ActorManager of a node manages the actors that processes of this node have created, wherever
they run. Unlike Ray's GcsActorManager it is not central; the GCS only records names and states. It
never sees a call. It tells each watcher (a process or node with a handle) which worker runs the
actor, and callers then send to that worker directly.

An actor moves through these states:

    PENDING     waits for its constructor arguments, and then for a worker and resources
    STARTING    has a worker, which runs __init__
    ALIVE       __init__ has returned
    RESTARTING  has lost its worker and waits for another; STARTING follows
    DEAD        final; only a Death record remains, for the latest 10,000 actors

Each restart begins a new incarnation and uses up one of max_restarts, unless it is a *move*: off a
draining node, or to balance shards. A restart may have to wait, or may exceed a rate limit
(restarts.py). Reports from a worker are ignored unless they are about the current worker and
incarnation. With each restart, callers learn which of their calls had started, so they can resend
the others.

A change of code is a *reload*: a restart in a fresh process that the worker asks for, and that
counts against no limit (actors/methods/code_changes.py).

An actor dies if its constructor fails, if it exits, if it is killed, if its worker dies and it has
no restarts left, if its owner ends, or if reference counting finds no handle to it. In the last
case it first runs the calls that it has received, and lookups by name wait for its end, so they
never return a handle to a dying actor.

An actor has a worker of its own, shares one with other actors (shared_workers.py), or is served by
the program that created it. Killing an actor kills a worker of its own. Other workers are asked to
end the actor, and the kill is complete when they confirm that they start no more of its calls.

Two incarnations never run at once. If a worker is unreachable rather than dead, its actors wait in
`fenced` until its lease has expired (leases.py). An actor with a journal restarts on the node that
has the journal, unless it has a replica and that node is gone. Once replies may depend on the
journal, a restart without an up-to-date copy fails instead of running __init__. If this node dies,
its successor takes over the actors that are to outlive it (spec_replication.py).

The manager is a pure state machine. brokers/handlers/commands.py carries out its ``commands``.
"""

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace

from msgspec import Struct, structs

from zray.protocol import end_reasons, knobs, messages
from zray.protocol.end_reasons import CRASHED, EXITED, KILLED, NODE_LOST, EndReason
from zray.protocol.ids import CODE_VARIABLE, ActorId, NodeId, ProcessId, node_of
from zray.protocol.specs import NEW, ROLLBACK, ActorSpec, CodeChange, Lifecycle, RestartSpec

from ..processes.jobs import JOB_VARIABLE, OWNER_VARIABLE, SHARED_WORKER, Environment, is_actor_id
from ..processes.outbox import Outbox
from ..resources.node_resources import Grant, read_request
from ..resources.node_selection import SPREAD, NodeConstraints, read_where
from ..scheduling.types import ActorDemand, Kill, WorkerRequest
from .lasting_nodes import ephemeral_node_error, needs_lasting_node, only_lasting
from .recent_names import RecentNames
from .restarts import IncarnationEnd, Restart, RestartTracker
from .shared_workers import SharedWorkerKind, SharedWorkers

PENDING, STARTING, ALIVE, RESTARTING, DEAD = "PENDING", "STARTING", "ALIVE", "RESTARTING", "DEAD"

Cause = bytes | str
"""The reason why an incarnation ended: a serialized error outcome, or a short text."""
_DEATHS_MAX = knobs.raises(10_000)
"""The dead actors whose cause of death a node remembers. A call to an older one raises
ActorDiedError without the cause."""
_INCARNATIONS_MAX = knobs.raises((1 << 30) - (1 << 20))
"""The restarts and upgrades of one actor, because its incarnation number has 30 bits. The actor
then stays dead, and its calls raise ActorDiedError."""
_CLASSES_MAX = knobs.rebuilds(1000, tiny=1)
"""The classes whose latest spec is interned. Beyond it the table starts empty."""


class PublishActorState(Struct):
    """Send ACTOR_STATE to a process."""

    process: ProcessId
    actor: ActorId


class Start(Struct):
    """Send START_ACTOR to the actor's worker."""

    actor: ActorId


class ReleaseGrant(Struct):
    """Release the resources of an actor in a shared worker, or keep them for its restart."""

    grant: Grant
    actor: ActorId = b""


class CancelWorkerRequest(Struct):
    """Cancel the worker request of an actor that has ended before it got a worker."""

    actor: ActorId


class RecordActorState(Struct):
    """Write the actor's changed state to the GCS."""

    actor: ActorId


class TransferJournal(Struct):
    """Send an actor's journal to the node where the actor restarts."""

    actor: ActorId
    executing_node: NodeId
    journal_node: NodeId


class IncarnationStopped(Struct):
    """A killed incarnation starts no more calls, so the replies that wait for that may be sent."""

    actor: ActorId


UNREFERENCED = "its last handle was dropped"
_MIGRATING = "its node is leaving"
_BALANCING = "it moves to a node with fewer shards"
_RELOADING = "its code changes"
_NOT_LOADED = "its node could not load it"

Command = (
    PublishActorState
    | Start
    | TransferJournal
    | Kill
    | ReleaseGrant
    | RecordActorState
    | IncarnationStopped
    | WorkerRequest
    | CancelWorkerRequest
)


class _LoadFailures(Struct, frozen=True):
    """The attempts to load an actor since its last start."""

    nodes: frozenset[NodeId]
    error: bytes
    """The error of the first node, which was the preferred one."""
    incarnation: int
    """The last incarnation that has failed."""


class Death(Struct, frozen=True):
    """The record of a dead actor."""

    cause: Cause
    class_name: str
    name: str
    max_restarts: int
    crashed: bool
    """Whether a higher max_restarts would have kept the actor alive."""
    is_served: bool = False
    """A program served the actor in its own process, and may serve it again."""
    journal_node: NodeId = b""
    """The node that still has the actor's journal, or b""."""
    is_lost: bool = False
    """The actor was lost with a node, so it may be revived (brokers/failover/revival.py)."""
    reason: EndReason = CRASHED
    is_shared: bool = False
    crash: messages.ActorCrashed | None = None
    history: tuple[Restart, ...] = ()
    exceeded_policy: RestartSpec | None = None
    """The restart_policy whose limit has ended the actor."""
    is_deleted: bool = False
    """The kill also deletes its durable state, so no creation can resume it."""

    @property
    def summary(self) -> str:
        """The cause as one line, or "" if only a worker's serialized error has it."""
        if self.crash is not None:
            return self.crash.summary
        return self.cause if isinstance(self.cause, str) else ""


class Actor:
    """An actor that this node owns."""

    __slots__ = (
        "actor",
        "alive_since",
        "arguments",
        "born_at",
        "cause",
        "class_id",
        "crash",
        "demand",
        "ending",
        "epoch",
        "grant",
        "has_replica",
        "incarnation",
        "is_moving",
        "is_reloading",
        "journal_node",
        "last_worker",
        "lifecycle",
        "load_failures",
        "moves_from",
        "moves_to",
        "owner",
        "previous_node",
        "reason",
        "reported_crash",
        "restart_at",
        "restarts",
        "restarts_left",
        "spec",
        "started_calls",
        "state",
        "unreferenced",
        "watchers",
        "worker",
    )

    def __init__(
        self,
        actor: ActorId,
        owner: ProcessId,
        class_id: bytes,
        spec: ActorSpec,
        arguments: bytes | None,
        lifecycle: Lifecycle,
    ) -> None:
        self.actor = actor
        self.owner = owner
        self.class_id = class_id
        self.spec = spec
        self.lifecycle = lifecycle
        self.arguments = arguments
        """The constructor arguments: None until the creator has sent them, and b"" once no restart
        can need them."""
        self.state = PENDING
        self.demand = ActorDemand()
        """Shared with its WorkerRequest, which may wait anywhere in the scheduler."""
        self.worker: ProcessId | None = None
        self.last_worker: ProcessId = b""
        """The worker that the actor has last been detached from."""
        self.incarnation = 0
        self.born_at = 0.0
        """The time of its creation or revival, on this node's boot clock."""
        self.epoch = 0.0
        """`born_at` on its first owner node, which tells its lives apart."""
        self.is_moving = False
        """A move has begun, and the next incarnation is not ALIVE yet."""
        self.moves_to: NodeId = b""
        """The node that a move prefers, until the actor has a worker."""
        self.is_reloading = False
        """The current incarnation has asked for a reload."""
        self.load_failures: _LoadFailures | None = None
        self.journal_node: NodeId = b""
        """The node that has the actor's journal, or b"". The actor restarts there."""
        self.moves_from: NodeId = b""
        """The previous journal_node, until the new one has confirmed the journal's transfer."""
        self.previous_node: NodeId = b""
        """The node with the journal of the last incarnation, until the next one has started."""
        self.has_replica = False
        """With survives="node": the owner node's copy of the journal covers every reply. The file
        alone does not prove that, because it may be left from an earlier placement."""
        self.restarts_left = spec.max_restarts
        self.cause: Cause = b""
        """The reason why the previous incarnation ended."""
        self.reason: EndReason = CRASHED
        """The category of `cause`."""
        self.crash: messages.ActorCrashed | None = None
        """The exception that ended the previous incarnation, if one did."""
        self.reported_crash: messages.ActorCrashed | None = None
        """The exception that is ending the current incarnation."""
        self.alive_since: float | None = None
        """The time at which __init__ of the current incarnation returned."""
        self.restarts: RestartTracker | None = None
        """Created at the first restart."""
        self.restart_at: float | None = None
        """The end of the backoff before the next incarnation, until that time has come."""
        self.started_calls: dict[ProcessId, int] | None = None
        """For each caller, the last call that had started in the previous incarnation. None means
        unknown."""
        self.grant: Grant | None = None
        self.watchers: set[ProcessId] = {owner}
        self.unreferenced = False
        """The object directory has reported that no handle is left."""
        self.ending = False
        """The worker has been told to end the actor. This cannot be undone."""

    @property
    def reported_state(self) -> str:
        """The state that users see. It stays RESTARTING until the constructor of a restart
        returns."""
        return RESTARTING if self.state == STARTING and self.incarnation else self.state

    @property
    def restart_count(self) -> int:
        """The number of restarts, without reloads and incarnations that a node could not load."""
        return self.incarnation - self.lifecycle.load_failures - self.lifecycle.reloads

    @property
    def code_change(self) -> CodeChange:
        return self.lifecycle.code_change or CodeChange()

    @code_change.setter
    def code_change(self, change: CodeChange) -> None:
        self.lifecycle = structs.replace(self.lifecycle, code_change=change)

    @property
    def where(self) -> NodeConstraints:
        """The placement constraints of its options, with the nodes that could not load it."""
        where = read_where(self.spec.where)
        if self.load_failures is None:
            return where
        return replace(where, failed_nodes=self.load_failures.nodes).without_failed_affinity()

    @property
    def ends_with(self) -> str:
        """The owner that it shares fate with, in hex: a driver, a detached ancestor, or itself."""
        if self.spec.detached:
            return self.actor.hex()
        variables = self.spec.env_vars
        return variables.get(OWNER_VARIABLE) or variables.get(JOB_VARIABLE, "")

    def ends_with_driver_on(self, node: NodeId) -> bool:
        owner = self.ends_with
        return not is_actor_id(owner) and node_of(bytes.fromhex(owner)) == node

    @property
    def env(self) -> Environment:
        """The environment that its worker must have: its job, its owner and its variables."""
        variables = self.spec.env_vars
        if self.spec.detached or OWNER_VARIABLE in variables:
            variables = {
                **variables,
                OWNER_VARIABLE: SHARED_WORKER if self.shared else self.ends_with,
            }
        if self.lifecycle.code_change is not None:
            variables = {**variables, CODE_VARIABLE: self.code_change.process_key}
        return tuple(sorted(variables.items()))

    @property
    def group(self) -> bytes:
        """The actor's placement group, or b""."""
        match self.spec.where:
            case [_strategy, _node, _soft, _selector, [bytes(group_id), *_], *_]:
                return group_id
            case _:
                return b""

    def backoff_left_s(self, now: float) -> float | None:
        """Return the time until the next incarnation may start, or None if it need not wait."""
        return None if self.restart_at is None or self.restart_at <= now else self.restart_at - now

    @property
    def can_change_node(self) -> bool:
        """Whether a restart away from the journal's node loses no acknowledged call."""
        return self.has_replica or (self.spec.survives_node and not self.lifecycle.has_journal)

    @property
    def outlives_owner_node(self) -> bool:
        """Whether the successor takes the actor over if its owner node dies."""
        return bool(self.spec.is_lasting and self.restarts_left and self.arguments is not None)

    @property
    def keeps_worker(self) -> bool:
        """Whether it can go on in its worker after a failover of its owner node."""
        return not (self.shared or self.group)

    @property
    def shared(self) -> bool:
        """Whether the actor shares its worker with other actors."""
        return self.spec.isolation == "shared"

    @property
    def is_served(self) -> bool:
        """Whether the actor runs in the program that created it, which outlives the actor."""
        return self.spec.isolation == "service"


class ActorManager:
    """The actors that one node owns.

    Args:
        shared_workers_max: the number of shared workers for each kind of actor.
        is_referenced: returns whether any handle to an actor exists now.
        clock: returns the time of the event that is being handled.
        boot_clock: measures the age of an actor, and counts a suspend.
    """

    def __init__(
        self,
        *,
        shared_workers_max: int,
        is_referenced: Callable[[ActorId], bool] = lambda _actor: False,
        clock: Callable[[], float] = lambda: 0.0,
        boot_clock: Callable[[], float] = lambda: 0.0,
        untried_node: Callable[[NodeConstraints, dict[str, int]], NodeId | None] = lambda *_: None,
        is_node_available: Callable[[NodeId], bool] = lambda _node: True,
        is_ephemeral: Callable[[NodeId], bool] = lambda _node: False,
    ) -> None:
        self.clock, self._boot_clock = clock, boot_clock
        self._backoffs: list[tuple[float, ActorId]] = []
        """A heap of the actors that wait for their `restart_at`. Some may have died."""
        self._is_referenced = is_referenced
        self._is_ephemeral = is_ephemeral
        self.untried_node = untried_node
        """Feasibility.untried_node() of the node's scheduler."""
        self.is_node_available = is_node_available
        """Returns whether an actor can restart on a node that has its journal."""
        self.actors: dict[ActorId, Actor] = {}
        self.by_worker: dict[ProcessId, set[ActorId]] = {}
        self.by_group: dict[bytes, dict[ActorId, None]] = {}
        """The actors of each placement group, oldest first."""
        self.shared_workers = SharedWorkers(shared_workers_max, self._request_shared_worker)
        self.commands: Outbox[Command] = Outbox()
        self.dead: OrderedDict[ActorId, Death] = OrderedDict()
        """The most recently dead actors."""
        self.recent_names = RecentNames()
        self.unrecorded_deaths: set[ActorId] = set()
        """The dead actors that still have their names, or that a successor could still restart."""
        self._latest_specs: dict[bytes, ActorSpec] = {}
        self.fenced: dict[ProcessId, list[ActorId]] = {}
        """For each unreachable worker, the actors that restart once it has certainly stopped."""
        self.restart_reasons: dict[ProcessId, str] = {}
        self.unconfirmed_kills: dict[ActorId, dict[int, ProcessId]] = {}
        """For each killed actor, by incarnation: the worker that has yet to confirm that it starts
        no more calls."""
        self._retaining_workers: dict[ActorId, set[ProcessId]] = {}
        """By journaled actor: the shared workers that keep the objects of a killed incarnation."""
        self.finishing_journals: dict[ActorId, ProcessId] = {}
        """The killed actors whose shared worker is still finishing a call. Each restarts when its
        journal is complete."""

    # -- creation and placement ------------------------------------------------------------------

    def create(
        self,
        owner: ProcessId,
        actor_id: ActorId,
        class_id: bytes,
        spec: ActorSpec,
        arguments: bytes | None,
        lifecycle: Lifecycle,
        *,
        journal_node: NodeId = b"",
        may_move: bool = False,
    ) -> None:
        """Handle CREATE_ACTOR: place an actor, or wait for its arguments if they are None.

        Args:
            journal_node: the node with a journal that the actor takes over from an earlier one.
            may_move: that is this node, and it may send the journal to another one.
        """
        spec = self._intern_spec(class_id, spec)
        actor = Actor(actor_id, owner, class_id, spec, arguments, lifecycle)
        actor.journal_node, actor.has_replica = journal_node, may_move
        actor.epoch = actor.born_at = self._boot_clock()
        self._add(actor)
        self.commands.append(RecordActorState(actor_id))
        if arguments is not None:
            self._find_worker(actor)

    def _add(self, actor: Actor) -> None:
        self.actors[actor.actor] = actor
        if name := actor.spec.name:
            self.recent_names.add(name, actor.spec.namespace, actor.actor)
        if group := actor.group:
            self.by_group.setdefault(group, {})[actor.actor] = None

    def _intern_spec(self, class_id: bytes, spec: ActorSpec) -> ActorSpec:
        """Intern the spec: actors of one class with equal specs share one object."""
        latest = self._latest_specs.get(class_id)
        if latest is not None and latest == spec:
            return latest
        if len(self._latest_specs) > _CLASSES_MAX:
            knobs.reached("_CLASSES_MAX")
            self._latest_specs.clear()
        self._latest_specs[class_id] = spec
        return spec

    def arguments_arrived(
        self, owner: ProcessId, actor_id: ActorId, arguments: bytes | None, error: bytes
    ) -> None:
        """Handle ACTOR_ARGUMENTS: place the actor, or fail it if an argument has failed (None)."""
        actor = self.actors.get(actor_id)
        if actor is None or actor.owner != owner or actor.arguments is not None:
            return  # The actor was killed while it waited.
        if arguments is None:
            self._end(actor, error, CRASHED)
        else:
            actor.arguments = arguments
            self._find_worker(actor)

    def _find_worker(self, actor: Actor) -> None:
        if actor.is_served:
            self._place(actor, actor.owner, None)
        elif actor.shared:
            self._find_shared_worker(actor)
        else:
            self._request_worker(actor, None)

    def _request_worker(self, actor: Actor, shared_worker: ProcessId | None) -> None:
        where, placement = actor.where, actor.spec.placement
        if actor.moves_to and actor.can_change_node:
            where = replace(where, node=actor.moves_to, soft=True)
            placement = actor.spec.resources  # The callers must not wait for a busy node's CPU.
        elif self._is_pinned_to_journal(actor) and not where.group:
            # This node has a replica.
            soft = actor.can_change_node and (where.soft or not where.node)
            where = replace(where, node=actor.journal_node, soft=soft, preferred=())
        elif (node := self._node_before_reload(actor)) and not (where.group or where.node):
            where = replace(where, node=node, soft=True, preferred=())
        if needs_lasting_node(actor.spec) and (actor.can_change_node or not actor.journal_node):
            where = self._on_lasting_node(actor, where)
        self.commands.append(
            WorkerRequest(
                actor.actor,
                where.amounts(read_request(placement)),
                where.amounts(read_request(actor.spec.resources)),
                actor.env,
                shared_worker,
                where,
                demand=actor.demand,
            )
        )

    def _on_lasting_node(self, actor: Actor, where: NodeConstraints) -> NodeConstraints:
        """Exclude the ephemeral nodes, unless a new actor fits no other and would only wait."""
        lasting = only_lasting(where)
        if where.soft and self._is_ephemeral(where.node):
            lasting = replace(lasting, node=b"", soft=False)
        return lasting if actor.journal_node or self._fitting_node(actor.spec, lasting) else where

    def check_lasting_node(self, spec: ActorSpec) -> None:
        """Raise DurabilityError if a new actor needs a lasting node, and fits only others."""
        where = read_where(spec.where)
        if needs_lasting_node(spec) and not self._fitting_node(spec, only_lasting(where)):
            node = where.node if where.node and not where.soft else self._fitting_node(spec, where)
            if node and self._is_ephemeral(node):
                raise ephemeral_node_error(spec, node)

    def _node_before_reload(self, actor: Actor) -> NodeId:
        """Return the node that a reloading actor should stay on, for its files and ports."""
        if actor.cause != _RELOADING or actor.load_failures is not None:
            return b""
        node = node_of(actor.last_worker)
        return node if self.is_node_available(node) else b""

    def _is_pinned_to_journal(self, actor: Actor) -> bool:
        """Return whether the actor must restart on the node that has its journal."""
        journal_node = actor.journal_node
        if actor.can_change_node and journal_node in actor.where.failed_nodes:
            return False
        is_revived = actor.has_replica and not actor.incarnation
        if is_revived and actor.spec.survives_node and actor.where.strategy == SPREAD:
            return False  # One node may have had the replicas of all such actors.
        return bool(journal_node) and (
            not actor.can_change_node or self.is_node_available(journal_node)
        )

    def _find_shared_worker(self, actor: Actor) -> None:
        place = actor.journal_node if self._is_pinned_to_journal(actor) else b""
        if not place and actor.load_failures is not None:
            place = self._untried_node_for(actor) or b""
        place = place or self._node_before_reload(actor)
        kind = SharedWorkerKind(actor.env, actor.spec.is_journaled, place)
        if (shared_worker := self.shared_workers.assign(actor.actor, kind)) is not None:
            self._join_shared_worker(actor, shared_worker)

    def _request_shared_worker(self, actor_id: ActorId, kind: SharedWorkerKind) -> None:
        """Request a shared worker. The request bears an actor's id but asks for no resources."""
        self.commands.append(
            WorkerRequest(actor_id, {}, {}, kind.env, None, NodeConstraints(node=kind.node))
        )

    def _join_shared_worker(self, actor: Actor, shared_worker: ProcessId) -> None:
        if read_request(actor.spec.resources):
            self._request_worker(actor, shared_worker)
        else:
            self._place(actor, shared_worker, None)

    def worker_assigned(
        self, actor_id: ActorId, worker: ProcessId, grant: Grant | None, *, in_shared_worker: bool
    ) -> None:
        """Start an actor with the worker, or the resources in a shared worker, that it
        requested."""
        entering = (
            None if in_shared_worker else self.shared_workers.worker_assigned(actor_id, worker)
        )
        if entering is not None:
            self.by_worker.setdefault(worker, set())
            for each in entering:
                self._join_shared_worker(self.actors[each], worker)
            return
        actor = self.actors.get(actor_id)
        if actor is None:
            if not in_shared_worker:
                self.commands.append(Kill(worker, "its actor was ended before it started"))
            elif grant is not None:
                self.commands.append(ReleaseGrant(grant))
        elif actor.shared and in_shared_worker and worker not in self.shared_workers.kinds:
            if grant is not None:
                self.commands.append(ReleaseGrant(grant))  # The shared worker has died meanwhile.
            self._find_worker(actor)
        else:
            self._place(actor, worker, grant)

    def assignment_lost(self, actor_id: ActorId) -> None:
        """Repeat a request whose assigned worker died before the actor could start."""
        actor = self.actors.get(actor_id)
        others = self.shared_workers.request_failed(actor_id)
        for each in others or ():
            self._find_shared_worker(self.actors[each])
        if others is None and actor is not None and actor.worker is None:
            self._find_worker(actor)

    def request_refused(self, actor_id: ActorId, cause: bytes, *, lost: bool = False) -> None:
        """Fail an actor that no node can run. Actors that relied on its request make their own."""
        others = self.shared_workers.request_failed(actor_id)
        if (actor := self.actors.get(actor_id)) is not None:
            if actor.group:
                reason: EndReason = NODE_LOST if actor.reason == NODE_LOST else KILLED
            else:  # Only the loss of a node makes an actor that has already run unplaceable.
                reason = NODE_LOST if actor.incarnation else CRASHED
            self._end(actor, cause, NODE_LOST if lost else reason, killed=True, lost=lost)
        for each in others or ():
            if each != actor_id:
                self._find_shared_worker(self.actors[each])

    def journal_node_of(self, actor_id: ActorId) -> NodeId:
        """Return the node that has an actor's journal, or b""."""
        actor = self.actors.get(actor_id)
        return b"" if actor is None else actor.journal_node

    def journal_replicated(self, actor_id: ActorId) -> None:
        """Record that a journal's replica is complete, so this node has an up-to-date copy."""
        actor = self.actors.get(actor_id)
        if actor is not None:
            actor.has_replica = True
            if not actor.lifecycle.has_journal:
                self._require_journal(actor)
                self.commands.append(RecordActorState(actor_id))

    def journal_transferred(self, node: NodeId, actor_id: ActorId) -> None:
        """Handle JOURNAL_RESTORED: a node has the whole journal of an actor that restarts there."""
        actor = self.actors.get(actor_id)
        if actor is not None and actor.moves_from and actor.journal_node == node:
            actor.moves_from = b""
            self.commands.append(RecordActorState(actor_id))

    def _require_journal(self, actor: Actor) -> None:
        actor.lifecycle = structs.replace(actor.lifecycle, has_journal=True)

    def _place(self, actor: Actor, worker: ProcessId, grant: Grant | None) -> None:
        actor.worker, actor.moves_to = worker, b""
        actor.grant = grant if actor.shared else None
        actor.state = STARTING
        if actor.spec.is_journaled:
            executing_node = node_of(worker)
            source = actor.moves_from or actor.journal_node
            actor.previous_node = source
            if actor.moves_from or source not in (b"", executing_node):
                self.commands.append(TransferJournal(actor.actor, executing_node, source))
                actor.moves_from = source if actor.has_replica else b""
            actor.journal_node = executing_node
        self.by_worker.setdefault(worker, set()).add(actor.actor)
        self.commands.append(Start(actor.actor))
        self._publish(actor)

    def started(
        self, worker: ProcessId, actor_id: ActorId, incarnation: int, error: bytes | None
    ) -> None:
        """Handle ACTOR_STARTED: __init__ has finished. If it failed, the actor is dead."""
        actor = self.actors.get(actor_id)
        if actor is None or actor.worker != worker or actor.incarnation != incarnation:
            return
        if error is not None:
            self._end(actor, error, CRASHED)
            return
        if actor.is_reloading:
            return  # RELOAD_ACTOR has overtaken this message.
        if (change := actor.code_change).stage == ROLLBACK and not change.failure:
            actor.code_change = change._replace(stage=NEW)  # The next restart tries the files.
        actor.state, actor.moves_from, actor.alive_since = ALIVE, b"", self.clock()
        actor.previous_node = b""
        actor.load_failures, actor.is_moving = None, False
        self._release_killed(actor_id)
        if actor.spec.is_journaled and not actor.spec.survives_node:
            self._require_journal(actor)
        self.commands.append(RecordActorState(actor_id))
        if actor.restarts_left == 0:
            actor.arguments = b""
        if actor.unreferenced:
            self._end_if_unreferenced(actor)

    def load_failed(
        self, worker: ProcessId, actor_id: ActorId, incarnation: int, error: bytes
    ) -> None:
        """Handle ACTOR_LOAD_FAILED: move the actor to another node, or end it after the last."""
        actor = self.actors.get(actor_id)
        if actor is None or actor.worker != worker or actor.incarnation != incarnation:
            return
        before = actor.load_failures or _LoadFailures(frozenset(), error, incarnation)
        nodes = before.nodes | {node_of(worker)}
        actor.load_failures = _LoadFailures(nodes, before.error, incarnation)
        has_run = actor.lifecycle.has_journal or actor.restart_count
        may_have_state = actor.spec.is_journaled and has_run
        if (may_have_state and not actor.can_change_node) or not self._untried_node_for(actor):
            self._end(actor, before.error, CRASHED)
            return
        if not actor.can_change_node:
            actor.journal_node = b""  # Nothing has run, so the next node begins a new journal.
        if worker in self.shared_workers.kinds:
            self._detach_from_worker(actor)
            self._skip_incarnation(actor)
            self._find_worker(actor)
        else:
            self._kill_for_restart(worker, _NOT_LOADED)

    def _untried_node_for(self, actor: Actor) -> NodeId | None:
        return self._fitting_node(actor.spec, actor.where)

    def _fitting_node(self, spec: ActorSpec, where: NodeConstraints) -> NodeId | None:
        needs = {} if spec.isolation == "shared" else {**spec.placement, **spec.resources}
        return self.untried_node(where, where.amounts(read_request(needs)))

    def _skip_incarnation(self, actor: Actor) -> None:
        """Begin the next incarnation without using up a restart, because this one never ran."""
        count = actor.lifecycle.load_failures + 1
        actor.lifecycle = structs.replace(actor.lifecycle, load_failures=count)
        actor.incarnation += 1
        actor.state = RESTARTING
        actor.cause, actor.crash, actor.started_calls = actor.cause or _NOT_LOADED, None, {}
        self._publish(actor)

    def reload(self, worker: ProcessId, request: messages.ReloadActor) -> bool:
        """Handle RELOAD_ACTOR. Return whether the actor restarts."""
        actor = self.actors.get(request.actor)
        if actor is None or actor.worker != worker or actor.incarnation != request.incarnation:
            return False
        if actor.ending or actor.is_served:
            self._end(actor, UNREFERENCED, end_reasons.UNREFERENCED, killed=True)
            return False
        actor.code_change, actor.is_reloading, actor.state = request.change, True, STARTING
        if request.started is not None:
            actor.started_calls = request.started
        is_retaining = any(worker in each for each in self._retaining_workers.values())
        is_needed = request.is_busy or is_retaining or len(self.by_worker[worker]) > 1
        if worker in self.shared_workers.kinds and is_needed:
            self._restart_shared(actor, worker, _RELOADING, KILLED)
        else:
            self.shared_workers.kinds.pop(worker, None)
            self._kill_for_restart(worker, _RELOADING)
        return True

    def _restart_for_code(self, actor: Actor) -> bool:
        """Begin the next incarnation after a reload, or after a crash that fails an upgrade."""
        if not actor.is_reloading:
            change = actor.code_change.interrupted()
            if change == actor.code_change:
                return False
            actor.code_change = change
        actor.lifecycle = structs.replace(actor.lifecycle, reloads=actor.lifecycle.reloads + 1)
        actor.incarnation += 1
        actor.state, actor.cause, actor.is_reloading = RESTARTING, _RELOADING, False
        actor.crash = actor.reported_crash = actor.alive_since = None
        self._publish(actor)
        return True

    def upgraded(self, worker: ProcessId, upgrade: messages.ActorUpgraded) -> Actor | None:
        """Handle ACTOR_UPGRADED: restarts and new handles use the new class. Return the actor."""
        actor = self.actors.get(upgrade.actor)
        if actor is None or actor.worker != worker or (new := actor.code_change.upgrade) is None:
            return None
        actor.code_change = actor.code_change.finished(upgrade.failure)
        if not upgrade.failure:
            actor.class_id = new.class_id
            actor.spec = new.applied_to(actor.spec)
        self.commands.append(RecordActorState(upgrade.actor))
        return actor

    def take_over(self, actor: Actor, dead_node: NodeId, cause: Cause) -> None:
        """Take over an actor of a dead node. Without a worker, it restarts after
        worker_stopped()."""
        self._add(actor)
        if actor.has_replica:
            self._require_journal(actor)  # The dead node may not have replicated the flag yet.
        if actor.worker is not None:
            actor.alive_since = self.clock()
            self.by_worker.setdefault(actor.worker, set()).add(actor.actor)
            self.commands.append(RecordActorState(actor.actor))
            if actor.is_moving:  # The dead node may or may not have killed the worker.
                self._kill_for_restart(actor.worker, _MIGRATING)
        elif self._restart_or_end(actor, cause, NODE_LOST):
            self.fenced.setdefault(dead_node, []).append(actor.actor)

    # -- watching --------------------------------------------------------------------------------

    def knows(self, actor_id: ActorId) -> bool:
        """Return whether this node owns the actor, or remembers its death."""
        return actor_id in self.actors or actor_id in self.dead

    def watch(self, process: ProcessId, actor_id: ActorId, *, has_sent_all: bool = False) -> None:
        """Handle WATCH_ACTOR: send a process the actor's state now and after every change.

        If the actor is about to end, the process is told only of its death.
        """
        actor = self.actors.get(actor_id)
        if actor is not None:
            actor.watchers.add(process)
            actor.demand.is_awaited = True
            actor.demand.has_all_tasks |= has_sent_all
        if actor is None or not actor.ending:
            self.commands.append(PublishActorState(process, actor_id))

    def _publish(self, actor: Actor) -> None:
        self.commands.append(RecordActorState(actor.actor))
        # Sets are always iterated in sorted order, so that the same events give the same commands.
        for process in sorted(actor.watchers):
            self.commands.append(PublishActorState(process, actor.actor))

    # -- death and restart -----------------------------------------------------------------------

    def unreferenced(self, actor_id: ActorId) -> None:
        """End an actor that has no handle left, after it has run the calls sent to it."""
        actor = self.actors.get(actor_id)
        if actor is None or actor.spec.detached:
            return
        actor.unreferenced = True
        if actor.worker is None:
            if not self._is_still_referenced(actor):
                self._end(actor, UNREFERENCED, end_reasons.UNREFERENCED)
        elif actor.state == ALIVE:
            self._end_if_unreferenced(actor)

    def _is_still_referenced(self, actor: Actor) -> bool:
        """Return whether the actor is still referenced. A lookup by name may have made a new
        handle.
        """
        if actor.unreferenced and self._is_referenced(actor.actor):
            actor.unreferenced = False
        return not actor.unreferenced

    def _end_if_unreferenced(self, actor: Actor) -> None:
        if not actor.ending and not self._is_still_referenced(actor):
            assert actor.worker is not None
            actor.ending = True
            actor.restarts_left = 0
            self._send_end(actor, actor.worker, killed=False)

    def _send_end(self, actor: Actor, worker: ProcessId, *, killed: bool) -> None:
        """Ask a worker to end an actor: after the calls it has received, or at once if `killed`."""
        self.commands.notify(worker, messages.EndActor(actor.actor, actor.incarnation, killed))
        if killed:
            self.unconfirmed_kills.setdefault(actor.actor, {})[actor.incarnation] = worker
            if actor.spec.is_journaled:
                self._retaining_workers.setdefault(actor.actor, set()).add(worker)

    def _release_killed(self, actor_id: ActorId) -> None:
        """Let shared workers release the objects of killed incarnations, after the recovery."""
        for worker in sorted(self._retaining_workers.pop(actor_id, ())):
            self.commands.notify(worker, messages.ReleaseActor(actor_id))

    def kill_confirmed(self, worker: ProcessId, actor_id: ActorId, incarnation: int) -> None:
        """Handle ACTOR_KILLED: the worker starts no more calls of a killed incarnation."""
        incarnations = self.unconfirmed_kills.get(actor_id, {})
        if incarnations.get(incarnation) != worker:
            return
        del incarnations[incarnation]
        if not incarnations:
            del self.unconfirmed_kills[actor_id]
        self.commands.append(IncarnationStopped(actor_id))

    def skip_kill_confirmation(self, actor_id: ActorId) -> bool:
        """Stop waiting for a busy program to confirm the kill of an actor that it serves.

        That is safe, because the program reads the kill before it starts another call. Returns
        False if the actor was not served by a program.
        """
        death = self.dead.get(actor_id)
        if death is None or not death.is_served:
            return False
        for incarnation, program in list(self.unconfirmed_kills.get(actor_id, {}).items()):
            self.kill_confirmed(program, actor_id, incarnation)
        return True

    def is_ending(self, actor_id: ActorId) -> bool:
        """Return whether an incarnation is being terminated, or a death is not recorded yet."""
        actor = self.actors.get(actor_id)
        if actor is None or actor_id in self.unconfirmed_kills:
            return actor_id in self.unconfirmed_kills or actor_id in self.unrecorded_deaths
        return actor.ending or actor.worker in self.restart_reasons

    def death_recorded(self, actor_id: ActorId) -> None:
        """Record that a dead actor's name is free, and that no failover can restart it."""
        self.unrecorded_deaths.discard(actor_id)

    def exited(
        self, worker: ProcessId, actor_id: ActorId, cause: bytes, reason: EndReason = EXITED
    ) -> None:
        """Handle ACTOR_EXIT: the actor has exited, or a killed incarnation has finished its
        journal.
        """
        actor = self.actors.get(actor_id)
        if actor is not None and self.finishing_journals.get(actor_id) == worker:
            del self.finishing_journals[actor_id]
            self._place_after_backoff(actor)
        elif actor is not None and actor.worker == worker:
            self._end(actor, cause or UNREFERENCED, reason if cause else end_reasons.UNREFERENCED)

    def kill(
        self,
        actor_id: ActorId,
        cause: Cause,
        *,
        no_restart: bool,
        lost: bool = False,
        deletes_state: bool = False,
    ) -> None:
        """Handle KILL_ACTOR: end an incarnation now. Its worker is killed too, unless it is
        shared."""
        actor = self.actors.get(actor_id)
        if actor is None:
            return
        if no_restart or actor.restarts_left == 0:
            actor.restarts_left = 0
            reason: EndReason = NODE_LOST if lost else KILLED
            self._end(actor, cause, reason, killed=True, crashed=not no_restart, lost=lost)
            if deletes_state:
                self.dead[actor_id] = structs.replace(self.dead[actor_id], is_deleted=True)
        elif actor.worker is None:
            # As if it had been killed just after its start.
            actor.restarts_left -= actor.restarts_left > 0
            self.commands.append(RecordActorState(actor_id))
        elif actor.worker in self.shared_workers.kinds:
            self._restart_shared(actor, actor.worker, cause, KILLED)
        else:
            self._kill_for_restart(
                actor.worker, "zray.kill(no_restart=False) ended that incarnation"
            )

    def crashed(self, worker: ProcessId, crash: messages.ActorCrashed) -> None:
        """Handle ACTOR_CRASHED. A worker that is not shared exits by itself afterward."""
        actor = self.actors.get(crash.actor)
        if actor is None or actor.worker != worker or actor.incarnation != crash.incarnation:
            return
        actor.reported_crash = crash
        if worker in self.shared_workers.kinds:
            self._restart_shared(actor, worker, crash.summary, CRASHED)

    def _restart_shared(
        self, actor: Actor, worker: ProcessId, cause: Cause, reason: EndReason
    ) -> None:
        """End an incarnation in a shared worker, which goes on running."""
        self._detach_from_worker(actor)
        self._send_end(actor, worker, killed=True)
        if self._restart_or_end(actor, cause, reason):
            if actor.spec.is_journaled:
                self.finishing_journals[actor.actor] = worker
            else:
                self._place_after_backoff(actor)

    def _kill_for_restart(self, worker: ProcessId, reason: str) -> None:
        """Kill a worker so that its actors restart."""
        self.restart_reasons[worker] = reason
        self.commands.append(Kill(worker, reason))

    def _detach_from_worker(self, actor: Actor) -> None:
        if actor.worker is not None:
            self.by_worker.get(actor.worker, set()).discard(actor.actor)
            actor.last_worker, actor.worker = actor.worker, None
        if actor.grant is not None:
            self.commands.append(ReleaseGrant(actor.grant, actor.actor))
            actor.grant = None

    def _end(
        self,
        actor: Actor,
        cause: Cause,
        reason: EndReason,
        *,
        killed: bool = False,
        crashed: bool = False,
        lost: bool = False,
        exceeded_policy: RestartSpec | None = None,
    ) -> None:
        worker = actor.worker
        self._detach_from_worker(actor)
        actor.state = DEAD
        actor.cause = cause
        others_need_request = self.shared_workers.actor_died(actor.actor)
        self._publish(actor)
        if worker is None:
            if not others_need_request:
                self.commands.append(CancelWorkerRequest(actor.actor))
        else:
            if worker in self.shared_workers.kinds or actor.is_served:
                if killed:
                    self._send_end(actor, worker, killed=True)
            else:
                self.commands.append(Kill(worker, "its actor has ended"))
        self._release_killed(actor.actor)
        del self.actors[actor.actor]
        if group := actor.group:
            del self.by_group[group][actor.actor]
            if not self.by_group[group]:
                del self.by_group[group]
        self.finishing_journals.pop(actor.actor, None)
        spec = actor.spec
        is_restartable = spec.is_lasting and spec.max_restarts
        if spec.name or (is_restartable and not actor.ends_with_driver_on(node_of(actor.actor))):
            self.unrecorded_deaths.add(actor.actor)
        is_served = actor.is_served
        fields = (cause, spec.class_name, spec.name or "", spec.max_restarts)
        self.dead[actor.actor] = Death(
            *(*fields, crashed and not is_served, is_served, actor.journal_node, lost, reason),
            is_shared=actor.shared,
            crash=actor.reported_crash,
            history=() if actor.restarts is None else tuple(actor.restarts.history),
            exceeded_policy=exceeded_policy,
        )

    def forget_old_deaths(self) -> None:
        """Apply _DEATHS_MAX, unless commands are pending: those read the deaths of their actors."""
        while len(self.dead) > _DEATHS_MAX and not self.commands:
            knobs.reached("_DEATHS_MAX")
            self.dead.popitem(last=False)

    def may_restart(self, worker: ProcessId) -> bool:
        """Return whether any actor of this worker would restart if the worker died."""
        return any(self.actors[each].restarts_left != 0 for each in self.by_worker.get(worker, ()))

    def restartable_in(self, worker: ProcessId) -> ActorId:
        """Return the actor that has a worker to itself and may restart in its place, or b""."""
        for actor in map(self.actors.__getitem__, self.by_worker.get(worker, ())):
            may_restart = actor.restarts_left or actor.is_reloading
            if may_restart and not (actor.shared or actor.is_served or actor.is_moving):
                return actor.actor
        return b""

    def worker_died(
        self,
        worker: ProcessId,
        cause: Cause,
        *,
        may_run: bool = False,
        reason: EndReason = CRASHED,
        started_calls: dict[ActorId, dict[ProcessId, int]] | None = None,
    ) -> None:
        """Restart the actors of a dead worker, or end those that have no restarts left.

        Args:
            may_run: the worker is only unreachable and may still be running. Its actors then
                restart after worker_stopped().
            reason: the category of `cause`. An unreachable worker counts as lost with its node.
            started_calls: by actor and caller, the last call that had started; None if unknown.
        """
        self.shared_workers.kinds.pop(worker, None)
        reason = NODE_LOST if may_run else reason
        if worker in self.restart_reasons:
            cause, reason = self.restart_reasons.pop(worker), KILLED
        for actor_id, incarnations in list(self.unconfirmed_kills.items()):
            for incarnation in [
                each for each, each_worker in incarnations.items() if each_worker == worker
            ]:
                self.kill_confirmed(worker, actor_id, incarnation)
        for actor_id in [
            each for each, each_worker in self.finishing_journals.items() if each_worker == worker
        ]:
            del self.finishing_journals[actor_id]
            self._restart_after(worker, self.actors[actor_id], may_run=may_run)
        for actor_id in sorted(self.by_worker.pop(worker, ())):
            actor = self.actors[actor_id]
            self._detach_from_worker(actor)
            actor_calls = None if started_calls is None else started_calls.get(actor_id, {})
            if self._restart_or_end(actor, cause, reason, actor_calls, lost=may_run):
                self._restart_after(worker, actor, may_run=may_run)

    def _restart_after(self, worker: ProcessId, actor: Actor, *, may_run: bool) -> None:
        """Place an actor again: at once, or after its former worker has certainly stopped."""
        if may_run:
            self.fenced.setdefault(worker, []).append(actor.actor)
        else:
            self._place_after_backoff(actor)

    def _place_after_backoff(self, actor: Actor) -> None:
        if actor.restart_at is not None and actor.backoff_left_s(self.clock()):
            heapq.heappush(self._backoffs, (actor.restart_at, actor.actor))
        else:
            actor.restart_at = None
            self._find_worker(actor)

    @property
    def due(self) -> float:
        """The time at which tick() must be called."""
        return self._backoffs[0][0] if self._backoffs else math.inf

    def backing_off(self) -> list[Actor]:
        """Return the actors that wait for the end of a backoff, the earliest first."""
        return [self.actors[each] for _at, each in sorted(self._backoffs) if each in self.actors]

    def tick(self) -> None:
        """Place the actors whose backoff has ended."""
        while self.due <= self.clock():
            _restart_at, actor_id = heapq.heappop(self._backoffs)
            if actor_id in self.actors:
                self._place_after_backoff(self.actors[actor_id])

    def worker_stopped(self, worker: ProcessId) -> None:
        """Restart the actors of an unreachable worker that has now certainly stopped."""
        for actor_id in self.fenced.pop(worker, ()):
            if actor_id in self.actors:
                self._place_after_backoff(self.actors[actor_id])

    def _restart_or_end(
        self,
        actor: Actor,
        cause: Cause,
        reason: EndReason,
        started_calls: dict[ProcessId, int] | None = None,
        *,
        lost: bool = False,
    ) -> bool:
        """Begin the next incarnation, or end the actor. Return whether it needs a new worker."""
        if actor.incarnation >= _INCARNATIONS_MAX:
            knobs.reached("_INCARNATIONS_MAX")
            text = f"it has restarted {actor.incarnation} times, which is the limit for one actor"
            self._end(actor, text, reason, crashed=True, lost=lost)
            return False
        if self._restart_for_code(actor):
            return True
        if actor.load_failures is not None and actor.load_failures.incarnation == actor.incarnation:
            self._skip_incarnation(actor)
            return True
        if (crash := actor.reported_crash) is not None:
            cause, reason, started_calls = crash.summary, CRASHED, crash.started
        may_restart = actor.restarts_left != 0 and self._is_still_referenced(actor)
        # A crash of the new incarnation is no part of the move.
        actor.is_moving &= cause in (_MIGRATING, _BALANCING) or reason == NODE_LOST
        restart = self._next_restart(actor, cause, reason, started_calls) if may_restart else None
        if restart is None:
            self._end(
                actor,
                crash.error if crash is not None and not crash.calls else cause,
                end_reasons.UNREFERENCED if actor.ending else reason,
                crashed=not actor.ending and not actor.unreferenced,
                lost=lost,
                exceeded_policy=actor.spec.restart_policy if may_restart else None,
            )
            return False
        actor.restart_at = restart.at + restart.delay_s if restart.delay_s else None
        actor.crash, actor.reported_crash, actor.alive_since = crash, None, None
        if actor.restarts_left > 0 and not actor.is_moving:
            actor.restarts_left -= 1
        actor.incarnation += 1
        actor.state = RESTARTING
        actor.cause, actor.reason, actor.started_calls = cause, reason, started_calls
        self._publish(actor)
        return True

    def _next_restart(
        self,
        actor: Actor,
        cause: Cause,
        reason: EndReason,
        started_calls: dict[ProcessId, int] | None,
    ) -> Restart | None:
        if actor.restarts is None:
            actor.restarts = RestartTracker(actor.actor, actor.spec.restart_policy)
        now = self.clock()
        end = IncarnationEnd(
            reason,
            cause if isinstance(cause, str) else "",
            None if actor.alive_since is None else now - actor.alive_since,
            started_calls,
            actor.last_worker,
            is_shared=actor.shared,
            is_planned=actor.is_moving,
        )
        return actor.restarts.restart(end, now)

    def can_migrate(self, worker: ProcessId) -> bool:
        """Return whether a worker's actors are ALIVE, and can all restart on another node."""
        actors = (self.actors[each] for each in self.by_worker.get(worker, ()))
        return worker not in self.restart_reasons and all(
            actor.restarts_left and actor.state == ALIVE and not self._is_pinned_to_journal(actor)
            for actor in actors
        )

    def migrate(self, worker: ProcessId) -> bool:
        """Restart the actors of a worker on a draining node, without using up a restart.

        Returns whether the worker is being killed. planned_stops.py has waited for its calls.
        """
        if not self.can_migrate(worker):
            return worker in self.restart_reasons
        actors = [self.actors[each] for each in sorted(self.by_worker.get(worker, ()))]
        for actor in actors:
            self._begin_move(actor)
        if actors or worker in self.shared_workers.kinds:
            self.shared_workers.kinds.pop(worker, None)
            self._kill_for_restart(worker, _MIGRATING)
        return True

    def move(self, actor_id: ActorId, node: NodeId) -> bool:
        """Do as migrate() does for an actor with a replica and its own worker, towards `node`."""
        actor = self.actors.get(actor_id)
        if actor is None or actor.worker is None or actor.shared or self.is_ending(actor_id):
            return False
        if actor.restarts_left == 0 or actor.state != ALIVE or not actor.has_replica:
            return False
        actor.moves_to = node
        self._begin_move(actor)
        self._kill_for_restart(actor.worker, _BALANCING)
        return True

    def _begin_move(self, actor: Actor) -> None:
        actor.is_moving = True
        self.commands.append(RecordActorState(actor.actor))  # The successor may have to finish it.

    def retire_shared_workers(self, jobs: set[str]) -> None:
        """Kill the empty shared workers that belong to none of these running jobs."""
        for worker in self.shared_workers.without_job(jobs):
            if not self.by_worker.get(worker):
                del self.shared_workers.kinds[worker]
                self.commands.append(Kill(worker, "its job has ended"))

    def process_died(self, process: ProcessId, cause: Cause) -> None:
        """Remove a dead process as a watcher, and fail the actors that wait for its arguments."""
        for actor in list(self.actors.values()):
            actor.watchers.discard(process)
            if actor.arguments is None and actor.owner == process:
                self._end(actor, cause, CRASHED)

    # -- statistics and invariants ---------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return the number of actors in each state."""
        counts: dict[str, int] = {}
        for actor in self.actors.values():
            counts[actor.state] = counts.get(actor.state, 0) + 1
        return counts

    def check(self) -> None:
        assert not self.unrecorded_deaths & self.actors.keys(), "a live actor has a death to record"
        for actor_id, actor in self.actors.items():
            assert actor.state != DEAD
            assert not actor.ending or actor.state == ALIVE, "an ending actor is not ALIVE"
            if actor.worker is not None:
                assert actor.arguments is not None, "started without arguments"
                assert actor_id in self.by_worker[actor.worker]
                assert actor.state in (STARTING, ALIVE)
                assert actor.restart_at is None, "an actor has started during its backoff"
            else:
                assert actor.state in (PENDING, RESTARTING)
        for worker in self.fenced:
            assert worker not in self.by_worker, "a fenced worker has actors"
        for incarnations in self.unconfirmed_kills.values():
            assert incarnations, "a kill waits for no confirmation"
        assert self.restart_reasons.keys() <= self.by_worker.keys(), "a killed worker is unknown"
        for actor_ids in self.by_worker.values():
            # A worker that is being migrated no longer counts as shared, but still has its actors.
            alone = not all(
                self.actors[each].shared or self.actors[each].is_served for each in actor_ids
            )
            assert len(actor_ids) <= 1 or not alone, "a process actor shares its worker"
