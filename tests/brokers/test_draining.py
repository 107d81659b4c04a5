"""Tests node draining: completion, timeout and notification of other nodes.

The drain state machine, scheduler and actor manager are real; the event loop, links and remote
objects are fakes. tests/sim and tests/multinode drain whole nodes.
"""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from zray.brokers.actor_manager.manager import ActorManager
from zray.brokers.actor_manager.planned_stops import PlannedStops
from zray.brokers.actor_manager.spec_replication import SpecReplication
from zray.brokers.draining import ANNOUNCE_S, Draining
from zray.brokers.processes.jobs import JOB_VARIABLE
from zray.brokers.processes.registry import Processes
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.protocol import peer_messages
from zray.protocol.ids import node_id, process_id
from zray.protocol.specs import ActorSpec, Lifecycle

OWN, OTHER = node_id(b"ours"), node_id(b"them")
DRIVER = process_id(OWN, b"prog")
WAITS = ["drivers connected to it: 1"]


class World(dict[bytes, Any]):
    """A fake environment with one other node and an event loop that can be stopped."""

    def __init__(self) -> None:
        super().__init__({OTHER: None})
        self.now = 0.0
        self.why_stopped = ""
        self.told: list[list[str] | None] = []
        self.stored_for_others = self.at_risk = 0
        self.stay: list[bytes] = []
        self.replicas_of: list[bytes] = []
        self.moves = 0
        self.copies: dict[bytes, bytes] = {}
        self.manager = ActorManager(shared_workers_max=1)
        self.processes = Processes()
        self.scheduler = Scheduler(ResourceSet({"CPU": 10_000}), pool_size=1, node=OWN)
        self.on = self.on_any_peer = self.call_every = self.call_at = self.cancel = Mock()
        self.stopping = None
        node = Mock(node_id=OWN, loop=self, scheduler=self.scheduler, processes=self.processes)
        node.actor_manager = self.manager
        node.planned_stops = PlannedStops(
            OWN, self, node.sender, self.scheduler.remote_grants, self.manager, AsyncMock()
        )
        node.handovers.kept.count = 0
        cluster = Mock(node=node, members=self, remote_objects=self)
        cluster.journal_copies.other_copies = lambda: self.copies
        cluster.actor_failover.would_survive = lambda _actor: False
        self.draining = Draining(cluster)

    def send(self, node: bytes, message: peer_messages.Leaving) -> None:
        assert node == OTHER
        self.told.append(message.waits_for)

    def stop(self, reason: str, *, is_requested: bool) -> None:
        self.why_stopped = reason

    spawn = staticmethod(asyncio.run)

    def drain_cancelled(self, node: bytes) -> None:
        self.stay.append(node)

    def changing_owner(self, except_of: list[bytes]) -> int:
        return sum(owner not in except_of for owner in self.replicas_of)

    @property
    def nodes(self) -> list[Any]:
        return [SimpleNamespace(node=node) for node in self]

    def evacuate(self) -> None:
        self.moves += 1

    def connect(self) -> None:
        unused: Any = None
        self.processes.driver_joined(self.processes.join(DRIVER, "driver", 1, unused, {}))

    def passes(self, seconds: float) -> None:
        self.now += seconds
        self.draining.tick()


@pytest.fixture
def world() -> World:
    return World()


def test_an_idle_node_drains_immediately(world: World) -> None:
    world.draining.begin(10.0, force=False)
    assert world.why_stopped == "drained"


def test_a_draining_node_waits_for_its_drivers_and_reports_them(world: World) -> None:
    world.connect()
    world.draining.begin(10.0, force=False)
    world.passes(ANNOUNCE_S / 2)
    assert world.told == [WAITS]
    world.passes(ANNOUNCE_S)
    assert world.told == [WAITS, WAITS]
    assert world.draining.waits_for == WAITS
    assert not world.why_stopped
    world.processes.leave(DRIVER)
    world.passes(ANNOUNCE_S)
    assert world.why_stopped == "drained"


def test_a_draining_node_moves_remote_objects_to_their_owners_before_it_stops(world: World) -> None:
    world.stored_for_others = 3
    world.draining.begin(10.0, force=False)
    assert world.moves == 1
    assert not world.why_stopped
    world.stored_for_others = 0
    world.passes(ANNOUNCE_S)
    assert world.why_stopped == "drained"


def test_a_node_accepts_work_again_after_the_drain_times_out(world: World) -> None:
    world.connect()
    world.draining.begin(10.0, force=False)
    assert world.scheduler.state.is_draining
    world.passes(10.0)
    assert not world.why_stopped
    assert not world.scheduler.state.is_draining
    assert world.told[-1] is None
    assert world.draining.waits_for is None


def test_a_forced_drain_stops_the_node_and_reports_what_is_lost(world: World) -> None:
    world.connect()
    world.draining.begin(10.0, force=True)
    world.passes(10.0)
    assert world.why_stopped == f"drained by force, with {WAITS[0]}"


def test_a_node_tracks_the_drain_blockers_of_a_peer_until_the_peer_stays_or_dies(
    world: World,
) -> None:
    for over in (
        lambda: world.draining.on_leaving(OTHER, peer_messages.Leaving(None)),
        lambda: world.draining.node_lost(OTHER),
    ):
        world.draining.on_leaving(OTHER, peer_messages.Leaving(WAITS))
        assert world.draining.others == {OTHER: WAITS}
        over()
        assert not world.draining.others


def test_a_draining_node_stays_while_it_has_the_only_copy_of_a_journal(world: World) -> None:
    world.copies = {b"actor": b""}
    world.draining.begin(10.0, force=False)
    world.passes(5.0)
    assert not world.why_stopped
    assert "journal" in world.draining.blockers()[0]
    world.copies = {b"actor": OTHER}
    world.passes(ANNOUNCE_S)
    assert world.why_stopped == "drained"


@pytest.mark.parametrize(("other", "leaves"), [(node_id(b"aaaa"), False), (OTHER, True)])
def test_the_lower_id_leaves_first_if_both_nodes_of_a_journal_drain(
    world: World, other: bytes, leaves: bool
) -> None:
    world.copies = {b"actor": other}
    world.draining.begin(10.0, force=False)
    assert (world.why_stopped, world.told) == ("", [[]]), "the node announces its drain first"
    world.draining.on_leaving(other, peer_messages.Leaving([]))
    world.passes(ANNOUNCE_S)
    assert bool(world.why_stopped) == leaves


def test_an_actor_leaves_a_draining_node_once_its_replica_is_complete(world: World) -> None:
    manager, worker = world.manager, process_id(OTHER, b"work")
    spec = ActorSpec(max_restarts=2, recovery="state", survives="node")
    manager.is_node_available = lambda _node: False
    manager.create(DRIVER, b"actor", b"class", spec, b"", Lifecycle(has_journal=True))
    manager.worker_assigned(b"actor", worker, None, in_shared_worker=False)
    manager.started(worker, b"actor", 0, None)
    world.draining.on_leaving(OTHER, peer_messages.Leaving([]))
    assert not manager.restart_reasons
    manager.journal_replicated(b"actor")
    for _ in range(2):
        world.draining.on_leaving(OTHER, peer_messages.Leaving([]))
    manager.worker_died(worker, "killed")
    assert manager.actors[b"actor"].restarts_left == 2


def test_no_request_cancels_or_extends_the_drain_after_sigterm(world: World) -> None:
    world.stored_for_others = 1
    world.draining.on_sigterm(10.0)
    world.passes(ANNOUNCE_S)
    world.draining.begin(0.0, force=False)
    world.draining.begin(100.0, force=False)
    world.passes(9.0)
    assert not world.why_stopped
    world.passes(1.0)
    assert "by force" in world.why_stopped


def test_sigterm_does_not_wait_if_no_other_node_stays(world: World) -> None:
    world.stored_for_others = 1
    world.draining.on_leaving(OTHER, peer_messages.Leaving([]))
    world.draining.on_sigterm(10.0)
    world.passes(ANNOUNCE_S)
    assert "by force" in world.why_stopped


@pytest.mark.parametrize(("owner", "waits"), [(node_id(b"less"), True), (OTHER, False)])
def test_a_successor_waits_for_a_draining_owner_with_a_lower_id(world, owner, waits) -> None:
    world.replicas_of = [owner]
    world.draining.on_leaving(owner, peer_messages.Leaving([]))
    world.draining.begin(10.0, force=False)
    assert not world.why_stopped, "the owner has not heard of this drain yet"
    world.passes(2 * ANNOUNCE_S)
    assert world.why_stopped == ("" if waits else "drained")


@pytest.mark.parametrize("step", ["not killed", "killed", "restarted", "owner drains", "crashed"])
def test_a_failover_during_a_move_uses_no_restart(step: str) -> None:
    owner, worker = ActorManager(shared_workers_max=1), process_id(OTHER, b"work")
    spec = ActorSpec(max_restarts=2, detached=True, env_vars={JOB_VARIABLE: DRIVER.hex()})
    owner.create(DRIVER, b"actor", b"class", spec, b"", Lifecycle())
    sender, receiver = SpecReplication(lambda _job: None), SpecReplication(lambda _job: None)
    if step == "owner drains":
        sender.draining_node = OWN
    else:
        owner.worker_assigned(b"actor", worker, None, in_shared_worker=False)
        owner.started(worker, b"actor", 0, None)
        assert owner.migrate(worker)
    if step in ("killed", "restarted", "crashed"):
        owner.worker_died(worker, "killed")
    if step in ("restarted", "crashed"):
        owner.worker_assigned(b"actor", worker, None, in_shared_worker=False)
    if step == "crashed":
        owner.worker_died(worker, "its constructor has crashed")
        assert owner.actors[b"actor"].restarts_left == 1
        return
    sender.set_successor(OTHER, owner.actors.values())
    receiver.store_replica(OWN, sender.outbox.take()[0].message)
    [actor] = [each.actor for each in receiver.pop_replicas(OWN)]
    successor = ActorManager(shared_workers_max=1)
    successor.take_over(actor, OWN, "its owner node is dead")
    successor.worker_died(worker, "it had ended")
    assert (actor.state, actor.restarts_left) == ("RESTARTING", 2)
