"""Tests how an owner node replicates actor specs to its successor for failover."""

from typing import Any

import pytest

from zray.brokers.actor_manager.manager import ALIVE, RESTARTING, ActorManager, RecordActorState
from zray.brokers.actor_manager.spec_replication import SpecReplication
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.resources.node_resources import Grant
from zray.brokers.scheduling.types import WorkerRequest
from zray.protocol.ids import node_id, object_id, worker_id
from zray.protocol.peer_messages import ForgetActor, ReplicateActor
from zray.protocol.specs import ActorSpec, Lifecycle

HOME, HEIR, THIRD = (node_id(each) for each in (b"home", b"heir", b"thrd"))
OWNER, WORKER = worker_id(HOME, 1), worker_id(THIRD, 2)
ACTOR = object_id(OWNER, 1)
JOB = {"job": "job"}
PID = 77


class World:
    """An owner node's actor manager and its successor."""

    def __init__(self) -> None:
        self.home = ActorManager(shared_workers_max=1)
        self.leaves = SpecReplication({"job": JOB}.get, lambda _worker: PID)
        self.keeps = SpecReplication(lambda _job: None)
        self.leaves.set_successor(HEIR, ())

    def create(self, *, restarts: int = -1, arguments: bytes | None = b"", **more: Any) -> None:
        spec = ActorSpec(max_restarts=restarts, env_vars={JOB_VARIABLE: "job"}, **more)
        self.home.create(OWNER, ACTOR, b"class", spec, arguments, Lifecycle())
        self.changed()

    def changed(self) -> None:
        if ACTOR in self.home.actors:
            self.leaves.actor_changed(self.home.actors[ACTOR])
        else:
            self.leaves.actor_ended(ACTOR)

    def tell(self) -> list[type]:
        """Deliver the owner node's messages to its successor."""
        lines = self.leaves.outbox.take()
        for line in lines:
            assert line.peer == HEIR
            if isinstance(line.message, ReplicateActor):
                self.keeps.store_replica(HOME, line.message)
            else:
                self.keeps.remove_replica(HOME, line.message.actor)
        return [type(line.message) for line in lines]


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize(
    "options",
    [{}, {"detached": True, "restarts": 0}, {"survives": "node", "arguments": None}],
)
def test_an_actor_that_cannot_fail_over_is_not_replicated(
    world: World, options: dict[str, Any]
) -> None:
    world.create(**options)
    assert world.tell() == []


@pytest.mark.parametrize("options", [{"detached": True}, {"survives": "node"}])
def test_the_successor_restarts_an_actor_after_the_old_incarnation_has_stopped(
    world: World, options: dict[str, Any]
) -> None:
    world.create(**options)
    world.home.worker_assigned(ACTOR, WORKER, Grant(1, {}), in_shared_worker=False)
    world.changed()
    assert set(world.tell()) == {ReplicateActor}
    (replica,) = world.keeps.pop_replicas(HOME)
    actor = replica.actor
    assert replica.job == JOB
    heir = ActorManager(shared_workers_max=1)
    heir.take_over(actor, HOME, "its home is dead")
    assert (actor.state, actor.incarnation, actor.spec) == (
        RESTARTING,
        1,
        world.home.actors[ACTOR].spec,
    )
    assert not [each for each in heir.commands.take() if isinstance(each, WorkerRequest)]
    heir.worker_stopped(HOME)
    assert [each.actor for each in heir.commands.take() if isinstance(each, WorkerRequest)] == [
        ACTOR
    ]
    heir.check()
    assert world.keeps.pop_replicas(HOME) == []


@pytest.mark.parametrize("options", [{"detached": True}, {"survives": "node"}])
def test_a_running_actor_keeps_running_under_the_successor(
    world: World, options: dict[str, Any]
) -> None:
    world.create(**options)
    world.home.worker_assigned(ACTOR, WORKER, Grant(1, {}), in_shared_worker=False)
    world.home.started(WORKER, ACTOR, 0, None)
    world.changed()
    world.tell()
    (replica,) = world.keeps.pop_replicas(HOME)
    actor = replica.actor
    assert replica.pid == PID
    heir = ActorManager(shared_workers_max=1)
    heir.take_over(actor, HOME, "its home is dead")
    heir.check()
    assert (actor.state, actor.incarnation, actor.worker) == (ALIVE, 0, WORKER)
    assert heir.commands.take() == [RecordActorState(ACTOR)]
    heir.worker_died(WORKER, "it died")
    assert (actor.state, actor.incarnation) == (RESTARTING, 1)


def test_a_shared_actor_restarts_on_failover(world: World) -> None:
    """The actor may have moved by then, while its worker keeps running."""
    world.create(detached=True, isolation="shared")
    world.home.worker_assigned(ACTOR, WORKER, None, in_shared_worker=False)
    world.home.started(WORKER, ACTOR, 0, None)
    world.changed()
    world.tell()
    (replica,) = world.keeps.pop_replicas(HOME)
    actor = replica.actor
    assert actor.worker is None


def test_a_dead_actor_is_not_adopted(world: World) -> None:
    world.create(detached=True)
    world.tell()
    world.home.kill(ACTOR, "killed", no_restart=True)
    world.changed()
    assert world.tell() == [ForgetActor]
    assert world.keeps.pop_replicas(HOME) == []


def test_a_new_successor_receives_all_specs(world: World) -> None:
    world.create(detached=True)
    world.tell()
    world.leaves.set_successor(b"", world.home.actors.values())
    assert world.tell() == []
    world.leaves.set_successor(HEIR, world.home.actors.values())
    assert world.tell() == [ReplicateActor]


def test_the_successor_drops_its_replicas_when_the_owner_node_reconnects(world: World) -> None:
    """The successor may have missed the end of an actor while it was disconnected."""
    world.create(detached=True)
    world.tell()
    world.keeps.node_joined(HOME)
    assert world.keeps.pop_replicas(HOME) == []


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_deleted_journal_is_no_replica_in_a_failover(world: World, is_deleted: bool) -> None:
    world.create(survives="node")
    world.tell()
    world.keeps.journal_replicated(HOME, ACTOR)
    if is_deleted:
        world.keeps.journal_deleted(ACTOR)
    (replica,) = world.keeps.pop_replicas(HOME)
    assert replica.actor.has_replica is not is_deleted


def test_a_dead_node_that_has_replicated_only_a_journal_is_forgotten(world: World) -> None:
    world.keeps.journal_replicated(HOME, ACTOR)
    assert world.keeps.owner_nodes == [HOME]
    assert world.keeps.pop_replicas(HOME) == []
    assert world.keeps.owner_nodes == []
