"""Finds the waiting call that keeps killing its shard, by bisection.

A crash counts against the running turn. But a thread, a callback or a signal handler of a waiting
turn can kill the process too, and so can anything outside it. Such a crash counts against a *set*
of calls: those whose hashes start with the same bits. After a few, each incarnation holds back one
half of the interrupted calls for twice the time that the last crash has taken, and so learns which
half crashes. Once that half is a single call, the crashes count against it as if it were running.

The halves trade places whenever no call of the blamed one has a turn. Such a call may be queued
behind a held one, and a caller that has given up never sends its call again.

The count starts again once the calls that an incarnation has begun with have finished, because none
of those can be the cause.

The sets have ids above all call ids, so the journal counts their crashes in the same table.
"""

from collections.abc import Iterable
from hashlib import blake2b

from zray.protocol import knobs

from ..methods.mailbox import CallId
from ..recovery.attempts import POISON_CRASHES, AttemptTable

_SETS = 3 << 62
"""The id of a set is this number, plus a 1 bit followed by its bits. The entry of the number
itself has the time at which the last incarnation has started its latest suspects."""
_ALL = 1
_HASH_BITS = 56
_LIFETIME_S_MAX = knobs.tunes(300.0)
"""Crashes that are further apart than this are not taken for a crash loop."""
_TRIAL_LIFETIMES = knobs.tunes(2.0)
"""One half of the suspects runs alone for this multiple of the time that a crash has taken."""


class Suspects:
    """The interrupted calls of one incarnation. `now` is always a time.time()."""

    def __init__(self, attempts: AttemptTable, interrupted: Iterable[CallId], now: float) -> None:
        self._attempts = attempts
        self._blamed = _ALL
        self._calls: set[CallId] = set()
        """The unfinished ones in the set that the next crash counts against."""
        self.held: set[CallId] = set()
        self.trial_s = 0.0
        """The time for which one half runs alone."""
        sets = [each - _SETS for each in attempts if each > _SETS]
        self.is_watching = bool(sets)
        """Whether a crash has counted against a set. Checkpoints must then list waiting calls."""
        if not sets:
            return
        lifetime_s = now - (attempts[_SETS].written_at or now)
        attempts[_SETS].written_at, attempts.is_changed = now, True
        if lifetime_s > _LIFETIME_S_MAX:
            self.forget()
        elif attempts[_SETS + _ALL].crashes >= POISON_CRASHES:
            self.trial_s = _TRIAL_LIFETIMES * lifetime_s
            self._split(max(sets), [*interrupted])

    def _split(self, bits: int, calls: list[CallId]) -> None:
        calls = [each for each in calls if _is_in(each, bits)]
        while len(calls) > 1:
            first = [each for each in calls if _is_in(each, 2 * bits)]
            if 0 < len(first) < len(calls):
                self._blamed, self._calls = 2 * bits, {*first}
                self.held = {*calls} - self._calls
                return
            bits = 2 * bits + (not first)
        self._blamed, self._calls = bits, {*calls}
        if not calls:
            self.forget()

    @property
    def blamed_id(self) -> int:
        """The id against which a crash counts while turns wait."""
        return _SETS + self._blamed

    @property
    def only_call(self) -> CallId | None:
        """The call that is the whole blamed set, if there is one."""
        return next(iter(self._calls)) if len(self._calls) == 1 else None

    def must_hold(self, running: Iterable[CallId]) -> bool:
        """Return whether some calls are held, and a call of the blamed half is running."""
        return bool(self.held) and not self._calls.isdisjoint(running)

    def swap(self, running: Iterable[CallId], now: float) -> bool:
        """Blame the held half and hold the other one, unless that has a running call."""
        if self.must_hold(running):
            return False
        blamed = self._calls
        self.release(now)
        self.held = blamed
        return True

    def release(self, now: float) -> None:
        """Blame the held half from now on, because the other one has not crashed."""
        if self.held:
            self._blamed, self._calls, self.held = self._blamed ^ 1, self.held, set()
            self._attempts[_SETS].written_at, self._attempts.is_changed = now, True

    def on_finished(self, call: CallId, now: float) -> None:
        if call in self.held:  # It was cancelled.
            self.held.remove(call)
        elif call in self._calls:
            self._calls.remove(call)
            if not self._calls and self.held:
                self.release(now)
            elif not self._calls:
                self.forget()

    def forget(self) -> None:
        """End the search, and discard its counts."""
        self._calls, self.held = set(), set()
        for each in [each for each in self._attempts if each >= _SETS]:
            del self._attempts[each]
        self._attempts.is_changed, self._blamed, self.is_watching = True, _ALL, False


def _is_in(call: CallId, bits: int) -> bool:
    client, number = call
    digest = blake2b(client + number.to_bytes(8, "big"), digest_size=_HASH_BITS // 8).digest()
    path = 1 << _HASH_BITS | int.from_bytes(digest, "big")
    return path >> (path.bit_length() - bits.bit_length()) == bits
