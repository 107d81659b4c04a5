"""Tests the bounds on what a node remembers about the peers that it admits or rejects."""

from unittest.mock import Mock

import pytest

from tests.brokers.virtual_loop import VirtualLoop
from zray.brokers.peers.acl_sync import KeyListSharing
from zray.brokers.peers.rejections import Rejections
from zray.protocol.roles import Role


@pytest.mark.reaches("brokers.peers.rejections._BANNED_MAX", 1)
def test_a_peer_whose_ban_was_forgotten_is_banned_again():
    cluster = Mock()
    rejections = Rejections(cluster, Mock(), Mock(), Mock(), cluster.node_lost)
    for peer in (b"one", b"two", b"one"):
        assert not rejections.is_banned(peer)
        rejections.ban(Mock(peer=peer, key=b"key"), "it lied")
        assert [row["node"] for row in rejections.rows()] == [peer.hex()]
    assert rejections.count == cluster.node_lost.call_count == 3


@pytest.mark.reaches("brokers.peers.rejections._REJECTION_LINKS_MAX", 1)
def test_old_releases_are_told_of_their_rejection_a_few_at_a_time():
    cluster = Mock()
    cluster.loop = VirtualLoop()
    rejections = Rejections(cluster, Mock(), Mock(), Mock(), cluster.node_lost)
    for address, wait_s in (("first", 0.0), ("skipped", 5.0), ("later", 5.0)):
        rejections._send_rejection(Mock(), {"address": address, "to": ""}, "too old")
        cluster.loop.advance(wait_s)
    dialled = [call.args[1] for call in cluster.members.links.dealers.connect.call_args_list]
    assert dialled == ["first", "later"]


@pytest.mark.reaches("brokers.peers.acl_sync._ADDRESSES_MAX", 2)
def test_the_key_of_a_living_node_stays_pinned_to_its_address():
    cluster = Mock()
    cluster.membership.living = {b"node": Mock(address="living")}
    sharing = KeyListSharing(cluster, Mock(), Mock(), Role.NODE)
    for address in ("living", "gone", "new"):
        sharing.record_key(address, b"key")
    assert [sharing.expected_at(each) for each in ("living", "gone", "new")] == [
        [b"key"],
        [],
        [b"key"],
    ]
