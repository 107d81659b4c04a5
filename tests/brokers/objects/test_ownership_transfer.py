"""Tests when a draining node considers its objects safe at its successor."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from zray.brokers.objects.ownership_transfer import OwnershipTransfer
from zray.brokers.peers.membership import Membership
from zray.protocol.ids import NodeId, node_id, object_id, worker_id
from zray.protocol.peer_messages import REPLICATE
from zray.protocol.roles import Role

OWN, HEIR, OTHER = (node_id(each) for each in (b"own-", b"heir", b"othr"))
OBJECT = object_id(worker_id(OWN, 1), 1)
ROW = (OBJECT, [], b"a small value")


class World:
    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.successor: NodeId | None = b""
        members = SimpleNamespace(send=lambda *message: self.sent.append(message))
        homes = SimpleNamespace(objects_at_risk=lambda: [ROW])
        self.takeovers = OwnershipTransfer(
            cast(Any, members),
            Membership(OWN),
            loop=cast(Any, SimpleNamespace(now=0.0)),
            directory=cast(Any, SimpleNamespace(ownership=homes)),
            perform=lambda: None,
            role=Role.NODE,
        )
        self.takeovers.successor = lambda: self.successor


@pytest.fixture
def world() -> World:
    return World()


def test_objects_are_at_risk_until_the_successor_acknowledges_them(world: World) -> None:
    world.takeovers.replicate_to_successor()
    assert (world.takeovers.at_risk, world.sent) == (1, [])
    world.successor = HEIR
    world.takeovers.replicate_to_successor()
    assert world.sent == [(HEIR, REPLICATE, [list(ROW)], True)]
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
