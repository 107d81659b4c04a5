"""Authorizes GCS commands by the role of the sender's key.

- A node may issue every command.
- A client, which is the node of a remote driver, may read, write the key-value table and upload
  code. It may join without resources and manage its own jobs and actors.
- A gateway may read, join without resources and manage its own jobs.

Only nodes may read the authorized keys, and only authorities and the node that runs this GCS
process may change them. A forbidden command is replaced by REFUSED, which uses up its sequence
number and returns an error, so the session continues.
"""

from collections.abc import Callable

from zray.errors import RemoteProtocolError
from zray.protocol.codec import encode, kinds_of, name_of
from zray.protocol.detached_jobs import LOG_PREFIX, NAMESPACE
from zray.protocol.journal_records import ENDED, RECORD_PREFIX, tombstone_key
from zray.protocol.roles import Role, may_claim

from . import commands, wire
from .apply_deaths import NODE_PREFIX_BYTES, job_key
from .commands import KEYS_TABLE, Command, decode_command
from .read_leases import TOPIC_ROWS

SessionIdentity = tuple[bytes, str]
"""The node that a session is bound to (b"": none) and the role that it joined with."""

_Kinds = frozenset[type[Command]]
_SESSION = _Kinds(
    (
        commands.SessionOpen,
        commands.Noop,
        commands.Join,
        commands.Leave,
        commands.JobStart,
        commands.JobFinish,
    )
)
_READS = _Kinds((*kinds_of(commands.Read), *kinds_of(commands.Soft))) - {
    commands.Load,  # Clients and gateways have no resources, so they report no load.
    commands.ReadBarrier,
    commands.Backup,
    commands.Voters,
    commands.VoterLead,
}
_KEY_VALUE = _Kinds((commands.KvPut, commands.KvDelete, commands.ReadBarrier))
_WORK = _Kinds((commands.FunctionChunk, commands.FunctionPut, commands.Transact))
_ACTORS = _Kinds(
    (
        commands.ActorRegister,
        commands.ActorUpdate,
        commands.ActorEnd,
        commands.NameRelease,
        commands.JournalUpdate,
    )
)

_NamesTable = commands.Get | commands.Range | commands.Watch | commands.Unwatch
_KEYS_TABLE_BYTES = KEYS_TABLE.encode()
"""The name without its msgpack header, because a sender may choose a longer header."""

_ALLOWED: dict[Role, _Kinds] = {
    Role.CLIENT: _SESSION | _READS | _KEY_VALUE | _WORK | _ACTORS,
    Role.GATEWAY: _SESSION | _READS,
}


def may_issue(role: Role, command: Command) -> bool:
    """Return whether a role may issue a command at all, regardless of its fields."""
    return role is Role.NODE or type(command) in _ALLOWED[role]


class Permissions:
    """Filters the messages of clients and gateways.

    Args:
        session_identity: returns the node and the role that a session is bound to.
    """

    def __init__(self, session_identity: Callable[[bytes], SessionIdentity]) -> None:
        self._session_identity = session_identity

    def authorize(self, role: Role, frame: bytes, *, may_change_keys: bool = True) -> bytes:
        """Return the message with each forbidden or malformed command replaced by REFUSED.

        Args:
            role: the role of the sender's key.
            may_change_keys: whether a sender with the role NODE may change the authorized keys.

        Raises:
            RemoteProtocolError: the message is malformed, uses a node's session, or has a forbidden
                soft command.
        """
        if role is Role.NODE and (may_change_keys or _KEYS_TABLE_BYTES not in frame):
            return frame
        message = wire.decode_to_gcs(frame)
        node, joined_as = self._session_identity(message.session)
        if role is not Role.NODE and node and joined_as not in (Role.CLIENT, Role.GATEWAY):
            raise RemoteProtocolError(f"a {role} may not use the session of a node")
        for position, packed in enumerate(message.packed):
            try:
                reason = _refusal_reason(role, node, decode_command(packed))
            except RemoteProtocolError as error:
                reason = str(error)
            if reason and isinstance(message, wire.Soft):
                raise RemoteProtocolError(reason)
            if reason:
                message.packed[position] = encode(commands.Refused(reason))
        return encode(message)


def _refusal_reason(role: Role, node: bytes, command: Command) -> str:
    """Return the reason why a command is refused, or "" if it is allowed."""
    tables = {table for _op, table, *_rest in _operations(command)}
    if role is Role.NODE:
        return "only authorities may change the list of keys" if KEYS_TABLE in tables else ""
    if isinstance(command, commands.Transact):
        tables.update(table for table, *_rest in command.compare)
    elif isinstance(command, _NamesTable):
        tables.add(command.table)
    if KEYS_TABLE in tables:
        return f"a {role} may not read the list of keys"
    name = name_of(type(command))
    if not may_issue(role, command):
        return f"{name} is refused to the key of a {role}"
    reads_any_row = "kv" in tables and not (
        isinstance(command, commands.Range | commands.Watch | commands.Unwatch)
        and command.prefix == TOPIC_ROWS
    )
    if role is Role.GATEWAY and (reads_any_row or _gets_job_output(command)):
        return "a gateway may not read the output of jobs"
    is_own = _is_own(role, node, command)
    if is_own is not None and not node and not isinstance(command, commands.Join):
        # This also applies if JOIN precedes it in the same message, because JOIN may be refused.
        return f"{name} is refused to a {role} before it has joined"
    refusal = f"{name} is refused to a {role}, except for itself and its own jobs and actors"
    return refusal if is_own is False else ""


def _operations(command: Command) -> commands.Rows:
    return [*command.success, *command.failure] if isinstance(command, commands.Transact) else []


def _gets_job_output(command: Command) -> bool:
    return (
        isinstance(command, commands.KvGet)
        and command.namespace == NAMESPACE
        and command.key.startswith(LOG_PREFIX)
    )


def _is_own(role: Role, node: bytes, command: Command) -> bool | None:
    """Return whether a command concerns only what the node owns, or None if it needs no owner."""
    prefix, is_own = node[:NODE_PREFIX_BYTES], None
    match command:
        case commands.Join():
            claimed = Role(command.role)
            is_modest = not command.resources and claimed is not Role.NODE
            is_own = node in (b"", command.node_id) and is_modest and may_claim(role, claimed)
        case commands.Leave():
            is_own = command.node_id == node
        case commands.JobStart(record) | commands.ActorRegister(record):
            ids = (record.get("job_id", b""), record.get("actor_id", node))
            is_here = record.get("node_id", node) == node
            is_own = is_here and all(each.startswith(prefix) for each in ids)
        case commands.ActorUpdate(actor, changes):
            is_own = actor.startswith(prefix) and changes.get("node_id", node) == node
        case commands.ActorEnd(own) | commands.NameRelease(holder=own) | commands.JobFinish(own):
            is_own = own.startswith(prefix)
        case commands.JournalUpdate():
            # A client may kill any actor, also one that awaits revival.
            is_own = command.changes == {"state": ENDED}
        case commands.Transact():
            # A client may write the rows of its own jobs, and delete the state of durable actors.
            is_own = all(
                op == "get"
                or (table == "cluster" and key.startswith(job_key(prefix)))
                or ((op, table) == ("delete", "cluster") and key.startswith(RECORD_PREFIX))
                or (op, table, key, *value) == ("put", "cluster", tombstone_key(key), b"")
                for op, table, key, *value in _operations(command)
            )
        case _:
            pass
    return is_own
