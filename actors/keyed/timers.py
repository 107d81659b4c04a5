"""The timers of a shard's keys, which are rows: one under the key, and one under the due time.

A timer changes only in a turn of its key, and commits with that turn. When it is due, a turn of
zray's own activates the key and makes the call. Only the earliest due times are in memory, and
tick_window.py limits the timers that have fired and not finished.
"""

import hashlib
import pickle
import struct
import time
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import chain, islice
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.client.call_timers import Timer
from zray.client.core_worker import CoreWorker
from zray.host.boot_clock import RESUME_CHECK_S
from zray.protocol import knobs, outcome
from zray.protocol.ids import number_of, owner_of
from zray.protocol.method_names import END_KEY_TIMER, IF_EXISTS, key_of, with_options
from zray.protocol.packing import packb, unpackb
from zray.serialization.exceptions import encode_exception
from zray.session.routes import ActorRoute
from zray.supervision import watch_route

from ..actor_call import ActorCall
from ..methods.instance import Instance
from ..recovery.timer_table import TimerCall, TimerTable, missing_timer_error
from .database import DUE, TIMER
from .fibers import Fibers
from .shard_store import ShardStore
from .tick_window import TickWindow
from .turn import ActiveKey, LocalCall, Turn, refuse_if_read_only

if TYPE_CHECKING:
    from .stored_refs import Ref

FIRE, END = "__zray_fire__", END_KEY_TIMER
_TIME = struct.Struct(">d")
"""Positive times sort as these bytes do."""
_NEVER = _TIME.pack(inf)
_WINDOW = knobs.rebuilds(1024, tiny=2)
"""The number of due times in memory. The later ones are read from their rows."""
_FIRED_PER_RUN = knobs.waits(64, tiny=1)
"""The number of timers that fire before the keys get to run."""
_FULL_RETRY_S, _FAILED_RETRY_S = 0.05, 5.0


class TimerRow(NamedTuple):
    """One stored timer."""

    due: float
    """The time of its next call on the shard's TimerClock, or infinity if it watches an actor."""
    period_s: float | None
    payload: bytes


class KeyTimer(Timer):
    """The reference to a stored timer. It exists while its key is active, or others may have it."""

    __slots__ = ("id", "inputs", "is_loaded", "key", "stored_due", "table")

    def __init__(self, table: KeyTimers, key: bytes) -> None:
        super().__init__(table.own_route, "a key", None)
        self.table, self.key, self.id, self.is_loaded = table, key, b"", False
        self.inputs: list[Ref] = []
        self.stored_due: float | None = None
        """The due time in its row, once this reference has read or written that."""

    def fire(self) -> None:
        self.table.request(self.key, FIRE, self.id, inf)  # The watched actor has ended.

    def on_ending(self, error: bytes) -> bool:
        self.table.request_end(self, error)
        return False


class KeyTimers:
    """The timers of one incarnation of a shard."""

    def __init__(
        self,
        runtime: CoreWorker,
        instance: Instance,
        store: ShardStore,
        fibers: Fibers,
        table: TimerTable,
        add_local: Callable[[bytes, LocalCall], None],
    ) -> None:
        self._runtime, self._instance, self._store = runtime, instance, store
        self._fibers, self._add_local = fibers, add_local
        self._hub, self.table, self._clock = fibers.hub, table, table.clock
        self.own_route: ActorRoute = table.own_route()
        self._live: dict[bytes, KeyTimer] = {}
        self._window: list[bytes] = []
        """A heap of the unfired rows by due time below `_horizon`. Some may have been deleted."""
        self._horizon = b""
        self._in_flight = TickWindow(runtime.session.actors.by_number)

    def start(self) -> None:
        for timer_id, key in [*self._store.scan(DUE + _NEVER)]:
            self.request(key, FIRE, timer_id, inf)  # That turn watches the actor again.
        self._hub.soon(self._fire_due)

    # -- References ------------------------------------------------------------------------------

    def reference(self, key: ActiveKey, timer_id: bytes = b"") -> KeyTimer:
        timer = self._live.get(timer_id)
        if timer is None:
            ref = self._runtime.call_timers.add(timer := KeyTimer(self, key.packed))
            timer.id, timer.owner, timer.is_loaded = timer_id or ref.id, None, bool(timer_id)
        key.timers[timer.id] = self._live[timer.id] = timer
        return timer

    def unload(self, key: ActiveKey, original: ActiveKey | None) -> None:
        """Drop the references that only an instance has needed. A copy shares its original's."""
        session = self._runtime.session
        for timer in [*key.timers.values()]:
            if self._live.get(timer.id) is not timer or (original and timer.id in original.timers):
                continue
            is_passed = session.references.is_shared(timer.number) and not timer.is_loaded
            is_busy = timer.trigger is not None or timer.tick in session.actors.by_number
            if not (is_passed or is_busy or timer.number in session.resolver.waiting):
                self._finish(key, timer, _UNLOADED)
        key.timers.clear()

    def _finish(self, key: ActiveKey, timer: KeyTimer, result: Ref | bytes) -> None:
        key.timers.pop(timer.id, None)
        self._live.pop(timer.id, None)
        if isinstance(result, bytes):
            self._runtime.call_timers.finish(timer, result)
        else:
            self._runtime.call_timers.on_sent(timer, result)

    # -- In a turn -------------------------------------------------------------------------------

    def add(
        self, turn: Turn, payload: Sequence[Any], delay_s: float, period_s: float | None
    ) -> Ref:
        method, _args, _kwargs, watched, kept_id = TimerCall(*payload)
        encoded, timer = self._store.codec.dumps(payload), self.reference(turn.key, kept_id)
        timer.method_name, timer.inputs = (
            method._name,
            [*filter(self._store.refs.needs, encoded.refs)],
        )
        due = self._clock.now() + delay_s if watched is None else inf
        turn.own_effects().timers[timer] = TimerRow(due, period_s, b"".join(encoded.parts))
        if watched is not None:
            self._watch(turn, timer, watched)
        return timer.ref

    def keep(
        self, turn: Turn, activate: Callable[[Turn], object], /, *args: Any, **kwargs: Any
    ) -> bytes:
        """Store the timer of a caller, and return its id. This is __zray_keep_timer__."""
        activate(turn)
        call, kept = self.table.kept_call(args, kwargs)
        self.add(turn, (*call,), kept.delay_s, None)
        return kept.id

    def replace(self, turn: Turn, activate: Callable[[Turn], object], timer_id: bytes) -> None:
        """Remove the kept timer of a delayed call that begins, or raise if it has ended."""
        if self._read(turn.key, timer_id) is not None:
            cancelled = self._runtime.call_timers.cancelled_outcome
            activate(turn)
            timer = self.reference(turn.key, timer_id)
            turn.own_effects().timers[timer] = cancelled(timer)
            return
        turn.is_answered = True
        if self._store.read(turn.key.slot) is None:
            raise errors.TaskCancelledError("the timer has ended, because its key was deleted")
        raise missing_timer_error(turn.running.name)

    def _watch(self, turn: Turn, timer: KeyTimer, watched: Any) -> None:
        turn.is_journaled = False  # Each incarnation watches for itself.
        try:
            watch = watch_route(self._runtime, watched._route, watched._key)
            self._runtime.call_timers.schedule_on(timer, watch)
        finally:
            turn.is_journaled = True

    def _read(self, key: ActiveKey, timer_id: bytes) -> TimerRow | None:
        data = self._store.read(TIMER + key.slot + timer_id)
        return None if data is None else TimerRow(*unpackb(data))

    def fire(
        self,
        turn: Turn,
        activate: Callable[[Turn], object],
        timer_id: bytes,
        due: float,
        is_late: bool = False,
    ) -> None:
        """Make the call of a timer, unless that has changed since it came due.

        Args:
            is_late: the timer is a kept one, and has waited for its sender's own call.
        """
        self._in_flight.on_turn(timer_id)
        key, row = turn.key, self._read(turn.key, timer_id)
        if row is None or row.due != due:
            return
        activate(turn)
        with self._store.refs.loading(TIMER + key.slot + timer_id):
            call = TimerCall(*self._store.codec.loads(row.payload))
        senders = self.table.senders
        has_sender = call.kept_id and not senders.is_gone(timer_id)
        # The call of a late sender may be waiting in the key's mailbox, or in the shard's.
        if has_sender and (not is_late or key.mailbox.inbox or self._has_backlog(timer_id)):
            senders.wait(
                timer_id, due, partial(self.request, key.packed, FIRE, timer_id, due, True)
            )
            return
        method, watched = call.method, call.watched
        timer, changes, now = (
            self.reference(key, timer_id),
            turn.own_effects().timers,
            self._clock.now(),
        )
        timer.stored_due = due
        if watched is not None and timer.trigger is None:
            self._watch(turn, timer, watched)
            return
        if method._route.is_gone:
            changes[timer] = method._route.cause
            return
        if row.period_s is not None:  # A fixed rate, without a burst for the missed ticks.
            changes[timer] = row._replace(due=now + row.period_s - (now - due) % row.period_s)
            if timer.tick in self._runtime.session.actors.by_number:
                return
        if method._route is self.own_route and key_of(method._call_name) == key.packed:
            method._call_name = with_options(method._call_name, {IF_EXISTS: True})
        if (result := call.fire(*(() if watched is None else (timer.trigger,)))) is None:
            if row.period_s is None:
                self.retry(turn, _FULL_RETRY_S)
            return
        timer.tick = number_of(result.id)
        self._in_flight.on_tick(timer.tick)
        if row.period_s is None:
            changes[timer] = result

    def _has_backlog(self, timer_id: bytes) -> bool:
        """Return whether the shard has yet to route any call from the sender of a kept timer."""
        mailbox, sender = self._instance.mailbox, owner_of(timer_id)
        with self._instance.lock:
            return any(each.client == sender for each in chain(mailbox.parked, mailbox.inbox))

    def end(
        self, turn: Turn, activate: Callable[[Turn], object], timer_id: bytes, error: bytes
    ) -> None:
        """Remove a timer that was cancelled from outside its key."""
        if self._read(turn.key, timer_id) is not None:
            activate(turn)  # Its state may have the reference.
            turn.own_effects().timers[self.reference(turn.key, timer_id)] = error

    # -- At the end of a turn --------------------------------------------------------------------

    def commit(self, key: ActiveKey, changes: dict[KeyTimer, TimerRow | Ref | bytes]) -> bool:
        """Write the rows of the changed timers, and return whether any of those has ended."""
        for timer, change in changes.items():
            if isinstance(change, TimerRow):
                self._write(key, timer.id, change)
                if timer.inputs:
                    refs, timer.inputs = {each.id: each for each in timer.inputs}, []
                    self._store.refs.store(TIMER + key.slot + timer.id, refs)
                timer.period_s, timer.stored_due = change.period_s, change.due
                if change.due < inf:  # For the state API.
                    timer.due_at = self._clock.to_monotonic(change.due)
            else:
                self._write(key, timer.id, None)
                self._finish(key, timer, change)
        return not all(isinstance(each, TimerRow) for each in changes.values())

    def roll_back(self, key: ActiveKey, changes: dict[KeyTimer, TimerRow | Ref | bytes]) -> None:
        for timer in changes:
            if self._read(key, timer.id) is None:
                self._finish(key, timer, self._runtime.call_timers.cancelled_outcome(timer))

    def delete_all(self, key: ActiveKey) -> None:
        for timer_id, _row in (
            [*self._store.scan(TIMER + key.slot)] if self._store.anchor.timer_count else ()
        ):
            self._write(key, timer_id, None)
            if (timer := self._live.get(timer_id)) is not None:
                self._finish(key, timer, self._runtime.call_timers.cancelled_outcome(timer))

    def _stored_due(self, key: ActiveKey, timer_id: bytes) -> float | None:
        timer = self._live.get(timer_id)
        if timer is not None and (timer.stored_due is not None or not timer.is_loaded):
            return timer.stored_due
        row = self._read(key, timer_id)
        return None if row is None else row.due

    def _write(self, key: ActiveKey, timer_id: bytes, new: TimerRow | None) -> None:
        store, row, old = self._store, TIMER + key.slot + timer_id, self._stored_due(key, timer_id)
        store.anchor.timer_count += (new is not None) - (old is not None)
        if old is not None:
            store.put(DUE + _TIME.pack(old) + timer_id, None)
            store.put(row, None)
        if new is None:
            self.table.senders.discard(timer_id)
            store.refs.store(row, {})
            return
        store.add(row, packb(new))
        store.add(DUE + (index := _TIME.pack(new.due) + timer_id), key.packed)
        if index < self._horizon:
            heappush(self._window, index)
            if len(self._window) > 2 * _WINDOW:
                knobs.reached("_WINDOW")
                self._window.sort()
                self._horizon = self._window[_WINDOW]
                del self._window[_WINDOW:]
        if not self._window or self._window[0] is index:
            self._wake_at(new.due)

    # -- Outside of turns ------------------------------------------------------------------------

    def is_tick(self, call: ActorCall) -> bool:
        """Return whether a due timer of this shard has caused a call."""
        if call.number in self._in_flight.ticks:
            return call.client == self._runtime.session.process
        return call.method == FIRE

    def is_due(self) -> bool:
        """Return whether a timer may be waiting for the hub (any thread)."""
        return any(
            index[: _TIME.size] <= _TIME.pack(self._clock.now()) for index in self._window[:1]
        )

    def _wake_at(self, due: float) -> None:
        at = min(self._clock.to_monotonic(due), time.monotonic() + RESUME_CHECK_S)
        self._hub.at(at, self._fire_due)

    def _poll(self) -> None:
        self._fire_due(is_poll=True)

    def _fire_due(self, *, is_poll: bool = False) -> None:
        if not (room := self._in_flight.room(is_poll=is_poll)):
            self._hub.at(time.monotonic() + _FULL_RETRY_S, self._poll)
            return
        for _ in range(min(room, _FIRED_PER_RUN)):
            if not self._window and self._horizon < _NEVER:
                rows = [row for row, _key in islice(self._store.scan(DUE, self._horizon), _WINDOW)]
                self._window = [row for row in rows if row < _NEVER]
                self._horizon = self._window.pop() if len(self._window) == _WINDOW else _NEVER
            if not self._window:
                return
            (due,) = _TIME.unpack_from(self._window[0])
            if due > self._clock.now():
                self._wake_at(due)
                return
            index = heappop(self._window)
            if (key := self._store.read(DUE + index)) is not None:
                self._in_flight.on_due(index[_TIME.size :])
                self._queue(key, FIRE, index[_TIME.size :], due)
        knobs.reached("_FIRED_PER_RUN")
        self._wake_at(0.0)

    def request(self, key: bytes, method: str, *args: Any) -> None:
        """Have a turn of a key call fire() or end() (any thread)."""
        self._hub.soon(partial(self._queue, key, method, *args))

    def _queue(self, key: bytes, method: str, *args: Any) -> None:
        # The identity stays the same after a crash, so that the attempts are counted.
        client = hashlib.blake2b(packb(args), digest_size=8).digest()
        call = ActorCall(client, 0, b"", 1, method, 1, pickle.dumps(args, 5))
        self._add_local(key, LocalCall(call))

    def retry(self, turn: Turn, delay_s: float = _FAILED_RETRY_S) -> None:
        """Repeat a step that has failed, for example because the key's state does not load."""
        again: Callable[[], None] = partial(self._add_local, turn.key.packed, LocalCall(turn.call))
        self._hub.at(time.monotonic() + delay_s, again)

    def request_end(self, timer: KeyTimer, error: bytes) -> None:
        turn = self._fibers.journaled_turn()
        refuse_if_read_only("cancel a timer")
        if turn is not None and turn.key.packed == timer.key:
            turn.own_effects().timers[timer] = error
        else:
            self.request(timer.key, END, timer.id, error)


_UNLOADED = outcome.error(
    encode_exception(
        errors.ObjectLostError(
            "the timer goes on, but this reference ended when its key left memory: ask the key"
        ),
        where="a timer",
    )
)
