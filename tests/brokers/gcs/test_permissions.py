"""Tests which GCS commands clients and gateways may send, by role, field and session."""

from __future__ import annotations

from typing import Any

import pytest

from zray.brokers.gcs.apply_deaths import job_key
from zray.brokers.gcs.permissions import Permissions
from zray.brokers.gcs.wire import COMMANDS, SOFT, pack, unpack
from zray.errors import RemoteProtocolError
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.roles import Role

OWN, NODE = b"v" * 4 + bytes(4), b"n" * 4 + bytes(4)
DRIVER, OTHER = OWN[:4] + b"driv", NODE[:4] + b"driv"
SESSION = b"s" * 16
JOIN: tuple[str, tuple[Any, ...]] = ("JOIN", (OWN, {}, {}, {}, "", 1, "client"))
READ = ("KV_GET", ("", b"k"))


def frame(*commands: Any) -> bytes:
    return pack(COMMANDS, SESSION, 1, 1, [packb(each) for each in commands])


def names(screened: bytes) -> list[str]:
    """Return the names of the commands that remain in a screened message."""
    _kind, fields = unpack(screened, to_gcs=True)
    return [unpack_plain(packed)[0] for packed in fields[-1]]


def fresh() -> Permissions:
    return Permissions(lambda _session: (b"", ""))


def joined(role: str = "client") -> Permissions:
    return Permissions(lambda _session: (OWN, role))


ITS_OWN: list[tuple[Any, ...]] = [
    READ,
    ("KV_PUT", ("", b"k", b"v", True)),
    ("FUNCTION_PUT", (b"h" * 16, 1, b"c")),
    ("LEAVE", (OWN, 1)),
    ("JOB_START", ({"job_id": DRIVER},)),
    ("JOB_FINISH", (DRIVER, "failed", 1.0, "", None)),
    ("ACTOR_REGISTER", ({"actor_id": DRIVER + bytes(8), "job_id": DRIVER, "node_id": OWN},)),
    ("ACTOR_UPDATE", (DRIVER + bytes(8), {"state": "dead"})),
    ("ACTOR_END", (DRIVER + bytes(8), True)),
    ("JOURNAL_UPDATE", (b"journal\0k", OTHER + bytes(8), {"state": "ended"})),
    ("TRANSACT", ([], [["delete", "cluster", b"journal\0k"]], [])),
    ("NAME_RELEASE", ("namespace", "name", DRIVER + bytes(8))),
    ("TRANSACT", ([], [["put", "cluster", job_key(DRIVER), b"x"]], [])),
]
OF_OTHERS: list[tuple[Any, ...]] = [
    ("LEAVE", (NODE, 1)),
    ("SUCCESSOR", (OWN, 1, NODE)),
    ("JOIN", (NODE, {}, {}, {}, "", 1, "client")),
    ("JOIN", (OWN, {}, {"CPU": 1.0}, {}, "", 1, "client")),
    ("JOIN", (OWN, {}, {}, {}, "", 1, "node")),
    ("JOB_START", ({"job_id": OTHER},)),
    ("JOB_FINISH", (OTHER, "failed", 1.0, "", None)),
    ("ACTOR_REGISTER", ({"actor_id": OTHER + bytes(8), "job_id": DRIVER},)),
    ("ACTOR_REGISTER", ({"actor_id": DRIVER + bytes(8), "job_id": DRIVER, "node_id": NODE},)),
    ("ACTOR_UPDATE", (OTHER + bytes(8), {"state": "dead"})),
    ("JOURNAL_UPDATE", (b"journal\0k", OTHER + bytes(8), {"holders": []})),
    ("TRANSACT", ([], [["put", "cluster", b"journal\0k", b""]], [])),
    ("TRANSACT", ([], [["delete", "cluster", b"journal-catalog"]], [])),
    ("ACTOR_END", (OTHER + bytes(8), False)),
    ("NAME_RELEASE", ("namespace", "name", OTHER + bytes(8))),
    ("ACTOR_UPDATE", (DRIVER + bytes(8), {"node_id": NODE})),
    ("TRANSACT", ([], [["put", "cluster", job_key(OTHER), b"x"]], [])),
    ("TRANSACT", ([], [], [["delete", "kv", b"x"]])),
    ("NAME_CLAIM", ("", "n", DRIVER + bytes(8))),
    ("NODE_DIED", (NODE, 1, "")),
    ("REFUSED_BY", ()),
]


@pytest.mark.parametrize("command", ITS_OWN, ids=lambda each: each[0])
def test_a_client_may_act_on_itself_and_its_own_jobs_and_actors(command: Any) -> None:
    sent = frame(READ, command)
    assert joined().authorize(Role.CLIENT, sent) == sent


@pytest.mark.parametrize("command", OF_OTHERS, ids=repr)
def test_a_client_command_about_others_is_rejected_at_any_position_in_a_message(
    command: Any,
) -> None:
    found = names(joined().authorize(Role.CLIENT, frame(READ, command, READ)))
    assert found == ["KV_GET", "REFUSED", "KV_GET"]
    assert joined().authorize(Role.NODE, frame(command)) == frame(command)


@pytest.mark.parametrize("command", [each for each in ITS_OWN[1:] if "JOB" not in each[0]])
def test_a_gateway_may_only_read_join_and_leave(command: Any) -> None:
    allowed = [command[0]] if command[0] == "LEAVE" else ["REFUSED"]
    assert names(joined("gateway").authorize(Role.GATEWAY, frame(command))) == allowed


def test_a_gateway_cannot_join_as_a_client() -> None:
    assert names(fresh().authorize(Role.GATEWAY, frame(JOIN))) == ["REFUSED"]
    as_gateway = ("JOIN", (*JOIN[1][:-1], "gateway"))
    assert names(fresh().authorize(Role.GATEWAY, frame(as_gateway))) == ["JOIN"]
    assert names(fresh().authorize(Role.CLIENT, frame(as_gateway))) == ["JOIN"]


def test_a_client_owns_nothing_before_it_has_joined() -> None:
    job = ("JOB_START", ({"job_id": DRIVER},))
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
def test_an_entry_that_is_not_a_command_invalidates_the_message(malicious: Any) -> None:
    with pytest.raises(RemoteProtocolError):
        joined().authorize(Role.CLIENT, frame(READ, malicious))


@pytest.mark.parametrize("command", ITS_OWN[3:], ids=lambda each: each[0])
def test_malformed_fields_do_not_crash_the_permission_check(command: Any) -> None:
    shapes: list[tuple[Any, ...]] = [(), (None,), (1, 2, 3, 4), ([],), ({},)]
    for fields in shapes:
        joined().authorize(Role.CLIENT, frame((command[0], fields)))


def test_only_heartbeats_and_watches_are_allowed_as_unsequenced_commands() -> None:
    beat = pack(SOFT, SESSION, 1, [packb(("RENEW", (1.0, None)))])
    assert fresh().authorize(Role.GATEWAY, beat) == beat
    for other in (("NODE_DIED", ()), ("LOAD", (b"row",))):
        with pytest.raises(RemoteProtocolError):
            fresh().authorize(Role.CLIENT, pack(SOFT, SESSION, 1, [packb(other)]))


def test_only_nodes_read_the_acl_and_only_authorities_write_it() -> None:
    write = (
        "TRANSACT",
        ([["keys", b"list", "missing", None]], [["put", "keys", b"list", b""]], []),
    )
    read = ("RANGE", ("keys", b"", 1, b""))
    of_kv = ("KV_PUT", ("keys", b"keys", b"", True))
    sent = frame(write, read, of_kv)
    assert joined("node").authorize(Role.NODE, sent) == sent
    found = joined("node").authorize(Role.NODE, sent, may_change_keys=False)
    assert names(found) == ["REFUSED", "RANGE", "KV_PUT"]
    assert names(joined().authorize(Role.CLIENT, sent)) == ["REFUSED", "REFUSED", "KV_PUT"]
    watch = pack(SOFT, SESSION, 1, [packb(("WATCH", ("keys", b"", 1)))])
    with pytest.raises(RemoteProtocolError, match="a gateway may not read"):
        joined("gateway").authorize(Role.GATEWAY, watch)


def test_an_alternative_encoding_of_the_table_name_does_not_bypass_the_acl_check() -> None:
    put = packb(("TRANSACT", ([], [["put", "keys", b"list", b""]], [])))
    longer = put.replace(b"\xa4keys", b"\xd9\x04keys")
    assert unpack_plain(longer) == unpack_plain(put)
    sent = pack(COMMANDS, SESSION, 1, 1, [longer])
    assert names(joined("node").authorize(Role.NODE, sent, may_change_keys=False)) == ["REFUSED"]


def test_a_gateway_may_list_detached_jobs_but_not_read_their_output() -> None:
    record, output = (("KV_GET", ("zray.jobs", key)) for key in (b"job/ab", b"log/ab/0"))
    sent = frame(record, output, ("RANGE", ("kv", b"", 10, b"")))
    assert names(joined("gateway").authorize(Role.GATEWAY, sent)) == ["KV_GET", *["REFUSED"] * 2]
    assert joined().authorize(Role.CLIENT, sent) == sent
