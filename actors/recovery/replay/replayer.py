"""Replays the finished calls of earlier incarnations, to restore an actor's state.

Each result is checked against its recorded checksum. Nothing is sent, but replies that callers may
not have received are kept for their retries. Unfinished calls are not replayed: their callers
resend them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.journal.journal import DIGESTS, DIGESTS_MAX, DONE, FATAL, FATAL_COUNT, RUNNING, SENT
from zray.journal.journal_reader import JournalContents, JournaledCall
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import MethodField, name_of
from zray.serialization import blob

from ...actor_call import ActorCall
from ...methods.batches import members_of
from ...methods.call_executor import CallExecutor
from ...values import encode_result
from ..attempts import POISON_CRASHES, call_id_of
from ..checksums import ChecksummedValues
from ..deduplication import Reply
from ..reply_log import DEFERRED
from ..running_cell import BLOCKED, NUMBER_MASK, REPLAYING

if TYPE_CHECKING:
    from ...execution_context import ExecutionContext
    from ...methods.instance import Instance
    from ..components import Components

_UNREPLAYED = ("__zray_checkpoint__", "__zray_upgrade__", "__zray_upgrade_failure__")
"""The system calls whose outcome depends on more than the state. A checkpoint has their effects."""

ErrorFactory = Callable[[str, str], errors.ReplayError]
"""Creates a ReplayError from a message and a reason."""


class Replayer:
    """One replay."""

    def __init__(self, error: ErrorFactory, contents: JournalContents, parts: Components) -> None:
        self._error, self._contents, self._parts = error, contents, parts
        self._journal = parts.log.journal
        self._running: int = self._journal.cells[RUNNING]
        """The RUNNING cell as the previous incarnation has left it."""
        self.replies: list[Reply] = []
        """The replies that callers may not have received."""
        self._keeps_reply = False
        self._last_result = b""

    def finished_calls(self) -> list[JournaledCall]:
        return self._contents.calls[: max(0, self._journal.cells[DONE] - self._contents.first + 1)]

    def running_call(self) -> JournaledCall | None:
        """Return the call that was running when the last incarnation died, or None."""
        number = self._running & NUMBER_MASK
        is_next = number == self._journal.cells[DONE] + 1 and not self._running & REPLAYING
        return self._call_at(number) if is_next else None

    def _call_at(self, number: int) -> JournaledCall | None:
        calls, at = self._contents.calls, number - self._contents.first
        return calls[at] if 0 <= at < len(calls) else None

    def count_crash(self, instance: Instance) -> None:
        """Blame the last incarnation's death on its running call. Raise if a replay keeps dying."""
        cells, running, attempts = self._journal.cells, self._running, self._parts.attempts
        attempts.earlier.load(self._contents.attempt_records)
        number, is_restarted = running & NUMBER_MASK, instance.info.is_restarted
        # An actor that can always restart has ended with its program, which is no call's fault.
        if running & BLOCKED or not (is_restarted or instance.details["restarts"] >= 0):
            return
        call = self._call_at(number)
        if running & REPLAYING and call is not None:
            is_same = is_restarted and cells[FATAL] == number
            cells[FATAL], cells[FATAL_COUNT] = number, cells[FATAL_COUNT] + 1 if is_same else 1
            if cells[FATAL_COUNT] >= POISON_CRASHES:
                label = f"{instance.class_name}.{name_of(call.method)}"
                reason = (
                    f"the replay of its call {number}, of {label}, has killed"
                    f" {POISON_CRASHES} incarnations"
                )
                raise self._error(f"is not restarted: {reason}{self._way_forward()}", reason)
        elif number > cells[DONE]:
            attempts.count_crash(call_id_of(*call.identity, call.method) if call else cells[FATAL])
            cells[RUNNING] |= BLOCKED

    def _way_forward(self) -> str:
        durability = self._parts.durability
        return (
            f". To go on, {durability.salvage_advice(last_checkpoint=True)}" if durability else ""
        )

    def run(self, context: ExecutionContext, instance: Instance) -> None:
        """Replay the finished calls."""
        parts, log, cells = self._parts, self._parts.log, self._journal.cells
        values = ChecksummedValues(context.values, self._encode)
        executor = CallExecutor(context, lambda *_exit: None, values=values, reply=self._collect)
        executor.record_event = _no_event
        parts.recorder.answered = self._contents.answered
        with parts.replaying():
            for sequence, logged in enumerate(self.finished_calls(), self._contents.first):
                cells[RUNNING] = sequence | REPLAYING
                self._keeps_reply = sequence > cells[SENT]
                if logged.digest is None:  # The next record of calls will have the checksum.
                    logged.digest = cells[DIGESTS + sequence % DIGESTS_MAX]
                    log.digests.append(logged.digest)
                values.digest, values.digest_0_2, values.cluster_error = 0, 0, ""
                if instance.crashes is not None:
                    instance.crashes.replay_error = None
                has_run = self._replay_call(executor, instance, logged, sequence)
                if has_run and logged.digest not in (values.digest, values.digest_0_2):
                    # An exception that the restart_policy lists may be gone at the next attempt.
                    listed = instance.crashes and instance.crashes.replay_error
                    raise listed or self._divergence(
                        instance, logged, sequence, values.cluster_error
                    )
                log.completed = sequence
        cells[RUNNING] = cells[FATAL_COUNT] = 0
        parts.recorder.answered = set()
        parts.recorder.load(None)

    def _replay_call(
        self, executor: CallExecutor, instance: Instance, logged: JournaledCall, sequence: int
    ) -> bool:
        """Replay a call, and return whether it ran."""
        parts, deduplicator = self._parts, self._parts.deduplicator
        client, number, *rest = logged.row
        call = ActorCall(client, instance.incarnation, instance.actor, number, *rest)
        are_new = [instance.mailbox.admit(each, is_replayed=True) for each in members_of(call)]
        if logged.is_cancelled and not any(are_new):
            return False  # It was a duplicate.
        if parts.attempts.earlier and not logged.is_cancelled:
            parts.attempts.earlier.pop(call_id_of(client, number, call.method), None)
        duplicate = deduplicator.enter_replayed(call)
        if logged.is_cancelled or name_of(call.method) in _UNREPLAYED:
            if duplicate is True:
                executor.reply_cancelled(call)
            elif self._keeps_reply:
                self.replies += deduplicator.replies(call, duplicate)
            return False
        parts.recorder.pin_earlier(logged)
        parts.recorder.load(logged)
        if parts.rng_state is not None:
            parts.rng_state.drop_cached_gaussian()
        executor.execute(instance, call, instance.running)
        parts.log.pins.retain_created()
        deduplicator.record_replayed(call.method, self._last_result, sequence)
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
            " recorded, such as datetime.now(), files or the network: use"
            f' recovery="state" for such a class{self._way_forward()}',
            reason,
        )

    def _collect(self, client: bytes, number: int, result: bytes, special: bool) -> None:
        self._last_result = result
        if self._keeps_reply:
            self.replies.append((client, number, result, special))

    def _encode(self, value: Any, _client: bytes, _number: int, method: MethodField) -> bytes:
        """Encode a result without storing or registering it, because it may never be needed."""
        encoded = encode_result(value, method)
        if encoded.nbytes > INLINE_BYTES_MAX or encoded.refs:
            return DEFERRED + (blob.to_bytes(encoded) if self._keeps_reply else b"")
        return blob.to_bytes(encoded)


def _no_event(*_args: Any, **_kwargs: Any) -> None:
    """Record no event for a replayed call."""
