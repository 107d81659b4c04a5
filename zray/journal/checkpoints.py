"""The CHECKPOINT record of a journal: a format byte, an 8-byte length, a header, and the state.

The header is one msgpack list. A new field goes at its end, and earlier formats lack the last ones.
The state is out of band because msgpack would copy it, and is limited to 4 GiB.

Three tables of the header can grow with a backlog: the pending submissions, the timers and a
shard's references. A header may have only their changes since the previous checkpoint. The first
checkpoint of an incarnation, and the first after the journal's start, have them whole.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from zray.protocol.deadlines import Deadline
from zray.protocol.ids import ActorId, ObjectId
from zray.protocol.method_names import MethodField
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import TaskSpec

from .journal import DamagedJournalError

_WHOLE_FORMAT = 3
"""In format 3 the attempts may be left out, their calls have positions, and the deduplication table
has marks and streams. It serves every header that has no changes of tables and no references."""
_FORMAT = 4
PENDING, TIMERS, STORED_REFS = range(3)
"""The numbers of the tables."""
_MSGPACK_LIST = 0x90
"""A small checkpoint of release 0.1 has no format byte, and starts with this or a higher one."""

Reply = tuple[bytes, int, bytes, bool]
"""The caller, the number, the outcome, and whether that is more than a plain value."""


class Origin(NamedTuple):
    """The actor and the code that have written a journal since its checkpoint."""

    identity: bytes
    """The id of the first actor that wrote the journal. Idempotency keys derive from it."""
    actor: ActorId
    class_id: bytes
    fingerprints: dict[str, bytes]
    """Release 0.2 has stored these hashes of bytecode instead of sources."""
    main_classes: dict[str, str]
    """Only in release 0.2: cloudpickle's id for each class of the creator's __main__."""
    sources: dict[str, bytes] = {}  # noqa: RUF012
    """The digests of the CODE records with the script and the user's modules, by module."""
    revision: int = 0
    """The number of upgrades."""
    is_interim: bool = False
    """Whether this is an earlier run's code, which the class of the actor's creator replaces."""
    captured: int = 0
    """For a shard, the checksum of the values in its class's pickle. It is 0 in format 2."""

    @property
    def is_old(self) -> bool:
        """Whether the journal needs the migrator (actors/recovery/migrator.py)."""
        return bool(self.fingerprints)


class DatabaseVersion(NamedTuple):
    """One generation of a shard's key database (lmdb_pages.py)."""

    generation: int
    checksum: int
    rows: int


class ShardRecord(NamedTuple):
    """A shard's database version and row counts in a checkpoint. Other actors use the defaults."""

    database: DatabaseVersion | None = None
    key_count: int | None = None
    """The number of its keys, in the database or in the state."""
    timer_count: int = 0
    """The number of the timers of its keys."""


class DatabaseAnchor:
    """The fields of a shard's next ShardRecord."""

    def __init__(self, version: DatabaseVersion | None = None) -> None:
        self.version = version
        self.key_count: int | None = None
        self.timer_count = 0
        self.is_verified = False
        """Whether the file was verified with the journal, which spares its first open that work."""
        self.on_full: Callable[[OSError], None] | None = None
        """As Journal.on_full, for the creation of the file and for a rollback."""


class AttemptRecord(NamedTuple):
    """An incremental update to the attempts of one unfinished call."""

    call_id: int
    time: float
    crashes: int
    failures: int
    entries: Sequence[tuple[str | bytes, Any]]
    """[sequence, entry] for each value and output since the call's previous record."""
    origin: bytes = b""
    """The process or actor after whose end no caller repeats the call, or b"" if it is unknown."""


class TimerRecord(NamedTuple):
    """One timer of the actor (actors/recovery/timer_table.py)."""

    id: ObjectId
    """The first id of its placeholder. __zray_timer__ calls name this one."""
    placeholder: ObjectId
    payload: bytes
    due: float
    period_s: float | None
    result: ObjectId | None
    """The result of its call, if a timer without a period has sent that."""


class ClockMark(NamedTuple):
    """A reading of the clock that due times refer to (actors/methods/timer_clock.py)."""

    at: float
    lead_s: float
    """The reading minus the time of day."""
    epoch: float | None
    """Identifies the actor's life."""
    born_at: float
    """The reading at the beginning of that life."""


class PendingCall(NamedTuple):
    """The receiver and the options of a Submission that is an actor call or a watch."""

    actor: ActorId
    flags: Sequence[Any]
    """A row of RouteFields."""
    method: MethodField
    """Empty in a watch, unless that watches a key."""
    retries: int
    deadline: Deadline | None = None


class Submission(NamedTuple):
    """A task or call of the actor that had no outcome yet (actors/recovery/pending_refs.py)."""

    result: ObjectId
    returns: int
    task: TaskSpec | None
    call: PendingCall | None
    arguments: bytes
    unresolved: Sequence[tuple[ObjectId, list[int | str]]]
    """The id and the positions of each reference that the arguments still lack."""
    inputs: Sequence[ObjectId]
    """The objects that the submission keeps alive."""
    is_timed: bool = False
    """As ActorCall.is_timed."""
    sender: bytes = b""
    """As ActorCall.sender."""

    def row(self) -> tuple[Any, ...]:
        """Return the stored form, in which a call without a deadline lacks that field."""
        call = self.call
        return self if call is None or call.deadline else (*self[:3], call[:-1], *self[4:])

    @classmethod
    def from_row(cls, row: Sequence[Any]) -> Submission:
        result, returns, task, call, *rest = row
        return cls(result, returns, task and TaskSpec(*task), call and PendingCall(*call), *rest)


class StoredRef(NamedTuple):
    """An object that the rows of a shard refer to (actors/keyed/stored_refs.py)."""

    name: ObjectId
    """Its id in those rows."""
    id: ObjectId
    row_count: int
    inlined: bytes | None
    """Its outcome, if that is small, as in a pickled reference."""


Row = Submission | TimerRecord | StoredRef
"""The first field of each is its id in its table."""


class Tables(NamedTuple):
    """The fields of a Checkpoint with the same names."""

    pending: list[Submission]
    timers: list[TimerRecord]
    references: list[StoredRef]
    removed: list[tuple[int, ObjectId]] | None


class Checkpoint(NamedTuple):
    """The header of a CHECKPOINT."""

    completed: int
    """The number of preceding calls."""
    last_numbers: Mapping[bytes, int]
    replies: Sequence[Reply]
    """The replies that may be unsent."""
    rng_state: bytes
    """b"" if it is the same as in the previous checkpoint."""
    is_final: bool
    """Whether the last call cannot be replayed."""
    origin: Origin | None = None
    """None if it is the same as in the previous checkpoint."""
    pending: Sequence[Submission] = ()
    timers: Sequence[TimerRecord] = ()
    late: Sequence[tuple[bytes, Sequence[int]]] = ()
    """Each caller's finished calls that later ones had overtaken."""
    attempts: Sequence[AttemptRecord] | None = ()
    """Those of the unfinished calls, or None if they are the same as in the previous checkpoint."""
    transient: Sequence[str] | None = None
    """The attributes that the state lacks, or has with their values from before __zray_start__.
    None in earlier releases, where that applies to all that the hook sets."""
    expired: Mapping[bytes, int] = {}
    """For each caller, the last call whose reply has expired."""
    shard: ShardRecord = ShardRecord()
    clock: ClockMark | None = None
    """None if the actor has had no timer, and in earlier releases, which use the time of day."""
    references: Sequence[StoredRef] = ()
    """Those of a shard that its pickled state lacks."""
    removed: Sequence[tuple[int, ObjectId]] | None = None
    """None if the three tables are whole. Otherwise they have the new and the changed rows, and
    this has the table and the id of each removed one."""

    def header(self) -> bytes:
        """Return the start of the record."""
        database, key_count, timer_count = self.shard
        pending = [each.row() for each in self.pending] if self.pending else ()
        middle = pending, self.timers, database, key_count, self.late, self.attempts
        added: tuple[Any, ...] = () if self.clock is None else (self.clock,)
        number = _WHOLE_FORMAT
        if self.references or self.removed is not None:
            number, added = _FORMAT, (self.clock, self.references, self.removed)
        packed = packb((*self[:6], *middle, self.transient, timer_count, self.expired, *added))
        return bytes([number]) + len(packed).to_bytes(8, "big") + packed


def unpack_checkpoint(data: bytes | memoryview) -> tuple[Checkpoint, bytes | memoryview]:
    """Return the header and the state of a record."""
    if data[0] >= _MSGPACK_LIST:
        *fields, state, is_final = unpackb(data, strict_map_key=False)
        return _from_fields(*fields, is_final), state
    if data[0] > _FORMAT:
        raise DamagedJournalError(
            f"its checkpoint has format {data[0]}, and this release reads up to format {_FORMAT}."
            " Run the release that has written it"
        )
    end = 9 + int.from_bytes(data[1:9], "big")
    return _from_fields(*unpackb(data[9:end], strict_map_key=False)), data[end:]


def _from_fields(*fields: Any) -> Checkpoint:
    stored, added = fields[:15], fields[15:]
    clock, references, removed = added + (None, (), None)[len(added) :]
    defaults: tuple[Any, ...] = (None, (), (), None, None, (), (), None, 0, ())[len(stored) - 5 :]
    completed, last_numbers, replies, rng_state, is_final, origin, *rest = stored + defaults
    pending, timers, database, key_count, late, attempts, transient, timer_count, expired = rest
    return Checkpoint(
        completed,
        last_numbers,
        [*map(tuple, replies)],
        rng_state,
        is_final,
        origin and Origin(*origin),
        [*map(Submission.from_row, pending)],
        [*map(TimerRecord._make, timers)],
        late,
        None if attempts is None else [AttemptRecord(*each) for each in attempts],
        transient,
        dict(expired),
        ShardRecord(database and DatabaseVersion(*database), key_count, timer_count),
        clock and ClockMark(*clock),
        [*map(StoredRef._make, references)] or (),
        removed,
    )
