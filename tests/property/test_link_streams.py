"""Runs both ends of a stream over routes that lose packets, and compares them with plain lists."""

import random
from collections import deque

import pytest

from zray.protocol.link_packets import ACK, Lane
from zray.protocol.link_streams import (
    ACKS_PER_WINDOW,
    WINDOW_BYTES,
    Message,
    ReceiveStream,
    SendStream,
)

ACK_BYTES = WINDOW_BYTES // ACKS_PER_WINDOW
WINDOW = 4 * ACK_BYTES


class World:
    """Each route keeps its order. An abandoned route still delivers what it holds."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.sender, self.receiver = SendStream(3 * WINDOW, WINDOW), ReceiveStream()
        self.routes = [(deque(), deque())]
        self.accepted = {lane: [] for lane in Lane}
        self.delivered = {lane: [] for lane in Lane}

    def transmit(self, messages):
        self.routes[-1][0].extend((self.sender.epoch, *each) for each in messages)

    def send(self):
        lane = self.rng.choice(list(Lane))
        size = self.rng.choice([1, ACK_BYTES // 3, ACK_BYTES, 2 * WINDOW])
        message = Message(bytes([lane]) + self.rng.randbytes(8), (), size)
        if self.sender.admit(message):
            self.transmit([(self.sender.sent - 1, message)])
        elif self.sender.enqueue(message, lane):
            self.transmit(self.sender.fill_window())
        else:
            return
        self.accepted[lane].append(message)

    def probe(self):
        self.transmit([(self.sender.sent, None)])

    def reroute(self):
        self.routes = [*self.routes[-2:], (deque(), deque())]
        self.transmit(self.sender.go_back())

    def lose(self):
        packets = self.rng.choice(self.rng.choice(self.routes))
        if packets:
            del packets[self.rng.randrange(len(packets))]

    def arrive(self):
        forth, back = self.rng.choice(self.routes)
        if not forth:
            return
        epoch, number, message = forth.popleft()
        if message is None:
            reply = self.receiver.on_probe(number)
        else:
            is_next, reply = self.receiver.on_data(epoch, number, message.nbytes)
            if is_next:
                self.delivered[message.header[0]].append(message)
        if reply is not None:
            back.append((reply, epoch, self.receiver.received))

    def reply(self):
        _forth, back = self.rng.choice(self.routes)
        if back:
            kind, epoch, received = back.popleft()
            sender = self.sender
            messages = sender.on_ack(received) if kind == ACK else sender.on_gap(epoch, received)
            assert messages is not None, "the sender has given up a live stream"
            self.transmit(messages)


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 600, 200))
def test_every_accepted_message_arrives_once_and_in_the_order_of_its_lane(first_seed):
    for seed in range(first_seed, first_seed + 200):
        world = World(seed)
        steps = [world.send, world.probe, world.reroute, world.lose, world.arrive, world.reply]
        for step in world.rng.choices(steps, [5, 2, 1, 2, 12, 8], k=300):
            step()
            world.sender.check()
        for _ in range(100):
            world.probe()
            while any(forth or back for forth, back in world.routes):
                world.arrive()
                world.reply()
        assert world.delivered == world.accepted, seed
        assert not world.sender.unacked


@pytest.mark.reaches("protocol.link_streams.WINDOW_BYTES")
def test_a_long_backlog_delays_another_lane_by_one_message():
    sender = SendStream(1000, 1)
    assert sender.admit(Message(b"first", (), 1))
    for _ in range(100):
        assert sender.enqueue(Message(b"call", (), 1), Lane.WORK)
    assert sender.enqueue(Message(b"put", (), 1), Lane.GCS)
    order = [message.header for count in (1, 2, 3) for _, message in sender.on_ack(count)]
    assert order == [b"call", b"put", b"call"]


def test_a_gap_is_retransmitted_once_however_often_it_is_reported():
    sender = SendStream(1000)
    sender.admit(Message(b"lost", (), 1))
    assert len(sender.on_gap(0, 0)) == 1
    assert sender.on_gap(0, 0) == []
