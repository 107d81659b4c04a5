"""Tests whether workers exit or await a successor when their actors lose the owner node."""

import pytest

from zray.brokers.scheduling.orphans import TAKEOVER_TIMEOUT_S, Orphans
from zray.protocol.ids import node_id, worker_id

HOME, OTHER = node_id(b"home"), node_id(b"othr")
ONE, TWO = worker_id(node_id(b"host"), 1), worker_id(node_id(b"host"), 2)


class World:
    def __init__(self) -> None:
        self.dead: set[bytes] = set()
        self.heirless: set[bytes] = set()
        self.orphans = Orphans(self.dead.__contains__, lambda home: home not in self.heirless)
        self.orphans.owner_node_lost(HOME, [ONE, TWO], lease_until=1.9, now=0.0)


@pytest.fixture
def world() -> World:
    return World()


def test_workers_of_a_dead_owner_node_wait_for_its_successor(world: World) -> None:
    world.dead.add(HOME)
    assert world.orphans.pop_expired(TAKEOVER_TIMEOUT_S - 0.1) == []
    assert world.orphans.take_over(ONE)
    assert not world.orphans.take_over(ONE), "once"
    assert world.orphans.pop_remaining(OTHER) == []
    assert world.orphans.pop_remaining(HOME) == [TWO]
    assert world.orphans.pop_expired(TAKEOVER_TIMEOUT_S * 2) == []


def test_workers_of_an_unreachable_owner_node_exit_when_its_lease_expires(world: World) -> None:
    """The owner node then restarts the actors on another node."""
    assert world.orphans.pop_expired(1.8) == []
    assert world.orphans.pop_expired(1.9) == [ONE, TWO]
    assert not world.orphans.take_over(ONE)


def test_workers_exit_immediately_if_the_owner_node_has_no_successor(world: World) -> None:
    world.heirless.add(HOME)
    assert world.orphans.pop_expired(0.0) == [ONE, TWO]


def test_the_wait_for_an_unreachable_successor_times_out(world: World) -> None:
    world.dead.add(HOME)
    assert world.orphans.pop_expired(TAKEOVER_TIMEOUT_S) == [ONE, TWO]
