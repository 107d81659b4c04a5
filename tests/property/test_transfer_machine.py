"""Tests object transfers among four nodes under message loss, duplication and node deaths.

After quiescence, every pull must have ended with correct bytes or an error, and no extent or pin
may leak.
"""

import random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tests.brokers.transfer_world import MIB, Node, World, name_of
from zray.protocol.purposes import PULLED, Purpose


def assert_quiesces(world: World) -> None:
    world.run()
    world.wait(60.0)
    for node in world.nodes.values():
        assert not node.wanted, "a pull never completes"
        assert node.transfer.idle
        assert set(node.memory) == {offset for offset, _ in node.stored.values()}, "a leak"
        assert not any(node.pins.values()), "a pin is never released"


SIZES = {name_of(1): 13 * MIB, name_of(2): 3 * MIB + 1}
NODES = st.integers(0, 3)
OBJECTS = st.sampled_from(sorted(SIZES))


class TransferMachine(RuleBasedStateMachine):
    """Random transfer events, followed by a run to quiescence."""

    def __init__(self) -> None:
        super().__init__()
        self.world = World(4, budget_bytes=16 * MIB)
        for number, identity in enumerate(sorted(SIZES)):
            self.world[number].store(identity, SIZES[identity])

    def alive(self, number: int) -> Node | None:
        return self.world.nodes.get(b"node-%03d" % number)

    @rule(
        number=NODES,
        identity=OBJECTS,
        others=st.sets(NODES, min_size=1, max_size=3),
        priority=st.sampled_from(PULLED),
    )
    def want(self, number: int, identity: bytes, others: set[int], priority: Purpose) -> None:
        node = self.alive(number)
        if node is not None:
            node.settle()
        if node is None or identity in node.stored:
            return
        sources = [self.world[other].name for other in sorted(others) if self.alive(other)]
        sources = [source for source in sources if source != node.name]
        node.want(identity, SIZES[identity], sources, priority)
        node.settle()

    @rule(number=NODES, identity=OBJECTS)
    def cancel(self, number: int, identity: bytes) -> None:
        node = self.alive(number)
        if node is not None:
            node.transfer.cancel(identity)
            node.settle()

    @rule(number=NODES, refuse=st.booleans())
    def answer(self, number: int, refuse: bool) -> None:
        node = self.alive(number)
        if node is not None and node.allocating:
            node.answer_allocate(refuse=refuse)
        if node is not None and node.locating:
            node.answer_locate()
        if node is not None:
            node.settle()

    @precondition(lambda self: self.world.busy_links())
    @rule(data=st.data(), count=st.integers(1, 20))
    def carry(self, data: st.DataObject, count: int) -> None:
        sender, receiver = data.draw(st.sampled_from(self.world.busy_links()))
        while count and self.world.links[sender, receiver]:
            self.world.deliver(sender, receiver)
            count -= 1
        self.world.nodes[sender].settle()
        self.world.nodes[receiver].settle()

    @rule(count=st.integers(1, 12))
    def run_a_little(self, count: int) -> None:
        for _ in range(count):
            self.world.step()

    @precondition(lambda self: self.world.late)
    @rule(data=st.data())
    def repeat_a_chunk(self, data: st.DataObject) -> None:
        sender, receiver, message = data.draw(st.sampled_from(self.world.late))
        if receiver in self.world.nodes:
            self.world.nodes[receiver].receive(sender, message)
            self.world.nodes[receiver].settle()

    @precondition(lambda self: self.world.busy_links())
    @rule(data=st.data())
    def cut(self, data: st.DataObject) -> None:
        sender, receiver = data.draw(st.sampled_from(self.world.busy_links()))
        self.world.cut(sender, receiver)
        self.world.nodes[sender].settle()

    @precondition(lambda self: len(self.world.nodes) > 2)
    @rule(number=NODES)
    def kill(self, number: int) -> None:
        if self.alive(number) is not None:
            self.world.kill(self.world[number].name)
            for node in self.world.nodes.values():
                node.settle()

    @rule(number=NODES, identity=OBJECTS)
    def evict(self, number: int, identity: bytes) -> None:
        node = self.alive(number)
        if node is not None and identity in node.stored:
            offset, _nbytes = node.stored[identity]
            if not node.pins.get(offset):
                del node.stored[identity]
                del node.memory[offset]

    @rule(seconds=st.sampled_from([0.5, 2.5, 6.0]))
    def time_passes(self, seconds: float) -> None:
        self.world.now += seconds
        for node in self.world.nodes.values():
            node.transfer.tick(self.world.now)
            node.settle()

    @invariant()
    def invariants_hold(self) -> None:
        for node in self.world.nodes.values():
            node.transfer.check()

    def teardown(self) -> None:
        assert_quiesces(self.world)


TestTransferMachine = TransferMachine.TestCase
TestTransferMachine.settings = settings(
    max_examples=60, stateful_step_count=40, deadline=None, print_blob=True
)


RANDOM_WALK_SIZES = {name_of(1): 13 * MIB, name_of(2): 6 * MIB, name_of(3): 3 * MIB + 1}
ACTIONS = {
    "carry": 100,
    "answer": 40,
    "settle": 40,
    "want": 12,
    "cancel": 4,
    "evict": 5,
    "repeat": 3,
    "time": 2,
    "cut": 1,
    "kill": 1,
    "join": 1,
}


class RandomWalk:
    """A long random walk, which reaches states that Hypothesis's short runs miss."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.world = World(4, budget_bytes=16 * MIB)
        for identity, nbytes in RANDOM_WALK_SIZES.items():
            for number in self.random.sample(range(4), 2):
                self.world[number].store(identity, nbytes)
        self.joined = 4

    def node(self) -> Node:
        return self.random.choice(list(self.world.nodes.values()))

    def carry(self) -> None:
        if links := self.world.busy_links():
            link = self.random.choice(links)
            for _ in range(min(self.random.randint(1, 3), len(self.world.links[link]))):
                self.world.deliver(*link)

    def answer(self) -> None:
        node = self.node()
        if node.allocating and self.random.random() < 0.5:
            node.answer_allocate(refuse=self.random.random() < 0.05)
        elif node.locating:
            node.answer_locate()

    def settle(self) -> None:
        self.node().settle()

    def want(self) -> None:
        node = self.node()
        node.settle()
        identity = self.random.choice(list(RANDOM_WALK_SIZES))
        others = [name for name in self.world.nodes if name != node.name]
        sources = self.random.sample(others, self.random.randint(1, len(others)))
        if identity not in node.stored:
            node.want(identity, RANDOM_WALK_SIZES[identity], sources, self.random.choice(PULLED))

    def cancel(self) -> None:
        wanting = [node for node in self.world.nodes.values() if node.wanted]
        if wanting:
            node = self.random.choice(wanting)
            node.transfer.cancel(self.random.choice(sorted(node.wanted)))

    def evict(self) -> None:
        node = self.node()
        node.settle()
        for identity, (offset, _) in list(node.stored.items()):
            if not node.pins.get(offset) and len(node.stored) > 1:
                del node.stored[identity], node.memory[offset]
                return

    def repeat(self) -> None:
        if self.world.late:
            sender, receiver, message = self.random.choice(self.world.late[-30:])
            if receiver in self.world.nodes:
                self.world.nodes[receiver].receive(sender, message)

    def time(self) -> None:
        self.world.now += self.random.choice([0.5, 2.5, 6.0])
        for node in self.world.nodes.values():
            node.transfer.tick(self.world.now)

    def cut(self) -> None:
        if links := self.world.busy_links():
            self.world.cut(*self.random.choice(links))

    def kill(self) -> None:
        if len(self.world.nodes) > 3:
            self.world.kill(self.node().name)

    def join(self) -> None:
        if len(self.world.nodes) < 5:
            name = b"node-%03d" % self.joined
            self.joined += 1
            self.world.nodes[name] = Node(self.world, name, 16 * MIB)

    def run(self, count: int) -> None:
        names, weights = list(ACTIONS), list(ACTIONS.values())
        for name in self.random.choices(names, weights, k=count):
            getattr(self, name)()
            for node in self.world.nodes.values():
                node.transfer.check()
        assert_quiesces(self.world)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 100, 10))
def test_every_pull_ends_and_nothing_leaks_in_a_long_random_walk(first, seed):
    for each in range(first, first + 10) if seed is None else [seed]:
        try:
            RandomWalk(each).run(500)
        except Exception as error:
            error.add_note(f"replay it with --seed {each}")
            raise
