"""The calls of an actor's former lives, run once more to have its state again.

What    Replay runs the calls that had ended, in their order, and sees to it that each comes to what
        it came to before. Their replies are kept, as far as callers may not have them.
Never   sends anything, or runs a call that had not ended: its caller sends it again.
Spec    docs/explanation/recovery.md.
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
"""Beside the number of a call that runs once more."""
WAITS = 1 << 61
"""Beside that of one that waits while others run: what kills the worker is one of theirs."""
_POISON_LIVES = 3
ATOMS = frozenset((int, float, bool, type(None)))
"""Their outcomes are small, and the same for the same value."""

Fails = Callable[[str, str], errors.ReplayError]


class Replay:
    """One replay, which takes the place of the worker's values in it.

    Args:
        fails: makes the error of an actor that does not come back, of a text and a reason.
        found: what its journal says.
        journal: itself, for its cells.
        values: of the worker.
        determinants: serves the recorded values to each replayed call.
        chance: the actor's RNG state in a shared worker, else None.
    """

    def __init__(
        self,
        fails: Fails,
        found: Past,
        journal: Journal,
        *,
        values: Values,
        determinants: DeterminantLog,
        chance: Chance | None,
    ) -> None:
        self.load_arguments, self.make_error = values.load_arguments, values.make_error
        self._fails = fails
        self._found = found
        self._cells = journal.cells
        self.replies: list[Reply] = []
        """Those that callers may not have."""
        self.digest = 0
        self.digests: list[int] = []
        """Of the last calls: no record has them yet."""
        self._determinants, self._chance = determinants, chance
        self._is_wanted = False
        self._last_found = b""

    def look_for_poison(self, instance: Instance) -> None:
        """Raise where the same call has killed one life after the other."""
        cells, found = self._cells, self._found
        running = cells[RUNNING]
        number = running & ~_AGAIN
        if not number or running & WAITS or (running == number and number <= cells[DONE]):
            return  # None ran.
        cells[FATAL_LIVES] = cells[FATAL_LIVES] + 1 if cells[FATAL] == number else 1
        cells[FATAL] = number
        if cells[FATAL_LIVES] >= _POISON_LIVES and 0 <= number - found.first < len(found.calls):
            _client, _number, method, *_rest = found.calls[number - found.first].row
            what = f"{instance.class_name}.{name_of(method)}"
            reason = f"its call {number}, of {what}, has killed {_POISON_LIVES} lives in a row"
            raise self._fails(f"does not come back: {reason}", reason)

    def cut_off(self, instance: Instance) -> ActorCall | None:
        """Return the call that ran when the last life ended.

        Others may have heard of what it did half way: it runs again before all other calls.
        """
        found, number = self._found, self._cells[RUNNING] & ~WAITS
        at = number - found.first
        if number != self._cells[DONE] + 1 or not 0 <= at < len(found.calls):
            return None
        client, *row = found.calls[at].row
        return ActorCall(client, [instance.actor, *row], instance.incarnation)

    def run(self, workplace: Workplace, instance: Instance, repeats: Repeats) -> int:
        """Run what had ended once more; returns how many calls have, over all lives."""
        self._repeats = repeats
        runner = CallRunner(workplace, lambda *_exit: None, values=self, reply=self._replied)
        runner.ran = _unnoted
        cells, number = self._cells, self._found.first - 1
        for past in self._found.calls[: max(0, cells[DONE] - number)]:
            number += 1
            cells[RUNNING] = number | _AGAIN
            self._is_wanted = number > cells[SENT]
            self.digest = 0
            is_written = past.digest is not None
            if not is_written:
                past.digest = cells[DIGESTS + number % DIGESTS_MAX]
            self._run_again(runner, instance, past, number)
            if not is_written:
                self.digests.append(self.digest)
        cells[RUNNING] = 0
        return number

    def _run_again(
        self, runner: CallRunner, instance: Instance, past: PastCall, version: int
    ) -> None:
        client, number, *rest = past.row
        if number <= instance.last.get(client, 0):
            return  # It had come twice.
        instance.last[client] = number
        call = ActorCall(client, [instance.actor, number, *rest], instance.incarnation)
        known = self._repeats.enter_again(call)
        if past.is_cancelled:
            if known is True:
                runner.reply_cancelled(call)
            elif self._is_wanted:
                self.replies += self._repeats.replies(call, known)
            return
        self._determinants.load(past.values, record=False)
        if self._chance is not None:
            self._chance.forget_second()
        runner.execute(instance, call, instance.running)
        self._repeats.runs_again(call.method, self._last_found, version)
        if past.digest != self.digest:
            what = f"{instance.class_name}.{name_of(call.method)}"
            reason = f"call {version}, of {what}, has another outcome than it had"
            raise self._fails(
                f"can't come back as it was: {reason}. Its state depends on something that is not"
                " repeated, such as datetime.now(), files or the network: use"
                ' recovery="state" for such a class',
                reason,
            )

    def _replied(self, client: bytes, number: int, found: bytes, special: bool) -> None:
        self._last_found = found
        if self._is_wanted:
            self.replies.append((client, number, found, special))

    def make_outcome(self, value: Any, _client: bytes, _number: int) -> bytes:
        """Return an outcome that nobody may ever want: nothing is registered for it."""
        encoded = blob.encode(value)
        if encoded.nbytes > INLINE_BYTES_MAX or encoded.refs:
            self.digest = 0
            return DEFERRED + (blob.to_bytes(encoded) if self._is_wanted else b"")
        found = blob.to_bytes(encoded)
        self.digest = digest_of(value, found)
        return found


def digest_of(value: Any, found: bytes) -> int:
    """Return a checksum of an outcome: of what it has, where that is plain data; else 0."""
    if found[0] != outcome.PICKLE:
        return 0
    if type(value) is blob.Snapshot:
        value = value.value
    if type(value) in ATOMS:
        return zlib.crc32(found)
    try:
        return zlib.crc32(marshal.dumps(value, 0))  # A pickle also tells what in it is shared.
    except ValueError:
        return 0


def _unnoted(*_what: Any, **_more: Any) -> None:
    """What runs again is no event."""
