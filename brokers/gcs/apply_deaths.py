"""The ends of nodes, jobs and actors: what goes with each of them, and when it is forgotten.

What    Rules as those in apply.py, which has the others.
Never   reads a clock, draws a random number, keeps anything between two commands.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, TypeVar

from zray.errors import GcsError
from zray.protocol.packing import packb, unpackb
from zray.protocol.roles import Role

from ..storage.store import Delete, Entry, Put, State, Write
from .records import ActorRecord, JobRecord, NodeRecord, Record

NODE_PREFIX_BYTES = 4
"""So many bytes of a node's id begin the id of everything that was made on it."""

Applied = tuple[Any, list[Write]]
"""What a rule returns: the result of a command, and what it writes."""

RESTS = "rests"
"""The table of what is left to do of the ends of nodes, by node and incarnation."""
INCARNATION_BYTES = 8

INCARNATIONS = "epochs"
"""The table of them, apart from the nodes: one that outlives a node's record still fences what that
node's former life sends."""

SLICE_ROWS = 125
"""So many rows are looked at for one entry of the log: that takes 3 ms of a CPU, and several times
as long where others want it, too; who leads says nothing meanwhile. What is left is done with the
next entry, whoever leads then."""

SLICE_BYTES = 256 << 10
"""It ends earlier with the row that takes it beyond."""

_STEP = 50

IN_SLICES = frozenset(("NAMES_FREE", "SESSION_END", "FUNCTION_DROP", "CODE_COLLECT"))
"""Commands whose result is what to go on with, or None. Who begins to lead asks for them anew."""

RecordT = TypeVar("RecordT", bound=Record)


def record_of(state: State, table: str, key: bytes, kind: type[RecordT]) -> RecordT | None:
    """Return what is known of a node, job or actor, or None."""
    entry = state.get(table, key)
    return None if entry is None else kind.unpack(entry.value)


def name_key(namespace: str, name: str) -> bytes:
    """Return the key of a name; the zero byte keeps ("a", "bc") apart from ("ab", "c")."""
    if "\0" in namespace or "\0" in name:
        raise GcsError("a name or namespace with a zero character is refused; leave it out")
    return namespace.encode() + b"\0" + name.encode()


def names_free(state: State, fields: Any, _now: float) -> Applied:
    """Free the names of dead actors of some homes, whose leases are over by now: a part of them.

    Returns the fields to go on with, None where no name is left.
    """
    homes, after = fields
    wanted, began_at = set(homes), dict[bytes, int]()
    page = state.scan("names", limit=SLICE_ROWS, after=after)
    writes: list[Write] = []
    for place, entry in page.entries:
        home = entry.value[:NODE_PREFIX_BYTES]
        actor = state.get("actors", entry.value) if home in wanted else None
        if actor is None or ActorRecord.field_of(actor.value, "state") != "dead":
            continue
        if home not in began_at:
            began_at[home] = _began_at(state, home)
        # A life that goes on frees the names of its own actors.
        if not actor.create_revision > began_at[home] > 0:
            writes.append(Delete("names", place))
    return (homes, page.entries[-1][0]) if page.more else None, writes


def _began_at(state: State, home: bytes) -> int:
    """Return the revision at which the life began that a node has now, 0 where it has none."""
    for node_id, entry in state.scan("nodes", home).entries:
        if NodeRecord.field_of(entry.value, "state") == "alive":
            joined = state.get(INCARNATIONS, node_id)
            return 0 if joined is None else joined.modify_revision
    return 0


def is_dead(state: State, actor_id: bytes) -> bool:
    """Return whether an actor is known, and dead."""
    entry = state.get("actors", actor_id)
    return entry is not None and ActorRecord.field_of(entry.value, "state") == "dead"


def homes_of(state: State, node_id: bytes) -> list[bytes]:
    """Return how the ids begin whose books a node has, or had."""
    node = record_of(state, "nodes", node_id, NodeRecord)
    inherited = () if node is None else node.inherited
    # A home that was back, and is dead again, was inherited twice.
    return [*dict.fromkeys((node_id[:NODE_PREFIX_BYTES], *inherited))]


@dataclass(frozen=True, slots=True)
class _Rest:
    """What is left to do of the end of a node.

    `places` are tables, and how the keys begin there; `after` is the last key that was looked at in
    the first of them.
    """

    successor: bytes
    cause: str
    ended_at: float
    places: list[tuple[str, bytes]]
    after: bytes = b""

    def pack(self) -> bytes:
        places = [*map(list, self.places)]
        return packb((1, self.successor, self.cause, self.ended_at, places, self.after))

    @classmethod
    def unpack(cls, packed: bytes) -> _Rest:
        _schema, successor, cause, ended_at, places, after = unpackb(packed)
        return cls(successor, cause, ended_at, [(table, prefix) for table, prefix in places], after)


def end_of_node(state: State, node_id: bytes, incarnation: int, cause: str, now: float) -> Applied:
    """Mark one life of a node dead, and with it the actors and jobs that had their home there.

    Actors that outlive it are left to its successor, which says what becomes of them.

    Where there are many, the rest is left for node_ends(), and a row says so. Names stay taken
    until NAMES_FREE: the node may live, and not know of this yet. The successor is written with the
    death, so that whoever hears of one knows the other.
    """
    node = record_of(state, "nodes", node_id, NodeRecord)
    if node is None or node.state == "dead" or node.incarnation != incarnation:
        return False, []
    heir = record_of(state, "nodes", node.successor, NodeRecord) if node.successor else None
    successor = b"" if heir is None or heir.state == "dead" else heir.node_id
    ended = replace(node, state="dead", successor=successor)
    writes: list[Write] = [Put("nodes", node_id, ended.pack())]
    home = node_id[:NODE_PREFIX_BYTES]
    places = [("actors", each) for each in homes_of(state, node_id)]
    places += [("jobs", home), ("cluster", job_place(home))]
    part = _Part(state, node_id, _Rest(successor, cause, now, places))
    writes += part.writes
    if heir is not None:
        # Where not all were looked at some may live on.
        left = [] if part.rest is None else part.rest.places
        inherited = part.live_on | {prefix for table, prefix in left if table == "actors"}
        if inherited:
            heir = replace(heir, inherited=[*heir.inherited, *sorted(inherited)])
            writes.append(Put("nodes", successor, heir.pack()))
    if part.rest is not None:
        life = incarnation.to_bytes(INCARNATION_BYTES, "big")
        writes.append(Put(RESTS, node_id + life, part.rest.pack()))
    return True, writes


def node_ends(state: State, _fields: Any, _now: float) -> Applied:
    """Do the next part of what the ends of nodes have left, in the order of their deaths."""
    rests = state.scan(RESTS).entries
    if not rests:
        return None, []
    key, entry = min(rests, key=lambda row: (row[1].create_revision, row[0]))
    node_id = key[:-INCARNATION_BYTES]
    part = _Part(state, node_id, _Rest.unpack(entry.value), entry.create_revision)
    left = Delete(RESTS, key) if part.rest is None else Put(RESTS, key, part.rest.pack())
    return None, [*part.writes, left]


class _Part:
    """So much of the end of a node as one entry of the log may take.

    Args:
        state: the tables.
        node: whose end it is.
        rest: what is to be done.
        death: the revision of the death, where that is not under way: what was changed since is the
            successor's, or of a later life.
    """

    def __init__(self, state: State, node: bytes, rest: _Rest, death: int | None = None) -> None:
        self._state = state
        self._node = node
        self._of = rest
        self._death = death
        self._heirs = set() if death is None else self._successors(rest.successor)
        self.writes: list[Write] = []
        self.live_on: set[bytes] = set()
        """Homes of which some actors do."""
        self.rest: _Rest | None = None
        """What is left."""
        self._run()

    def _successors(self, node_id: bytes) -> set[bytes]:
        """Return who has taken over since, one after the other."""
        found: set[bytes] = set()
        while node_id and node_id not in found:
            found.add(node_id)
            node = record_of(self._state, "nodes", node_id, NodeRecord)
            node_id = b"" if node is None or node.state != "dead" else node.successor
        return found

    def _run(self) -> None:
        places, after = list(self._of.places), self._of.after
        rows = nbytes = 0
        while places and rows < SLICE_ROWS and nbytes < SLICE_BYTES:
            table, prefix = places[0]
            page = self._state.scan(table, prefix, min(_STEP, SLICE_ROWS - rows), after=after)
            for key, entry in page.entries:
                nbytes += len(entry.value)
                self._end(table, key, entry, prefix)
            rows += max(1, len(page.entries))
            after = page.entries[-1][0] if page.more else b""
            if not page.more:
                places.pop(0)
        if places:
            self.rest = replace(self._of, places=places, after=after)

    def _end(self, table: str, key: bytes, entry: Entry, home: bytes) -> None:
        if table == "actors":
            self._end_actor(key, entry, home)
        elif self._death is not None and entry.modify_revision > self._death:
            return
        elif table == "cluster":
            self.writes.append(Delete(table, key))
        elif (job := JobRecord.unpack(entry.value)).state == "running":
            cause, ended_at = self._of.cause, self._of.ended_at
            failed = replace(job, state="failed", ended_at=ended_at, message=cause)
            self.writes.append(Put(table, key, failed.pack()))

    def _end_actor(self, key: bytes, entry: Entry, home: bytes) -> None:
        actor = ActorRecord.unpack(entry.value)
        is_later = self._death is not None and entry.create_revision > self._death
        if actor.state == "dead" or is_later or not self._has_books(actor, home):
            return
        keeper = self._of.successor
        if actor.node_id in self._heirs:
            self.writes.append(Put("actors", key, replace(actor, keeper=keeper).pack()))
        elif keeper and actor.outlives_home and actor.restarts_left:
            self.live_on.add(home)
            kept = replace(actor, state="restarting", keeper=keeper)
            self.writes.append(Put("actors", key, kept.pack()))
        else:
            dead = replace(actor, state="dead", death_cause=self._of.cause)
            self.writes += actor_writes(self._state, dead, keeps_name=True)

    def _has_books(self, actor: ActorRecord, home: bytes) -> bool:
        """Return whether an actor ends with this node, and not with another one.

        Where a home is back after its death, its former actors are its successor's, and the others
        its own.
        """
        if actor.keeper:
            return actor.keeper == self._node
        return self._node.startswith(home) or not _began_at(self._state, home)


def job_place(job_id: bytes) -> bytes:
    """Return where in the table "cluster" it is kept what workers of a job must know of it.

    Args:
        job_id: the whole of it, or its first bytes for those of a node.
    """
    return b"job\0" + job_id


def prune(state: State, fields: Any, _now: float) -> Applied:
    """Forget rows that ended long ago, where nobody has changed them since they were chosen."""
    table, rows = fields
    writes: list[Write] = []
    for key, revision in rows:
        entry = state.get(table, key)
        if entry is None or entry.modify_revision != revision:
            continue
        if table == "actors" and _holds_name(state, ActorRecord.unpack(entry.value)):
            continue  # names_free() frees only the names of actors that it knows to be dead.
        writes.append(Delete(table, key))
        if table == "nodes" and NodeRecord.unpack(entry.value).role != Role.NODE:
            writes.append(Delete(INCARNATIONS, key))  # A driver's node never joins again.
    return len(writes), writes


def _holds_name(state: State, actor: ActorRecord) -> bool:
    claim = state.get("names", name_key(actor.namespace, actor.name)) if actor.name else None
    return claim is not None and claim.value == actor.actor_id


def session_end(state: State, fields: Any, _now: float) -> Applied:
    """Forget what was answered in some sessions; returns the fields to go on with, or None."""
    (sessions,) = fields
    writes: list[Write] = []
    for place, session in enumerate(sessions):
        if len(writes) >= SLICE_ROWS:
            return (sessions[place:],), writes
        page = state.scan("answers", session, SLICE_ROWS)
        writes += [Delete("answers", key) for key, _entry in page.entries]
        if page.more:
            return (sessions[place:],), writes
    return None, writes


def actor_writes(state: State, record: ActorRecord, *, keeps_name: bool = False) -> list[Write]:
    """Return what it takes to keep an actor's record; death frees its name."""
    writes: list[Write] = [Put("actors", record.actor_id, record.pack())]
    if record.state == "dead" and not keeps_name and _holds_name(state, record):
        writes.append(Delete("names", name_key(record.namespace, record.name)))
    return writes
