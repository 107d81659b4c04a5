"""Decides when a journaled actor takes a checkpoint, and writes checkpoints.

A checkpoint depends on earlier records: the deduplication table, code and archived objects. Writing
this *preamble* each time would be wasteful for an actor that checkpoints on every call. So the
journal's start moves, and the preamble is written again, only after enough stale data has built up.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.client.core_worker import CoreWorker
from zray.journal import journal_reader
from zray.journal.journal import DONE
from zray.journal.journal_reader import Checkpoint, Origin
from zray.protocol import knobs
from zray.protocol.method_names import MethodField, name_of
from zray.protocol.packing import packb
from zray.refs import restore
from zray.serialization import stored_code
from zray.serialization.inspect import culprits
from zray.serialization.instance_state import EncodedState
from zray.serialization.module_sources import imported

from ..methods.instance import Instance
from ..methods.versions import ClassVersion
from .deduplication import Deduplicator
from .durability import Durability, abort_actor
from .fencing import FencingToken
from .object_archive import Ref
from .outgoing_calls import OutgoingCalls
from .output_commit import OutputCommit
from .pending_refs import PendingSubmissions, Row
from .replay.call_log import BATCH_MAX, CallLog
from .rng_state import RngChanges
from .timer_table import TimerTable

REPLAY_S_MAX = knobs.tunes(0.2)
"""A checkpoint is due when the logged calls exceed this run time."""
LOG_BYTES_MAX = knobs.tunes(64 << 20, tiny=1024)
"""A checkpoint is also due when they exceed both this size and the state's."""
_CALLS_MAX = knobs.raises((1 << 44) - (1 << 36))
"""The calls in the life of one journaled actor, because its journal numbers them with 44 bits. The
actor then ends, and its calls raise ActorDiedError."""
AFTER_CHECKPOINT = "_zray_after_checkpoint"
"""The name of a method that zray's own actors may have. It takes a function that syncs."""
_OVERHEAD_RATIO = 50
"""Checkpoints that bound the run time take at most 1/50 of the actor's time."""
_GRAPH_S_MAX = knobs.tunes(60.0)
"""Those wait this long for a state without an autograd graph, which a replay would rebuild."""
_SMALL_STATE_BYTES = 1 << 20
_STALE_BYTES = knobs.tunes(64 << 10, tiny=2 << 10)
_STALE_RATIO = 3
"""The start moves if the live records exceed this size, and this multiple of the preamble."""
_QUICK_CALL_S = 0.0002
_PEAK_DECAY = 0.9
"""Without decay, one slow run of a method would disable group commit for it permanently."""
_now = time.monotonic


class CheckpointPolicy:
    """The checkpoint interval, the overhead budget and the rule for group commit."""

    def __init__(self, instance: Instance, log: CallLog) -> None:
        self._instance, self._log = instance, log
        self.interval: int = instance.details.get("checkpoint_every") or int(not log.is_replayed)
        """The number of calls between checkpoints, or 0 for no fixed interval."""
        self.last_call = 0
        """The sequence number of the last call in the latest checkpoint."""
        self.log_bytes_max = LOG_BYTES_MAX
        self._last_time, self._last_duration_s = _now(), 0.0
        self._last_method: MethodField = ""
        self._last_label = ""
        self._peak_s: dict[str, float] = {}

    def is_log_full(self) -> bool:
        return self._log.nbytes + self._log.pins.nbytes > self.log_bytes_max

    def is_within_budget(self) -> bool:
        """Return whether enough time has passed to amortize the latest checkpoint."""
        return _now() - self._last_time > self._last_duration_s * _OVERHEAD_RATIO

    def may_defer(self, withheld: int) -> bool:
        """Time the finished call, and return whether it may share the next call's checkpoint."""
        now, log, method = _now(), self._log, self._instance.running.name
        took_s, log.started_at = now - log.started_at, now
        peak_s = self._peak_s.get(method, 0.0) * _PEAK_DECAY
        self._peak_s[method] = took_s if took_s > peak_s else peak_s
        if not log.queue:
            return False
        following, policy_of = log.queue[0], self._instance.mailbox.policy_of
        if policy_of and (policy := policy_of(following)) and policy.batch_size:
            return False  # That call may wait for its batch to fill.
        if following.method != self._last_method:
            self._last_method = following.method
            self._last_label = f"{self._instance.class_name}.{name_of(following.method)}"
        return self._peak_s.get(self._last_label, 1.0) < _QUICK_CALL_S and withheld < BATCH_MAX

    def record_cost(self, started_at: float) -> None:
        """Account for the time of a checkpoint, whether or not it was written."""
        self._last_time = _now()
        self._last_duration_s = self._last_time - started_at


class Checkpointer:
    """Saves the state, the RNG state and the unconfirmed replies and calls of one actor."""

    def __init__(
        self,
        runtime: CoreWorker,
        instance: Instance,
        log: CallLog,
        deduplicator: Deduplicator,
        outgoing: OutgoingCalls,
        timers: TimerTable,
        durability: Durability | None,
        output_commit: OutputCommit | None,
    ) -> None:
        self._runtime, self._instance, self._log = runtime, instance, log
        self._deduplicator, self._outgoing, self._durability = deduplicator, outgoing, durability
        self._timers, self._output_commit = timers, output_commit
        self.fencing = FencingToken(instance, log.journal, durability)
        self.pending = PendingSubmissions(runtime)
        self.policy = CheckpointPolicy(instance, log)
        self.failure = ""
        """The reason why the state could not be pickled, if that has happened."""
        self.rng = RngChanges()
        self._has_hook_failed = False
        self._preamble_bytes: int | None = None
        """None until this incarnation has written a preamble."""
        self._origin_key: tuple[object, ...] = ()

    @property
    def _version(self) -> ClassVersion:
        assert self._instance.version is not None
        return self._instance.version

    def write_if_small(self) -> None:
        """Write a checkpoint after __init__ if that is cheap. A restart then skips __init__."""
        encoded = self.encode()
        if encoded is not None and encoded.nbytes <= _SMALL_STATE_BYTES and not encoded.has_graph:
            self._write(encoded, _now())

    def write_optional(self, *, may_postpone: bool = True) -> bool:
        """Write a checkpoint that only shortens the log, or return False and leave the log."""
        if self._log.interrupted:
            return False
        started_at, encoded = _now(), self.encode()
        if encoded is None:
            return False
        is_urgent = self._log.busy_s > _GRAPH_S_MAX or self.policy.is_log_full()
        if encoded.has_graph and may_postpone and not is_urgent:
            self.policy.record_cost(started_at)
            return False
        self._write(encoded, started_at)
        return True

    def write(self) -> None:
        """Write a checkpoint on which the last call depends, and release the withheld replies."""
        if self._log.interrupted:
            return  # The last of the interrupted calls writes it.
        started_at, encoded = _now(), self.encode()
        if encoded is not None:
            self._write(encoded, started_at)
            return
        if self._durability is not None:
            advice = (
                "set such attributes in __zray_start__ or list them in __zray_transient__, and"
                " create the actor again"
            )
            self._durability.abort(self.failure, advice)
        # A later incarnation cannot recover the call that has just finished.
        self._log.journal.append(journal_reader.UNRECOVERABLE, packb(self.failure))
        self._commit()

    def _write(self, encoded: EncodedState, started_at: float) -> None:
        log = self._log
        if log.completed > _CALLS_MAX:  # No journal holds 2**36 calls without a checkpoint.
            self._end_at_last_number()
        timers, timer_refs = self._timers.records()
        state_refs = [*encoded.refs, *timer_refs]
        try:
            self._append(encoded, state_refs, timers)
        except OSError as error:
            if self._durability is None:
                raise
            self._durability.abort(f"{log.journal.path} could not be written ({error})")
        log.pins.commit_checkpoint(state_refs)
        log.truncate()
        self.policy.last_call = log.completed
        self.policy.record_cost(started_at)
        self._commit()
        after: Callable[..., None] | None = getattr(
            type(self._instance.value), AFTER_CHECKPOINT, None
        )
        if after is not None:
            self._run_hook(after)

    def _end_at_last_number(self) -> None:
        knobs.reached("_CALLS_MAX")
        instance, reason = self._instance, f"its journal has numbered {_CALLS_MAX} calls"
        text = f"{instance.description} has ended: {reason}, which is the limit. Create a new actor"
        error = errors.ActorDiedError(text, actor_id=instance.actor.hex(), reason=reason)
        abort_actor(self._runtime, instance, error)

    def _sync_copies(self) -> None:
        """Wait until the disk and the replica have the journal, if the actor has those."""
        if self._durability is not None:
            self._durability.sync()
        if self._output_commit is not None:
            self._output_commit.await_journal(self._log.journal)

    def _run_hook(self, after: Callable[..., None]) -> None:
        durability = self._durability
        try:
            after(self._instance.value, self._sync_copies)
        except errors.DurabilityError as error:
            if durability is not None:
                durability.abort(str(error))
            if not self._has_hook_failed:  # The state is still in the checkpoint.
                print(f"{self._instance.description}: {error}", file=sys.stderr)
            self._has_hook_failed = True

    def _commit(self) -> None:
        log, replies = self._log, self._log.replies
        log.interactions.reset()
        log.journal.cells[DONE] = log.completed
        withheld, replies.withheld = replies.withheld, []
        replies.release(withheld, log.completed)

    def _append(self, encoded: EncodedState, state_refs: list[Ref], timers: list[Any]) -> None:
        log, journal, archive = self._log, self._log.journal, self._log.archive
        table, is_large = self._deduplicator.table, encoded.nbytes > _SMALL_STATE_BYTES
        pending, refs = self._references(state_refs)
        live_bytes = journal.end - journal.start + encoded.nbytes
        preamble_bytes = self._preamble_bytes
        moves_start = preamble_bytes is None or live_bytes > max(
            _STALE_BYTES, _STALE_RATIO * preamble_bytes
        )
        objects = archive.collect(refs, set() if moves_start else archive.written) if refs else ()
        if moves_start and is_large and journal.needs_compaction:
            journal.begin_new_file(encoded.nbytes)
        begin = journal.end
        if moves_start:
            archive.forget()
            self.fencing.write(again=True)
        if moves_start and table.parents:
            table.write_snapshot()
        else:
            table.write_update()
        archive.write(objects)
        if self._durability is not None:
            stored_code.fetch(self._version.class_id)  # This adds it to the used code.
        origin = self._origin(always=moves_start)  # This adds the sources to the used code.
        archive.write_code()
        log.pins.replicate([ref.id for ref in refs])
        if self._runtime.session.outbox.calls:
            self._runtime.sender.flush()  # The node must know every object that the journal names.
        header = Checkpoint(
            log.completed,
            self._instance.mailbox.last_numbers,
            log.replies.unconfirmed,
            self.rng.dump(always=moves_start),
            log.interactions.has_interacted(),
            origin,
            pending,
            timers,
            database=self._instance.info.database.version,
            timer_count=self._instance.info.database.timer_count,
            key_count=self._instance.info.database.key_count,
            late=self._instance.mailbox.late_numbers(),
            attempts=self._outgoing.attempts.checkpoint(),
            transient=[*self._instance.transient.substitutes],
            expired=log.replies.expired,
        ).header()
        if is_large:
            offset = journal.append_parts(journal_reader.CHECKPOINT, [header, *encoded.parts])
        else:
            offset = journal.append(journal_reader.CHECKPOINT, b"".join([header, *encoded.parts]))
        if moves_start:
            self._preamble_bytes = offset - begin
            journal.start_at(begin)

    def _references(self, state_refs: list[Ref]) -> tuple[list[Row], list[Ref]]:
        """Return the submissions without an outcome, and all objects that a restart needs."""
        sent = self._outgoing.calls
        refs = [*state_refs, *self._deduplicator.refs()]
        sent.has_resubmitted = False
        if sent.pending:
            self._outgoing.take_answered()  # The checkpoint records that by leaving them out.
        if not (state_refs or sent.pending):
            return [], refs
        self._log.pins.share(state_refs)
        if self._runtime.session.tasks.open or self._runtime.session.tasks.ready:
            self._runtime.sender.flush()  # This turns the tasks into batches, which rows() reads.
        with self._runtime.lock:
            ref_keys = [*sent.pending_numbers(), *(ref.key for ref in state_refs)]
            rows = self.pending.rows(ref_keys)
            refs += (restore(each) for row in rows for each in row.inputs)
        return rows, refs

    def _origin(self, *, always: bool) -> Origin | None:
        version = self._version
        origin_key, previous = (version, imported.changes), self._origin_key
        self._origin_key = origin_key
        is_same = origin_key == previous and not always
        return (
            None if is_same else version.origin(self._deduplicator.identity, self._instance.actor)
        )

    def encode(self) -> EncodedState | None:
        """Encode the state, or set `failure` and return None."""
        instance = self._instance
        try:
            encoded = self._version.codec.encode(instance.value, instance.transient)
        except errors.SerializationError as error:
            self._report_failure(error)
            return None
        self.policy.log_bytes_max = max(LOG_BYTES_MAX, encoded.nbytes)
        return encoded

    def _report_failure(self, error: errors.SerializationError) -> None:
        if self.failure:
            return
        instance = self._instance
        transient = tuple(f"self.{name}" for name in instance.transient.substitutes)
        paths = [
            each for each in culprits(instance.value, "self") if not each.startswith(transient)
        ]
        at_fault = ", ".join(paths) or "self"
        self.failure = f"its state can't be pickled: {error.__cause__}; at fault: {at_fault}"
        if self._log.is_replayed:
            text = (
                "keeps its whole journal, and can't be recovered after a call has submitted a task"
            )
            print(f"{instance.description} {text}: {self.failure}", file=sys.stderr)
