"""Tests when an owner node and its successor restore, trust and report the copies of a journal."""

from unittest.mock import Mock

import pytest

from zray.brokers.actor_manager.manager import Actor, ActorManager
from zray.brokers.actor_manager.spec_replication import SpecReplication
from zray.brokers.journals.journal_copies import JournalCopies
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.scheduling.types import WorkerRequest
from zray.protocol.ids import node_id, object_id, worker_id
from zray.protocol.specs import ActorSpec, Lifecycle

OWNER, SUCCESSOR, THIRD = NODES = [node_id(each) for each in (b"ownr", b"succ", b"thrd")]
CREATOR = worker_id(OWNER, 1)
ACTOR = object_id(CREATOR, 1)


class Node:
    """The state machines of one node, with a fake JournalReplication."""

    def __init__(self, node: bytes) -> None:
        self.linked, self.dead = set(NODES) - {node}, set[bytes]()
        self.requests: list[bytes] = []
        self.sending: dict[bytes, bytes] = {}
        self.manager = ActorManager(shared_workers_max=1)
        self.manager.is_node_available = lambda each: each not in self.dead
        self.specs = SpecReplication(lambda _job: None)
        local = Mock(node_id=node, members=self.linked)
        local.membership.is_dead = self.dead.__contains__
        self.copies = JournalCopies(local, self.manager, self.specs, self)

    def request(self, actor: bytes, source: bytes) -> None:
        self.requests.append(source)

    def stop(self, actor: bytes) -> None:
        self.sending.pop(actor, None)

    def replica_nodes(self) -> dict[bytes, bytes]:
        return dict(self.sending)

    def lose(self, node: bytes) -> None:
        self.linked.discard(node)
        self.dead.add(node)


class World:
    """An owner node with one actor, and its successor."""

    def __init__(self) -> None:
        self.owner, self.successor = Node(OWNER), Node(SUCCESSOR)
        options = {"detached": True, "recovery": "state", "survives": "node", "max_restarts": -1}
        spec = ActorSpec(env_vars={JOB_VARIABLE: "job"}, **options)
        self.owner.manager.create(CREATOR, ACTOR, b"class", spec, b"", Lifecycle())
        self.actor = self.owner.manager.actors[ACTOR]
        self.owner.specs.set_successor(SUCCESSOR, ())

    def changed(self) -> None:
        self.owner.copies.actor_changed(ACTOR)
        self.owner.specs.actor_changed(self.actor)
        for message in self.owner.specs.outbox.take():
            self.successor.specs.store_replica(OWNER, message.message)

    def start_on(self, node: bytes, *, is_replicated: bool = True) -> None:
        manager, worker = self.owner.manager, worker_id(node, 2)
        if self.actor.worker is not None:
            manager.worker_died(self.actor.worker, "killed")
        manager.worker_assigned(ACTOR, worker, None, in_shared_worker=False)
        self.changed()
        manager.started(worker, ACTOR, self.actor.incarnation, None)
        if is_replicated:
            manager.journal_replicated(ACTOR)
        self.changed()

    def fail_over(self) -> Actor:
        self.successor.lose(OWNER)
        [actor] = [each.actor for each in self.successor.specs.pop_replicas(OWNER)]
        if actor.journal_node == OWNER:
            actor.worker = None
        self.successor.manager.take_over(actor, OWNER, "its owner node is dead")
        self.successor.copies.actor_changed(ACTOR)
        return actor


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize("node", [OWNER, THIRD])
def test_replication_starts_with_the_incarnation(world: World, node: bytes) -> None:
    world.start_on(node, is_replicated=False)
    assert world.owner.requests == [node]


def test_an_actor_is_under_replicated_until_both_copies_are_reachable(world: World) -> None:
    copies = world.owner.copies
    world.changed()
    assert not copies.under_replicated(), "a pending actor has no state"
    world.start_on(THIRD, is_replicated=False)
    assert copies.under_replicated() == [world.actor]
    world.owner.manager.journal_replicated(ACTOR)
    assert not copies.under_replicated()
    assert copies.other_copies() == {ACTOR: THIRD}
    world.owner.linked.remove(THIRD)
    assert copies.under_replicated() == [world.actor]


def test_the_owner_node_replicates_its_copy_only_while_the_executing_node_is_dead(
    world: World,
) -> None:
    owner = world.owner
    world.start_on(THIRD)
    owner.requests.clear()
    owner.copies.tick()
    assert not owner.requests
    owner.lose(THIRD)
    assert owner.copies.under_replicated() == [world.actor]
    owner.copies.tick()
    assert owner.requests == [OWNER]
    owner.sending[ACTOR] = SUCCESSOR
    world.start_on(SUCCESSOR)
    assert not owner.sending


def test_the_successor_reports_an_actor_until_it_has_restored_the_second_copy(world: World) -> None:
    successor = world.successor
    world.start_on(THIRD)
    assert successor.copies.other_copies() == {ACTOR: OWNER}
    successor.lose(OWNER)
    assert successor.copies.under_replicated()
    world.fail_over()
    successor.copies.tick()
    assert successor.requests == [THIRD, THIRD]
    assert successor.copies.under_replicated()
    successor.manager.journal_replicated(ACTOR)
    assert not successor.copies.under_replicated()


def test_a_successor_that_runs_the_actor_reports_its_own_incomplete_replica(world: World) -> None:
    world.start_on(SUCCESSOR, is_replicated=False)
    world.successor.sending[ACTOR] = b""
    assert world.successor.copies.other_copies() == {ACTOR: b""}


@pytest.mark.parametrize("replica", ["complete", "missing", "moved since", "reconnected since"])
def test_the_successor_restarts_an_actor_only_from_an_up_to_date_replica(
    world: World, replica: str
) -> None:
    """A request for a worker on the dead node fails, and the actor dies with ReplayError."""
    manager, specs = world.successor.manager, world.successor.specs
    world.start_on(OWNER)
    if replica != "missing":
        specs.journal_replicated(OWNER, ACTOR)
    if replica == "moved since":
        world.start_on(THIRD)
        world.start_on(OWNER)
    elif replica == "reconnected since":
        specs.node_joined(OWNER)
    world.changed()
    world.fail_over()
    manager.worker_stopped(OWNER)
    (request,) = [each for each in manager.commands if isinstance(each, WorkerRequest)]
    expected = b"" if replica == "complete" else OWNER
    assert (request.where.node, request.where.soft) == (expected, False)


def test_a_complete_replica_is_required_even_if_the_spec_does_not_say_so_yet(world: World) -> None:
    world.start_on(OWNER, is_replicated=False)
    world.successor.specs.journal_replicated(OWNER, ACTOR)
    assert world.fail_over().lifecycle.has_journal
