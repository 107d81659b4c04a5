"""The actor dispatcher: where each actor lives, and what happens when its worker dies.

What    An actor is PENDING (waits for resources), STARTING or ALIVE (in a worker, with an
        incarnation number), RESTARTING, or DEAD. Callers go to the worker directly; the
        dispatcher tells those who have a handle where that is. Shared actors live many to a worker.
        An actor that ends because its last handle is gone is found by nobody from then on.
Never   opens a socket or reads a clock; never sees a call.
Spec    docs/explanation/architecture.md, "Life of a call".
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace

from zray._records import define, frozen
from zray.protocol import messages
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.protocol.specs import ActorSpec

from ..processes.jobs import JOB_VARIABLE, OWNER_VARIABLE, SHARED_HOST, Environment
from ..processes.outbox import Outbox
from ..resources.node_resources import Grant, read_request
from ..resources.node_selection import Where, read_where
from ..scheduling.types import Claim, Kill
from .recent_names import RecentNames
from .shared_workers import HostKind, SharedHosts

PENDING, STARTING, ALIVE, RESTARTING, DEAD = "PENDING", "STARTING", "ALIVE", "RESTARTING", "DEAD"

Cause = bytes | str
"""Why a life has ended: an outcome that somebody else has made, or the reason in a few words."""
_CLASSES_MAX = 1000


@define
class TellState:
    """Send ACTOR_STATE to a process."""

    process: ProcessId
    actor: ActorId


@define
class Start:
    """Send START_ACTOR to the actor's worker."""

    actor: ActorId


@define
class ReleaseGrant:
    """Resources of a shared actor are free."""

    grant: Grant


@define
class Withdraw:
    """The actor has ended before it had a worker: nobody waits for one any more."""

    actor: ActorId


@define
class Record:
    """The actor's state has changed: write it to the GCS."""

    actor: ActorId


@define
class GiveJournal:
    """The next life of an actor begins on another node than the last: it needs the journal."""

    actor: ActorId
    host: NodeId
    left_at: NodeId


@define
class Silenced:
    """No call of a killed life begins any more: who waits for that may go on."""

    actor: ActorId


UNREFERENCED = "its last handle was dropped"

Command = (
    TellState | Start | GiveJournal | Kill | ReleaseGrant | Record | Silenced | Claim | Withdraw
)


@frozen
class Death:
    """What is remembered of a dead actor."""

    cause: Cause
    class_name: str
    name: str
    restarts: int
    """Its max_restarts."""
    crashed: bool
    """Whether more restarts would have let it live on."""
    is_served: bool = False
    """It lived in a program of its own, which may serve it again."""
    journal_at: NodeId = b""
    """The node that it has left a journal with, if any."""


class Actor:
    """One actor of this node."""

    __slots__ = (
        "actor",
        "arguments",
        "begun",
        "cause",
        "class_id",
        "details",
        "ending",
        "grant",
        "incarnation",
        "journal_at",
        "owner",
        "restarts_left",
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
        details: ActorSpec,
        arguments: bytes | None,
    ) -> None:
        self.actor = actor
        self.owner = owner
        self.class_id = class_id
        self.details = details
        self.arguments = arguments
        """For its constructor; None until its owner has sent them, empty when none starts it."""
        self.state = PENDING
        self.worker: ProcessId | None = None
        self.incarnation = 0
        self.journal_at: NodeId = b""
        """The node that has its journal, where it keeps one: its next life begins there."""
        self.restarts_left: int = details["restarts"]
        self.cause: Cause = b""
        """Why the life before this one has ended."""
        self.begun: dict[ProcessId, int] | None = None
        """By caller, the last call that had begun in that life; None: nobody knows."""
        self.grant: Grant | None = None
        self.watchers: set[ProcessId] = {owner}
        self.unreferenced = False
        """Its last handle was gone when the directory looked last."""
        self.ending = False
        """Its worker is to end it: nothing calls that off."""

    @property
    def reported_state(self) -> str:
        """Its state for people: it is RESTARTING until the constructor of a restart has ended."""
        return RESTARTING if self.state == STARTING and self.incarnation else self.state

    @property
    def ends_with(self) -> str:
        """Its owner in hex: the driver, a detached actor above it, or itself if it is detached."""
        if self.details["detached"]:
            return self.actor.hex()
        variables = self.details["env"]
        return variables.get(OWNER_VARIABLE) or variables.get(JOB_VARIABLE, "")

    @property
    def env(self) -> Environment:
        """Its job, its owner and its variables, as workers are chosen by them."""
        variables = self.details["env"]
        if self.details["detached"] or OWNER_VARIABLE in variables:
            variables = {
                **variables,
                OWNER_VARIABLE: SHARED_HOST if self.shared else self.ends_with,
            }
        return tuple(sorted(variables.items()))

    @property
    def group(self) -> bytes:
        """The placement group that it lives in, b"" for none."""
        match self.details.get("where"):
            case [_strategy, _node, _soft, _selector, [bytes(group_id), *_], *_]:
                return group_id
        return b""

    @property
    def is_journaled(self) -> bool:
        """Whether its next life knows what came of each call."""
        return self.details.get("recovery") in ("replay", "state")

    @property
    def survives_node(self) -> bool:
        """Whether others know what anybody has heard of it."""
        return self.details.get("survives") == "node"

    @property
    def outlives_home(self) -> bool:
        """Whether it lives on under the successor of its node."""
        lasts = self.details["detached"] or self.survives_node
        return bool(lasts and self.restarts_left and self.arguments is not None)

    @property
    def shared(self) -> bool:
        """Whether it lives in a worker with others."""
        return bool(self.details["isolation"] == "shared")

    @property
    def is_served(self) -> bool:
        """Whether it lives in the program that made it, which goes on when the actor ends."""
        return bool(self.details["isolation"] == "service")


class Dispatcher:
    """All actors of one node.

    Args:
        shared_hosts: how many workers shared actors live in.
        is_held: whether somebody has a handle of an actor now, as who counts them knows.
    """

    def __init__(
        self, *, shared_hosts: int, is_held: Callable[[ActorId], bool] = lambda _actor: False
    ) -> None:
        self._is_held = is_held
        self.is_there: Callable[[NodeId], bool] = lambda _node: True
        """Says whether a life may begin at a node that has its journal."""
        self.actors: dict[ActorId, Actor] = {}
        self.by_worker: dict[ProcessId, set[ActorId]] = {}
        self.by_group: dict[bytes, dict[ActorId, None]] = {}
        """The actors of each placement group, oldest first."""
        self.hosts = SharedHosts(shared_hosts, self._claim_host)
        self.commands: Outbox[Command] = Outbox()
        self.dead: OrderedDict[ActorId, Death] = OrderedDict()
        """The most recent dead actors."""
        self.recent_names = RecentNames()
        self.claiming: set[ActorId] = set()
        """Dead actors whose names may still be taken."""
        self._latest_details: dict[bytes, ActorSpec] = {}
        self.fenced: dict[ProcessId, list[ActorId]] = {}
        """By worker out of reach: what starts again when that has certainly stopped."""
        self.doomed: dict[ProcessId, str] = {}
        self.killing: dict[ActorId, dict[int, ProcessId]] = {}
        """Killed lives by incarnation, with the worker of others that has not yet said that it
        begins no more calls of them."""
        """Workers that are killed so that their actors start anew, and why."""
        self.writing: dict[ActorId, ProcessId] = {}
        """By killed life whose call goes on: the next one begins when its journal is whole."""

    # -- birth -----------------------------------------------------------------------------------

    def create(
        self,
        owner: ProcessId,
        identity: ActorId,
        class_id: bytes,
        details: ActorSpec,
        arguments: bytes | None,
    ) -> None:
        """CREATE_ACTOR: place it, or let it wait: for resources, or for its arguments (None)."""
        actor = Actor(identity, owner, class_id, self._shared(class_id, details), arguments)
        self._add(actor)
        self.commands.append(Record(identity))
        if arguments is not None:
            self._seek_place(actor)

    def _add(self, actor: Actor) -> None:
        self.actors[actor.actor] = actor
        if name := actor.details["name"]:
            self.recent_names.add(name, actor.details.get("namespace") or "", actor.actor)
        if group := actor.group:
            self.by_group.setdefault(group, {})[actor.actor] = None

    def _shared(self, class_id: bytes, details: ActorSpec) -> ActorSpec:
        """Return the details of the last actor of a class where they are equal: one for many."""
        latest = self._latest_details.get(class_id)
        if latest is not None and latest == details:
            return latest
        if len(self._latest_details) > _CLASSES_MAX:
            self._latest_details.clear()
        self._latest_details[class_id] = details
        return details

    def arguments_arrived(
        self, owner: ProcessId, identity: ActorId, arguments: bytes | None, error: bytes
    ) -> None:
        """ACTOR_ARGUMENTS: place it; where one of them has failed (None), that is its end."""
        actor = self.actors.get(identity)
        if actor is None or actor.owner != owner or actor.arguments is not None:
            return  # It was killed while it waited.
        if arguments is None:
            self._end(actor, error)
        else:
            actor.arguments = arguments
            self._seek_place(actor)

    def _seek_place(self, actor: Actor) -> None:
        if actor.is_served:
            self._place(actor, actor.owner, None)
        elif actor.shared:
            self._seek_shared(actor)
        else:
            self._claim(actor, None)

    def _claim(self, actor: Actor, host: ProcessId | None) -> None:
        where = read_where(actor.details.get("where"))
        if self._is_bound(actor) and not where.group:
            soft = actor.survives_node and (where.soft or not where.node)  # Its copy is here.
            where = replace(where, node=actor.journal_at, soft=soft, preferred=())
        self.commands.append(
            Claim(
                actor.actor,
                where.amounts(read_request(actor.details["placement"])),
                where.amounts(read_request(actor.details["resources"])),
                actor.env,
                host,
                where,
            )
        )

    def _is_bound(self, actor: Actor) -> bool:
        """Whether its next life has to begin where the last one was."""
        # With survives="node" there is a copy here of all that anybody has heard of.
        left_at = actor.journal_at
        return bool(left_at) and (not actor.survives_node or self.is_there(left_at))

    def _seek_shared(self, actor: Actor) -> None:
        place = actor.journal_at if self._is_bound(actor) else b""
        kind = HostKind(actor.env, actor.is_journaled, place)
        if (host := self.hosts.seek(actor.actor, kind)) is not None:
            self._enter_host(actor, host)

    def _claim_host(self, identity: ActorId, kind: HostKind) -> None:
        """Claim a worker for many, as an actor without needs."""
        self.commands.append(Claim(identity, {}, {}, kind.env, None, Where(node=kind.node)))

    def _enter_host(self, actor: Actor, host: ProcessId) -> None:
        if read_request(actor.details["resources"]):
            self._claim(actor, host)
        else:
            self._place(actor, host, None)

    def claimed(
        self, identity: ActorId, worker: ProcessId, grant: Grant | None, *, in_host: bool
    ) -> None:
        """The scheduler has served a claim, of a worker or (in_host) of resources in one."""
        entering = None if in_host else self.hosts.arrived(identity, worker)
        if entering is not None:
            self.by_worker.setdefault(worker, set())
            for each in entering:
                self._enter_host(self.actors[each], worker)
            return
        actor = self.actors.get(identity)
        if actor is None:
            if not in_host:
                self.commands.append(Kill(worker, "its actor was ended before it started"))
            elif grant is not None:
                self.commands.append(ReleaseGrant(grant))
        elif actor.shared and in_host and worker not in self.hosts.kinds:
            if grant is not None:
                self.commands.append(ReleaseGrant(grant))  # The host died in the meantime.
            self._seek_place(actor)
        else:
            self._place(actor, worker, grant)

    def claim_lost(self, identity: ActorId) -> None:
        """The worker that was to serve a claim has died: claim again."""
        actor = self.actors.get(identity)
        others = self.hosts.claim_lost(identity)
        for each in others or ():
            self._seek_shared(self.actors[each])
        if others is None and actor is not None and actor.worker is None:
            self._seek_place(actor)

    def claim_refused(self, identity: ActorId, cause: bytes) -> None:
        """No node may serve a claim: its actor is dead, and others claim for themselves."""
        others = self.hosts.claim_lost(identity)
        self.kill(identity, cause, no_restart=True)
        for each in others or ():
            if each != identity:
                self._seek_shared(self.actors[each])

    def journal_of(self, identity: ActorId) -> NodeId:
        """Return the node that has the journal of an actor; b"": there is none."""
        actor = self.actors.get(identity)
        return b"" if actor is None else actor.journal_at

    def _place(self, actor: Actor, worker: ProcessId, grant: Grant | None) -> None:
        actor.worker = worker
        actor.grant = grant if actor.shared else None
        actor.state = STARTING
        if actor.is_journaled:
            host = node_of(worker)
            if actor.journal_at not in (b"", host):
                self.commands.append(GiveJournal(actor.actor, host, actor.journal_at))
            actor.journal_at = host
        self.by_worker.setdefault(worker, set()).add(actor.actor)
        self.commands.append(Start(actor.actor))
        self._changed(actor)

    def started(
        self, worker: ProcessId, identity: ActorId, incarnation: int, error: bytes | None
    ) -> None:
        """ACTOR_STARTED: its __init__ has ended; with an error the actor is dead."""
        actor = self.actors.get(identity)
        if actor is None or actor.worker != worker or actor.incarnation != incarnation:
            return
        if error is not None:
            self._end(actor, error)
            return
        actor.state = ALIVE
        self.commands.append(Record(identity))
        if actor.restarts_left == 0:
            actor.arguments = b""
        if actor.unreferenced:
            self._let_end(actor)

    def inherit(self, actor: Actor, home: NodeId, cause: Cause) -> None:
        """An actor of a dead home is this node's now; without a worker it waits for stopped()."""
        self._add(actor)
        if actor.worker is not None:
            self.by_worker.setdefault(actor.worker, set()).add(actor.actor)
            self.commands.append(Record(actor.actor))
        elif self._restart_or_end(actor, cause):
            self.fenced.setdefault(home, []).append(actor.actor)

    # -- watching --------------------------------------------------------------------------------

    def knows(self, identity: ActorId) -> bool:
        """Return whether this actor lives here, or died not long ago."""
        return identity in self.actors or identity in self.dead

    def watch(self, process: ProcessId, identity: ActorId) -> None:
        """WATCH_ACTOR: tell the process now and at every change.

        Who comes when the actor is about to end hears of its end, and not of a life.
        """
        actor = self.actors.get(identity)
        if actor is not None:
            actor.watchers.add(process)
        if actor is None or not actor.ending:
            self.commands.append(TellState(process, identity))

    def _changed(self, actor: Actor) -> None:
        self.commands.append(Record(actor.actor))
        # Sorted, here as elsewhere: same events, same commands, in the same order.
        for process in sorted(actor.watchers):
            self.commands.append(TellState(process, actor.actor))

    # -- death -----------------------------------------------------------------------------------

    def unreferenced(self, identity: ActorId) -> None:
        """No handle is left: end it when what has been sent to it has run."""
        actor = self.actors.get(identity)
        if actor is None or actor.details["detached"]:
            return
        actor.unreferenced = True
        if actor.worker is None:
            if not self._is_wanted(actor):
                self._end(actor, UNREFERENCED)
        elif actor.state == ALIVE:
            self._let_end(actor)

    def _is_wanted(self, actor: Actor) -> bool:
        """Whether it is to live on; who found it by name may have made a handle again."""
        if actor.unreferenced and self._is_held(actor.actor):
            actor.unreferenced = False
        return not actor.unreferenced

    def _let_end(self, actor: Actor) -> None:
        if not actor.ending and not self._is_wanted(actor):
            assert actor.worker is not None
            actor.ending = True
            actor.restarts_left = 0
            self._tell_end(actor, actor.worker, killed=False)

    def _tell_end(self, actor: Actor, worker: ProcessId, *, killed: bool) -> None:
        """Ask a worker to run what has arrived (killed: nothing more) and end the actor."""
        self.commands.tell(worker, messages.END_ACTOR, actor.actor, actor.incarnation, killed)
        if killed:
            self.killing.setdefault(actor.actor, {})[actor.incarnation] = worker

    def silenced(self, worker: ProcessId, identity: ActorId, incarnation: int) -> None:
        """ACTOR_KILLED: the worker begins no more calls of a life that was killed."""
        lives = self.killing.get(identity, {})
        if lives.get(incarnation) != worker:
            return
        del lives[incarnation]
        if not lives:
            del self.killing[identity]
        self.commands.append(Silenced(identity))

    def excuse(self, identity: ActorId) -> bool:
        """Wait no longer for the program that has served a killed actor; False: it was no such one.

        The program is busy. It reads of that end before it begins another call.
        """
        death = self.dead.get(identity)
        if death is None or not death.is_served:
            return False
        for incarnation, program in list(self.killing.get(identity, {}).items()):
            self.silenced(program, identity, incarnation)
        return True

    def is_ending(self, identity: ActorId) -> bool:
        """Return whether an end is under way: of a life, or of its claim to its name."""
        actor = self.actors.get(identity)
        if actor is None or identity in self.killing:
            return identity in self.killing or identity in self.claiming
        return actor.ending or actor.worker in self.doomed

    def name_is_free(self, identity: ActorId) -> None:
        """Nobody finds this dead actor by its name any more, and others may take it."""
        self.claiming.discard(identity)

    def exited(self, worker: ProcessId, identity: ActorId, cause: bytes) -> None:
        """ACTOR_EXIT: the actor ended itself, or was drained; or nothing writes its journal."""
        actor = self.actors.get(identity)
        if actor is not None and self.writing.get(identity) == worker:
            del self.writing[identity]
            self._seek_place(actor)
        elif actor is not None and actor.worker == worker:
            self._end(actor, cause or UNREFERENCED)

    def kill(self, identity: ActorId, cause: Cause, *, no_restart: bool) -> None:
        """KILL_ACTOR: end it now; its worker dies unless others live there."""
        actor = self.actors.get(identity)
        if actor is None:
            return
        if no_restart or actor.restarts_left == 0:
            actor.restarts_left = 0
            self._end(actor, cause, killed=True, crashed=not no_restart)
        elif actor.worker is None:
            actor.restarts_left -= actor.restarts_left > 0  # As if it had been a moment later.
            self.commands.append(Record(identity))
        elif actor.worker in self.hosts.kinds:
            worker = actor.worker
            self._leave(actor)
            self._tell_end(actor, worker, killed=True)
            if self._restart_or_end(actor, cause):
                if actor.is_journaled:
                    self.writing[identity] = worker
                else:
                    self._seek_place(actor)
        else:
            self._doom(actor.worker, "zray.kill(no_restart=False) ended that life")

    def _doom(self, worker: ProcessId, reason: str) -> None:
        """Kill a worker whose actors live on."""
        self.doomed[worker] = reason
        self.commands.append(Kill(worker, reason))

    def _leave(self, actor: Actor) -> None:
        if actor.worker is not None:
            self.by_worker.get(actor.worker, set()).discard(actor.actor)
            actor.worker = None
        if actor.grant is not None:
            self.commands.append(ReleaseGrant(actor.grant))
            actor.grant = None

    def _end(
        self, actor: Actor, cause: Cause, *, killed: bool = False, crashed: bool = False
    ) -> None:
        worker = actor.worker
        self._leave(actor)
        actor.state = DEAD
        actor.cause = cause
        counts_for_others = self.hosts.ended(actor.actor)
        self._changed(actor)
        if worker is None:
            if not counts_for_others:
                self.commands.append(Withdraw(actor.actor))
        else:
            if worker in self.hosts.kinds or actor.is_served:
                if killed:
                    self._tell_end(actor, worker, killed=True)
            else:
                self.commands.append(Kill(worker, "its actor has ended"))
        del self.actors[actor.actor]
        if group := actor.group:
            del self.by_group[group][actor.actor]
            if not self.by_group[group]:
                del self.by_group[group]
        self.writing.pop(actor.actor, None)
        details = actor.details
        if details["name"]:
            self.claiming.add(actor.actor)
        is_served = actor.is_served
        its = (cause, details["class"], details["name"] or "", details["restarts"])
        self.dead[actor.actor] = Death(*its, crashed and not is_served, is_served, actor.journal_at)
        if len(self.dead) > 10_000:
            self.dead.popitem(last=False)

    def may_restart(self, worker: ProcessId) -> bool:
        """Return whether an actor of this worker has another life, should the worker die."""
        return any(self.actors[each].restarts_left != 0 for each in self.by_worker.get(worker, ()))

    def worker_died(
        self,
        worker: ProcessId,
        cause: Cause,
        *,
        may_run: bool = False,
        begun: dict[ActorId, dict[ProcessId, int]] | None = None,
    ) -> None:
        """Its actors restart where they may; else they are dead.

        Args:
            worker: which was their place.
            cause: why it died.
            may_run: it is out of reach, and may run on for a while: they restart with stopped().
            begun: by actor and caller, the last call that had begun there; None: nobody knows.
        """
        self.hosts.kinds.pop(worker, None)
        cause = self.doomed.pop(worker, cause)
        for identity, lives in list(self.killing.items()):
            for incarnation in [each for each, where in lives.items() if where == worker]:
                self.silenced(worker, identity, incarnation)
        for identity in [each for each, where in self.writing.items() if where == worker]:
            del self.writing[identity]
            self._seek_behind(worker, self.actors[identity], may_run=may_run)
        for identity in sorted(self.by_worker.pop(worker, ())):
            actor = self.actors[identity]
            self._leave(actor)
            its_calls = None if begun is None else begun.get(identity, {})
            if self._restart_or_end(actor, cause, its_calls):
                self._seek_behind(worker, actor, may_run=may_run)

    def _seek_behind(self, worker: ProcessId, actor: Actor, *, may_run: bool) -> None:
        """The worker of its last life is gone, or will be."""
        if may_run:
            self.fenced.setdefault(worker, []).append(actor.actor)
        else:
            self._seek_place(actor)

    def stopped(self, worker: ProcessId) -> None:
        """A worker that was out of reach has certainly stopped: its actors restart."""
        for identity in self.fenced.pop(worker, ()):
            if identity in self.actors:
                self._seek_place(self.actors[identity])

    def _restart_or_end(
        self, actor: Actor, cause: Cause, begun: dict[ProcessId, int] | None = None
    ) -> bool:
        """Let it restart, where it may: returns whether it seeks a place now."""
        if actor.restarts_left == 0 or not self._is_wanted(actor):
            self._end(actor, cause, crashed=not actor.ending and not actor.unreferenced)
            return False
        if actor.restarts_left > 0:
            actor.restarts_left -= 1
        actor.incarnation += 1
        actor.state = RESTARTING
        actor.cause, actor.begun = cause, begun
        self._changed(actor)
        return True

    def move(self, worker: ProcessId) -> bool:
        """The worker's node is leaving: let its actors start again elsewhere, at no cost to them.

        False where one of them has no restarts, or a journal without a copy: it stays, and the
        others with it.
        """
        actors = [self.actors[each] for each in sorted(self.by_worker.get(worker, ()))]
        if any(actor.restarts_left == 0 or actor.state != ALIVE for actor in actors):
            return False
        if any(map(self._is_bound, actors)):
            return False  # Its journal is there alone.
        for actor in actors:
            if actor.restarts_left > 0:
                actor.restarts_left += 1
        if actors or worker in self.hosts.kinds:
            self.hosts.kinds.pop(worker, None)
            self._doom(worker, "its node is leaving")
        return True

    def retire_hosts(self, jobs: set[str]) -> None:
        """End the hosts without actors whose job is none of these: nobody will use them again."""
        for worker in self.hosts.without_job(jobs):
            if not self.by_worker.get(worker):
                del self.hosts.kinds[worker]
                self.commands.append(Kill(worker, "its job has ended"))

    def process_died(self, process: ProcessId, cause: Cause) -> None:
        """A process with handles is gone (its holds are the directory's affair)."""
        for actor in list(self.actors.values()):
            actor.watchers.discard(process)
            if actor.arguments is None and actor.owner == process:
                self._end(actor, cause)

    # -- for people and tests --------------------------------------------------------------------

    def statistics(self) -> dict[str, int]:
        """Return counts by state."""
        counts: dict[str, int] = {}
        for actor in self.actors.values():
            counts[actor.state] = counts.get(actor.state, 0) + 1
        return counts

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        assert not self.claiming & self.actors.keys(), "it lives, and gives up its name"
        for identity, actor in self.actors.items():
            assert actor.state != DEAD
            assert not actor.ending or actor.state == ALIVE, "it is to end where it does not live"
            if actor.worker is not None:
                assert actor.arguments is not None, "started without arguments"
                assert identity in self.by_worker[actor.worker]
                assert actor.state in (STARTING, ALIVE)
            else:
                assert actor.state in (PENDING, RESTARTING)
        for worker in self.fenced:
            assert worker not in self.by_worker, "out of reach, and used"
        for lives in self.killing.values():
            assert lives, "nobody is to answer"
        assert self.doomed.keys() <= self.by_worker.keys(), "killed, and nobody is told why"
        for hosted in self.by_worker.values():
            # A host that is told to leave is none any more, with its actors still in it.
            alone = not all(
                self.actors[each].shared or self.actors[each].is_served for each in hosted
            )
            assert len(hosted) <= 1 or not alone, "a process actor shares its worker"
