"""Who is asked about the ids of a node that may be dead.

What    Tables of nodes, links, and what successors have said, in any order that may come.
"""

from __future__ import annotations

from zray.brokers.peers.membership import Membership, NodeRow
from zray.brokers.peers.successors import Successors

OWN, HOME, HEIR, HEAD = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3, 4))
ACTOR = HOME[:4] + b"work" + bytes(8)


class World:
    """One node that knows three others."""

    def __init__(self) -> None:
        self.linked = {HOME, HEIR, HEAD}
        self.membership = Membership(OWN)
        for node in (OWN, HOME, HEIR, HEAD):
            self.membership.table_changed(NodeRow(node, 1, "", alive=True), 0.0)
        self.successors = Successors(self.membership, self.linked, lambda: HEAD)

    def dies(self, node: bytes, successor: bytes = b"") -> None:
        row = NodeRow(node, 1, "", alive=False, successor=successor)
        self.membership.table_changed(row, 0.0)

    def home(self) -> bytes | None:
        return self.successors.owner_node_of(ACTOR)


def test_a_home_that_is_out_of_reach_may_come_back() -> None:
    world = World()
    assert world.home() == HOME
    world.linked.remove(HOME)
    assert world.home() is None
    world.linked.add(HOME)
    assert world.home() == HOME


def test_who_has_just_joined_does_not_take_homes_for_dead() -> None:
    """It may be given work before it has read the table: who was dead before it came is unknown."""
    world = World()
    world.linked.remove(HOME)
    world.membership = membership = Membership(OWN)
    world.successors = Successors(membership, world.linked, lambda: HEAD)
    assert world.home() is None
    rows = [NodeRow(node, 1, "", alive=True) for node in (OWN, HEIR, HEAD)]
    membership.table_read([NodeRow(HOME, 1, "", alive=False, successor=HEIR), *rows], 0.0)
    world.successors.announced(HEIR, [HOME])
    assert world.home() == HEIR


def test_without_a_successor_nobody_knows() -> None:
    world = World()
    world.linked.remove(HOME)
    world.dies(HOME)
    assert world.home() == b""


def test_a_successor_is_asked_when_it_has_said_that_it_is_one() -> None:
    world = World()
    world.linked.remove(HOME)
    world.successors.announced(HEIR, [HOME])
    assert world.home() is None, "our table does not say so yet"
    world.dies(HOME, HEIR)
    assert world.home() == HEIR
    world.linked.remove(HEIR)
    world.dies(HEIR, HEAD)
    assert world.home() is None
    world.successors.announced(HEAD, [HEIR, HOME])
    assert world.home() == HEAD


def test_this_node_is_the_home_when_it_has_taken_on_what_was_there() -> None:
    """Who is told earlier that it is asks for what is not here yet, and hears of nothing."""
    world = World()
    world.linked.remove(HOME)
    world.dies(HOME, OWN)
    assert world.home() is None
    world.successors.announced(OWN, [OWN, HOME])
    assert world.home() == OWN


def test_nobody_would_say_that_the_head_is_dead() -> None:
    world = World()
    world.linked.remove(HEAD)
    assert world.successors.owner_node_of(HEAD) == b""
