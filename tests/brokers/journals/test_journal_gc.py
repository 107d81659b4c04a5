"""Tests that a journal is collected only when its actor is certainly dead."""

from typing import Any
from unittest.mock import Mock

import pytest

from tests.brokers.virtual_loop import VirtualLoop
from zray.brokers.journals.journal_gc import ROUND_S, JournalCollector
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.restart_pins import RestartPins
from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.peers.successors import Successors
from zray.brokers.processes.futures import Future
from zray.errors import ActorUnavailableError
from zray.protocol.ids import object_id

OWN, HOME, HEIR = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))
ACTOR = HOME[:4] + bytes(11) + b"a"


class World:
    """A node with the journal of one actor, whose owner node is also the only voter."""

    def __init__(self) -> None:
        self.loop = VirtualLoop()
        self.membership = Membership(OWN)
        self.membership.table_read([NodeRow(each, 1, "", True) for each in (OWN, HOME, HEIR)], 0.0)
        self.linked = {HOME, HEIR}
        self.successors = Successors(self.membership, self.linked, lambda: HOME)
        self.journals, self.own = [ACTOR], set[bytes]()
        self.asked: list[Any] = []
        self.objects = ObjectDirectory()
        self.pins = RestartPins(self.objects)
        JournalCollector(
            *(Mock(loop=self.loop, membership=self.membership), self.successors, self.pins),
            Mock(actors=self.own),
            Mock(incarnations=self.ask),
            Mock(stored=self.journals.copy, on_actor_died=self.journals.remove),
        )

    def ask(self, _owner_node, _actor):
        reply = Future()
        self.asked.append(reply.complete)
        return reply

    def sweep(self) -> list[bytes]:
        self.loop.advance(ROUND_S)
        return self.journals

    def home_dies(self, successor: bytes = b"") -> None:
        self.linked.discard(HOME)
        self.membership.table_changed(
            NodeRow(HOME, 1, "", False, successor=successor), self.loop.now
        )


@pytest.mark.reaches("brokers.journals.journal_gc._BATCH", 1)
def test_the_collector_polls_the_owner_node_until_it_reports_the_actor_dead() -> None:
    world = World()
    for answer in ((1, None), (0, ActorUnavailableError("late")), (0, None)):
        assert world.sweep() == world.sweep() == [ACTOR]
        (then,) = world.asked
        world.asked.clear()
        then(*answer)
    assert world.journals == []


def test_a_journal_survives_a_lost_link_but_not_the_death_of_the_owner_node() -> None:
    world = World()
    world.sweep()
    world.linked.discard(HOME)
    world.asked.pop()(0, None)
    assert world.sweep() == [ACTOR]
    world.home_dies()
    assert world.sweep() == []


def test_a_successor_collects_journals_only_after_the_failover() -> None:
    world = World()
    world.home_dies(OWN)
    assert world.sweep() == [ACTOR]
    world.own.add(ACTOR)
    world.successors.announced(OWN, [HOME])
    assert world.sweep() == [ACTOR]
    world.own.clear()
    assert world.sweep() == []


@pytest.mark.reaches("brokers.objects.restart_pins._ENDED_MAX", 1)
def test_the_pins_of_a_forgotten_actor_are_released_with_its_journal() -> None:
    world, worker = World(), OWN[:4] + b"work"
    world.objects.process_joined(worker)
    world.objects.share(worker, object_id(worker, 1), b"\x80value", [], first=True)
    for actor in (ACTOR, ACTOR[:-1] + b"b"):
        world.pins.remote_actor_ended(actor)
    assert ACTOR not in world.pins.remote_ended
    world.pins.worker_died(worker, [ACTOR])  # Its last checkpoint has written the journal again.
    world.sweep()
    assert world.objects.entries
    world.asked.pop()(0, None)
    assert (world.journals, world.objects.entries) == ([], {})
