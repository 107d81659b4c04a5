"""Tests object replication to a second node; test_directory_nodes.py covers random orders."""

import pytest

from tests.brokers.nodes_world import COPIES_DIED, PLAIN, Node, has_value
from tests.brokers.objects.test_directory_nodes import Trio
from tests.brokers.objects.test_ownership import _die, _told

ACTOR = b"actor"


@pytest.fixture
def trio() -> Trio:
    """Return three nodes that know each other from the GCS."""
    trio = Trio()
    trio.world.publish_nodes()
    return trio


def _is_at(node: Node, identity: bytes) -> bool:
    return identity in node.store.objects.values()


def _copied(trio: Trio, identity: bytes, question: int = 1) -> bool:
    """Request replication for an actor on the first node and return whether it is acknowledged."""
    first = trio.nodes[0]
    first.objects.replication.request(ACTOR, question, [identity])
    trio.step()
    assert (ACTOR, question) not in first.cluster.answered, "the replica does not exist yet"
    trio.world.settle()
    return (ACTOR, question) in first.cluster.answered


def test_a_value_reaches_the_successor_before_its_reference_is_released_to_callers(
    trio: Trio,
) -> None:
    world = trio.world
    inner = world.put(trio.a, [], large=True)
    made = world.put(trio.a, [inner], large=True)
    assert _copied(trio, made)
    for identity in (inner, made):
        assert [_is_at(each, identity) for each in trio.nodes] == [True, True, False]
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    _die(trio, heir=1)
    assert has_value(_told(trio, trio.c, made))
    world.add_ref(trio.c, inner)
    assert has_value(_told(trio, trio.c, inner))
    world.finish()


def test_a_small_value_is_replicated_to_the_successor(trio: Trio) -> None:
    world = trio.world
    made = world.put(trio.a, [], large=False)
    assert _copied(trio, made)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    _die(trio, heir=1)
    assert _told(trio, trio.c, made) == PLAIN
    world.finish()


def test_a_result_is_replicated_to_the_node_of_its_caller(trio: Trio) -> None:
    world = trio.world
    inner = world.put(trio.a, [], large=True)
    made = world.compute(trio.a, trio.c, [inner], large=True)
    assert _copied(trio, made)
    world.drop(trio.a, inner)
    _die(trio, heir=1)
    assert has_value(_told(trio, trio.c, made))
    world.add_ref(trio.c, inner)
    assert has_value(_told(trio, trio.c, inner)), "the nested object is replicated too"
    world.finish()


def test_both_copies_are_freed_with_the_last_reference(trio: Trio) -> None:
    made = trio.world.put(trio.a, [], large=True)
    assert _copied(trio, made)
    trio.world.drop(trio.a, made)
    trio.world.settle()
    assert not any(_is_at(each, made) for each in trio.nodes)
    trio.world.finish()


def test_neither_copy_is_evicted_under_memory_pressure(trio: Trio) -> None:
    world = trio.world
    mine = world.put(trio.a, [], large=True)
    theirs = world.compute(trio.a, trio.c, [], large=True)
    assert _copied(trio, mine)
    assert _copied(trio, theirs, 2)
    for node in trio.nodes:
        for identity, _entry in node.objects.objects_in_memory():
            assert not node.objects.drop_copy(identity)
    world.finish()


def test_a_lost_replica_is_recreated(trio: Trio) -> None:
    world, (first, second, third) = trio.world, trio.nodes
    made = world.put(trio.a, [], large=True)
    assert _copied(trio, made)
    world.kill(second.node_id)
    for node in world.living:
        world.notice(node, second.node_id)
    first.objects.replication.tick()
    world.settle()
    assert _is_at(third, made)
    world.finish()


def test_the_successor_creates_a_new_replica(trio: Trio) -> None:
    world, third = trio.world, trio.nodes[2]
    made = world.put(trio.a, [], large=True)
    assert _copied(trio, made)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    _die(trio, heir=1)
    trio.nodes[1].objects.replication.tick()
    world.settle()
    assert _is_at(third, made)
    world.finish()


def test_a_lone_node_acknowledges_immediately_and_replicates_when_others_join(trio: Trio) -> None:
    world, first = trio.world, trio.nodes[0]
    keeper, first.objects.replication.successor = first.objects.replication.successor, lambda: None
    made = world.put(trio.a, [], large=True)
    first.objects.replication.request(ACTOR, 1, [made])
    world.settle()
    assert first.cluster.answered == [(ACTOR, 1)]
    first.objects.replication.successor = keeper
    first.objects.replication.tick()
    world.settle()
    assert _is_at(trio.nodes[1], made)
    world.finish()


def test_an_actor_waits_until_the_replica_node_is_known(trio: Trio) -> None:
    world, first = trio.world, trio.nodes[0]
    keeper, first.objects.replication.successor = first.objects.replication.successor, lambda: b""
    made = world.put(trio.a, [], large=True)
    first.objects.replication.request(ACTOR, 1, [made])
    first.objects.replication.tick()
    world.settle()
    assert not first.cluster.answered
    first.objects.replication.successor = keeper
    first.objects.replication.tick()
    world.settle()
    assert first.cluster.answered == [(ACTOR, 1)]
    world.finish()


def test_an_unreplicated_object_is_lost_with_its_node(trio: Trio) -> None:
    made = trio.world.put(trio.a, [], large=True)
    trio.world.send_ref(trio.a, trio.c, made)
    trio.world.settle()
    _die(trio, heir=1)
    assert _told(trio, trio.c, made) == COPIES_DIED
    trio.world.finish()
