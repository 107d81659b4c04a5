"""Tests that a node's port rejects unauthorized peers and contains misbehaving members."""

import os
import resource
import struct

import psutil
import pytest

from tests.knobs import shrunk
from tests.zray.net.link_ends import HERE, OTHER, THERE, key_of_caller
from zray.errors import LocalProtocolError
from zray.net import peer_dealers, peer_router, tcp_connections
from zray.net.curve import ClusterKeys, Role, make_pair
from zray.net.peer_dealers import LinkState, PeerDealers

# -- unauthorized peers --------------------------------------------------------------------------


def test_an_unknown_key_is_rejected_with_a_reason_even_if_it_knows_the_server_key(
    ends, keys, tmp_path
):
    stranger = ends.links(keys=ClusterKeys.create(str(tmp_path / "other")))
    stranger.connect(THERE, ends.inbox.address, keys.server_keys())
    assert stranger.send(THERE, b"let me in")
    event = ends.until(lambda: ends.events and ends.events[0])
    assert event == (THERE, LinkState.REFUSED, "it does not know our key", True)
    assert not stranger.send(THERE, b"please")
    assert not stranger.knows(THERE)
    assert ends.inbox.refused["unknown key"] == 1
    ends.assert_alive()
    assert len(ends.messages) == 1


def test_a_rejected_link_can_reconnect_once_its_key_is_admitted(ends, keys, tmp_path):
    theirs = ClusterKeys.create(str(tmp_path / "other"))
    newcomer = ends.links(OTHER, theirs)
    newcomer.connect(THERE, ends.inbox.address, keys.server_keys())
    ends.until(lambda: LinkState.REFUSED in ends.states())
    keys.admit(theirs.pair(Role.NODE).public, Role.CLIENT)
    newcomer.connect(THERE, ends.inbox.address, keys.server_keys())
    assert newcomer.send(THERE, b"now")
    ends.until(lambda: ends.headers() == [b"now"])
    assert ends.messages[0][0].role is Role.CLIENT


def test_no_message_is_sent_to_a_peer_with_the_wrong_server_key(ends):
    link = ends.links()
    link.connect(THERE, ends.inbox.address, [make_pair().public])
    assert link.send(THERE, b"secret")
    ends.until(lambda: LinkState.REFUSED in ends.states())
    assert not link.is_connected(THERE)
    assert not ends.messages


def test_a_link_tries_several_server_keys_and_loses_nothing(ends, keys):
    link = ends.links()
    link.connect(
        THERE, ends.inbox.address, [make_pair().public, make_pair().public, *keys.server_keys()]
    )
    assert link.send(THERE, b"1")
    assert link.send(THERE, b"2")
    ends.until(lambda: ends.headers() == [b"1", b"2"])
    assert ends.states() == [LinkState.CONNECTED]


def test_a_client_without_curve_is_refused(ends):
    ends.raw().send(b"hello")
    # Both ends detect the mismatch at once, so the recorded reason depends on timing.
    ends.until(lambda: ends.inbox.refused.total())
    ends.assert_alive()
    assert len(ends.messages) == 1


def test_a_node_rejects_a_caller_key(ends, keys, tmp_path):
    caller = key_of_caller(keys.issue_caller("shop", str(tmp_path / "shop")))
    assert keys.role_of(caller.public) is Role.CALLER
    ends.raw(caller).send(b"hello")
    ends.until(lambda: ends.inbox.refused["key of a caller"])
    ends.assert_alive()
    assert len(ends.messages) == 1


def test_a_link_without_keys_reports_that_keys_are_required(ends):
    link = PeerDealers(ends.context(), HERE, None)
    ends._links.append(link)
    link.connect(THERE, ends.inbox.address)
    ends.until(lambda: LinkState.REFUSED in ends.states())
    assert "key" in ends.events[-1].reason


def test_no_peer_is_accepted_without_a_zap_handler(make_ends, monkeypatch):
    # A request to a ZAP handler that is being closed gets no reply, not even a rejection.
    monkeypatch.setattr(peer_router, "HELLO_TIMEOUT_S", 1.0)
    ends = make_ends()
    port = ends.inbox._port
    handler, port._zap, port._handler = port._zap, None, None
    port._control.unregister(handler.descriptor)
    handler.close()
    raw = ends.raw(ends.keys.pair(Role.NODE))
    raw.send(b"open?")
    ends.until(lambda: ends.inbox.refused["handshake broken off"])
    assert not ends.messages


def test_random_bytes_change_nothing(ends):
    for size in (1, 10, 64, 1000, 100_000):
        ends.tcp().sendall(os.urandom(size))
    ends.assert_alive()
    assert len(ends.messages) == 1


def test_a_slow_handshake_times_out(make_ends, monkeypatch):
    monkeypatch.setattr(peer_router, "HELLO_TIMEOUT_S", 0.1)
    ends = make_ends()
    half_open = ends.tcp()
    half_open.sendall(b"\xff" + bytes(8) + b"\x7f\x03")
    ends.until(lambda: len(ends.inbox) == 1)
    ends.until(lambda: ends.inbox.refused["handshake broken off"])
    ends.until(lambda: len(ends.inbox) == 0)
    ends.assert_alive()


@pytest.fixture
def many_descriptors():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 4096)), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.reaches("net.tcp_connections.ADDRESS_UNAUTHENTICATED_MAX")
def test_a_thousand_idle_connections_do_not_lock_out_a_legitimate_peer(ends, many_descriptors):
    before = psutil.Process().memory_info().rss
    for count in range(1000):
        ends.tcp()
        if count % 50 == 0:
            ends.turn(0)
    ends.assert_alive()
    ends.until(lambda: len(ends.inbox) <= 130, "the limit of handshakes to hold")
    assert ends.inbox.refused["too many handshakes from one address"] >= 850
    assert psutil.Process().memory_info().rss - before < 100 * 2**20


@pytest.mark.reaches("net.tcp_connections.CONNECTIONS_MAX")
def test_members_count_towards_the_connection_limit(make_ends):
    ends = make_ends(connections_max=5)
    made = [ends.links(bytes([n])) for n in range(8)]
    for each in made:
        each.connect(THERE, ends.inbox.address)
    ends.until(lambda: ends.inbox.refused["too many connections"] >= 3)
    ends.until(lambda: sum(each.is_connected(THERE) for each in made) == 5)


@pytest.mark.reaches("net.tcp_connections.ADDRESS_CONNECTIONS_MAX", 4)
def test_connections_per_address_are_limited(make_ends):
    ends = make_ends()
    made = [ends.links(bytes([n])) for n in range(6)]
    for each in made:
        each.connect(THERE, ends.inbox.address)
    ends.until(lambda: ends.inbox.refused["too many connections from one address"] >= 2)
    ends.until(lambda: sum(each.is_connected(THERE) for each in made) == 4)
    made[next(n for n, each in enumerate(made) if each.is_connected(THERE))].drop(THERE)
    ends.until(lambda: sum(each.is_connected(THERE) for each in made) == 4, "another one's turn")


@pytest.mark.reaches("net.tcp_connections.UNAUTHENTICATED_BYTES_MAX")
def test_an_unauthenticated_peer_that_keeps_sending_is_disconnected(ends):
    hostile = ends.tcp()
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + bytes(32)
    hostile.sendall(greeting + b"\x06" + struct.pack(">Q", 20_000_000) + bytes(100_000))

    def is_cut():
        ends.inbox.tick()
        return ends.inbox.refused["too many bytes without a key"]

    ends.until(is_cut)
    ends.until(lambda: len(ends.inbox) == 0)
    ends.assert_alive()


@pytest.mark.parametrize("has_keys", [True, False])
def test_a_member_whose_first_messages_are_unread_stays_connected(make_ends, keys, has_keys):
    ends = make_ends(keys if has_keys else None)
    port = ends.inbox._port
    ends.reading = False
    link = ends.links()
    link.connect(THERE, ends.inbox.address)
    assert link.send(THERE, bytes(100_000))

    def has_arrived():
        port.serve()
        unread = port._connections._unauthenticated
        return any(tcp_connections._traffic(each)[1] > 100_000 for each in unread)

    ends.until(has_arrived)
    ends.inbox.tick()
    assert not ends.inbox.refused
    ends.reading = True
    ends.until(lambda: ends.headers() == [bytes(100_000)])


# -- members that misbehave ------------------------------------------------------------------------


@pytest.mark.reaches("net.tcp_connections.UNFINISHED_BYTES_MAX", 4194304)
def test_an_endless_message_closes_the_connection(make_ends):
    ends = make_ends(None)
    hostile = ends.tcp()
    hostile.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32))
    hostile.sendall(b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER")
    answer = bytearray()
    while b"READY" not in answer:  # A peer that sends before READY is rejected.
        answer += hostile.recv(100)
    hostile.sendall(b"\x00\x05hello")
    ends.until(lambda: ends.messages)
    part = b"\x03" + struct.pack(">Q", 2**20) + bytes(2**20)
    hostile.setblocking(False)
    left = bytearray()

    def is_cut():
        left.extend(b"" if left else part)
        try:
            del left[: hostile.send(left)]
        except BlockingIOError:
            pass
        ends.inbox.tick()
        return ends.inbox.refused["message without end"]

    ends.until(is_cut)
    ends.until(lambda: ends.departed)
    assert len(ends.messages) == 1
    ends.assert_alive()


def test_a_frame_over_the_limit_ends_its_connection_only(make_ends, keys):
    with shrunk({"net.peer_router.LINK_FRAME_BYTES_MAX": 2**20}):
        ends = make_ends()
    hostile = ends.raw(keys.pair(Role.CLIENT), RECONNECT_IVL=-1)
    hostile.send(b"hello")
    ends.until(lambda: ends.messages)
    hostile.send(bytes(2**21))
    ends.until(lambda: ends.departed)
    ends.assert_alive()
    assert len(ends.messages) == 2


@pytest.mark.reaches("net.peer_router.LINK_FRAME_BYTES_MAX")
@pytest.mark.reaches("net.peer_dealers.LINK_MESSAGE_BYTES_MAX")
def test_an_oversized_message_is_rejected_before_it_is_sent(ends, link):
    with pytest.raises(LocalProtocolError, match="bulk port"):
        link.send(THERE, b"h", [bytes(peer_dealers.LINK_FRAME_BYTES_MAX + 1)])
    with pytest.raises(LocalProtocolError, match="bulk port"):
        link.send(THERE, b"h", [bytes(2**25)] * 3)
    assert link.send(THERE, b"h", [b"small"])
    ends.until(lambda: ends.messages)


def test_a_client_cannot_take_the_name_of_a_connected_node(ends, keys, link):
    hostile = ends.raw(keys.pair(Role.CLIENT), HERE.hex().encode())
    hostile.send(b"I am the node")
    ends.until(lambda: ends.inbox.refused["name of another"])
    assert link.send(THERE, b"no, I am")
    ends.until(lambda: ends.headers() == [b"no, I am"])
    assert not ends.departed


def test_a_node_takes_its_name_back_from_a_client(ends, keys):
    client = ends.raw(keys.pair(Role.CLIENT), HERE.hex().encode())
    client.send(b"from a client")
    ends.until(lambda: ends.messages)
    assert ends.messages[0][0].role is Role.CLIENT
    node = ends.links(HERE)
    node.connect(THERE, ends.inbox.address)
    node.send(THERE, b"from the node")
    ends.until(lambda: ends.headers()[1:] == [b"from the node"])
    assert [sender.role for sender in ends.until(lambda: ends.departed)] == [Role.CLIENT]


@pytest.mark.reaches("net.peer_dealers._SHORT_CONNECTIONS_MAX")
def test_a_node_cannot_impersonate_another_node(ends, keys, link, tmp_path):
    link.send(THERE, b"I am here")
    ends.until(lambda: ends.messages)
    other = keys.issue("other", Role.NODE, str(tmp_path / "other"))
    liar = ends.links(HERE, other)
    liar.connect(b"liar", ends.inbox.address)
    liar.send(b"liar", b"I am that one")
    ends.until(lambda: LinkState.REFUSED in ends.states(b"liar"))
    assert ends.inbox.refused["name of another"] >= 3
    assert "name" in ends.events[-1].reason
    assert not liar.knows(b"liar")
    assert ends.headers() == [b"I am here"]
    assert not ends.departed
    # The name stays bound to its owner's key after the owner disconnects.
    link.drop(THERE)
    ends.until(lambda: ends.departed)
    liar.connect(b"liar", ends.inbox.address)
    liar.send(b"liar", b"now it is mine")
    ends.until(lambda: ends.states(b"liar").count(LinkState.REFUSED) == 2)
    assert ends.headers() == [b"I am here"]


@pytest.mark.reaches("net.curve_router._NAMES_MAX", 5)
def test_a_flood_of_invented_names_does_not_evict_other_members(ends, keys, link, tmp_path):
    link.send(THERE, b"I am here")
    ends.until(lambda: ends.messages)
    liar = keys.issue("liar", Role.NODE, str(tmp_path / "liar"))
    for number in range(8):
        raw = ends.raw(liar.pair(Role.NODE), b"%02x" % number)
        raw.send(b"name %d" % number)
        ends.until(lambda: len(ends.messages) == number + 2)  # noqa: B023
    hostile = ends.raw(liar.pair(Role.NODE), HERE.hex().encode())
    hostile.send(b"I am that one")
    ends.until(lambda: ends.inbox.refused["name of another"])
    assert b"I am that one" not in ends.headers()


def test_a_routing_id_does_not_determine_identity(ends, keys):
    first = ends.raw(keys.pair(Role.NODE), ROUTING_ID=b"chosen")
    first.send(b"1")
    ends.until(lambda: ends.messages)
    second = ends.raw(keys.pair(Role.GATEWAY), ROUTING_ID=b"chosen")
    second.send(b"2")
    first.send(b"3")
    ends.until(lambda: b"3" in ends.headers())
    ends.assert_alive()
    heard = {header: sender.role for sender, header, _payloads in ends.messages}
    assert heard[b"1"] is heard[b"3"] is Role.NODE
    assert heard.get(b"2", Role.GATEWAY) is Role.GATEWAY


@pytest.mark.parametrize("name", [b"zz", b"abc", b"." * 10, b"\xff\xfe"])
def test_a_malformed_name_is_treated_as_no_name(ends, keys, name):
    raw = ends.raw(keys.pair(Role.CLIENT), name)
    raw.send(b"hello")
    ends.until(lambda: ends.messages)
    assert ends.messages[0][0].peer == b""


@pytest.mark.reaches("net.curve_router._NAMES_MAX", 3)
def test_a_connected_node_keeps_its_name_while_others_with_its_key_come_and_go(ends, keys, link):
    link.send(THERE, b"I am here")
    ends.until(lambda: ends.messages)
    for number in range(5):
        passing = ends.links(bytes([number]))
        passing.connect(THERE, ends.inbox.address)
        ends.until(lambda passing=passing: passing.is_connected(THERE))
        passing.send(THERE, b"hello")
        ends.until(lambda number=number: len(ends.messages) == number + 2)
        passing.drop(THERE)
        ends.until(lambda number=number: len(ends.departed) == number + 1)
    assert len(ends.inbox._port._name_owners) == 3
    assert ends.inbox.holder_of(keys.pair(Role.CLIENT).public, HERE) is None


@pytest.mark.reaches("net.curve_router._PEER_BYTES_MAX")
def test_a_name_that_is_too_long_is_refused(ends, keys):
    ends.raw(keys.pair(Role.CLIENT), b"61" * 65).send(b"hello")
    ends.until(lambda: ends.inbox.refused["name too long"])
    assert not ends.messages


@pytest.mark.reaches("net.tcp_connections._CONNECTIONS_PER_TICK", 2)
def test_ticks_check_all_connections_in_turn(ends, keys):
    for _ in range(3):
        ends.raw(keys.pair(Role.NODE)).send(b"hello")
    ends.until(lambda: len(ends.messages) == 3)
    tracker, checked = ends.inbox._port._connections, []
    for _ in range(2):
        tracker.tick(drained=True)
        checked.append(sum(each.messages_seen == 1 for each in tracker._authenticated.values()))
    assert checked == [2, 3]
