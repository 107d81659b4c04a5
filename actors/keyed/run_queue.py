"""The run queue of a shard: its active keys, its turns, and the keys that may run next.

Keys take turns (round robin). Those that only have due timers wait in a queue of their own, and the
two queues share the shard's time equally. A live call thus waits for one timer, and not for all.
"""

import pickle
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable

from zray.protocol import knobs

from ..actor_call import ActorCall
from ..methods.instance import Instance
from ..methods.load_shedding import Durations
from ..methods.mailbox import CallId, Mailbox
from ..methods.stop_hook import Stop
from ..recovery.recorded_clocks import monotonic as _now
from .fibers import Fibers
from .interleaving import Interleaving
from .open_calls import OpenCalls
from .turn import ActiveKey, LocalCall, Turn

READY_MAX = knobs.waits(128, tiny=1)
"""The number of keys that a shard lets wait for a turn before it stops routing ahead. Further calls
wait in their order of arrival, because each such key needs a mailbox."""
_SPARES_MAX = knobs.tunes(128, tiny=1)
"""The number of empty mailboxes that a shard keeps for the next calls."""


class RunQueue:
    """The keys of one incarnation. `run` is the shard's loop, which takes them with next_key()."""

    def __init__(
        self,
        instance: Instance,
        fibers: Fibers,
        open_calls: OpenCalls,
        interleaving: Interleaving[Turn],
        run: Callable[[], None],
    ) -> None:
        self._instance, self._fibers, self._open_calls = instance, fibers, open_calls
        self._run = run
        self.interleaving = interleaving
        self.keys: OrderedDict[bytes, ActiveKey] = OrderedDict()
        """The active keys, least recently used first."""
        self.turns: dict[Turn, None] = {}
        self.is_running = False
        self.no_mailbox: Mailbox
        """The empty mailbox of all idle keys. One of its own would double a small key's memory."""
        self.spare_mailboxes: deque[Mailbox] = deque(maxlen=_SPARES_MAX)
        self.ready: OrderedDict[ActiveKey, None] = OrderedDict()
        """The keys that may be able to start a turn."""
        self.timed: OrderedDict[ActiveKey, None] = OrderedDict()
        """Those that have only timers to run."""
        self.is_tick: Callable[[ActorCall], bool]
        self._timers_owed_s = 0.0
        self._last_turn: tuple[float, int] | None = None
        """While both queues have keys, its start, and the sign with which its time is owed."""
        self.urgent: dict[ActiveKey, None] = {}
        """The keys that another key may wait for, which go on during an exclusive wait."""

    def run_soon(self) -> None:
        self._fibers.hub.soon(self._run)

    def on_call(self, key: ActiveKey, call: ActorCall) -> None:
        if self.is_tick(call):
            self.timed[key] = None
        else:
            self.ready[key], key.last_live = None, (call.client, call.number)

    def takes_local(self, key: ActiveKey) -> bool:
        """Return whether a key's next turn is one of its local calls.

        Its due timers alternate with their ticks. Otherwise all would fire before any finished.
        """
        inbox, is_tick = key.mailbox.inbox, self.is_tick
        is_due = is_tick(key.local[0].call)
        key.has_fired = is_due and not (key.has_fired and inbox and is_tick(inbox[0]))
        return key.has_fired or not is_due

    def make_ready(self, key: ActiveKey) -> None:
        inbox, is_tick = key.mailbox.inbox, self.is_tick
        if inbox:
            is_timed = is_tick(inbox[0]) and key.last_live not in self._open_calls.unfinished
        else:
            is_timed = bool(key.local) and is_tick(key.local[0].call)
        (self.timed if is_timed else self.ready)[key] = None
        is_awaited = key.last_awaited in self._open_calls.unfinished
        if self.interleaving.waits or is_awaited or key.is_copy:
            self.urgent[key] = None

    def add_local(self, key: ActiveKey, local: LocalCall) -> None:
        self.keys.move_to_end(key.packed)
        key.local.append(local)
        self.make_ready(key)
        self.run_soon()

    def add_own_turn(self, key: ActiveKey, method: str, stop: Stop | None = None) -> None:
        """Queue one of OWN_TURNS."""
        call = ActorCall(bytes(8), 0, b"", 1, method, 1, pickle.dumps((), 5))
        self.add_local(key, LocalCall(call, stop=stop))

    def on_finished(self, key: ActiveKey, turn: Turn) -> None:
        turn.is_finished, key.turn, self._fibers.turn = True, None, None
        del self.turns[turn]
        if turn.call.run is not None and (shedder := key.mailbox.default.shedder):
            is_cut_short = turn.call.is_cancelled and self._fibers.hub.loop is not None
            own = key.mailbox.durations
            shedder.finish(turn.call.run, _now(), is_cut_short=is_cut_short, own=own)
            if own is None and key.mailbox.inbox:
                key.mailbox.durations = Durations()
        self.release(key)

    def release(self, key: ActiveKey) -> None:
        """Let a key start its next turn, or free what only its calls have needed."""
        mailbox = key.mailbox
        with self._instance.lock:
            mailbox.default.running.clear()
            if not (mailbox.inbox or mailbox.parked) and mailbox is not self.no_mailbox:
                mailbox.forget_all()  # The shard's own mailbox recognizes duplicates.
                self.spare_mailboxes.append(mailbox)
                key.mailbox = self.no_mailbox
        if key.local or mailbox.inbox or mailbox.parked:
            self.make_ready(key)
            return
        if self.urgent:
            self.urgent.pop(key, None)
        if key.transient is None and not key.is_copy:
            del self.keys[key.packed]

    def turn_of(self, identity: CallId | None) -> Turn | None:
        """Return the turn of a call that has started."""
        for turn in self.turns if identity else ():
            if any((each.client, each.number) == identity for each in turn.members):
                return turn
        return None

    # -- Exclusive waits -------------------------------------------------------------------------

    def may_run(self, key: ActiveKey, turn: Turn | None) -> bool:
        interleaving = self.interleaving
        if not interleaving.waits:
            return True
        if key.is_copy:
            return interleaving.option is None or interleaving.may_run(turn, b"")
        is_awaited = key.last_awaited in self._open_calls.unfinished
        if is_awaited and interleaving.option is None and not interleaving.is_strict:
            return True
        return interleaving.may_run(turn, key.packed)

    def mark_if_awaited(self, key: ActiveKey, call: ActorCall) -> None:
        if call.target.is_awaited:
            key.last_awaited = call.client, call.number
            self.urgent[key] = None

    def hurry(self, keys: Iterable[bytes]) -> None:
        """Let these keys go on, because an exclusive wait needs them."""
        active = self.keys
        self.urgent.update((active[each], None) for each in keys if each in active)

    def on_wait_ended(self) -> None:
        if self._fibers.gated or self.ready or self.timed:
            if self.interleaving.waits:
                self.urgent[next(reversed(self.interleaving.waits)).key] = None
            self.run_soon()

    def next_key(self, now: float) -> ActiveKey | None:
        """Remove and return a key that may be able to start or resume a turn."""
        if (interleaving := self.interleaving).waits and interleaving.is_exclusive:
            while self.urgent:
                key, _none = self.urgent.popitem()
                if self.may_run(key, key.turn):
                    self.ready.pop(key, None)
                    return key
            return None
        if self._fibers.gated:
            return next(iter(self._fibers.gated))
        if self.timed and self._is_turn_of_timers(now):
            key, _none = self.timed.popitem(last=False)
            if not self.timed:
                self._timers_owed_s, self._last_turn = 0.0, None
            return key
        return self.ready.popitem(last=False)[0] if self.ready else None

    def _is_turn_of_timers(self, now: float) -> bool:
        """Charge the last turn to its queue, and return whether the timers are behind."""
        if not self.ready:
            self._timers_owed_s, self._last_turn = 0.0, None
            return True
        if self._last_turn is not None:
            started_at, sign = self._last_turn
            self._timers_owed_s += sign * (now - started_at)
        is_due = self._timers_owed_s > 0
        self._last_turn = now, -1 if is_due else 1
        return is_due
