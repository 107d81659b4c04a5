"""Tests the actor manager: creation, placement, restarts, kills and notifications.

tests/property/test_actor_manager_machine.py covers random event orders.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from zray.brokers.actor_manager.death_notices import death_outcome
from zray.brokers.actor_manager.manager import (
    ALIVE,
    PENDING,
    RESTARTING,
    STARTING,
    ActorManager,
    CancelWorkerRequest,
    Command,
    Death,
    IncarnationStopped,
    PublishActorState,
    RecordActorState,
    ReleaseGrant,
    Start,
)
from zray.brokers.actor_manager.recent_names import RecentNames
from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import Grant
from zray.brokers.scheduling.types import ActorDemand, Kill, WorkerRequest
from zray.protocol import messages
from zray.protocol.ids import node_of
from zray.protocol.specs import ROLLBACK, ActorSpec, CodeChange, Lifecycle

OWNER, FRIEND, W1, W2 = b"an-owner", b"a-friend", b"worker-1", b"worker-2"
A, B, C = (OWNER + bytes(7) + bytes([number]) for number in (1, 2, 3))
EMPTY = Grant(1, {})
SEAT = Grant(2, {"seat": 1})


class Actors:
    """An actor manager with helpers to read its commands."""

    def __init__(self) -> None:
        self.dispatcher = ActorManager(shared_workers_max=2)

    def create(
        self,
        actor: bytes,
        *,
        restarts: int = 0,
        shared: bool = False,
        resources: dict[str, int] | None = None,
        arguments: bytes | None = b"arguments",
        name: str | None = None,
        isolation: str = "",
        **options: Any,
    ) -> None:
        spec = ActorSpec(
            class_name="C",
            name=name,
            max_restarts=restarts,
            isolation=isolation or ("shared" if shared else "process"),
            placement=resources or {},
            resources=resources or {},
            **options,
        )
        self.dispatcher.create(OWNER, actor, b"class", spec, arguments, Lifecycle())

    def place(self, actor: bytes, worker: bytes = W1, *, alive: bool = True) -> None:
        self.dispatcher.worker_assigned(actor, worker, EMPTY, in_shared_worker=False)
        if alive:
            incarnation = self.dispatcher.actors[actor].incarnation
            self.dispatcher.started(worker, actor, incarnation, None)

    def commands(self, *kinds: type) -> list[Command | Notify | Send]:
        return [each for each in self.dispatcher.commands.take() if type(each) in kinds]

    def state(self, actor: bytes) -> str:
        return self.dispatcher.actors[actor].state


@pytest.fixture
def actors() -> Iterator[Actors]:
    made = Actors()
    yield made
    made.dispatcher.check()


def test_an_actor_requests_a_worker_and_starts_there(actors: Actors) -> None:
    actors.create(A)
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, ())]
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    assert actors.commands(Start, PublishActorState) == [Start(A), PublishActorState(OWNER, A)]
    assert actors.state(A) == STARTING
    actors.dispatcher.started(W1, A, 0, None)
    assert actors.state(A) == ALIVE


def test_an_actor_whose_init_fails_is_dead_with_its_error(actors: Actors) -> None:
    actors.create(A, restarts=-1)
    actors.place(A, alive=False)
    actors.dispatcher.started(W1, A, 0, b"raised")
    assert actors.dispatcher.dead[A].cause == b"raised"
    assert actors.commands(Kill)


def test_an_actor_restarts_up_to_max_restarts(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    actors.commands()
    actors.dispatcher.worker_died(W1, b"crash")
    assert actors.state(A) == RESTARTING
    assert actors.commands(WorkerRequest, PublishActorState) == [
        PublishActorState(OWNER, A),
        WorkerRequest(A, {}, {}, ()),
    ]
    actors.place(A, W2)
    assert actors.dispatcher.actors[A].incarnation == 1
    actors.dispatcher.worker_died(W2, b"crash again")
    death = actors.dispatcher.dead[A]
    assert death == Death(b"crash again", "C", "", 1, crashed=True, history=death.history)
    assert len(death.history) == 1


def test_a_message_from_an_old_incarnation_is_ignored(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A, alive=False)
    actors.dispatcher.worker_died(W1, b"crash")
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    actors.dispatcher.started(W2, A, 0, b"late")
    assert actors.state(A) == STARTING


def test_an_actor_requests_a_new_worker_if_its_worker_dies_as_it_is_granted(actors: Actors) -> None:
    """Regression (simulation seed 2733): the actor stayed in STARTING forever."""
    actors.create(A)
    actors.commands()
    actors.dispatcher.assignment_lost(A)
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, ())]


def test_an_actor_on_an_unreachable_worker_restarts_only_after_the_worker_has_stopped(
    actors: Actors,
) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    actors.commands()
    actors.dispatcher.worker_died(W1, b"its node is gone", may_run=True)
    assert actors.state(A) == RESTARTING
    assert actors.commands(WorkerRequest, PublishActorState) == [PublishActorState(OWNER, A)]
    actors.dispatcher.worker_stopped(W2)
    assert actors.commands(WorkerRequest) == []
    actors.dispatcher.worker_stopped(W1)
    actors.dispatcher.worker_stopped(W1)
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, ())]
    actors.place(A, W2)
    assert actors.state(A) == ALIVE


def test_an_actor_killed_while_it_waits_for_fencing_does_not_restart(
    actors: Actors,
) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    actors.dispatcher.worker_died(W1, b"its node is gone", may_run=True)
    actors.dispatcher.kill(A, b"killed", no_restart=True)
    actors.commands()
    actors.dispatcher.worker_stopped(W1)
    assert actors.commands(WorkerRequest) == []


def test_killing_ends_an_actor_and_its_worker(actors: Actors) -> None:
    actors.create(A, restarts=-1)
    actors.place(A)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=True)
    assert actors.commands(Kill, PublishActorState) == [
        PublishActorState(OWNER, A),
        Kill(W1, "its actor has ended"),
    ]
    assert actors.dispatcher.dead[A] == Death(
        b"killed", "C", "", -1, crashed=False, reason="killed"
    )


def test_kill_with_restart_waits_for_the_death_of_the_worker(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert len(actors.commands(Kill)) == 1
    assert actors.state(A) == ALIVE


@pytest.mark.parametrize("state", [PENDING, RESTARTING])
def test_a_kill_consumes_a_restart_even_if_the_actor_is_not_placed(
    actors: Actors, state: str
) -> None:
    actors.create(A, restarts=1 if state == PENDING else 2)
    if state == RESTARTING:
        actors.place(A)
        actors.dispatcher.kill(A, b"killed", no_restart=False)
        actors.dispatcher.worker_died(W1, b"killed")
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.state(A) == state
    assert actors.commands(RecordActorState, WorkerRequest) == [RecordActorState(A)], (
        "the successor needs this state"
    )
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.dispatcher.dead[A].cause == b"killed"


def test_a_worker_request_is_withdrawn_when_its_actor_ends(actors: Actors) -> None:
    actors.create(A)
    actors.commands()
    actors.dispatcher.unreferenced(A)
    assert actors.commands(CancelWorkerRequest) == [CancelWorkerRequest(A)]


def test_an_actor_without_handles_finishes_its_calls_and_exits(actors: Actors) -> None:
    actors.create(A)
    actors.place(A, alive=False)
    actors.dispatcher.unreferenced(A)
    assert not actors.commands(Notify), "the constructor is still running"
    actors.dispatcher.started(W1, A, 0, None)
    assert actors.commands(Notify) == [Notify(W1, messages.EndActor(A, 0, False))]
    actors.dispatcher.exited(W1, A, b"")
    assert A not in actors.dispatcher.actors


# -- shared actors -------------------------------------------------------------------------------


def test_shared_actors_are_distributed_over_the_shared_workers(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True)
    assert len(actors.commands(WorkerRequest)) == 2, "one request per shared worker"
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    actors.create(C, shared=True)
    assert not actors.commands(WorkerRequest)
    assert all(actor.worker is not None for actor in actors.dispatcher.actors.values())


def test_a_resource_share_is_not_mistaken_for_a_new_shared_worker(actors: Actors) -> None:
    """Regression (simulation seed 2603): the share and a worker leaked."""
    for actor in (A, B):
        actors.create(actor, shared=True, resources={"seat": 1})
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    claims = [each for each in actors.commands(WorkerRequest) if isinstance(each, WorkerRequest)]
    assert [each.shared_worker for each in claims if each.shared_worker] == [W1, W1]
    actors.dispatcher.worker_assigned(B, W1, SEAT, in_shared_worker=True)
    assert actors.dispatcher.actors[B].worker == W1
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    assert list(actors.dispatcher.shared_workers.kinds) == [W1, W2]


def test_a_resource_share_is_released_if_its_actor_or_worker_is_gone(actors: Actors) -> None:
    actors.create(A, shared=True, resources={"seat": 1})
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_died(W1, b"crash")
    actors.commands()
    actors.dispatcher.worker_assigned(A, W1, SEAT, in_shared_worker=True)
    assert actors.commands(ReleaseGrant) == [ReleaseGrant(SEAT)]
    actors.dispatcher.kill(A, b"killed", no_restart=True)
    actors.dispatcher.worker_assigned(A, W1, SEAT, in_shared_worker=True)
    assert actors.commands(ReleaseGrant) == [ReleaseGrant(SEAT)]


def test_killing_a_shared_actor_leaves_its_neighbours_alone(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, restarts=1)
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.commands(Notify, Kill, Start) == [
        Notify(W1, messages.EndActor(A, 0, True)),
        Start(A),
    ]
    assert actors.dispatcher.actors[A].incarnation == 1
    assert actors.dispatcher.actors[B].incarnation == 0


@pytest.mark.parametrize("no_restart", [True, False])
@pytest.mark.parametrize("dies", [True, False])
def test_a_kill_completes_when_the_worker_starts_no_more_calls(
    actors: Actors, dies: bool, no_restart: bool
) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, restarts=1)
        actors.place(actor)
    actors.dispatcher.kill(A, b"killed", no_restart=no_restart)
    actors.commands()
    actors.dispatcher.kill_confirmed(W2, A, 0)
    actors.dispatcher.kill_confirmed(W1, A, 1)
    assert not actors.commands(IncarnationStopped), (
        "the message is from another worker or incarnation"
    )
    assert actors.dispatcher.is_ending(A)
    if dies:
        actors.dispatcher.worker_died(W1, b"crash")
    else:
        actors.dispatcher.kill_confirmed(W1, A, 0)
    assert actors.commands(IncarnationStopped) == [IncarnationStopped(A)]
    assert not actors.dispatcher.is_ending(A)


def test_the_death_of_a_shared_worker_restarts_all_its_actors(actors: Actors) -> None:
    for actor in (A, B, C):
        actors.create(actor, shared=True, restarts=1)
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_died(W1, b"crash")
    assert {actor.incarnation for actor in actors.dispatcher.actors.values()} == {1}


def test_journaled_actors_do_not_share_workers_with_other_actors(actors: Actors) -> None:
    for actor, recovery in ((A, "none"), (B, "replay"), (C, "state")):
        actors.create(actor, shared=True, recovery=recovery, restarts=-1)
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    places = {identity: actor.worker for identity, actor in actors.dispatcher.actors.items()}
    assert places == {A: W1, B: W2, C: W2}


def test_a_killed_journaled_actor_exits_before_its_next_incarnation_starts(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, recovery="replay", restarts=-1)
    actors.place(A)
    actors.place(B, W2)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.commands(Start, Notify) == [Notify(W1, messages.EndActor(A, 0, True))]
    actors.dispatcher.kill_confirmed(W1, A, 0)
    assert not actors.commands(Start)
    actors.dispatcher.exited(W1, A, b"")
    assert actors.commands(Start) == [Start(A)]


def test_a_journaled_actor_accepts_only_a_worker_on_the_node_with_its_journal(
    actors: Actors,
) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, recovery="replay", restarts=-1)
    actors.place(A)
    actors.dispatcher.worker_died(W1, b"crash")
    actors.commands()
    actors.dispatcher.worker_assigned(B, b"elsewhere"[:8], EMPTY, in_shared_worker=False)
    assert not actors.commands(Start)
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    assert actors.commands(Start) == [Start(A), Start(B)]


# -- subscriptions -------------------------------------------------------------------------------


def test_a_subscriber_gets_the_current_state_and_every_change(actors: Actors) -> None:
    actors.create(A)
    actors.dispatcher.watch(FRIEND, A)
    assert actors.commands(PublishActorState) == [PublishActorState(FRIEND, A)]
    actors.place(A)
    assert actors.commands(PublishActorState) == [
        PublishActorState(FRIEND, A),
        PublishActorState(OWNER, A),
    ]
    actors.dispatcher.process_died(FRIEND, b"it died")
    actors.dispatcher.worker_died(W1, b"crash")
    assert actors.commands(PublishActorState) == [PublishActorState(OWNER, A)]


# -- late arguments ------------------------------------------------------------------------------


def test_an_actor_requests_a_worker_when_its_arguments_arrive(actors: Actors) -> None:
    actors.create(A, arguments=None)
    actors.dispatcher.watch(FRIEND, A)
    assert actors.commands(WorkerRequest, PublishActorState) == [PublishActorState(FRIEND, A)]
    actors.dispatcher.arguments_arrived(FRIEND, A, b"of another process", b"")
    assert not actors.commands(WorkerRequest)
    actors.dispatcher.arguments_arrived(OWNER, A, b"arguments", b"")
    watched = ActorDemand(is_awaited=True)
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, (), demand=watched)]
    actors.dispatcher.arguments_arrived(OWNER, A, b"once more", b"")
    assert not actors.commands(WorkerRequest)


@pytest.mark.parametrize("no_restart", [True, False])
def test_an_actor_killed_before_it_starts_is_reported_dead_to_all_subscribers(
    actors: Actors, no_restart: bool
) -> None:
    actors.create(A, arguments=None)
    actors.create(B)
    actors.dispatcher.watch(FRIEND, A)
    actors.commands()
    for actor in (A, B):
        actors.dispatcher.kill(actor, b"killed", no_restart=no_restart)
    assert actors.commands(PublishActorState, CancelWorkerRequest) == [
        *(PublishActorState(FRIEND, A), PublishActorState(OWNER, A), CancelWorkerRequest(A)),
        *(PublishActorState(OWNER, B), CancelWorkerRequest(B)),
    ]
    actors.dispatcher.arguments_arrived(OWNER, A, b"arguments", b"")
    assert not actors.commands(WorkerRequest)
    assert [actors.dispatcher.dead[each].cause for each in (A, B)] == [b"killed"] * 2


def test_an_actor_dies_if_its_arguments_never_arrive(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, arguments=None)
        actors.dispatcher.watch(FRIEND, actor)
    actors.commands()
    actors.dispatcher.arguments_arrived(OWNER, A, None, b"its argument failed")
    assert actors.commands(PublishActorState) == [
        PublishActorState(FRIEND, A),
        PublishActorState(OWNER, A),
    ]
    actors.dispatcher.process_died(OWNER, b"its owner died")
    assert actors.commands(PublishActorState) == [PublishActorState(FRIEND, B)]
    causes = [actors.dispatcher.dead[each].cause for each in (A, B)]
    assert causes == [b"its argument failed", b"its owner died"]


# -- memory --------------------------------------------------------------------------------------


def test_constructor_arguments_are_released_when_no_restart_needs_them(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    assert actors.dispatcher.actors[A].arguments == b"arguments"
    actors.dispatcher.worker_died(W1, b"crash")
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    actors.commands()
    actors.dispatcher.started(W2, A, 1, None)
    assert actors.dispatcher.actors[A].arguments == b""


def test_actors_of_one_class_share_equal_options() -> None:
    actors = Actors()
    for actor, restarts in ((A, 0), (B, 0), (C, 3)):
        actors.create(actor, restarts=restarts)
    first, second, other = (actors.dispatcher.actors[each].spec for each in (A, B, C))
    assert first is second
    assert other.max_restarts == 3


def test_a_served_actor_starts_in_its_program_and_a_kill_spares_the_process(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, isolation="service", name=f"{actor!r}")
        assert actors.dispatcher.actors[actor].worker == OWNER
        assert actors.commands(Start, WorkerRequest) == [Start(actor)]
        actors.dispatcher.started(OWNER, actor, 0, None)
    actors.commands()
    assert not actors.dispatcher.migrate(OWNER), "the actor's node is draining"
    actors.dispatcher.kill(A, "killed", no_restart=False)
    assert actors.commands(Notify, Kill) == [Notify(OWNER, messages.EndActor(A, 0, True))]
    assert actors.dispatcher.is_ending(A)
    actors.dispatcher.exited(OWNER, B, b"closed")
    assert actors.commands(Notify, Kill) == []
    assert actors.dispatcher.dead[B] == Death(
        b"closed", "C", f"{B!r}", 0, False, is_served=True, reason="exited"
    )


def test_the_exit_of_a_serving_program_does_not_count_as_a_crash(actors: Actors) -> None:
    actors.create(A, isolation="service")
    actors.dispatcher.worker_died(OWNER, "it has ended")
    died = actors.dispatcher.dead[A]
    assert (died.cause, died.crashed, died.is_served) == ("it has ended", False, True)


@pytest.mark.parametrize("survives", ["node", "process"])
def test_only_an_actor_that_survives_its_node_restarts_remotely_after_node_loss(
    actors: Actors, survives: str
) -> None:
    """No caller has seen a result that the owner node's replica lacks, even if the replica is
    empty.
    """
    actors.create(A, restarts=-1, recovery="replay", survives=survives)
    actors.place(A)
    actors.commands()
    actors.dispatcher.is_node_available = lambda _node: False
    actors.dispatcher.worker_died(W1, "its node is lost")
    (claim,) = actors.commands(WorkerRequest)
    assert isinstance(claim, WorkerRequest)
    assert claim.where.node == (b"" if survives == "node" else node_of(W1))


def test_an_actor_that_survives_its_node_restarts_with_soft_affinity(
    actors: Actors,
) -> None:
    """The worker may die before its node does, and hard affinity would then prevent the restart."""
    for survives in ("node", "process"):
        actors.create(A, restarts=-1, recovery="replay", survives=survives)
        actors.place(A)
        actors.commands()
        actors.dispatcher.is_node_available = lambda _node: True
        actors.dispatcher.worker_died(W1, "killed")
        (claim,) = actors.commands(WorkerRequest)
        assert isinstance(claim, WorkerRequest)
        assert (claim.where.node, claim.where.soft) == (node_of(W1), survives == "node")
        actors.dispatcher.kill(A, "killed", no_restart=True)
        actors.commands()


@pytest.mark.parametrize("survives", ["node", "process"])
def test_a_restart_needs_the_journal_once_replies_may_depend_on_it(
    actors: Actors, survives: str
) -> None:
    for actor in (A, B):
        actors.create(actor, restarts=-1, recovery="state", survives=survives)
    first, second = actors.dispatcher.actors.values()
    actors.place(A)
    if survives == "node":
        assert not first.lifecycle.has_journal
        actors.commands()
        actors.dispatcher.journal_replicated(A)
        assert actors.commands(RecordActorState) == [RecordActorState(A)]
    assert first.lifecycle.has_journal
    assert not second.lifecycle.has_journal


@pytest.mark.reaches("brokers.actor_manager.manager._CLASSES_MAX")
def test_the_cache_of_class_specs_is_bounded() -> None:
    dispatcher = ActorManager(shared_workers_max=1)
    for number in range(3000):
        dispatcher._intern_spec(b"class %d" % number, ActorSpec())
    assert len(dispatcher._latest_specs) < 1500


def test_a_reload_and_its_rollback_use_no_restart_but_a_further_crash_does(actors: Actors) -> None:
    actors.create(A)
    actors.place(A)
    manager, change = actors.dispatcher, CodeChange("key", is_pending=True)
    request, actor = messages.ReloadActor(A, 0, change, {OWNER: 7}, [], False), manager.actors[A]
    assert manager.reload(W1, request)
    manager.started(W1, A, 0, None)
    assert actor.state == STARTING, "a late ACTOR_STARTED would release the pins"
    manager.worker_died(W1, "killed")
    actors.place(A, W2, alive=False)
    assert not manager.reload(W1, request)
    manager.worker_died(W2, "the new code has crashed")
    assert (actor.code_change.stage, actor.restart_count) == (ROLLBACK, 0)
    assert actor.started_calls == {OWNER: 7}
    assert len({each.env for each in actors.commands(WorkerRequest)}) == 3
    actors.place(A, W1, alive=False)
    manager.worker_died(W1, "the old code has crashed")
    assert A in manager.dead


@pytest.mark.reaches("brokers.actor_manager.manager._DEATHS_MAX", 1)
def test_a_death_is_forgotten_only_after_its_commands_have_been_performed(actors: Actors) -> None:
    """Without its death, a killed actor would count as lost, and its journal would revive it."""
    manager = actors.dispatcher
    for actor in (A, B):
        actors.create(actor)
        manager.kill(actor, "its driver has ended", no_restart=True)
    manager.forget_old_deaths()
    assert list(manager.dead) == [A, B]
    actors.commands()
    manager.forget_old_deaths()
    assert list(manager.dead) == [B]
    assert b"ActorDiedError" in death_outcome(A, manager.dead.get(A))


@pytest.mark.reaches("brokers.actor_manager.recent_names._NAMES_MAX", 2)
@pytest.mark.reaches("brokers.actor_manager.recent_names._NAMESPACES_MAX", 1)
def test_only_the_latest_names_and_namespaces_are_remembered() -> None:
    names = RecentNames()
    for row in (("a", "x", A), ("b", "x", B), ("a", "y", C), ("c", "x", A)):
        names.add(*row)
    assert [names.holders(name) for name in "abc"] == [{"y": C}, {}, {"x": A}]


@pytest.mark.reaches("brokers.actor_manager.manager._INCARNATIONS_MAX", 1)
def test_an_actor_stays_dead_after_its_last_incarnation(actors: Actors) -> None:
    actors.create(A, restarts=-1)
    actors.place(A, W1)
    actors.dispatcher.worker_died(W1, "it crashed")
    assert actors.state(A) == RESTARTING
    actors.place(A, W2)
    actors.dispatcher.worker_died(W2, "it crashed")
    assert A not in actors.dispatcher.actors
    assert "which is the limit" in actors.dispatcher.dead[A].cause
