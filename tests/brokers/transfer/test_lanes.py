"""Tests the transfer manager with lanes that connect late, reset, stall or swallow chunks."""

import random
from collections import deque

import pytest

from zray.brokers.transfer import lanes
from zray.brokers.transfer.commands import (
    MAIN,
    Allocate,
    Arrived,
    CloseLane,
    Failed,
    FreeExtent,
    Locate,
    OpenLane,
    Send,
    SendChunk,
)
from zray.brokers.transfer.lanes import LaneTerms, agree
from zray.brokers.transfer.manager import TICK_S, TransferManager
from zray.protocol.codec import encode
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import CHUNK_BYTES, Ask, decode

MIB = CHUNK_BYTES
SOURCE, PULLER = b"source", b"puller"


class Pair:
    """A source and a puller. Each step moves one chunk, or finishes one write, and takes `step_s`.

    A lane's fault is "blocked" (it never connects), "stalled" (it delivers and releases nothing),
    or "swallowing" (it releases its chunks and loses them).
    """

    def __init__(self, terms=None, *, step_s=0.001, seed=0, fault=lambda _lane: ""):
        terms = terms or LaneTerms(4)
        self.now, self.step_s, self.rng, self.fault = 100.0, step_s, random.Random(seed), fault
        self.source = TransferManager(SOURCE, 1 << 40, lane_count=terms.count_max)
        self.puller = TransferManager(PULLER, 1 << 40, lane_count=terms.count_max)
        self.source.node_joined(PULLER, terms)
        self.puller.node_joined(SOURCE, terms)
        self.is_plain, self.ticket = terms.is_plain, 1
        self.queues = {MAIN: deque()}
        self.opened, self.carried, self.writes, self.ended, self.freed = [], [], [], [], []
        self.written = set()
        self.ticked_at, self.number = self.now, 0

    def settle(self):
        while commands := self.source.take_commands(self.now) + self.puller.take_commands(self.now):
            for command in commands:
                self.perform(command)
        self.source.check()
        self.puller.check()

    def perform(self, command):
        match command:
            case Allocate():
                self.puller.allocated(command.pull, 0, False, self.now)
            case Locate():
                self.source.located(command.object, 0, command.nbytes)
            case Arrived() | Failed():
                self.ended.append(command)
            case FreeExtent():
                assert not self.writes, "an extent was freed under a writer"
                self.freed.append(command)
            case Send(peer, message):
                if isinstance(message, Ask) and self.is_plain:
                    message.ticket = b"%d" % self.ticket
                receiver, sender = (
                    (self.source, PULLER) if peer == SOURCE else (self.puller, SOURCE)
                )
                receiver.received(sender, decode(encode(message)), self.now)
            case SendChunk() if command.lane in self.queues:
                self.queues[command.lane].append(command)
            case SendChunk():
                self.source.sent(command.serial)
            case OpenLane(_, lane, ticket):
                self.opened.append(lane)
                if self.fault(lane) != "blocked":
                    assert ticket == (b"%d" % self.ticket if self.is_plain else b"")
                    self.ticket += 1
                    self.queues[lane] = deque()
                    self.source.lanes.connected(lane)
            case CloseLane(lane, flush):
                for each in self.queues.pop(lane, ()):
                    self.queues[MAIN].append(each) if flush else self.source.sent(each.serial)

    def step(self):
        self.settle()
        busy = [lane for lane, queue in self.queues.items() if queue]
        busy = [lane for lane in busy if lane == MAIN or self.fault(lane) != "stalled"]
        if self.writes and (not busy or self.rng.random() < 0.5):
            self.end_write()
        elif busy:
            self.deliver(self.rng.choice(busy))
        self.now += self.step_s if busy or self.writes else 0.1
        if self.now >= self.ticked_at + TICK_S:
            self.ticked_at = self.now
            self.source.tick(self.now)
            self.puller.tick(self.now)

    def deliver(self, lane):
        sent = self.queues[lane].popleft()
        self.source.sent(sent.serial)
        if lane != MAIN and self.fault(lane) == "swallowing":
            return
        self.carried.append(lane)
        if self.puller.destination(sent.pull, sent.chunk) is None:
            self.puller.chunk_received(SOURCE, sent.pull, sent.chunk, self.now)
            return
        assert (sent.pull, sent.chunk) not in self.written, "a chunk was written twice"
        self.written.add((sent.pull, sent.chunk))
        self.writes.append((self.puller.write_started(sent.pull, sent.chunk), sent))

    def end_write(self):
        copy, sent = self.writes.pop(self.rng.randrange(len(self.writes)))
        self.puller.write_ended(copy, sent.chunk)
        self.puller.chunk_received(SOURCE, sent.pull, sent.chunk, self.now)

    def start(self, chunks):
        self.number += 1
        self.ended.clear()
        self.written.clear()
        identity = self.number.to_bytes(16, "big")
        self.puller.pull(identity, chunks * MIB, [SOURCE], Purpose.GET, self.now)
        return identity

    def move(self, chunks):
        """Move an object, check that every chunk was written, and return the time."""
        started = self.now
        self.start(chunks)
        while not self.ended:
            self.step()
        assert isinstance(self.ended[0], Arrived), self.ended
        assert {chunk for _pull, chunk in self.written} == set(range(chunks))
        return self.now - started

    def wait(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self.step()

    @property
    def problem(self):
        return self.source.lanes.problems(self.now).get(PULLER)


def test_both_settings_decide_the_terms():
    assert agree(1, 1, is_plain=False) == LaneTerms(0)
    assert agree(1, 1, is_plain=True) == LaneTerms(1, True)
    assert agree(8, 1, is_plain=False) == agree(1, 8, is_plain=False) == LaneTerms(1)
    assert agree(8, 4, is_plain=False) == LaneTerms(4)


@pytest.mark.parametrize("is_plain", [False, True])
def test_one_object_is_spread_evenly_and_idle_lanes_close(is_plain):
    pair = Pair(LaneTerms(4, is_plain))
    pair.move(400)
    assert pair.opened == [1, 2, 3, 4]
    assert min(map(pair.carried.count, pair.opened)) > 60
    assert pair.carried.count(MAIN) < 16
    pair.wait(2 * lanes.IDLE_S + 2)
    assert list(pair.queues) == [MAIN]
    assert pair.source.idle
    assert pair.puller.idle


def test_small_objects_and_slow_networks_get_no_lanes():
    fast, slow = Pair(), Pair(step_s=0.1)
    for _ in range(20):
        fast.move(3)
        fast.wait(1)
    slow.move(100)
    assert not fast.opened
    assert not slow.opened


def test_a_trickle_of_objects_keeps_no_lanes_open():
    pair = Pair()
    pair.move(100)
    for _ in range(30):
        pair.move(1)
        pair.wait(1)
    assert list(pair.queues) == [MAIN]


def test_a_blocked_lane_costs_no_time_and_is_reported_until_one_connects():
    faults = ["blocked"]
    pair = Pair(LaneTerms(4, True), fault=lambda _lane: faults[0])
    assert pair.move(200) < 0.6
    assert pair.opened == [1]
    pair.wait(lanes.CONNECT_S + 3)
    assert pair.problem == "do not connect"
    faults[0] = ""
    pair.move(200)
    assert pair.problem is None
    assert pair.source.lanes.count(PULLER) == 4


def test_a_blocked_lane_is_no_problem_while_nothing_moves():
    pair = Pair(LaneTerms(4, True), fault=lambda _lane: "blocked")
    pair.move(200)
    pair.wait(40)
    assert pair.problem is None
    pair.move(200)
    assert pair.problem == "do not connect"


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["stalled", "swallowing"])
def test_lanes_that_keep_failing_cost_less_and_less_and_are_reported(fault):
    pair = Pair(fault=lambda _lane: fault)
    times, problems = [], set()
    while pair.now < 1100:
        times.append(pair.move(50))
        problems.add(pair.problem)
        pair.wait(3)
    assert max(times) < 6
    assert sum(each > 1 for each in times) <= 12
    assert "keep losing or delaying data" in problems
    pair.wait(2 * lanes.BACKOFF_S_MAX + 1)
    assert pair.problem is None
    assert pair.source.idle


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_random_faults_of_lanes_lose_no_chunk(seed):
    rng, faults = random.Random(seed), {}
    pair = Pair(LaneTerms(8, bool(seed % 2)), seed=seed, fault=lambda lane: faults.get(lane, ""))
    step = pair.step

    def step_with_faults():
        if pair.opened and rng.random() < 0.01:
            lane = rng.choice([pair.opened[-1] + 1, *pair.opened[-8:]])
            faults[lane] = rng.choice(["", "blocked", "stalled", "swallowing"])
        if rng.random() < 0.002 and pair.opened:
            pair.source.lanes.retire(rng.choice(pair.opened[-8:]))
        step()

    pair.step = step_with_faults
    for _ in range(6):
        pair.move(rng.randrange(1, 150))
    pair.source.node_died(PULLER)
    pair.settle()
    assert list(pair.queues) == [MAIN]


def test_the_extent_of_a_cancelled_pull_is_freed_after_its_last_write():
    pair = Pair()
    identity = pair.start(50)
    while len(pair.writes) < 2:
        pair.step()
    pair.puller.cancel(identity)
    pair.settle()
    assert isinstance(pair.ended[0], Failed)
    assert not pair.freed
    pair.wait(1)
    assert len(pair.freed) == 1


def test_a_node_with_many_fast_peers_bounds_its_lanes():
    commands, terms = [], {b"%d" % number: LaneTerms(8) for number in range(100)}
    outbound, offers = lanes.OutboundLanes(terms, 8, commands.append), lanes.LaneOffers(terms, 8)
    for peer in terms:
        for _ in range(40):
            offers.delivered(peer, MIB, 0.0)
            outbound.on_offer(peer, 8, b"", 0.0)
            outbound.connected(commands[-1].lane)
    for count in (outbound.count, offers.count):
        assert min(map(count, terms)) == 1
        assert sum(map(count, terms)) <= 8 * lanes.LANES_PER_THREAD + len(terms)
