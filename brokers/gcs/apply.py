"""The handlers of the GCS commands: one pure function per command.

A handler, (state, command, now) -> (result, writes), reads the tables as earlier commands left
them, and its caller performs the writes. Handlers are deterministic: the time comes with the
command, and they use no randomness and keep no state between commands.
"""

from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.codec import name_of, too_new_text
from zray.protocol.journal_records import LIVE, JournalRecord
from zray.protocol.packing import packb, unpackb
from zray.protocol.replicas import public_name, replica_namespace

from ..raft.configuration import Configuration, RaftMember, cluster_mismatch_text, descends_from
from ..storage.store import Change, Delete, Entry, Put, ScanResult, State, Write
from . import cluster_version, code_index, commands
from .apply_deaths import (
    INCARNATIONS,
    Applied,
    actor_writes,
    continue_node_cleanup,
    end_node,
    end_sessions,
    free_names,
    is_dead,
    name_key,
    prune,
    record_of,
    update_inheritance,
)
from .commands import CHUNK_BYTES_MAX, FUNCTION_CHUNKS_MAX, PAGE_LEN_MAX, Command
from .records import ActorRecord, JobRecord, LeaseSettings, NodeRecord

REPLY_BYTES_MAX = knobs.raises(1 << 20)
"""The size of the values that one GCS transaction may read. A larger transaction raises GcsError,
and a larger range is read in pages."""

VOTERS_TABLE, VOTERS_KEY = "voters", b"group"
"""The row that holds the Raft configuration."""
_READ_STEP = knobs.tunes(64, tiny=2)
"""The rows that one scan loads for a page, so that a page of large values ends early."""
_DROP_STEP = knobs.waits(8, tiny=1)
"""The chunks of an unfinished upload that one step deletes. The next step takes the rest."""
_LEASE_SETTINGS = (commands.SETTINGS_TABLE, b"leases")
"""The table and the key of the cluster's LeaseSettings."""
_DEFAULT_LEASES = LeaseSettings()
CONFIG_COMMANDS = frozenset((commands.VoterAdd, commands.VoterRemove, commands.VotersSet))
"""The commands that change the Raft configuration."""

Handler = Callable[[State, Any, float], Applied]


# ----------------------------------------------------------------------------------------- nodes


def _noop(_state: State, _command: Command, _now: float) -> Applied:
    return None, []


def _refused(_state: State, command: commands.Refused, _now: float) -> Applied:
    raise GcsError(command.why)


def config_in_changes(changes: Iterable[Change]) -> Configuration | None:
    """Return the Raft configuration that these changes write, or None if they write none."""
    packed = [change.value for change in changes if change.table == VOTERS_TABLE]
    return Configuration.unpack(packed[-1]) if packed and packed[-1] is not None else None


def stored_config(state: State) -> Configuration:
    """Return the Raft configuration that is stored in the tables."""
    entry = state.get(VOTERS_TABLE, VOTERS_KEY)
    return Configuration() if entry is None else Configuration.unpack(entry.value)


def _voter_add(state: State, command: commands.VoterAdd, _now: float) -> Applied:
    voter_id = command.voter_id
    config = stored_config(state)
    is_voter = voter_id in config.voters
    is_new = voter_id not in config.addresses
    if config.addresses.get(voter_id) == command.address:
        return False, []
    changed = config.with_member(RaftMember(voter_id, command.address, is_voter=is_voter))
    return is_new, [Put(VOTERS_TABLE, VOTERS_KEY, changed.pack())]


def _voter_remove(state: State, command: commands.VoterRemove, _now: float) -> Applied:
    config = stored_config(state)
    if config.voters == {command.voter_id}:
        raise GcsError("the last voter can't be removed: the GCS could no longer commit anything")
    if command.voter_id not in config.addresses:
        return False, []
    return True, [Put(VOTERS_TABLE, VOTERS_KEY, config.without(command.voter_id).pack())]


def _voters_set(state: State, command: commands.VotersSet, _now: float) -> Applied:
    """Replace the configuration, unless it has changed since the new one was computed."""
    if stored_config(state).pack() != command.before:
        return False, []
    return True, [Put(VOTERS_TABLE, VOTERS_KEY, command.after)]


def _stored_lease_settings(state: State) -> LeaseSettings:
    return record_of(state, *_LEASE_SETTINGS, LeaseSettings) or _DEFAULT_LEASES


def _lease_settings(state: State, command: commands.LeaseSettings, _now: float) -> Applied:
    """Store the settings that a head was started with; check those of any other node."""
    current = _stored_lease_settings(state)
    requested = replace(current, **command.settings)
    if requested == current:
        return False, []
    if not command.is_head:
        raise GcsError(
            f"the cluster has lease_s={current.lease_s:g} and grace_s={current.grace_s:g},"
            f" and this node asks for lease_s={requested.lease_s:g} and"
            f" grace_s={requested.grace_s:g}: leave both out to use the cluster's values,"
            " or restart the head with the new values first"
        )
    return True, [Put(*_LEASE_SETTINGS, requested.pack())]


def _join(state: State, command: commands.Join, now: float) -> Applied:
    node_id, addresses, role = command.node_id, command.addresses, command.role
    previous = record_of(state, "nodes", node_id, NodeRecord)
    if previous is not None and previous.role != role:
        raise GcsError(f"{node_id.hex()} is the id of a {previous.role}: a {role} can't take it")
    addresses = dict(addresses)
    node_cluster_id, cluster_ids = (
        bytes.fromhex(addresses.pop("cluster", "")),
        stored_config(state).cluster_ids,
    )
    if node_cluster_id and not descends_from(cluster_ids, [node_cluster_id]):
        raise GcsError(cluster_mismatch_text(cluster_ids, [node_cluster_id]))
    last_incarnation = state.get(INCARNATIONS, node_id)
    incarnation = (
        1 if last_incarnation is None else int.from_bytes(last_incarnation.value, "big") + 1
    )
    # A node that joins again without having died may still hold its earlier lease.
    leases = (
        _stored_lease_settings(state) if previous is None or previous.state == "dead" else previous
    )
    record = NodeRecord(
        node_id=node_id,
        addresses=addresses,
        resources=command.resources,
        labels=command.labels,
        host=command.host,
        pid=command.pid,
        started_at=now,
        incarnation=incarnation,
        role=role,
        inherited=() if previous is None or previous.state == "dead" else previous.inherited,
        lease_s=leases.lease_s,
        grace_s=leases.grace_s,
        release=command.release.name,
        protocol=command.release.newest,
    )
    return incarnation, [
        *cluster_version.admit(state, command.release),
        Put(INCARNATIONS, node_id, incarnation.to_bytes(8, "big")),
        Put("nodes", node_id, record.pack()),
    ]


def _successor(state: State, command: commands.Successor, _now: float) -> Applied:
    node = record_of(state, "nodes", command.node_id, NodeRecord)
    if node is None or node.state == "dead" or node.incarnation != command.incarnation:
        return False, []
    return True, [Put("nodes", command.node_id, replace(node, successor=command.successor).pack())]


def _leave(state: State, command: commands.Leave, now: float) -> Applied:
    return end_node(state, command.node_id, command.incarnation, "its node has left", now)


def _node_died(state: State, command: commands.NodeDied, now: float) -> Applied:
    cause = command.cause
    return end_node(state, command.node_id, command.incarnation, f"its node died: {cause}", now)


# ---------------------------------------------------------------------------------------- actors


def _actor_register(state: State, command: commands.ActorRegister, _now: float) -> Applied:
    record = ActorRecord(**command.record)
    if state.get("actors", record.actor_id) is not None:
        return None, []
    writes: list[Write] = [Put("actors", record.actor_id, record.pack())]
    if record.name:
        key = name_key(record.namespace, record.name)
        claim = state.get("names", key) or _rival_claim(state, record.namespace, record.name)
        if claim is not None and claim.value != record.actor_id:
            return b"" if is_dead(state, claim.value) else claim.value, []
        writes.append(Put("names", key, record.actor_id))
    return None, writes


def _rival_claim(state: State, namespace: str, name: str) -> Entry | None:
    """Return the entry of the table "names" that forbids this registration, if there is one.

    A name belongs either to one actor or to replicas. A replica thus conflicts with the actor that
    has its public name, and an ordinary actor with any replica of its name.
    """
    public = public_name(namespace, name)
    if public != (namespace, name):
        return state.get("names", name_key(*public))
    replicas = state.scan("names", name_key(replica_namespace(namespace, name), ""), 1).entries
    return replicas[0][1] if replicas else None


def _actor_update(state: State, command: commands.ActorUpdate, _now: float) -> Applied:
    actor_id = command.actor_id
    record = record_of(state, "actors", actor_id, ActorRecord)
    if record is None:
        raise GcsError(f"actor {actor_id.hex()} is not registered; register it first")
    if record.state == "dead":
        if command.changes.get("state") == "dead":
            return "dead", []  # The first cause of death is kept.
        raise GcsError(f"actor {actor_id.hex()} is dead and cannot change any more")
    updated = replace(record, **command.changes)
    return updated.state, actor_writes(state, updated)


def _actor_end(state: State, command: commands.ActorEnd, _now: float) -> Applied:
    actor_id = command.actor_id
    record = record_of(state, "actors", actor_id, ActorRecord)
    if record is None:
        raise GcsError(f"actor {actor_id.hex()} is not registered; register it first")
    if record.state == "dead":
        return False, []
    return True, actor_writes(state, replace(record, state="dead"), keeps_name=command.keeps_name)


def _journal_update(state: State, command: commands.JournalUpdate, _now: float) -> Applied:
    key = command.key
    entry = state.get("cluster", key)
    try:
        record = None if entry is None else JournalRecord.unpack(entry.value)
    except (ValueError, TypeError) as error:
        raise GcsError(f"the record of a journal cannot be read: {error}") from None
    if record is None or record.actor != command.actor_id:
        return False, []
    if record.state != LIVE and "watermark" in command.changes:
        return True, []  # A new revision would fail a claim or a deletion that is under way.
    updated = record.updated(command.changes)
    return True, [Put("cluster", key, updated.pack()) if updated else Delete("cluster", key)]


def _actor_lookup(state: State, command: commands.ActorLookup, _now: float) -> Applied:
    entry = state.get("actors", command.actor_id)
    return None if entry is None else entry.value, []


def _actor_list(state: State, command: commands.ActorList, _now: float) -> Applied:
    page = _read_page(state, "actors", b"", command.limit, command.after)
    records = []
    for _, entry in page.entries:
        record = ActorRecord.unpack(entry.value)
        if command.state in (None, record.state) and command.job_id in (None, record.job_id):
            records.append(entry.value)
    return [records, page.entries[-1][0] if page.more else None], []


# ------------------------------------------------------------------------------- names and jobs


def _name_release(state: State, command: commands.NameRelease, _now: float) -> Applied:
    key = name_key(command.namespace, command.name)
    claim = state.get("names", key)
    if claim is None or claim.value != command.holder:
        return False, []
    return True, [Delete("names", key)]


def _name_lookup(state: State, command: commands.NameLookup, _now: float) -> Applied:
    entry = state.get("names", name_key(command.namespace, command.name))
    return None if entry is None or is_dead(state, entry.value) else entry.value, []


def _name_list(state: State, command: commands.NameList, _now: float) -> Applied:
    prefix = b"" if command.namespace is None else name_key(command.namespace, "")
    page = _read_page(state, "names", prefix, command.limit, command.after)
    rows = []
    for key, entry in page.entries:
        if not is_dead(state, entry.value):
            space, _, name = key.decode().partition("\0")
            rows.append([space, name, entry.value])
    return [rows, page.entries[-1][0] if page.more else None], []


def _job_start(state: State, command: commands.JobStart, _now: float) -> Applied:
    record = JobRecord(**command.record)
    if state.get("jobs", record.job_id) is not None:
        return False, []
    return True, [Put("jobs", record.job_id, record.pack())]


def _job_finish(state: State, command: commands.JobFinish, _now: float) -> Applied:
    job_id = command.job_id
    record = record_of(state, "jobs", job_id, JobRecord)
    if record is None:
        raise GcsError(f"job {job_id.hex()} is not known; start it first")
    if record.state != "running":
        return record.state, []  # The first final state is kept.
    ended = replace(
        record,
        state=command.state,
        ended_at=command.ended_at,
        message=command.message,
        exit_code=command.exit_code,
    )
    return command.state, [Put("jobs", job_id, ended.pack())]


# ------------------------------------------------------------------------------------- functions


def _job_list(state: State, command: commands.JobList, _now: float) -> Applied:
    return _record_list(state, "jobs", command)


def _node_list(state: State, command: commands.NodeList, _now: float) -> Applied:
    return _record_list(state, "nodes", command)


def _record_list(state: State, table: str, command: commands.Paged) -> Applied:
    page = _read_page(state, table, b"", command.limit, command.after)
    records = [entry.value for _, entry in page.entries]
    return [records, page.entries[-1][0] if page.more else None], []


def _function_chunk(state: State, command: commands.FunctionChunk, _now: float) -> Applied:
    function_id, index = command.hash, command.index
    if not 0 < index < FUNCTION_CHUNKS_MAX:
        raise GcsError(
            f"chunk {index} of a function is refused: chunks after the first are numbered from 1 "
            f"to {FUNCTION_CHUNKS_MAX - 1}; put the data into the object store and pass its ref"
        )
    key = function_id + index.to_bytes(2, "big")
    # The chunks of a finished function are immutable. Until then the last write wins.
    if state.get("functions", function_id) is not None:
        return False, code_index.touch(state, function_id)
    existing = state.get("functions", key)
    if existing is not None and existing.value == command.chunk:
        return False, []
    writes: list[Write] = [Put("functions", key, command.chunk)]
    if state.get("unfinished", function_id) is None:
        writes.append(Put("unfinished", function_id, b""))
    return True, writes


def function_commands(function_id: bytes, code: bytes) -> list[Command]:
    """Return the commands that store a function's code under its hash, the first chunk last."""
    chunks = [
        code[offset : offset + CHUNK_BYTES_MAX] for offset in range(0, len(code), CHUNK_BYTES_MAX)
    ]
    if len(chunks) > 1:
        knobs.reached("CHUNK_BYTES_MAX")
    return [
        *(
            commands.FunctionChunk(function_id, index, chunk)
            for index, chunk in enumerate(chunks[1:], 1)
        ),
        commands.FunctionPut(function_id, len(code), chunks[0] if chunks else b""),
    ]


def _function_put(state: State, command: commands.FunctionPut, _now: float) -> Applied:
    """Make a function visible, provided that all its chunks are stored and match the hash."""
    function_id, code_bytes, first_chunk = command.hash, command.code_bytes, command.chunk
    if state.get("functions", function_id) is not None:
        return False, code_index.touch(state, function_id)
    chunks = [first_chunk]
    count = max(1, -(-code_bytes // CHUNK_BYTES_MAX))
    for index in range(1, min(count, FUNCTION_CHUNKS_MAX)):
        entry = state.get("functions", function_id + index.to_bytes(2, "big"))
        if entry is None:
            raise GcsError(
                f"chunk {index} of function {function_id.hex()} is missing; put it first"
            )
        chunks.append(entry.value)
    code = b"".join(chunks)
    if len(code) != code_bytes or code_hash(code) != function_id:
        raise GcsError(
            f"{len(code)} bytes of code do not have the hash {function_id.hex()} of"
            f" {code_bytes} bytes; put all its chunks again"
        )
    writes: list[Write] = [Put("functions", function_id, packb([1, code_bytes, first_chunk]))]
    writes += code_index.add(state, function_id, code)
    if state.get("unfinished", function_id) is not None:
        extra_keys = [
            function_id + index.to_bytes(2, "big") for index in range(count, FUNCTION_CHUNKS_MAX)
        ]
        writes += [Delete("functions", key) for key in extra_keys]
        writes.append(Delete("unfinished", function_id))
    return True, writes


def _function_drop(state: State, command: commands.FunctionDrop, _now: float) -> Applied:
    """Delete the chunks of functions whose upload was never finished because the sender died.

    Chunks are large, so one call deletes only a few.
    """
    function_ids = command.hashes
    if state.get("unfinished", function_ids[0]) is not None:
        page = state.scan("functions", function_ids[0], _DROP_STEP)
        writes: list[Write] = [Delete("functions", key) for key, _entry in page.entries]
        if page.more:
            knobs.reached("_DROP_STEP")
            return command, writes
        writes.append(Delete("unfinished", function_ids[0]))
    else:
        writes = []
    return commands.FunctionDrop(function_ids[1:]) if function_ids[1:] else None, writes


def _function_get(state: State, command: commands.FunctionGet, _now: float) -> Applied:
    function_id, index = command.hash, command.index
    entry = state.get("functions", function_id)
    if entry is None:
        return None, []
    _schema, code_bytes, chunk = unpackb(entry.value)
    if index:
        part = state.get("functions", function_id + index.to_bytes(2, "big"))
        if part is None:
            raise GcsError(
                f"function {function_id.hex()} of {code_bytes} bytes has no chunk {index}"
            )
        chunk = part.value
    return [code_bytes, chunk], []


# -- key-value table and transactions ------------------------------------------------------------


def _kv_key(namespace: str, key: bytes) -> bytes:
    if "\0" in namespace:
        raise GcsError("a namespace must not contain a zero character")
    return namespace.encode() + b"\0" + key


def _kv_put(state: State, command: commands.KvPut, _now: float) -> Applied:
    full_key = _kv_key(command.namespace, command.key)
    is_new = state.get("kv", full_key) is None
    return is_new, [Put("kv", full_key, command.value)] if is_new or command.overwrite else []


def _kv_get(state: State, command: commands.KvGet, _now: float) -> Applied:
    entry = state.get("kv", _kv_key(command.namespace, command.key))
    return None if entry is None else entry.value, []


def _kv_exists(state: State, command: commands.KvExists, _now: float) -> Applied:
    return state.get("kv", _kv_key(command.namespace, command.key)) is not None, []


def _kv_delete(state: State, command: commands.KvDelete, _now: float) -> Applied:
    full_key = _kv_key(command.namespace, command.key)
    if state.get("kv", full_key) is None:
        return False, []
    return True, [Delete("kv", full_key)]


def _kv_keys(state: State, command: commands.KvKeys, _now: float) -> Applied:
    namespace = command.namespace
    skip = len(_kv_key(namespace, b""))
    cursor = _kv_key(namespace, command.after) if command.after else b""
    page = _read_page(state, "kv", _kv_key(namespace, command.prefix), command.limit, cursor)
    keys = [key[skip:] for key, _ in page.entries]
    if page.more and not keys[-1]:
        # The empty key can't serve as a cursor, because it means "from the start".
        page = _read_page(
            state, "kv", _kv_key(namespace, command.prefix), command.limit, page.entries[-1][0]
        )
        keys += [key[skip:] for key, _ in page.entries]
    return [keys, keys[-1] if page.more else None], []


def _get(state: State, command: commands.Get, _now: float) -> Applied:
    entry = state.get(command.table, command.key)
    return None if entry is None else _row_of(entry), []


def _row_of(entry: Entry) -> list[Any]:
    return [entry.value, entry.create_revision, entry.modify_revision]


def _range(state: State, command: commands.Range, _now: float) -> Applied:
    page = _read_page(state, command.table, command.prefix, command.limit, command.after)
    rows = [
        [key, entry.value, entry.create_revision, entry.modify_revision]
        for key, entry in page.entries
    ]
    return [page.revision, rows, page.more], []


def _read_page(state: State, table: str, prefix: bytes, limit: int, after: bytes) -> ScanResult:
    """Return up to `limit` entries that fit into one reply, and at least one if any match.

    The revision is that of the first scan, so a watch from that revision misses no change.
    """
    entries: list[tuple[bytes, Entry]] = []
    size = 0
    revision: int | None = None
    while True:
        step = state.scan(table, prefix, min(_READ_STEP, limit - len(entries)), after=after)
        revision = step.revision if revision is None else revision
        for key, entry in step.entries:
            size += len(key) + len(entry.value)
            if entries and size > REPLY_BYTES_MAX:
                knobs.reached("REPLY_BYTES_MAX")
                return ScanResult(revision, tuple(entries), more=True)
            entries.append((key, entry))
        if not step.more or len(entries) >= limit:
            if step.more and limit >= PAGE_LEN_MAX:
                knobs.reached("PAGE_LEN_MAX")
            return ScanResult(revision, tuple(entries), more=step.more)
        after = entries[-1][0]


def _transact(state: State, command: commands.Transact, _now: float) -> Applied:
    compare, branches = command.compare, (command.success, command.failure)
    for branch in branches:
        if len({(table, key) for _kind, table, key, *_value in branch}) < len(branch):
            raise GcsError("a transaction that names one key twice is refused: merge the two")
    # A list, not a generator, so that every comparison is validated.
    succeeded = all([_compare(state, *row) for row in compare])
    writes: list[Write] = []
    rows: list[list[Any] | None] = []
    for kind, table, key, *value in branches[0 if succeeded else 1]:
        if kind == "put":
            writes.append(Put(table, key, value[0]))
        elif kind == "delete":
            writes.append(Delete(table, key))
        else:
            entry = state.get(table, key)
            rows.append(None if entry is None else _row_of(entry))
    if sum(len(item[0]) for item in rows if item) > REPLY_BYTES_MAX:
        knobs.reached("REPLY_BYTES_MAX")
        raise GcsError(
            f"a transaction that reads more than {REPLY_BYTES_MAX} bytes is refused,"
            " because the GCS stores its result until it is acknowledged; read large"
            " values with GET"
        )
    return [succeeded, rows], writes


_OPERANDS = {"exists": type(None), "missing": type(None), "value": bytes, "revision": int}
"""The operand type of each comparison: the bytes that the key must hold, or the revision of its
last change (0 if the key is missing)."""


def _compare(state: State, table: str, key: bytes, comparison: str, operand: Any) -> bool:
    if type(operand) is not _OPERANDS[comparison]:
        raise GcsError(
            f"comparison {comparison!r} with {type(operand).__name__} is refused: use exists or"
            " missing without an operand, value with bytes, or revision with an int"
        )
    entry = state.get(table, key)
    if comparison == "revision":
        return bool((0 if entry is None else entry.modify_revision) == operand)
    if comparison == "value":
        return entry is not None and bool(entry.value == operand)
    return (entry is not None) == (comparison == "exists")


HANDLERS: dict[type[Command], Handler] = {
    commands.SessionOpen: _noop,
    commands.Noop: _noop,
    commands.Refused: _refused,
    commands.LeaseSettings: _lease_settings,
    commands.Join: _join,
    commands.Releases: cluster_version.releases,
    commands.RaiseVersion: cluster_version.raise_version,
    commands.Leave: _leave,
    commands.Successor: _successor,
    commands.Inheritance: update_inheritance,
    commands.NodeDied: _node_died,
    commands.NodeEnds: continue_node_cleanup,
    commands.NamesFree: free_names,
    commands.Prune: prune,
    commands.SessionEnd: end_sessions,
    commands.ActorRegister: _actor_register,
    commands.ActorUpdate: _actor_update,
    commands.ActorEnd: _actor_end,
    commands.JournalUpdate: _journal_update,
    commands.ActorLookup: _actor_lookup,
    commands.ActorList: _actor_list,
    commands.JobStart: _job_start,
    commands.JobFinish: _job_finish,
    commands.JobList: _job_list,
    commands.NodeList: _node_list,
    commands.FunctionChunk: _function_chunk,
    commands.FunctionPut: _function_put,
    commands.FunctionDrop: _function_drop,
    commands.CodeIndex: code_index.index_next,
    commands.CodeDelete: code_index.delete,
    commands.FunctionGet: _function_get,
    commands.KvPut: _kv_put,
    commands.KvDelete: _kv_delete,
    commands.KvGet: _kv_get,
    commands.KvExists: _kv_exists,
    commands.KvKeys: _kv_keys,
    commands.NameRelease: _name_release,
    commands.NameLookup: _name_lookup,
    commands.NameList: _name_list,
    commands.VoterAdd: _voter_add,
    commands.VoterRemove: _voter_remove,
    commands.VotersSet: _voters_set,
    commands.Transact: _transact,
    commands.Get: _get,
    commands.Range: _range,
}
"""The handler of each command that operates on the tables."""


def apply(state: State, command: Command, now: float) -> Applied:
    """Evaluate a validated command and return (result, writes).

    Args:
        state: the tables as earlier commands left them.
        command: a command that has a handler.
        now: the wall-clock time of the command, in seconds.

    Raises:
        GcsError: the command is refused and writes nothing.
    """
    handler = HANDLERS.get(type(command))
    if handler is None:
        raise GcsError(f"{name_of(type(command))} does not operate on the tables")
    if command.since and command.since > (version := cluster_version.stored(state)):
        raise GcsError(too_new_text(type(command), version))
    return handler(state, command, now)
