"""Writes the checkpoints of a journaled actor or a shard: the I/O layer of commits.py.

commit() writes the checkpoint that withheld replies and calls wait for, and then releases them.
Other checkpoints only shorten the log of an actor with recovery="replay".

defer() is the group commit of a single actor. The next call changes the state in place, so the
actor keeps a *snapshot* in memory. The next snapshot or checkpoint usually replaces it. The journal
gets it only if that call blocks, or writes a record, which a later checkpoint would supersede.
A call that cannot block (blocking_analysis.py) needs no snapshot.

If a call of a single actor needs a checkpoint, and leaves a state that cannot be pickled, the actor
*rolls back*: it restarts from its journal, and the next incarnation fails that call. If
several calls share the checkpoint and none has a snapshot, they run again, each with its own. A
"state" actor with checkpoint_every never rolls back, because its journal lacks answered calls.

A checkpoint depends on earlier records: the deduplication table, code, archived objects and the
ledger's rows. Writing this *preamble* each time would be wasteful for an actor that checkpoints on
every call. So the journal's start moves, and the preamble is written again, only after enough stale
data has built up.
"""

import contextlib
import sys
import time
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from zray import errors
from zray.journal import journal_reader
from zray.journal.checkpoints import AttemptRecord, Checkpoint, Origin, Tables
from zray.protocol import knobs
from zray.protocol.method_names import SHARD_CODE
from zray.protocol.packing import packb
from zray.serialization import stored_code
from zray.serialization.inspect import culprits
from zray.serialization.instance_state import EncodedState
from zray.serialization.module_sources import imported
from zray.session.routes import HeldCall

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from ..methods.versions import ClassVersion
from .attempts import call_id_of
from .blocking_advice import BlockingAdvice
from .blocking_analysis import BlockingAnalysis
from .commit_watchdog import CommitWatchdog
from .commits import Position
from .durability import abort_actor
from .fencing import FencingToken
from .last_checkpoint import SMALL_STATE_BYTES, LastCheckpoint, Outputs, identity_of
from .ledger import STATE
from .pending_refs import rows_for_resume
from .rng_state import RngChanges
from .state_store import store_of

if TYPE_CHECKING:
    from .components import Components
    from .subscriptions import StoredSubscriptions

REPLAY_S_MAX = knobs.tunes(0.2)
"""A checkpoint is due when the logged calls exceed this run time."""
LOG_BYTES_MAX = knobs.tunes(64 << 20, tiny=1024)
"""A checkpoint is also due when they exceed both this size and the state's."""
_CALLS_MAX = knobs.raises((1 << 44) - (1 << 36))
"""The calls in the life of one journaled actor, because its journal numbers them with 44 bits. The
actor then ends, and its calls raise ActorDiedError."""
_OVERHEAD_RATIO = 50
"""Checkpoints that bound the run time take at most 1/50 of the actor's time."""
_GRAPH_S_MAX = knobs.tunes(60.0)
"""Those wait this long for a state without an autograd graph, which a replay would rebuild."""
_STALE_BYTES = knobs.tunes(256 << 10, tiny=2 << 10)
_STALE_RATIO = 3
"""The start moves if the live records exceed this size, and this multiple of the preamble."""
_SNAPSHOT_BYTES_MAX = knobs.tunes(64 << 20, tiny=256)
"""A larger state is written after each call, because a snapshot doubles its memory."""
_COMPARED_BYTES = knobs.tunes(2048)
"""Up to this size, a pickle after each pipelined read costs less than the sync that it saves."""
_now = time.monotonic


class _Snapshot(Struct, gc=False):
    """A checkpoint that the journal does not have yet: those parts that the next call changes."""

    state: bytes
    last_numbers: dict[bytes, int]
    late: list[tuple[bytes, list[int]]]
    tables: Tables
    call_count: int
    """The length of CallLog.unlogged at that time."""
    position: Position


class Checkpointer:
    """Saves the state, the RNG state and the unconfirmed replies and calls of one actor."""

    def __init__(self, context: ExecutionContext, instance: Instance, parts: Components) -> None:
        self._runtime = runtime = context.runtime
        self._instance, self._outbound = instance, context.outbound
        self._make_error = context.values.make_error
        self._commits = parts.commits
        self._log = parts.log
        self._replies = parts.replies
        self._deduplicator = parts.deduplicator
        self._outgoing = parts.outgoing
        self._timers = parts.timers
        self._durability = parts.durability
        self._output_commit = parts.output_commit
        self.fencing = FencingToken(instance, parts.log.journal, parts.durability)
        self.init_summary = b""
        """Empty unless the actor is durable, and was created under cluster version 7 or later."""
        self.subscriptions: StoredSubscriptions | None = None
        """None in a shard, whose rows have them, and in an actor that ends with its id."""
        spec = instance.spec
        if (spec.durable or spec.address) and SHARD_CODE not in spec.methods:
            from . import subscriptions  # It imports the topics.

            self.subscriptions = subscriptions.StoredSubscriptions(
                runtime, instance, parts.log.journal, self.sync_copies
            )
        self._ledger = parts.log.pins.ledger
        self._log_bytes_max = LOG_BYTES_MAX
        self._next_optional_at = 0.0
        """The time by which the latest checkpoint is amortized."""
        self.failure = ""
        """The reason why the state could not be pickled, if that has happened."""
        self.rng = RngChanges()
        self._unwritten_rng = b""
        self._last: LastCheckpoint | None = None
        # A shared actor may restart in its worker, whose late replies no caller could recognize.
        self._has_reads = not (parts.log.is_replayed or context.shared)
        self._has_store_failed = False
        self._preamble_bytes: int | None = None
        """None until this incarnation has written a preamble."""
        self._origin_key: tuple[object, ...] = ()
        self.watchdog = CommitWatchdog(context, parts.commits, self._write_snapshot)
        self.analysis = BlockingAnalysis(instance, runtime.objects.read_held)
        self._advice = BlockingAdvice(runtime, instance.class_name, parts.commits)
        self._encode_s = 0.0
        self._snapshot: _Snapshot | None = None
        self._allows_snapshots = False
        """Whether a snapshot can follow the last checkpoint."""
        self._savable_calls = 0
        """The number of interrupted calls since the checkpoint whose state could be pickled."""
        self._has_rolled_back = False
        self._may_roll_back = parts.log.is_replayed or (spec.checkpoint_every or 1) == 1
        self._takes_snapshots = not parts.log.is_replayed and SHARD_CODE not in spec.methods
        if self._takes_snapshots:
            parts.log.journal.before_append = self.watchdog.commit_if_lent

    @property
    def _version(self) -> ClassVersion:
        assert self._instance.version is not None
        return self._instance.version

    # -- Commits ---------------------------------------------------------------------------------

    def commit(self, *, has_output: bool = False) -> bool:
        """Commit the dirty calls, if there are any. Return whether they have sent calls.

        Args:
            has_output: the caller will send something itself that depends on this commit.
        """
        self.watchdog.reclaim()
        commits, replica = self._commits, self._output_commit
        if not commits.is_dirty or self._log.interrupted:
            if commits.is_dirty and self._takes_snapshots and self._may_roll_back:
                self._check_interrupted()
            if has_output and replica is not None and replica.has_outputs:
                replica.await_journal()  # The output must not overtake the calls that wait there.
            return False  # The last of the interrupted calls commits.
        if ahead := commits.take_calls_ahead():
            self._send_ahead(ahead)
        started_at = _now()
        self.write()  # This releases the replies.
        if self._has_rolled_back:
            return False
        sync_s = 0.0 if self._durability is None else self._durability.journal.sync_s
        commits.commit_s = _now() - started_at + sync_s
        calls = commits.take_outbox()
        if calls and replica is None:
            self.send_calls(calls)
        elif calls and replica is not None:
            replica.after_commit(partial(self.send_calls, calls))
        if has_output and replica is not None:
            replica.await_journal()
        return bool(calls or ahead)

    def _check_interrupted(self) -> None:
        """Find out which of the interrupted calls is to blame, because they share a checkpoint."""
        if self.encode() is None:
            self._roll_back()
        self._savable_calls = len(self._log.unlogged)

    def _is_redundant(self, encoded: EncodedState) -> bool:
        """Return whether the dirty calls are reads."""
        last = self._last
        if (
            last is None
            or store_of(self._instance.value).has_changes
            or not self._commits.may_be_reads
            or last.state != identity_of(encoded)
            or self._outgoing.attempts.earlier.is_changed
            or (self._takes_snapshots and self._changed_rng())  # A shard's rows have its keys'.
        ):
            return False
        self._deduplicator.table.write_update()
        if last.outputs != self._outputs():
            return False
        self._update_ledger(encoded)
        return not self._ledger.is_changed

    def _outputs(self) -> Outputs:
        tracker, code = self._log.interactions, (self._version, imported.changes)
        number = tracker.tasks.next_number - store_of(self._instance.value).loaded_numbers
        return Outputs(self._log.journal.end, number, tracker.unreplayable, code)

    def _changed_rng(self, *, always: bool = False) -> bytes:
        """Return the state of the generators, or b"" if the journal has it."""
        self._unwritten_rng = self.rng.dump(always=always) or self._unwritten_rng
        return self._unwritten_rng

    def _release_reads(self) -> None:
        self._snapshot, self._savable_calls = None, 0
        self._outgoing.attempts.checkpoint(always=False)
        self._log.pins.created.clear()
        self._log.truncate()
        self._log.interactions.reset()
        self._commits.on_reads()
        # If the next call killed the worker, an unsent reply would make its read run again.
        self._outbound.flush()

    def _send_ahead(self, calls: list[HeldCall]) -> None:
        self.send_calls(calls)
        with self._runtime.lock:
            delayed = [each for each in calls if self._runtime.session.actors.is_delayed(*each)]
        self._runtime.sender.flush()
        for route, call in delayed:  # The checkpoint must have those that could not leave yet.
            if call.number not in self._commits.awaited:  # A repeated turn makes that call itself.
                self._outgoing.on_sent(route.identity, call.number)

    def send_calls(self, calls: Iterable[HeldCall]) -> None:
        """Let held calls leave (any thread)."""
        with self._runtime.lock:
            for each in calls:
                if each.call.deadline is not None:
                    self._runtime.deadlines.add(each.call.number, each.call.deadline)
                self._runtime.session.actors.release(*each)
            self._runtime.session.after_arrival()

    def write(self) -> None:
        """Write a checkpoint on which the last call or __init__ depends, unless it adds nothing."""
        started_at, encoded = _now(), self.encode()
        if encoded is not None and self._is_redundant(encoded):
            self._release_reads()
            return
        if encoded is not None:
            self._write(encoded, started_at)
            return
        if self._log.is_replayed and self._commits.is_dirty and self._commits.is_replayable:
            self._commits.release_replies()  # The call's record is enough.
            return
        if not self._may_roll_back:
            self._fail_calls()
            return
        if self._log.is_replayed or (
            self._takes_snapshots and (self._log.unlogged or self._has_rolled_back)
        ):
            self._roll_back()
            return
        if self._durability is not None:
            advice = (
                "set such attributes in __zray_start__ or list them in __zray_transient__, and"
                " create the actor again"
            )
            self._durability.abort(self.failure, advice)
        # A later incarnation cannot recover the call that has just finished.
        self._log.journal.append(journal_reader.UNRECOVERABLE, packb(self.failure))
        self._log.interactions.reset()
        self._commits.release_replies()

    def _fail_calls(self) -> None:
        """Fail the calls that wait for the checkpoint, and keep the state with their changes."""
        error = errors.SerializationError(
            f"{self._instance.description} has run the call, but cannot write a checkpoint, because"
            f" {self.failure}. Each call that needs a checkpoint fails until a call removes that"
            " value. Create such an attribute in __zray_start__, and list it in __zray_transient__"
        )
        self._snapshot = None
        self._commits.fail_replies(self._make_error(error, self._instance.class_name))

    def _roll_back(self) -> None:
        """End the incarnation without the calls whose state cannot be pickled."""
        if self._has_rolled_back:
            return
        if self._snapshot is not None:
            self._commits.rewind(self._snapshot.position)
            self._write_snapshot()
        calls = [self._outgoing.attempts.call] if self._log.is_replayed else self._log.unlogged
        suspects = calls[self._savable_calls :] or calls[-1:]
        if not suspects:
            text = "goes on from its last checkpoint, because after a background task"
            print(f"{self._instance.description} {text} {self.failure}", file=sys.stderr)
        self._has_rolled_back = True
        self._outgoing.attempts.on_unsaved(suspects, self.failure)
        self.restart()

    def restart(self) -> None:
        """Restart from the journal, without the uncommitted calls. That uses up no restart."""
        instance, changes = self._instance, self._instance.code_changes
        self._outgoing.attempts.before_output(has_record=True)
        self._commits.excuse()
        if instance.loop is not None:
            instance.loop.undo()
        changes.next = changes.to(changes.current.stage)
        instance.end()

    # -- Snapshots -------------------------------------------------------------------------------

    def defer(self, finished: ActorCall, following: ActorCall, *, was_quick: bool) -> None:
        """Let the dirty calls share the next call's checkpoint if possible, or else commit them."""
        analysis, earlier = self.analysis, self._outgoing.attempts.earlier
        if earlier.is_changed or (earlier and call_id_of(following) in earlier):
            self.commit()  # A call that runs again may be a suspect of _roll_back().
        elif not (was_quick or analysis.has_only_computed):
            self.commit()  # It may have done I/O, which a crash of the next call must not repeat.
            if self._takes_snapshots and analysis.state_bytes > _COMPARED_BYTES:
                analysis.cannot_block(finished)  # The result serves only the later calls.
            self._count_pickle(finished)
        elif self._may_skip_snapshot() and analysis.cannot_block(following):
            following.is_pinned, self._snapshot = True, None
            self._commits.require_checkpoint()  # Only a snapshot would show that a call is a read.
            if analysis.declaration(following) is False:
                self._advice.on_trusted(following)
        else:
            self._snapshot_or_commit()
            self._count_pickle(following)

    def _snapshot_or_commit(self) -> None:
        started_at = _now()
        if (snapshot := self._take_snapshot()) is None:
            self.commit()
        else:
            self._snapshot = snapshot
            self._commits.record_delay(_now() - started_at)
            self.watchdog.lend()

    def _count_pickle(self, cause: ActorCall) -> None:
        """Account for the last pickle, which only a call that may block has made necessary."""
        self.analysis.debt_s -= self._encode_s
        if self._takes_snapshots and self.analysis.declaration(cause) is None:
            self._advice.on_pickled(cause, self._encode_s)

    def _may_skip_snapshot(self) -> bool:
        has_sync = self._durability is not None or self._output_commit is not None
        is_compared = has_sync and self.analysis.state_bytes <= _COMPARED_BYTES
        return self._takes_snapshots and not (
            self._log.interrupted or (is_compared and self._last and self._commits.may_be_reads)
        )

    def _take_snapshot(self) -> _Snapshot | None:
        """Return None if a checkpoint would have to protect more than the last one has."""
        log = self._log
        if (
            not self._allows_snapshots
            or log.interrupted
            or self._origin_key != (self._version, imported.changes)
            or (encoded := self.encode()) is None
        ):
            return None
        self._update_ledger(encoded)
        if self._ledger.needs_protection:
            return None
        self._deduplicator.table.write_update()
        if len(stored_code.used) != log.archive.code.count:
            log.archive.write_code()
        self._changed_rng()
        mailbox, state = self._instance.mailbox, b"".join(encoded.parts)
        if self._last and self._commits.may_be_reads and self._last.state != identity_of(encoded):
            self._commits.require_checkpoint()
        numbers = {**mailbox.last_numbers}
        tables = self._ledger.tables(is_complete=False)
        late, position = mailbox.late_numbers(), self._commits.position
        return _Snapshot(state, numbers, late, tables, len(log.unlogged), position)

    def _write_snapshot(self) -> None:
        """Commit the calls of the snapshot, while a later one may be running (any thread)."""
        snapshot = self._snapshot
        assert snapshot is not None
        header = self._header(None, snapshot.tables, None, late=snapshot.late)
        header = header._replace(last_numbers=snapshot.last_numbers, is_final=False)
        record = header.header() + snapshot.state
        self._log.journal.append(journal_reader.CHECKPOINT, record)
        if self._durability is not None:  # The SyncGate of a shared worker may have moved on.
            self._durability.sync()
        self._snapshot = None
        del self._log.unlogged[: snapshot.call_count]
        self._commits.on_snapshot_written()
        self._runtime.timers.arm_late()

    # -- Checkpoints that only shorten the log ---------------------------------------------------

    def write_if_due(self) -> None:
        is_slow = self._log.busy_s > REPLAY_S_MAX and _now() > self._next_optional_at
        if (is_slow or self._is_log_full()) and not (self.failure or self._commits.is_in_call):
            self.write_optional()

    def _is_log_full(self) -> bool:
        return self._log.nbytes + self._log.pins.nbytes > self._log_bytes_max

    def write_if_small(self) -> None:
        """Write a checkpoint after __init__ if that is cheap. A restart then skips __init__."""
        encoded = self.encode()
        if encoded is not None and encoded.nbytes <= SMALL_STATE_BYTES and not encoded.has_graph:
            self._write(encoded, _now())

    def write_optional(self, *, may_postpone: bool = True) -> bool:
        """Write a checkpoint that only shortens the log, or return False and leave the log."""
        if self._log.interrupted:
            return False
        started_at, encoded = _now(), self.encode()
        if encoded is None:
            return False
        is_urgent = self._log.busy_s > _GRAPH_S_MAX or self._is_log_full()
        if encoded.has_graph and may_postpone and not is_urgent:
            self._record_cost(started_at)
            return False
        self._write(encoded, started_at)
        return True

    def _record_cost(self, started_at: float) -> None:
        now = _now()
        self._next_optional_at = now + (now - started_at) * _OVERHEAD_RATIO

    # -- One checkpoint --------------------------------------------------------------------------

    def _write(self, encoded: EncodedState, started_at: float) -> None:
        self.watchdog.reclaim()
        log = self._log
        # No journal holds 2**36 calls without a checkpoint.
        if self._commits.completed > _CALLS_MAX:
            self._end_at_last_number()
        try:
            self._append(encoded)
        except OSError as error:
            if self._durability is None:
                raise
            self._durability.on_failed_write("written", error)
        log.pins.commit_checkpoint(encoded.refs)
        log.truncate()
        self._savable_calls = 0
        self._record_cost(started_at)
        log.interactions.reset()
        self._commits.on_checkpoint()
        try:
            store_of(self._instance.value).after_checkpoint(self.sync_copies)
        except errors.DurabilityError as error:
            if self._durability is not None and not self._durability.is_replicated:
                self._durability.abort(str(error))
            if not self._has_store_failed:  # The state is still in the checkpoint.
                with contextlib.suppress(OSError):  # The log may be on the same disk.
                    print(f"{self._instance.description}: {error}", file=sys.stderr)
            self._has_store_failed = True

    def _end_at_last_number(self) -> None:
        knobs.reached("_CALLS_MAX")
        instance, reason = self._instance, f"its journal has numbered {_CALLS_MAX} calls"
        text = f"{instance.description} has ended: {reason}, which is the limit. Create a new actor"
        error = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        abort_actor(self._runtime, instance, error)

    def sync_copies(self) -> None:
        """Wait until the disk and the replica have the journal, if the actor has those."""
        if self._durability is not None:
            self._durability.sync()
        if self._output_commit is not None:
            self._output_commit.await_journal()

    def _append(self, encoded: EncodedState) -> None:
        log, journal, archive = self._log, self._log.journal, self._log.archive
        table, is_large = self._deduplicator.table, encoded.nbytes > SMALL_STATE_BYTES
        self._outgoing.calls.has_resubmitted = False
        if self._outgoing.calls.pending:
            self._outgoing.take_answered()  # The checkpoint records that by dropping their rows.
        self._update_ledger(encoded)
        live_bytes = journal.end - journal.start + encoded.nbytes
        preamble_bytes = self._preamble_bytes
        moves_start = preamble_bytes is None or live_bytes > max(
            _STALE_BYTES, _STALE_RATIO * preamble_bytes
        )
        tables = self._ledger.tables(is_complete=moves_start)
        refs = self._ledger.objects(is_complete=moves_start)
        objects = archive.collect(refs, set() if moves_start else archive.written) if refs else ()
        if moves_start and is_large and journal.needs_compaction:
            journal.begin_new_file(encoded.nbytes)
        begin = journal.end
        if moves_start:
            archive.forget()
            self.fencing.write(again=True)
            if self.init_summary:
                journal.append(journal_reader.INIT_SUMMARY, self.init_summary)
            if self.subscriptions is not None:
                self.subscriptions.write_snapshot()
        if moves_start and (table.parents or table.marks):
            table.write_snapshot()
        else:
            table.write_update()
        archive.write(objects)
        if self._durability is not None:
            stored_code.fetch(self._version.class_id)  # This adds it to the used code.
            pending = tables.pending and self._ledger.with_dependencies(tables.pending)
            for task in (row.task for row in rows_for_resume(pending) if row.task is not None):
                stored_code.fetch(task.function_id)
        origin = self._origin(always=moves_start)  # This adds the sources to the used code.
        archive.write_code()
        log.pins.replicate(refs, is_checkpoint=True)
        if self._runtime.session.outbox.calls:
            self._runtime.sender.flush()  # The node must know every object that the journal names.
        attempts = self._outgoing.attempts.checkpoint(always=moves_start)
        self._changed_rng(always=moves_start)
        late = self._instance.mailbox.late_numbers()
        header = self._header(origin, tables, attempts, late=late).header()
        self._snapshot = None
        self._unwritten_rng = b""
        store_of(self._instance.value).write_changes(journal, is_complete=moves_start)
        self.analysis.state_bytes = encoded.nbytes
        self._allows_snapshots = self._takes_snapshots and encoded.nbytes <= _SNAPSHOT_BYTES_MAX
        if is_large:
            offset = journal.append_parts(journal_reader.CHECKPOINT, [header, *encoded.parts])
        else:
            offset = journal.append(journal_reader.CHECKPOINT, b"".join([header, *encoded.parts]))
        if moves_start:
            self._preamble_bytes = offset - begin + len(header)
            journal.start_at(begin)
        if self._has_reads:
            self._last = LastCheckpoint(self._outputs(), identity_of(encoded))

    def _header(
        self,
        origin: Origin | None,
        tables: Tables,
        attempts: list[AttemptRecord] | None,
        *,
        late: list[tuple[bytes, list[int]]],
    ) -> Checkpoint:
        return Checkpoint(
            self._commits.completed,
            {**self._instance.mailbox.last_numbers},
            self._commits.unconfirmed,
            self._unwritten_rng,
            self._log.interactions.has_interacted(),
            origin,
            tables.pending,
            tables.timers,
            late=late,
            attempts=attempts,
            transient=[*self._instance.transient.substitutes],
            expired=self._replies.expired,
            shard=store_of(self._instance.value).record(),
            clock=self._timers.clock.mark() if self._timers.clock.is_used else None,
            references=tables.references,
            removed=tables.removed,
        )

    def _update_ledger(self, encoded: EncodedState) -> None:
        ledger = self._ledger
        ledger.put((STATE, None), None, encoded.refs)
        self._timers.update_ledger(ledger)
        store_of(self._instance.value).update_ledger(ledger)
        ledger.update(self._outgoing.take_unlogged() if self._outgoing.calls.unlogged else ())

    def _origin(self, *, always: bool) -> Origin | None:
        code = self._version
        origin_key, previous = (code, imported.changes), self._origin_key
        self._origin_key = origin_key
        is_same = origin_key == previous and not always
        return None if is_same else code.origin(self._deduplicator.identity, self._instance.actor)

    def encode(self) -> EncodedState | None:
        """Encode the state, with a shard's changed rows, or set `failure` and return None."""
        instance = self._instance
        if self._has_rolled_back:  # A hook may have repaired the state of the failed call.
            return None
        store_of(instance.value).before_checkpoint()
        started_at = _now()
        try:
            encoded = self._version.codec.encode(instance.value, instance.transient)
        except errors.SerializationError as error:
            self._report_failure(error)
            return None
        self._encode_s = _now() - started_at
        if self._log.is_replayed:
            self._log_bytes_max = max(LOG_BYTES_MAX, encoded.nbytes)
        return encoded

    def _report_failure(self, error: errors.SerializationError) -> None:
        if self.failure and self._log.is_replayed:
            return
        instance = self._instance
        transient = tuple(f"self.{name}" for name in instance.transient.substitutes)
        paths = [
            each for each in culprits(instance.value, "self") if not each.startswith(transient)
        ]
        at_fault = ", ".join(paths) or "self"
        self.failure = f"its state can't be pickled: {error.__cause__}; at fault: {at_fault}"
        if self._log.is_replayed:
            print(
                f"{instance.description} keeps its whole journal, and fails a call that needs a"
                f" checkpoint, such as one that submits a task: {self.failure}",
                file=sys.stderr,
            )
