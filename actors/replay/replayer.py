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
    FATAL_LIVES,
    RUNNING,
    SENT,
    Journal,
)
from zray.store.journal_reader import Past, PastCall

from ..methods.call_executor import CallRunner
from ..work_queue import ActorCall
from .deduplication import Repeats, Reply
from .reply_log import DEFERRED

if TYPE_CHECKING:
    from ..execution_context import Workplace
    from ..methods.instance import Instance
    from ..values import Values
    from .determinants import DeterminantLog
    from .rng_state import Chance

_AGAIN = 1 << 62
"""A flag in the RUNNING cell: the call is being replayed."""
WAITS = 1 << 61
"""A flag in the RUNNING cell: the call is blocked, so a crash is another actor's fault."""
_POISON_LIVES = 3
ATOMS = frozenset((int, float, bool, type(None)))
"""Types whose outcomes are small, and identical for equal values."""

Fails = Callable[[str, str], errors.ReplayError]


class Replay:
    """One replay. It stands in for the worker's ValueIO while the calls run.

    Args:
        replay_error: creates a ReplayError from a message and a reason.
        determinants: serves the recorded values to each replayed call.
        rng_state: the actor's RNG state in a shared worker; otherwise None.
    """

    def __init__(
        self,
        replay_error: Fails,
        contents: Past,
        journal: Journal,
        *,
        values: Values,
        determinants: DeterminantLog,
        chance: Chance | None,
    ) -> None:
        self.load_arguments, self.make_error = values.load_arguments, values.make_error
        self._fails = replay_error
        self._found = contents
        self._cells = journal.cells
        self.replies: list[Reply] = []
        """The replies that callers may not have received."""
        self.digest = 0
        self.digests: list[int] = []
        """The checksums of the last calls, which no record has yet."""
        self._determinants, self._chance = determinants, chance
        self._is_wanted = False
        self._last_found = b""

    def look_for_poison(self, instance: Instance) -> None:
        """Raise ReplayError if the same call has crashed several incarnations in a row."""
        cells, contents = self._cells, self._found
        running = cells[RUNNING]
        number = running & ~_AGAIN
        if not number or running & WAITS or (running == number and number <= cells[DONE]):
            return  # No call was running.
        cells[FATAL_LIVES] = cells[FATAL_LIVES] + 1 if cells[FATAL] == number else 1
        cells[FATAL] = number
        if cells[FATAL_LIVES] >= _POISON_LIVES and 0 <= number - contents.first < len(
            contents.calls
        ):
            _client, _number, method, *_rest = contents.calls[number - contents.first].row
            label = f"{instance.class_name}.{name_of(method)}"
            reason = (
                f"its call {number}, of {label}, has killed {_POISON_LIVES} incarnations in a row"
            )
            raise self._fails(f"is not restarted: {reason}", reason)

    def cut_off(self, instance: Instance) -> ActorCall | None:
        """Return the call that was running when the last incarnation died, or None.

        Other processes may have seen its partial effects, so it runs again before all other calls.
        """
        contents, number = self._found, self._cells[RUNNING] & ~WAITS
        at = number - contents.first
        if number != self._cells[DONE] + 1 or not 0 <= at < len(contents.calls):
            return None
        client, *row = contents.calls[at].row
        return ActorCall(client, [instance.actor, *row], instance.incarnation)

    def run(self, context: Workplace, instance: Instance, deduplicator: Repeats) -> int:
        """Replay the finished calls, and return the sequence number of the last one."""
        self._repeats = deduplicator
        executor = CallRunner(context, lambda *_exit: None, values=self, reply=self._replied)
        executor.ran = _unnoted
        cells, number = self._cells, self._found.first - 1
        for logged in self._found.calls[: max(0, cells[DONE] - number)]:
            number += 1
            cells[RUNNING] = number | _AGAIN
            self._is_wanted = number > cells[SENT]
            self.digest = 0
            is_written = logged.digest is not None
            if not is_written:
                logged.digest = cells[DIGESTS + number % DIGESTS_MAX]
            self._run_again(executor, instance, logged, number)
            if not is_written:
                self.digests.append(self.digest)
        cells[RUNNING] = 0
        return number

    def _run_again(
        self, executor: CallRunner, instance: Instance, logged: PastCall, sequence: int
    ) -> None:
        client, number, *rest = logged.row
        if number <= instance.last.get(client, 0):
            return  # It was a duplicate.
        instance.last[client] = number
        call = ActorCall(client, [instance.actor, number, *rest], instance.incarnation)
        duplicate = self._repeats.enter_again(call)
        if logged.is_cancelled:
            if duplicate is True:
                executor.reply_cancelled(call)
            elif self._is_wanted:
                self.replies += self._repeats.replies(call, duplicate)
            return
        self._determinants.load(logged.values, record=False)
        if self._chance is not None:
            self._chance.forget_second()
        executor.execute(instance, call, instance.running)
        self._repeats.runs_again(call.method, self._last_found, sequence)
        if logged.digest != self.digest:
            label = f"{instance.class_name}.{name_of(call.method)}"
            reason = f"call {sequence}, of {label}, returned a different result during replay"
            raise self._fails(
                f"can't be recovered: {reason}. Its state depends on something that is not"
                " recorded, such as datetime.now(), files or the network: use"
                ' recovery="state" for such a class',
                reason,
            )

    def _replied(self, client: bytes, number: int, result: bytes, special: bool) -> None:
        self._last_found = result
        if self._is_wanted:
            self.replies.append((client, number, result, special))

    def make_outcome(self, value: Any, _client: bytes, _number: int) -> bytes:
        """Encode a result without storing or registering it, because it may never be needed."""
        encoded = blob.encode(value)
        if encoded.nbytes > INLINE_BYTES_MAX or encoded.refs:
            self.digest = 0
            return DEFERRED + (blob.to_bytes(encoded) if self._is_wanted else b"")
        result = blob.to_bytes(encoded)
        self.digest = digest_of(value, result)
        return result


def digest_of(value: Any, result: bytes) -> int:
    """Return the checksum of a result's content, or 0 if it is not plain data."""
    if result[0] != outcome.PICKLE:
        return 0
    if type(value) is blob.Snapshot:
        value = value.value
    if type(value) in ATOMS:
        return zlib.crc32(result)
    try:
        return zlib.crc32(marshal.dumps(value, 0))  # A pickle would also depend on object identity.
    except ValueError:
        return 0


def _unnoted(*_args: Any, **_kwargs: Any) -> None:
    """Record no event for a replayed call."""
