"""Rings beside edges: long frames arrive whole and in order, whichever way each of them takes.

What    Two ends in one process: a ring that goes round, is full, is declined, outlives its writer;
        a peer that lies of one; an exception at each line of either end.
Never   starts a node.
"""

from __future__ import annotations

import errno
import gc
import itertools
import os
import struct

import pytest

from tests.cluster.interrupting import interrupted_at, places_of
from tests.waiting import wait_until
from tests.zray.net.test_edges import ONE, THREE, TWO, arrives
from tests.zray.net.test_edges import ends as ends
from zray.net import edges, rings
from zray.net.rings import RING_BYTES
from zray.net.zmtp import COMMAND, frame

RESULT_BYTES = 40_000


class Stream:
    """Messages from one end to another, no two of their payloads alike."""

    def __init__(self, sender, receiver):
        self.sender, self.receiver = sender, receiver
        self.unread = []
        self._numbers = itertools.count()
        sender.connect(receiver.own_id, receiver.endpoint)
        self.edge = sender._by_peer[receiver.own_id]
        wait_until(lambda: receiver.receive() or sender.receive() or self.edge.is_direct)

    def message(self, count):
        numbers = itertools.islice(self._numbers, count)
        payloads = [struct.pack("I", each) * (RESULT_BYTES // 4 + each % 7) for each in numbers]
        return b"header %d" % next(self._numbers), payloads

    def send(self, count=25):
        self.unread.append(self.message(count))
        assert self.sender.send(self.receiver.own_id, *self.unread[-1])

    def read(self, *, pushes=True):
        while self.unread:
            others = (self.sender,) if pushes else ()
            is_same = arrives(self.receiver, *others) == (self.sender.own_id, *self.unread.pop(0))
            assert is_same  # Not compared by pytest: it would print megabytes.

    def go_on(self, rounds=2):
        """Send as much as fills a ring so many times."""
        for _ in range(rounds * RING_BYTES // (25 * RESULT_BYTES)):
            self.send()
            self.read()

    @property
    def through_ring(self):
        ring = self.edge.outflow.ring
        return 0 if ring is None else ring.written


@pytest.fixture
def stream(ends):
    made = Stream(ends(ONE), ends(TWO))
    made.go_on()
    assert made.through_ring
    return made


def test_who_sends_little_has_no_ring(ends):
    stream = Stream(ends(ONE), ends(TWO))
    stream.send()
    stream.read()
    assert stream.edge.outflow.ring is None


def test_a_ring_goes_round(stream):
    stream.go_on(3)
    assert stream.through_ring > 3 * RING_BYTES


def test_what_finds_no_room_waits_or_goes_through_the_kernel_and_overwrites_nothing(stream):
    before = stream.through_ring
    for count in (2, 300, 0, 1, 40, 500, 0, 3):
        stream.send(count)
    assert 0 < stream.through_ring - before <= RING_BYTES
    assert stream.sender.backlog_bytes > 2 * RING_BYTES
    stream.read()
    assert stream.through_ring - before > 2 * RING_BYTES
    assert stream.sender.backlog_bytes == 0


def test_what_was_sent_outlives_its_sender(stream):
    for _ in range(5):
        stream.send()
    assert stream.sender.backlog_bytes == 0
    stream.sender.close()
    stream.read(pushes=False)


def test_memory_and_descriptors_go_with_the_edge(ends):
    def held():
        with open("/proc/self/maps") as maps:
            return len(os.listdir("/proc/self/fd")), maps.read().count("memfd:")

    gc.collect()
    sender, receiver = ends(ONE), ends(TWO)
    before = held()
    stream = Stream(sender, receiver)
    stream.go_on()
    assert held()[1] == before[1] + 2
    stream.edge.socket.shutdown(2)
    wait_until(lambda: sender.receive() or receiver.receive() or held() == before)


@pytest.mark.parametrize("lacks", ["the will", "memory_file", "commit", "mmap", "stat"])
def test_without_a_ring_all_arrives_as_well(ends, monkeypatch, lacks):
    stream, commit = Stream(ends(ONE), ends(TWO)), rings.commit

    def refuse(*arguments):
        if lacks == "commit" and arguments[2] < RING_BYTES:
            return commit(*arguments)
        raise OSError(errno.ENOMEM, "no room")

    with monkeypatch.context() as patch:
        if lacks == "the will":
            stream.receiver.rings_max = 0
        else:
            patch.setattr({"mmap": rings.mmap, "stat": rings.os}.get(lacks, rings), lacks, refuse)
        stream.go_on(3)
    assert stream.through_ring == 0


def test_a_process_has_only_so_many(ends, monkeypatch):
    monkeypatch.setattr(edges, "_RINGS_WRITTEN_MAX", 1)
    one, two, three = ends(ONE), ends(TWO), ends(THREE)
    two.rings_max = 1
    streams = [Stream(one, two), Stream(one, three), Stream(three, two)]
    for stream in streams:
        stream.go_on()
    assert [bool(stream.through_ring) for stream in streams] == [True, False, False]


def test_a_file_that_is_not_the_one_offered_or_can_shrink_is_no_ring():
    ring = rings.RingWriter()
    command = ring.offer[2:]
    assert rings.offered(os.getpid(), command) is not None
    assert rings.offered(os.getpid(), command[:-8] + bytes(8)) is None
    ring.close()
    assert rings.offered(os.getpid(), command) is None
    with open(os.memfd_create("unsealed"), "r+b") as file:
        file.truncate(RING_BYTES + 4096)
        said = struct.pack(">IQ", file.fileno(), os.fstat(file.fileno()).st_ino)
        assert rings.offered(os.getpid(), rings.OFFER + said) is None


@pytest.mark.parametrize(
    "said",
    [
        b"",
        struct.pack(">QIB", 0, 1, 1),
        struct.pack(">QI", RING_BYTES - 1, 2),
        struct.pack(">Q2000I", 0, *[1] * 2000),
        struct.pack(">Q1000I", 0, *[RING_BYTES] * 1000),
    ],
    ids=["nothing", "half a length", "beyond the end", "too many", "too much"],
)
def test_who_names_frames_that_are_not_in_the_ring_is_cut_off(stream, said):
    stream.edge.socket.sendall(frame(COMMAND, rings.FRAMES + said))
    wait_until(lambda: stream.receiver.receive() or stream.receiver.malformed)
    assert (stream.receiver.malformed, stream.receiver.knows(ONE)) == (1, False)


def test_who_names_frames_without_a_ring_is_cut_off(ends):
    stream = Stream(ends(ONE), ends(TWO))
    stream.edge.socket.sendall(frame(COMMAND, rings.FRAMES + struct.pack(">QI", 0, 1)))
    wait_until(lambda: stream.receiver.receive() or stream.receiver.malformed)
    assert not stream.receiver.knows(ONE)


@pytest.mark.parametrize("by_profiler", [False, True])
def test_an_exception_at_any_place_of_the_writer_sends_a_message_once(stream, by_profiler):
    sender, unsent = stream.sender, []

    def send():
        unsent.append(stream.message(10))
        stream.unread.append(unsent[0])
        sender.send(TWO, *unsent[0], unsent.pop)

    for place in places_of(send, by_profiler=by_profiler):
        if place[0] == __file__:
            continue
        interrupted_at(place, 1, send, by_profiler=by_profiler)
        sender.let_go()
        if unsent:
            sender.send(TWO, *unsent[0], unsent.pop)
        stream.send(3)
        stream.read()
    assert stream.receiver.receive() is None


@pytest.mark.parametrize("by_profiler", [False, True])
def test_an_exception_at_any_place_of_the_reader_frees_no_room_that_is_needed(stream, by_profiler):
    receiver = stream.receiver
    stream.send(10)
    for place in places_of(receiver.look, by_profiler=by_profiler):
        stream.read()
        stream.send(10)
        interrupted_at(place, 1, receiver.look, by_profiler=by_profiler)
        receiver.let_go()
        stream.send(220)  # It would take the room of the first one.
    stream.read()
    assert receiver.receive() is None
