"""Authorizes GCS commands by the role of the sender's key.

- A node may issue every command.
- A client, which is the node of a remote driver, may read, write the key-value table and upload
  code. It may join without resources and manage its own jobs and actors.
- A gateway may read, join without resources and manage its own jobs.

Only nodes may read the authorized keys, and only authorities and the node that runs this GCS
process may change them. A forbidden command is replaced by REFUSED, which uses up its sequence
number and returns an error, so the session continues.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import RemoteProtocolError
from zray.protocol.detached_jobs import LOG_PREFIX, NAMESPACE
from zray.protocol.journal_records import ENDED, RECORD_PREFIX
from zray.protocol.packing import packb, unpack_plain
from zray.protocol.roles import Role, may_claim

from .apply_deaths import NODE_PREFIX_BYTES, job_key
from .code_gc import detached_key
from .commands import COMMANDS, KEYS_TABLE
from .wire import COMMANDS as NUMBERED
from .wire import pack, unpack

SessionIdentity = tuple[bytes, str]
"""The node that a session is bound to (b"": none) and the role that it joined with."""

_SESSION = frozenset(("SESSION_OPEN", "NOOP", "JOIN", "LEAVE", "JOB_START", "JOB_FINISH"))
_READS = frozenset(name for name, row in COMMANDS.items() if row.effect in ("read", "soft")) - {
    "LOAD",  # Clients and gateways have no resources, so they report no load.
    "BACKUP",
    "VOTERS",
    "VOTER_LEAD",
}
_KEY_VALUE = frozenset(("KV_PUT", "KV_DELETE"))
_WORK = frozenset(("FUNCTION_CHUNK", "FUNCTION_PUT", "TRANSACT"))
_ACTORS = frozenset(
    ("ACTOR_REGISTER", "ACTOR_UPDATE", "ACTOR_END", "NAME_RELEASE", "JOURNAL_UPDATE")
)

_TABLE_COMMANDS = frozenset(("GET", "RANGE", "WATCH", "UNWATCH", "TRANSACT"))
"""The commands whose fields name tables."""
_KEYS_TABLE_BYTES = KEYS_TABLE.encode()
"""The name without its msgpack header, because a sender may choose a longer header."""

_ALLOWED: dict[Role, frozenset[str]] = {
    Role.CLIENT: _SESSION | _READS | _KEY_VALUE | _WORK | _ACTORS,
    Role.GATEWAY: _SESSION | _READS,
}


def may_issue(role: Role, name: str) -> bool:
    """Return whether a role may issue a command at all, regardless of its fields."""
    return role is Role.NODE or name in _ALLOWED[role]


class Permissions:
    """Filters the messages of clients and gateways.

    Args:
        session_identity: returns the node and the role that a session is bound to.
    """

    def __init__(self, session_identity: Callable[[bytes], SessionIdentity]) -> None:
        self._session_identity = session_identity

    def authorize(self, role: Role, frame: bytes, *, may_change_keys: bool = True) -> bytes:
        """Return the message with each forbidden command replaced by REFUSED.

        Args:
            role: the role of the sender's key.
            may_change_keys: whether a sender with the role NODE may change the authorized keys.

        Raises:
            RemoteProtocolError: the message is malformed, uses a node's session, or has a forbidden
                soft command.
        """
        if role is Role.NODE and (may_change_keys or _KEYS_TABLE_BYTES not in frame):
            return frame
        kind, fields = unpack(frame, to_gcs=True)
        session = fields[0]
        node, joined_as = self._session_identity(session)
        if role is not Role.NODE and node and joined_as not in (Role.CLIENT, Role.GATEWAY):
            raise RemoteProtocolError(f"a {role} may not use the session of a node")
        screened: list[bytes] = []
        for packed in fields[-1]:
            name, arguments = _unpack_command(packed)
            reason = _refusal_reason(role, node, name, arguments)
            if reason and kind != NUMBERED:
                raise RemoteProtocolError(reason)
            screened.append(packb(("REFUSED", (reason,))) if reason else packed)
        return pack(kind, *fields[:-1], screened)


def _unpack_command(packed: bytes) -> tuple[str, list[Any]]:
    command = unpack_plain(packed)
    if (
        type(command) is not list
        or len(command) != 2
        or type(command[0]) is not str
        or type(command[1]) is not list
    ):
        raise RemoteProtocolError("a command is an array of its name and its fields")
    return command[0], command[1]


def _refusal_reason(role: Role, node: bytes, name: str, fields: list[Any]) -> str:
    """Return the reason why a command is refused, or "" if it is allowed."""
    if role is Role.NODE:
        writes = name == "TRANSACT" and _mentions_keys_table(fields[1:])
        return "only authorities may change the list of keys" if writes else ""
    if name in _TABLE_COMMANDS and _mentions_keys_table(fields):
        return f"a {role} may not read the list of keys"
    if role is Role.GATEWAY and _reads_job_output(name, fields):
        return "a gateway may not read the output of jobs"
    if name not in _ALLOWED[role]:
        return f"{name} is refused to the key of a {role}"
    check = _OWNERSHIP_CHECKS.get(name)
    if check is None:
        return ""
    if not node and name != "JOIN":
        # This also applies if JOIN precedes it in the same message, because JOIN may be refused.
        return f"{name} is refused to a {role} before it has joined"
    try:
        is_own = check(role, node, *fields)
    except (TypeError, ValueError, AttributeError, LookupError):
        return ""  # The command is malformed, which check_command() reports later.
    return (
        ""
        if is_own
        else f"{name} is refused to a {role}, except for itself and its own jobs and actors"
    )


def _reads_job_output(name: str, fields: list[Any]) -> bool:
    if name == "KV_GET":
        is_log = any(type(each) is bytes and each.startswith(LOG_PREFIX) for each in fields)
        return is_log and NAMESPACE in fields
    return name in _TABLE_COMMANDS and fields[:1] == ["kv"]


def _mentions_keys_table(fields: Any) -> bool:
    """Return whether the table of keys is named anywhere in these fields."""
    if type(fields) is list:
        return any(map(_mentions_keys_table, fields))
    return type(fields) is str and fields == KEYS_TABLE


# -- ownership checks ----------------------------------------------------------------------------


# Positions in an operation of TRANSACT. These checks see a row before its length is validated.
_OP, _TABLE, _KEY = range(3)


def _belongs_to(node: bytes, entity_id: Any) -> bool:
    return type(entity_id) is bytes and entity_id[:NODE_PREFIX_BYTES] == node[:NODE_PREFIX_BYTES]


def _join(role: Role, node: bytes, node_id: bytes, *fields: Any) -> bool:
    """Allow a join without resources, in the key's role or a less privileged one."""
    resources, claimed = fields[1], fields[-1]
    claimed_role = Role(claimed)
    return (
        node in (b"", node_id)
        and not resources
        and claimed_role is not Role.NODE
        and may_claim(role, claimed_role)
    )


def _leave(_role: Role, node: bytes, node_id: bytes, _incarnation: int) -> bool:
    return node_id == node


def _record(_role: Role, node: bytes, record: dict[str, Any]) -> bool:
    """Allow an actor or a job that belongs to one of the node's own processes."""
    is_own_actor = "actor_id" not in record or (
        _belongs_to(node, record["actor_id"]) and record.get("node_id", node) == node
    )
    return is_own_actor and _belongs_to(node, record.get("job_id"))


def _update(_role: Role, node: bytes, actor: bytes, changes: dict[str, Any]) -> bool:
    return _belongs_to(node, actor) and changes.get("node_id", node) == node


def _end(_role: Role, node: bytes, actor: bytes, _keeps_name: bool) -> bool:
    return _belongs_to(node, actor)


def _name(_role: Role, node: bytes, _namespace: str, _name: str, holder: bytes) -> bool:
    return _belongs_to(node, holder)


def _job_end(_role: Role, node: bytes, job: bytes, *_fields: Any) -> bool:
    return _belongs_to(node, job)


def _transact(_role: Role, node: bytes, *branches: list[list[Any]]) -> bool:
    """A client may write only the rows of its own jobs and detached actors, and delete the state
    of durable actors."""
    own = job_key(node[:NODE_PREFIX_BYTES]), detached_key(node[:NODE_PREFIX_BYTES])
    writes = [row for branch in branches[1:] for row in branch]
    return all(
        row[_OP] == "get"
        or (row[_TABLE] == "cluster" and row[_KEY].startswith(own))
        or (row[:_KEY] == ["delete", "cluster"] and row[_KEY].startswith(RECORD_PREFIX))
        for row in writes
    )


def _end_journal(_role: Role, _node: bytes, _key: bytes, _actor: bytes, changes: Any) -> bool:
    """A client may kill any actor, also one that awaits revival."""
    return bool(changes == {"state": ENDED})


_OWNERSHIP_CHECKS: dict[str, Callable[..., bool]] = {
    "JOIN": _join,
    "LEAVE": _leave,
    "ACTOR_REGISTER": _record,
    "ACTOR_UPDATE": _update,
    "ACTOR_END": _end,
    "NAME_RELEASE": _name,
    "JOURNAL_UPDATE": _end_journal,
    "JOB_START": _record,
    "JOB_FINISH": _job_end,
    "TRANSACT": _transact,
}
