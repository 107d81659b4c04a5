"""Tests how a node rejects peers, and the bounds on what it remembers about them."""

from unittest.mock import Mock

import pytest

from zray.brokers.peers.acl_sync import KeyListSharing
from zray.brokers.peers.rejections import Rejections
from zray.protocol.packing import packb
from zray.protocol.roles import Role
from zray.protocol.version import own_release


@pytest.mark.reaches("brokers.peers.rejections._BANNED_MAX", 1)
def test_a_peer_whose_ban_was_forgotten_is_banned_again():
    cluster = Mock()
    rejections = Rejections(cluster, Mock(), Mock(), Mock(), cluster.node_lost)
    for peer in (b"one", b"two", b"one"):
        assert not rejections.is_banned(peer)
        rejections.ban(Mock(peer=peer, key=b"key"), "it lied")
        assert [row["node"] for row in rejections.rows()] == [peer.hex()]
    assert rejections.count == cluster.node_lost.call_count == 3


def test_a_release_without_a_common_protocol_is_told_so_despite_an_invalid_hello() -> None:
    inbox, sender = Mock(), Mock()
    rejections = Rejections(Mock(), inbox, Mock(), Mock(), Mock())
    for details in ({"release": own_release()}, {"address": ""}, []):
        assert not rejections.read_other_version(sender, packb([5, 112, 0, details]))
    assert rejections.read_other_version(sender, packb([5, 112, 0, {"release": ["9.9", 98, 99]}]))
    (call,) = inbox.reject.call_args_list
    assert "this is zray 9.9 (protocols 98 to 99): install the same release" in call.args[1]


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
