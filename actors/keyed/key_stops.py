"""Gives the keys of a shard their last turns, before an upgrade, a move or an exit.

A last turn stops its key's background work (methods/stop_hook.py), saves the key and unloads it.
"""

import time
from weakref import WeakKeyDictionary

from zray.protocol import knobs
from zray.serialization.start_hook import has_stop_hook

from ..methods.background_work import describe
from ..methods.stop_hook import END_S, Stop, some_of
from .activations import Activations
from .run_queue import RunQueue
from .shard_store import ShardStore
from .turn import STOP, ActiveKey

_ROUNDS = knobs.tunes(3)
"""The most last turns of one key in one stop. The hook of another key may call it again."""
_now = time.monotonic


class _Progress:
    def __init__(self) -> None:
        self.keys: list[ActiveKey] = []
        """Those whose last turn may not have finished."""
        self.rounds = self.settled = 0
        self.due_at = 0.0
        """The time by which the next of those turns has finished, unless a call holds it up."""


class KeyStops:
    """The stops of one incarnation of a shard."""

    def __init__(self, store: ShardStore, queue: RunQueue, activations: Activations) -> None:
        self._store, self._queue, self._activations = store, queue, activations
        self._stops = WeakKeyDictionary[Stop, _Progress]()

    @property
    def is_needed(self) -> bool:
        """Whether any key needs a last turn (any thread)."""
        return any(map(self._activations.needs_last_turn, [*self._queue.keys.copy().values()]))

    def advance(self, stop: Stop, *, awaits_calls: bool, skips_backlogs: bool = False) -> bool:
        """Queue the last turns, and return whether the stop is over. Call it until then.

        Args:
            awaits_calls: a key with a running call gets its last turn afterwards.
            skips_backlogs: a key with queued calls is left to a later stop.
        """
        progress, queue = self._stops.setdefault(stop, _Progress()), self._queue
        due_at = min(_now() + max(stop.timeout_s, stop.patience_s) + END_S, stop.deadline) + END_S
        while progress.keys and not progress.keys[-1].is_in(stop):
            progress.keys.pop()
        if progress.settled != stop.settled:
            progress.settled, progress.due_at = stop.settled, due_at
        if progress.keys and _now() < progress.due_at:
            return False
        keys = [*filter(self._needs_stop, queue.keys.values())]
        keys = [key for key in keys if not (skips_backlogs and key.mailbox.inbox)]
        if stop.refusal or progress.rounds > _ROUNDS:
            return True
        ready = [key for key in keys if awaits_calls or key.turn is None]
        may_run = awaits_calls or not queue.interleaving.is_exclusive
        if ready and may_run and not progress.keys and progress.rounds < _ROUNDS:
            progress.keys, progress.due_at = ready, due_at
            progress.rounds += 1
            for key in ready:
                queue.add_own_turn(key, STOP, stop)
            return False
        progress.keys, progress.rounds = [], _ROUNDS + 1
        for key in keys:
            key.local[:] = (each for each in key.local if each.stop is not stop)
            self._give_up(key, stop)
        return True

    def _needs_stop(self, key: ActiveKey) -> bool:
        """A running call saves its key, so it delays a stop only for a hook or for other work."""
        return self._activations.needs_last_turn(key) and bool(
            key.turn is None or has_stop_hook(key.value) or self._activations.work_of(key)
        )

    def _give_up(self, key: ActiveKey, stop: Stop) -> None:
        """Refuse or report the work of a key that has had no last turn."""
        if not (work := self._activations.work_of(key)):
            return
        label, cause = self._store.label(key.packed), "a running call has held up its stop"
        if stop.may_refuse:
            stop.refusal = f"{label} still runs its {some_of(map(describe, work))}, and {cause}"
        else:
            stop.report(label, work, cause)
