"""The commands of the GCS. Each has a handler in apply.py, and its base class gives its effect.

The log stores the changes that a command makes, never the command itself.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType, field

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.codec import Decoder, Message, Row, convert, kind_of, kinds_of, name_of
from zray.protocol.fields import COUNT_BOUND, ActorId, Count, Integer, NodeId, ProcessId
from zray.protocol.journal_records import ENDED, LOST, RECORD_PREFIX
from zray.protocol.limits import NODE_LEASE_S_MIN
from zray.protocol.packing import packb
from zray.protocol.roles import PEER_ROLES
from zray.protocol.specs import check_actor_spec
from zray.protocol.version import Release, own_release

from ..raft.log import VOTER_ID_BYTES
from ..storage.store import CHANGES_MAX, KEY_BYTES_MAX
from .records import ActorRecord, JobRecord

OPEN_TABLES = frozenset(("kv", "groups", "ledgers", "checkpoints", "cluster"))
"""The tables that TRANSACT may write. Typed tables have dedicated commands that keep their
invariants."""

KEYS_TABLE = "keys"
"""The table of the cluster's authorized keys. permissions.py restricts access to it."""

SETTINGS_TABLE = "settings"
"""The table of the lease settings and the cluster version."""

CODE_INDEX = "code"
"""The table that indexes the table "functions" (code_index.py)."""

TYPED_TABLES = frozenset(
    ("nodes", "jobs", "actors", "names", "functions", CODE_INDEX, SETTINGS_TABLE)
)
PAGE_LEN_MAX = knobs.waits(1000)
"""The rows in one page of a range. The client asks for the next page."""

CHUNK_BYTES_MAX = knobs.waits(1 << 20)
"""The size of a chunk of function code: small enough not to delay the messages after it."""

FUNCTION_CHUNKS_MAX = knobs.raises(100)
"""The chunks of 1 MiB in which the GCS stores one function or class. Larger code is refused."""
LOAD_BYTES_MAX = knobs.counts(64 << 10)
"""The size of a node's load report. A node with a larger one logs a warning and does not publish
it."""
_OPTIONS_BYTES_MAX = knobs.raises(64 << 10)
"""The size of a named actor's options in the GCS. Larger ones are refused."""


def _one_of(*words: str) -> Meta:
    return Meta(pattern=rf"\A({'|'.join(sorted(words))})\Z")


Number = int | float
"""A number that keeps its type, because a record stores it as it came."""
Prefix = Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]
Key = Annotated[Prefix, Meta(min_length=1)]
Hash = Annotated[bytes, Meta(min_length=16, max_length=16)]
VoterId = Annotated[bytes, Meta(min_length=VOTER_ID_BYTES, max_length=VOTER_ID_BYTES)]
Chunk = Annotated[bytes, Meta(max_length=CHUNK_BYTES_MAX)]
LoadReport = Annotated[bytes, Meta(max_length=LOAD_BYTES_MAX)]
PageLimit = Annotated[int, Meta(gt=0, le=PAGE_LEN_MAX)]
Rows = Annotated[Sequence[Sequence[Any]], Meta(max_length=CHANGES_MAX)]
Writable = Annotated[str, _one_of(*OPEN_TABLES, KEYS_TABLE)]
Readable = Annotated[str, _one_of(*OPEN_TABLES, KEYS_TABLE, *TYPED_TABLES)]
Watchable = Annotated[str, _one_of(*OPEN_TABLES, KEYS_TABLE, *TYPED_TABLES, "load")]


class Command(Message):
    """The base of all commands."""

    def check(self) -> None:
        """Raise ValueError if a rule is broken that the types of the fields cannot express.

        This is not __post_init__, because a node's own tables accept its commands unchecked.
        """

    def _check_field(self, name: str, expected: Any) -> None:
        try:
            convert(getattr(self, name), expected)
        except ValueError as error:
            raise ValueError(f"{name!r}: {error}") from None


class Write(Command):
    """Changes the tables. It has a sequence number in its session, and runs exactly once."""


class Read(Command):
    """Changes nothing. It has a sequence number, and runs at least once."""


class Paged(Read, kw_only=True):
    """Returns [one page of items, the next value of `after` or None]."""

    limit: PageLimit = PAGE_LEN_MAX
    after: Prefix = b""


class Soft(Command):
    """Sets state that is kept only in memory. It has no sequence number or deduplication."""


class Internal(Command):
    """A command that the leader itself issues. The leader refuses it from a client."""


class Sliced(Internal):
    """Returns the command for its next slice, or None after the last.

    The progress is not stored, so a new leader issues the command again.
    """


@cache
def _decoder() -> Decoder[Command]:
    return Decoder(kinds_of(Command))  # A standalone node rarely needs it, and must start quickly.


def decode_command(packed: bytes) -> Command:
    """Return a valid command, or raise RemoteProtocolError."""
    command = _decoder().decode(packed)
    try:
        command.check()
    except ValueError as error:
        name = name_of(type(command))
        raise RemoteProtocolError(f"{name} with a malformed field {error}") from None
    return command


# -- sessions --------------------------------------------------------------------------------------


class SessionOpen(Write, tag=1):
    """Opens a session, and must be its first command."""

    client: str


class Noop(Write, tag=2):
    """Replaces a command that the client abandoned."""


class Refused(Write, tag=3):
    """Replaces a command that its sender may not issue."""

    why: str


class SessionEnd(Sliced, tag=4):
    """Deletes sessions that were idle for too long."""

    sessions: list[bytes]


# -- nodes -----------------------------------------------------------------------------------------


class LeaseSettings(Write, tag=5):
    """Returns whether the settings changed. Only a head may change them."""

    settings: dict[str, Number]
    is_head: bool

    def check(self) -> None:
        self._check_field("settings", _Leases)


class Join(Write, tag=6):
    """Registers a node and binds the session to it. Returns its new incarnation."""

    node_id: NodeId
    addresses: dict[str, str]
    resources: dict[str, Number]
    labels: dict[str, str]
    host: str
    pid: Count
    role: Annotated[str, _one_of(*PEER_ROLES)]
    release: Release = field(default_factory=own_release)


class Releases(Read, tag=54):
    """Returns [the cluster version, a MemberRelease for each living node and running driver]."""


class RaiseVersion(Write, tag=55):
    """Raises the cluster version if all members can use it. Returns whether it has changed."""

    version: Count


class Leave(Write, tag=7):
    """Records that a node shuts down cleanly. Returns whether it was alive."""

    node_id: NodeId
    incarnation: Count


class Successor(Write, tag=8):
    """Names the node that takes over on failover, or b"". Returns whether the sender is alive."""

    node_id: NodeId
    incarnation: Count
    successor: bytes

    def check(self) -> None:
        if self.successor:
            self._check_field("successor", NodeId)


class Inheritance(Write, tag=53):
    """Tells which of the dead nodes that the sender has taken over still have objects or actors.

    The rows of those `kept` then name the sender directly. Those `released` may be pruned.
    """

    node_id: NodeId
    incarnation: Count
    kept: list[NodeId]
    released: list[NodeId]


class NodeDied(Internal, tag=9):
    """Records that a node's lease expired or its connection broke."""

    node_id: NodeId
    incarnation: Count
    cause: str


class NodeEnds(Internal, tag=10):
    """Runs one slice of the cleanup after node deaths."""


class NodeList(Paged, tag=11):
    """Returns the packed records of nodes."""


class Prune(Internal, tag=12):
    """Deletes rows that ended long ago. Each is [key, revision]."""

    table: str
    rows: Sequence[tuple[bytes, int]]


# -- actors and names ------------------------------------------------------------------------------


class ActorRegister(Write, tag=13):
    """Returns None, or the id of the name's holder, or b"" if the name is free soon."""

    record: dict[str, Any]

    def check(self) -> None:
        self._check_field("record", _Actor)


class ActorUpdate(Write, tag=14):
    """Returns the new state. The actor's death releases its name."""

    actor_id: ActorId
    changes: dict[str, Any]

    def check(self) -> None:
        self._check_field("changes", _ActorChanges)


class ActorEnd(Write, tag=15):
    """Returns whether the actor was alive. It may keep its name until NAME_RELEASE."""

    actor_id: ActorId
    keeps_name: bool


class JournalUpdate(Write, tag=16):
    """Changes a record of the journal catalog. Returns whether that is still this actor's."""

    key: Key
    actor_id: ActorId
    changes: dict[str, Any]

    def check(self) -> None:
        self._check_field("changes", _JournalChanges)
        if not self.key.startswith(RECORD_PREFIX):
            raise ValueError("'key': it is not in the journal catalog")


class ActorLookup(Read, tag=17):
    """Returns a packed record or None."""

    actor_id: ActorId


class ActorList(Paged, tag=18):
    """Returns the packed records of actors."""

    state: str | None = None
    job_id: bytes | None = None


class NameRelease(Write, tag=19):
    """Returns whether this holder had the name."""

    namespace: str
    name: str
    holder: ActorId


class NameLookup(Read, tag=20):
    """Returns the holder's id or None."""

    namespace: str
    name: str


class NameList(Paged, tag=21):
    """Returns [namespace, name, holder] for each name."""

    namespace: str | None


class NamesFree(Sliced, tag=22):
    """Frees the names of dead actors whose ids have these prefixes of dead nodes."""

    prefixes: list[bytes]
    after: bytes


# -- jobs and their code ---------------------------------------------------------------------------


class JobStart(Write, tag=23):
    """Returns whether the job is new."""

    record: dict[str, Any]

    def check(self) -> None:
        self._check_field("record", _Job)


class JobFinish(Write, tag=24):
    """Returns the job's final state. The GCS keeps the first one."""

    job_id: ProcessId
    state: Annotated[str, _one_of(*JobRecord.STATES[1:])]
    ended_at: Number
    message: str
    exit_code: Count | None


class JobList(Paged, tag=25):
    """Returns the packed records of jobs."""


class FunctionChunk(Write, tag=26):
    """Stores a chunk after the first. Returns whether it is new."""

    hash: Hash
    index: Count
    chunk: Chunk


class FunctionPut(Write, tag=27):
    """Stores the first chunk, which is sent last. Returns whether the function is new."""

    hash: Hash
    code_bytes: Count
    chunk: Chunk


class FunctionGet(Read, tag=28):
    """Returns [code_bytes, chunk] or None."""

    hash: Hash
    index: Annotated[int, Meta(ge=0, lt=FUNCTION_CHUNKS_MAX)]


class FunctionDrop(Sliced, tag=29):
    """Deletes the chunks of unfinished uploads."""

    hashes: list[Hash]


class CodeIndex(Write, tag=51):
    """Indexes code that an earlier release has stored. Returns the next `after`, or None."""

    after: Prefix


class CodeDelete(Write, tag=52):
    """Deletes code unless it was uploaded again since it had this stamp. Returns whether it did."""

    hash: Hash
    stamp: Count


# -- keys and values -------------------------------------------------------------------------------


class KvPut(Write, tag=31):
    """Returns whether the key is new."""

    namespace: str
    key: Prefix
    value: bytes
    overwrite: bool


class KvDelete(Write, tag=32):
    """Returns whether the key existed."""

    namespace: str
    key: Prefix


class KvGet(Read, tag=33):
    """Returns the value or None."""

    namespace: str
    key: Prefix


class KvExists(Read, tag=34):
    """Returns whether the key exists."""

    namespace: str
    key: Prefix


class KvKeys(Paged, tag=35):
    """Returns the keys that have a prefix."""

    namespace: str
    prefix: Prefix


_KV_COMMANDS: dict[str, type[Command]] = {
    "put": KvPut,
    "get": KvGet,
    "delete": KvDelete,
    "exists": KvExists,
    "keys": KvKeys,
}


def kv_command(op: str, arguments: list[Any]) -> Command:
    """Return the command for a process's KV request, or raise RemoteProtocolError."""
    if op not in _KV_COMMANDS:
        raise RemoteProtocolError(f"unknown KV operation {op!r}")
    return decode_command(packb([kind_of(_KV_COMMANDS[op]), *arguments]))


class Transact(Write, tag=36):
    """Returns [whether all comparisons held, the result of each get]."""

    compare: Rows
    success: Rows
    failure: Rows

    def check(self) -> None:
        self._check_field("compare", list[_Comparison])
        self._check_field("success", _Operations)
        self._check_field("failure", _Operations)


class Get(Read, tag=37):
    """Returns [value, created, modified] or None."""

    table: Readable
    key: Key


class Range(Read, tag=38):
    """Returns [revision, rows, more]."""

    table: Readable
    prefix: Prefix
    limit: PageLimit
    after: Prefix


# -- Raft and the whole store ----------------------------------------------------------------------


class Backup(Read, tag=39):
    """Returns [next cursor, this part]. The cursor is b"" at the start and at the end."""

    cursor: bytes


class VoterStatus(NamedTuple):
    """One row of the reply to VOTERS."""

    voter_id: bytes
    address: str
    role: str
    match_index: int
    is_leader: bool
    silent_s: float


class Voters(Read, tag=40):
    """Returns a VoterStatus for each member."""


class VoterAdd(Write, tag=41):
    """Adds a learner, which the leader promotes once three members can vote."""

    voter_id: VoterId
    address: str


class VoterRemove(Write, tag=42):
    """Removes a voter or learner from the configuration."""

    voter_id: VoterId


class VotersSet(Internal, tag=43):
    """Promotes or demotes one member. Both fields are packed configurations."""

    before: bytes
    after: bytes


class VoterLead(Read, tag=44):
    """Transfers the leadership to this voter."""

    voter_id: VoterId


# -- soft state ------------------------------------------------------------------------------------


class Renew(Soft, tag=45):
    """A heartbeat, which renews the lease if the node recently got a reply."""

    stamp: float
    silent_s: float
    load: LoadReport | None


class Load(Soft, tag=46):
    """Publishes the node's current load report."""

    load: LoadReport


class Watch(Soft, tag=47):
    """Replaces any watch of the same range."""

    table: Watchable
    prefix: Prefix
    from_revision: Count


class Unwatch(Soft, tag=48):
    """Cancels the watch of this range."""

    table: Watchable
    prefix: Prefix


class ReadLease(Soft, tag=49):
    """Requests a read lease for a replica of the subscriptions that has reached this revision."""

    stamp: float
    revision: Count


class ReadBarrier(Soft, tag=50):
    """Requests BARRIER_PASSED once all replicas with a read lease have the current rows."""

    number: Count


# -- the maps and rows inside commands -------------------------------------------------------------


class _Map(Struct, forbid_unknown_fields=True):
    """The keys that a map may have. A default only marks a key as optional."""


class _Leases(_Map):
    lease_s: Annotated[float, Meta(ge=NODE_LEASE_S_MIN, lt=COUNT_BOUND)] = 0
    grace_s: Annotated[float, Meta(gt=0, lt=COUNT_BOUND)] = 0


class _ActorChanges(_Map):
    state: Annotated[str, _one_of(*ActorRecord.STATES)] = ""
    node_id: bytes = b""
    worker_id: bytes = b""
    worker_pid: Count = 0
    incarnation: Count = 0
    restarts_left: Integer = 0
    detached: bool = False
    options: Mapping[str, Any] = {}
    death_cause: str = ""

    def __post_init__(self) -> None:
        if len(packb(self.options)) > _OPTIONS_BYTES_MAX:
            knobs.reached("_OPTIONS_BYTES_MAX")
            raise ValueError(f"the options are larger than {_OPTIONS_BYTES_MAX} bytes")


class _Actor(_ActorChanges, kw_only=True):
    actor_id: ActorId
    class_id: bytes
    job_id: bytes = b""
    name: str = ""
    namespace: str = ""
    class_name: str = ""
    outlives_home: bool = False


class _Job(_Map):
    job_id: ProcessId
    driver_id: bytes = b""
    driver_pid: Count = 0
    entrypoint: str = ""
    namespace: str = ""
    started_at: float = 0
    parent_job: str = ""
    release: str = ""
    protocol: Count = 0


class _JournalChanges(_Map):
    state: Annotated[str, _one_of(LOST, ENDED)] = ""
    holders: Annotated[Sequence[tuple[str, bytes, str]], Meta(max_length=CHANGES_MAX)] = ()
    class_id: bytes = b""
    details: dict[str, Any] | UnsetType = UNSET
    watermark: Annotated[int, Meta(ge=0)] = 0

    def __post_init__(self) -> None:
        if self.details is not UNSET:
            check_actor_spec(self.details)


_Comparison = tuple[
    Readable, Key, Literal["exists", "missing", "value", "revision"], bytes | Count | None
]


class _Put(Row, tag="put"):
    table: Writable
    key: Key
    value: bytes


class _Delete(Row, tag="delete"):
    table: Writable
    key: Key


class _Get(Row, tag="get"):
    table: Readable
    key: Key


_Operations = list[_Put | _Delete | _Get]
