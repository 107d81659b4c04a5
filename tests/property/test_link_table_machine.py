"""Tests two link tables against a list of the sent messages, under faults and interrupts."""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tests.property.link_pair import Wire, linked_pair
from zray.protocol import messages

SIDES = st.integers(0, 1)
AGES = st.sampled_from([0, 0, 0, 1, 2])
COUNTS = st.sampled_from([1, 2, 100])
LINES = st.just(0) | st.just(0) | st.integers(0, 60)
"""The line at which an interrupt arrives, or 0."""
SIZES = st.lists(st.sampled_from([0, 0, 24, 300, 700, 2000]), min_size=1, max_size=4)


class LinkedPair(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.pair, *_wires = linked_pair()
        self.sides = self.pair.sides
        self.is_killed = False

    def _wire(self, side: int, age: int) -> Wire:
        wires = self.sides[side].wires
        return wires[-1 - age % len(wires)]

    @rule(side=SIDES, sizes=SIZES, kind=st.sampled_from([messages.Call, messages.Results]))
    def send(self, side, sizes, kind):
        self.sides[side].send(kind=kind)
        for nbytes in sizes:
            self.sides[side].send(nbytes)

    @rule(side=SIDES, nbytes=st.sampled_from([0, 700]), line=LINES)
    def send_one(self, side, nbytes, line):
        self.sides[side].send(nbytes, line=line)

    @rule(side=SIDES)
    def call_node(self, side):
        self.sides[side].call_node()

    @rule(side=SIDES, age=AGES, nbytes=st.integers(1, 400) | st.just(1 << 20), line=LINES)
    def read_wire(self, side, age, nbytes, line):
        self._wire(side, age).read(nbytes, line)

    @rule(side=SIDES, count=COUNTS, line=LINES)
    def read_relay(self, side, count, line):
        self.sides[side].read_relay(count, line)

    @rule(side=SIDES, count=COUNTS)
    def read_stream(self, side, count):
        self.sides[side].read_stream(count)

    @rule(side=SIDES)
    def resend(self, side):
        self.sides[side].resend()

    @rule(side=SIDES, age=AGES, kept_bytes=st.integers(0, 400), is_noticed=st.booleans())
    def cut(self, side, age, kept_bytes, is_noticed):
        wire = self._wire(side, age)
        wire.cut(kept_bytes)
        if is_noticed:
            wire.side.table.close(wire.link)

    @rule()
    def settle(self):
        self.pair.settle()

    @precondition(lambda self: sum(each.is_watched for each in self.pair.one.wires) < 2)
    @rule(is_greeted=st.booleans())
    def connect(self, is_greeted):
        for wire in self.pair.connect():
            wire.read(1 << 20 if is_greeted else 0)

    @rule(is_killed=st.booleans())
    def choose_end(self, is_killed):
        self.is_killed = is_killed

    @invariant()
    def each_side_has_a_prefix_of_the_sent_messages(self):
        for side in self.sides:
            side.check()

    def teardown(self):
        one, other = self.sides
        if self.is_killed:
            one.die()
            other.read_relay()
            other.table.report_closed()
            assert not other.table.by_id
        else:
            for side in self.sides:
                side.resend()
            self.pair.settle()
            assert one.received == other.sent
        assert other.received == one.sent


TestLinkedPair = LinkedPair.TestCase
TestLinkedPair.settings = settings(max_examples=500, stateful_step_count=40, deadline=None)
