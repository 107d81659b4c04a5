"""The record types of a journal, and the parser that yields the last checkpoint and later calls.

Calls are numbered from 1 across all incarnations of the actor. A new incarnation reuses the numbers
of the calls that its predecessor had not finished, and its records replace theirs. This module
never unpickles.
"""

import copy
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar, NamedTuple, cast

from zray.protocol.ids import OBJECT_ID_BYTES, ActorId, ObjectId
from zray.protocol.method_names import MethodField
from zray.protocol.packing import unpackb
from zray.protocol.version import own_release

from .checkpoints import AttemptRecord, Checkpoint, Origin, unpack_checkpoint
from .journal import DamagedJournalError, Record

CREATION = 1
"""[random seed, class id, arguments of __init__, RNG state, Origin]."""
CALLS = 2
"""Calls that are about to run: [number of the first, [[client, client's call number, method,
returns, arguments], ...], checksums of the outcomes of the preceding calls]. A batch is one call
(actors/methods/batches.py). The row of a call that others have overtaken ends with its `oldest`."""
VALUE = 3
"""[call number, a nondeterministic value that the call read, such as the time]. Call 0 is
__init__."""
CANCELLED = 4
"""[call number] of a call that never ran."""
CHECKPOINT = 5
"""A Checkpoint and the state (checkpoints.py)."""
UNRECOVERABLE = 6
"""The reason why later calls cannot be recovered: a required checkpoint could not be pickled."""
DEDUP_UPDATE = 7
"""An update of the call deduplication table (actors/recovery/dedup_table.py): [call number, added
calls by parent task and position, removed ranges as [[parent task, first, end], ...]]. A range ends
with true if its calls may still be repeated."""
DEDUP_SNAPSHOT = 9
"""A snapshot of that table in the same form, which replaces all earlier updates."""
PINNED_OBJECTS = 11
"""[objects] that the next checkpoint or the next calls refer to. It is written only if the actor
may restart on another node, which keeps the objects alive until then."""
INTERACTION = 12
"""[call number, label, result] of a put, get, wait, outgoing call or new timer
(actors/recovery/replay/interaction_log.py)."""
SENDING = 13
"""[call number, rows]: this call is about to call a journaled actor, so it must finish after a
crash. With recovery="state", the rows are those of all calls since the checkpoint."""
ANSWERED = 14
"""[result ids] of outgoing calls that must not be sent again."""
CODE = 15
"""[digest, pickle] of a by-value class or function that other records name, or the source of a
module (zray/serialization/module_sources.py)."""
OBJECT = 16
"""An object's id, followed by its outcome. Only a durable journal has these."""
ABORTED = 20
"""[[client, client's call number], ...]: these calls raised an exception that crashed the actor.
They do not run again unless their callers retry them, even if they have a SENDING record."""
ATTEMPT = 25
"""An AttemptRecord (actors/recovery/attempts.py)."""
FENCING = 40
"""A row of Fencing (actors/recovery/fencing.py)."""
SUBSCRIPTIONS = 41
"""[whether it replaces the earlier records, rows of SubscriptionChange], from cluster version 6
(actors/recovery/subscriptions.py)."""
ROWS = 42
"""[whether it replaces the earlier records, {key: value or nil}]: the changed rows of a shard, from
cluster version 6 (actors/keyed/shard_store.py). They count only once a CHECKPOINT follows."""
INIT_SUMMARY = 43
"""The arguments with which a durable actor was created (constructor_arguments.py), from cluster
version 7."""

_RETIRED = 10
"""A kind that nothing writes any more, and that no reader needs."""


class Fencing(NamedTuple):
    """The fencing token of an incarnation, which is `offset` plus its number from 1."""

    actor: ActorId
    offset: int
    token: int

    @classmethod
    def after_loss(cls, known: int = 0) -> Fencing:
        """Return the record for an outdated journal. No lost token is above the clock."""
        return cls(b"", 0, max(known, time.time_ns() // 10**6))


class SubscriptionChange(NamedTuple):
    """A subscribe() or an unsubscribe() for a single actor."""

    topic: str
    namespace: str
    method: str
    prefix: bytes | None
    """None removes all prefixes."""
    row: bytes | None
    """The packed Row of zray/topics/subscriptions.py, or None for a removal."""
    follows_job: bool = False
    """Whether the namespace is the anonymous one of the actor's job. Each run has a new one."""


class JournaledCall:
    """One attempt of a call in the journal."""

    __slots__ = (
        "digest",
        "has_sent",
        "interactions",
        "is_cancelled",
        "keeps_gaussian",
        "row",
        "values",
    )

    KEEPS_GAUSSIAN = "keeps gaussian"
    """The label of an INTERACTION after each CALLS of a shared actor. Up to release 0.4, which
    ignores it, such an actor lost numpy's cached Gaussian number at each call and each wait."""

    def __init__(self, row: list[Any]) -> None:
        self.row = row
        """[client, client's call number, method, returns, arguments]."""
        self.values: list[Any] = []
        self.interactions: list[tuple[Any, Any]] = []
        self.digest: int | None = None
        """The checksum of the outcome, or None if the incarnation ended before it was written."""
        self.is_cancelled = False
        self.keeps_gaussian = False
        self.has_sent = False
        """Whether the call may have called a journaled actor."""

    @property
    def identity(self) -> tuple[bytes, int]:
        """The client and its number for the call, which all attempts share."""
        client, number, *_rest = self.row
        return client, number

    @property
    def method(self) -> MethodField:
        _client, _number, method, *_rest = self.row
        return cast("MethodField", method)

    @property
    def arguments(self) -> bytes:
        return cast("bytes", self.row[4])


class JournalContents:
    """The parsed contents of a journal."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.origin: Origin | None = None
        """None in an empty journal, and in one of release 0.1."""
        self.seed = 0
        self.class_id = self.arguments = b""
        """The class and arguments of __init__. Both are empty if the journal starts later."""
        self.values: list[Any] = []
        """The nondeterministic values that __init__ read."""
        self.checkpoint: Checkpoint | None = None
        """The last one. Its tables are whole, except in split_at_checkpoints()."""
        self._tables: tuple[dict[ObjectId, Any], ...] = ({}, {}, {})
        self.state: bytes | memoryview = b""
        self.rng_state = b""
        self.first = 1
        """The number of calls[0]."""
        self.calls: list[JournaledCall] = []
        """The calls after the checkpoint. The last ones may not have finished, or even started."""
        self.answered: set[ObjectId] = set()
        self.unrecoverable_reason = ""
        self.attempt_records: list[AttemptRecord] = []
        self._attempts: dict[tuple[bytes, int], JournaledCall] = {}
        # A checkpoint does not reset the following.
        self._checkpointed_attempts: Sequence[AttemptRecord] = ()
        self.fencing: Fencing | None = None
        self.init_summary = b""
        self.subscriptions: list[SubscriptionChange] = []
        self.rows: dict[bytes, bytes | None] = {}
        self._uncommitted_rows: Sequence[Any] = ()
        self.dedup_records: list[tuple[int, Any]] = []
        self.code: dict[bytes, bytes] = {}
        self.objects: dict[ObjectId, bytes | memoryview] = {}
        """The archived objects. Each follows the objects that it refers to."""
        for kind, data in records:
            self._add(kind, data)
        self._complete_tables()

    def _complete_tables(self) -> None:
        if self.checkpoint is not None and self.checkpoint.removed is not None:
            pending, timers, references = ([*each.values()] for each in self._tables)
            self.checkpoint = self.checkpoint._replace(
                pending=pending, timers=timers, references=references, removed=None
            )

    @classmethod
    def split_at_checkpoints(cls, records: Iterable[Record]) -> Iterator[JournalContents]:
        """Yield the contents between each checkpoint and the next, from the first record on."""
        contents = cls(())
        for kind, data in records:
            if kind == CHECKPOINT:
                yield copy.copy(contents)
            contents._add(kind, data)
        yield contents

    def sending_calls(self) -> list[JournaledCall]:
        """Return the furthest attempt of each call that others may have seen effects of."""
        self._keep_attempts(self.calls)
        return list(self._attempts.values())

    def _keep_attempts(self, calls: Iterable[JournaledCall]) -> None:
        for call in calls:
            if call.has_sent:
                known = self._attempts.setdefault(call.identity, call)
                if len(call.interactions) > len(known.interactions):
                    self._attempts[call.identity] = call

    def _add(self, kind: int, data: bytes | memoryview) -> None:
        if kind == CHECKPOINT:
            self._read_checkpoint(*unpack_checkpoint(data))
        elif kind == OBJECT:
            self.objects[bytes(data[:OBJECT_ID_BYTES])] = data[OBJECT_ID_BYTES:]
        elif kind == INIT_SUMMARY:
            self.init_summary = bytes(data)
        elif kind in (DEDUP_UPDATE, DEDUP_SNAPSHOT):
            self.dedup_records.append((kind, unpackb(data, strict_map_key=False)))
        elif kind in self._READERS:
            self._READERS[kind](self, unpackb(data, strict_map_key=False))
        elif kind not in (PINNED_OBJECTS, _RETIRED):
            raise DamagedJournalError(
                f"the journal has a record of kind {kind}, which {own_release()} does not know:"
                " open it with the later release that wrote it"
            )

    def _read_creation(self, fields: list[Any]) -> None:
        self.seed, self.class_id, self.arguments, *added = fields
        self.values = []
        if added:
            self.rng_state, origin = added
            self.origin = Origin(*origin)

    def _read_checkpoint(self, checkpoint: Checkpoint, state: bytes | memoryview) -> None:
        self.checkpoint, self.state = checkpoint, state
        if checkpoint.removed is None:
            self._tables = {}, {}, {}
        for table, row_id in checkpoint.removed or ():
            self._tables[table].pop(row_id, None)  # The row may never have been written.
        changed: list[Any] = [checkpoint.pending, checkpoint.timers, checkpoint.references]
        for rows_by_id, changed_rows in zip(self._tables, changed, strict=True):
            rows_by_id.update((row[0], row) for row in changed_rows)
        if self._uncommitted_rows:
            (is_snapshot, rows), self._uncommitted_rows = self._uncommitted_rows, ()
            if is_snapshot:
                self.rows = {}
            self.rows.update(rows)
        self.rng_state = checkpoint.rng_state or self.rng_state
        if checkpoint.origin is not None:
            self.origin = checkpoint.origin
        self.first = checkpoint.completed + 1
        self.unrecoverable_reason = ""
        self.calls, self.answered, self._attempts = [], set(), {}
        if checkpoint.attempts is not None:
            self._checkpointed_attempts = checkpoint.attempts
        self.attempt_records = [*self._checkpointed_attempts]

    def _read_calls(self, fields: list[Any]) -> None:
        first, rows, packed = fields
        self._keep_attempts(self.calls[first - self.first :])
        del self.calls[first - self.first :]
        digests = array("I", packed)
        if digests:
            for call, digest in zip(self.calls[-len(digests) :], digests, strict=True):
                call.digest = digest
        self.calls += map(JournaledCall, rows)

    def _read_value(self, fields: list[Any]) -> None:
        number, value = fields
        (self.calls[number - self.first].values if number else self.values).append(value)

    def _read_interaction(self, fields: list[Any]) -> None:
        number, label, result = fields
        if label == JournaledCall.KEEPS_GAUSSIAN:
            for call in self.calls[number - self.first :]:
                call.keeps_gaussian = True
            return
        self.calls[number - self.first].interactions.append((label, result))

    def _read_sending(self, fields: list[Any]) -> None:
        number, rows = fields
        calls = [*map(JournaledCall, rows)] or [self.calls[number - self.first]]
        for call in calls:
            call.has_sent = True
        if rows:
            self._keep_attempts(calls)

    def _read_aborted(self, rows: list[list[Any]]) -> None:
        aborted = {(client, number) for client, number in rows}
        for call in self.calls:
            call.has_sent = call.has_sent and call.identity not in aborted
        for identity in aborted:
            self._attempts.pop(identity, None)

    def _read_attempt(self, fields: list[Any]) -> None:
        self.attempt_records.append(AttemptRecord(*fields))

    def _read_answered(self, ids: list[ObjectId]) -> None:
        self.answered.update(ids)

    def _read_fencing(self, fields: list[Any]) -> None:
        self.fencing = Fencing(*fields)

    def _read_subscriptions(self, fields: list[Any]) -> None:
        is_snapshot, rows = fields
        if is_snapshot:
            self.subscriptions = []
        self.subscriptions += (SubscriptionChange(*row) for row in rows)

    def _read_rows(self, fields: list[Any]) -> None:
        self._uncommitted_rows = fields

    def _read_code(self, fields: list[bytes]) -> None:
        digest, data = fields
        self.code[digest] = data

    def _read_cancelled(self, number: int) -> None:
        self.calls[number - self.first].is_cancelled = True

    def _read_unrecoverable(self, reason: str) -> None:
        self.unrecoverable_reason = reason

    _READERS: ClassVar[dict[int, Callable[[JournalContents, Any], None]]] = {
        CREATION: _read_creation,
        CALLS: _read_calls,
        VALUE: _read_value,
        CANCELLED: _read_cancelled,
        UNRECOVERABLE: _read_unrecoverable,
        INTERACTION: _read_interaction,
        SENDING: _read_sending,
        ANSWERED: _read_answered,
        FENCING: _read_fencing,
        SUBSCRIPTIONS: _read_subscriptions,
        ROWS: _read_rows,
        CODE: _read_code,
        ABORTED: _read_aborted,
        ATTEMPT: _read_attempt,
    }
