"""Tests the validation of every field of every peer message, including id ownership.

The tests start from a valid message of each kind and substitute invalid values and foreign ids.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.brokers.peers.validation import BreachError, check_link_message
from zray.protocol import frames, messages, outcome, peer_messages
from zray.protocol.codec import kind_of, kinds_of
from zray.protocol.peer_messages import AS_CLIENT, AS_OWNER_NODE, PEER_MESSAGES, PEER_ROWS

OURS, THEIRS, OTHER = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))
FIELDS = {kind: tuple(row.fields) for kind, row in PEER_ROWS.items()}


def _process(node: bytes) -> bytes:
    return node[:4] + b"\0\0\0\7"


def _object(node: bytes) -> bytes:
    return _process(node) + bytes(8)


def _job(node: bytes) -> str:
    return _process(node).hex()


LOAD = [THEIRS, 1, 1, {"CPU": 10_000}, {}, {"zone": "a"}, 0, 0, 0, 0, "ALIVE"]
GREETING = {
    "node": THEIRS,
    "address": "tcp://127.0.0.1:7",
    "to": "tcp://[::1]:8",
    "answers": "",
    "gcs": [3, "tcp://10.0.0.2:1", ["tcp://10.0.0.2:1", "tcp://10.0.0.3:1"]],
    "role": "node",
    "incarnation": 1,
    "losses": [],
    "bulk": ["tcp://example.org:9", b"name"],
    "total": {"CPU": 10_000},
    "load": LOAD,
    "directory": "/tmp/n",
    "hostname": "there",
    "labels": {"zone": "a"},
}
ACTOR = {
    "name": None,
    "namespace": None,
    "class": "Class",
    "restarts": -1,
    "detached": True,
    "isolation": "process",
    "env": {"A": "b"},
    "placement": {},
    "resources": {},
}
HONEST: dict[int, list[Any]] = {
    peer_messages.LINK_HELLO: [GREETING],
    peer_messages.OFFER: [LOAD],
    peer_messages.RELAY: [],
    peer_messages.REQUEST_WORKER: [1, {"CPU": 1}, {}, [["A", "b"]], False, True, False],
    peer_messages.WORKER_GRANTED: [1, _process(THEIRS), 77, ["0"], LOAD],
    peer_messages.RETURN_WORKER: [_process(OURS), False],
    peer_messages.REVOKE_WORKER: [_process(THEIRS), True],
    peer_messages.TO_WORKER: [_process(OURS)],
    peer_messages.CONTROL_WORKER: [_process(OURS), b"packed"],
    peer_messages.CANCEL_AT_WORKER: [_process(OURS), _process(THEIRS), 1, 0, True],
    peer_messages.STOPPING: [],
    peer_messages.KILL_WORKER: [_process(OURS)],
    peer_messages.FROM_WORKER: [_process(THEIRS), b"packed"],
    peer_messages.WORKER_DIED: [
        _process(THEIRS),
        "it was killed",
        {_object(OURS): {_process(OTHER): 7}},
        True,
    ],
    peer_messages.PROBE_WORKER: [_process(OURS)],
    peer_messages.STOPPED: [_process(THEIRS)],
    peer_messages.JOURNAL_DELETE: [_object(THEIRS)],
    peer_messages.REPLICATE_JOURNAL: [_object(THEIRS)],
    peer_messages.REPLICATE_ACTOR: [
        *(_object(THEIRS), _process(THEIRS), bytes(16), ACTOR, b"arguments", 1, -1),
        *([_process(OURS), 77], OTHER),
        {"job": _job(THEIRS), "cwd": None, "path": []},
    ],
    peer_messages.FORGET_ACTOR: [_object(THEIRS)],
    peer_messages.FAILOVER_WORKERS: [THEIRS, [_process(OURS)]],
    peer_messages.JOURNAL_PART: [_object(OURS), 1, True, 4096, 7, 8],
    peer_messages.JOURNAL_RESTORE: [_object(THEIRS), 1, False, 4096, 7, 8],
    peer_messages.JOURNAL_RESTORED: [_object(OURS)],
    peer_messages.JOURNAL_PART_ACK: [_object(THEIRS), 1, 5000, 7, 8],
    peer_messages.JOURNAL_REFUSED: [_object(THEIRS), "No space left on device"],
    peer_messages.LINK_JOURNAL: [1, _object(THEIRS), "catalog", b"record"],
    peer_messages.JOURNAL_LINKED: [1, ""],
    peer_messages.JOB_ENDED: [_job(THEIRS)],
    peer_messages.OUTPUT: [_job(OURS), [["worker 7", False, "text"]]],
    peer_messages.CODE_REQUEST: [bytes(16), _job(OURS)],
    peer_messages.OWNED_JOB: [bytes(16), {"job": _job(THEIRS), "cwd": None, "path": []}],
    peer_messages.CODE: [bytes(16), b"code", {"job": _job(THEIRS), "cwd": None, "path": []}],
    peer_messages.STORED_AT: [_object(OURS), -1, _process(OURS)],
    peer_messages.LOCATE_REMOTE: [[_object(OURS)], 0],
    peer_messages.LOCATE_REPLY: [[[_object(THEIRS), b"\x80", -1, [OTHER]]]],
    peer_messages.VALUE: [_object(OURS)],
    peer_messages.ADD_REF_ACK: [3],
    peer_messages.COPY_DROPPED: [[_object(OURS)]],
    peer_messages.ACL_UPDATE: [{"keys": []}],
    peer_messages.LINEAGE: [1, _job(OTHER), [0, 3]],
    peer_messages.LINEAGE_ACK: [_job(OTHER), 3],
    peer_messages.LINEAGE_ENDED: [1, _job(OTHER)],
    peer_messages.RENEW_ACTOR_LEASE: [1.5],
    peer_messages.ACTOR_LEASE_RENEWED: [1.5, 3],
    peer_messages.WORKERS_EXITED: [],
    peer_messages.ACTOR_REQUEST: [1, _object(OURS)],
    peer_messages.ACTOR_REPLY: [1, 1, ""],
    peer_messages.EVACUATE: [[[_object(OURS), [_object(OTHER)]]]],
    peer_messages.REPLICATE: [[[_object(THEIRS), [_object(OTHER)], None]], True],
    peer_messages.REPLICATE_ACK: [[_object(OURS)]],
    peer_messages.FAILOVER_BEGIN: [[OTHER]],
    peer_messages.FAILOVER_REPORT: [[OTHER], [[_object(OTHER), True, -1, b"\x80"]], True],
    peer_messages.FAILOVER_DONE: [[OTHER]],
    peer_messages.DRAIN: [30, False],
    peer_messages.LEAVING: [["an actor"]],
    peer_messages.GROUP_REQUEST: ["PREPARE", bytes(16), 1, [[0, {"CPU": 1}]]],
    peer_messages.GROUP_REPLY: ["PREPARED", bytes(16), 1, True],
    peer_messages.GROUP_REMOVED: [bytes(16), "it was removed"],
    peer_messages.GCS_REQUEST: [0, 10],
    peer_messages.GCS_REPLY: [0, 10],
    peer_messages.GCS_RAFT: ["tcp://10.0.0.2:1", 0, 10],
    peer_messages.GCS_REPLICA: [True],
    peer_messages.TRANSFER: [b"header"],
    peer_messages.GCS_LEADER: [3, "tcp://10.0.0.2:1", ["tcp://10.0.0.2:1"]],
    peer_messages.QUERY: [1, "tasks", {"limit": 3}],
    peer_messages.QUERY_ROWS: [1, [["row"]], 0, None, 1.5, 2],
    peer_messages.QUERY_NEXT: [1, 1],
    kind_of(messages.AddRef): [[_object(OURS)], False],
    kind_of(messages.RemoveRef): [[[_object(OURS), 1], [_object(THEIRS), 1]], []],
    kind_of(messages.WatchActor): [_object(OURS)],
    kind_of(messages.KillActor): [_object(OURS), True],
    kind_of(messages.ActorState): [
        [[_object(THEIRS), "ALIVE", _process(OTHER), None, 1, b"", {_process(OURS): 7}]]
    ],
    kind_of(messages.ProcessDied): [_process(OTHER), "it was killed"],
}
SPEAKS_FOR_ALL = {
    peer_messages.REQUEST_WORKER,  # Refers to the sender's own request number.
    peer_messages.OWNED_JOB,  # The driver and the owner may be on any node.
    peer_messages.ADD_REF_ACK,
    peer_messages.ACL_UPDATE,  # The sender's key decides.
    peer_messages.RELAY,  # brokers/peers/relay.py checks the envelopes.
    peer_messages.RENEW_ACTOR_LEASE,
    peer_messages.ACTOR_LEASE_RENEWED,
    peer_messages.WORKERS_EXITED,
    peer_messages.ACTOR_REPLY,  # Refers to a request that was sent to the sender.
    peer_messages.FAILOVER_BEGIN,  # The GCS names the successor.
    peer_messages.REPLICATE,  # May concern a dead node, and only asks to store a replica.
    peer_messages.JOURNAL_PART,  # Journal replication checks the executing node.
    peer_messages.FAILOVER_REPORT,  # Concerns objects of the dead nodes that it names.
    peer_messages.FAILOVER_DONE,
    peer_messages.DRAIN,
    peer_messages.LEAVING,
    peer_messages.GROUP_REQUEST,
    peer_messages.GROUP_REPLY,
    peer_messages.GROUP_REMOVED,
    peer_messages.GCS_REQUEST,
    peer_messages.GCS_REPLY,
    peer_messages.GCS_RAFT,
    peer_messages.GCS_LEADER,  # The term decides which report wins.
    peer_messages.LINEAGE,  # Concerns any job with tasks submitted on the sender.
    peer_messages.LINEAGE_ACK,
    peer_messages.LINEAGE_ENDED,
    peer_messages.REPLICATE_ACTOR,  # Concerns its own and adopted actors.
    peer_messages.FORGET_ACTOR,
    peer_messages.QUERY,
    peer_messages.QUERY_ROWS,
    peer_messages.QUERY_NEXT,
    kind_of(messages.ProcessDied),  # A lessee knows of the death of a remote worker.
}


WITH_PAYLOADS = (
    peer_messages.RELAY,
    peer_messages.TO_WORKER,
    peer_messages.GCS_REQUEST,
    peer_messages.GCS_REPLY,
    peer_messages.GCS_RAFT,
)
WITH_TWO = (peer_messages.JOURNAL_PART, peer_messages.JOURNAL_RESTORE)
ANYTHING_GOES = [
    ("stamp", 1.5),
    ("lease_s", 1.5),
    ("timeout_s", 1.5),
    ("arguments", {"a": b""}),
    ("rows", [[]]),
    ("error", "no such thing"),
    ("received_at", 1.5),
    ("sent_at", 1.5),
]


def payloads_of(kind: int) -> int:
    """Return the number of payloads that the tests use for a kind."""
    return 2 if kind in WITH_TWO else int(kind in WITH_PAYLOADS)


def _check(kind: int, fields: list[Any], payloads: int | None = None) -> None:
    """Pack, unpack and check a message."""
    count = payloads_of(kind) if payloads is None else payloads
    message = frames.unpack(frames.pack(kind, *fields, payloads=count))
    check_link_message(message, count, THEIRS, OURS)


def test_every_field_of_every_peer_message_has_a_validator() -> None:
    kinds = {row.kind for row in PEER_MESSAGES} | set(AS_CLIENT) | set(AS_OWNER_NODE)
    assert set(PEER_ROWS) == kinds == set(HONEST)
    of_processes = {
        kind_of(each): each.__struct_fields__ for each in kinds_of(messages.LocalMessage)
    }
    for kind in (*AS_CLIENT, *AS_OWNER_NODE):
        assert FIELDS[kind] == of_processes[kind], "processes and nodes share one schema"


@pytest.mark.parametrize("kind", HONEST)
def test_valid_messages_are_accepted(kind: int) -> None:
    _check(kind, HONEST[kind])


@pytest.mark.parametrize("kind", HONEST)
def test_every_field_rejects_invalid_values(kind: int) -> None:
    for at, name in enumerate(FIELDS[kind]):
        if kind == peer_messages.ACL_UPDATE:
            continue  # zray/net/acl.py validates it.
        wrong = [1.5, b"x", "no such thing", -2, 1 << 63, [[]], {"a": b""}, {1: 2}]
        for value in wrong:
            fields = list(HONEST[kind])
            if (
                (type(value) is type(fields[at]) and type(value) in (str, bytes))
                or (
                    kind in (peer_messages.REQUEST_WORKER, peer_messages.WORKER_GRANTED)
                    and fields[at] in ([], {})
                )
                or (name, value) in ANYTHING_GOES
            ):
                continue  # The field accepts any value of this type.
            fields[at] = value
            with pytest.raises(BreachError, match=f"field '{name}'|not the sender's"):
                _check(kind, fields)


@pytest.mark.parametrize("kind", sorted(set(HONEST) - {peer_messages.LINEAGE}))
def test_a_wrong_payload_count_is_rejected(kind: int) -> None:
    count = (
        2
        if kind in (peer_messages.LOCATE_REPLY, peer_messages.VALUE, peer_messages.TRANSFER)
        else 1 - payloads_of(kind)
    )  # One value, or none.
    with pytest.raises(BreachError, match="payloads"):
        _check(kind, HONEST[kind], count)


@pytest.mark.parametrize("name", GREETING)
def test_a_handshake_with_a_missing_or_invalid_field_is_rejected(name: str) -> None:
    lacking = {key: value for key, value in GREETING.items() if key != name}
    with pytest.raises(BreachError):
        _check(peer_messages.LINK_HELLO, [lacking])
    for value in (1.5, b"x", [["x"]], {1: 1}):
        with pytest.raises(BreachError):
            _check(peer_messages.LINK_HELLO, [GREETING | {name: value}])


@pytest.mark.parametrize(
    "address",
    ["", "tcp://", "ipc:///tmp/x", "tcp://a;tcp://b:1", "tcp://a:b", "tcp://*:1", "x" * 999],
)
def test_a_handshake_with_an_invalid_address_is_rejected(address: str) -> None:
    for greeting in (
        GREETING | {"address": address},
        GREETING | {"bulk": [address, b"name"]},
    ):
        with pytest.raises(BreachError):
            _check(peer_messages.LINK_HELLO, [greeting])


def replaced(value: Any, old: bytes, new: bytes) -> Any:
    """Replace the ids of node ``old`` with those of ``new``, recursively."""
    match value:
        case bytes():
            return new[:4] + value[4:] if value[:4] == old[:4] else value
        case str():
            return value.replace(old[:4].hex(), new[:4].hex())
        case list():
            return [replaced(each, old, new) for each in value]
        case dict():
            return {key: replaced(each, old, new) for key, each in value.items()}
        case _:
            return value


@pytest.mark.parametrize("kind", sorted(set(HONEST) - SPEAKS_FOR_ALL))
def test_a_message_may_name_only_ids_of_its_sender_and_receiver(kind: int) -> None:
    for node in (THEIRS, OURS):
        fields = replaced(HONEST[kind], node, OTHER)
        if fields == HONEST[kind] or (kind == peer_messages.STORED_AT and node == THEIRS):
            continue
        with pytest.raises(BreachError, match="not the sender's"):
            _check(kind, fields)


def test_a_peer_cannot_send_an_offset_into_the_local_store() -> None:
    stored = outcome.stored(0, 100)
    for found in (stored, outcome.with_refs([], stored), outcome.with_refs([], b""), b"\x04junk"):
        row = [_object(THEIRS), found, -1, []]
        with pytest.raises(BreachError):
            _check(peer_messages.LOCATE_REPLY, [[row]])
    _check(
        peer_messages.LOCATE_REPLY, [[[_object(THEIRS), outcome.with_refs([], b"\x80"), -1, []]]]
    )


@pytest.mark.parametrize(("kind", "name"), [(kind_of(messages.Stop), "59"), (9999, "9999")])
def test_process_messages_and_unknown_kinds_are_rejected_on_a_link(kind: int, name: str) -> None:
    with pytest.raises(BreachError, match=f"{name} is not for a node"):
        check_link_message([1, kind, 0, "now"], 0, THEIRS, OURS)


_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=20)
    | st.binary(max_size=20)
    | st.sampled_from([OURS, THEIRS, OTHER, _object(OURS), _object(THEIRS), _job(THEIRS)]),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text(max_size=8) | st.integers(0, 9), inner, max_size=4)
    ),
    max_leaves=12,
)


@given(kind=st.sampled_from(sorted(HONEST)), data=st.data())
def test_arbitrary_fields_pass_or_raise_a_breach_error(kind: int, data: st.DataObject) -> None:
    fields = [data.draw(_values | st.just(honest)) for honest in HONEST[kind]]
    try:
        check_link_message([1, kind, 0, *fields], data.draw(st.integers(0, 2)), THEIRS, OURS)
    except BreachError:
        return
