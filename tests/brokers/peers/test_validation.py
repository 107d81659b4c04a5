"""Tests the validation of every field of every peer message, including id ownership.

The tests start from a valid message of each kind and substitute invalid values and foreign ids.
"""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.wire import forged_peer
from zray.brokers.peers.validation import (
    BreachError,
    check_ids,
    decode,
)
from zray.protocol import messages, outcome, peer_messages
from zray.protocol.codec import kind_of, kinds_of

pytestmark = pytest.mark.slow

OURS, THEIRS, OTHER = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))
FIELDS = {kind: kind.__struct_fields__ for kind in kinds_of(peer_messages.PeerMessage)}
FIELDS[peer_messages.LinkHello] = ("details",)


def _process(node: bytes) -> bytes:
    return node[:4] + b"\0\0\0\7"


def _object(node: bytes) -> bytes:
    return _process(node) + bytes(8)


def _job(node: bytes) -> str:
    return _process(node).hex()


LOAD = [THEIRS, 1, 1, {"CPU": 10_000}, {}, {"zone": "a"}, 0, 0, 0, 0, "ALIVE", "3.12"]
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
    "namespace": "",
    "class": "Class",
    "restarts": -1,
    "detached": True,
    "isolation": "process",
    "env": {"A": "b"},
    "placement": {},
    "resources": {},
}
CALL = [_object(OTHER), 7, "method", 1, b"arguments"]
HONEST: dict[type, list[Any]] = {
    peer_messages.LinkHello: [GREETING],
    peer_messages.Offer: [LOAD],
    peer_messages.Relay: [],
    peer_messages.RequestWorker: [
        1,
        {"CPU": 1},
        {},
        [["A", "b"]],
        False,
        True,
        False,
        True,
        _process(OURS),
        0.5,
        True,
    ],
    peer_messages.WorkerGranted: [1, _process(THEIRS), 77, ["0"], LOAD],
    peer_messages.ReturnWorker: [_process(OURS), False],
    peer_messages.RevokeWorker: [_process(THEIRS), True],
    peer_messages.ToWorker: [_process(OURS)],
    peer_messages.ControlWorker: [_process(OURS), b"packed"],
    peer_messages.CancelAtWorker: [_process(OURS), _process(THEIRS), 1, 0, True, False],
    peer_messages.Stopping: [],
    peer_messages.KillWorker: [_process(OURS)],
    peer_messages.FromWorker: [_process(THEIRS), b"packed"],
    peer_messages.WorkerDied: [
        _process(THEIRS),
        "it was killed",
        {_object(OURS): {_process(OTHER): 7}},
        True,
        True,
    ],
    peer_messages.ProbeWorker: [_process(OURS)],
    peer_messages.Stopped: [_process(THEIRS)],
    peer_messages.JournalDelete: [_object(THEIRS)],
    peer_messages.ReplicateJournal: [_object(THEIRS)],
    peer_messages.ReplicateActor: [
        *(_object(THEIRS), _process(THEIRS), bytes(16), ACTOR, b"arguments", 1, -1),
        *([_process(OURS), 77], OTHER),
        {"job": _job(THEIRS), "cwd": None, "path": []},
        *(True, [12.5, 3.5]),
    ],
    peer_messages.ForgetActor: [_object(THEIRS)],
    peer_messages.FailoverWorkers: [THEIRS, [_process(OURS)]],
    peer_messages.JournalPart: [_object(OURS), 1, True, 4096, 7, 8, 1, [2]],
    peer_messages.JournalRestore: [_object(THEIRS), 1, False, 4096, 7, 8, 1, [2]],
    peer_messages.JournalRestored: [_object(OURS)],
    peer_messages.JournalPartAck: [_object(THEIRS), 1, 5000, 7, 8],
    peer_messages.JournalRefused: [_object(THEIRS), "No space left on device"],
    peer_messages.LinkJournal: [1, _object(THEIRS), "catalog", b"record"],
    peer_messages.FetchJournal: [1, _object(THEIRS), False],
    peer_messages.JournalCopy: [_object(OURS), 1, True, 4096, 7, 8, 1, [2]],
    peer_messages.CompareJournal: [1, b"record"],
    peer_messages.JournalCompared: [1, 7, False],
    peer_messages.JournalLinked: [1, ""],
    peer_messages.ProbeConsumer: [_process(OURS), 5, _process(THEIRS)],
    peer_messages.JobEnded: [_job(THEIRS)],
    peer_messages.Output: [_job(OURS), [["worker 7", False, "text"]]],
    peer_messages.OutputProbe: [1],
    peer_messages.FlushOutput: [1, _job(THEIRS)],
    peer_messages.OutputAck: [1],
    peer_messages.DeadlockWarning: [_process(OURS), ["subject"], ["text"]],
    peer_messages.CodeRequest: [bytes(16), _job(OURS)],
    peer_messages.PinCode: [_job(OURS), [bytes(16)]],
    peer_messages.FindCode: [1, [bytes(16)], 1, True],
    peer_messages.CodeFound: [1, [bytes(16)]],
    peer_messages.OwnedJob: [bytes(16), {"job": _job(THEIRS), "cwd": None, "path": []}],
    peer_messages.Code: [bytes(16), b"code", {"job": _job(THEIRS), "cwd": None, "path": []}],
    peer_messages.StoredAt: [_object(OURS), -1, _process(OURS), [], b"", False],
    peer_messages.Accept: [_object(THEIRS), b"", False],
    peer_messages.LocateRemote: [[_object(OURS)], 0],
    peer_messages.LocateReply: [[[_object(THEIRS), b"\x80", -1, [OTHER]]]],
    peer_messages.Value: [_object(OURS)],
    peer_messages.Push: [_object(OURS), b""],
    peer_messages.AddRefAck: [3],
    peer_messages.CopyDropped: [[_object(OURS)]],
    peer_messages.AclUpdate: [{"keys": []}],
    peer_messages.Lineage: [1, _job(OTHER), [0, 3], 1 << 30],
    peer_messages.LineageAck: [_job(OTHER), 3],
    peer_messages.LineageEnded: [1, _job(OTHER)],
    peer_messages.RenewActorLease: [1.5],
    peer_messages.ActorLeaseRenewed: [1.5, 3],
    peer_messages.WorkersExited: [],
    peer_messages.ActorRequest: [1, _object(OURS)],
    peer_messages.ActorReply: [1, 1, ""],
    peer_messages.HandOver: [
        *(1, _process(THEIRS)),
        [_object(OTHER), "Class", [[CALL, 0, -1, [_object(THEIRS)]]]],
        [[_object(THEIRS), [_object(OTHER)]]],
    ],
    peer_messages.HandOverReply: [1, "", False],
    peer_messages.KeptCalls: [_process(OURS), _process(OTHER), 1, [CALL]],
    peer_messages.CallsAnswered: [OURS, _process(OTHER), [7], _object(OTHER)],
    peer_messages.Refused: [1, "why"],
    peer_messages.FindHeld: [1, [_process(OTHER), _object(OTHER)]],
    peer_messages.Held: [1, [_process(OTHER)]],
    peer_messages.RequestLink: [1, _process(THEIRS), _process(OURS), b"", b"certificate"],
    peer_messages.LinkGranted: [1, bytes(16), 6383, b"certificate"],
    peer_messages.Evacuate: [[[_object(OURS), [_object(OTHER)]]]],
    peer_messages.Replicate: [[[_object(THEIRS), [_object(OTHER)], None]], True],
    peer_messages.ReplicateAck: [[_object(OURS)]],
    peer_messages.FailoverBegin: [[OTHER]],
    peer_messages.FailoverReport: [[OTHER], [[_object(OTHER), True, -1, b"\x80", b""]], True],
    peer_messages.FailoverDone: [[OTHER]],
    peer_messages.WithdrawRequest: [1],
    peer_messages.CancelDriver: [_process(OURS)],
    peer_messages.Drain: [30, False],
    peer_messages.Leaving: [["an actor"], 1.0],
    peer_messages.ShardReport: [
        [["shop", "carts", [OTHER], [[_object(THEIRS), 1, _process(OURS), False, True, True]]]]
    ],
    peer_messages.MoveShard: [_object(OURS), 1, OTHER],
    peer_messages.GroupRequest: ["PREPARE", bytes(16), 1, [[0, {"CPU": 1}]], "job", True],
    peer_messages.GroupReply: ["PREPARED", bytes(16), 1, True],
    peer_messages.GroupRemoved: [bytes(16), "it was removed"],
    peer_messages.GcsRequest: [0, 10],
    peer_messages.GcsReply: [0, 10],
    peer_messages.GcsRaft: ["tcp://10.0.0.2:1", 0, 10],
    peer_messages.GcsReplica: [True],
    peer_messages.Transfer: [b"header"],
    peer_messages.GcsLeader: [3, "tcp://10.0.0.2:1", ["tcp://10.0.0.2:1"]],
    peer_messages.ElectionDelayed: [],
    peer_messages.Query: [1, "tasks", {"limit": 3}],
    peer_messages.QueryRows: [1, [["row"]], 0, None, 1.5, 2],
    peer_messages.QueryNext: [1, 1],
    peer_messages.AddRef: [[_object(OURS)], False, False],
    peer_messages.RemoveRef: [[[_object(OURS), 1], [_object(THEIRS), 1]], []],
    peer_messages.WatchActor: [_object(OURS), False],
    peer_messages.KillActor: [_object(OURS), True, False],
    peer_messages.ActorState: [
        [[_object(THEIRS), "ALIVE", _process(OTHER), None, 1, b"", {_process(OURS): 7}]]
    ],
    peer_messages.ProcessDied: [_process(OTHER), "it was killed"],
}
SPEAKS_FOR_ALL = {
    peer_messages.RequestWorker,  # Refers to the sender's own request number.
    peer_messages.OwnedJob,  # The driver and the owner may be on any node.
    peer_messages.AddRefAck,
    peer_messages.AclUpdate,  # The sender's key decides.
    peer_messages.Relay,  # brokers/peers/relay.py checks the envelopes.
    peer_messages.RenewActorLease,
    peer_messages.ActorLeaseRenewed,
    peer_messages.WorkersExited,
    peer_messages.ActorReply,  # Refers to a request that was sent to the sender.
    peer_messages.HandOverReply,
    peer_messages.LinkGranted,
    peer_messages.FindCode,
    peer_messages.CodeFound,
    peer_messages.OutputProbe,
    peer_messages.OutputAck,
    peer_messages.FailoverBegin,  # The GCS names the successor.
    peer_messages.Replicate,  # May concern a dead node, and only asks to store a replica.
    peer_messages.JournalPart,  # Journal replication checks the executing node.
    peer_messages.FetchJournal,  # The handler checks that the sender owns or runs the actor.
    peer_messages.CompareJournal,  # Only reads a count.
    peer_messages.JournalCopy,  # Refers to a request that was sent to the sender.
    peer_messages.FailoverReport,  # Concerns objects of the dead nodes that it names.
    peer_messages.FailoverDone,
    peer_messages.WithdrawRequest,  # Refers to the sender's own request number.
    peer_messages.CancelDriver,  # Any member that may run code may end any job.
    peer_messages.Drain,
    peer_messages.Leaving,
    peer_messages.ShardReport,  # The order goes back to the sender.
    peer_messages.MoveShard,  # The receiver checks that the sender is the coordinator.
    peer_messages.GroupRequest,
    peer_messages.GroupReply,
    peer_messages.GroupRemoved,
    peer_messages.GcsRequest,
    peer_messages.GcsReply,
    peer_messages.GcsRaft,
    peer_messages.ElectionDelayed,  # Only keeps the receiver's actors paused for longer.
    peer_messages.GcsLeader,  # The term decides which report wins.
    peer_messages.Lineage,  # Concerns any job with tasks submitted on the sender.
    peer_messages.LineageAck,
    peer_messages.LineageEnded,
    peer_messages.ReplicateActor,  # Concerns its own and adopted actors.
    peer_messages.ForgetActor,
    peer_messages.Query,
    peer_messages.QueryRows,
    peer_messages.QueryNext,
    peer_messages.ProcessDied,  # A lessee knows of the death of a remote worker.
}


WITH_PAYLOADS = (
    peer_messages.Push,
    peer_messages.Relay,
    peer_messages.ToWorker,
    peer_messages.GcsRequest,
    peer_messages.GcsReply,
    peer_messages.GcsRaft,
)
WITH_TWO = (peer_messages.JournalPart, peer_messages.JournalRestore, peer_messages.JournalCopy)
ANYTHING_GOES = [
    ("calls_s", 1.5),
    ("stamp", 1.5),
    ("lease_s", 1.5),
    ("timeout_s", 1.5),
    ("queued_s", 1.5),
    ("arguments", {"a": b""}),
    ("rows", [[]]),
    ("error", "no such thing"),
    ("received_at", 1.5),
    ("sent_at", 1.5),
]


def payloads_of(kind: type) -> int:
    """Return the number of payloads that the tests use for a kind."""
    return 2 if kind in WITH_TWO else int(kind in WITH_PAYLOADS)


def _check(kind: type, fields: list[Any], payloads: int | None = None) -> None:
    """Pack, unpack and check a message."""
    count = payloads_of(kind) if payloads is None else payloads
    check_ids(decode(forged_peer(kind, *fields), count), [THEIRS], [OURS])


def test_every_peer_message_has_a_valid_example() -> None:
    assert FIELDS.keys() == HONEST.keys()


@pytest.mark.parametrize("kind", HONEST)
def test_unknown_trailing_fields_are_ignored(kind):
    known, longer = (forged_peer(kind, *HONEST[kind], *more) for more in ((), ("new", [1])))
    assert decode(longer, payloads_of(kind)) == decode(known, payloads_of(kind))


@pytest.mark.parametrize("kind", HONEST)
def test_valid_messages_are_accepted(kind: type) -> None:
    _check(kind, HONEST[kind])


@pytest.mark.parametrize("kind", HONEST)
def test_every_field_rejects_invalid_values(kind: type) -> None:
    for at, name in enumerate(FIELDS[kind]):
        if kind == peer_messages.AclUpdate:
            continue  # zray/net/acl.py validates it.
        wrong = [1.5, b"x", "no such thing", -2, 1 << 63, [[]], {"a": b""}, {1: 2}]
        for value in wrong:
            fields = list(HONEST[kind])
            if (
                (type(value) is type(fields[at]) and type(value) in (str, bytes))
                or (
                    kind in (peer_messages.RequestWorker, peer_messages.WorkerGranted)
                    and fields[at] in ([], {})
                )
                or (name, value) in ANYTHING_GOES
            ):
                continue  # The field accepts any value of this type.
            fields[at] = value
            with pytest.raises(
                BreachError, match=f"field '{name}'|malformed fields|not the sender's"
            ):
                _check(kind, fields)


@pytest.mark.parametrize("kind", sorted(set(HONEST) - {peer_messages.Lineage}, key=kind_of))
def test_a_wrong_payload_count_is_rejected(kind: type) -> None:
    count = (
        2
        if kind
        in (
            peer_messages.LocateReply,
            peer_messages.Value,
            peer_messages.Transfer,
        )
        else 1 - payloads_of(kind)
    )  # One value, or none.
    with pytest.raises(BreachError, match="payloads"):
        _check(kind, HONEST[kind], count)


@pytest.mark.parametrize("name", GREETING)
def test_a_handshake_with_a_missing_or_invalid_field_is_rejected(name: str) -> None:
    lacking = {key: value for key, value in GREETING.items() if key != name}
    with pytest.raises(BreachError):
        _check(peer_messages.LinkHello, [lacking])
    for value in (1.5, b"x", [["x"]], {1: 1}):
        with pytest.raises(BreachError):
            _check(peer_messages.LinkHello, [GREETING | {name: value}])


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
            _check(peer_messages.LinkHello, [greeting])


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


@pytest.mark.parametrize("kind", sorted(set(HONEST) - SPEAKS_FOR_ALL, key=kind_of))
def test_a_message_may_name_only_ids_of_its_sender_and_receiver(kind: type) -> None:
    for node in (THEIRS, OURS):
        fields = replaced(HONEST[kind], node, OTHER)
        if fields == HONEST[kind] or (kind == peer_messages.StoredAt and node == THEIRS):
            continue
        with pytest.raises(BreachError, match="not the sender's"):
            _check(kind, fields)


def test_a_peer_cannot_send_an_offset_into_the_local_store() -> None:
    stored = outcome.stored(0, 100)
    for found in (stored, outcome.with_refs([], stored), outcome.with_refs([], b""), b"\x04junk"):
        row = [_object(THEIRS), found, -1, []]
        with pytest.raises(BreachError):
            _check(peer_messages.LocateReply, [[row]])
    _check(peer_messages.LocateReply, [[[_object(THEIRS), outcome.with_refs([], b"\x80"), -1, []]]])


@pytest.mark.parametrize("kind", [kind_of(messages.Stop), 9999])
def test_process_messages_and_unknown_kinds_are_rejected_on_a_link(kind):
    with pytest.raises(BreachError, match="not a message for this receiver"):
        decode(msgpack.packb([kind, "now"]), 0)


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


@given(kind=st.sampled_from(list(HONEST)), data=st.data())
def test_arbitrary_fields_pass_or_raise_a_breach_error(kind: type, data: st.DataObject) -> None:
    fields = [data.draw(_values | st.just(honest)) for honest in HONEST[kind]]
    try:
        _check(kind, fields, data.draw(st.integers(0, 2)))
    except BreachError:
        return
