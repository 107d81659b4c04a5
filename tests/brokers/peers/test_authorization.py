"""Tests which peer messages clients and gateways may send, by role and content."""

import pickle
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.brokers.peers.test_validation import HONEST
from tests.wire import forged_peer
from zray.brokers.peers.authorization import STAMP, check_sources, refused_calls
from zray.brokers.peers.validation import (
    BreachError,
    RoleError,
    check_ids,
    check_role,
    decode,
)
from zray.errors import RemoteProtocolError
from zray.protocol import messages, peer_messages
from zray.protocol.codec import encode, kinds_of
from zray.protocol.ids import return_number
from zray.protocol.packing import packb
from zray.protocol.relay import seal
from zray.protocol.roles import Role
from zray.serialization import blob
from zray.serialization.safe_codec import encode_data

PEER, OTHER = b"peer" + bytes(4), b"othr" + bytes(4)
DRIVER, STRANGER = b"peerdriv", b"othrdriv"
JOB, OTHERS_JOB = DRIVER.hex(), STRANGER.hex()
WORKER, ACTOR = b"othr0001", b"othrdriv" + bytes(8)


def look(role: Role, kind: type, fields: Sequence[Any]) -> None:
    """Check a message from the given role as the node's listener does."""
    message = decode(forged_peer(kind, *fields), kind.payloads[0])
    check_ids(message, [PEER], [OTHER])
    check_role(message, role, PEER)


def job(name: str) -> dict[str, Any]:
    return {"job": name, "cwd": None, "path": []}


def ended(*actors: bytes) -> list[Any]:
    return [[actor, "DEAD", None, None, 0, b"", None] for actor in actors]


HASH = bytes(16)
ITS_OWN: list[tuple[type, list[Any]]] = [
    (
        peer_messages.RequestWorker,
        [1, {}, {}, [["ZRAY_JOB_ID", JOB], ["A", "b"]], False, False, False],
    ),
    (peer_messages.RequestWorker, [1, {}, {}, [], False, False, False]),
    (peer_messages.Code, [HASH, b"code", job(JOB)]),
    (peer_messages.Code, [HASH, b"code", None]),
    (peer_messages.JobEnded, [JOB]),
    (peer_messages.ProcessDied, [DRIVER, "it left"]),
    (peer_messages.ActorState, [ended(DRIVER + bytes(8))]),
]
OF_OTHERS_AS_A_NODE_MAY: list[tuple[type, list[Any]]] = [
    (peer_messages.RequestWorker, [1, {}, {}, [["ZRAY_JOB_ID", OTHERS_JOB]], False, False, False]),
    (peer_messages.ProcessDied, [WORKER, "it is said"]),
]
OF_OTHERS: list[tuple[type, list[Any]]] = [
    (peer_messages.Code, [HASH, b"code", job(OTHERS_JOB)]),
    (peer_messages.JobEnded, [OTHERS_JOB]),
    (peer_messages.ActorState, [ended(DRIVER + bytes(8), ACTOR)]),
]


@pytest.mark.parametrize(("kind", "fields"), ITS_OWN)
def test_a_client_may_send_messages_about_itself_and_its_jobs(
    kind: type, fields: list[Any]
) -> None:
    look(Role.CLIENT, kind, fields)


@pytest.mark.parametrize(("kind", "fields"), OF_OTHERS_AS_A_NODE_MAY)
def test_a_client_may_not_send_messages_about_other_nodes(kind: type, fields: list[Any]) -> None:
    with pytest.raises(RoleError, match="only of itself"):
        look(Role.CLIENT, kind, fields)
    look(Role.NODE, kind, fields)


@pytest.mark.parametrize(("kind", "fields"), OF_OTHERS)
@pytest.mark.parametrize("role", [Role.NODE, Role.CLIENT])
def test_no_role_may_send_messages_about_the_jobs_or_actors_of_another_node(
    role: Role, kind: type, fields: list[Any]
) -> None:
    with pytest.raises(BreachError, match="not the sender's"):
        look(role, kind, fields)


def test_a_node_may_relay_messages_only_from_its_own_processes() -> None:
    own, others = seal(WORKER, DRIVER, [b"x"]), seal(WORKER, STRANGER, [b"x"])
    check_sources(Role.CLIENT, PEER, [*own, *own])
    malicious: list[list[bytes]] = [others, [*own, *others], [b""], [WORKER + DRIVER]]
    for sealed in malicious:
        with pytest.raises(RoleError, match="its own processes"):
            check_sources(Role.CLIENT, PEER, sealed)


@pytest.mark.parametrize("role", [Role.CLIENT, Role.GATEWAY])
def test_message_kinds_of_other_roles_are_rejected_regardless_of_content(role: Role) -> None:
    for row in kinds_of(peer_messages.PeerMessage):
        if role not in row.senders:
            with pytest.raises(RoleError, match=role):
                check_role(decode(forged_peer(row, *HONEST[row]), row.payloads[0]), role, PEER)


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(st.none() | st.integers(-(2**63), 2**64 - 1) | st.binary() | st.text(), max_size=7))
def test_malformed_fields_raise_only_the_expected_errors(fields: list[Any]) -> None:
    for row in kinds_of(peer_messages.PeerMessage):
        for role in Role:
            try:
                look(role, row, fields)
            except RoleError, BreachError:
                continue


# -- gateway calls -------------------------------------------------------------------------------


def call(
    arguments: Any, *, method: Any = "add", number: Any = 7, returns: Any = 1, actor: Any = ACTOR
) -> list[Any]:
    return [actor, number, method, returns, arguments]


def sent(*rows: Any) -> list[bytes]:
    return [encode(messages.Call(list(rows), 0))]


FINE = encode_data((1, "a", np.arange(3)))


@pytest.mark.parametrize(
    "row",
    [
        call(FINE),
        call(FINE, method="add@group"),
        call(FINE, method="__call__"),
        call(FINE, method=packb(["add", "", {"name": "x", "backlog": 3, "retries": 2}])),
        call(FINE, returns=-1),
    ],
)
def test_calls_with_plain_data_are_forwarded(row: list[Any]) -> None:
    assert refused_calls(sent(row, row)) is None
    assert refused_calls([memoryview(sent(row)[0])]) is None


@pytest.mark.parametrize(
    ("row", "why"),
    [
        (call(pickle.dumps((1,))), "pickled"),
        (call(blob.to_bytes(blob.encode((np.zeros(1 << 14),)))), "pickled"),
        (call(blob.to_bytes(blob.encode(np.zeros(1 << 14)))), "pickled"),
        (call(b"\x05" + packb((b"", {"": [ACTOR, pickle.dumps(1)]}))), "pickled"),
        (call(b"\x06"), "pickled"),
        (call(b""), "pickled"),
        (call(b"\x01\x02\x04" + FINE[3:]), "pickled"),
        (call(FINE, method="__ray_call__"), "__ray_call__"),
        (call(FINE, method="__ray_terminate__"), "__ray_terminate__"),
        (call(FINE, method="__setattr__@g"), "__setattr__"),
        (call(FINE, method=packb(["__reduce__", "", {}])), "__reduce__"),
    ],
)
def test_a_call_that_could_run_code_is_rejected_with_its_whole_batch(
    row: list[Any], why: str
) -> None:
    refused = refused_calls(sent(call(FINE, number=6, returns=2), row))
    assert refused is not None
    assert why in refused.reason
    assert refused.numbers == [6, return_number(6, 1), 7]


@pytest.mark.parametrize(
    "payloads",
    [
        [],
        [b"random"],
        [encode(messages.Run(b"", 0, None, 1, 1, 0, 1, 0, [], []))],
        [encode(messages.StartActor([]))],
        [encode(messages.Results(1, 0, 1, False, 0)), b"x"],
        [encode(messages.Call([call(FINE)], 0)), b"more"],
        [encode(messages.Call({}, 0))],
        [encode(messages.Call([call(FINE)], "0"))],
        [encode(messages.Consumed("a", 1))],
        sent([]),
        sent(call(FINE, number="1")),
        sent(call(FINE, number=1 << 60)),
        sent(call(FINE, returns=1 << 40)),
        sent(call(FINE, actor=b"short")),
        sent(call("text")),
        sent(call(FINE, method=None)),
        sent(call(FINE, method=b"\xc1")),
        sent(call(FINE, method=packb(["add", "", {"retry": pickle.dumps((OSError,))}]))),
        sent(call(FINE, method=packb([1, "", {}]))),
    ],
    ids=repr,
)
def test_a_malformed_gateway_message_is_a_protocol_error(payloads: list[bytes]) -> None:
    with pytest.raises(RemoteProtocolError):
        refused_calls(payloads)


def test_a_gateway_may_acknowledge_consumed_stream_items() -> None:
    assert refused_calls([encode(messages.Consumed(5, 2))]) is None


@pytest.mark.reaches("brokers.peers.authorization._RETURNS_MAX", 2)
@pytest.mark.reaches("brokers.peers.authorization._DIGEST_BYTES_MAX", 4)
def test_the_returns_and_the_stamp_of_a_gateway_call_are_bounded() -> None:
    def stamped(nbytes: int) -> bytes:
        return packb(["add", "", {STAMP: [bytes(nbytes), 1.0]}])

    assert not refused_calls(sent(call(FINE, returns=2, method=stamped(4))))
    for row in (call(FINE, returns=3), call(FINE, method=stamped(5))):
        with pytest.raises(RemoteProtocolError):
            refused_calls(sent(row))
