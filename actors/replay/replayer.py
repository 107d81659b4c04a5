"""Replays the finished calls of earlier incarnations, to restore an actor's state.

Each result is checked against its recorded checksum. Nothing is sent, but replies that callers may
not have received are kept for their retries. Unfinished calls are not replayed: their callers
resend them.
"""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import outcome
from zray.protocol.limits import INLINE_BYTES_MAX
from zray.protocol.method_names import name_of
from zray.serialization import blob
from zray.store.journal import (
    DIGESTS,
    DIGESTS_MAX,
    DONE,
    FATAL,
    FATAL_COUNT,
    RUNNING,
    SENT,
    Journal,
)
from zray.store.journal_reader import JournalContents, JournaledCall

from ..methods.call_executor import CallExecutor
from ..work_queue import ActorCall
from .deduplication import Deduplicator, Reply
from .reply_log import DEFERRED

if TYPE_CHECKING:
    from ..execution_context import ExecutionContext
    from ..methods.instance import Instance
    from ..values import ValueIO
    from .determinants import DeterminantLog
    from .rng_state import RngState

_REPLAYING = 1 << 62
"""A flag in the RUNNING cell: the call is being replayed."""
BLOCKED = 1 << 61
"""A flag in the RUNNING cell: the call is blocked, so a crash is another actor's fault."""
_POISON_CRASHES = 3
ATOMS = frozenset((int, float, bool, type(None)))
"""Types whose outcomes are small, and identical for equal values."""

ErrorFactory = Callable[[str, str], errors.ReplayError]


class Replayer:
    """One replay. It stands in for the worker's ValueIO while the calls run.

    Args:
        replay_error: creates a ReplayError from a message and a reason.
        determinants: serves the recorded values to each replayed call.
        rng_state: the actor's RNG state in a shared worker; otherwise None.
    """

    def __init__(
        self,
        replay_error: ErrorFactory,
        contents: JournalContents,
        journal: Journal,
        *,
        values: ValueIO,
        determinants: DeterminantLog,
        rng_state: RngState | None,
    ) -> None:
        self.load_arguments, self.make_error = values.load_arguments, values.make_error
        self._replay_error = replay_error
        self._contents = contents
        self._cells = journal.cells
        self.replies: list[Reply] = []
        """The replies that callers may not have received."""
        self.digest = 0
        self.digests: list[int] = []
        """The checksums of the last calls, which no record has yet."""
        self._determinants, self._rng_state = determinants, rng_state
        self._keeps_reply = False
        self._last_result = b""

    def check_poison_call(self, instance: Instance) -> None:
        """Raise ReplayError if the same call has crashed several incarnations in a row."""
        cells, contents = self._cells, self._contents
        running = cells[RUNNING]
        number = running & ~_REPLAYING
        if not number or running & BLOCKED or (running == number and number <= cells[DONE]):
            return  # No call was running.
        cells[FATAL_COUNT] = cells[FATAL_COUNT] + 1 if cells[FATAL] == number else 1
        cells[FATAL] = number
        if cells[FATAL_COUNT] >= _POISON_CRASHES and 0 <= number - contents.first < len(
            contents.calls
        ):
            _client, _number, method, *_rest = contents.calls[number - contents.first].row
            label = f"{instance.class_name}.{name_of(method)}"
            reason = (
                f"its call {number}, of {label}, has killed {_POISON_CRASHES} incarnations in a row"
            )
            raise self._replay_error(f"is not restarted: {reason}", reason)

    def interrupted_call(self, instance: Instance) -> ActorCall | None:
        """Return the call that was running when the last incarnation died, or None.

        Other processes may have seen its partial effects, so it runs again before all other calls.
        """
        contents, number = self._contents, self._cells[RUNNING] & ~BLOCKED
        at = number - contents.first
        if number != self._cells[DONE] + 1 or not 0 <= at < len(contents.calls):
            return None
        client, *row = contents.calls[at].row
        return ActorCall(client, [instance.actor, *row], instance.incarnation)

    def run(self, context: ExecutionContext, instance: Instance, deduplicator: Deduplicator) -> int:
        """Replay the finished calls, and return the sequence number of the last one."""
        self._deduplicator = deduplicator
        executor = CallExecutor(
            context, lambda *_exit: None, values=self, reply=self._collect_reply
        )
        executor.record_event = _no_event
        cells, number = self._cells, self._contents.first - 1
        for logged in self._contents.calls[: max(0, cells[DONE] - number)]:
            number += 1
            cells[RUNNING] = number | _REPLAYING
            self._keeps_reply = number > cells[SENT]
            self.digest = 0
            is_written = logged.digest is not None
            if not is_written:
                logged.digest = cells[DIGESTS + number % DIGESTS_MAX]
            self._replay_call(executor, instance, logged, number)
            if not is_written:
                self.digests.append(self.digest)
        cells[RUNNING] = 0
        return number

    def _replay_call(
        self, executor: CallExecutor, instance: Instance, logged: JournaledCall, sequence: int
    ) -> None:
        client, number, *rest = logged.row
        if number <= instance.last_numbers.get(client, 0):
            return  # It was a duplicate.
        instance.last_numbers[client] = number
        call = ActorCall(client, [instance.actor, number, *rest], instance.incarnation)
        duplicate = self._deduplicator.enter_replayed(call)
        if logged.is_cancelled:
            if duplicate is True:
                executor.reply_cancelled(call)
            elif self._keeps_reply:
                self.replies += self._deduplicator.replies(call, duplicate)
            return
        self._determinants.load(logged.values, record=False)
        if self._rng_state is not None:
            self._rng_state.drop_cached_gaussian()
        executor.execute(instance, call, instance.running)
        self._deduplicator.record_replayed(call.method, self._last_result, sequence)
        if logged.digest != self.digest:
            label = f"{instance.class_name}.{name_of(call.method)}"
            reason = f"call {sequence}, of {label}, returned a different result during replay"
            raise self._replay_error(
                f"can't be recovered: {reason}. Its state depends on something that is not"
                " recorded, such as datetime.now(), files or the network: use"
                ' recovery="state" for such a class',
                reason,
            )

    def _collect_reply(self, client: bytes, number: int, result: bytes, special: bool) -> None:
        self._last_result = result
        if self._keeps_reply:
            self.replies.append((client, number, result, special))

    def make_outcome(self, value: Any, _client: bytes, _number: int) -> bytes:
        """Encode a result without storing or registering it, because it may never be needed."""
        encoded = blob.encode(value)
        if encoded.nbytes > INLINE_BYTES_MAX or encoded.refs:
            self.digest = 0
            return DEFERRED + (blob.to_bytes(encoded) if self._keeps_reply else b"")
        result = blob.to_bytes(encoded)
        self.digest = digest_of(value, result)
        return result


def digest_of(value: Any, result: bytes) -> int:
    """Return the checksum of a result's content, or 0 if it is not plain data."""
    if result[0] != outcome.PICKLE:
        return 0
    if type(value) is blob.EncodedSnapshot:
        value = value.value
    if type(value) in ATOMS:
        return zlib.crc32(result)
    try:
        return zlib.crc32(marshal.dumps(value, 0))  # A pickle would also depend on object identity.
    except ValueError:
        return 0


def _no_event(*_args: Any, **_kwargs: Any) -> None:
    """Record no event for a replayed call."""
