"""Tests peer links on loopback: delivery, reconnects, backpressure and key rotation."""

import contextlib
import itertools
import os
import socket

import pytest

from tests.waiting import wait_until
from tests.zray.net.link_ends import HERE, OTHER, THERE, Ends
from zray.errors import SecurityError
from zray.net.curve import ClusterKeys, Role, make_pair, secure_client
from zray.net.node_sockets import new_context
from zray.net.peer_dealers import LinkState
from zray.net.peer_router import PeerRouter

# -- delivery ------------------------------------------------------------------------------------


def test_messages_arrive_whole_and_in_order_with_the_key_of_their_sender(ends, keys):
    link = ends.links()
    link.connect(THERE, ends.inbox.address)
    sent = [(b"%d" % n, [b"", b"x" * n, os.urandom(70_000)][: n % 4]) for n in range(600)]
    for header, payloads in sent:
        assert link.send(THERE, header, payloads)
    ends.until(lambda: len(ends.messages) == len(sent), "all messages")
    got = [(header, [bytes(each) for each in payloads]) for _s, header, payloads in ends.messages]
    assert got == sent
    senders = {sender for sender, *_ in ends.messages}
    assert len(senders) == 1
    sender = senders.pop()
    assert (sender.peer, sender.role, sender.address) == (HERE, Role.NODE, "127.0.0.1")
    assert sender.key == keys.pair(Role.NODE).public
    assert ends.states() == [LinkState.CONNECTED]
    assert not ends.inbox.refused


@pytest.mark.parametrize("role", [Role.CLIENT, Role.GATEWAY])
def test_a_sender_has_the_role_of_its_key(ends, keys, tmp_path, role):
    link = ends.links(OTHER, keys.export(str(tmp_path / role), role), role)
    link.connect(THERE, ends.inbox.address)
    link.send(THERE, b"hello")
    ends.until(lambda: ends.messages, "a message")
    sender = ends.messages[0][0]
    assert (sender.peer, sender.role, sender.key) == (OTHER, role, keys.pair(role).public)


def test_ipv6_on_the_loopback(make_ends):
    ends = make_ends(host="::1")
    assert ends.inbox.address == f"tcp://[::1]:{ends.inbox.port}"
    ends.assert_alive()


def test_without_keys_the_loopback_serves_this_machine(make_ends):
    ends = make_ends(None)
    ends.assert_alive()
    assert ends.messages[0][0].key == b""


def test_handshakes_complete_without_any_message(ends, link):
    assert ends.states() == [LinkState.CONNECTED]
    assert not ends.messages


# -- streams ---------------------------------------------------------------------------------------


def _cut_from_outside(ends) -> None:
    """Reset every TCP connection of the receiving end, as a middlebox would."""
    connections = ends.inbox._port._connections
    for descriptor in list(connections._authenticated):
        connections.disconnect(descriptor, "test")


def test_both_sides_detect_a_broken_connection_immediately(ends, link):
    link.send(THERE, b"before")
    ends.until(lambda: ends.messages)
    _cut_from_outside(ends)
    ends.until(lambda: LinkState.DISCONNECTED in ends.states(), timeout_s=1.0)
    ends.until(lambda: ends.departed)
    assert ends.departed[0] == ends.messages[0][0]
    ends.until(lambda: ends.states()[-1] is LinkState.CONNECTED)
    assert link.send(THERE, b"after")
    ends.until(lambda: ends.headers() == [b"before", b"after"])
    first, second = (sender for sender, *_ in ends.messages)
    assert first.peer == second.peer
    assert first.stream != second.stream


def test_a_peer_that_closes_is_detected_immediately(make_ends):
    here, there = make_ends(), make_ends()
    link = here.links()
    link.connect(THERE, there.inbox.address)
    wait_until(lambda: there.turn() or here.turn() or link.is_connected(THERE), interval_s=0.0001)
    there.close()
    here.until(lambda: LinkState.DISCONNECTED in here.states(), timeout_s=1.0)
    assert link.knows(THERE)


def test_the_last_messages_arrive_before_the_disconnect_event(ends, link):
    for number in range(500):
        assert link.send(THERE, b"%d" % number, [bytes(1000)])
    link.close(linger_ms=5000)
    ends._links.remove(link)
    ends.until(lambda: ends.departed)
    assert ends.headers() == [b"%d" % number for number in range(500)]


def test_the_last_message_precedes_the_disconnect_even_within_one_poll(ends, link):
    link.send(THERE, b"first")
    ends.until(lambda: ends.messages)
    inbox, look = ends.inbox, ends.inbox._serve_control

    def late():
        inbox._serve_control = look
        link.send(THERE, b"last")
        link.close(linger_ms=5000)
        ends._links.remove(link)
        wait_until(lambda: inbox._port._arrivals.poll(0) and inbox._port._control.poll(0))
        return look()

    inbox._serve_control = late
    assert inbox.receive()[1] == b"last"
    assert not inbox.departed
    ends.until(lambda: ends.departed)


def test_a_peer_that_starts_late_gets_all_queued_messages(make_ends, keys):
    ends = make_ends()
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    link = ends.links()
    link.connect(OTHER, f"tcp://127.0.0.1:{port}")
    for number in range(100):
        assert link.send(OTHER, b"%d" % number)
    assert link.queued(OTHER) == (100, 190)
    ends.turn(0.2)
    assert not ends.events
    there = make_ends(port=port)
    wait_until(lambda: ends.turn() or there.turn() or len(there.messages) == 100)
    assert there.headers() == [b"%d" % number for number in range(100)]
    assert link.queued(OTHER) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "limit"), [(10, 2**16), (200_000, 2**22)])
def test_a_peer_that_does_not_read_costs_a_bounded_number_of_bytes(ends, size, limit):
    link = ends.links(backlog_bytes_max=limit)
    link.connect(THERE, ends.inbox.address)
    ends.until(lambda: link.is_connected(THERE))
    ends.reading = False
    body = bytes(size)
    accepted = 0
    for accepted in itertools.count():
        if not link.send(THERE, b"%d" % accepted, [body]):
            ends.turn()
            if not link.send(THERE, b"%d" % accepted, [body]):
                break
        assert link.queued(THERE)[1] <= limit
    assert accepted >= 20
    assert not link.send(THERE, b"x" * 1000, [body])
    assert ends.states() == [LinkState.CONNECTED]
    ends.reading = True
    ends.until(lambda: len(ends.messages) == accepted, "what was accepted to arrive")
    assert ends.headers() == [b"%d" % number for number in range(accepted)]
    ends.until(lambda: link.send(THERE, b"again", [body]), "room for one more")
    ends.until(lambda: ends.headers()[-1] == b"again")


def test_a_dropped_peer_is_unknown(ends, link):
    link.drop(THERE)
    assert not link.knows(THERE)
    assert not link.send(THERE, b"anybody?")
    ends.until(lambda: ends.departed)
    assert ends.states() == [LinkState.CONNECTED]


def test_dropping_links_in_any_state_does_not_block_others(ends, link):
    steady = ends.links(OTHER)
    steady.connect(b"steady", ends.inbox.address)
    for number in range(100):
        steady.connect(THERE + b"%d" % number, ends.inbox.address)
        for _ in range(number % 5):
            ends.turn(0.0005)
        _cut_from_outside(ends)
        steady.drop(THERE + b"%d" % number)
    steady.drop(b"steady")
    steady.connect(b"steady", ends.inbox.address)
    assert steady.send(b"steady", b"still here")
    ends.until(lambda: b"still here" in ends.headers())


def test_state_for_departed_peers_is_bounded(ends):
    for number in range(20):
        link = ends.links(bytes([number]))
        link.connect(THERE, ends.inbox.address)
        link.send(THERE, b"hello")
        ends.until(lambda number=number: len(ends.messages) == number + 1)
        link.drop(THERE)
        ends.until(lambda number=number: len(ends.departed) == number + 1)
    inbox = ends.inbox
    assert not inbox._inbound
    assert len(inbox) == 0


# -- rotation --------------------------------------------------------------------------------------


def test_keys_rotate_while_messages_flow(ends, keys, link):
    theirs = ClusterKeys.load(keys.directory)
    old = keys.pair(Role.NODE)

    def say(made, text):
        assert made.send(THERE, text)
        ends.until(lambda: ends.headers()[-1:] == [text])
        ends.inbox.tick()

    say(link, b"old key")
    theirs.add(Role.NODE)
    say(link, b"new key known")
    new = theirs.activate(Role.NODE)
    say(link, b"new key in use")
    newcomer = ends.links(OTHER)
    newcomer.connect(THERE, ends.inbox.address, [ends.inbox.server_key])
    say(newcomer, b"with the new key")
    assert ends.messages[-1][0].key == new.public
    assert ends.inbox.server_key == new.public
    late = ends.links(b"late")
    late.connect(THERE, ends.inbox.address, [old.public])
    say(late, b"who knew the old key finds the new one")
    theirs.retire(Role.NODE)
    say(link, b"the old connection stays")
    assert ends.messages[-1][0].key == old.public
    assert set(ends.states()) == {LinkState.CONNECTED}
    late = ends.raw(old)
    late.send(b"too late")
    ends.until(lambda: ends.inbox.refused["key that counts no more"])
    assert b"too late" not in ends.headers()


def test_a_port_presents_its_new_key_to_new_peers_and_keeps_existing_connections(ends, keys, link):
    assert link.send(THERE, b"before")
    ends.until(lambda: ends.messages)
    before = ends.inbox.server_key
    for _ in range(3):
        old = keys.pair(Role.NODE)
        keys.add(Role.NODE)
        new = keys.activate(Role.NODE)
        ends.inbox.tick()
        for number in range(10):
            newcomer = ends.raw(new)  # Expects the server key that the port presents now.
            newcomer.send(b"%d" % number)
            ends.until(lambda number=number: ends.headers()[-1] == b"%d" % number)
        stale = ends.raw(connect=False)
        secure_client(stale, new, old.public)
        stale.connect(ends.inbox.address)
        stale.send(b"expects a key that is not shown any more")
        ends.until(lambda: ends.inbox.refused["handshake refused"])
    assert before != ends.inbox.server_key
    assert link.send(THERE, b"the same connection as ever")
    ends.until(lambda: ends.headers()[-1] == b"the same connection as ever")
    assert ends.states() == [LinkState.CONNECTED]
    assert not ends.departed


def test_a_port_that_served_several_keys_is_released_on_close(ends, keys):
    keys.add(Role.NODE)
    keys.activate(Role.NODE)
    ends.inbox.tick()
    with pytest.raises(OSError, match="in use"):
        PeerRouter(ends.context(), keys, port=ends.inbox.port)
    port = ends.inbox.port
    ends.close()

    def is_free():
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            return True

    wait_until(is_free)


def test_a_peer_with_a_revoked_server_key_is_disconnected(ends, keys, tmp_path):
    elsewhere = keys.issue("elsewhere", Role.NODE, str(tmp_path / "elsewhere"))
    there = Ends(elsewhere)
    try:
        link = ends.links()
        link.connect(OTHER, there.inbox.address, [there.inbox.server_key])
        wait_until(lambda: there.turn() or ends.turn() or link.is_connected(OTHER))
        keys.revoke("elsewhere")
        ends.inbox.tick()
        link.tick()
        ends.until(lambda: LinkState.REFUSED in ends.states(OTHER))
        assert ends.states(OTHER) == [
            LinkState.CONNECTED,
            LinkState.DISCONNECTED,
            LinkState.REFUSED,
        ]
        assert "elsewhere was revoked" in ends.events[-1].reason
        assert not link.knows(OTHER)
        with pytest.raises(SecurityError, match="no valid key of elsewhere"):
            link.connect(OTHER, there.inbox.address, [there.inbox.server_key])
    finally:
        there.close()


def test_a_revoked_key_is_disconnected_at_the_next_sweep(ends, keys, tmp_path):
    client = keys.export(str(tmp_path / "client"), Role.CLIENT)
    link = ends.links(OTHER, client, Role.CLIENT)
    link.connect(THERE, ends.inbox.address)
    link.send(THERE, b"hello")
    ends.until(lambda: ends.messages)
    ClusterKeys.load(keys.directory).revoke(client.pair(Role.CLIENT).public)
    ends.inbox.tick()
    link.send(THERE, b"one more")
    ends.until(lambda: ends.states()[-1] is LinkState.REFUSED)
    assert [sender.role for sender in ends.departed] == [Role.CLIENT]
    assert ends.headers() == [b"hello"]
    ends.assert_alive()


def test_new_peers_are_rejected_while_the_keys_are_unreadable(ends, keys, link):
    path = os.path.join(keys.directory, "keys.json")
    os.chmod(path, 0o644)
    raw = ends.raw(make_pair())
    raw.send(b"hello")
    ends.until(lambda: ends.inbox.refused["unreadable keys"])
    with pytest.raises(SecurityError, match="open to others"):
        ends.inbox.tick()
    assert link.send(THERE, b"still here")
    ends.until(lambda: ends.messages)
    os.chmod(path, 0o600)
    ends.assert_alive()


# -- addresses -------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "[::]", "10.0.0.1", "example.org", "*", ""])
def test_no_port_is_opened_to_others_without_keys(no_leaks, host):
    context = new_context()
    try:
        with pytest.raises(SecurityError, match=r"no cluster keys.*zray-node keygen"):
            PeerRouter(context, None, host=host)
    finally:
        context.destroy(0)


def test_with_keys_all_addresses_may_be_bound(make_ends):
    ends = make_ends(host="0.0.0.0")
    assert "0.0.0.0" not in ends.inbox.address
    ends.assert_alive()


def test_a_port_in_use_raises_and_leaks_nothing(ends, keys, no_leaks):
    context = new_context()
    try:
        with pytest.raises(OSError, match=rf"cannot bind tcp://127.0.0.1:{ends.inbox.port}"):
            PeerRouter(context, keys, port=ends.inbox.port)
    finally:
        context.destroy(0)


@pytest.mark.reaches("net.peer_dealers.LINK_BACKLOG_MESSAGES_MAX", 3)
@pytest.mark.reaches("net.peer_router.LINK_QUEUE_MESSAGES_MAX", 2)
def test_full_queues_refuse_a_message_and_lose_no_accepted_one(ends, link):
    body = [bytes(50_000)]
    accepted = next(n for n in itertools.count() if not link.send(THERE, b"%d" % n, body))
    assert link.queued(THERE)[0] == 3
    ends.until(lambda: len(ends.messages) == accepted)
    assert ends.headers() == [b"%d" % number for number in range(accepted)]
