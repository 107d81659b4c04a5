"""The command handlers that clean up after dead nodes, jobs, actors and sessions.

They follow the same rules as the handlers in apply.py. The leader sends no Raft heartbeats while it
evaluates a batch, so a large cleanup is split into slices of one log entry each. A node's death is
committed first, together with a row that records the remaining work, so that the next leader can
resume it.
"""

from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role

from ..storage.store import Delete, Entry, Put, State, Write
from . import commands
from .records import ActorRecord, JobRecord, NodeRecord, Record

NODE_PREFIX_BYTES = 4
"""The length of the prefix that a node's id shares with the id of everything created on it."""

Applied = tuple[Any, list[Write]]
"""The return value of a handler: the command's result and its writes."""

CLEANUPS = "rests"
"""The table of unfinished cleanups after node deaths, keyed by node id and incarnation."""
INCARNATION_BYTES = 8

INCARNATIONS = "epochs"
"""The table of each node's last incarnation. It is separate from the node records so that it still
fences an old incarnation after the node's record has been pruned."""

SLICE_ROWS = knobs.waits(125)
"""The number of rows that one slice examines. This takes 3 ms of CPU time, and several times as
long on a busy machine. The next slice takes the rest."""

SLICE_BYTES = knobs.waits(256 << 10, tiny=1)
"""A slice also ends once it has read this many bytes."""

_SCAN_STEP = knobs.tunes(50)
"""The rows that one scan of a slice loads."""


def record_of[RecordT: Record](
    state: State, table: str, key: bytes, record_class: type[RecordT]
) -> RecordT | None:
    """Return the stored record of a node, job or actor, or None."""
    entry = state.get(table, key)
    return None if entry is None else record_class.unpack(entry.value)


def name_key(namespace: str, name: str) -> bytes:
    """Return the key of a name. The zero byte distinguishes ("a", "bc") from ("ab", "c")."""
    if "\0" in namespace or "\0" in name:
        raise GcsError("a name or namespace must not contain a zero character")
    return namespace.encode() + b"\0" + name.encode()


def free_names(state: State, command: commands.NamesFree, _now: float) -> Applied:
    """Free one slice of the names of dead actors whose owner nodes' leases have expired."""
    prefix_set, joined_at = set(command.prefixes), dict[bytes, int]()
    page = state.scan("names", limit=SLICE_ROWS, after=command.after)
    writes: list[Write] = []
    for key, entry in page.entries:
        owner_prefix = entry.value[:NODE_PREFIX_BYTES]
        actor = state.get("actors", entry.value) if owner_prefix in prefix_set else None
        if actor is None or ActorRecord.field_of(actor.value, "state") != "dead":
            continue
        if owner_prefix not in joined_at:
            joined_at[owner_prefix] = _join_revision(state, owner_prefix)
        # If the node has joined again, its new incarnation frees the names of its own actors.
        if not actor.create_revision > joined_at[owner_prefix] > 0:
            writes.append(Delete("names", key))
    return commands.NamesFree(command.prefixes, page.entries[-1][0]) if page.more else None, writes


def _join_revision(state: State, owner_prefix: bytes) -> int:
    """Return the revision at which a node's current incarnation joined, or 0 if it is dead."""
    for node_id, entry in state.scan("nodes", owner_prefix).entries:
        if NodeRecord.field_of(entry.value, "state") == "alive":
            joined = state.get(INCARNATIONS, node_id)
            return 0 if joined is None else joined.modify_revision
    return 0


def is_dead(state: State, actor_id: bytes) -> bool:
    """Return whether an actor is registered and dead."""
    entry = state.get("actors", actor_id)
    return entry is not None and ActorRecord.field_of(entry.value, "state") == "dead"


def owned_prefixes(state: State, node_id: bytes) -> list[bytes]:
    """Return a node's id prefix and the prefixes of the nodes that it has taken over."""
    node = record_of(state, "nodes", node_id, NodeRecord)
    inherited = () if node is None else node.inherited
    # A prefix appears twice if its node rejoined and died again.
    return [*dict.fromkeys((node_id[:NODE_PREFIX_BYTES], *inherited))]


class _Cleanup(Struct, frozen=True):
    """The remaining cleanup after a node's death.

    `ranges` holds the (table, key prefix) pairs still to scan, and `after` is the last key that was
    examined in the first of them.
    """

    successor: bytes
    cause: str
    ended_at: float
    ranges: list[tuple[str, bytes]]
    after: bytes = b""

    def pack(self) -> bytes:
        ranges = [*map(list, self.ranges)]
        return packb((1, self.successor, self.cause, self.ended_at, ranges, self.after))

    @classmethod
    def unpack(cls, packed: bytes) -> _Cleanup:
        _schema, successor, cause, ended_at, ranges, after = unpackb(packed)
        return cls(successor, cause, ended_at, [(table, prefix) for table, prefix in ranges], after)


def end_node(state: State, node_id: bytes, incarnation: int, cause: str, now: float) -> Applied:
    """Mark one incarnation of a node dead, together with the actors and jobs that it owns.

    Actors that outlive their owner node pass to its successor, which decides what happens to them.
    The successor is written in the same commit as the death, so every node learns of both at once.

    Work beyond one slice is recorded for continue_node_cleanup(). The actors' names stay taken
    until NAMES_FREE, because the node may still be running and unaware of its death.
    """
    node = record_of(state, "nodes", node_id, NodeRecord)
    if node is None or node.state == "dead" or node.incarnation != incarnation:
        return False, []
    successor_record = (
        record_of(state, "nodes", node.successor, NodeRecord) if node.successor else None
    )
    successor = (
        b""
        if successor_record is None or successor_record.state == "dead"
        else successor_record.node_id
    )
    ended = replace(node, state="dead", successor=successor)
    writes: list[Write] = [Put("nodes", node_id, ended.pack())]
    owner_prefix = node_id[:NODE_PREFIX_BYTES]
    ranges = [("actors", owned) for owned in owned_prefixes(state, node_id)]
    ranges += [("jobs", owner_prefix), ("cluster", job_key(owner_prefix))]
    first_slice = _CleanupSlice(state, node_id, _Cleanup(successor, cause, now, ranges))
    writes += first_slice.writes
    if successor and successor_record is not None:
        # The ranges that are not scanned yet may also contain surviving actors.
        unscanned = [] if first_slice.remaining is None else first_slice.remaining.ranges
        inherited = first_slice.surviving_prefixes | {
            prefix for table, prefix in unscanned if table == "actors"
        }
        if inherited:
            successor_record = replace(
                successor_record, inherited=[*successor_record.inherited, *sorted(inherited)]
            )
            writes.append(Put("nodes", successor, successor_record.pack()))
    if first_slice.remaining is not None:
        incarnation_key = incarnation.to_bytes(INCARNATION_BYTES, "big")
        writes.append(Put(CLEANUPS, node_id + incarnation_key, first_slice.remaining.pack()))
    return True, writes


def continue_node_cleanup(state: State, _command: commands.NodeEnds, _now: float) -> Applied:
    """Run the next slice of the cleanup after the earliest node death."""
    cleanups = state.scan(CLEANUPS).entries
    if not cleanups:
        return None, []
    key, entry = min(cleanups, key=lambda row: (row[1].create_revision, row[0]))
    node_id = key[:-INCARNATION_BYTES]
    next_slice = _CleanupSlice(state, node_id, _Cleanup.unpack(entry.value), entry.create_revision)
    progress = (
        Delete(CLEANUPS, key)
        if next_slice.remaining is None
        else Put(CLEANUPS, key, next_slice.remaining.pack())
    )
    return None, [*next_slice.writes, progress]


class _CleanupSlice:
    """One slice of the cleanup after a node's death, sized for one log entry.

    Args:
        node: the dead node's id.
        cleanup: the remaining work.
        death_revision: the revision of the death, or None if it is part of this commit. Rows that
            changed after it belong to the successor or to a later incarnation.
    """

    def __init__(
        self, state: State, node: bytes, cleanup: _Cleanup, death_revision: int | None = None
    ) -> None:
        self._state = state
        self._node = node
        self._cleanup = cleanup
        self._death_revision = death_revision
        self._successor_ids = (
            set() if death_revision is None else self._successor_chain(cleanup.successor)
        )
        self.writes: list[Write] = []
        self.surviving_prefixes: set[bytes] = set()
        """The id prefixes that have surviving actors."""
        self.remaining: _Cleanup | None = None
        """The work that remains after this slice."""
        self._run()

    def _successor_chain(self, node_id: bytes) -> set[bytes]:
        """Return the chain of successors that starts with this node."""
        chain: set[bytes] = set()
        while node_id and node_id not in chain:
            chain.add(node_id)
            node = record_of(self._state, "nodes", node_id, NodeRecord)
            node_id = b"" if node is None or node.state != "dead" else node.successor
        return chain

    def _run(self) -> None:
        ranges, after = list(self._cleanup.ranges), self._cleanup.after
        rows = nbytes = 0
        while ranges and rows < SLICE_ROWS and nbytes < SLICE_BYTES:
            table, prefix = ranges[0]
            page = self._state.scan(table, prefix, min(_SCAN_STEP, SLICE_ROWS - rows), after=after)
            for key, entry in page.entries:
                nbytes += len(entry.value)
                self._end_row(table, key, entry, prefix)
            rows += max(1, len(page.entries))
            after = page.entries[-1][0] if page.more else b""
            if not page.more:
                ranges.pop(0)
        if ranges:
            if rows >= SLICE_ROWS:
                knobs.reached("SLICE_ROWS")
            if nbytes >= SLICE_BYTES:
                knobs.reached("SLICE_BYTES")
            self.remaining = replace(self._cleanup, ranges=ranges, after=after)

    def _end_row(self, table: str, key: bytes, entry: Entry, owner_prefix: bytes) -> None:
        if table == "actors":
            self._end_actor(key, entry, owner_prefix)
        elif self._death_revision is not None and entry.modify_revision > self._death_revision:
            return
        elif table == "cluster":
            self.writes.append(Delete(table, key))
        elif (job := JobRecord.unpack(entry.value)).state == "running":
            cause, ended_at = self._cleanup.cause, self._cleanup.ended_at
            failed = replace(job, state="failed", ended_at=ended_at, message=cause)
            self.writes.append(Put(table, key, failed.pack()))

    def _end_actor(self, key: bytes, entry: Entry, owner_prefix: bytes) -> None:
        actor = ActorRecord.unpack(entry.value)
        is_later = self._death_revision is not None and entry.create_revision > self._death_revision
        if actor.state == "dead" or is_later or not self._manages(actor, owner_prefix):
            return
        successor = self._cleanup.successor
        if actor.node_id in self._successor_ids:
            self.writes.append(Put("actors", key, replace(actor, keeper=successor).pack()))
        elif successor and actor.outlives_home and actor.restarts_left:
            self.surviving_prefixes.add(owner_prefix)
            surviving = replace(actor, state="restarting", keeper=successor)
            self.writes.append(Put("actors", key, surviving.pack()))
        else:
            dead = replace(actor, state="dead", death_cause=self._cleanup.cause)
            self.writes += actor_writes(self._state, dead, keeps_name=True)

    def _manages(self, actor: ActorRecord, owner_prefix: bytes) -> bool:
        """Return whether the dead node, and not another one, manages this actor.

        If a node rejoins after its death, its earlier actors stay with its successor, and it
        manages only the new ones.
        """
        if actor.keeper:
            return actor.keeper == self._node
        return self._node.startswith(owner_prefix) or not _join_revision(self._state, owner_prefix)


def update_inheritance(state: State, command: commands.Inheritance, _now: float) -> Applied:
    """Apply INHERITANCE. Path compression keeps each chain of successors intact."""
    heir = record_of(state, "nodes", command.node_id, NodeRecord)
    if heir is None or heir.state == "dead" or heir.incarnation != command.incarnation:
        return False, []
    successors = dict.fromkeys(command.kept, heir.node_id) | dict.fromkeys(command.released, b"")
    writes: list[Write] = []
    for node_id, successor in successors.items():
        node = record_of(state, "nodes", node_id, NodeRecord)
        if node is not None and node.state == "dead" and node.successor != successor:
            writes.append(Put("nodes", node_id, replace(node, successor=successor).pack()))
    released = {node_id[:NODE_PREFIX_BYTES] for node_id in command.released}
    inherited = [prefix for prefix in heir.inherited if prefix not in released]
    if len(inherited) < len(heir.inherited):
        writes.append(Put("nodes", heir.node_id, replace(heir, inherited=inherited).pack()))
    return True, writes


def has_live_successor(state: State, node: NodeRecord) -> bool:
    """Return whether a dead node's row leads to the live node that has its objects and actors."""
    seen = {node.node_id}
    while node.successor and node.successor not in seen:
        seen.add(node.successor)
        successor = record_of(state, "nodes", node.successor, NodeRecord)
        if successor is None or successor.state != "dead":
            return successor is not None
        node = successor
    return False


def job_key(job_id: bytes) -> bytes:
    """Return the key, in the table "cluster", of the data that a job's workers need.

    Args:
        job_id: the job's id, or a node's id prefix to get the key prefix of all its jobs.
    """
    return b"job\0" + job_id


def prune(state: State, command: commands.Prune, _now: float) -> Applied:
    """Delete old rows, except those that have changed since gc.py selected them."""
    table = command.table
    writes: list[Write] = []
    for key, revision in command.rows:
        entry = state.get(table, key)
        if entry is None or entry.modify_revision != revision:
            continue
        if table == "actors" and _holds_name(state, ActorRecord.unpack(entry.value)):
            continue  # free_names() frees a name only if it finds the dead actor's record.
        writes.append(Delete(table, key))
        if table == "nodes" and NodeRecord.unpack(entry.value).role != Role.NODE:
            writes.append(Delete(INCARNATIONS, key))  # A driver's node never joins again.
    return len(writes), writes


def _holds_name(state: State, actor: ActorRecord) -> bool:
    claim = state.get("names", name_key(actor.namespace, actor.name)) if actor.name else None
    return claim is not None and claim.value == actor.actor_id


def end_sessions(state: State, command: commands.SessionEnd, _now: float) -> Applied:
    """Delete the stored replies of sessions."""
    sessions = command.sessions
    writes: list[Write] = []
    for position, session in enumerate(sessions):
        if len(writes) >= SLICE_ROWS:
            return commands.SessionEnd(sessions[position:]), writes
        page = state.scan("answers", session, SLICE_ROWS)
        writes += [Delete("answers", key) for key, _entry in page.entries]
        if page.more:
            return commands.SessionEnd(sessions[position:]), writes
    return None, writes


def actor_writes(state: State, record: ActorRecord, *, keeps_name: bool = False) -> list[Write]:
    """Return the writes that store an actor's record and, if the actor is dead, free its name."""
    writes: list[Write] = [Put("actors", record.actor_id, record.pack())]
    if record.state == "dead" and not keeps_name and _holds_name(state, record):
        writes.append(Delete("names", name_key(record.namespace, record.name)))
    return writes
