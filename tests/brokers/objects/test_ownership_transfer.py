"""Tests when a draining node considers its objects safe at its successor."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import astuple

from zray.brokers.objects.ownership_transfer import OwnershipTransfer
from zray.protocol.ids import NodeId, node_id, object_id, worker_id
from zray.protocol.peer_messages import Replicate

OWN, HEIR, OTHER = (node_id(each) for each in (b"own-", b"heir", b"othr"))
OBJECT = object_id(worker_id(OWN, 1), 1)
ROW = (OBJECT, [], b"a small value")


class World:
    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.successor: NodeId | None = b""
        local = Mock()
        local.members.send = lambda *message: self.sent.append(message)
        self.takeovers = OwnershipTransfer(
            *(local, Mock(), Mock(objects_at_risk=lambda: [ROW]), lambda: None),
            successor=lambda: self.successor,
            leaves_first=lambda _node: False,
            on_failover_announced=Mock(),
            on_reports_complete=Mock(),
        )


@pytest.fixture
def world() -> World:
    return World()


def test_objects_are_at_risk_until_the_successor_acknowledges_them(world: World) -> None:
    world.takeovers.replicate_to_successor()
    assert (world.takeovers.at_risk, world.sent) == (1, [])
    world.successor = HEIR
    world.takeovers.replicate_to_successor()
    assert world.sent == [(HEIR, Replicate([ROW], True))]
    assert world.takeovers.at_risk == 1
    world.takeovers.on_replicate_ack(HEIR, [OBJECT])
    assert world.takeovers.at_risk == 0


def test_objects_are_at_risk_again_when_the_successor_changes(world: World) -> None:
    world.successor = HEIR
    world.takeovers.replicate_to_successor()
    world.takeovers.on_replicate_ack(HEIR, [OBJECT])
    world.successor = OTHER
    assert world.takeovers.at_risk == 1


def test_a_node_without_a_possible_successor_does_not_wait(world: World) -> None:
    world.successor = None
    assert world.takeovers.at_risk == 0


@pytest.mark.reaches("brokers.objects.ownership_transfer._ROWS_MAX", 2)
@pytest.mark.reaches("brokers.objects.ownership_transfer._BYTES_MAX", 10)
def test_a_long_report_is_sent_in_parts_and_only_the_last_says_so(world: World) -> None:
    rows = [(OBJECT, True, 0, value, b"") for value in (None, None, bytes(11), None)]
    world.takeovers._ownership.report_to_successor.return_value = rows
    world.takeovers._send_report(HEIR, [OTHER])
    parts = [astuple(message)[1:] for _node, message in world.sent]
    assert parts == [(rows[:2], False), (rows[2:3], False), (rows[3:], True)]
