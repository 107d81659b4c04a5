"""Runs the calls of a single journaled actor: log the call, execute it, and report it to Commits.

This module is the per-call path, so it inlines a few methods of the other parts.
"""

import time
from collections.abc import Callable, Sequence
from sys import modules
from typing import TYPE_CHECKING

from zray.client.actor_client import STREAMING
from zray.journal.checkpoints import Reply
from zray.protocol.method_names import END_TIMER, KEEP_TIMER, MethodField
from zray.protocol.outcome import RECORD
from zray.serialization.instance_state import EncodedState
from zray.serialization.stored_code import used as used_code

from ..actor_call import ActorCall
from ..execution_context import ExecutionContext
from ..methods.batches import BATCHED
from ..methods.call_executor import CallExecutor
from ..methods.executor import NotQuiescentError
from ..methods.instance import Instance
from ..methods.plain_executor import PlainExecutor
from ..methods.stop_hook import Stop
from ..stream_items import StreamItems
from ..telemetry.events import CoalescedSpan
from .attempts import call_id_of
from .call_matching import MOVED
from .checkpointer import LOG_BYTES_MAX, REPLAY_S_MAX
from .checksums import ChecksummedValues
from .commits import BATCH_MAX
from .deduplication import PLAIN
from .rng_state import NUMPY_RNG_MODULE, TORCH_RNG_MODULE

if TYPE_CHECKING:
    from .components import Components

_now = time.monotonic


class JournaledExecutor(PlainExecutor):
    """Executes the calls of one actor. It calls `exits` when a method exits the actor."""

    probe_after_s = 1.0

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        exits: Callable[..., None],
        parts: Components,
    ) -> None:
        super().__init__(context)
        self._instance = instance
        self._commits = parts.commits
        self._output_commit = parts.output_commit
        self._log = log = parts.log
        self._interactions = log.interactions
        self._pins = log.pins
        self._archive = log.archive
        self._reply_log = parts.replies
        self._deduplicator = parts.deduplicator
        self._checkpointer = parts.checkpointer
        self._attempts = parts.attempts
        self._outgoing = parts.outgoing
        self._sent = parts.outgoing.calls.pending
        self._recorder = parts.recorder
        self._make_error = context.values.make_error
        self._replies: list[Reply] = []
        """Those of the running call."""
        self._values = ChecksummedValues(
            context.values, parts.deduplicator.make_outcome, parts.attempts
        )
        calls = CallExecutor(context, exits, values=self._values, reply=self._replies.append)
        calls.filter_items = parts.attempts.checked_items
        self._execute = calls.execute
        self._reply_all = calls.reply_all

    def run(self, call: ActorCall, span: CoalescedSpan | None) -> None:
        """Log a call unless an earlier record has it, and run it."""
        log, commits = self._log, self._commits
        if log.interrupted and log.interrupted[0].call is call:
            self._rerun(span)
            return
        may_repeat = type(call.method) is bytes or call.returns == BATCHED
        if may_repeat and (call.arguments[0] == RECORD or self._pins.refusals):
            refusal, _held = self._take_over(call)
            if refusal is not None:
                self._refuse(call, refusal)
                return
        attempts = self._attempts  # Inlines the common case of attempts.begin().
        attempts.call, attempts.first_number = call, attempts.tasks.next_number
        if (attempts.current or attempts.earlier) and (poison := attempts.begin(call)) is not None:
            self._refuse(call, self._make_error(poison, self._instance.class_name))
            return
        pending = log.pending
        if pending and pending[0] is call:
            pending.popleft()
        else:
            pending.clear()
            log.append(call)
        if self._reply_log.recovered:
            self._on_new_call(call)
        if may_repeat and (earlier := self._admit(call)) is not None:
            self._finish_skipped(earlier)
        else:
            if call.returns == STREAMING:
                self._begin_stream(call)
            log.running_arguments = call.arguments
            commits.begin(0 if log.is_replayed else call_id_of(call))
            self._execute(self._instance, call, self._instance.running, span)
            self._finish(call, may_repeat)
        if self._pins.dropped and not (commits.is_dirty or self._instance.ended):
            self._pins.release_dropped()
        if not pending and log.is_replayed:
            log.busy_s += _now() - log.started_at
            if log.busy_s > REPLAY_S_MAX or log.nbytes + self._pins.nbytes > LOG_BYTES_MAX:
                self._checkpointer.write_if_due()

    def _admit(self, call: ActorCall) -> list[Reply] | None:
        earlier, key = self._deduplicator.admit(call), call.target.idempotency_key
        if key is not None and key.position & MOVED and self._log.is_replayed:
            self._attempts.separate_from_logged()
        return earlier

    def _take_over(self, call: ActorCall) -> tuple[bytes | None, object]:
        """Take over a call's arguments, unless the journal owns them already."""
        return (None, None) if call.must_finish else self._pins.take_over(call)

    def _on_new_call(self, call: ActorCall) -> None:
        if not self._log.is_rerun:
            self._reply_log.on_new_call(call)

    def _rerun(self, span: CoalescedSpan | None) -> None:
        log = self._log
        call, attempt, _handles = log.interrupted.popleft()
        log.is_rerun = True
        self._recorder.load(attempt)
        try:
            self.run(call, span)
        finally:
            log.is_rerun = False
            self._recorder.load(None)

    def _begin_stream(self, call: ActorCall) -> None:
        self._interactions.mark_unreplayable()  # A generator sends its items before it commits.
        if call.items is not None:
            call.items.note_state(self._encode_state)

    def _encode_state(self) -> EncodedState:
        instance = self._instance
        assert instance.version is not None
        return instance.version.codec.encode(instance.value, instance.transient)

    def _finish(self, call: ActorCall, may_repeat: bool) -> None:
        """Journal the effects of a call that has run, and commit it with all its replies."""
        commits, tracker, replies = self._commits, self._interactions, self._replies
        digest, self._values.digest = self._values.digest, 0
        if self._attempts.current is not None and replies and self._attempts.must_undo():
            self._checkpointer.restart()  # The next incarnation fails the call.
            return
        if may_repeat:
            if call.items is not None and self._may_run_again(call.items):
                call.items = None
            self._deduplicator.record(call, replies, commits.running)
        if not replies:
            return  # The method has exited or crashed the actor.
        if self._sent or self._pins.created or len(used_code) != self._archive.code.count:
            self._journal_effects()
        # Inlines tracker.count().
        count = tracker.tasks.next_number + tracker.references.restored + tracker.waits.reads
        count += (
            tracker.unreplayable + (NUMPY_RNG_MODULE in modules) + (TORCH_RNG_MODULE in modules)
        )
        is_replayable = count == tracker.baseline
        if commits.is_dirty:
            self._checkpointer.watchdog.reclaim()
        commits.finish(replies, digest, is_replayable)
        replies.clear()
        if not (self._log.is_replayed or call.is_pinned):
            self._checkpointer.analysis.on_unchecked_call(call)
        if commits.is_dirty:
            method = call.method if type(call.method) is str else call.target.name
            if method == KEEP_TIMER and count == tracker.baseline + 1:
                # The call has taken only the number of a placeholder, which no other process knows.
                tracker.baseline, is_replayable = count, True
            if method in (KEEP_TIMER, END_TIMER):
                commits.require_checkpoint()  # This spares the snapshot that would detect a read.
            if is_replayable and self._shares_checkpoint(method):
                following = self._log.queue[0]
                self._checkpointer.defer(call, following, was_quick=commits.was_quick(method))
            else:
                self._checkpointer.commit()

    def _may_run_again(self, items: StreamItems) -> bool:
        has_effects = self._has_submitted() or self._attempts.call.outlives_caller
        return not has_effects and items.may_run_again(self._encode_state)

    def _has_submitted(self) -> bool:
        return self._attempts.tasks.next_number != self._attempts.first_number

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

    def _shares_checkpoint(self, method: MethodField) -> bool:
        """Time a finished call, and return whether its checkpoint may wait for the next call."""
        log, now = self._log, _now()
        self._commits.record_run(method, now - log.started_at)
        log.started_at = now
        if not log.queue or self._commits.completed - self._commits.checkpointed >= BATCH_MAX:
            return False
        following, policy_of = log.queue[0], self._instance.mailbox.policy_of
        if policy_of and (policy := policy_of(following)) and policy.batch_size:
            return False  # That call may wait for its batch to fill.
        if following.method != method:
            method = following.target.name  # The options of each delayed call are unique.
        return self._commits.may_wait_for(method)

    # -- Calls that do not run -------------------------------------------------------------------

    def _refuse(self, call: ActorCall, error: bytes) -> None:
        """Fail a call without running it, and without using up its idempotency key."""
        self.skip(call, cancelled=True)
        self._reply_all(call, error)
        self._commits.answer(self._replies)
        self._replies.clear()

    def skip(self, call: ActorCall, *, cancelled: bool) -> None:
        """Account for a cancelled or duplicate call."""
        pending, interrupted = self._log.pending, self._log.interrupted
        if interrupted and interrupted[0].call is call:
            interrupted.popleft()
        if pending and pending[0] is call:
            pending.popleft()
        elif cancelled:
            pending.clear()  # The mailbox may have parked those calls.
            self._log.append(call)
        else:
            self._checkpointer.commit()  # Earlier calls may have waited for this one.
            return
        self._finish_skipped(())

    def _finish_skipped(self, replies: Sequence[Reply]) -> None:
        self._checkpointer.watchdog.reclaim()
        self._log.skip()
        self._commits.skip(replies, is_logged=self._log.is_replayed)
        self._checkpointer.commit()

    def resend(self, call: ActorCall) -> bool:
        """Answer a retry with the replies of an earlier incarnation, if there are any."""
        replies = self._reply_log.recovered_for(call)
        if call.returns == STREAMING and (replies or self._reply_log.is_answered_remotely(call)):
            replies = self._deduplicator.resend_stream(call) or replies
        # A link or a node may have lost more replies than the journal retains.
        if not replies and self._reply_log.is_answered_remotely(call):
            entry = self._deduplicator.entry_of(call)
            if entry is not None and all(each[0] in PLAIN for each in entry.outcomes):
                replies = self._deduplicator.replies(call, entry)
        self._commits.answer(replies)
        return bool(replies)

    # -- The Executor protocol -------------------------------------------------------------------

    def has_run(self, call: ActorCall, /) -> bool:
        return self._deduplicator.has_run(call)

    def is_idle(self, instance: Instance, /) -> bool:
        awaits_replica = self._output_commit is not None and self._output_commit.has_outputs
        return super().is_idle(instance) and not (self._commits.withheld or awaits_replica)

    def quiesce(self, instance: Instance, _timeout_s: float, /) -> bool:
        assert instance.recovery is not None
        return instance.recovery.is_restored and not self._log.is_rerun

    def save(self, _instance: Instance, _stop: Stop, /) -> None:
        if self._checkpointer.encode() is None:
            raise NotQuiescentError(self._checkpointer.failure)
