"""Tests the validators for the fields of the messages that processes send to their node."""

from __future__ import annotations

from typing import Any

import pytest

from zray.protocol import messages
from zray.protocol.messages import MESSAGES
from zray.protocol.task_validators import is_actor_spec, is_placement
from zray.protocol.validators import anything

READ_ELSEWHERE = {messages.HELLO, messages.FORWARD}
"""HELLO is validated by brokers/processes/handshake.py, and FORWARD by its addresses."""
GROUP = bytes(16)


def test_every_field_of_every_message_to_a_node_has_a_check() -> None:
    unseen = [
        f"{row.name}: {name}"
        for row in MESSAGES
        for name, check in row.fields.items()
        if row.receiver == "node" and row.channel != "zygote" and check is anything
        if row.kind not in READ_ELSEWHERE
    ]
    assert not unseen


@pytest.mark.parametrize(
    "where",
    [
        None,
        ["DEFAULT", b"", False, {}],
        ["SPREAD", bytes(8), True, {"zone": "in(a, b)"}],
        ["DEFAULT", b"", False, {}, [GROUP, -1, True]],
        ["DEFAULT", b"", False, {}, None, {"zone": "!c"}],
    ],
)
def test_valid_placements_are_accepted(where: Any) -> None:
    assert is_placement(where)


@pytest.mark.parametrize(
    "where",
    [
        [],
        "DEFAULT",
        ["PACK", b"", False, {}],
        ["DEFAULT", b"short", False, {}],
        ["DEFAULT", b"", 0, {}],
        ["DEFAULT", b"", False, None],
        ["DEFAULT", b"", False, {"zone": 1}],
        ["DEFAULT", b"", False, {"zone": "in("}],
        ["DEFAULT", b"", False, {}, [b"short", 0, True]],
        ["DEFAULT", b"", False, {}, [GROUP, -2, True]],
        ["DEFAULT", b"", False, {}, [GROUP, 0, 1]],
        ["DEFAULT", b"", False, {}, None, {"zone": ""}],
        ["DEFAULT", b"", False, {}, None, {}, 1],
    ],
)
def test_invalid_placements_are_rejected(where: Any) -> None:
    assert not is_placement(where)


SERVED: dict[str, Any] = {
    "name": "prices",
    "namespace": "shop",
    "class": "Prices",
    "restarts": 0,
    "detached": False,
    "isolation": "service",
    "env": {},
    "placement": {},
    "resources": {},
    "where": None,
    "data_only": True,
}


def test_a_served_actor_cannot_have_resources_placement_or_restarts() -> None:
    assert is_actor_spec(SERVED)
    for wrong in (
        {"restarts": 1},
        {"detached": True},
        {"resources": {"CPU": 1}},
        {"placement": {"CPU": 1}},
        {"where": ["DEFAULT", b"", False, {}]},
        {"data_only": 1},
        {"isolation": "thread"},
        {"isolation": ["service"]},
    ):
        assert not is_actor_spec({**SERVED, **wrong}), wrong
    as_worker = {"isolation": "process", "restarts": 1, "resources": {"CPU": 1}}
    assert is_actor_spec({**SERVED, **as_worker})
