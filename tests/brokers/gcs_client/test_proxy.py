"""Tests the GCS proxy in front of a process that does not read or reply."""

from functools import partial
from unittest.mock import Mock

import pytest

from zray.brokers.gcs import wire
from zray.brokers.gcs.proxied_clients import Unlinked
from zray.brokers.gcs_client.proxy import GcsProxy
from zray.brokers.peers.members import Members
from zray.protocol.codec import encode
from zray.protocol.roles import Role


class Stream:
    """The connection to the GCS process."""

    descriptor = 0

    def __init__(self):
        self.is_full, self.sent = False, []

    def send(self, *frames):
        self.sent += [] if self.is_full else [frames[-1]]
        return not self.is_full

    def has_message(self):
        return False


@pytest.fixture
def stream():
    return Stream()


@pytest.fixture
def proxy(stream):
    local, connection, prober, links = Mock(), Mock(), Mock(), Mock()
    local.loop.now = 0.0
    local.members.get.return_value = None
    connection.leader_tracker.voters = []
    prober.take_dead.return_value = links.events.return_value = []
    made = GcsProxy(local, Mock(), connection, Mock(starts=1), stream, prober, links, Mock())
    made.serve()
    stream.sent.clear()
    return made


def test_a_stalled_process_gets_every_notification(proxy, stream):
    peers = [b"%08d" % number for number in range(2000)]
    stream.is_full = True
    for peer in peers:
        proxy.on_link_closed(peer, "")
    stream.is_full = False
    proxy.serve()
    assert stream.sent == [encode(Unlinked(peer, is_dead=False)) for peer in peers]


def test_a_new_process_gets_only_the_notifications_of_deaths(proxy, stream):
    stream.is_full = True
    proxy.on_link_closed(b"peer", "")
    proxy._prober.take_dead.side_effect = [[b"peer"], []]
    proxy.serve()
    stream.is_full, proxy.process.starts = False, 2
    proxy.serve()
    assert stream.sent == [encode(Unlinked(b"peer", is_dead=True))]


@pytest.mark.reaches("brokers.gcs_client.proxy._UNANSWERED_BYTES_MAX", 1)
def test_a_silent_process_gets_only_heartbeats_beyond_the_limit(proxy):
    request, heartbeat = (
        encode(wire.Commands(bytes(16), 1, 1, [])),
        encode(wire.Soft(bytes(16), 1, [])),
    )
    assert [proxy.send(each) for each in (request, request, heartbeat)] == [True, False, True]
    proxy.process.starts = 2
    proxy.serve()
    assert proxy.send(request)


@pytest.mark.reaches("brokers.gcs_client.proxy._GUESTS_MAX", 1)
def test_a_guest_that_is_replaced_is_reported_as_unlinked_and_not_as_dead(proxy, stream):
    for peer in (b"old", b"new"):
        proxy.add_guest(Mock(peer=peer), "", Role.NODE)
    assert stream.sent == [encode(Unlinked(b"old", is_dead=False))]
    assert (proxy._link_of(b"old"), proxy._link_of(b"new")) == (None, b"visitor new")


@pytest.mark.reaches("brokers.peers.members._CONGESTED_MESSAGES", 1)
@pytest.mark.reaches("brokers.peers.members._CONGESTED_BYTES", 10)
def test_replies_wait_in_order_while_their_link_is_congested(proxy):
    members, links = proxy._members, proxy._members.links
    members.get.return_value = Mock(link=b"link")
    members.is_congested = partial(Members.is_congested, members)
    frames = [encode(wire.Expected(b"term", bytes(16), number)) for number in (1, 2)]
    for frame, queued in zip(frames, ((2, 0), (0, 11)), strict=True):
        links.queued.return_value = queued
        proxy._forward_reply(b"peer", frame)
    assert not members.send_on_link.called
    links.queued.return_value = 1, 10
    proxy.serve()
    assert [call.kwargs["payloads"][0] for call in members.send_on_link.call_args_list] == frames


@pytest.mark.reaches("brokers.gcs_client.proxy._BATCH_FRAMES", 2)
def test_the_next_iteration_reads_the_rest_of_a_burst(proxy, stream):
    burst, dispatched = [[b"%d" % number] for number in range(3)], []
    stream.receive, stream.has_message = lambda: burst.pop(0), lambda: bool(burst)
    proxy._dispatch, proxy._loop.is_dirty = dispatched.extend, False
    stream.take_activity = lambda: (False, False)
    proxy._on_readable()
    assert (len(burst), proxy._loop.is_dirty) == (1, True)
    proxy.serve()
    proxy.serve()
    assert dispatched == [b"0", b"1", b"2"]
