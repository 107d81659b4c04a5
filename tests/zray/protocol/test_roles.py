"""Tests which roles a key may claim, and which roles may send each peer message."""

import pytest

from zray.protocol import peer_messages
from zray.protocol.codec import kinds_of
from zray.protocol.roles import Role, may_claim


def test_a_key_allows_its_own_role_and_lesser_ones() -> None:
    allowed = {(key, claimed) for key in Role for claimed in Role if may_claim(key, claimed)}
    assert allowed == {
        (Role.NODE, Role.NODE),
        (Role.NODE, Role.CLIENT),
        (Role.NODE, Role.GATEWAY),
        (Role.CLIENT, Role.CLIENT),
        (Role.CLIENT, Role.GATEWAY),
        (Role.GATEWAY, Role.GATEWAY),
    }


def test_every_peer_message_lists_its_allowed_senders() -> None:
    for row in kinds_of(peer_messages.PeerMessage):
        assert Role.NODE in row.senders
        if Role.GATEWAY in row.senders:
            assert Role.CLIENT in row.senders, "a gateway must not have more rights than a client"


@pytest.mark.parametrize(
    "kind", [peer_messages.WorkerGranted, peer_messages.GcsReply, peer_messages.FromWorker]
)
def test_a_client_may_not_send_node_only_messages(kind: type) -> None:
    assert Role.CLIENT not in kind.senders


@pytest.mark.parametrize(
    "kind",
    [
        peer_messages.Code,
        peer_messages.RequestWorker,
        peer_messages.LocateReply,
        peer_messages.KillActor,
    ],
)
def test_a_gateway_may_not_send_code_tasks_or_values(kind: type) -> None:
    assert Role.CLIENT in kind.senders
    assert Role.GATEWAY not in kind.senders
