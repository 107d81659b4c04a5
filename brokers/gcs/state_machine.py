"""The state machine of the GCS: commands of many sessions, in batches, each exactly once.

What    A batch of requests becomes one call of Store.commit, so that it is durable whole or
        not at all; the answers of its writes are part of it. A session numbers its commands, and
        they happen in that order: one that comes too early is refused with the number expected,
        one that comes again gets the answer it had. Reads are answered from the state after the
        commit, and are done again when they are asked again. A batch ends where it is large enough:
        what is left of it begins the next one, so that no commit holds up the beats of nodes.
Never   reads a clock; answers before the commit; forgets an answer that was not acknowledged.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError
from zray.protocol.packing import packb, unpack_plain, unpackb

from ..storage.store import Change, DamagedError, Delete, Entry, Put, Store, Write
from ..storage.write_batch import Overlay
from .apply import OF_GROUP
from .apply_deaths import IN_SLICES
from .commands import Command, Row, apply, check_command
from .records import NodeRecord
from .wire import ANSWERS, EXPECTED, REFUSED, SESSION_BYTES

ANSWERS_LEN_MAX = 8192
"""Answers remembered for one session; further commands wait until some are acknowledged."""

ANSWERS_BYTES_MAX = 16 << 20

READ_BYTES_MAX = 8 << 20
"""So much is read at once, but for the last value: what follows it is read in the next batch."""

COMMIT_BYTES_MAX = 1 << 20
"""A batch ends with the command whose writes take it beyond."""

COMMIT_COMMANDS_MAX = 500
"""They take 10 to 20 ms, and so do as many changes."""

_OF_ONE_NODE = ("JOIN", "LEAVE", "SUCCESSOR")
"""What a node says of itself alone; its id is the first field."""

_OF_VOTERS = ("VOTERS", "VOTER_LEAD", "BACKUP")

_TABLE = "answers"
_SCHEMA = 1
_SCAN_STEP = 500


OfVoters = Callable[[Command], Any]


def no_voters(command: Command) -> Any:
    """Refuse what is asked of voters where there are none."""
    raise GcsError(f"{command.name} is refused: these tables have no voters")


@dataclass(frozen=True, slots=True)
class Request:
    """Commands of one session in their order, as they came: `packed` has one command each.

    `acknowledged`: every answer to a lower number has arrived. `first` is the number of packed[0].
    `node` is the node it comes from, b"" where nobody but the peer itself says which.
    """

    peer: bytes
    session: bytes
    acknowledged: int
    first: int
    packed: Sequence[bytes]
    node: bytes = b""


@dataclass(slots=True)
class Session:
    """What is remembered of a session.

    `next` is the number of the command it will do next; `answers` those of its writes that were
    not acknowledged; `blobs` where the store keeps them, with the last number in each.
    """

    next: int = 1
    acknowledged: int = 1
    node: bytes = b""
    incarnation: int = 0
    answers: dict[int, list[Any]] = field(default_factory=dict)
    answer_bytes: int = 0
    blobs: dict[bytes, int] = field(default_factory=dict)

    def acknowledge(self, number: int) -> None:
        """Forget the answers to lower numbers; they have arrived."""
        if number <= self.acknowledged:
            return
        self.acknowledged = number
        self.next = max(self.next, number)
        # In order of number, so those to forget are the first.
        for first in list(self.answers):
            if first >= number:
                break
            self.answer_bytes -= _size(self.answers.pop(first))


@dataclass(slots=True)
class Round:
    """What one batch has done: messages to send as (peer, kind, fields), changes, revision.

    `again` is what it has not come to: to be run next, before all that has come since. `internal`
    is how many of the replica's own commands it has come to, and `rest` those that go on with what
    these have left.
    """

    replies: list[tuple[bytes, int, list[Any]]] = field(default_factory=list)
    again: list[Request] = field(default_factory=list)
    internal: int = 0
    rest: list[Command] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    revision: int = 0
    commands: int = 0
    repeated: int = 0


def _size(answer: list[Any]) -> int:
    return 64 + _bytes_in(answer[1])


def _bytes_in(value: Any) -> int:
    """Return how many there are in a result, which may have its values in rows."""
    if isinstance(value, (list, tuple)):
        return sum(map(_bytes_in, value))
    return len(value) if isinstance(value, bytes) else 0


class StateMachine:
    """The sessions, and the tables behind them.

    Args:
        store: its only writer is this machine.
        of_voters: answers the reads that are about the voters, and not about the tables; raises
            GcsError for a VOTER_REMOVE that is unsafe now.

    Raises:
        GcsError: the store is damaged.
    """

    def __init__(self, store: Store, of_voters: OfVoters = no_voters) -> None:
        self._store = store
        self.of_voters = of_voters
        self.sessions: dict[bytes, Session] = {}
        self.alive: dict[bytes, int] = {}
        """Incarnation of each living node."""
        self._batch: _Batch | None = None
        """Worked out, and not committed yet."""
        self.is_stale = False
        """A commit has failed, and what is durable can't be read since: nothing here is true."""
        self._load()

    def _load(self) -> None:
        """Read what is durable; also after a commit that failed, whose batch never was."""
        self.is_stale = True
        self.sessions.clear()
        self.alive.clear()
        for key, entry in self._all(_TABLE):
            schema, acknowledged, node, incarnation, answers = unpackb(entry.value)
            if schema != _SCHEMA:
                raise GcsError(
                    f"answers of schema {schema} cannot be read by this release, which knows "
                    f"{_SCHEMA}; start the release that wrote the store"
                )
            session = self.sessions.setdefault(key[:SESSION_BYTES], Session())
            if incarnation:
                session.node, session.incarnation = node, incarnation
            for number, ok, value in answers:
                session.answers[number] = [ok, value]
                session.answer_bytes += _size([ok, value])
                session.next = number + 1
            session.blobs[key] = session.next - 1
            session.acknowledge(acknowledged)
        for node_id, entry in self._all("nodes"):
            node_record = NodeRecord.unpack(entry.value)
            if node_record.state == "alive":
                self.alive[node_id] = node_record.incarnation
        self.is_stale = False

    def _all(self, table: str) -> list[tuple[bytes, Entry]]:
        rows: list[tuple[bytes, Entry]] = []
        page = self._store.scan(table, limit=_SCAN_STEP)
        rows += page.entries
        while page.more:
            page = self._store.scan(table, limit=_SCAN_STEP, after=rows[-1][0])
            rows += page.entries
        return rows

    # --------------------------------------------------------------------------------- one batch

    def begin(
        self, requests: Sequence[Request], internal: Sequence[Command], now: float
    ) -> Sequence[Change]:
        """Work out a batch, and return what it changes; finish() or forget() comes next.

        Args:
            requests: in the order in which they came.
            internal: the replica's own commands, done first.
            now: wall-clock time of the batch, in seconds.

        Raises:
            GcsError: the store could not be read; nothing of the batch has happened.
        """
        assert self._batch is None, "a batch is worked out on what is committed"
        if self.is_stale:
            self._load()
        self.is_stale = True  # Until it is worked out whole.
        self._batch = self._work_out(requests, internal, now)
        self.is_stale = False
        return self._batch.overlay.changes

    def finish(self) -> Round:
        """The store has made the changes of the batch: return what to tell whom."""
        batch, self._batch = self._batch, None
        assert batch is not None
        batch.read(self._store)
        batch.round.changes = batch.overlay.changes
        batch.round.revision = batch.overlay.revision
        return batch.round

    def forget(self) -> None:
        """The store has not made them: nothing of the batch has happened."""
        self._batch = None
        self.is_stale = True
        # A store that can't be written may not be readable either; the next batch tries again.
        with contextlib.suppress(GcsError):
            self._load()

    def _work_out(
        self, requests: Sequence[Request], internal: Sequence[Command], now: float
    ) -> _Batch:
        """Return a batch whose changes are known; none has happened."""
        with self._store.reader() as reader:
            batch = _Batch(self, Overlay(self._store, reader.get), now)
            for command in internal:
                if batch.is_full():
                    break
                batch.internal(command)
            for request in requests:
                batch.take(request)
            batch.remember()
        return batch

    def ended_nodes(self) -> list[bytes]:
        """Return the nodes of which a life has ended, also where they have another one by now."""
        return [node for node, _entry in self._all("nodes") if self.alive.get(node) != 1]

    def is_fenced(self, session: Session) -> bool:
        """Whether the life of the node that this session speaks for has ended."""
        return bool(session.node) and self.alive.get(session.node) != session.incarnation

    def check(self) -> None:
        """Raise AssertionError where an invariant does not hold."""
        for name, session in self.sessions.items():
            numbers = list(session.answers)
            assert numbers == sorted(numbers), f"{name.hex()}: answers out of order"
            assert all(session.acknowledged <= number < session.next for number in numbers)
            assert session.answer_bytes == sum(map(_size, session.answers.values()))
            assert session.acknowledged <= session.next
            assert session.blobs, f"{name.hex()}: a session without a trace would be forgotten"
            stored = dict(self._store.scan(_TABLE, name).entries)
            assert stored.keys() == session.blobs.keys(), f"{name.hex()}: blobs differ"
            blobs = (unpackb(entry.value) for entry in stored.values())
            durable = {number for *_header, answers in blobs for number, *_answer in answers}
            assert session.answers.keys() <= durable, f"{name.hex()}: an answer only in memory"
        living = {
            key: record.incarnation
            for key, entry in self._store.scan("nodes").entries
            if (record := NodeRecord.unpack(entry.value)).state == "alive"
        }
        assert living == self.alive


class _Batch:
    """One batch in the making: mutates sessions, which are loaded again if its commit fails."""

    def __init__(self, machine: StateMachine, overlay: Overlay, now: float) -> None:
        self._machine = machine
        self.overlay = overlay
        self._now = now
        self.round = Round()
        self._new: dict[bytes, list[list[Any]]] = {}
        self._reads: list[tuple[list[Any], Command]] = []
        self._answered: list[tuple[Request, int, list[list[Any]]]] = []
        """Requests, the number of the first answer to each, and the answers."""
        self._left: list[Request] = []
        """What it has not come to."""
        self._changes_group = False

    def is_full(self) -> bool:
        """Whether what follows is left for the next batch."""
        if self._changes_group:
            return True  # One vote is given or taken at a time.
        done = max(self.round.commands + self.round.internal, len(self.overlay.changes))
        return done >= COMMIT_COMMANDS_MAX or self.overlay.nbytes >= COMMIT_BYTES_MAX

    def internal(self, command: Command) -> None:
        """Do a command of the replica's own."""
        result, writes = apply(self.overlay, command, self._now)
        self.overlay.write(writes)
        self.round.internal += 1
        self._note(command, result, None)
        if command.name in IN_SLICES and result is not None:
            self.round.rest.append(Command(command.name, result))
        if command.name == "SESSION_END":
            for name in command.fields[0]:
                self._machine.sessions.pop(name, None)

    def take(self, request: Request) -> None:
        """Do what is new of a request, and answer all of it that is not acknowledged."""
        if self.is_full():
            self._left.append(request)
            return
        sessions = self._machine.sessions
        session = sessions.get(request.session)
        if session is None:
            if request.acknowledged <= 1 and request.first > 1:
                # Its beginning was lost on the way: the session has had no answer yet.
                self._reply(request, EXPECTED, [1])
                return
            if not _opens(request):
                self._reply(request, REFUSED, ["lost", "the GCS does not know this session"])
                return
            session = sessions[request.session] = Session()
        session.acknowledge(min(request.acknowledged, request.first + len(request.packed)))
        if request.first > session.next:
            self._reply(request, EXPECTED, [session.next])
            return
        start = max(request.first, session.acknowledged)
        answers: list[list[Any]] = []
        for number, packed in enumerate(request.packed[start - request.first :], start):
            full = (
                len(session.answers) >= ANSWERS_LEN_MAX or session.answer_bytes >= ANSWERS_BYTES_MAX
            )
            if full and number >= session.next:
                break
            if self.is_full():
                done = number - request.first
                self._left.append(replace(request, first=number, packed=request.packed[done:]))
                request = replace(request, packed=request.packed[:done])
                break
            answers.append(self._answer(request, session, number, packed))
        if answers:
            self._answered.append((request, start, answers))
            self._reply(request, ANSWERS, [start, answers])

    def _reply(self, request: Request, kind: int, fields: list[Any]) -> None:
        self.round.replies.append((request.peer, kind, [request.session, *fields]))

    def _answer(self, request: Request, session: Session, number: int, packed: bytes) -> list[Any]:
        """Return the answer to one command, which is filled after the commit if it reads."""
        name = request.session
        self.round.commands += 1
        remembered = session.answers.get(number)
        if remembered is not None:
            self.round.repeated += 1
            return remembered
        repeated = number < session.next
        session.next = max(session.next, number + 1)
        try:
            command, row = _command(packed)
        except RemoteProtocolError as error:
            # The number is used up: a stream that stopped here could never go on.
            return self._keep(name, session, number, [False, ["malformed", str(error)]])
        if row.effect == "read":
            answer: list[Any] = [True, None]
            if self._machine.is_fenced(session):
                return _fenced(session)
            self._reads.append((answer, command))
            return answer
        if repeated:
            return [False, ["malformed", f"number {number} was a read, and is now {row.name}"]]
        if self._machine.is_fenced(session):
            return self._keep(name, session, number, _fenced(session))
        if request.node and command.name in _OF_ONE_NODE and command.fields[0] != request.node:
            return self._keep(name, session, number, _not_its_own(command, request.node))
        return self._keep(name, session, number, self._write(session, command))

    def _keep(self, name: bytes, session: Session, number: int, answer: list[Any]) -> list[Any]:
        if number not in session.answers and number == session.next - 1:
            session.answers[number] = answer
            session.answer_bytes += _size(answer)
            self._new.setdefault(name, []).append([number, *answer])
        return answer

    def _write(self, session: Session, command: Command) -> list[Any]:
        try:
            if command.name == "VOTER_REMOVE":
                self._machine.of_voters(command)  # Only the leader knows which voters answer.
            result, writes = apply(self.overlay, command, self._now)
            self.overlay.write(writes)
        except (GcsUnavailableError, DamagedError):
            raise  # Remembered as its answer, a fault of the disk would stay when that is over.
        except Exception as error:
            return _failed(error)
        self._note(command, result, session)
        return [True, result]

    def _note(self, command: Command, result: Any, session: Session | None) -> None:
        """Follow which nodes are alive, and whose life a session speaks for."""
        alive = self._machine.alive
        self._changes_group |= command.name in OF_GROUP
        if command.name == "JOIN" and session is not None:
            session.node, session.incarnation = command.fields[0], result
            alive[session.node] = result
        elif command.name in ("LEAVE", "NODE_DIED") and result:
            alive.pop(command.fields[0], None)

    def remember(self) -> None:
        """Add the new answers to the batch, so that they are as durable as what they tell of."""
        writes: list[Write] = []
        for name, new in self._new.items():
            session = self._machine.sessions.get(name)
            if session is None:
                continue
            for key, last in list(session.blobs.items()):
                if last < session.acknowledged:
                    writes.append(Delete(_TABLE, key))
                    del session.blobs[key]
            key = name + new[0][0].to_bytes(8, "big")
            fields = (_SCHEMA, session.acknowledged, session.node, session.incarnation, new)
            writes.append(Put(_TABLE, key, packb(fields)))
            session.blobs[key] = new[-1][0]
        self.overlay.write(writes)

    def read(self, store: Store) -> None:
        """Fill in what the reads find, now that the writes before them are committed.

        Values are as large as users make them, and a message has many reads: those beyond a bound
        are left for the next batch, and with them all answers of their request that follow.
        """
        size = 0
        for answer, command in self._reads:
            if size > READ_BYTES_MAX:
                answer.clear()
                continue
            try:
                if command.name in _OF_VOTERS:
                    answer[1] = self._machine.of_voters(command)
                else:
                    answer[1], _ = apply(store, command, self._now)
                size += _size(answer)
            except Exception as error:
                answer[:] = _failed(error)
        if size > READ_BYTES_MAX:
            self._leave_unread()
        self.round.again += self._left

    def _leave_unread(self) -> None:
        for request, start, answers in self._answered:
            done = next((at for at, answer in enumerate(answers) if not answer), len(answers))
            if done < len(answers):
                del answers[done:]
                first = start + done
                rest = request.packed[first - request.first :]
                self.round.again.append(replace(request, first=first, packed=rest))


def _opens(request: Request) -> bool:
    """Whether a request may begin a session that is not known."""
    if request.first != 1 or request.acknowledged > 1 or not request.packed:
        return False
    try:
        return _command(request.packed[0])[0].name == "SESSION_OPEN"
    except RemoteProtocolError:
        return False


def _command(packed: bytes) -> tuple[Command, Row]:
    found = unpack_plain(packed)
    if type(found) is not list or len(found) != 2 or type(found[1]) is not list:
        raise RemoteProtocolError("a command is an array of its name and its fields")
    name, fields = found
    if type(name) is not str:
        raise RemoteProtocolError("a command's name is a text")
    command = Command(name, tuple(fields))
    row = check_command(command)
    if row.effect not in ("write", "read"):
        raise RemoteProtocolError(f"{name} is no command of a session")
    return command, row


def _fenced(session: Session) -> list[Any]:
    text = (
        f"incarnation {session.incarnation} of node {session.node.hex()} was declared dead; end "
        "its actors and join again"
    )
    return [False, ["fenced", text]]


def _not_its_own(command: Command, node: bytes) -> list[Any]:
    text = f"{command.name} of node {command.fields[0].hex()} is refused to node {node.hex()}"
    return [False, ["refused", text]]


def _failed(error: Exception) -> list[Any]:
    if isinstance(error, GcsError):
        return [False, ["refused", str(error)]]
    # One command that meets a bug must not end the GCS: it would be sent again to the next one.
    traceback.print_exception(error)
    return [False, ["internal", f"{type(error).__name__}: {error}"]]
