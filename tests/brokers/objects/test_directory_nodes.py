"""Tests distributed reference counting: no object is freed early and none leaks.

Hand-written cases come first. A Hypothesis state machine then runs three nodes with arbitrary
message orders, dropped copies and node deaths. tests/multinode/test_objects.py uses real nodes.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from tests.brokers.nodes_world import (
    COPIES_DIED,
    OWNER_NODE_DIED,
    PLAIN,
    Node,
    NodesWorld,
    has_value,
)
from zray.brokers.objects.directory import ObjectDirectory
from zray.brokers.objects.types import AddRemoteRef, Locate, NotifyOrphaned
from zray.brokers.peers.borrow_barrier import BorrowBarrier
from zray.protocol import outcome
from zray.protocol.ids import node_of

OBJECTS_MAX = 4
"""Kept small so that the rules act on the same objects."""


class Trio:
    """Three nodes, with the first process of each as a, b and c."""

    def __init__(self) -> None:
        self.world = NodesWorld()
        self.nodes: list[Node] = list(self.world.nodes.values())
        self.a, self.b, self.c = (next(iter(node.processes)) for node in self.nodes)

    def step(self) -> None:
        for node in self.nodes:
            node.perform()

    def link(self, source: int, receiver: int) -> bool:
        """Deliver all messages on one link."""
        moved = False
        while self.world.deliver(self.nodes[source].node_id, self.nodes[receiver].node_id):
            moved = True
        self.step()
        return moved


@pytest.fixture
def trio() -> Trio:
    return Trio()


@pytest.mark.parametrize("event", ["a reference is unpickled", "the primary copy is released"])
def test_the_owner_node_does_not_count_a_reader_of_the_primary_copy(event) -> None:
    owner, worker = b"headproc", b"herework"
    result, directory = owner + bytes(8), ObjectDirectory(node_of(worker))
    directory.process_joined(worker)
    directory.node_joined(node_of(owner))
    directory.register(worker, result, 0, 100, [], owner)
    directory.commands.clear()
    directory.add_refs_and_locate(worker, [result], for_task=True)
    directory.release(worker, [(result, 1)], [])
    directory.add_refs_and_locate(worker, [result], for_task=True)
    directory.check()
    assert not directory.commands
    if event == "a reference is unpickled":
        directory.add_refs(worker, [result])
    else:
        directory.release(node_of(owner), [(result, 1)], [])
    assert directory.commands == [AddRemoteRef(result)]


def _given_to_all(trio: Trio) -> bytes:
    """Return an object of A that processes on B and C reference."""
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    return made


def test_a_release_does_not_overtake_the_new_reference_of_the_receiver(trio: Trio) -> None:
    """B passes A's object to C and releases it. Only C's link to A is slow."""
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    world.drop(trio.a, made)
    world.send_ref(trio.b, trio.c, made)
    trio.step()
    trio.link(1, 2)
    assert world.read(trio.c)
    trio.step()
    assert not trio.link(2, 1), "C's reply waits until A has counted the reference"
    assert not world.read(trio.b)
    trio.link(2, 0)
    trio.link(0, 2)
    assert trio.link(2, 1)
    assert world.read(trio.b)
    world.drop(trio.b, made)
    world.settle()
    world.check()
    world.finish()


def test_a_message_to_the_owner_node_does_not_wait_for_the_barrier(trio: Trio) -> None:
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    trio.step()
    trio.link(0, 1)
    assert world.read(trio.b)
    trio.step()
    trio.link(1, 0)
    assert world.read(trio.a), "B's reply came with its ADD_REF"
    world.finish()


def test_a_new_reference_is_sent_before_a_reply_from_the_same_loop_iteration(trio: Trio) -> None:
    """Commands run at the end of an iteration, while replies are sent during it."""
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    trio.step()
    trio.link(0, 1)
    world.read(trio.b)  # B's commands do not run.
    while world.deliver(trio.nodes[1].node_id, trio.nodes[0].node_id):
        continue
    assert world.read(trio.a)
    world.drop(trio.a, made)
    world.settle()
    world.check()
    world.finish()


def test_a_result_used_on_the_node_that_produced_it_is_freed_there(trio: Trio) -> None:
    """Regression: the storing node's reference and the owner node's kept each other alive."""
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    world.locate(trio.b, made)
    world.settle()
    assert world.process(trio.b).locations[made][0] == outcome.STORED
    assert not trio.nodes[0].store.objects, "nothing was transferred"
    world.drop(trio.b, made)
    world.drop(trio.a, made)
    world.settle()
    assert not trio.nodes[1].store.objects
    world.finish()


def test_a_later_requester_gets_earlier_requesters_as_sources(trio: Trio) -> None:
    made = _given_to_all(trio)
    world = trio.world
    world.locate(trio.b, made)
    world.locate(trio.c, made)
    for node in (1, 2):
        trio.step()
        trio.link(node, 0)
        trio.link(0, node)
    first: Any = trio.nodes[1].cluster.remote_objects.bulk
    second: Any = trio.nodes[2].cluster.remote_objects.bulk
    assert [peer[:8] for peer in first.wanted[made][1]] == [trio.nodes[0].node_id]
    assert [peer[:8] for peer in second.wanted[made][1]] == [
        trio.nodes[0].node_id,
        trio.nodes[1].node_id,
    ]
    world.settle()
    assert has_value(world.process(trio.c).locations[made])
    world.finish()


def test_a_copy_is_dropped_and_fetched_again(trio: Trio) -> None:
    made = _given_to_all(trio)
    world = trio.world
    world.locate(trio.b, made)
    world.settle()
    node = trio.nodes[1]
    assert not node.objects.drop_copy(made), "a process has the copy mapped"
    node.objects.unpinned(trio.b, [made])
    assert node.objects.drop_copy(made)
    world.settle()
    assert not node.store.objects
    assert node.node_id not in trio.nodes[0].objects.entries[made].locations
    world.process(trio.b).locations.clear()
    world.locate(trio.b, made)
    world.settle()
    assert has_value(world.process(trio.b).locations[made])
    world.finish()


def test_the_only_copy_cannot_be_dropped(trio: Trio) -> None:
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    keeper, owner_node = trio.nodes[1], trio.nodes[0]
    assert not keeper.objects.drop_copy(made), "the owner node relies on this copy"
    world.locate(trio.a, made)
    world.settle()
    owner_node.objects.unpinned(trio.a, [made])
    assert owner_node.objects.drop_copy(made), "another node has the primary copy"
    own = world.put(trio.a, [], large=True)
    owner_node.objects.unpinned(trio.a, [own])
    assert not owner_node.objects.drop_copy(own)
    world.finish()


def test_an_object_stored_only_on_a_dead_node_is_lost(trio: Trio) -> None:
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    world.kill(trio.nodes[1].node_id)
    for node in world.living:
        world.notice(node, trio.nodes[1].node_id)
    world.locate(trio.a, made)
    world.locate(trio.c, made)
    world.settle()
    assert world.process(trio.a).locations[made] == COPIES_DIED
    assert world.process(trio.c).locations[made] == COPIES_DIED
    world.finish()


def test_a_secondary_copy_survives_the_node_of_the_primary_copy(trio: Trio) -> None:
    world = trio.world
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    world.locate(trio.c, made)
    world.settle()
    world.kill(trio.nodes[1].node_id)
    for node in world.living:
        world.notice(node, trio.nodes[1].node_id)
    world.locate(trio.a, made)
    world.settle()
    assert has_value(world.process(trio.a).locations[made])
    world.finish()


def test_an_object_is_lost_when_the_node_with_its_last_copy_releases_it(trio: Trio) -> None:
    world, owner_node = trio.world, trio.nodes[0]
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    world.send_ref(trio.a, trio.c, made)
    world.settle()
    world.locate(trio.c, made)
    world.settle()
    world.kill(trio.nodes[1].node_id)
    for node in world.living:
        world.notice(node, trio.nodes[1].node_id)
    world.settle()
    assert owner_node.objects.entries[made].is_remote
    assert not owner_node.objects.entries[made].is_lost
    world.drop(trio.c, made)
    world.settle()
    world.locate(trio.a, made)
    world.settle()
    assert world.process(trio.a).locations[made] == owner_node.objects.all_copies_lost_outcome


def test_an_object_of_a_dead_owner_node_fails_unless_there_is_a_local_copy(trio: Trio) -> None:
    made = _given_to_all(trio)
    world = trio.world
    world.locate(trio.c, made)
    world.settle()
    world.kill(trio.nodes[0].node_id)
    for node in world.living:
        world.notice(node, trio.nodes[0].node_id)
    world.process(trio.c).locations.clear()
    world.locate(trio.b, made)
    world.locate(trio.c, made)
    world.settle()
    assert world.process(trio.b).locations[made] == OWNER_NODE_DIED
    assert has_value(world.process(trio.c).locations[made]), "the copy is still valid"
    world.finish()


def test_the_barrier_does_not_wait_for_a_dead_node(trio: Trio) -> None:
    """C replies to B although A will never acknowledge C's reference."""
    world = trio.world
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    world.send_ref(trio.b, trio.c, made)
    trio.step()
    trio.link(1, 2)
    world.read(trio.c)
    trio.step()
    assert not trio.link(2, 1)
    world.kill(trio.nodes[0].node_id)
    world.notice(trio.nodes[2], trio.nodes[0].node_id)
    assert trio.link(2, 1)
    world.finish()


def test_nodes_register_their_references_again_after_a_reconnect(trio: Trio) -> None:
    made = _given_to_all(trio)
    world = trio.world
    world.break_link(trio.nodes[0], trio.nodes[1])
    world.settle()
    assert trio.nodes[1].node_id in trio.nodes[0].objects.entries[made].holders
    world.locate(trio.b, made)
    world.settle()
    assert has_value(world.process(trio.b).locations[made])
    world.finish()


def test_a_reference_is_registered_when_its_unknown_owner_node_joins(trio: Trio) -> None:
    """Links come up one by one, so C learns of A's object before it learns of A."""
    world = trio.world
    c, owner_node = trio.nodes[2], trio.nodes[0].node_id
    del c.cluster.members[owner_node]
    c.objects.nodes.discard(owner_node)
    made = world.put(trio.a, [], large=True)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    world.send_ref(trio.b, trio.c, made)
    trio.step()
    trio.link(1, 2)
    world.read(trio.c)
    world.locate(trio.c, made)
    trio.step()
    assert not trio.link(2, 1)
    world.join(c, owner_node)
    world.settle()
    assert has_value(world.process(trio.c).locations[made])
    assert not world.process(trio.b).unacked
    world.finish()


def test_the_barrier_waits_only_for_earlier_references() -> None:
    fence = BorrowBarrier()
    fence.ref_added(b"a")
    assert not fence.admit(b"b", "first")
    fence.ref_added(b"c")
    assert not fence.admit(b"b", "second")
    assert not fence.admit(b"a", "for a"), "c's reference must be counted first"
    fence.acknowledged(b"a", 1)
    assert fence.ready() == [(b"b", "first")]
    fence.acknowledged(b"c", 1)
    assert sorted(fence.ready()) == [(b"a", "for a"), (b"b", "second")]
    assert fence.is_open


@pytest.mark.reaches("brokers.objects.remote_objects._ROWS_MAX", 1)
def test_a_draining_node_moves_objects_and_their_nested_references_to_the_owner_node(
    trio: Trio,
) -> None:
    world, (owner_node, keeper, _third) = trio.world, trio.nodes
    inner = world.put(trio.c, [], large=True)
    world.send_ref(trio.c, trio.b, inner)
    world.settle()
    made = world.compute(trio.b, trio.a, [inner], large=True)
    small = world.compute(trio.b, trio.a, [inner], large=False)
    world.settle()
    assert keeper.cluster.remote_objects.stored_for_others == 2
    keeper.cluster.remote_objects.evacuate()
    world.drop(trio.b, inner)
    world.drop(trio.c, inner)
    world.settle()
    assert list(owner_node.store.objects.values()) == [made]
    assert made not in keeper.store.objects.values()
    assert keeper.cluster.remote_objects.stored_for_others == 0
    world.kill(keeper.node_id)
    for node in (owner_node, trio.nodes[2]):
        world.notice(node, keeper.node_id)
        node.objects.process_died(keeper.node_id)
    world.settle()
    world.locate(trio.a, made)
    world.settle()
    assert world.process(trio.a).locations[made][0] == outcome.STORED
    assert inner in trio.nodes[2].store.objects.values(), (
        "the owner node keeps the nested object alive"
    )
    world.drop(trio.a, made)
    world.drop(trio.a, small)
    world.settle()
    assert not owner_node.store.objects
    assert not trio.nodes[2].store.objects


def test_an_owner_is_notified_of_orphaned_results_on_another_node(trio: Trio) -> None:
    world, (owner_node, keeper, _third) = trio.world, trio.nodes
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    keeper.objects.process_died(trio.b)
    assert keeper.objects.commands == [NotifyOrphaned(trio.a, [made])]
    keeper.objects.commands.clear()
    owner_node.objects.node_lost(keeper.node_id)
    assert NotifyOrphaned(trio.a, [made]) in owner_node.objects.commands, (
        "no other node could send this notification now"
    )


class NodesMachine(RuleBasedStateMachine):
    """Random orders of deliveries, reads, loop iterations, reference passes and releases."""

    def __init__(self) -> None:
        super().__init__()
        self.world = NodesWorld()
        self.count = 0
        self.slow = (b"", b"")
        """A link that lags behind all others, which is enough to trigger most races."""

    @initialize(data=st.data(), large=st.booleans())
    def begin(self, data: st.DataObject, large: bool) -> None:
        nodes = list(self.world.nodes.values())
        self.world.put(next(iter(nodes[0].processes)), [], large=large)
        ends = data.draw(st.permutations([node.node_id for node in nodes]))
        self.slow = (ends[0], ends[1])

    def processes(self) -> list[bytes]:
        return [identity for node in self.world.living for identity in node.processes]

    def one_with_something(self, data: st.DataObject) -> tuple[bytes, bytes] | None:
        pairs = [
            (identity, each)
            for identity in self.processes()
            for process in (self.world.process(identity),)
            for each in sorted(process.held | process.results.keys())
        ]
        return data.draw(st.sampled_from(pairs)) if pairs else None

    def some_held(self, data: st.DataObject, identity: bytes) -> list[bytes]:
        held = sorted(self.world.process(identity).held)
        return data.draw(st.lists(st.sampled_from(held), max_size=2, unique=True)) if held else []

    @precondition(lambda self: self.count < OBJECTS_MAX)
    @rule(data=st.data(), large=st.booleans())
    def put(self, data: st.DataObject, large: bool) -> None:
        owner = data.draw(st.sampled_from(self.processes()))
        self.count += 1
        self.world.put(owner, self.some_held(data, owner), large=large)

    @precondition(lambda self: self.count < OBJECTS_MAX)
    @rule(data=st.data(), large=st.booleans())
    def compute(self, data: st.DataObject, large: bool) -> None:
        worker, caller = (data.draw(st.sampled_from(self.processes())) for _ in range(2))
        self.count += 1
        self.world.compute(worker, caller, self.some_held(data, worker), large=large)

    @rule(data=st.data())
    def send_ref(self, data: st.DataObject) -> None:
        result = self.one_with_something(data)
        others = [each for each in self.processes() if result and each != result[0]]
        if result and others:
            giver, subject = result
            if subject in self.world.process(giver).results:
                self.world.add_ref(giver, subject)  # A session does this when it shares a result.
            self.world.send_ref(giver, data.draw(st.sampled_from(others)), subject)

    @rule(data=st.data())
    def forward_ref(self, data: st.DataObject) -> None:
        """Pass a reference and release it, delivering everything except on the slow link."""
        result = self.one_with_something(data)
        others = [
            each for each in self.processes() if result and node_of(each) != node_of(result[0])
        ]
        if result and others:
            giver, subject = result
            if subject in self.world.process(giver).results:
                self.world.add_ref(giver, subject)
            self.world.send_ref(giver, data.draw(st.sampled_from(others)), subject)
            self.world.settle(self.slow)
            if self.world.process(giver).may_drop(subject):
                self.world.drop(giver, subject)
            self.world.settle(self.slow)

    @rule(data=st.data())
    def open_result(self, data: st.DataObject) -> None:
        result = self.one_with_something(data)
        if result:
            identity, subject = result
            for inner in self.world.process(identity).results.get(subject, ()):
                self.world.add_ref(identity, inner)

    @rule(data=st.data())
    def drop(self, data: st.DataObject) -> None:
        result = self.one_with_something(data)
        if result and self.world.process(result[0]).may_drop(result[1]):
            self.world.drop(*result)

    @rule(data=st.data())
    def locate(self, data: st.DataObject) -> None:
        result = self.one_with_something(data)
        if result and result[1] in self.world.primary:
            self.world.locate(*result)

    @rule(data=st.data(), count=st.integers(1, 3))
    def deliver(self, data: st.DataObject, count: int) -> None:
        busy = sorted(link for link, waiting in self.world.links.items() if waiting)
        if busy:
            link = data.draw(st.sampled_from(busy))
            for _ in range(count):
                self.world.deliver(*link)

    @rule()
    def flow(self) -> None:
        self.world.settle(self.slow)

    @rule(data=st.data())
    def read(self, data: st.DataObject) -> None:
        ready = [each for each in self.processes() if self.world.process(each).mailbox]
        if ready:
            self.world.read(data.draw(st.sampled_from(ready)))

    @rule(data=st.data())
    def wake(self, data: st.DataObject) -> None:
        data.draw(st.sampled_from(self.world.living)).perform()

    @rule(data=st.data())
    def pull(self, data: st.DataObject) -> None:
        pairs = [
            (node, identity)
            for node in self.world.living
            for identity in node.cluster.remote_objects.bulk.wanted  # type: ignore[attr-defined]
        ]
        if pairs:
            self.world.pull(*data.draw(st.sampled_from(pairs)))

    @rule(data=st.data())
    def drop_copies(self, data: st.DataObject) -> None:
        node = data.draw(st.sampled_from(self.world.living))
        for identity, entry in node.objects.objects_in_memory():
            for process in list(entry.pinned):
                node.objects.unpinned(process, [identity])
            node.objects.drop_copy(identity)

    @rule(data=st.data())
    def request_replication(self, data: st.DataObject) -> None:
        """Request the replication of an object, as an actor does, and run a sweep."""
        result = self.one_with_something(data)
        if result:
            objects = self.world.nodes[node_of(result[0])].objects
            objects.replication.request(result[0], 1, [result[1]])
            objects.replication.tick()

    @rule(data=st.data())
    def evacuate(self, data: st.DataObject) -> None:
        """Move a node's objects to their owner nodes, as even an aborted drain does."""
        data.draw(st.sampled_from(self.world.living)).cluster.remote_objects.evacuate()

    @precondition(lambda self: not self.world.dead)
    @rule(data=st.data(), chance=st.integers(0, 3))
    def die(self, data: st.DataObject, chance: int) -> None:
        if not chance:
            self.world.kill(data.draw(st.sampled_from(self.world.living)).node_id)

    @precondition(lambda self: self.world.dead)
    @rule(data=st.data())
    def notice(self, data: st.DataObject) -> None:
        node = data.draw(st.sampled_from(self.world.living))
        for victim in self.world.dead & node.cluster.members.keys():
            self.world.notice(node, victim)

    @precondition(lambda self: not self.world.dead)
    @rule(data=st.data(), chance=st.integers(0, 3))
    def break_link(self, data: st.DataObject, chance: int) -> None:
        if not chance:
            one, other = data.draw(st.permutations(self.world.living))[:2]
            self.world.break_link(one, other)

    @invariant()
    def referenced_objects_exist(self) -> None:
        self.world.check()

    def teardown(self) -> None:
        self.world.finish()


TestNodes = NodesMachine.TestCase
TestNodes.settings = settings(max_examples=100, stateful_step_count=30, deadline=None)


def test_a_small_value_is_inlined_in_the_location_reply(trio: Trio) -> None:
    world = trio.world
    made = world.put(trio.a, [], large=False)
    world.send_ref(trio.a, trio.b, made)
    world.settle()
    world.locate(trio.b, made)
    world.settle()
    assert world.process(trio.b).locations[made] == PLAIN
    world.finish()


@pytest.mark.reaches("brokers.objects.remote_objects._REPLY_BYTES", 1)
def test_a_long_location_reply_is_sent_in_parts(trio: Trio) -> None:
    world = trio.world
    made = [world.put(trio.a, [], large=False) for _ in range(3)]
    for each in made:
        world.send_ref(trio.a, trio.b, each)
    world.settle()
    reader = trio.nodes[1]
    reader.objects.locate(trio.b, made)
    reader.perform()
    world.settle()
    assert all(has_value(world.process(trio.b).locations[each]) for each in made)


@pytest.mark.reaches("brokers.objects.directory._PULLS_MAX", 2)
def test_a_reader_gets_an_error_after_repeated_failures_of_a_pull(trio: Trio) -> None:
    world, reader = trio.world, trio.nodes[0]
    made = world.compute(trio.b, trio.a, [], large=True)
    world.settle()
    reader.objects.locate(trio.a, [made])
    for _ in range(2):
        assert trio.a in reader.objects.entries[made].waiters
        reader.objects.pull_failed(made, b"\x02failed", store_full=False)
    answers = [each for each in reader.objects.commands if isinstance(each, Locate)]
    assert answers == [Locate(trio.a, made, b"\x02failed")]
