"""Tests a node's GCS connection: heartbeat priority and the initial lease."""

from collections import deque
from types import SimpleNamespace
from unittest import mock

import pytest

from zray.brokers.gcs import wire
from zray.brokers.gcs_client.connection import GcsConnection
from zray.brokers.peers.membership import Membership
from zray.protocol.codec import encode
from zray.protocol.link_packets import Lane

LINK = "tcp://head:1"
BEAT, COMMAND = encode(wire.Soft(b"session", 1, [])), encode(wire.Commands(b"session", 1, 1, []))


@pytest.mark.parametrize(
    ("waiting", "frame", "is_sent"),
    [
        ((), BEAT, True),
        ((), COMMAND, False),
        (((0, b"a piece"),), BEAT, True),
        (((0, b"a piece"),), COMMAND, False),
    ],
)
def test_a_heartbeat_passes_a_full_link_and_the_fragments_of_a_frame(waiting, frame, is_sent):
    sent = []
    members = SimpleNamespace(
        get={}.get,
        joining={LINK.encode(): LINK},
        is_congested=lambda _link, lane: lane is not Lane.LEASE,
        send_on_link=lambda _link, *_fields, payloads: sent.append(payloads) or True,
    )
    connection = SimpleNamespace(
        _members=members,
        head=b"head",
        leader_tracker=SimpleNamespace(leader=LINK, own="tcp://own:1"),
        send_local=None,
        _fragments=deque(waiting),
    )
    assert GcsConnection._send_frame(connection, frame) is is_sent
    assert sent == [(frame,)] * is_sent


def test_the_lease_has_an_expiry_from_the_moment_of_joining():
    """A node that stalled before its next tick would otherwise never pause its actors."""
    membership = Membership(b"node" + bytes(4))
    connection = mock.Mock(_membership=membership)
    connection._loop.now, connection.session.lease_expires_at = 100.0, 102.0
    connection._update_lease = lambda: GcsConnection._update_lease(connection)
    GcsConnection._on_join_reply(connection, 1, None)
    assert 100.0 < membership.lease_until < 102.0
