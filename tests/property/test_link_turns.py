"""Tests the turns of senders in a stream, and its window on links of several rates."""

import heapq
import itertools
import random

import pytest

from zray.protocol.link_fragments import Reassembler, split_message
from zray.protocol.link_packets import Lane
from zray.protocol.link_streams import Message, SendStream, Window

NODE = b""
SENDERS = [NODE, b"a", b"b", b"c"]


def deliver(stream, reassembler):
    """Acknowledge the window, and return the headers of the messages that then leave whole."""
    admitted = [message for _number, message in stream.on_ack(stream.sent)]
    stream.check()
    frames = [[each.header] if each.header else reassembler.add(each.payloads) for each in admitted]
    return [each[0] for each in frames if each]


@pytest.mark.parametrize("seed", range(20))
def test_a_message_follows_those_of_its_sender_of_the_node_and_before_a_fence(seed):
    rng, stream, reassembler = (
        random.Random(seed),
        SendStream(1 << 30, 9000, split_message),
        Reassembler(),
    )
    sent = {sender: set() for sender in SENDERS}
    predecessors, arrived = {}, []
    for number in range(400):
        sender = rng.choice(SENDERS)
        if rng.random() < 0.1:
            stream.backlog.fence(sender)
            sent[NODE] |= sent[sender]
        header, size = b"%d" % number, rng.choice([10, 3000, 50_000])
        predecessors[header] = sent[sender] | sent[NODE]
        sent[sender].add(header)
        assert stream.enqueue(Message(header, [bytes(size)], size), Lane.WORK, sender)
        if rng.random() < 0.5:
            arrived += deliver(stream, reassembler)
    while stream.has_backlog:
        arrived += deliver(stream, reassembler)
    assert sorted(arrived) == sorted(predecessors)
    for at, header in enumerate(arrived):
        assert predecessors[header] <= set(arrived[:at])


@pytest.mark.parametrize("size", [20_000, 1 << 20])
def test_a_burst_of_small_messages_passes_the_backlog_of_many_senders(size):
    stream, reassembler = SendStream(1 << 30, 40_000, split_message), Reassembler()
    payloads = [bytes(size)]
    for sender in [bytes([number]) for number in range(8)] * 20:
        stream.enqueue(Message(b"array", payloads, size), Lane.WORK, sender)
    deliver(stream, reassembler)
    for _ in range(10):
        stream.enqueue(Message(b"call", (), 600), Lane.WORK, b"quiet")
    arrived = deliver(stream, reassembler) + deliver(stream, reassembler)
    assert arrived.count(b"call") == 10


def test_senders_that_come_and_go_do_not_starve_one_that_stays():
    stream, arrived = SendStream(1 << 30, 1), []
    stream.enqueue(Message(b"long", (), 20_000), Lane.WORK, b"stays")
    for number in range(100):
        stream.enqueue(Message(b"short", (), 1000), Lane.WORK, bytes([number]))
        arrived += deliver(stream, Reassembler())
    assert b"long" in arrived


def run_link(window, bytes_per_s, round_trip_s, start):
    """Fill a link for 20 s. Return the share of its rate and the longest wait of the last 10 s."""
    now = free_at = start
    echoes, unacked, unprobed, sent, longest_s = [], 0, 0, 0, 0.0
    while now < start + 20:
        while unacked < window.nbytes:
            nbytes = window.nbytes // 4
            unacked += nbytes
            unprobed += nbytes
            free_at = max(free_at, now) + nbytes / bytes_per_s
            if window.on_transmit(nbytes):
                now += 1e-6
                window.on_probe(unacked, now)
                heapq.heappush(echoes, (free_at + round_trip_s, now, unprobed))
                unprobed = 0
        if not echoes:  # The window has shrunk below the unprobed bytes, so a tick probes.
            now += 0.25
            window.on_probe(unacked, now)
            echoes.append((max(free_at, now) + round_trip_s, now, unprobed))
            unprobed = 0
        if now > start + 10:
            longest_s = max(longest_s, free_at - now)
        now, sent_at, nbytes = heapq.heappop(echoes)
        window.on_echo(sent_at, now)
        unacked -= nbytes
        sent += nbytes if now > start + 10 else 0
    return sent / 10 / bytes_per_s, longest_s


LINKS = [(mbit, ms) for mbit in (10, 100, 1000) for ms in (1, 25)] + [(10, 200), (100, 200)]


@pytest.mark.parametrize(("before", "after"), [*itertools.product(LINKS[::3], LINKS)])
def test_the_window_fills_a_link_with_a_short_queue_also_after_the_link_has_changed(before, after):
    window = Window(8 << 20)
    for start, (mbit, ms) in ((0, before), (100, after)):
        share, longest_s = run_link(window, mbit * 125_000, ms / 1000, start)
        assert share > 0.95
        assert longest_s < 0.3 + 2 * max(ms, before[1]) / 1000
