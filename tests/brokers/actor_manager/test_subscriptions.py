"""Tests subscriptions of local processes to the state of remote actors."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from zray.brokers.actor_manager.subscriptions import ActorSubscriptions
from zray.brokers.processes.registry import Processes
from zray.protocol import messages, peer_messages
from zray.protocol.ids import node_id, node_of, process_id
from zray.protocol.rows import ActorStatus

HOME, HOST = node_id(b"home"), node_id(b"host")
ACTOR, OTHER = HOME + b"actor 01", HOME + b"actor 02"
WORKER = process_id(HOST, b"work")
ONE, TWO = b"here one", b"here two"


class World(dict[bytes, Any]):
    """A fake node with members, a sender and processes."""

    def __init__(self) -> None:
        super().__init__({HOME: None, HOST: None})
        self.asked: list[Any] = []
        self.told: list[Any] = []
        post: Any = SimpleNamespace(send=self._tell, tell=self._tell)
        self.lost: dict[bytes, bytes | None] = {}
        """The successor of each unreachable owner node: b"" if there is none, None if unknown."""
        self.here: list[Any] = []
        self.on = Mock()
        local = Mock(members=self)
        local.membership.may_be_new_driver.return_value = False
        successors = Mock(owner_node_of=self._home)
        manager = Mock(watch=lambda *watch: self.here.append(watch))
        self.watchers = ActorSubscriptions(local, Processes(), post, successors, manager, Mock())

    def _home(self, actor: bytes) -> bytes | None:
        home = node_of(actor)
        return home if home in self else self.lost.get(home, b"")

    def send(self, node, message):
        self.asked.append((node, message))

    def _tell(self, process: bytes, message: Any) -> None:
        self.told.append((process, message))

    def lives(self, actor: bytes = ACTOR, begun: dict[bytes, int] | None = None) -> None:
        self.watchers.on_actor_state(
            HOME,
            peer_messages.ActorState([ActorStatus(actor, "ALIVE", WORKER, None, 1, b"", begun)]),
        )

    def heard(self) -> list[Any]:
        told, self.told = self.told, []
        return told


@pytest.fixture
def world() -> World:
    return World()


def test_the_node_subscribes_at_the_owner_node_and_forwards_states_to_subscribers(
    world: World,
) -> None:
    world.watchers.watch(ONE, ACTOR)
    assert world.asked == [(HOME, peer_messages.WatchActor(ACTOR))]
    world.lives()
    world.lives(OTHER)
    row = ActorStatus(ACTOR, "ALIVE", WORKER, "", 1, b"", None)
    assert world.heard() == [(ONE, messages.ActorState([row]))]


def test_each_caller_is_notified_of_its_own_last_started_call(world: World) -> None:
    for process in (ONE, TWO):
        world.watchers.watch(process, ACTOR)
    world.lives(begun={ONE: 7})
    assert [(process, message.states[0].started) for process, message in world.heard()] == [
        (ONE, 7),
        (TWO, 0),
    ]


def test_an_actor_of_an_unknown_node_is_reported_dead(world: World) -> None:
    del world[HOME]
    world.watchers.watch(ONE, ACTOR)
    ((process, message),) = world.heard()
    (status,) = message.states
    assert (process, status.actor, status.state) == (ONE, ACTOR, "DEAD")
    assert b"the node that made it is not there" in status.cause
    assert not world.asked
    assert not world.watchers.by_actor


def test_a_worker_death_is_reported_once_to_the_subscribers_of_its_actors(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    world.lives()
    world.heard()
    world.watchers.worker_died(HOST, WORKER, "killed")
    world.watchers.worker_died(HOME, WORKER, "killed")
    assert world.heard() == [(ONE, messages.ProcessDied(WORKER, "killed"))]


def test_a_node_can_report_a_worker_death_only_for_actors_that_it_owns(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    world.lives()
    world.heard()
    world.watchers.worker_died(node_id(b"else"), WORKER, "killed")
    assert not world.heard()


def test_losing_the_owner_node_kills_actors_and_losing_the_executing_node_kills_workers(
    world: World,
) -> None:
    world.watchers.watch(ONE, ACTOR)
    world.lives()
    world.heard()
    world.watchers.node_lost(HOST, "gone")
    assert world.heard() == [(ONE, messages.ProcessDied(WORKER, "gone"))]
    world.lives()
    world.heard()
    del world[HOME]
    world.watchers.node_lost(HOME, "gone")
    ((process, message),) = world.heard()
    (status,) = message.states
    assert (process, status.actor, status.state) == (ONE, ACTOR, "DEAD")
    assert not world.watchers.by_actor
    assert not world.watchers.by_place


def test_callers_get_no_endpoint_until_the_executing_node_is_reachable(world: World) -> None:
    """The owner node can reach the executing node but this node cannot, so calls would be lost."""
    world.watchers.watch(ONE, ACTOR)
    del world[HOST]
    world.watchers.node_lost(HOST, "its connection ended")
    world.lives()
    assert world.heard() == [
        (ONE, messages.ActorState([ActorStatus(ACTOR, "ALIVE", WORKER, None, 1, b"", None)]))
    ]
    world.asked.clear()
    world[HOST] = None
    world.watchers.node_joined(HOST)
    assert world.asked == [(HOME, peer_messages.WatchActor(ACTOR))]
    world.lives()
    assert world.heard() == [
        (ONE, messages.ActorState([ActorStatus(ACTOR, "ALIVE", WORKER, "", 1, b"", None)]))
    ]


def test_a_process_that_has_left_is_not_notified(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    world.lives()
    world.heard()
    world.watchers.process_left(ONE)
    world.lives()
    world.watchers.worker_died(HOST, WORKER, "killed")
    assert not world.heard()


def test_subscriptions_move_to_the_successor_of_the_owner_node(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    world.asked.clear()
    del world[HOME]
    world.lost[HOME] = None
    world.watchers.node_lost(HOME, "gone")
    world.watchers.watch(TWO, ACTOR)
    world.watchers.tick()
    assert not world.heard()
    assert not world.asked
    world.lost[HOME] = HOST
    world.watchers.tick()
    assert world.asked == [(HOST, peer_messages.WatchActor(ACTOR))]
    world.lives()
    assert [process for process, *_what in world.heard()] == [ONE, TWO]
    world.watchers.tick()
    assert len(world.asked) == 1


def test_subscriptions_become_local_if_this_node_is_the_successor(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    del world[HOME]
    world.lost[HOME] = node_id(b"here")
    world.watchers.node_lost(HOME, "gone")
    assert world.here == [(ONE, ACTOR)]
    assert not world.watchers.by_actor


def test_an_actor_is_reported_dead_if_its_owner_node_has_no_successor(world: World) -> None:
    world.watchers.watch(ONE, ACTOR)
    del world[HOME]
    world.lost[HOME] = None
    world.watchers.node_lost(HOME, "gone")
    world.lost[HOME] = b""
    world.watchers.tick()
    ((_process, message),) = world.heard()
    state = message.states[0].state
    assert state == "DEAD"
    assert not world.watchers.awaiting_failover
