"""The dispatcher, event by event: births, places, deaths of actors, and who is told.

What    Process actors, shared ones and their hosts, restarts, kills, early watchers. Random orders
        are tests/property/test_actor_manager_machine.py's.
Never   starts a worker.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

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
from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import Grant
from zray.brokers.scheduling.types import Kill, WorkerRequest
from zray.protocol.ids import node_of
from zray.protocol.messages import END_ACTOR

OWNER, FRIEND, W1, W2 = b"an-owner", b"a-friend", b"worker-1", b"worker-2"
A, B, C = (OWNER + bytes(7) + bytes([number]) for number in (1, 2, 3))
EMPTY = Grant(1, {})
SEAT = Grant(2, {"seat": 1})


class Actors:
    """A dispatcher, and what it has commanded since the last look."""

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
        details: dict[str, Any] = {
            "class": "C",
            "name": name,
            "restarts": restarts,
            "isolation": isolation or ("shared" if shared else "process"),
            "env": {},
            "placement": resources or {},
            "resources": resources or {},
            "detached": False,
            **options,
        }
        self.dispatcher.create(OWNER, actor, b"class", details, arguments)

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


def test_an_actor_claims_a_worker_and_is_started_there(actors: Actors) -> None:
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


def test_it_restarts_as_often_as_it_may(actors: Actors) -> None:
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
    assert actors.dispatcher.dead[A] == Death(b"crash again", "C", "", 1, crashed=True)


def test_word_of_an_old_incarnation_is_ignored(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A, alive=False)
    actors.dispatcher.worker_died(W1, b"crash")
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    actors.dispatcher.started(W2, A, 0, b"late")
    assert actors.state(A) == STARTING


def test_a_worker_that_dies_in_the_wake_that_gives_it_away_is_claimed_anew(actors: Actors) -> None:
    """Found by simulation (seed 2733): the actor was STARTING for ever."""
    actors.create(A)
    actors.commands()
    actors.dispatcher.assignment_lost(A)
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, ())]


def test_what_a_worker_out_of_reach_hosted_restarts_when_that_has_stopped(actors: Actors) -> None:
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


def test_an_actor_that_was_killed_while_it_waited_for_that_does_not_restart(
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
    assert actors.dispatcher.dead[A] == Death(b"killed", "C", "", -1, crashed=False)


def test_killing_with_restart_leaves_that_to_the_workers_death(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert len(actors.commands(Kill)) == 1
    assert actors.state(A) == ALIVE


@pytest.mark.parametrize("state", [PENDING, RESTARTING])
def test_a_kill_takes_a_life_also_of_an_actor_that_waits_for_its_place(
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
        "whoever inherits it has to know"
    )
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.dispatcher.dead[A].cause == b"killed"


def test_a_claim_is_withdrawn_with_its_actor(actors: Actors) -> None:
    actors.create(A)
    actors.commands()
    actors.dispatcher.unreferenced(A)
    assert actors.commands(CancelWorkerRequest) == [CancelWorkerRequest(A)]


def test_an_actor_without_handles_runs_what_was_sent_then_ends(actors: Actors) -> None:
    actors.create(A)
    actors.place(A, alive=False)
    actors.dispatcher.unreferenced(A)
    assert not actors.commands(Notify), "its constructor still runs"
    actors.dispatcher.started(W1, A, 0, None)
    assert actors.commands(Notify) == [Notify(W1, END_ACTOR, (A, 0, False))]
    actors.dispatcher.exited(W1, A, b"")
    assert A not in actors.dispatcher.actors


# -- shared actors -------------------------------------------------------------------------------


def test_shared_actors_take_turns_over_the_hosts(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True)
    assert len(actors.commands(WorkerRequest)) == 2, "one for each host"
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    actors.create(C, shared=True)
    assert not actors.commands(WorkerRequest)
    assert all(actor.worker is not None for actor in actors.dispatcher.actors.values())


def test_a_share_is_not_taken_for_a_host(actors: Actors) -> None:
    """Found by simulation (seed 2603): the share was lost, and a worker with it."""
    for actor in (A, B):
        actors.create(actor, shared=True, resources={"seat": 1})
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    claims = [each for each in actors.commands(WorkerRequest) if isinstance(each, WorkerRequest)]
    assert [each.shared_worker for each in claims if each.shared_worker] == [W1, W1]
    actors.dispatcher.worker_assigned(B, W1, SEAT, in_shared_worker=True)
    assert actors.dispatcher.actors[B].worker == W1
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    assert list(actors.dispatcher.shared_workers.kinds) == [W1, W2]


def test_a_share_comes_back_when_its_actor_or_its_host_is_gone(actors: Actors) -> None:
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
        Notify(W1, END_ACTOR, (A, 0, True)),
        Start(A),
    ]
    assert actors.dispatcher.actors[A].incarnation == 1
    assert actors.dispatcher.actors[B].incarnation == 0


@pytest.mark.parametrize("no_restart", [True, False])
@pytest.mark.parametrize("dies", [True, False])
def test_a_kill_is_over_when_the_host_begins_no_more_calls(
    actors: Actors, dies: bool, no_restart: bool
) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, restarts=1)
        actors.place(actor)
    actors.dispatcher.kill(A, b"killed", no_restart=no_restart)
    actors.commands()
    actors.dispatcher.kill_confirmed(W2, A, 0)
    actors.dispatcher.kill_confirmed(W1, A, 1)
    assert not actors.commands(IncarnationStopped), "another worker's word, or of another life"
    assert actors.dispatcher.is_ending(A)
    if dies:
        actors.dispatcher.worker_died(W1, b"crash")
    else:
        actors.dispatcher.kill_confirmed(W1, A, 0)
    assert actors.commands(IncarnationStopped) == [IncarnationStopped(A)]
    assert not actors.dispatcher.is_ending(A)


def test_a_hosts_death_restarts_all_its_actors(actors: Actors) -> None:
    for actor in (A, B, C):
        actors.create(actor, shared=True, restarts=1)
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_died(W1, b"crash")
    assert {actor.incarnation for actor in actors.dispatcher.actors.values()} == {1}


def test_actors_with_journals_have_workers_of_their_own(actors: Actors) -> None:
    for actor, recovery in ((A, "none"), (B, "replay"), (C, "state")):
        actors.create(actor, shared=True, recovery=recovery, restarts=-1)
    actors.dispatcher.worker_assigned(A, W1, EMPTY, in_shared_worker=False)
    actors.dispatcher.worker_assigned(B, W2, EMPTY, in_shared_worker=False)
    places = {identity: actor.worker for identity, actor in actors.dispatcher.actors.items()}
    assert places == {A: W1, B: W2, C: W2}


def test_a_killed_life_with_a_journal_ends_before_the_next_one_begins(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, recovery="replay", restarts=-1)
    actors.place(A)
    actors.place(B, W2)
    actors.commands()
    actors.dispatcher.kill(A, b"killed", no_restart=False)
    assert actors.commands(Start, Notify) == [Notify(W1, END_ACTOR, (A, 0, True))]
    actors.dispatcher.kill_confirmed(W1, A, 0)
    assert not actors.commands(Start)
    actors.dispatcher.exited(W1, A, b"")
    assert actors.commands(Start) == [Start(A)]


def test_who_waits_for_a_worker_where_its_journal_is_waits_for_no_other(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, shared=True, recovery="replay", restarts=-1)
    actors.place(A)
    actors.dispatcher.worker_died(W1, b"crash")
    actors.commands()
    actors.dispatcher.worker_assigned(B, b"elsewhere"[:8], EMPTY, in_shared_worker=False)
    assert not actors.commands(Start)
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    assert actors.commands(Start) == [Start(A), Start(B)]


# -- watching ------------------------------------------------------------------------------------


def test_who_watches_is_told_now_and_at_every_change(actors: Actors) -> None:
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


# -- arguments that come later -------------------------------------------------------------------


def test_an_actor_seeks_a_place_when_its_arguments_are_there(actors: Actors) -> None:
    actors.create(A, arguments=None)
    actors.dispatcher.watch(FRIEND, A)
    assert actors.commands(WorkerRequest, PublishActorState) == [PublishActorState(FRIEND, A)]
    actors.dispatcher.arguments_arrived(FRIEND, A, b"of another process", b"")
    assert not actors.commands(WorkerRequest)
    actors.dispatcher.arguments_arrived(OWNER, A, b"arguments", b"")
    assert actors.commands(WorkerRequest) == [WorkerRequest(A, {}, {}, ())]
    actors.dispatcher.arguments_arrived(OWNER, A, b"once more", b"")
    assert not actors.commands(WorkerRequest)


@pytest.mark.parametrize("no_restart", [True, False])
def test_an_actor_killed_before_it_could_start_is_dead_for_all(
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


def test_an_actor_whose_arguments_never_come_is_dead(actors: Actors) -> None:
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


# -- what is let go ------------------------------------------------------------------------------


def test_arguments_are_let_go_when_no_start_needs_them_any_more(actors: Actors) -> None:
    actors.create(A, restarts=1)
    actors.place(A)
    assert actors.dispatcher.actors[A].arguments == b"arguments"
    actors.dispatcher.worker_died(W1, b"crash")
    actors.dispatcher.worker_assigned(A, W2, EMPTY, in_shared_worker=False)
    actors.commands()
    actors.dispatcher.started(W2, A, 1, None)
    assert actors.dispatcher.actors[A].arguments == b""


def test_actors_of_one_class_have_one_record_of_their_options_where_these_are_equal() -> None:
    actors = Actors()
    for actor, restarts in ((A, 0), (B, 0), (C, 3)):
        actors.create(actor, restarts=restarts)
    first, second, other = (actors.dispatcher.actors[each].details for each in (A, B, C))
    assert first is second
    assert other["restarts"] == 3


def test_what_a_program_serves_is_started_there_and_never_ended(actors: Actors) -> None:
    for actor in (A, B):
        actors.create(actor, isolation="service", name=f"{actor!r}")
        assert actors.dispatcher.actors[actor].worker == OWNER
        assert actors.commands(Start, WorkerRequest) == [Start(actor)]
        actors.dispatcher.started(OWNER, actor, 0, None)
    actors.commands()
    assert not actors.dispatcher.migrate(OWNER), "its node leaves"
    actors.dispatcher.kill(A, "killed", no_restart=False)
    assert actors.commands(Notify, Kill) == [Notify(OWNER, END_ACTOR, (A, 0, True))]
    assert actors.dispatcher.is_ending(A)
    actors.dispatcher.exited(OWNER, B, b"closed")
    assert actors.commands(Notify, Kill) == []
    assert actors.dispatcher.dead[B] == Death(b"closed", "C", f"{B!r}", 0, False, is_served=True)


def test_the_end_of_a_program_is_no_crash_that_restarts_could_mend(actors: Actors) -> None:
    actors.create(A, isolation="service")
    actors.dispatcher.worker_died(OWNER, "it has ended")
    died = actors.dispatcher.dead[A]
    assert (died.cause, died.crashed, died.is_served) == ("it has ended", False, True)


@pytest.mark.parametrize("survives", ["node", "process"])
def test_only_who_survives_its_node_begins_elsewhere_when_that_is_lost(
    actors: Actors, survives: str
) -> None:
    """Nobody has heard of what its home has no copy of, be it all."""
    actors.create(A, restarts=-1, recovery="replay", survives=survives)
    actors.place(A)
    actors.commands()
    actors.dispatcher.is_node_available = lambda _node: False
    actors.dispatcher.worker_died(W1, "its node is lost")
    (claim,) = actors.commands(WorkerRequest)
    assert isinstance(claim, WorkerRequest)
    assert claim.where.node == (b"" if survives == "node" else node_of(W1))


def test_who_survives_its_node_goes_elsewhere_when_that_dies_before_it_begins(
    actors: Actors,
) -> None:
    """Its worker has died first: a next life that may begin there alone would be none."""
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


def test_the_specs_of_ever_new_classes_do_not_gather() -> None:
    dispatcher = ActorManager(shared_workers_max=1)
    for number in range(3000):
        dispatcher._intern_spec(b"class %d" % number, {"class": "C"})
    assert len(dispatcher._latest_details) < 1500
