"""The timers of a journaled actor, which are part of its state.

The table changes only inside the actor's calls, so a checkpoint and a replay restore it. A timer
that is due does not call its target from the background. It first calls __zray_timer__ on its own
actor, and that call makes the real one, which takes effect exactly once like any other outgoing
call. A __zray_timer__ call names the due time that it serves, so a repeat does nothing. Timers that
are due together share one such call, and so one commit.

The journal has due times on the actor's own clock (actors/methods/timer_clock.py). A timer that
came due while its actor was down fires once, at the restart.

The table also has the *kept* timers of other senders (zray/client/call_timers.py). Such a timer
waits beyond its due time for its sender's own call, unless that sender is gone.
"""

import time
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial, wraps
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

from zray import errors
from zray.actor import ActorMethod
from zray.client.call_timers import Timer
from zray.compat.legacy_calls import called_key
from zray.interrupts.reentrancy import calls_user_code
from zray.journal.checkpoints import TIMERS, Checkpoint, ClockMark, TimerRecord
from zray.journal.journal_reader import JournaledCall
from zray.protocol import knobs
from zray.protocol.ids import ObjectId
from zray.protocol.method_names import (
    END_TIMER,
    KEPT_TIMER,
    TIMER_ID,
    KeptTimer,
    name_of,
    options_of,
)
from zray.protocol.sweep import Sweep
from zray.refs import restore
from zray.serialization.instance_state import StateCodec
from zray.session.routes import ActorRoute, from_timer
from zray.supervision import watch_route

from .. import current_task
from ..execution_context import ExecutionContext
from ..methods.instance import Instance
from ..methods.timer_clock import TimerClock
from .ledger import Ledger
from .object_archive import Ref
from .timer_senders import TimerSenders

if TYPE_CHECKING:
    from .outgoing_calls import OutgoingCalls

_FIRE, _END = "__zray_timer__", END_TIMER
TIMER_LABEL = "timer"
"""The label of the INTERACTION record of a new timer."""
_TICKS_MAX = knobs.tunes(256, tiny=2)
"""The number of timers that share one __zray_timer__ call. Its arguments must stay inline."""


class TimerCall(NamedTuple):
    """The call of a stored timer, of an actor or of a key. It is pickled as a plain tuple."""

    method: ActorMethod
    """A weak method."""
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    watched: ActorMethod | None
    """A weak method of the actor whose end fires the timer, if there is one."""
    kept_id: ObjectId = b""
    """The id that the sender has given to a kept timer. Other payloads lack this field."""

    def fire(self, *ends: Any) -> Ref | None:
        """Make the call, after the ActorEnd of a watch. Return None if its receiver is full."""
        try:
            with from_timer():
                result: Ref = self.method._call_now((*ends, *self.args), self.kwargs)
        except errors.PendingCallsLimitError:
            return None
        return result


def missing_timer_error(method: str) -> errors.CallRecoveryError:
    """Return the error of a delayed call whose kept timer has fired."""
    reason = (
        "an earlier attempt of its task has made or cancelled it, or the receiver has made it"
        " because its sender had died or was late"
    )
    text = f"this delayed call of {method} has no result, and does not run again: {reason}"
    return errors.CallRecoveryError(text, reason=reason)


def pending_timers(checkpoint: Checkpoint, calls: Iterable[JournaledCall]) -> list[TimerRecord]:
    """Return the timers after a checkpoint's later calls, without unpickling anything.

    A periodic timer that has fired in those calls keeps its earlier due time.
    """
    timers = [each for each in checkpoint.timers if each.result is None]
    for call in calls:
        if (method := name_of(call.method)) in (_FIRE, _END) and not call.is_cancelled:
            timers = [
                each
                for each in timers
                if each.id not in call.arguments or (each.period_s and method == _FIRE)
            ]
        if (kept_id := options_of(call.method).get(TIMER_ID)) and not call.is_cancelled:
            timers = [each for each in timers if each.id != kept_id]
        for label, result in call.interactions:
            if label == TIMER_LABEL:
                timer_id, due, *added = result
                period_s = added[0] if added else None  # Release 0.2 has logged no period.
                timers.append(TimerRecord(timer_id, b"", b"", due, period_s, None))
    return timers


class _JournaledTimer(Timer):
    __slots__ = (
        "due",
        "id",
        "inputs",
        "kept_id",
        "key",
        "next_due",
        "payload",
        "request",
        "table",
        "watched",
    )
    counts_suspend = True

    def __init__(self, table: TimerTable, period_s: float | None, due: float) -> None:
        super().__init__(table.own_route(), "", period_s)
        self.table, self.due = table, due
        self.next_due = due
        """The due time for which this incarnation has scheduled its next tick."""
        self.id, self.payload, self.inputs = b"", b"", list[Ref]()
        self.watched: tuple[ActorRoute, bytes | None] | None = None
        self.kept_id = b""
        self.key: bytes | None = None
        """The packed key that it calls, if a migrated shard has it."""
        self.request = 0
        """The number of its last __zray_timer__ call; -1 while that waits to be sent."""

    def set_payload(self, payload: Sequence[Any]) -> None:
        method, args, _kwargs, watched, self.kept_id = TimerCall(*payload)
        encoded = self.table.codec.dumps(payload)
        self.payload, self.inputs = b"".join(encoded.parts), [*encoded.refs]
        self.route, self.method_name = method._route, method._name
        self.watched = None if watched is None else (watched._route, watched._key)
        self.key = called_key(method._name, args)

    def may_share_call(self) -> bool:
        """Return whether other timers may fire in the same __zray_timer__ call.

        A crash repeats that whole call, so each receiver must drop a repeat and must never be full.
        The trigger of a watch gets its value only as an argument of its own.
        """
        is_repeatable = self.route.is_journaled and self.route.max_pending_calls < 0
        return is_repeatable and self.watched is None

    def fire(self) -> None:
        self.table.request_call(self)

    def on_ending(self, error: bytes) -> bool:
        return self.table.request_end(self, error)


class TimerTable:
    """The timers of one incarnation. `is_in_call` returns whether the journal covers the caller."""

    def __init__(
        self,
        context: ExecutionContext,
        instance: Instance,
        outgoing: OutgoingCalls,
        is_in_call: Callable[[], bool],
    ) -> None:
        self._context, self._runtime, self._instance = context, context.runtime, instance
        self._outgoing, self._is_in_call = outgoing, is_in_call
        self._timers: dict[ObjectId, _JournaledTimer] = {}
        self._changed: dict[ObjectId, None] = {}
        """The timers whose entries in the ledger are outdated."""
        self._fired: dict[ObjectId, _JournaledTimer] = {}
        """Those that only wait for the return of their last call."""
        self._sweep = Sweep()
        self._due: deque[_JournaledTimer] = deque()
        """The timers whose __zray_timer__ calls wait to be sent."""
        self._is_started = False
        self.senders = TimerSenders(context.runtime)
        self.clock = TimerClock(instance.epoch, instance.born_at)

    @property
    def codec(self) -> StateCodec:
        assert self._instance.version is not None
        return self._instance.version.codec

    def owns(self, timer: Timer) -> bool:
        return isinstance(timer, _JournaledTimer) and timer.table is self

    def own_route(self) -> ActorRoute:
        return self._runtime.actors.own_route(self._instance.info)

    # -- Inside the actor's calls ----------------------------------------------------------------

    def is_in_actor(self) -> bool:
        """Return whether the journal covers the calling code, unlike that of __zray_start__."""
        return self._outgoing.is_journaled and self._is_in_call()

    def add(
        self, payload: Sequence[Any], delay_s: float, period_s: float | None, earlier: Any = None
    ) -> tuple[Ref, Any]:
        """Add a timer. Return its placeholder, and the `earlier` with which a replay repeats it."""
        timer_id, due, *added = earlier or (b"", self.clock.now() + delay_s)
        # Release 0.3 has logged no mark. A clock with scheduled timers must not jump.
        if added[1:] and not (self._is_started and self.clock.is_used):
            self.clock.restore(ClockMark(*added[1]))
        timer = _JournaledTimer(self, period_s, due)
        timer.set_payload(payload)
        ref = self._register(timer, timer_id or timer.kept_id, timer_id)
        if self._is_started:
            self._schedule(timer)
        return ref, (timer.id, due, period_s, tuple(self.clock.mark()))

    def _register(
        self, timer: _JournaledTimer, timer_id: ObjectId, old_placeholder: ObjectId
    ) -> Ref:
        runtime = self._runtime
        ref = runtime.call_timers.add(timer)
        timer.id, timer.owner = timer_id or ref.id, self._instance.info
        self._timers[timer.id], self._changed[timer.id] = timer, None
        if old_placeholder:
            with runtime.lock:
                runtime.session.references.recreated[old_placeholder] = timer.number
                runtime.session.references.share(timer.number)
                # An earlier incarnation may have reported the error already.
                runtime.session.references.unhandled_errors.passed_on(timer.number)
            self._outgoing.calls.has_resubmitted = True  # A checkpoint must record the new id.
        return ref

    def fire(self, *args: Any) -> None:
        """Run __zray_timer__, which has the arguments of _fire_one(), or one list of several."""
        failures: list[Exception] = []
        for tick in args[0] if len(args) == 1 else (args,):
            try:
                self._fire_one(*tick)
            except Exception as error:  # A payload that does not load must stop no other timer.
                failures.append(error)
        for failure in failures[1:]:
            self._context.report_failure(f"a timer of {self._instance.class_name}", failure)
        if failures:
            raise failures[0]

    def _fire_one(self, timer_id: ObjectId, due: float, next_due: float, *ends: Any) -> None:
        """Make a timer's call. `ends` has the ActorEnd of a watch."""
        timer = self._timers.get(timer_id)
        if timer is None or timer.result is not None or timer.due != due:
            return
        if not self._is_started and timer.watched is None:
            self.clock.advance_to(due)
        if (result := TimerCall(*self.codec.loads(timer.payload)).fire(*ends)) is None:
            self._runtime.hooks.on_unreplayable()
            self._runtime.call_timers.retry_soon(timer)
            return
        timer.due = next_due
        self._runtime.call_timers.on_sent(timer, result)
        self._changed[timer_id] = None
        if timer.period_s is None:
            timer.inputs, self._fired[timer_id] = [], timer
            if len(self._timers) > 2 * len(self._runtime.session.timers):
                self._prune()

    def end(self, timer_id: ObjectId, error: bytes) -> None:
        """Remove a timer. This is __zray_end_timer__."""
        timer = self._timers.get(timer_id)
        if timer is not None and timer.result is None:
            self._remove(timer_id)
            self._runtime.call_timers.finish(timer, error)

    def kept_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[TimerCall, KeptTimer]:
        """Return the timer that the running __zray_keep_timer__ call asks for, and its call."""
        running = current_task.current()
        assert running is not None
        assert not isinstance(running.method, list)
        kept = KeptTimer(*options_of(running.method)[KEPT_TIMER])
        spec = name_of(kept.method), kept.returns, kept.retries, ""
        method = ActorMethod(self._runtime, None, self.own_route(), *spec, timeout_s=kept.timeout_s)
        method._call_name = kept.method
        self.senders.watch(kept.id)
        return TimerCall(method, args, kwargs, None, kept.id), kept

    def keep(self, /, *args: Any, **kwargs: Any) -> ObjectId:
        """Store the timer of a caller, and return its id. This is __zray_keep_timer__."""
        call, kept = self.kept_call(args, kwargs)
        recorder = self._runtime.hooks.recorder
        assert recorder is not None
        recorder.set_timer((*call,), kept.delay_s, None)
        return kept.id

    def replacing(self, timer_id: ObjectId, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the method of a delayed call, so that it runs in place of its kept timer."""
        began_in = b""  # A call with retry_exceptions comes here several times.

        @wraps(function)
        @calls_user_code
        def call(*args: Any, **kwargs: Any) -> Any:
            nonlocal began_in
            running, timer = self._instance.running, self._timers.get(timer_id)
            if began_in != running.task_id and (timer is None or timer.result is not None):
                raise missing_timer_error(running.name)
            began_in = running.task_id
            try:
                return function(*args, **kwargs)
            finally:  # The checkpoint of earlier calls must have the timer until this one ends.
                if timer is not None:
                    self.end(timer_id, self._runtime.call_timers.cancelled_outcome(timer))

        return call

    def end_for_key(self, key: bytes, held: Container[object]) -> None:
        """End the timers of a migrated shard that call a key, or whose numbers its state holds.

        Its journal has had the timers of all keys here, without the keys that had set them.
        """
        timers, own = self._runtime.call_timers, self._instance.info.identity
        for timer in [*self._timers.values()]:
            if timer.number in held or (timer.key == key and timer.route.identity == own):
                self.end(timer.id, timers.cancelled_outcome(timer))
                timers.cancel(timer)  # A call in flight would create the key again.

    def _prune(self) -> None:
        """Forget the timers whose calls have returned."""
        pending = self._runtime.session.timers
        for timer_id, each in [*self._fired.items()]:
            if each.number not in pending:
                self._remove(timer_id)

    def _remove(self, timer_id: ObjectId) -> None:
        self._timers.pop(timer_id, None)
        self._fired.pop(timer_id, None)
        self._changed[timer_id] = None
        self.senders.discard(timer_id)

    # -- From the background ---------------------------------------------------------------------

    def request_call(self, timer: _JournaledTimer) -> None:
        if timer.kept_id and not self.senders.is_gone(timer.kept_id):
            self.senders.wait(timer.kept_id, timer.due, partial(self._queue_call, timer))
        else:
            self._queue_call(timer)

    def _queue_call(self, timer: _JournaledTimer) -> None:
        if timer.request >= 0 and timer.request not in self._runtime.session.actors.by_number:
            timer.request = -1
            self._due.append(timer)
            self._context.call_soon(self._send_due)

    def _send_due(self) -> None:
        if not self._due:
            return
        with self._runtime.call_timers.paused():  # The I/O thread may be adding more.
            timers = [self._due.popleft() for _ in range(min(len(self._due), _TICKS_MAX))]
        ticks = {each: tick for each in timers if (tick := self._next_tick(each))}
        for may_share, group in groupby(ticks, _JournaledTimer.may_share_call):
            timers, shared = [*group], 0
            if may_share and len(timers) > 1:
                shared = self._send(_FIRE, [ticks[each] for each in timers])
            for each in timers:
                each.request = shared or self._send(_FIRE, *ticks[each])

    def _next_tick(self, timer: _JournaledTimer) -> tuple[Any, ...]:
        """Return the arguments of _fire_one() for a due timer, or () if it must not fire now."""
        due = timer.next_due
        if due != timer.due:
            # A call from before a restart has served this tick, or a full mailbox has refused the
            # previous one. The journal decides when the next tick is due.
            timer.request = 0
            self._schedule(timer)
            return ()
        if timer.period_s is not None:
            timer.next_due = self.clock.now() + min(timer.due_at - time.monotonic(), timer.period_s)
        ends = () if timer.trigger is None else (timer.trigger,)
        return timer.id, due, timer.next_due, *ends

    def request_end(self, timer: _JournaledTimer, error: bytes) -> bool:
        """Remove a timer and return True, or have a call of the actor remove it later."""
        if self.is_in_actor():
            self._remove(timer.id)
            return True
        self._context.call_soon(partial(self._send, _END, timer.id, error))
        return False

    def _send(self, name: str, *args: Any) -> int:
        """Call this actor. Between its calls, taking a number does not force a checkpoint."""
        if self._instance.ended:
            return 0
        runtime, route = self._runtime, self.own_route()
        limit, route.max_pending_calls = route.max_pending_calls, -1
        try:
            with from_timer():
                number = runtime.actors.call(route, name, 1, args, {}, 0, None)
        finally:
            route.max_pending_calls = limit
        runtime.garbage.append(number)
        runtime.sender.flush()
        return number

    # -- Checkpoints -----------------------------------------------------------------------------

    def update_ledger(self, ledger: Ledger) -> None:
        """Put the changed timers into the ledger, with the objects that they need."""
        if self._fired and self._sweep.is_due(len(self._fired)):
            self._prune()
        changed, self._changed = self._changed, {}
        for timer_id in changed:
            if (timer := self._timers.get(timer_id)) is None:
                ledger.remove((TIMERS, timer_id))
                continue
            result = None if timer.result is None else timer.result.id
            payload = b"" if result else timer.payload
            row = TimerRecord(timer_id, timer.ref.id, payload, timer.due, timer.period_s, result)
            refs = timer.inputs if timer.result is None else (timer.result,)
            ledger.put((TIMERS, timer_id), row, refs)

    def reserve(self, rows: Iterable[TimerRecord]) -> list[Ref]:
        """Create the placeholders of a checkpoint's timers, before anything is unpickled."""
        return [
            self._register(
                _JournaledTimer(self, each.period_s, each.due), each.id, each.placeholder
            )
            for each in rows
        ]

    def load(self, rows: Iterable[TimerRecord]) -> None:
        """Complete the reserved timers. Pickling a payload again gives it the current ids."""
        for each in rows:
            if each.result is None:
                self._timers[each.id].set_payload(self.codec.loads(each.payload))
            else:
                timer = self._fired[each.id] = self._timers[each.id]
                self._runtime.call_timers.on_sent(timer, restore(each.result))

    def start(self) -> None:
        """Schedule the timers, once the actor has been created or restored."""
        self._is_started = True
        # Another thread fires an overdue timer as soon as it is scheduled.
        for timer in sorted(self._timers.values(), key=lambda each: each.due):
            if timer.result is None:
                self._schedule(timer)

    def _schedule(self, timer: _JournaledTimer) -> None:
        timers, timer.next_due = self._runtime.call_timers, timer.due
        if timer.kept_id:
            self.senders.watch(timer.kept_id)
        if timer.watched is not None:
            timers.schedule_on(timer, watch_route(self._runtime, *timer.watched))
        else:
            timers.schedule(timer, self.clock.to_monotonic(timer.due))
