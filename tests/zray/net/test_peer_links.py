"""Tests whole peer links on loopback: resumption, their ends, forwarding and name resolution."""

import os
import socket
import threading
import time
from unittest.mock import Mock

import pytest

from tests.multinode.forwarder import Forwarder, free_port
from tests.waiting import wait_until
from zray.net.curve import Role
from zray.net.link_routes import CONTROL, Route, Routes
from zray.net.node_sockets import new_context
from zray.net.peer_dealers import LinkState, PeerDealers
from zray.net.peer_inbox import PeerInbox
from zray.net.peer_links import PeerLinks
from zray.net.peer_router import PeerRouter
from zray.net.resolver import Resolver
from zray.protocol import link_packets as packets
from zray.protocol.link_packets import Lane
from zray.protocol.link_streams import RoundTrip
from zray.protocol.packing import packb


class Peer:
    def __init__(self, keys, role=Role.NODE, limit=64 << 20, name=None, **options):
        self.keys = keys
        self.id, self.context = name or os.urandom(8), new_context()
        self.router = PeerRouter(self.context, keys, role=role, **options)
        self.is_node = role is Role.NODE
        address = self.router.address if self.is_node else packets.outbound_only_address(self.id)
        self.routes = Routes(self.router, PeerDealers(self.context, self.id, keys, role), address)
        self.links = PeerLinks(self.id, self.routes, backlog_bytes_max=limit)
        self.inbox = PeerInbox(self.routes, self.links)
        self.headers, self.senders, self.ends = [], set(), []
        self.is_running, self._tick_at = True, 0

    def link(self, other, endpoint=None):
        self.links.connect(other.id, endpoint or other.inbox.address)
        self.links.identify(other.id, other.id, other.inbox.address, is_full_node=other.is_node)

    def turn(self):
        self.links.flush()
        self.links.read()
        events = self.links.events()
        self.ends += [each.reason for each in events if each.state is LinkState.DISCONNECTED]
        while (message := self.inbox.receive()) is not None:
            self.senders.add(message[0])
            self.headers.append(message[1])
        if time.monotonic() > self._tick_at:
            self._tick_at = time.monotonic() + 0.05
            self.inbox.tick()
            self.links.tick()

    def kill(self):
        """Close the sockets without a last packet."""
        self.is_running = False
        if not self.context.closed:
            self.routes.dealers.close()
            self.inbox.close()
            self.context.destroy(0)


class Peers(list):
    def add(self, *arguments, **options):
        self.append(Peer(*arguments, **options))
        return self[-1]

    def until(self, condition):
        def turned():
            for peer in self:
                if peer.is_running:
                    peer.turn()
            return condition()

        wait_until(turned, 30, interval_s=0.0005)

    def say(self, sender, receiver, header):
        assert sender.links.send(receiver.id, header)
        self.until(lambda: header in receiver.headers)


@pytest.fixture
def peers():
    made = Peers()
    yield made
    for peer in made:
        peer.kill()


@pytest.fixture
def laptop(peers, keys, tmp_path):
    return peers.add(keys.issue("laptop", Role.CLIENT, str(tmp_path / "laptop")), Role.CLIENT)


def numbered(count):
    return [b"%d" % number for number in range(count)]


@pytest.mark.slow
@pytest.mark.reaches("protocol.link_batches.BATCH_BYTES")
def test_resets_in_mid_transfer_lose_repeat_and_reorder_nothing(peers, keys):
    one, two = peers.add(keys), peers.add(keys)
    with Forwarder(two.inbox.port) as forwarder:
        one.link(two, f"tcp://{forwarder.address}")
        for number, header in enumerate(numbered(3000)):
            assert one.links.send(two.id, header, [bytes(number % 7 * 4000)])
            if number % 300 == 299:
                peers.until(lambda number=number: len(two.headers) > number - 290)
                forwarder.cut()
        peers.until(lambda: len(two.headers) >= 3000)
        assert forwarder.opened >= 10
    assert two.headers == numbered(3000)
    assert len(two.senders) == 1
    assert not one.ends


@pytest.mark.reaches("net.peer_dealers.LINK_BACKLOG_BYTES_MAX")
def test_a_full_link_is_bounded_and_does_not_delay_a_lease(peers, keys):
    one, two = peers.add(keys, limit=4 << 20), peers.add(keys)
    one.link(two)
    peers.say(one, two, b"hello")
    peers.until(
        lambda: (
            one.links.send(two.id, b"early", (), Lane.LEASE)
            and one.links.dealers.is_connected(two.id + CONTROL)
        )
    )
    accepted = 0
    while one.links.send(two.id, b"call", [bytes(100_000)]):
        accepted += 1
    assert 0.95 < accepted * 100_000 / (4 << 20) < 1.1
    assert one.links.send(two.id, b"renew", (), Lane.LEASE)
    one.is_running = False  # It reads no acknowledgement, so its window stays full.
    peers.until(lambda: b"renew" in two.headers)
    one.is_running = True
    peers.until(lambda: two.headers.count(b"call") == accepted)


def test_a_closed_port_ends_a_link_only_after_the_peers_own_connections(peers, keys):
    one, two = peers.add(keys), peers.add(keys)
    two.link(one)
    with Forwarder(two.inbox.port) as forwarder:
        one.link(two, f"tcp://{forwarder.address}")
        peers.say(one, two, b"hello")
        peers.say(two, one, b"hello")
    peers.until(lambda: one.ends or one.links._port_closed)
    peers.say(two, one, b"alive")
    assert not one.ends
    two.kill()
    peers.until(lambda: one.ends)
    assert one.ends == ["its process has exited"]


def test_both_ends_give_up_after_the_timeout(peers, keys):
    one, two = peers.add(keys), peers.add(keys)
    with Forwarder(two.inbox.port) as forwarder:
        one.link(two, f"tcp://{forwarder.address}")
        peers.say(one, two, b"hello")
        one.links.timeout_s = two.links.timeout_s = 0.3
        forwarder.deaf()
        forwarder.cut()
        peers.until(lambda: one.ends and two.senders <= set(two.inbox.departed))
    assert "unreachable" in one.ends[0]


def test_a_new_node_at_the_same_port_gets_no_message_for_the_old_one(peers, keys):
    one, old = peers.add(keys), peers.add(keys)
    one.link(old)
    one.links.send(old.id, b"for the old one")
    old.kill()
    new = peers.add(keys, port=old.inbox.port)
    peers.until(lambda: one.ends)
    assert not new.headers


@pytest.mark.slow
def test_a_laptop_reaches_a_node_through_another_and_changes_the_forwarder(peers, keys, laptop):
    first, second, far = (peers.add(keys) for _ in range(3))
    for entry in first, second:
        entry.link(far)
        laptop.link(entry)
    laptop.link(far, f"tcp://127.0.0.1:{free_port()}")
    far.link(laptop)
    for header in numbered(400):
        assert laptop.links.send(far.id, header, [bytes(80_000)])
        assert far.links.send(laptop.id, header, [bytes(80_000)])
    peers.until(lambda: far.headers and laptop.headers)
    used = laptop.links._links[far.id].route.connection
    next(each for each in (first, second) if each.id == used).kill()
    assert len(far.headers) < 400
    peers.until(lambda: min(len(far.headers), len(laptop.headers)) >= 400)
    assert far.headers == laptop.headers == numbered(400)
    assert [(s.peer, s.role, s.member) for s in far.senders] == [(laptop.id, Role.CLIENT, "laptop")]
    keys.revoke("laptop")
    peers.until(lambda: far.senders <= set(far.inbox.departed))


def test_a_client_can_neither_vouch_for_a_key_nor_use_another_name(peers, keys, laptop):
    entry, far = peers.add(keys), peers.add(keys)
    entry.link(far)
    laptop.link(entry)
    laptop.link(far, f"tcp://127.0.0.1:{free_port()}")
    peers.say(laptop, far, b"before")
    fields = (packets.MARKER, packets.DATA, b"stranger", packets.ANY_NODE, b"stream", 0, 0)
    forged = packets.PREFIX.pack(*fields) + packb([[b"forged"]])
    origin = packb((b"hop", keys.pair(Role.NODE).public, ""))
    route = Route(entry.id, True)
    laptop.routes.send(route, bytes((packets.MARKER, packets.FORWARDED)) + origin, [forged])
    laptop.routes.send(route, forged)
    laptop.routes.send(Route(entry.id, True, far.inbox.address.encode()), forged)
    peers.say(laptop, far, b"after")
    assert entry.headers + far.headers == [b"before", b"after"]


def test_a_silent_name_server_delays_only_its_link_which_then_follows_the_name(
    peers, keys, monkeypatch
):
    one, two, named = peers.add(keys), peers.add(keys), peers.add(keys)
    answers, ips, real = threading.Event(), ["127.0.0.9"], socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if host == "moving.test":
            answers.wait(30)
            host = ips[-1]
        return real(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    one.links.connect(named.id, f"tcp://moving.test:{named.inbox.port}")
    one.link(two)
    peers.say(one, two, b"meanwhile")
    assert not one.links.dealers.resolved(named.id)
    answers.set()
    peers.until(lambda: "127.0.0.9" in one.links.dealers.resolved(named.id))
    ips.append("127.0.0.1")
    peers.say(one, named, b"found")


def test_a_node_and_a_driver_measure_their_round_trip(peers):
    node, driver = peers.add(None), peers.add(None, Role.CLIENT)
    for one, other in ((driver, node), (node, driver)):
        one.link(other)
        assert one.links.round_trip_s(other.id) == 0
        one.links.send(other.id, b"hello")
    peers.until(lambda: node.links.round_trip_s(driver.id) and driver.links.round_trip_s(node.id))


def test_the_round_trip_ignores_a_stall_and_follows_a_lasting_change():
    round_trip, seen = RoundTrip(), []
    for sent_at, seconds in [(0, 1), (0.5, 9), (1, 4), (1.5, 4), (2, 2), (2.5, -1)]:
        round_trip.on_echo(sent_at, sent_at + seconds)
        seen.append(round_trip.seconds)
    assert seen == [1, 1, 1, 4, 2, 2]


def test_corked_messages_leave_in_one_packet_at_the_earliest_deadline(peers, monkeypatch):
    one, two = peers.add(None), peers.add(None)
    one.link(two)
    peers.say(one, two, b"hello")
    monkeypatch.setattr(one.routes, "send", send := Mock(wraps=one.routes.send))
    for header, flush_by in [(b"a", 7), (b"b", 5), (b"c", 9)]:
        one.links.send(two.id, header, flush_by=flush_by)
    assert (one.links.flush(4), send.call_count) == (5, 0)
    assert (one.links.flush(5), send.call_count) == (float("inf"), 1)
    one.links.send(two.id, b"d", flush_by=9)
    one.links.send(two.id, b"e")
    assert (one.links.flush(6), send.call_count) == (float("inf"), 2)
    peers.until(lambda: two.headers == [b"hello", b"a", b"b", b"c", b"d", b"e"])


def test_a_lost_packet_is_sent_again_although_a_batch_is_open(peers, monkeypatch):
    one, two = peers.add(None), peers.add(None)
    one.link(two)
    peers.say(one, two, b"hello")
    with monkeypatch.context() as patched:
        patched.setattr(one.routes, "send", Mock())
        one.links.send(two.id, b"lost")
        one.links.flush()
    one.links.send(two.id, b"early")
    one.links.flush()
    one.links.send(two.id, b"open")
    one.is_running, stream = False, one.links._links[two.id].stream
    epoch = stream.epoch
    peers.until(lambda: (one.links.read(), one.inbox.receive()) and stream.epoch > epoch)
    one.is_running = True
    peers.say(one, two, b"last")
    assert two.headers == [b"hello", b"lost", b"early", b"open", b"last"]


def test_the_rest_of_a_packet_is_dropped_with_its_stream(peers):
    one, two = peers.add(None), peers.add(None)
    one.link(two)
    peers.say(one, two, b"hello")
    for header in b"breach", b"after":
        one.links.send(two.id, header)
    one.links.flush()
    sender, _header, _payloads = wait_until(two.inbox.receive)
    assert not two.inbox.is_drained()
    two.inbox.end(sender.stream)
    assert two.inbox.receive() is None


@pytest.mark.reaches("protocol.link_streams._SAMPLES_MAX", 2)
def test_the_round_trip_is_the_minimum_of_the_newest_samples():
    round_trip = RoundTrip()
    for seconds in 1, 3, 2:
        round_trip.on_echo(0, seconds)
    assert round_trip.seconds == 2


def open_stream(sender, receiver, name):
    sender.links.connect(name, receiver.inbox.address)
    assert sender.links.send(name, name)


def has_retransmitted(peer, name):
    return peer.links._links[name].stream.epoch > 2


@pytest.mark.reaches("net.peer_inbox._ENDED_MAX", 2)
@pytest.mark.reaches("net.peer_inbox._TOMBSTONE_S")
def test_a_full_table_of_tombstones_delays_new_streams_and_reopens_no_old_one(peers):
    one, two = peers.add(None), peers.add(None)
    first_packets = []
    for name in b"a", b"b":
        open_stream(one, two, name)
        peers.until(lambda name=name: name in two.headers)
        link = one.links._links[name]
        first_packets.append(one.links._prefix(link, packets.DATA, 0) + packb([[name]]))
        one.links.drop(name)
    peers.until(lambda: len(two.inbox._ended) == 2)
    open_stream(one, two, b"c")
    peers.until(lambda: has_retransmitted(one, b"c"))
    for packet in first_packets:
        one.routes.send(Route(b"c", True), packet)
    one.routes.send(Route(b"c", True), b"bare")
    peers.until(lambda: b"bare" in two.headers)
    assert two.headers == [b"a", b"b", b"bare"]
    two.inbox._uptime_s += 600
    peers.until(lambda: b"c" in two.headers)
    assert not two.inbox._ended_counts


@pytest.mark.reaches("net.peer_links.OPENING_S", 0.0)
def test_a_sender_ends_a_stream_whose_tombstone_may_have_expired(peers):
    one, two = peers.add(None), peers.add(None)
    one.link(two)
    peers.until(lambda: one.links.is_connected(two.id))
    one.links.send(two.id, b"once")
    one.links.flush()
    one.is_running = False  # It does not read the acknowledgement.
    peers.until(lambda: two.headers)
    two.inbox._close(*two.inbox._streams.values())
    two.inbox._uptime_s += 600
    two.inbox.tick()
    link = one.links._links[two.id]
    link.route = None  # A new route makes the link retransmit.
    one.links.tick()
    assert "acknowledged no message" in one.links.events()[-1].reason
    one.is_running = True
    peers.say(one, two, b"anew")
    assert two.headers == [b"once", b"anew"]


@pytest.mark.reaches("net.peer_inbox._STREAMS_PER_PEER_MAX", 1)
def test_a_further_stream_of_a_peer_waits_until_another_has_ended(peers):
    one, two = peers.add(None), peers.add(None)
    open_stream(one, two, b"a")
    peers.until(lambda: two.headers)
    open_stream(one, two, b"b")
    peers.until(lambda: has_retransmitted(one, b"b"))
    assert two.headers == [b"a"]
    one.links.drop(b"a")
    peers.until(lambda: two.headers == [b"a", b"b"])


@pytest.mark.reaches("net.peer_inbox._SKIPPED_MAX", 1)
@pytest.mark.reaches("net.peer_dealers._REPLIES_MAX", 1)
def test_packets_beyond_one_step_are_handled_in_the_next(peers):
    one, two = peers.add(None), peers.add(None)
    one.link(two)
    for header in numbered(10):
        one.links.probe(two.id)
        peers.say(one, two, header)
    peers.until(lambda: one.links._links[two.id].stream.acked == 10)
    assert two.headers == numbered(10)


@pytest.mark.reaches("net.peer_router._REPLIES_MAX", 1)
def test_packets_that_a_full_port_has_dropped_are_retransmitted(peers):
    node, driver = peers.add(None), peers.add(None, Role.CLIENT)
    driver.link(node)
    node.link(driver)
    peers.say(driver, node, b"hello")
    for header in numbered(30):
        assert node.links.send(driver.id, header, [bytes(20_000)])
        node.links.flush()
    peers.until(lambda: len(driver.headers) >= 30)
    assert driver.headers == numbered(30)


@pytest.mark.reaches("net.resolver._NAMES_MAX", 2)
def test_a_full_cache_of_host_names_evicts_only_one(monkeypatch):
    answer = [(0, 0, 0, "", ("127.0.0.7", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_arguments, **_options: answer)
    resolver = Resolver(lambda: None, prefers_ipv6=False)
    for name in "abc":
        wait_until(lambda name=name: resolver.resolve(f"tcp://{name}.test:1"))
    assert len(resolver._refresh_at) == 2
    assert resolver.resolve("tcp://b.test:1") == "tcp://127.0.0.7:1"


def attach(peers, driver, node):
    driver.link(node)
    node.link(driver)
    peers.say(driver, node, os.urandom(8))


@pytest.fixture
def web(peers, keys, tmp_path):
    return peers.add(keys.issue("web", Role.GATEWAY, str(tmp_path / "web")), Role.GATEWAY)


def test_only_a_node_can_state_the_name_and_role_of_another_driver(peers, keys, laptop, web):
    node = peers.add(keys)
    attach(peers, laptop, node)
    attach(peers, web, node)
    web.link(laptop)
    send, sent = web.routes.send, []
    web.routes.send = lambda *packet: sent.append(packet)
    web.links.send(laptop.id, b"hello")
    web.links.flush()
    web.routes.send = send
    ((route, packet, frames),) = sent
    send(route, packet.replace(web.id, b"somebody"), frames)
    origin = packb((web.inbox.address.encode(), b"", "", False, "laptop"))
    send(route, bytes((packets.MARKER, packets.FORWARDED)) + origin, (packet, *frames))
    peers.until(lambda: b"hello" in laptop.headers)
    (sender,) = laptop.senders
    assert (sender.peer, sender.role, sender.member) == (web.id, Role.GATEWAY, "web")


def test_a_node_forwards_nothing_for_a_driver_that_it_has_not_admitted(peers, keys, laptop, web):
    node = peers.add(keys)
    attach(peers, laptop, node)
    web.link(node)
    peers.say(web, node, b"connected")
    web.link(laptop)
    web.links.send(laptop.id, b"hello")
    peers.say(web, node, b"after")
    peers.say(node, laptop, b"last")
    assert laptop.headers == [b"last"]


def test_a_member_cannot_take_a_drivers_name_through_another_node(peers, keys, laptop, web):
    one, two, receiver = peers.add(keys), peers.add(keys), peers.add(keys, Role.CLIENT)
    twin = peers.add(web.keys, Role.GATEWAY, name=laptop.id)
    for driver, node in (receiver, one), (receiver, two), (laptop, one), (twin, two):
        attach(peers, driver, node)
    laptop.link(receiver)
    peers.say(laptop, receiver, b"first")
    twin.link(receiver)
    twin.links.send(receiver.id, b"false")
    peers.say(twin, two, b"after")
    peers.say(two, receiver, b"last")
    assert receiver.headers == [b"first", b"last"]
