"""Tests which roles a key may claim, and which roles may send each peer message."""

from __future__ import annotations

import pytest

from zray.protocol import messages, peer_messages
from zray.protocol.codec import kind_of
from zray.protocol.peer_messages import PEER_ROWS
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
    for row in PEER_ROWS.values():
        assert Role.NODE in row.senders
        if Role.GATEWAY in row.senders:
            assert Role.CLIENT in row.senders, "a gateway must not have more rights than a client"


@pytest.mark.parametrize(
    "kind", [peer_messages.WORKER_GRANTED, peer_messages.GCS_REPLY, peer_messages.FROM_WORKER]
)
def test_a_client_may_not_send_node_only_messages(kind: int) -> None:
    assert Role.CLIENT not in PEER_ROWS[kind].senders


@pytest.mark.parametrize(
    "kind",
    [
        peer_messages.CODE,
        peer_messages.REQUEST_WORKER,
        peer_messages.LOCATE_REPLY,
        kind_of(messages.KillActor),
    ],
)
def test_a_gateway_may_not_send_code_tasks_or_values(kind: int) -> None:
    assert Role.CLIENT in PEER_ROWS[kind].senders
    assert Role.GATEWAY not in PEER_ROWS[kind].senders
