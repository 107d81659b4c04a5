"""The table of GCS commands, and the validation of their fields.

Each command has a name, a validator for each field, a handler in apply.py, a description and one of
four effects:

    write     changes the tables; has a sequence number in its session and runs exactly once
    read      changes nothing; has a sequence number and runs at least once
    soft      sets state that is kept only in memory; has no sequence number or deduplication
    internal  is issued by the leader itself; is refused if a client sends it
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from zray.errors import GcsError, RemoteProtocolError
from zray.protocol.ids import OBJECT_ID_BYTES, PROCESS_ID_BYTES
from zray.protocol.journal_records import ENDED, LOST, RECORD_PREFIX
from zray.protocol.limits import NODE_LEASE_S_MIN
from zray.protocol.packing import packb
from zray.protocol.peer_validators import is_actor_spec
from zray.protocol.roles import PEER_ROLES
from zray.protocol.validators import is_count, is_flag, row_of

from ..raft.log import VOTER_ID_BYTES
from ..storage.store import CHANGES_MAX, Entry, State
from .apply import CHUNK_BYTES_MAX, FUNCTION_CHUNKS_MAX, HANDLERS, Handler
from .apply_deaths import NODE_PREFIX_BYTES, Applied
from .load_reports import ROW_BYTES_MAX
from .records import ActorRecord, JobRecord
from .wire import SESSION_BYTES, Check

OPEN_TABLES = frozenset(("kv", "groups", "ledgers", "checkpoints", "cluster"))
"""The tables that TRANSACT may write. Typed tables have dedicated commands that keep their
invariants."""

KEYS_TABLE = "keys"
"""The table of the cluster's authorized keys. permissions.py restricts access to it."""

TYPED_TABLES = frozenset(("nodes", "jobs", "actors", "names", "functions"))
PAGE_LEN_MAX = 1000

Effect = Literal["write", "read", "soft", "internal"]


class Command(NamedTuple):
    """One invocation of a command."""

    name: str
    fields: tuple[Any, ...] = ()


class VoterStatus(NamedTuple):
    """One row of the reply to VOTERS."""

    voter_id: bytes
    address: str
    role: str
    match_index: int
    is_leader: bool
    silent_s: float


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """The definition of a command."""

    name: str
    effect: Effect
    fields: Mapping[str, Check]
    handler: Handler | None
    description: str
    checks: tuple[Check, ...] = field(init=False)
    """The validators of the fields, in order."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "checks", tuple(self.fields.values()))


def check_command(command: Command) -> CommandSpec:
    """Validate a command's fields and return its definition.

    Raises:
        RemoteProtocolError: the command is unknown, or a field is malformed.
    """
    name, fields = command
    spec = COMMANDS.get(name)
    if spec is None:
        raise RemoteProtocolError(f"the GCS has no command {name!r}")
    checks = spec.checks
    if len(fields) != len(checks):
        raise RemoteProtocolError(
            f"{name} takes the fields {', '.join(spec.fields) or 'none'}; {len(fields)} were given"
        )
    for position, value in enumerate(fields):
        if not checks[position](value):
            field_name = tuple(spec.fields)[position]
            raise RemoteProtocolError(f"{name} with a malformed field {field_name!r}")
    return spec


def apply(state: State, command: Command, now: float) -> Applied:
    """Evaluate a validated command and return (result, writes).

    Args:
        state: the tables as earlier commands left them.
        command: a command that has a handler.
        now: the wall-clock time of the command, in seconds.

    Raises:
        GcsError: the command is refused and writes nothing.
    """
    handler = COMMANDS[command.name].handler
    if handler is None:
        raise GcsError(f"{command.name} does not operate on the tables")
    return handler(state, command.fields, now)


# -- validators ----------------------------------------------------------------------------------


def _bytes(value: Any) -> bool:
    return type(value) is bytes


def _text(value: Any) -> bool:
    return type(value) is str


def _integer(value: Any) -> bool:
    return type(value) is int and -(1 << 62) < value < 1 << 62


def _number(value: Any) -> bool:
    return type(value) in (int, float)


def _process_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == PROCESS_ID_BYTES


def _object_id(value: Any) -> bool:
    return type(value) is bytes and len(value) == OBJECT_ID_BYTES


def _key_prefix(value: Any) -> bool:
    """Accept a key or key prefix within the length limit of the tables."""
    return type(value) is bytes and len(value) <= Entry.KEY_BYTES_MAX


def _key(value: Any) -> bool:
    return _key_prefix(value) and len(value) > 0


def _hash(value: Any) -> bool:
    return type(value) is bytes and len(value) == 16


def _chunk(value: Any) -> bool:
    return type(value) is bytes and len(value) <= CHUNK_BYTES_MAX


def _load(value: Any) -> bool:
    return type(value) is bytes and len(value) <= ROW_BYTES_MAX


def _page_limit(value: Any) -> bool:
    return type(value) is int and 0 < value <= PAGE_LEN_MAX


def _readable(value: Any) -> bool:
    return _writable(value) or (type(value) is str and value in TYPED_TABLES)


def _writable(value: Any) -> bool:
    return type(value) is str and (value in OPEN_TABLES or value == KEYS_TABLE)


def _watchable(value: Any) -> bool:
    return _readable(value) or value == "load"


def _sessions(value: Any) -> bool:
    return type(value) is list and all(
        type(item) is bytes and len(item) == SESSION_BYTES for item in value
    )


def _hashes(value: Any) -> bool:
    return type(value) is list and all(map(_hash, value))


def _node_prefix(value: Any) -> bool:
    return type(value) is bytes and len(value) == NODE_PREFIX_BYTES


def _key_and_revision(value: Any) -> bool:
    return type(value) is list and len(value) == 2 and _key(value[0]) and is_count(value[1])


def _or_none(check: Check) -> Check:
    return lambda value: value is None or check(value)


def _dict_of(key: Check, value: Check) -> Check:
    return lambda mapping: (
        type(mapping) is dict and all(key(name) and value(entry) for name, entry in mapping.items())
    )


def _display_options(value: Any) -> bool:
    """Accept a small msgpack map with string keys, meant for display to an operator."""
    return type(value) is dict and all(map(_text, value)) and len(packb(value)) <= 64 << 10


def _some_of(checks: Mapping[str, Check], required: frozenset[str]) -> Check:
    return lambda mapping: (
        type(mapping) is dict
        and required <= mapping.keys()
        and all(name in checks and checks[name](value) for name, value in mapping.items())
    )


def _comparison(row: Any) -> bool:
    if type(row) is not list or len(row) != 4:
        return False
    table, key, target, expected = row
    return (
        _readable(table)
        and _key(key)
        and target in ("exists", "missing", "value", "revision")
        and (expected is None or _bytes(expected) or is_count(expected))
    )


def _operation(row: Any) -> bool:
    match row:
        case ["put", table, key, value]:
            is_valid = _writable(table) and _key(key) and _bytes(value)
        case ["delete", table, key]:
            is_valid = _writable(table) and _key(key)
        case ["get", table, key]:
            is_valid = _readable(table) and _key(key)
        case _:
            is_valid = False
    return is_valid and type(row) is list


def _list_of(check: Check) -> Check:
    return lambda value: (
        type(value) is list and len(value) <= CHANGES_MAX and all(map(check, value))
    )


_ACTOR_CHANGES: dict[str, Check] = {
    "state": lambda value: value in ActorRecord.STATES,
    "node_id": _bytes,
    "worker_id": _bytes,
    "worker_pid": is_count,
    "incarnation": is_count,
    "restarts_left": _integer,
    "detached": is_flag,
    "options": _display_options,
    "death_cause": _text,
}
_ACTOR_FIELDS: dict[str, Check] = {
    **_ACTOR_CHANGES,
    "actor_id": _object_id,
    "class_id": _bytes,
    "job_id": _bytes,
    "name": _text,
    "namespace": _text,
    "class_name": _text,
    "outlives_home": is_flag,
}
_JOB_FIELDS: dict[str, Check] = {
    "job_id": _process_id,
    "driver_id": _bytes,
    "driver_pid": is_count,
    "entrypoint": _text,
    "namespace": _text,
    "started_at": _number,
    "parent_job": _text,
}

# ------------------------------------------------------------------------------------- the table

_NAMED: dict[str, Check] = {"namespace": _text, "name": _text}
_NAME_HOLDER: dict[str, Check] = {**_NAMED, "holder": _object_id}
_INCARNATION: dict[str, Check] = {"node_id": _process_id, "incarnation": is_count}
_SUCCESSOR: dict[str, Check] = {
    **_INCARNATION,
    "successor": lambda value: value == b"" or _process_id(value),
}
_PAGED: dict[str, Check] = {"limit": _page_limit, "after": _key_prefix}
_KV_KEY: dict[str, Check] = {"namespace": _text, "key": _key_prefix}
_HASH: dict[str, Check] = {"hash": _hash}
_VOTER: dict[str, Check] = {
    "voter_id": lambda value: _bytes(value) and len(value) == VOTER_ID_BYTES
}
_CONFIG_CHANGE: dict[str, Check] = {"before": _bytes, "group": _bytes}
_OWNER_PREFIXES: dict[str, Check] = {
    "homes": lambda value: type(value) is list and all(map(_node_prefix, value)),
    "after": _key_prefix,
}
_PRUNE: dict[str, Check] = {
    "table": _readable,
    "rows": lambda value: type(value) is list and all(map(_key_and_revision, value)),
}
_HEARTBEAT: dict[str, Check] = {"stamp": _number, "silent_s": _number, "load": _or_none(_load)}
_RANGE: dict[str, Check] = {"table": _watchable, "prefix": _key_prefix}
_NODE: dict[str, Check] = {
    "node_id": _process_id,
    "addresses": _dict_of(_text, _text),
    "resources": _dict_of(_text, _number),
    "labels": _dict_of(_text, _text),
    "host": _text,
    "pid": is_count,
    "role": lambda value: value in PEER_ROLES,
}
_LEASES: dict[str, Check] = {
    "settings": _some_of(
        {
            "lease_s": lambda value: _number(value) and NODE_LEASE_S_MIN <= value < math.inf,
            "grace_s": lambda value: _number(value) and 0 < value < math.inf,
        },
        frozenset(),
    ),
    "is_head": is_flag,
}
_ACTOR: dict[str, Check] = {"record": _some_of(_ACTOR_FIELDS, frozenset(("actor_id", "class_id")))}
_CHANGE: dict[str, Check] = {
    "actor_id": _object_id,
    "changes": _some_of(_ACTOR_CHANGES, frozenset()),
}
_ACTOR_END: dict[str, Check] = {"actor_id": _object_id, "keeps_name": is_flag}
_JOURNAL_CHANGE: dict[str, Check] = {
    "key": lambda value: _key(value) and value.startswith(RECORD_PREFIX),
    "actor_id": _object_id,
    "changes": _some_of(
        {
            "state": lambda value: value in (LOST, ENDED),
            "holders": _list_of(row_of(_text, _bytes, _text)),
            "class_id": _bytes,
            "details": is_actor_spec,
        },
        frozenset(),
    ),
}
_ACTORS: dict[str, Check] = {"state": _or_none(_text), "job_id": _or_none(_bytes), **_PAGED}
_JOB: dict[str, Check] = {"record": _some_of(_JOB_FIELDS, frozenset(("job_id",)))}
_JOB_END: dict[str, Check] = {
    "job_id": _process_id,
    "state": lambda value: value in JobRecord.STATES[1:],
    "ended_at": _number,
    "message": _text,
    "exit_code": _or_none(is_count),
}
_CHUNK: dict[str, Check] = {**_HASH, "index": is_count, "chunk": _chunk}
_FUNCTION: dict[str, Check] = {**_HASH, "code_bytes": is_count, "chunk": _chunk}
_CHUNK_INDEX: dict[str, Check] = {
    **_HASH,
    "index": lambda value: is_count(value) and value < FUNCTION_CHUNKS_MAX,
}
_TRANSACTION: dict[str, Check] = {
    "compare": _list_of(_comparison),
    "success": _list_of(_operation),
    "failure": _list_of(_operation),
}

_ROWS: tuple[tuple[str, Effect, Mapping[str, Check], str], ...] = (
    ("SESSION_OPEN", "write", {"client": _text}, "opens a session; must be its first command"),
    ("NOOP", "write", {}, "replaces a command that the client abandoned"),
    ("REFUSED", "write", {"why": _text}, "replaces a command that its sender may not issue"),
    (
        "LEASE_SETTINGS",
        "write",
        _LEASES,
        "whether the settings changed; only a head may change them",
    ),
    ("JOIN", "write", _NODE, "registers a node and binds the session to it; its new incarnation"),
    ("LEAVE", "write", _INCARNATION, "a node shuts down cleanly; whether it was alive"),
    (
        "SUCCESSOR",
        "write",
        _SUCCESSOR,
        "names the node that takes over on failover; whether the sender is alive",
    ),
    (
        "NODE_DIED",
        "internal",
        {**_INCARNATION, "cause": _text},
        "a node's lease expired or its connection broke",
    ),
    ("NODE_ENDS", "internal", {}, "runs one slice of the cleanup after node deaths"),
    (
        "NAMES_FREE",
        "internal",
        _OWNER_PREFIXES,
        "frees one slice of the names of dead nodes' dead actors",
    ),
    ("PRUNE", "internal", _PRUNE, "deletes the rows of nodes, jobs or actors that ended long ago"),
    (
        "SESSION_END",
        "internal",
        {"sessions": _sessions},
        "deletes sessions that were idle for too long",
    ),
    (
        "ACTOR_REGISTER",
        "write",
        _ACTOR,
        "None, or the id of the name's holder, or b'' if it is free soon",
    ),
    ("ACTOR_UPDATE", "write", _CHANGE, "the new state; death releases the name"),
    (
        "ACTOR_END",
        "write",
        _ACTOR_END,
        "whether it was alive; may keep the name until NAME_RELEASE",
    ),
    (
        "JOURNAL_UPDATE",
        "write",
        _JOURNAL_CHANGE,
        "changes a record of the journal catalog; whether it is still this actor's",
    ),
    ("ACTOR_LOOKUP", "read", {"actor_id": _object_id}, "a packed record or None"),
    ("ACTOR_LIST", "read", _ACTORS, "[packed records, next cursor or None]"),
    ("JOB_START", "write", _JOB, "whether the job is new"),
    ("JOB_FINISH", "write", _JOB_END, "the job's final state; the first one is kept"),
    ("JOB_LIST", "read", _PAGED, "[packed records, next cursor or None]"),
    ("NODE_LIST", "read", _PAGED, "[packed records, next cursor or None]"),
    ("FUNCTION_CHUNK", "write", _CHUNK, "a chunk after the first; whether it is new"),
    ("FUNCTION_PUT", "write", _FUNCTION, "the first chunk, sent last; whether it is new"),
    ("FUNCTION_DROP", "internal", {"hashes": _hashes}, "deletes the chunks of unfinished uploads"),
    ("CODE_COLLECT", "internal", {}, "deletes all code, if no job or detached actor is alive"),
    ("FUNCTION_GET", "read", _CHUNK_INDEX, "[code_bytes, chunk] or None"),
    ("FUNCTION_EXISTS", "read", _HASH, "whether the function is stored"),
    ("KV_PUT", "write", {**_KV_KEY, "value": _bytes, "overwrite": is_flag}, "whether it is new"),
    ("KV_DELETE", "write", _KV_KEY, "whether the key existed"),
    ("KV_GET", "read", _KV_KEY, "the value or None"),
    ("KV_EXISTS", "read", _KV_KEY, "whether the key exists"),
    (
        "KV_KEYS",
        "read",
        {"namespace": _text, "prefix": _key_prefix, **_PAGED},
        "[keys, cursor or None]",
    ),
    ("NAME_CLAIM", "write", _NAME_HOLDER, "None, or the id of the name's holder"),
    ("NAME_RELEASE", "write", _NAME_HOLDER, "whether this holder had the name"),
    ("NAME_LOOKUP", "read", _NAMED, "the holder's id or None"),
    ("NAME_LIST", "read", {"namespace": _or_none(_text), **_PAGED}, "[rows, cursor or None]"),
    ("TRANSACT", "write", _TRANSACTION, "[whether all comparisons held, the result of each get]"),
    ("GET", "read", {"table": _readable, "key": _key}, "[value, created, modified] or None"),
    (
        "RANGE",
        "read",
        {"table": _readable, "prefix": _key_prefix, **_PAGED},
        "[revision, rows, more]",
    ),
    (
        "BACKUP",
        "read",
        {"place": _bytes},
        "[next cursor, this part]; the cursor is b'' at the start and the end",
    ),
    (
        "VOTERS",
        "read",
        {},
        "[id, address, voter or learner, match index, is leader, silent_s] per member",
    ),
    (
        "VOTER_ADD",
        "write",
        {**_VOTER, "address": _text},
        "adds a learner; it is promoted once three can vote",
    ),
    ("VOTER_REMOVE", "write", _VOTER, "removes a voter or learner from the configuration"),
    ("VOTERS_SET", "internal", _CONFIG_CHANGE, "promotes or demotes one member"),
    ("VOTER_LEAD", "read", _VOTER, "transfers the leadership to this voter"),
    ("RENEW", "soft", _HEARTBEAT, "a heartbeat: renews the lease if the node recently got a reply"),
    ("LOAD", "soft", {"load": _load}, "the node's current load report"),
    (
        "WATCH",
        "soft",
        {**_RANGE, "from_revision": is_count},
        "replaces any watch of the same range",
    ),
    ("UNWATCH", "soft", _RANGE, "cancels the watch of this range"),
)

COMMANDS: dict[str, CommandSpec] = {
    name: CommandSpec(name, effect, fields, HANDLERS.get(name), text)
    for name, effect, fields, text in _ROWS
}
