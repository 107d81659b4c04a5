"""The GCS state machine: executes the commands of client sessions exactly once, in batches.

A client that gets no reply can't know whether its command ran, so it retransmits, possibly to a new
leader. Commands such as JOIN are not idempotent. The state machine therefore deduplicates them with
client sessions, as in section 6.3 of the Raft thesis.

A client numbers the commands of its session from 1, and the first must be SESSION_OPEN. Each
request also acknowledges the replies that have arrived. By its sequence number, a command is:

- the next one: it runs. The reply to a write is stored in the table "answers", in the same commit
  as the write itself.
- a duplicate: a write gets its stored reply, and a read runs again.
- too early: an earlier request was lost, and EXPECTED tells the client where to resume.

A malformed or refused command uses up its number too, so the session can continue. JOIN binds a
session to an incarnation of a node. Once that incarnation is dead, the session is fenced and all
its new commands fail.

begin() evaluates a batch against a WriteBatch and returns the changes. The caller commits them
atomically and calls finish(), which runs the reads on the committed state and returns the replies.
If the commit fails, the caller calls rollback(), which reloads the sessions from the store.

Invariants:

- No reply is sent before its commit.
- A stored reply is kept until the client acknowledges it or the session expires. A session with too
  many unacknowledged replies executes no new commands (backpressure).
- A batch is limited in commands and bytes, so no commit delays heartbeats for long. The remaining
  commands start the next batch.
- A batch has at most one change of the Raft configuration.
"""

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.codec import name_of
from zray.protocol.packing import packb, unpackb

from ..storage.store import Change, DamagedError, Delete, Entry, Put, Store, Write
from ..storage.write_batch import WriteBatch
from . import commands, wire
from .apply import CONFIG_COMMANDS, apply
from .commands import Command, decode_command
from .records import NodeRecord
from .wire import SESSION_BYTES

REPLIES_LEN_MAX = knobs.waits(8192)
"""The replies stored per session. Further commands wait until some are acknowledged."""

REPLIES_BYTES_MAX = knobs.waits(16 << 20)
"""The same limit on the size of those replies."""

READ_BYTES_MAX = knobs.waits(8 << 20, tiny=1)
"""A batch stops reading once it exceeds this size. The remaining reads go into the next batch."""

COMMIT_BYTES_MAX = knobs.waits(1 << 20, tiny=256)
"""A batch ends with the command whose writes reach this size."""

COMMIT_COMMANDS_MAX = knobs.waits(500, tiny=16)
"""The limit on the commands, and on the changes, of one batch. This many take 10 to 20 ms."""

_SelfOnly = commands.Join | commands.Leave | commands.Successor
"""The commands that a node may issue only about itself."""

_RAFT_READS = (commands.Voters, commands.VoterLead, commands.Backup)

_REPLIES_TABLE = "answers"
_SCHEMA = 1
_SCAN_STEP = knobs.waits(500, tiny=1)
"""The rows that one scan loads when a whole table is read. The next scan takes the rest."""


RaftHandler = Callable[[Command], Any]


def refuse_raft_command(command: Command) -> Any:
    """Refuse a Raft command, for tables that are not replicated."""
    raise GcsError(f"{name_of(type(command))} is refused: these tables have no voters")


class Request(Struct, frozen=True):
    """Consecutive commands of one session. Each item of `packed` is one serialized command.

    `first` is the sequence number of packed[0]. The client has received all replies below
    `acknowledged`. `node` is the sender's node id if a proxy vouches for it, else b"".
    """

    peer: bytes
    session: bytes
    acknowledged: int
    first: int
    packed: Sequence[bytes]
    node: bytes = b""


class Session(Struct):
    """The deduplication state of one session.

    `next` is the sequence number of the next command to execute. `replies` holds the unacknowledged
    replies to writes. `blobs` maps the key of each stored row of replies to the last sequence
    number in it.
    """

    next: int = 1
    acknowledged: int = 1
    node: bytes = b""
    incarnation: int = 0
    replies: dict[int, list[Any]] = field(default_factory=dict)
    reply_bytes: int = 0
    blobs: dict[bytes, int] = field(default_factory=dict)

    def acknowledge(self, number: int) -> None:
        """Drop the replies below this sequence number, which the client has received."""
        if number <= self.acknowledged:
            return
        self.acknowledged = number
        self.next = max(self.next, number)
        # The replies are ordered by sequence number, so the acknowledged ones come first.
        for first in list(self.replies):
            if first >= number:
                break
            self.reply_bytes -= _size(self.replies.pop(first))


class BatchResult(Struct):
    """The result of one batch: the replies as (peer, message), the changes and the revision.

    `deferred` holds the requests that the batch did not reach; they must run before any newer ones.
    `internal` is the number of internal commands that ran, and `continuations` holds the commands
    for their next slices.
    """

    replies: list[tuple[bytes, wire.ToSession]] = field(default_factory=list)
    deferred: list[Request] = field(default_factory=list)
    internal: int = 0
    continuations: list[Command] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    revision: int = 0
    commands: int = 0
    repeated: int = 0


def _size(reply: list[Any]) -> int:
    return 64 + _bytes_in(reply[1])


def _bytes_in(value: Any) -> int:
    """Return the total size of the byte strings in a result, including nested ones."""
    if isinstance(value, (list, tuple)):
        return sum(map(_bytes_in, value))
    return len(value) if isinstance(value, bytes) else 0


class StateMachine:
    """The client sessions, on top of the tables.

    Args:
        store: the tables, which must have no other writer.
        raft_handler: answers the reads that concern Raft and not the tables. It raises GcsError for
            a VOTER_REMOVE that is unsafe now.
        term: the term that the replies carry.

    Raises:
        GcsError: the store is damaged.
    """

    def __init__(
        self, store: Store, raft_handler: RaftHandler = refuse_raft_command, term: bytes = b""
    ) -> None:
        self.term = term
        self._store = store
        self.raft_handler = raft_handler
        self.sessions: dict[bytes, Session] = {}
        self.alive: dict[bytes, int] = {}
        """The incarnation of each living node."""
        self._batch: _Batch | None = None
        """The batch that is evaluated but not yet committed."""
        self.is_stale = False
        """Whether the in-memory state is invalid: a batch failed and the reload has not succeeded.
        """
        self._load()

    def _load(self) -> None:
        """Load the sessions and the living nodes from the store, at startup or after a failure."""
        self.is_stale = True
        self.sessions.clear()
        self.alive.clear()
        for key, entry in self._scan_all(_REPLIES_TABLE):
            schema, acknowledged, node, incarnation, replies = unpackb(entry.value)
            if schema != _SCHEMA:
                raise GcsError(
                    f"answers of schema {schema} cannot be read by this release, which knows "
                    f"{_SCHEMA}; start the release that wrote the store"
                )
            session = self.sessions.setdefault(key[:SESSION_BYTES], Session())
            if incarnation:
                session.node, session.incarnation = node, incarnation
            for number, ok, value in replies:
                session.replies[number] = [ok, value]
                session.reply_bytes += _size([ok, value])
                session.next = number + 1
            session.blobs[key] = session.next - 1
            session.acknowledge(acknowledged)
        for node_id, entry in self._scan_all("nodes"):
            node_record = NodeRecord.unpack(entry.value)
            if node_record.state == "alive":
                self.alive[node_id] = node_record.incarnation
        self.is_stale = False

    def _scan_all(self, table: str) -> list[tuple[bytes, Entry]]:
        rows: list[tuple[bytes, Entry]] = []
        page = self._store.scan(table, limit=_SCAN_STEP)
        rows += page.entries
        while page.more:
            knobs.reached("_SCAN_STEP")
            page = self._store.scan(table, limit=_SCAN_STEP, after=rows[-1][0])
            rows += page.entries
        return rows

    # --------------------------------------------------------------------------------- one batch

    def begin(
        self, requests: Sequence[Request], internal: Sequence[Command], now: float
    ) -> Sequence[Change]:
        """Evaluate a batch and return its changes. finish() or rollback() must follow.

        Args:
            requests: the clients' requests in order of arrival.
            internal: the leader's own commands, which run first.
            now: the wall-clock time of the batch, in seconds.

        Raises:
            GcsError: the store could not be read. The batch had no effect.
        """
        assert self._batch is None, "the previous batch is not finished"
        if self.is_stale:
            self._load()
        self.is_stale = True  # This stays set if the evaluation raises.
        self._batch = self._evaluate(requests, internal, now)
        self.is_stale = False
        return self._batch.write_batch.changes

    def finish(self) -> BatchResult:
        """Run the reads of the committed batch, and return its result."""
        batch, self._batch = self._batch, None
        assert batch is not None
        batch.run_reads(self._store)
        batch.result.changes = batch.write_batch.changes
        batch.result.revision = batch.write_batch.revision
        return batch.result

    def rollback(self) -> None:
        """Discard a batch whose commit failed, and reload the sessions."""
        self._batch = None
        self.is_stale = True
        # A store that can't be written may not be readable either. The next batch tries again.
        with contextlib.suppress(GcsError):
            self._load()

    def _evaluate(
        self, requests: Sequence[Request], internal: Sequence[Command], now: float
    ) -> _Batch:
        """Return an evaluated batch, without writing to the store."""
        with self._store.reader() as reader:
            batch = _Batch(self, WriteBatch(self._store, reader.get), now)
            for command in internal:
                if batch.is_full():
                    break
                batch.run_internal(command)
            for request in requests:
                batch.run_request(request)
            batch.store_replies()
        return batch

    def ended_nodes(self) -> list[bytes]:
        """Return the nodes that have a dead incarnation, including those that have rejoined."""
        return [node for node, _entry in self._scan_all("nodes") if self.alive.get(node) != 1]

    def is_fenced(self, session: Session) -> bool:
        """Return whether the session is bound to a dead incarnation of a node."""
        return bool(session.node) and self.alive.get(session.node) != session.incarnation

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for session_id, session in self.sessions.items():
            numbers = list(session.replies)
            assert numbers == sorted(numbers), f"{session_id.hex()}: answers out of order"
            assert all(session.acknowledged <= number < session.next for number in numbers)
            assert session.reply_bytes == sum(map(_size, session.replies.values()))
            assert session.acknowledged <= session.next
            assert session.blobs, (
                f"{session_id.hex()}: a session without a stored row would be lost on restart"
            )
            stored = dict(self._store.scan(_REPLIES_TABLE, session_id).entries)
            assert stored.keys() == session.blobs.keys(), f"{session_id.hex()}: blobs differ"
            blobs = (unpackb(entry.value) for entry in stored.values())
            durable = {number for *_header, replies in blobs for number, *_answer in replies}
            assert session.replies.keys() <= durable, (
                f"{session_id.hex()}: an answer only in memory"
            )
        living = {
            key: record.incarnation
            for key, entry in self._store.scan("nodes").entries
            if (record := NodeRecord.unpack(entry.value)).state == "alive"
        }
        assert living == self.alive


class _Batch:
    """A batch under evaluation. It mutates the sessions, which are reloaded if the commit fails."""

    def __init__(self, machine: StateMachine, write_batch: WriteBatch, now: float) -> None:
        self._machine = machine
        self.write_batch = write_batch
        self._now = now
        self.result = BatchResult()
        self._new_replies: dict[bytes, list[list[Any]]] = {}
        self._reads: list[tuple[list[Any], Command]] = []
        self._replied: list[tuple[Request, int, list[list[Any]]]] = []
        """For each request: the request, the sequence number of its first reply, and its replies.
        """
        self._deferred: list[Request] = []
        """The requests that did not fit into this batch."""
        self._changes_config = False

    def is_full(self) -> bool:
        """Return whether further commands must wait for the next batch."""
        if self._changes_config:
            return True  # Raft allows only one configuration change at a time.
        done = max(self.result.commands + self.result.internal, len(self.write_batch.changes))
        if done >= COMMIT_COMMANDS_MAX:
            knobs.reached("COMMIT_COMMANDS_MAX")
        elif self.write_batch.nbytes >= COMMIT_BYTES_MAX:
            knobs.reached("COMMIT_BYTES_MAX")
        else:
            return False
        return True

    def run_internal(self, command: Command) -> None:
        """Run one of the leader's own commands."""
        result, writes = apply(self.write_batch, command, self._now)
        self.write_batch.write(writes)
        self.result.internal += 1
        self._track(command, result, None)
        if isinstance(command, commands.Sliced) and result is not None:
            self.result.continuations.append(result)
        if isinstance(command, commands.SessionEnd):
            for session_id in command.sessions:
                self._machine.sessions.pop(session_id, None)

    def run_request(self, request: Request) -> None:
        """Run the new commands of a request, and reply to all its unacknowledged ones."""
        if self.is_full():
            self._deferred.append(request)
            return
        sessions = self._machine.sessions
        session, to = sessions.get(request.session), (self._machine.term, request.session)
        if session is None:
            if request.acknowledged <= 1 and request.first > 1:
                # The session has had no reply yet, so its first request was lost in transit.
                self._reply(request, wire.Expected(*to, 1))
                return
            if not _opens_session(request):
                self._reply(
                    request, wire.Refused(*to, "lost", "the GCS does not know this session")
                )
                return
            session = sessions[request.session] = Session()
        session.acknowledge(min(request.acknowledged, request.first + len(request.packed)))
        if request.first > session.next:
            self._reply(request, wire.Expected(*to, session.next))
            return
        start = max(request.first, session.acknowledged)
        replies: list[list[Any]] = []
        for number, packed in enumerate(request.packed[start - request.first :], start):
            is_session_full = (
                len(session.replies) >= REPLIES_LEN_MAX or session.reply_bytes >= REPLIES_BYTES_MAX
            )
            if is_session_full and number >= session.next:
                if len(session.replies) >= REPLIES_LEN_MAX:
                    knobs.reached("REPLIES_LEN_MAX")
                if session.reply_bytes >= REPLIES_BYTES_MAX:
                    knobs.reached("REPLIES_BYTES_MAX")
                break
            if self.is_full():
                done = number - request.first
                self._deferred.append(replace(request, first=number, packed=request.packed[done:]))
                request = replace(request, packed=request.packed[:done])
                break
            replies.append(self._run_command(request, session, number, packed))
        if replies:
            self._replied.append((request, start, replies))
            self._reply(request, wire.Replies(*to, start, replies))

    def _reply(self, request: Request, message: wire.ToSession) -> None:
        self.result.replies.append((request.peer, message))

    def _run_command(
        self, request: Request, session: Session, number: int, packed: bytes
    ) -> list[Any]:
        """Return the reply to one command. For a read, run_reads() fills it in after the commit."""
        session_id = request.session
        self.result.commands += 1
        stored = session.replies.get(number)
        if stored is not None:
            self.result.repeated += 1
            return stored
        repeated = number < session.next
        session.next = max(session.next, number + 1)
        try:
            command = _parse_command(packed)
        except RemoteProtocolError as error:
            # The command uses up its sequence number. Otherwise the session could never continue.
            return self._cache_reply(
                session_id, session, number, [False, ["malformed", str(error)]]
            )
        if isinstance(command, commands.Read):
            reply: list[Any] = [True, None]
            if self._machine.is_fenced(session):
                return _fenced_reply(session)
            self._reads.append((reply, command))
            return reply
        if repeated:
            name = name_of(type(command))
            return [False, ["malformed", f"number {number} was a read, and is now {name}"]]
        if self._machine.is_fenced(session):
            return self._cache_reply(session_id, session, number, _fenced_reply(session))
        if request.node and isinstance(command, _SelfOnly) and command.node_id != request.node:
            return self._cache_reply(
                session_id, session, number, _wrong_node_reply(command, request.node)
            )
        return self._cache_reply(session_id, session, number, self._write(session, command))

    def _cache_reply(
        self, session_id: bytes, session: Session, number: int, reply: list[Any]
    ) -> list[Any]:
        if number not in session.replies and number == session.next - 1:
            session.replies[number] = reply
            session.reply_bytes += _size(reply)
            self._new_replies.setdefault(session_id, []).append([number, *reply])
        return reply

    def _write(self, session: Session, command: Command) -> list[Any]:
        try:
            if isinstance(command, commands.VoterRemove):
                self._machine.raft_handler(command)  # Only the leader knows which voters answer.
            result, writes = apply(self.write_batch, command, self._now)
            self.write_batch.write(writes)
        except GcsUnavailableError, DamagedError:
            raise  # A disk error is transient, so it must not be stored as the command's reply.
        except Exception as error:
            return _error_reply(error)
        self._track(command, result, session)
        return [True, result]

    def _track(self, command: Command, result: Any, session: Session | None) -> None:
        """Track configuration changes, the living nodes, and the incarnation of each session."""
        alive = self._machine.alive
        self._changes_config |= type(command) in CONFIG_COMMANDS
        if isinstance(command, commands.Join) and session is not None:
            session.node, session.incarnation = command.node_id, result
            alive[session.node] = result
        elif isinstance(command, commands.Leave | commands.NodeDied) and result:
            alive.pop(command.node_id, None)

    def store_replies(self) -> None:
        """Add the new replies to the batch, so that they are committed with their writes."""
        writes: list[Write] = []
        for session_id, new in self._new_replies.items():
            session = self._machine.sessions.get(session_id)
            if session is None:
                continue
            for key, last in list(session.blobs.items()):
                if last < session.acknowledged:
                    writes.append(Delete(_REPLIES_TABLE, key))
                    del session.blobs[key]
            key = session_id + new[0][0].to_bytes(8, "big")
            fields = (_SCHEMA, session.acknowledged, session.node, session.incarnation, new)
            writes.append(Put(_REPLIES_TABLE, key, packb(fields)))
            session.blobs[key] = new[-1][0]
        self.write_batch.write(writes)

    def run_reads(self, store: Store) -> None:
        """Fill in the replies to reads, now that the writes before them are committed.

        A request can have many reads of large values. Reads beyond READ_BYTES_MAX are deferred to
        the next batch, together with all later commands of their request.
        """
        size = 0
        for reply, command in self._reads:
            if size > READ_BYTES_MAX:
                knobs.reached("READ_BYTES_MAX")
                reply.clear()
                continue
            try:
                if isinstance(command, _RAFT_READS):
                    reply[1] = self._machine.raft_handler(command)
                else:
                    reply[1], _ = apply(store, command, self._now)
                size += _size(reply)
            except Exception as error:
                reply[:] = _error_reply(error)
        if size > READ_BYTES_MAX:
            self._defer_unread()
        self.result.deferred += self._deferred

    def _defer_unread(self) -> None:
        for request, start, replies in self._replied:
            done = next(
                (position for position, reply in enumerate(replies) if not reply), len(replies)
            )
            if done < len(replies):
                del replies[done:]
                first = start + done
                rest = request.packed[first - request.first :]
                self.result.deferred.append(replace(request, first=first, packed=rest))


def _opens_session(request: Request) -> bool:
    """Return whether a request may open a new session."""
    if request.first != 1 or request.acknowledged > 1 or not request.packed:
        return False
    try:
        return isinstance(decode_command(request.packed[0]), commands.SessionOpen)
    except RemoteProtocolError:
        return False


def _parse_command(packed: bytes) -> Command:
    command = decode_command(packed)
    if not isinstance(command, commands.Write | commands.Read):
        raise RemoteProtocolError(f"{name_of(type(command))} can't be sent as a sequenced command")
    return command


def _fenced_reply(session: Session) -> list[Any]:
    text = (
        f"incarnation {session.incarnation} of node {session.node.hex()} was declared dead; end "
        "its actors and join again"
    )
    return [False, ["fenced", text]]


def _wrong_node_reply(command: _SelfOnly, node: bytes) -> list[Any]:
    name = name_of(type(command))
    text = f"{name} of node {command.node_id.hex()} is refused to node {node.hex()}"
    return [False, ["refused", text]]


def _error_reply(error: Exception) -> list[Any]:
    if isinstance(error, GcsError):
        return [False, ["refused", str(error)]]
    # A command that hits a bug must not crash the GCS: the client would send it again to the next
    # GCS process.
    logging.getLogger(__name__).error("a GCS command has failed", exc_info=error)
    return [False, ["internal", f"{type(error).__name__}: {error}"]]
