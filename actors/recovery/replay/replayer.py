"""Replays the finished calls of earlier incarnations, to restore an actor's state.

Each result is checked against its recorded checksum. Nothing is sent, but replies that callers may
not have received are kept for their retries. Unfinished calls are not replayed: their callers
resend them.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.journal.checkpoints import Reply
from zray.journal.journal_reader import JournalContents, JournaledCall
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import STORE_SUBSCRIPTIONS, MethodField, name_of
from zray.serialization import blob

from ...actor_call import ActorCall
from ...methods.batches import members_of
from ...methods.call_executor import CallExecutor
from ...values import encode_result
from ..attempts import POISON_CRASHES, call_id_of
from ..checksums import ChecksummedValues
from ..reply_log import DEFERRED
from ..step_values import keep_code

if TYPE_CHECKING:
    from ...execution_context import ExecutionContext
    from ...methods.instance import Instance
    from ..components import Components

_UNREPLAYED = (
    "__zray_checkpoint__",
    "__zray_upgrade__",
    "__zray_upgrade_failure__",
    STORE_SUBSCRIPTIONS,
)
"""The system calls whose outcome depends on more than the state. The journal has their effects."""

ErrorFactory = Callable[[str, str], errors.ReplayError]
"""Creates a ReplayError from a message and a reason."""


class Replayer:
    """One replay."""

    def __init__(self, error: ErrorFactory, contents: JournalContents, parts: Components) -> None:
        self._error, self._contents, self._parts = error, contents, parts
        self._commits = parts.commits
        self.replies: list[Reply] = []
        """The replies that callers may not have received."""
        self._last_result = b""

    def finished_calls(self) -> list[JournaledCall]:
        return self._contents.calls[: max(0, self._commits.committed - self._contents.first + 1)]

    def running_call(self) -> JournaledCall | None:
        """Return the call that was running when the last incarnation died, or None."""
        crash = self._commits.crash
        is_next = crash.is_in_call and crash.number == self._commits.committed + 1
        return self._call_at(crash.number) if is_next else None

    def _call_at(self, number: int) -> JournaledCall | None:
        calls, at = self._contents.calls, number - self._contents.first
        return calls[at] if 0 <= at < len(calls) else None

    def count_crash(self, instance: Instance) -> None:
        """Blame the last incarnation's death on its running call. Raise if a replay keeps dying."""
        crash, attempts = self._commits.crash, self._parts.attempts
        attempts.earlier.load(self._contents.attempt_records)
        keep_code(attempts.earlier.values())
        is_restarted = instance.info.is_restarted
        # An actor that can always restart has ended with its program, which is no call's fault.
        if crash.is_excused or not (is_restarted or instance.spec.max_restarts >= 0):
            return
        logged = self._call_at(crash.number)
        if crash.is_in_call:
            attempts.count_crash(call_id_of(call_of(logged, instance)) if logged else crash.call_id)
            self._commits.excuse()
        elif crash.is_in_replay and logged is not None:
            count = self._commits.count_replay_crash(is_first=not is_restarted)
            if count >= POISON_CRASHES:
                label = f"{instance.class_name}.{name_of(logged.method)}"
                reason = f"the replay of its call {crash.number}, of {label}, has killed"
                reason += f" {POISON_CRASHES} incarnations"
                raise self._error(f"is not restarted: {reason}{self._way_forward()}", reason)

    def _way_forward(self) -> str:
        durability = self._parts.durability
        return (
            f". To go on, {durability.salvage_advice(last_checkpoint=True)}" if durability else ""
        )

    def run(
        self, context: ExecutionContext, instance: Instance, checksums: type[ChecksummedValues]
    ) -> None:
        """Replay the finished calls."""
        parts, commits = self._parts, self._commits
        values = checksums(context.values, self._encode)
        executor = CallExecutor(context, lambda *_exit: None, values=values, reply=self._collect)
        executor.record_event = _no_event
        parts.recorder.answered = self._contents.answered
        with parts.replaying():
            for sequence, logged in enumerate(self.finished_calls(), self._contents.first):
                digest = commits.begin_replay(logged.digest)
                values.cluster_error = ""
                if instance.crashes is not None:
                    instance.crashes.replay_error = None
                has_run = self._replay_call(executor, instance, logged, sequence)
                if not values.take_match(digest) and has_run:
                    # An exception that the restart_policy lists may be gone at the next attempt.
                    listed = instance.crashes and instance.crashes.replay_error
                    raise listed or self._divergence(
                        instance, logged, sequence, values.cluster_error
                    )
                commits.finish_replay()
        parts.recorder.answered = set()
        parts.recorder.load(None)
        if parts.rng_state is not None:
            parts.rng_state.drops_gaussian = False

    def _replay_call(
        self, executor: CallExecutor, instance: Instance, logged: JournaledCall, sequence: int
    ) -> bool:
        """Replay a call, and return whether it ran."""
        parts, deduplicator = self._parts, self._parts.deduplicator
        call = call_of(logged, instance)
        are_new = [instance.mailbox.admit(each, is_replayed=True) for each in members_of(call)]
        if logged.is_cancelled and not any(are_new):
            return False  # It was a duplicate.
        if not logged.is_cancelled:
            parts.attempts.begin_replay(call)
        if logged.is_cancelled or call.target.name in _UNREPLAYED:
            for each in members_of(call):
                if (entry := deduplicator.entry_of(each)) is None:
                    executor.reply_cancelled(each)
                elif self._commits.may_be_unsent:
                    self.replies += deduplicator.replies(each, entry)
            return False
        parts.recorder.pin_earlier(logged)
        parts.recorder.load(logged)
        if parts.rng_state is not None:
            parts.rng_state.drops_gaussian = not logged.keeps_gaussian
            parts.rng_state.on_call_or_wait()
        attempts = parts.attempts.current
        was_refused = attempts is not None and bool(attempts.refusal)
        executor.execute(instance, call, instance.running)
        if attempts is not None and attempts.refusal and not was_refused:
            # The method may have caught the error, and returned the same result.
            failure = f"CallRecoveryError: it has {attempts.refusal}"
            raise self._divergence(instance, logged, sequence, failure)
        parts.log.pins.retain_created()
        deduplicator.record_replayed(call, self._last_result, sequence)
        return True

    def _divergence(
        self, instance: Instance, logged: JournaledCall, sequence: int, failure: str
    ) -> errors.ReplayError:
        label = f"{instance.class_name}.{name_of(logged.method)}"
        if failure:
            reason = f"call {sequence}, of {label}, failed during replay with {failure}"
            return self._error(f"can't be recovered: {reason}{self._way_forward()}", reason)
        reason = f"call {sequence}, of {label}, returned a different result during replay"
        return self._error(
            f"can't be recovered: {reason}. Its state depends on something that is not"
            " recorded, such as datetime.now(), files or the network: read it in zray.step(), or"
            f' use recovery="state" for such a class{self._way_forward()}',
            reason,
        )

    def _collect(self, reply: Reply) -> None:
        _client, _number, self._last_result, _special = reply
        if self._commits.may_be_unsent:
            self.replies.append(reply)

    def _encode(self, value: Any, _client: bytes, _number: int, method: MethodField) -> bytes:
        """Encode a result without storing or registering it, because it may never be needed."""
        encoded = encode_result(value, method)
        if encoded.nbytes > INLINE_BYTES_MAX or encoded.refs:
            return DEFERRED + (blob.to_bytes(encoded) if self._commits.may_be_unsent else b"")
        return blob.to_bytes(encoded)


def call_of(logged: JournaledCall, instance: Instance) -> ActorCall:
    client, *fields = logged.row
    return ActorCall(client, instance.incarnation, instance.actor, *fields)


def _no_event(*_args: Any, **_kwargs: Any) -> None:
    """Record no event for a replayed call."""
