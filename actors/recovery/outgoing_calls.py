"""Journals the calls that an actor sends to journaled actors: the I/O layer of sent_calls.py."""

from collections.abc import Callable
from typing import Any

from zray.journal import journal_reader
from zray.protocol.ids import ObjectId
from zray.protocol.method_names import MethodField, ParentId
from zray.protocol.packing import packb
from zray.session.routes import ActorRoute, retries_of

from ..execution_context import CallForm, ExecutionContext
from .arrivals import Arrivals
from .attempt_log import AttemptLog
from .attempts import HANDLES
from .call_log import CallLog
from .deduplication import Deduplicator
from .output_commit import OutputCommit
from .sent_calls import SentCalls


class OutgoingCalls:
    """The view of a journaled actor that IdempotentCalls needs (execution_context.Journaled)."""

    def __init__(
        self,
        context: ExecutionContext,
        log: CallLog,
        deduplicator: Deduplicator,
        attempts: AttemptLog,
        output_commit: OutputCommit | None,
        *,
        is_actor_thread: Callable[[], bool],
    ) -> None:
        self._runtime, self._log, self.attempts = context.runtime, log, attempts
        self._deduplicator, self._output_commit = deduplicator, output_commit
        self._is_actor_thread = is_actor_thread
        self.calls = SentCalls(has_replica=output_commit is not None)
        self._arrivals = Arrivals(context.runtime.session, self.calls.on_arrival)
        self.is_journaled = True
        """False in code that is meant to run again in each incarnation."""
        self.is_skipping = False
        self.call_form: CallForm | None = None
        self._is_resubmitting = False
        self._last_sender = 0
        self.last_position = 0
        """The position in the idempotency key of the running call's latest outgoing call."""

    @property
    def parent_id(self) -> ParentId:
        if not self.is_journaled or (self._log.pins.is_replaying and not self._is_resubmitting):
            return b""
        return self._deduplicator.parent_id

    @property
    def has_pending(self) -> bool:
        return bool(self.calls.pending) and not self.calls.has_resubmitted

    def before_outgoing_call(
        self, route: ActorRoute, method: MethodField, arguments: object, position: int
    ) -> int:
        log = self._log
        if not log.commits.is_in_call:
            return position
        self.attempts.outlive_caller(self.attempts.call)
        if self._is_actor_thread():  # No other thread may write to the journal.
            position, new = self.attempts.place_call(route, method, arguments, position)
            self.last_position = position
            is_first = self.mark_sending()
            if new is not None:
                self.attempts.running.add_call(*new)
            self.attempts.before_output(has_record=is_first)
        elif self._output_commit is not None:
            self._output_commit.await_started(log.commits.running)
        return position

    def mark_sending(self) -> bool:
        """Have the running call finish even after a crash. Return whether that is new."""
        is_first = self._last_sender != self._log.commits.running
        self._last_sender = self._log.commits.running
        if is_first:
            if self._log.pins.created and (handles := self._log.pins.received_handles()):
                self.attempts.running.read(HANDLES, lambda: handles)
            self._log.mark_sending()
        return is_first

    def on_sent(self, actor: bytes, number: int) -> None:
        if self._is_actor_thread():
            self.attempts.on_submitted()
        with self._runtime.lock:
            self.calls.add(actor, number)

    def is_unsettled(self, number: int) -> bool:
        if self._output_commit is not None:
            self.calls.on_replicated(self._output_commit.replicated_commit)
        return self.calls.may_repeat(number)

    def may_repeat(self, number: int) -> bool:
        # The results of withheld calls are lost in a crash, so those calls run again.
        return self.is_unsettled(number) or self._log.commits.is_dirty

    def record_answers(self) -> None:
        """Journal which calls have been answered, and release the references that they needed."""
        log = self._log
        if self.has_pending and (answered := self.take_answered()):
            id_of = self._runtime.session.references.id_of
            log.pins.protect_results(answered)
            log.journal.append(journal_reader.ANSWERED, packb([*map(id_of, answered)]))
            log.pins.release_answered(answered)

    def abandon(self, numbers: set[int], failures: int) -> None:
        """Give up those of these calls to the actor itself that have crashed it too often.

        Their sender dies with the actor, so it cannot count their retries as other callers do.
        """
        references, routes = (
            self._runtime.session.references,
            self._runtime.session.actors.by_number,
        )
        with self._runtime.lock:
            own = {
                each
                for each in numbers.intersection(self.calls.pending_numbers(), routes)
                if 0 <= retries_of(routes[each].pending[each].retries_left) < failures
            }
            earlier = [old for old, number in references.recreated.items() if number in own]
        if own:
            ids = [*map(references.id_of, own), *earlier]
            self._log.journal.append(journal_reader.ANSWERED, packb(ids))

    def on_idle(self) -> None:
        log = self._log
        if not log.commits.is_in_call and not log.commits.is_dirty and not log.interrupted:
            self.record_answers()
            log.pins.release_dropped()

    def take_answered(self) -> list[int]:
        with self._runtime.lock:
            is_pending = self._runtime.session.actors.by_number.__contains__
            commits = self._log.commits
            self._arrivals.catch_up()
            running = max(commits.running, commits.completed)
            return self.calls.take_answered(is_pending, running, self._arrivals)

    def take_unlogged(self) -> dict[int, None]:
        with self._runtime.lock:
            unlogged, self.calls.unlogged = self.calls.unlogged, {}
        return unlogged

    def close(self) -> None:
        with self._runtime.lock:
            self._arrivals.close()

    # -- During a replay -------------------------------------------------------------------------

    def resubmit(self, earlier_id: ObjectId, submit: Callable[[], int]) -> int:
        """Send an unanswered call again, and map its old id to the new result."""
        self.calls.has_resubmitted = self._is_resubmitting = True
        try:
            number = submit()
        finally:
            self._is_resubmitting = False
        with self._runtime.lock:
            self._runtime.session.references.recreated[earlier_id] = number
            self._runtime.session.references.share(number)
        return number

    def skip(self, submit: Callable[[], Any]) -> None:
        """Use up the idempotency key of an answered call, without sending it."""
        self.is_skipping = self._is_resubmitting = True
        try:
            submit()
        finally:
            self.is_skipping = self._is_resubmitting = False
