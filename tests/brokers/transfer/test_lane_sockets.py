"""Tests lanes and the plain port over real sockets."""

import contextlib
import itertools
import os
import socket
import threading
import time

import psutil
import pytest
import zmq

from tests.brokers.transfer.test_io_thread import MIB, End, settle
from tests.tiers import sweep
from zray.brokers.transfer import lanes
from zray.brokers.transfer.commands import Arrived
from zray.net import fds, transfer_ports, transfer_sockets
from zray.net.curve import ClusterKeys, Role
from zray.net.curve_router import announce
from zray.net.tickets import present_ticket
from zray.net.transfer_ports import LANE_PROPERTY
from zray.protocol.codec import encode
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Ask, Chunk

pytestmark = pytest.mark.slow
PLAIN = {"plain_port": 0}


class Nodes:
    """Nodes with keys and four lanes each. Node 0 is the source."""

    def __init__(self, folder):
        self.keys = [ClusterKeys.create(str(folder / "0"))]
        self.keys += [self.keys[0].issue(f"n{n}", Role.NODE, str(folder / f"{n}")) for n in (1, 2)]
        self.share_keys()
        self.ends, self.numbers = [], itertools.count(1)

    def share_keys(self):
        head = self.keys[0]
        head.reload()
        for each in self.keys[1:]:
            each.apply_received(head.acl.to_plain(), head.pair(Role.NODE).public)

    def add(self, **options):
        number = len(self.ends)
        new = End(b"%d" % number, self.keys[number], **{"lane_count": 4, **options})
        self.ends.append(new)
        for old in self.ends[:-1]:
            for end, other in ((old, new), (new, old)):
                key, bulk = self.keys[int(other.name)].pair(Role.NODE).public, other.bulk
                terms = {"lane_count": bulk.lane_count, "plain_port": bulk.plain_port}
                end.bulk.connect(other.name, bulk.endpoint, key, **terms)
        self.until(lambda: all(len(end.bulk._loop.link.connected) == number for end in self.ends))
        return new

    def until(self, condition):
        def tick_and_check():
            for end in self.ends:
                end.bulk.tick()
            return condition()

        return settle(self.ends, tick_and_check, "the condition", 60)

    def start(self, source, puller, mib=24):
        identity = next(self.numbers).to_bytes(16, "big")
        source.next_offset = puller.next_offset = 0
        source.store(identity, mib * MIB + int.from_bytes(identity, "big"))
        puller.bulk.pull(identity, source.objects[identity][1], [source.name], Purpose.GET)
        return identity

    def finish(self, source, puller, identity):
        self.until(lambda: identity in puller.ended and not source.pins)
        assert isinstance(puller.ended[identity], Arrived)
        assert bytes(puller.bytes_of(identity)) == bytes(source.bytes_of(identity))

    def move(self, source, puller):
        self.finish(source, puller, self.start(source, puller))

    def widen(self, source, puller, count=4):
        """Move objects until this many lanes are open."""
        deadline = time.monotonic() + 50
        while time.monotonic() < deadline:
            self.move(source, puller)
            if count == source.bulk.statistics()["lanes_out"]:
                return
        pytest.fail(f"no {count} lanes: {source.bulk.statistics()}")


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(lanes, "SAMPLE_S", 60.0)  # A loaded machine earns its lanes too.
    made = Nodes(tmp_path)
    yield made
    for end in made.ends:
        end.close()


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(lanes, "IDLE_S", 1.0)
    monkeypatch.setattr(transfer_sockets, "_UNUSED_S", 1.0)


def thread_times():
    return {each.id: each.user_time + each.system_time for each in psutil.Process().threads()}


@pytest.mark.parametrize("options", sweep([{}, PLAIN], in_ci=1), ids=["encrypted", "plain"])
def test_lanes_have_threads_and_descriptors_only_while_objects_move(nodes, impatient, options):
    source, puller = nodes.add(**options), nodes.add(**options)
    nodes.finish(source, puller, nodes.start(source, puller, 1))  # This starts pyzmq's thread.
    links = [end.bulk._loop.link for end in nodes.ends]
    nodes.until(lambda: not source.bulk._loop.transfer.lanes.routes)
    nodes.until(lambda: not any(link.has_lane_threads for link in links))
    # A thread of a closed context may still be exiting, so the test counts the new ones.
    threads, descriptors = thread_times().keys(), psutil.Process().num_fds()

    def are_lanes_gone():
        return thread_times().keys() <= threads and psutil.Process().num_fds() <= descriptors

    for _ in range(2):
        nodes.widen(source, puller)
        assert len(thread_times().keys() - threads) >= 8
        assert bool(source.bulk.statistics()["plain_sent_bytes"]) == bool(options)
        nodes.until(are_lanes_gone)
    assert not puller.bulk.refused_connections


def test_the_threads_of_both_ends_share_the_encryption_of_one_object(nodes):
    source, puller = nodes.add(), nodes.add()
    nodes.widen(source, puller)
    before = thread_times()
    nodes.finish(source, puller, nodes.start(source, puller, 190))
    used = [
        seconds - before.get(thread, 0)
        for thread, seconds in thread_times().items()
        if psutil.Process(thread).name().startswith("ZMQbg/IO")
    ]
    assert max(used) < sum(used) / 4
    nice_values = [psutil.Process(thread).nice() for thread in thread_times()]
    assert nice_values.count(min(psutil.Process().nice() + 6, 19)) >= 8


@pytest.mark.parametrize("options", [(PLAIN, {}), ({}, PLAIN)], ids=["source", "puller"])
def test_chunks_stay_encrypted_if_only_one_end_has_chosen_otherwise(nodes, options):
    source, puller = nodes.add(**options[0]), nodes.add(**options[1])
    nodes.widen(source, puller)
    assert not source.bulk.statistics()["plain_sent_bytes"]
    assert list(puller.bulk._loop.link._lane_ports) == [False]


def test_a_key_rotates_while_lanes_are_open_and_the_port_admits_nodes_afterwards(nodes, impatient):
    puller, source = nodes.add(), nodes.add()
    operator = ClusterKeys.load(nodes.keys[0].directory)
    old = operator.pair(Role.NODE).public
    for step in (operator.add, operator.activate, lambda _role: operator.revoke(old)):
        nodes.widen(source, puller)
        step(Role.NODE)
        nodes.share_keys()
        nodes.move(source, puller)
        nodes.until(lambda: not source.bulk.statistics()["lanes_out"])
    nodes.widen(source, puller)
    # The source's main connection is now at the wide port, which ends only without it.
    source.bulk.disconnect(puller.name)
    nodes.until(lambda: not puller.bulk._loop.link.has_lane_threads)
    key = nodes.keys[0].pair(Role.NODE).public
    source.bulk.connect(puller.name, puller.bulk.endpoint, key, lane_count=4)
    nodes.widen(nodes.add(), puller)


def test_a_node_connects_to_a_port_that_does_not_present_its_newest_key_yet(nodes):
    puller = nodes.add(has_links=True)
    ClusterKeys.load(nodes.keys[0].directory).add(Role.NODE)
    nodes.share_keys()
    nodes.widen(nodes.add(has_links=True), puller)


def test_a_node_that_joins_at_the_wide_port_keeps_its_connection(nodes, impatient):
    source, puller = nodes.add(), nodes.add()
    nodes.widen(source, puller)
    late = nodes.add(has_links=True)  # It then dials again if the port closes in its handshake.
    connection = puller.bulk._loop.link.connected[late.name]
    nodes.until(lambda: not source.bulk._loop.link.has_lane_threads)
    nodes.move(late, puller)
    assert puller.bulk._loop.link.connected[late.name] is connection
    assert puller.bulk.has_connection_from(source.name)


@pytest.mark.parametrize("options", sweep([{}, PLAIN], in_ci=1), ids=["encrypted", "plain"])
def test_resets_of_all_lanes_lose_no_byte(nodes, options):
    source, puller = nodes.add(**options), nodes.add(**options)
    nodes.widen(source, puller)
    received = puller.bulk.statistics()["received_bytes"]
    identity = nodes.start(source, puller, 150)
    nodes.until(lambda: puller.bulk.statistics()["received_bytes"] > received)
    (port,) = puller.bulk._loop.link._lane_ports.values()
    puller.bulk._submit(lambda: port.close_lanes(source.name))
    nodes.finish(source, puller, identity)
    assert puller.bulk.has_connection_from(source.name)


@pytest.mark.parametrize("lacking", ["descriptors", "threads"])
def test_a_node_that_cannot_start_lanes_says_why_and_moves_objects(nodes, monkeypatch, lacking):
    source, puller = nodes.add(), nodes.add()

    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    nodes.finish(source, puller, nodes.start(source, puller, 1))
    with monkeypatch.context() as patch:
        if lacking == "threads":
            patch.setattr(threading.Thread, "start", refuse)
        else:
            patch.setattr(fds, "has_room_for", lambda *_: False)
        nodes.move(source, puller)
    assert lacking in puller.bulk.lane_shortage
    assert not source.bulk.statistics()["lanes_out"]


def test_open_lanes_give_their_descriptors_to_workers(nodes, monkeypatch):
    source, puller = nodes.add(), nodes.add()
    monkeypatch.setattr(lanes, "IDLE_S", 1000.0)
    nodes.widen(source, puller)
    monkeypatch.setattr(fds, "has_room_for", lambda *_: False)

    def have_ended():
        nodes.move(source, puller)
        return not any(end.bulk._loop.link.has_lane_threads for end in nodes.ends)

    nodes.until(have_ended)
    assert "descriptors" in source.bulk.lane_shortage


def test_a_puller_closes_the_lanes_that_their_source_seems_to_keep_for_ever(nodes, monkeypatch):
    source, puller = nodes.add(**PLAIN), nodes.add(**PLAIN)
    monkeypatch.setattr(lanes, "IDLE_S", 1000.0)
    nodes.widen(source, puller)
    monkeypatch.setattr(transfer_ports, "_REVIEW_S", 0.1)
    nodes.until(lambda: not puller.bulk.statistics()["lanes_in"])
    nodes.move(source, puller)


@pytest.fixture
def intrude():
    """Return a function that sends a chunk and a request to a plain port, from one socket."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)

        def send(end, name, ticket):
            (pull,) = end.bulk._loop.transfer.pulls.by_number
            identity, (_offset, nbytes) = next(iter(end.objects.items()))
            announce(dealer, name)
            dealer.setsockopt(zmq.METADATA, f"{LANE_PROPERTY}:1".encode())
            if ticket is not None:
                present_ticket(dealer, name, ticket)
            dealer.connect(f"tcp://127.0.0.1:{end.bulk.plain_port}")
            with contextlib.suppress(zmq.Again):  # The port may have refused it already.
                dealer.send_multipart([encode(Chunk(pull, 0)), bytes(MIB)], zmq.DONTWAIT)
                dealer.send(encode(Ask(1, identity, nbytes, 0, [0])), zmq.DONTWAIT)
            return dealer

        yield send


@pytest.mark.parametrize("case", ["no ticket", "guessed", "spent", "of another node"])
def test_a_connection_without_its_ticket_gets_nothing_and_changes_nothing(
    nodes, intrude, monkeypatch, case
):
    source, puller, third = (nodes.add(**PLAIN, lane_count=1) for _ in range(3))
    presented = []
    monkeypatch.setattr(
        transfer_sockets,
        "present_ticket",
        lambda dealer, name, ticket: (
            presented.append(ticket) or present_ticket(dealer, name, ticket)
        ),
    )
    nodes.widen(source, puller, 1)
    source.keeps_locates = []
    identity = nodes.start(source, puller, 2)
    nodes.until(lambda: source.keeps_locates)
    tickets = puller.bulk._loop.link._lane_ports[True].router.tickets
    ticket = {
        "no ticket": None,
        "guessed": os.urandom(16),
        "spent": presented[0],
        "of another node": tickets.ticket_for(third.name),
    }[case]
    before = puller.bulk.statistics()
    dealer = intrude(puller, source.name, ticket)
    nodes.until(lambda: puller.bulk.refused_connections)
    with socket.create_connection(("127.0.0.1", puller.bulk.plain_port), 20) as raw:
        raw.sendall(os.urandom(1000))
    assert not dealer.poll(0)
    assert puller.bulk.statistics() == before
    source.keeps_locates = None
    source.locate(identity)
    nodes.finish(source, puller, identity)


def test_a_ticket_admits_only_chunks_of_the_pulls_that_have_asked_its_holder(nodes, intrude):
    source, puller, third = (nodes.add(**PLAIN, lane_count=1) for _ in range(3))
    nodes.widen(source, puller, 1)
    source.keeps_locates = []
    identity = nodes.start(source, puller, 2)
    nodes.until(lambda: source.keeps_locates)
    ticket = puller.bulk._loop.link._lane_ports[True].router.tickets.ticket_for(third.name)
    intrude(puller, third.name, ticket)
    nodes.until(lambda: puller.bulk.statistics()["refused_messages"])
    assert not puller.bulk.statistics()["sent_bytes"]
    source.keeps_locates = None
    source.locate(identity)
    nodes.finish(source, puller, identity)
