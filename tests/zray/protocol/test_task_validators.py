"""What processes may tell their node: fields of the table of messages, without a node.

What    Each field of each message to a node has a check of its own; where something is to run.
Never   opens a socket.
"""

from __future__ import annotations

from typing import Any

import pytest

from zray.protocol import messages
from zray.protocol.messages import MESSAGES
from zray.protocol.task_validators import is_actor_spec, is_placement
from zray.protocol.validators import anything

READ_ELSEWHERE = {messages.HELLO, messages.FORWARD}
"""By brokers/processes/handshake.py, and by its addresses."""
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
def test_where_something_is_to_run(where: Any) -> None:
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
def test_what_is_no_place_for_a_task_or_actor(where: Any) -> None:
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


def test_what_a_program_serves_is_placed_kept_and_restarted_by_nobody() -> None:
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
