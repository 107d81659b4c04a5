"""Tests how a successor takes over the object metadata of a dead owner node.

Hand-written cases come first. A Hypothesis state machine then reports the death to the nodes in any
order while references move, and checks that no process hangs and nothing leaks.
"""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule

from tests.brokers.nodes_world import COPIES_DIED, OWNER_NODE_DIED, PLAIN, has_value
from tests.brokers.objects.test_directory_nodes import NodesMachine, Trio
from zray.protocol import outcome
from zray.protocol.ids import node_of


@pytest.fixture
def trio() -> Trio:
    """Return three nodes that know each other from the GCS."""
    trio = Trio()
    trio.world.publish_nodes()
    return trio


def _die(trio: Trio, *, heir: int | None) -> None:
    """Kill the first node and notify the others of its successor."""
    world, (victim, *others) = trio.world, trio.nodes
    world.kill(victim.node_id)
    for node in others:
        world.declare(node, victim.node_id, b"" if heir is None else trio.nodes[heir].node_id)
    world.settle()
    world.release_dead()


def _told(trio: Trio, process: bytes, identity: bytes) -> bytes:
    trio.world.locate(process, identity)
    trio.world.settle()
    return trio.world.process(process).locations[identity]


@pytest.mark.parametrize("heir", [1, 2])
def test_a_copy_is_found_through_the_successor(trio: Trio, heir: int) -> None:
    """B has pulled A's object, and C has only a reference."""
    world = trio.world
    made = world.put(trio.a, [], large=True)
    for other in (trio.b, trio.c):
        world.send_ref(trio.a, other, made)
    world.settle()
    assert has_value(_told(trio, trio.b, made))
    _die(trio, heir=heir)
    assert _told(trio, trio.c, made)[0] == outcome.STORED
    world.drop(trio.b, made)
    world.settle()
    assert _told(trio, trio.c, made)[0] == outcome.STORED, "C still holds a reference"
    world.finish()


def test_the_successor_recovers_a_small_value_from_another_node(trio: Trio) -> None:
    world = trio.world
    made = world.put(trio.a, [], large=False)
    for other in (trio.b, trio.c):
        world.send_ref(trio.a, other, made)
    world.settle()
    assert _told(trio, trio.b, made) == PLAIN
    _die(trio, heir=2)
    assert _told(trio, trio.c, made) == PLAIN
    world.finish()


def test_a_result_stored_for_a_dead_owner_node_is_kept_for_the_successor(trio: Trio) -> None:
    """C has the reference and B has the value, which only A had asked B to keep."""
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    world.add_ref(trio.a, made)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    _die(trio, heir=2)
    assert _told(trio, trio.c, made)[0] == outcome.STORED
    world.finish()


def test_the_successor_answers_requests_that_were_pending_when_the_owner_node_died(
    trio: Trio,
) -> None:
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.add_ref(trio.a, made)
    world.send_ref(trio.a, trio.c, made)
    trio.link(0, 2)
    world.read(trio.c)
    world.locate(trio.c, made)
    trio.step()
    assert world.process(trio.c).awaited == {made}
    _die(trio, heir=1)
    assert has_value(world.process(trio.c).locations[made])
    world.finish()


def test_an_object_that_is_released_during_the_search_for_its_task_is_dropped(trio: Trio) -> None:
    world, heir = trio.world, trio.nodes[1].objects
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    _die(trio, heir=1)
    heir.reconstruction.recover_lineage = lambda _object: True
    world.locate(trio.c, made)
    world.settle()
    world.drop(trio.c, made)
    world.settle()
    assert (heir.entries[made].holders, len(heir.entries[made].waiters)) == ({}, 1)
    heir.reconstruction.recover_lineage = lambda _object: False
    heir.reconstruction.on_lookup_ended(made)
    assert made not in heir.entries
    world.finish()


def test_a_request_fails_with_owner_death_if_there_is_no_successor(trio: Trio) -> None:
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    world.notice(trio.nodes[2], trio.nodes[0].node_id)
    world.locate(trio.c, made)
    world.settle()
    assert world.process(trio.c).awaited == {made}, "the node is not yet known to be dead"
    _die(trio, heir=None)
    assert world.process(trio.c).locations[made] == OWNER_NODE_DIED
    world.finish()


def test_an_object_is_declared_lost_only_after_all_nodes_have_reported(trio: Trio) -> None:
    world, (victim, heir, slow) = trio.world, trio.nodes
    made = world.put(trio.a, [], large=True)
    for other in (trio.b, trio.c):
        world.send_ref(trio.a, other, made)
    world.settle()
    world.kill(victim.node_id)
    world.declare(heir, victim.node_id, heir.node_id)
    world.locate(trio.b, made)
    world.settle()
    assert world.process(trio.b).awaited == {made}, "C may have a copy"
    world.declare(slow, victim.node_id, heir.node_id)
    world.settle()
    assert world.process(trio.b).locations[made] == COPIES_DIED
    world.finish()


def test_a_repeated_report_adds_no_second_reference(trio: Trio) -> None:
    """C reconnects to the successor, which then announces the failover again."""
    world, (_first, successor, holder) = trio.world, trio.nodes
    object_id = world.put(trio.a, [], large=False)
    for other in (trio.b, trio.c):
        world.send_ref(trio.a, other, object_id)
    world.settle()
    _die(trio, heir=1)
    world.break_link(successor, holder)
    world.settle()
    world.release_dead()
    assert successor.objects.entries[object_id].holders[holder.node_id] == 1
    world.finish()


def test_metadata_fails_over_again_when_the_successor_dies(trio: Trio) -> None:
    world, (first, second, last) = trio.world, trio.nodes
    made = world.put(trio.a, [], large=True)
    for other in (trio.b, trio.c):
        world.send_ref(trio.a, other, made)
    world.settle()
    assert has_value(_told(trio, trio.c, made))
    _die(trio, heir=1)
    assert last.objects.ownership.owner_node(made) == second.node_id
    world.kill(second.node_id)
    world.declare(last, second.node_id, last.node_id)
    world.settle()
    world.release_dead()
    assert last.objects.ownership.owner_node(made) == last.node_id
    assert first.node_id in last.objects.ownership.taken_over
    assert _told(trio, trio.c, made)[0] == outcome.STORED
    world.finish()


@pytest.mark.parametrize("heir", [1, 2])
@pytest.mark.parametrize("first", [1, 2])
def test_the_successor_takes_over_replicas_with_their_nested_objects(
    trio: Trio, heir: int, first: int
) -> None:
    """B has replicas of A's value and of the object nested in it."""
    world, (owner_node, *others) = trio.world, trio.nodes
    inner = world.put(trio.a, [], large=False)
    outer = world.put(trio.a, [inner], large=False)
    world.drop(trio.a, inner)
    owner_node.objects.replication.request(trio.a, 1, [outer])
    world.settle()
    assert owner_node.cluster.answered == [(trio.a, 1)]
    assert {inner, outer} <= others[0].objects.entries.keys()
    world.kill(owner_node.node_id)
    for node in sorted(others, key=lambda node: node is not trio.nodes[first]):
        world.declare(node, owner_node.node_id, trio.nodes[heir].node_id)
    world.settle()
    world.release_dead()
    world.finish()


def test_a_node_accepts_replicas_from_a_successor_before_it_learns_of_the_failover(
    trio: Trio,
) -> None:
    world, (owner_node, heir, slow) = trio.world, trio.nodes
    made = world.put(trio.a, [], large=False)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    assert _told(trio, trio.b, made) == PLAIN
    world.kill(owner_node.node_id)
    world.declare(heir, owner_node.node_id, heir.node_id)
    heir.objects.replication.request(trio.b, 1, [made])
    world.settle()
    assert made in slow.objects.entries
    world.declare(slow, owner_node.node_id, heir.node_id)
    world.settle()
    world.release_dead()
    world.finish()


def _leave(trio: Trio) -> None:
    """Drain the first node, with the second as its successor."""
    world, (leaving, heir, _third) = trio.world, trio.nodes
    takeovers = leaving.cluster.remote_objects.ownership_transfer
    takeovers.successor = lambda: heir.node_id
    for _ in range(2):  # The first round fetches the values that the second round needs.
        takeovers.replicate_to_successor()
        world.settle()
    assert takeovers.at_risk == 0


def test_a_draining_node_replicates_its_objects_to_its_successor(trio: Trio) -> None:
    """C references a value of A that contains another reference."""
    world, heir = trio.world, trio.nodes[1]
    inner = world.put(trio.a, [], large=True)
    outer = world.put(trio.a, [inner], large=True)
    world.send_ref(trio.a, trio.c, outer)
    world.settle()
    assert trio.nodes[0].cluster.remote_objects.at_risk == 0, "no node would take over the metadata"
    _leave(trio)
    _die(trio, heir=1)
    assert _told(trio, trio.c, outer)[0] == outcome.STORED
    world.add_ref(trio.c, inner)
    assert _told(trio, trio.c, inner)[0] == outcome.STORED
    world.drop(trio.c, outer)
    world.drop(trio.c, inner)
    world.settle()
    assert not heir.store.objects
    world.finish()


def test_the_successor_drops_its_replicas_if_the_drain_is_aborted(trio: Trio) -> None:
    world, (leaving, heir, _third) = trio.world, trio.nodes
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    _leave(trio)
    assert made in heir.store.objects.values()
    heir.cluster.remote_objects.drain_cancelled(leaving.node_id)
    world.settle()
    assert made not in heir.store.objects.values()
    assert _told(trio, trio.c, made)[0] == outcome.STORED
    world.finish()


class TakeoverMachine(NodesMachine):
    """Random orders in which nodes learn of a death and of the successor."""

    def __init__(self) -> None:
        super().__init__()
        self.world.publish_nodes()
        self.heirs: dict[bytes, bytes] = {}

    @precondition(lambda self: self.world.dead)
    @rule(data=st.data())
    def declare(self, data: st.DataObject) -> None:
        (victim,) = self.world.dead
        living = self.world.living
        heir = self.heirs.setdefault(victim, data.draw(st.sampled_from(living)).node_id)
        node = data.draw(st.sampled_from(living))
        if victim not in node.cluster.membership.dead_incarnations:
            self.world.declare(node, victim, heir)

    def teardown(self) -> None:
        world = self.world
        for victim in world.dead:
            heir = self.heirs.get(victim, b"")
            for node in world.living:
                if victim not in node.cluster.membership.dead_incarnations:
                    world.declare(node, victim, heir)
        world.settle()
        world.release_dead()
        world.settle()
        for node in world.living:
            for identity, process in node.processes.items():
                for subject in sorted(process.held):
                    if subject in world.primary or node_of(subject) in world.dead:
                        process.locations.pop(subject, None)
                        world.locate(identity, subject)
        here = {each for node in world.living for each in node.store.objects.values()}
        world.settle()
        for node in world.living:
            for process in node.processes.values():
                for subject, result in process.locations.items():
                    if subject in here and subject in process.held and self.heirs:
                        assert has_value(result), f"a live node has the value, but got {result!r}"
        super().teardown()


TestTakeovers = TakeoverMachine.TestCase
TestTakeovers.settings = settings(max_examples=1000, stateful_step_count=30, deadline=None)


def test_lost_nodes_are_forgotten_unless_an_entry_names_them(trio: Trio) -> None:
    made = trio.world.put(trio.a, [], large=True)
    trio.world.send_ref(trio.a, trio.b, made)
    trio.world.settle()
    _die(trio, heir=None)
    owner_node, node, _third = trio.nodes
    node.cluster.membership.row_pruned(owner_node.node_id)
    node.objects.lost_nodes.update(b"%04d" % number + bytes(4) for number in range(1000))
    node.cluster.remote_objects._prune_lost_nodes()
    assert node.objects.lost_nodes == {owner_node.node_id}
