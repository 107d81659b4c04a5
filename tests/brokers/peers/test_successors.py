"""Tests how a node finds the owner node of an id during and after a failover."""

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


def test_ownership_is_undecided_while_the_owner_node_is_unreachable() -> None:
    world = World()
    assert world.home() == HOME
    world.linked.remove(HOME)
    assert world.home() is None
    world.linked.add(HOME)
    assert world.home() == HOME


def test_a_newly_joined_node_does_not_assume_that_unknown_owner_nodes_are_dead() -> None:
    """The node may get work before it has read the table, so it does not know of earlier deaths."""
    world = World()
    world.linked.remove(HOME)
    world.membership = membership = Membership(OWN)
    world.successors = Successors(membership, world.linked, lambda: HEAD)
    assert world.home() is None
    rows = [NodeRow(node, 1, "", alive=True) for node in (OWN, HEIR, HEAD)]
    membership.table_read([NodeRow(HOME, 1, "", alive=False, successor=HEIR), *rows], 0.0)
    world.successors.announced(HEIR, [HOME])
    assert world.home() == HEIR


def test_an_id_has_no_owner_node_if_there_is_no_successor() -> None:
    world = World()
    world.linked.remove(HOME)
    world.dies(HOME)
    assert world.home() == b""


def test_a_successor_becomes_the_owner_node_after_it_announces_the_failover() -> None:
    world = World()
    world.linked.remove(HOME)
    world.successors.announced(HEIR, [HOME])
    assert world.home() is None, "the local table does not show the failover yet"
    world.dies(HOME, HEIR)
    assert world.home() == HEIR
    world.linked.remove(HEIR)
    world.dies(HEIR, HEAD)
    assert world.home() is None
    world.successors.announced(HEAD, [HEIR, HOME])
    assert world.home() == HEAD


def test_this_node_becomes_the_owner_node_only_after_its_failover_completes() -> None:
    """An earlier answer would make callers ask for state that has not arrived, and get no reply."""
    world = World()
    world.linked.remove(HOME)
    world.dies(HOME, OWN)
    assert world.home() is None
    world.successors.announced(OWN, [OWN, HOME])
    assert world.home() == OWN


def test_an_unreachable_head_counts_as_dead_because_no_gcs_can_report_it() -> None:
    world = World()
    world.linked.remove(HEAD)
    assert world.successors.owner_node_of(HEAD) == b""
