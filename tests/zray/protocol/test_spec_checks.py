"""Tests what a node requires of the specs of tasks and actors."""

from typing import Any

import numpy as np
import pytest

from tests.wire import creation, decode, forged, received
from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.specs import TaskSpec, unpack_actor

GROUP = bytes(16)


def is_placement(where: Any) -> bool:
    spec = TaskSpec(b"f", "f", {}, 1, 0, where=where)
    return is_accepted(messages.RegisterTaskSpec, 0, spec)


def is_actor_spec(spec: Any) -> bool:
    return is_accepted(messages.CreateActor, bytes(16), b"class", spec, None)


def is_accepted(kind: Any, *fields: Any) -> bool:
    try:
        decode(forged(kind, *fields))
    except RemoteProtocolError:
        return False
    return True


def test_an_actor_spec_keeps_unknown_keys_and_may_have_numpy_strings() -> None:
    spec = {**SERVED, "name": np.str_("prices"), "later": 1}
    decoded, _lifecycle = unpack_actor(bytes(received(creation(bytes(16), b"class", spec)).options))
    assert (decoded.name, decoded.unknown) == ("prices", {"later": 1})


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
    assert not any(map(is_actor_spec, (None, [SERVED], b"\x80", {**SERVED, 1: 1})))
    as_worker = {"isolation": "process", "restarts": 1, "resources": {"CPU": 1}}
    assert is_actor_spec({**SERVED, **as_worker})
