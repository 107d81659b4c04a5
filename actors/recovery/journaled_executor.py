"""Runs the calls of a journaled actor: log the call, execute it, commit it, then reply.

No reply leaves before the journal covers its call. This module is the per-call path, so it inlines
a few methods of the other parts.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from sys import modules
from typing import Any

from zray.journal.journal import DIGESTS, DIGESTS_MAX, DONE, RUNNING
from zray.protocol.outcome import RECORD
from zray.serialization.stored_code import used as used_code

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import BATCHED
from ..methods.call_executor import CallExecutor
from ..methods.instance import Instance
from ..telemetry.events import CoalescedSpan
from .checkpointer import LOG_BYTES_MAX, REPLAY_S_MAX, Checkpointer
from .checksums import ChecksummedValues
from .deduplication import PLAIN, Deduplicator, Reply
from .idempotency_keys import split_key
from .orphan_calls import OrphanCalls
from .outgoing_calls import OutgoingCalls
from .replay.call_log import CallLog
from .replay.interaction_log import InteractionLog
from .rng_state import NUMPY_RNG_MODULE, TORCH_RNG_MODULE

_now = time.monotonic


class JournaledExecutor:
    """Executes the calls of one actor. It calls `exits` when a method exits the actor."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        exits: Callable[..., None],
        log: CallLog,
        deduplicator: Deduplicator,
        checkpointer: Checkpointer,
        outgoing: OutgoingCalls,
        recorder: InteractionLog,
    ) -> None:
        self._instance, self._log, self._replies = instance, log, log.replies
        self._interactions, self._deduplicator = log.interactions, deduplicator
        self._checkpointer, self._policy = checkpointer, checkpointer.policy
        self._pins, self._archive = log.pins, log.archive
        self._outgoing, self._recorder, self._sent = outgoing, recorder, outgoing.calls.pending
        self._values = values = ChecksummedValues(
            context.values,
            partial(context.values.make_outcome, is_recorded=True),
            outgoing.attempts,
        )
        self._make_error = context.values.make_error
        self._execute = CallExecutor(context, exits, values=values, reply=self._commit).execute
        self._buffering = CallExecutor(context, exits, values=values, reply=self._buffer)
        self._attempts = outgoing.attempts
        self._buffering.filter_items = self._attempts.checked_items
        self.orphans = OrphanCalls(context.values, log.interactions)
        self._reply_unlogged = CallExecutor(context, exits, reply=self._release).reply_all
        self._buffered: list[Reply] = []
        self._has_key = False
        """Whether the running call may have an idempotency key."""

    def run(self, call: ActorCall, span: CoalescedSpan | None) -> None:
        """Log a call unless an earlier record has it, and run it."""
        log = self._log
        if log.interrupted and log.interrupted[0].call is call:
            self._rerun(span)
            return
        if type(call.method) is bytes and (call.arguments[0] == RECORD or self.orphans.attempts):
            refusal, _held = (None, None) if log.is_rerun else self.orphans.check(call)
            if refusal is not None:
                self._refuse(call, refusal)
                return
        if (poison := self._attempts.begin(call)) is not None:
            self._refuse(call, self._make_error(poison, self._instance.class_name))
            return
        pending = log.pending
        if pending and pending[0] is call:
            pending.popleft()
        else:
            pending.clear()
            log.append(call)
        if self._replies.recovered and not log.is_rerun:
            self._replies.on_new_call(call)
        if type(call.method) is bytes:
            self._has_key = True
        elif self._has_key:
            self._has_key = False
            self._deduplicator.stop_holding()
        if call.returns != 1 or (self._has_key and not self._deduplicator.enter_fast(call)):
            self._run_buffered(call, span)
        else:
            log.journal.cells[RUNNING] = log.running = log.completed + 1
            self._execute(self._instance, call, self._instance.running, span)
        if self._pins.dropped and not (self._replies.withheld or self._instance.ended):
            self._pins.release_dropped()
        if not pending and log.is_replayed:
            log.busy_s += _now() - log.started_at
            if log.busy_s > REPLAY_S_MAX or log.nbytes + self._pins.nbytes > LOG_BYTES_MAX:
                self._checkpoint_if_due()

    def _refuse(self, call: ActorCall, error: bytes) -> None:
        """Fail a call without running it, and without using up its idempotency key."""
        self.skip(call, cancelled=True)
        self._reply_unlogged(call, error)

    def _release(self, *reply: Any) -> None:
        self._replies.release([reply], self._log.completed)

    def _rerun(self, span: CoalescedSpan | None) -> None:
        log = self._log
        call, attempt = log.interrupted.popleft()
        log.is_rerun = True
        self._recorder.load(attempt)
        try:
            self.run(call, span)
        finally:
            log.is_rerun = False
            self._recorder.load(None)

    def _checkpoint_if_due(self) -> None:
        policy = self._policy
        is_slow = self._log.busy_s > REPLAY_S_MAX and policy.is_within_budget()
        is_exiting = self._log.running > self._log.completed
        if (is_slow or policy.is_log_full()) and not (self._checkpointer.failure or is_exiting):
            self._checkpointer.write_optional()

    def _journal_effects(self) -> None:
        """Journal what a replay of the running call will need, before the call commits."""
        log, tracker = self._log, self._interactions
        if log.is_replayed and not tracker.has_interacted():  # Otherwise a checkpoint follows.
            tracker.suspend()
            with self._recorder.paused():
                self._outgoing.record_answers()
                self._pins.retain_created()
            self._archive.write_code()
            tracker.resume()

    def _commit(self, client: bytes, number: int, result: bytes, special: bool) -> None:
        """Mark a call with one result as finished in the journal, then release its reply."""
        log, replies, tracker, policy = self._log, self._replies, self._interactions, self._policy
        reply = (client, number, result, special)
        replies.unconfirmed.append(reply)
        if self._has_key:
            deduplicator = self._deduplicator
            if result[0] in PLAIN and not deduplicator.early_refs:
                deduplicator.table.add_plain(result, log.running)
            else:
                self._record_outcome(partial(deduplicator.record_with_objects, reply, log.running))
        if self._sent or self._pins.created or len(used_code) != self._archive.code_count:
            self._journal_effects()
        # Inlines tracker.count().
        count = tracker.tasks.next_number + tracker.references.restored + tracker.waits.reads
        count += (
            tracker.unreplayable + (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)
        )
        log.completed = completed = log.running
        digest, self._values.digest = self._values.digest, 0
        log.digests.append(digest)
        if policy.interval and completed - policy.last_call >= policy.interval:
            replies.withheld.append(reply)
            if count != tracker.baseline or not policy.may_defer(len(replies.withheld)):
                self._checkpointer.write()
            return
        if count != tracker.baseline:
            self._checkpointer.write()
        cells = log.journal.cells
        cells[DIGESTS + completed % DIGESTS_MAX] = digest
        cells[DONE] = completed
        if replies.output_commit is not None:  # Inlines replies.release() and outbound.reply().
            replies.output_commit.withhold(completed, reply)
            return
        outbound = replies.outbound
        if not outbound.unsent:
            outbound.since = _now()
        outbound.unsent.append(reply)

    def _run_buffered(self, call: ActorCall, span: CoalescedSpan | None) -> None:
        """Run a possible duplicate or a call with several results, and commit it atomically."""
        log, replies, tracker, policy = self._log, self._replies, self._interactions, self._policy
        deduplicator = self._deduplicator
        duplicate = deduplicator.enter(call)
        if duplicate is not True:
            results = deduplicator.replies(call, duplicate)
            replies.unconfirmed += results
            self._commit_skipped()
            replies.release(results, log.completed)
            return
        log.journal.cells[RUNNING] = log.running = log.completed + 1
        record: Callable[..., None] = deduplicator.record
        if call.returns == BATCHED:
            record = deduplicator.record_batch
            deduplicator.enter_batch(call)
        elif call.returns < 0:
            tracker.mark_unreplayable()  # A generator sends its items before it commits.
        deduplicator.hold_results()
        self._buffering.execute(self._instance, call, self._instance.running, span)
        results, self._buffered = self._buffered, []
        self._record_outcome(partial(record, call, results, log.running))
        digest, self._values.digest = self._values.digest, 0
        if not results:
            return  # The method has exited the actor.
        replies.unconfirmed += results
        self._journal_effects()
        log.completed = log.running
        has_interacted = tracker.count() != tracker.baseline
        if policy.interval and log.completed - policy.last_call >= policy.interval:
            replies.withheld += results
            if has_interacted or not policy.may_defer(len(replies.withheld)):
                self._checkpointer.write()
        else:
            if has_interacted:
                self._checkpointer.write()
            log.journal.cells[DIGESTS + log.completed % DIGESTS_MAX] = digest
            log.journal.cells[DONE] = log.completed
            replies.release(results, log.completed)
        if log.completed != policy.last_call:
            log.digests.append(digest)

    def _record_outcome(self, record: Callable[[], None]) -> None:
        """Add an outcome to the deduplication table. Taking references for it is no interaction."""
        self._interactions.suspend()
        record()
        self._interactions.resume()

    def _buffer(self, client: bytes, number: int, result: bytes, special: bool) -> None:
        self._buffered.append((client, number, result, special))
        self._deduplicator.hold_nested(result)

    def skip(self, call: ActorCall, *, cancelled: bool) -> None:
        """Account for a cancelled or duplicate call, which does not run."""
        pending, interrupted = self._log.pending, self._log.interrupted
        if interrupted and interrupted[0].call is call:
            interrupted.popleft()
        if pending and pending[0] is call:
            pending.popleft()
        elif cancelled:
            self._log.append(call)
        else:
            self._write_deferred_checkpoint()
            return
        self._commit_skipped()

    def resend(self, call: ActorCall) -> bool:
        """Answer a retry with the replies of an earlier incarnation, if there are any."""
        if self._replies.resend(call, self._log.completed):
            return True
        # A link or a node may have lost more replies than the journal retains.
        _method, key = split_key(call.method)
        unanswered = self._replies.outbound.reply_cache.running.get(call.client)
        entry = key and self._deduplicator.table.get(key)
        if (
            not entry
            or unanswered is None
            or call.number in unanswered
            or any(each[0] not in PLAIN for each in entry.outcomes)
        ):
            return False
        self._replies.release(self._deduplicator.replies(call, entry), self._log.completed)
        return True

    def _commit_skipped(self) -> None:
        self._log.skip()
        self._write_deferred_checkpoint()
        self._log.journal.cells[DONE] = self._log.completed

    def _write_deferred_checkpoint(self) -> None:
        if self._replies.withheld:
            self._checkpointer.write()
