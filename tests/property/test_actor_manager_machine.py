"""Tests the actor manager against a Hypothesis model of its workers and requests.

The model creates, starts, kills, drops and loses dedicated, shared and served actors. No actor may
be placed twice, be forgotten or exceed its restarts, and every grant must be released once. A
lookup by name must keep an actor alive.
"""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import astuple

from zray.brokers.actor_manager import manager
from zray.brokers.actor_manager.manager import ALIVE, STARTING, ActorManager
from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import Grant
from zray.brokers.scheduling.types import Kill, WorkerRequest
from zray.protocol import messages
from zray.protocol.ids import node_of, object_id
from zray.protocol.specs import ActorSpec, Lifecycle

OWNER, FRIEND = b"an-owner", b"a-friend"
_PROGRAM = b"prog"
"""The id prefix of programs that serve actors."""
ONE = 10_000


def spec(
    *,
    shared: bool,
    restarts: int,
    seats: int,
    detached: bool = False,
    recovery: str = "none",
) -> ActorSpec:
    resources = {"seat": seats * ONE} if seats else {}
    return ActorSpec(
        name="n" if detached or restarts else None,
        max_restarts=restarts,
        isolation="shared" if shared else "process",
        placement=resources,
        resources=resources,
        detached=detached,
        recovery=recovery,
    )


class ActorManagerMachine(RuleBasedStateMachine):
    """``workers`` maps each live worker to the (actor, incarnation) pairs started there."""

    def __init__(self) -> None:
        super().__init__()
        self.held: set[bytes] = set()
        """Actors that have a handle, according to the object directory."""
        self.now = 0.0
        self.manager = ActorManager(
            shared_workers_max=2, is_referenced=self.held.__contains__, clock=lambda: self.now
        )
        self.worker_requests: list[WorkerRequest] = []
        self.workers: dict[bytes, set[tuple[bytes, int]]] = {}
        self.doomed: set[bytes] = set()
        self.ending: list[tuple[bytes, bytes, int, bool]] = []
        """Pending END_ACTOR messages: (worker, actor, incarnation, killed)."""
        self.shares: dict[int, Grant] = {}
        """Grants of shared actors, which the actor manager must release."""
        self.restarts: dict[bytes, int] = {}
        self.budgets: dict[bytes, int] = {}
        self.notified: dict[tuple[bytes, bytes], int] = {}
        self.next_number = 1
        self.program = _PROGRAM + bytes(4)
        """The program that serves the next actor."""
        self.excused: set[bytes] = set()
        """Killed actors whose busy program did not confirm the kill in time."""

    def perform(self) -> None:
        """Run the actor manager's commands."""
        while self.manager.commands:
            for command in self.manager.commands.take():
                self._perform(command)

    def _perform(self, command: manager.Command | Notify | Send) -> None:
        if isinstance(command, WorkerRequest):
            assert command.shared_worker is None or command.shared_worker in self.workers
            self.worker_requests.append(command)
        elif isinstance(command, manager.CancelWorkerRequest):
            self.worker_requests = [
                claim for claim in self.worker_requests if claim.actor != command.actor
            ]
        elif isinstance(command, manager.Start):
            actor = self.manager.actors.get(command.actor)
            if actor is not None and actor.worker is not None:
                assert (command.actor, actor.incarnation) not in self.workers[actor.worker]
                self.workers[actor.worker].add((command.actor, actor.incarnation))
        elif isinstance(command, Notify) and isinstance(command.message, messages.ReleaseActor):
            (released,) = astuple(command.message)
            assert released not in self.manager.finishing_journals
        elif isinstance(command, Notify):
            assert isinstance(command.message, messages.EndActor)
            actor, incarnation, killed = astuple(command.message)
            assert killed or actor not in self.held, "the actor exits while it is still referenced"
            self.ending.append((command.peer, actor, incarnation, killed))
        elif isinstance(command, Kill):
            assert not command.worker.startswith(_PROGRAM), "the node kills a driver"
            self.doomed.add(command.worker)
        elif isinstance(command, manager.ReleaseGrant):
            del self.shares[command.grant.number]  # KeyError: released twice.
        elif isinstance(command, manager.PublishActorState):
            self.notified[(command.process, command.actor)] = 1

    def some_actor(self, data: st.DataObject) -> bytes | None:
        result = sorted(self.manager.actors)
        return data.draw(st.sampled_from(result)) if result else None

    # -- creation --------------------------------------------------------------------------------

    @rule(
        shared=st.booleans(),
        restarts=st.sampled_from((0, 1, -1)),
        seats=st.integers(0, 1),
        arguments=st.sampled_from((b"", b"", None)),
        recovery=st.sampled_from(("none", "replay")),
    )
    def create(
        self, shared: bool, restarts: int, seats: int, arguments: bytes | None, recovery: str
    ) -> None:
        identity = object_id(OWNER, self.next_number)
        self.next_number += 1
        self.restarts[identity], self.budgets[identity] = 0, restarts
        self.held.add(identity)
        self.manager.create(
            OWNER,
            identity,
            b"class",
            spec(shared=shared, restarts=restarts, seats=seats, recovery=recovery),
            arguments,
            Lifecycle(),
        )
        self.perform()

    @precondition(lambda self: self.manager.backing_off())
    @rule()
    def backoff_ends(self) -> None:
        self.now = self.manager.due
        self.manager.tick()
        self.perform()

    @rule()
    def driver_serves_actor(self) -> None:
        identity = object_id(self.program, self.next_number)
        self.next_number += 1
        self.restarts[identity], self.budgets[identity] = 0, 0
        self.held.add(identity)
        self.workers.setdefault(self.program, set())
        its = ActorSpec(isolation="service")
        self.manager.create(self.program, identity, b"class", its, b"", Lifecycle())
        self.perform()
        assert (identity, 0) in self.workers[self.program], (
            "the served actor is in another worker, or is pending"
        )

    @precondition(lambda self: self.manager.unconfirmed_kills)
    @rule(data=st.data())
    def kill_confirmation_times_out(self, data: st.DataObject) -> None:
        killed = data.draw(st.sampled_from(sorted(self.manager.unconfirmed_kills)))
        is_served = killed.startswith(_PROGRAM)
        assert self.manager.skip_kill_confirmation(killed) == is_served
        assert (killed in self.manager.unconfirmed_kills) != is_served
        if is_served:
            self.excused.add(killed)
        self.perform()

    @precondition(lambda self: self.worker_requests)
    @rule(data=st.data())
    def worker_request_is_granted(self, data: st.DataObject) -> None:
        at = data.draw(st.integers(0, len(self.worker_requests) - 1))
        claim = self.worker_requests.pop(at)
        grant = Grant(self.next_number, claim.resources)
        self.next_number += 1
        worker = claim.shared_worker
        if worker is None:
            node = claim.where.node or data.draw(st.sampled_from((b"here", b"away")))
            worker = node[:4] + b"%04d" % (self.next_number % 10_000)
            self.workers[worker] = set()
        else:
            self.shares[grant.number] = grant
        self.manager.worker_assigned(
            claim.actor, worker, grant, in_shared_worker=claim.shared_worker is not None
        )
        self.perform()

    @precondition(lambda self: any(claim.where.node for claim in self.worker_requests))
    @rule()
    def worker_request_is_rejected(self) -> None:
        """Reject a request because the node with the actor's journal is gone."""
        claim = next(each for each in self.worker_requests if each.where.node)
        self.worker_requests.remove(claim)
        if claim.shared_worker is not None:
            self.shared_worker_request_fails(claim)
        self.manager.request_refused(claim.actor, b"its journal is lost")
        self.perform()
        assert claim.actor not in self.manager.actors

    @precondition(lambda self: self.worker_requests)
    @rule()
    def worker_request_is_lost(self) -> None:
        """Lose a request because its worker died in the same loop iteration."""
        claim = self.worker_requests.pop(0)
        if claim.shared_worker is None:
            self.manager.assignment_lost(claim.actor)
            self.perform()
        else:
            self.worker_requests.append(claim)

    @rule(data=st.data(), fails=st.booleans())
    def constructor_finishes(self, data: st.DataObject, fails: bool) -> None:
        result = sorted(
            identity for identity, actor in self.manager.actors.items() if actor.state == STARTING
        )
        if result:
            actor = self.manager.actors[data.draw(st.sampled_from(result))]
            assert actor.worker is not None
            self.manager.started(
                actor.worker, actor.actor, actor.incarnation, b"error" if fails else None
            )
            self.perform()
            assert (actor.state == ALIVE) != fails

    # -- death ------------------------------------------------------------------------------------

    @rule(data=st.data(), no_restart=st.booleans())
    def kill(self, data: st.DataObject, no_restart: bool) -> None:
        identity = self.some_actor(data)
        if identity is None:
            return
        actor = self.manager.actors[identity]
        before, had_worker = actor.incarnation, actor.worker is not None
        self.manager.kill(identity, b"killed", no_restart=no_restart)
        self.perform()
        if no_restart:
            assert identity not in self.manager.actors
        elif had_worker and actor.shared and identity in self.manager.actors:
            assert actor.incarnation == before + 1
            self.restarts[identity] += 1

    @rule(data=st.data(), result=st.booleans())
    def last_handle_is_released(self, data: st.DataObject, result: bool) -> None:
        """A lookup by name may win the race against the release of the last handle."""
        identity = self.some_actor(data)
        if identity is not None:
            self.held.discard(identity)
            if result and not self.manager.is_ending(identity):
                self.held.add(identity)
            self.manager.unreferenced(identity)
            self.perform()

    @rule(data=st.data())
    def look_up_by_name(self, data: st.DataObject) -> None:
        identity = self.some_actor(data)
        if identity is not None and not self.manager.is_ending(identity):
            self.held.add(identity)

    @precondition(lambda self: self.manager.unrecorded_deaths)
    @rule()
    def death_is_recorded(self) -> None:
        identity = min(self.manager.unrecorded_deaths)
        assert self.manager.is_ending(identity), "a watcher would be notified"
        self.manager.death_recorded(identity)
        assert self.manager.is_ending(identity) == (identity in self.manager.unconfirmed_kills)

    @precondition(lambda self: self.ending)
    @rule()
    def worker_ends_actor(self) -> None:
        worker, actor, incarnation, killed = self.ending.pop(0)
        if (actor, incarnation) in self.workers.get(worker, ()) and not killed:
            self.manager.exited(worker, actor, b"")
        if killed and worker in self.workers:
            heard = self.manager.is_ending(actor) or actor in self.excused
            assert heard, "the actor's calls may still start"
            self.manager.kill_confirmed(worker, actor, incarnation)
            self.manager.exited(worker, actor, b"")
        self.perform()

    @precondition(lambda self: self.workers)
    @rule(data=st.data(), doomed=st.booleans())
    def worker_dies(self, data: st.DataObject, doomed: bool) -> None:
        result = sorted(self.doomed & self.workers.keys()) if doomed else sorted(self.workers)
        if not result:
            return
        worker = data.draw(st.sampled_from(result))
        there = [actor for actor in self.manager.actors.values() if actor.worker == worker]
        before = {actor.actor: actor.incarnation for actor in there}
        del self.workers[worker]
        if worker == self.program:
            self.program = _PROGRAM + self.next_number.to_bytes(4, "big")
            self.next_number += 1
        self.worker_requests = [
            claim
            for claim in self.worker_requests
            if claim.shared_worker != worker or self.shared_worker_request_fails(claim)
        ]
        self.manager.worker_died(worker, b"crash")
        self.perform()
        for actor in there:
            if actor.actor in self.manager.actors:
                assert actor.incarnation == before[actor.actor] + 1
                self.restarts[actor.actor] += 1
            else:
                assert actor.actor in self.manager.dead

    def shared_worker_request_fails(self, claim: WorkerRequest) -> bool:
        """Grant a share of a dying worker, which the actor manager must release."""
        grant = Grant(self.next_number, claim.resources)
        self.next_number += 1
        self.shares[grant.number] = grant
        host = claim.shared_worker
        assert host is not None
        self.manager.shared_workers.kinds.pop(host, None)
        self.manager.worker_assigned(claim.actor, host, grant, in_shared_worker=True)
        return False

    # -- subscriptions ---------------------------------------------------------------------------

    @rule(data=st.data())
    def watch(self, data: st.DataObject) -> None:
        identity = self.some_actor(data)
        if identity is not None:
            self.notified.pop((FRIEND, identity), None)
            self.manager.watch(FRIEND, identity)
            self.perform()
            ends = self.manager.actors[identity].ending
            assert ends != ((FRIEND, identity) in self.notified), (
                "a watcher is notified immediately"
            )

    @rule(data=st.data(), fails=st.booleans())
    def arguments_arrive(self, data: st.DataObject, fails: bool) -> None:
        result = sorted(
            identity for identity, actor in self.manager.actors.items() if actor.arguments is None
        )
        if result:
            identity = data.draw(st.sampled_from(result))
            self.manager.arguments_arrived(OWNER, identity, None if fails else b"", b"argument")
            self.perform()
            assert (identity in self.manager.dead) == fails

    # -- invariants ------------------------------------------------------------------------------

    @invariant()
    def invariants_hold(self) -> None:
        self.manager.check()

    @invariant()
    def restarts_stay_within_the_limit(self) -> None:
        for identity, count in self.restarts.items():
            assert self.budgets[identity] < 0 or count <= self.budgets[identity]

    @invariant()
    def unplaced_actors_have_requested_a_worker(self) -> None:
        asked = {claim.actor for claim in self.worker_requests}
        for identity, actor in self.manager.actors.items():
            if actor.worker is None and actor.arguments is None:
                assert identity not in asked, "the actor could not start there"
            elif actor.worker is None and identity in self.manager.finishing_journals:
                assert actor.spec.is_journaled, (
                    "only a journaled actor waits for its previous incarnation to end"
                )
            elif actor in self.manager.backing_off():
                assert identity not in asked, "the actor is placed during its backoff"
            elif actor.worker is None and identity not in asked:
                assert identity in self.manager.shared_workers.waiting, (
                    "the actor is not queued for placement"
                )
                assert self.manager.shared_workers.requested, (
                    "the actor waits for a shared worker that was not requested"
                )
        for claimant in self.manager.shared_workers.requested:
            assert claimant in asked, "a shared worker is awaited but was not requested"

    @invariant()
    def journaled_actors_share_workers_only_with_each_other(self) -> None:
        for worker, hosted in self.manager.by_worker.items():
            kinds = {self.manager.actors[each].spec.is_journaled for each in hosted}
            assert len(kinds) <= 1, worker
            for each in hosted:
                assert self.manager.actors[each].journal_node in (b"", node_of(worker))

    def teardown(self) -> None:
        """Kill all actors and check that every grant is released."""
        for identity in sorted(self.manager.actors):
            self.manager.kill(identity, b"end", no_restart=True)
        self.perform()
        assert not self.manager.actors
        assert not self.manager.shared_workers.waiting
        while self.ending:
            self.worker_ends_actor()
        assert not self.manager.unconfirmed_kills, (
            "a kill is unconfirmed although the worker has replied"
        )
        while self.worker_requests:
            claim = self.worker_requests.pop()
            if claim.shared_worker is not None:
                self.shared_worker_request_fails(claim)
                self.perform()
                continue
            assert claim.actor in self.manager.shared_workers.requested, (
                "a dead actor's worker request is still pending"
            )
            self.workers[b"the-last"] = set()
            self.manager.worker_assigned(
                claim.actor, b"the-last", Grant(0, {}), in_shared_worker=False
            )
        assert not self.shares, "the resources of shared actors were not released"


TestActorManagerMachine = ActorManagerMachine.TestCase
TestActorManagerMachine.settings = settings(max_examples=200, stateful_step_count=50, deadline=None)
