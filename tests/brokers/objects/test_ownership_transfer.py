"""What a node that is about to leave waits for, so that its successor has all that is needed.

What    The objects of one node, and a successor that is known, not known yet, or none.
Never   brings an object anywhere.
"""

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


def test_nothing_is_safe_before_the_successor_is_known(world: World) -> None:
    world.takeovers.replicate_to_successor()
    assert (world.takeovers.at_risk, world.sent) == (1, [])
    world.successor = HEIR
    world.takeovers.replicate_to_successor()
    assert world.sent == [(HEIR, REPLICATE, [list(ROW)], True)]
    assert world.takeovers.at_risk == 1
    world.takeovers.on_replicate_ack(HEIR, [OBJECT])
    assert world.takeovers.at_risk == 0


def test_what_one_successor_has_is_not_safe_with_the_next(world: World) -> None:
    world.successor = HEIR
    world.takeovers.replicate_to_successor()
    world.takeovers.on_replicate_ack(HEIR, [OBJECT])
    world.successor = OTHER
    assert world.takeovers.at_risk == 1


def test_where_nobody_is_to_come_after_it_a_node_waits_for_nobody(world: World) -> None:
    world.successor = None
    assert world.takeovers.at_risk == 0
