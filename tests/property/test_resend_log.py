"""Tests the resend log against a dict of messages, and the parser of a link against its encoder."""

from itertools import accumulate

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zray.net.resend_log import LogReader, LogWriter
from zray.net.zmtp import message_frames, split_messages

pytestmark = pytest.mark.slow

APPENDS = st.tuples(st.just("append"), st.integers(1, 3), st.sampled_from([1, 8, 36, 90, 200]))
ACKS = st.tuples(st.just("ack"), st.integers(1, 4), st.just(0))
STEPS = st.lists(APPENDS | ACKS, max_size=8)


class Memory(bytearray):
    """Calls back before each slice that a reader takes, as if the writer ran meanwhile."""

    on_read = bool

    def __getitem__(self, key):
        self.on_read()
        return super().__getitem__(key)


class Model:
    """A writer, and the messages that its log has accepted."""

    def __init__(self) -> None:
        self.memory = Memory(600)
        self.reader = LogReader(self.memory, seed=1)
        self.writer = LogWriter(self.memory)
        self.logged: dict[int, bytes] = {}
        self.number = 0
        self.acked = 0

    def run(self, steps) -> None:
        for what, count, nbytes in steps:
            if what == "ack":
                self.writer.header.acked = self.acked = min(self.number, self.acked + count)
                continue
            self.number += count  # The numbers in between have taken the relay.
            data, written = bytes([self.number % 256]) * nbytes, []
            is_empty = max(self.logged, default=0) <= self.acked
            if self.writer.append(self.number, data, written.append):
                self.logged[self.number] = data
            assert written == [0] * (self.number in self.logged)
            assert written or not is_empty, "a log without unacknowledged messages is full"


@settings(deadline=None)
@given(st.lists(st.tuples(STEPS, st.lists(STEPS, max_size=3)), max_size=8))
def test_a_reader_takes_each_unacknowledged_message_once_while_the_writer_goes_on(rounds):
    model = Model()
    resent = 0
    for before, meanwhile in [*rounds, ([], [])]:
        model.run(before)
        last, pending = model.number, meanwhile[:]
        model.memory.on_read = lambda pending=pending: pending and model.run(pending.pop())
        taken = [(each.number, each.data) for each in model.reader.take_unacknowledged()]
        due = [each for each in model.logged.items() if each[0] > max(resent, model.acked)]
        assert taken == due[: len(taken)]
        assert all(number > last for number, _data in due[len(taken) :])
        resent = taken[-1][0] if taken else resent


FRAMES = st.sampled_from([0, 1, 255, 256, 700]).flatmap(
    lambda nbytes: st.binary(min_size=1, max_size=3).map(lambda part: (part * nbytes)[:nbytes])
)


@settings(deadline=None)
@given(st.lists(st.lists(FRAMES, min_size=2, max_size=4), min_size=1, max_size=4), st.data())
def test_a_prefix_of_a_stream_splits_into_its_whole_messages(sent, data):
    encoded = [message_frames(each[0], each[1:]) for each in sent]
    ends = [0, *accumulate(map(len, encoded))]
    near_ends = st.tuples(st.sampled_from(ends), st.integers(-10, 10)).map(sum)
    length = min(ends[-1], max(0, data.draw(st.integers(0, ends[-1]) | near_ends)))
    count = sum(end <= length for end in ends[1:])
    received, consumed, needed = split_messages(b"".join(encoded)[:length])
    assert (received, consumed) == (sent[:count], ends[count])
    assert consumed + needed > length, "the caller would parse the same bytes again"
    assert count == len(sent) or consumed + needed <= ends[count + 1], "a message would wait"
