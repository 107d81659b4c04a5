"""Tests which GCS commands clients and gateways may send, by role, field and session."""

from typing import Any

import pytest
from msgspec.structs import replace

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.apply_deaths import job_key
from zray.brokers.gcs.commands import decode_command
from zray.brokers.gcs.permissions import Permissions
from zray.errors import RemoteProtocolError
from zray.protocol.codec import encode, kind_of, name_of
from zray.protocol.packing import unpack_plain
from zray.protocol.roles import Role

OWN, NODE = b"v" * 4 + bytes(4), b"n" * 4 + bytes(4)
DRIVER, OTHER = OWN[:4] + b"driv", NODE[:4] + b"driv"
SESSION = b"s" * 16
JOIN = gcs_commands.Join(OWN, {}, {}, {}, "", 1, "client")
READ = gcs_commands.KvGet("", b"k")


def frame(*commands: Any) -> bytes:
    return encode(wire.Commands(SESSION, 1, 1, [encode(each) for each in commands]))


def names(screened: bytes) -> list[str]:
    """Return the names of the commands that remain in a screened message."""
    return [name_of(type(decode_command(each))) for each in wire.decode_to_gcs(screened).packed]


def fresh() -> Permissions:
    return Permissions(lambda _session: (b"", ""))


def joined(role: str = "client") -> Permissions:
    return Permissions(lambda _session: (OWN, role))


ITS_OWN = [
    READ,
    gcs_commands.KvPut("", b"k", b"v", True),
    gcs_commands.FunctionPut(b"h" * 16, 1, b"c"),
    gcs_commands.Leave(OWN, 1),
    gcs_commands.JobStart({"job_id": DRIVER}),
    gcs_commands.JobFinish(DRIVER, "failed", 1.0, "", None),
    gcs_commands.ActorRegister(
        {"class_id": b"c", "actor_id": DRIVER + bytes(8), "job_id": DRIVER, "node_id": OWN}
    ),
    gcs_commands.ActorUpdate(DRIVER + bytes(8), {"state": "dead"}),
    gcs_commands.ActorEnd(DRIVER + bytes(8), True),
    gcs_commands.JournalUpdate(b"journal\0k", OTHER + bytes(8), {"state": "ended"}),
    gcs_commands.Transact([], [["delete", "cluster", b"journal\0k"]], []),
    gcs_commands.NameRelease("namespace", "name", DRIVER + bytes(8)),
    gcs_commands.Transact([], [["put", "cluster", job_key(DRIVER), b"x"]], []),
]
OF_OTHERS = [
    gcs_commands.Leave(NODE, 1),
    gcs_commands.Successor(OWN, 1, NODE),
    gcs_commands.Join(NODE, {}, {}, {}, "", 1, "client"),
    gcs_commands.Join(OWN, {}, {"CPU": 1.0}, {}, "", 1, "client"),
    gcs_commands.Join(OWN, {}, {}, {}, "", 1, "node"),
    gcs_commands.JobStart({"job_id": OTHER}),
    gcs_commands.JobFinish(OTHER, "failed", 1.0, "", None),
    gcs_commands.ActorRegister({"class_id": b"c", "actor_id": OTHER + bytes(8), "job_id": DRIVER}),
    gcs_commands.ActorRegister(
        {"class_id": b"c", "actor_id": DRIVER + bytes(8), "job_id": DRIVER, "node_id": NODE}
    ),
    gcs_commands.ActorUpdate(OTHER + bytes(8), {"state": "dead"}),
    gcs_commands.JournalUpdate(b"journal\0k", OTHER + bytes(8), {"holders": []}),
    gcs_commands.Transact([], [["put", "cluster", b"journal\0k", b""]], []),
    gcs_commands.Transact([], [["delete", "cluster", b"journal-catalog"]], []),
    gcs_commands.ActorEnd(OTHER + bytes(8), False),
    gcs_commands.NameRelease("namespace", "name", OTHER + bytes(8)),
    gcs_commands.ActorUpdate(DRIVER + bytes(8), {"node_id": NODE}),
    gcs_commands.Transact([], [["put", "cluster", job_key(OTHER), b"x"]], []),
    gcs_commands.Transact([], [], [["delete", "kv", b"x"]]),
    gcs_commands.NodeDied(NODE, 1, ""),
]


@pytest.mark.parametrize("command", ITS_OWN, ids=lambda each: name_of(type(each)))
def test_a_client_may_act_on_itself_and_its_own_jobs_and_actors(command: Any) -> None:
    sent = frame(READ, command)
    assert joined().authorize(Role.CLIENT, sent) == sent


@pytest.mark.parametrize("command", OF_OTHERS, ids=repr)
def test_a_client_command_about_others_is_rejected_at_any_position_in_a_message(
    command: Any,
) -> None:
    decode_command(encode(command))  # The refusal must not be due to its form.
    found = names(joined().authorize(Role.CLIENT, frame(READ, command, READ)))
    assert found == ["KV_GET", "REFUSED", "KV_GET"]
    assert joined().authorize(Role.NODE, frame(command)) == frame(command)


@pytest.mark.parametrize("command", [each for each in ITS_OWN[1:] if "Job" not in repr(each)])
def test_a_gateway_may_only_read_join_and_leave(command: Any) -> None:
    allowed = ["LEAVE"] if isinstance(command, gcs_commands.Leave) else ["REFUSED"]
    assert names(joined("gateway").authorize(Role.GATEWAY, frame(command))) == allowed


def test_a_gateway_cannot_join_as_a_client() -> None:
    assert names(fresh().authorize(Role.GATEWAY, frame(JOIN))) == ["REFUSED"]
    as_gateway = replace(JOIN, role="gateway")
    assert names(fresh().authorize(Role.GATEWAY, frame(as_gateway))) == ["JOIN"]
    assert names(fresh().authorize(Role.CLIENT, frame(as_gateway))) == ["JOIN"]


def test_a_client_owns_nothing_before_it_has_joined() -> None:
    job = gcs_commands.JobStart({"job_id": DRIVER})
    permissions = fresh()
    assert names(permissions.authorize(Role.CLIENT, frame(job))) == ["REFUSED"]
    # A preceding JOIN is not enough: it may name an existing node, and the GCS may reject it.
    assert names(permissions.authorize(Role.CLIENT, frame(JOIN, job))) == ["JOIN", "REFUSED"]
    assert names(permissions.authorize(Role.CLIENT, frame(job))) == ["REFUSED"]
    assert names(joined().authorize(Role.CLIENT, frame(JOIN, job))) == ["JOIN", "JOB_START"]


@pytest.mark.parametrize("role", ["node", "", "king"])
def test_a_client_cannot_use_the_session_of_a_node(role: str) -> None:
    with pytest.raises(RemoteProtocolError, match="session of a node"):
        joined(role).authorize(Role.CLIENT, frame(READ))


@pytest.mark.parametrize("malicious", [[], "KV_GET", {}, ["KV_GET"], [1, []], ["KV_GET", 1]])
def test_an_entry_that_is_not_a_command_is_refused(malicious: Any) -> None:
    assert names(joined().authorize(Role.CLIENT, frame(READ, malicious))) == ["KV_GET", "REFUSED"]


@pytest.mark.parametrize("command", ITS_OWN[3:], ids=lambda each: name_of(type(each)))
def test_malformed_fields_do_not_crash_the_permission_check(command: Any) -> None:
    shapes = [(), (None,), (1, 2, 3, 4), ([],), ({},)]
    for fields in shapes:
        sent = frame([kind_of(type(command)), *fields])
        assert names(joined().authorize(Role.CLIENT, sent)) == ["REFUSED"]


def test_only_heartbeats_and_watches_are_allowed_as_unsequenced_commands() -> None:
    beat = encode(wire.Soft(SESSION, 1, [encode(gcs_commands.Renew(1.0, 0.0, None))]))
    assert fresh().authorize(Role.GATEWAY, beat) == beat
    for other in (gcs_commands.NodeEnds(), gcs_commands.Load(b"row")):
        with pytest.raises(RemoteProtocolError):
            fresh().authorize(Role.CLIENT, encode(wire.Soft(SESSION, 1, [encode(other)])))


def test_only_nodes_read_the_acl_and_only_authorities_write_it() -> None:
    write = gcs_commands.Transact(
        [["keys", b"list", "missing", None]], [["put", "keys", b"list", b""]], []
    )
    read = gcs_commands.Range("keys", b"", 1, b"")
    of_kv = gcs_commands.KvPut("keys", b"keys", b"", True)
    sent = frame(write, read, of_kv)
    assert joined("node").authorize(Role.NODE, sent) == sent
    found = joined("node").authorize(Role.NODE, sent, may_change_keys=False)
    assert names(found) == ["REFUSED", "RANGE", "KV_PUT"]
    assert names(joined().authorize(Role.CLIENT, sent)) == ["REFUSED", "REFUSED", "KV_PUT"]
    watch = encode(wire.Soft(SESSION, 1, [encode(gcs_commands.Watch("keys", b"", 1))]))
    with pytest.raises(RemoteProtocolError, match="a gateway may not read"):
        joined("gateway").authorize(Role.GATEWAY, watch)


def test_an_alternative_encoding_of_the_table_name_does_not_bypass_the_acl_check() -> None:
    put = encode(gcs_commands.Transact([], [["put", "keys", b"list", b""]], []))
    longer = put.replace(b"\xa4keys", b"\xd9\x04keys")
    assert unpack_plain(longer) == unpack_plain(put)
    sent = encode(wire.Commands(SESSION, 1, 1, [longer]))
    assert names(joined("node").authorize(Role.NODE, sent, may_change_keys=False)) == ["REFUSED"]


def test_a_gateway_may_list_detached_jobs_but_not_read_their_output() -> None:
    record, output = (gcs_commands.KvGet("zray.jobs", key) for key in (b"job/ab", b"log/ab/0"))
    sent = frame(record, output, gcs_commands.Range("kv", b"", 10, b""))
    assert names(joined("gateway").authorize(Role.GATEWAY, sent)) == ["KV_GET", *["REFUSED"] * 2]
    assert joined().authorize(Role.CLIENT, sent) == sent
