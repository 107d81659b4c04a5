"""The timers of one process: actor calls that are sent later, repeatedly, or at an actor's end.

A timer is an entry in a heap and a placeholder reference. When it is due, the I/O thread or the
embedding loop sends an ordinary call, whose outcome becomes that of the placeholder. A timer holds
no reference to its target. It ends with its target, and with the process or actor that has set it.

A journaled actor keeps its timers in its journal too (actors/recovery/timer_table.py).

A durable receiver *keeps* a copy of any other sender's one-shot timer. A living sender still makes
the call, which removes the copy in the same commit, and runs only if the copy exists. The receiver
fires its copy if the sender is gone. So the call runs once, whichever process dies.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from heapq import heapify, heappop, heappush
from math import inf
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from zray import errors
from zray.client import placeholders
from zray.host.boot_clock import RESUME_CHECK_S, suspended_s
from zray.protocol import knobs, outcome
from zray.protocol.cancelled import task_cancelled
from zray.protocol.ids import TASK_NUMBER_MAX, object_id
from zray.refs import ObjectRef
from zray.serialization.exceptions import encode_exception
from zray.session.routes import ActorRoute, from_timer

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.task_context import ExecutionInfo

_FIRED_PER_RUN = knobs.tunes(256, tiny=1)
"""Bounds the time that an embedding program's loop spends here in one iteration."""
_FULL_RETRY_S = 0.05
"""The pause before a timer tries again if its target has max_pending_calls calls."""
_STALE_MIN = 1024
_SUSPEND_MIN_S = 0.5
"""A smaller difference between two readings of the clocks may be noise."""


class TimerRow(NamedTuple):
    """A timer in the state API."""

    actor: bytes
    method: str
    due_in_s: float | None
    """None if it waits for the end of an actor."""
    period_s: float | None


class Timer(ABC):
    """One timer. Subclasses decide how its call is sent."""

    __slots__ = (
        *("due_at", "method_name", "owner", "period_s", "ref", "result", "route", "tick"),
        "trigger",
    )

    counts_suspend: ClassVar[bool] = False

    def __init__(self, route: ActorRoute, method_name: str, period_s: float | None) -> None:
        self.route, self.method_name, self.period_s = route, method_name, period_s
        self.ref: ObjectRef[Any]
        """The placeholder. Holding it keeps the process off the slow path for dropped refs."""
        self.owner: ExecutionInfo | None = None
        self.due_at = inf
        self.trigger: ObjectRef[Any] | None = None
        """The watch that it waits for instead of a time."""
        self.tick = 0
        """The number of the last call that it has sent."""
        self.result: ObjectRef[Any] | None = None
        """The result of its call, once a timer without a period has sent that."""

    @property
    def is_kept(self) -> bool:
        """Whether the receiver has a copy, so that the timer outlives its sender."""
        return False

    @property
    def number(self) -> int:
        assert isinstance(self.ref.key, int)
        return self.ref.key

    @abstractmethod
    def fire(self) -> None:
        """Send the call and report it with CallTimers.on_sent(). This must not block."""

    def on_ending(self, _error: bytes) -> bool:
        """Return whether the timer may end now. Otherwise it calls CallTimers.finish() later."""
        return True

    def on_cancelled(self) -> None:
        """Take note of a zray.cancel(), before or after the call was sent."""
        return


class CallTimers:
    """Schedules the timers of one process. `cancel` cancels a call by its number."""

    def __init__(self, client: CoreWorker, cancel: Callable[[int], None]) -> None:
        self._client, self._session, self._lock = client, client.session, client.lock
        self._cancel_call = cancel
        self.timers: dict[int, Timer] = client.session.timers
        self._heap: list[tuple[float, int]] = []
        """The due time and number of each timer. An entry is stale if its timer has another."""
        self._actions: deque[Callable[[], None]] = deque()
        """Work that the thread which reads messages leaves to the next run."""
        self._firing = threading.RLock()
        """Held while a timer fires or is cancelled, so that no call follows its cancellation."""
        self._suspended_s: float | None = None
        """The time of suspend that the due times include, once any timer counts that."""
        self._has_death = False
        self._has_outcomes = False
        """Whether the next run must wake the threads that wait for placeholders."""
        client.session.actors.on_death = self._on_death

    def add(self, timer: Timer) -> ObjectRef[Any]:
        """Register a timer that is not scheduled yet, and return a reference to its result."""
        client = self._client
        client.connection.check_usable()
        client.connection.refuse_reentry()
        execution = client.hooks.worker and client.hooks.worker.execution()
        timer.owner = execution.info if execution else None
        with self._lock:
            number = self._session.tasks.take_numbers()
            self._session.references.add(number)
            timer.ref = ObjectRef(client, number)
            self.timers[number] = timer
            if timer.route.is_gone:
                self._on_death()
            return ObjectRef(client, number)

    def paused(self) -> threading.RLock:
        """Return a context manager within which no timer fires."""
        return self._firing

    def schedule(self, timer: Timer, at: float) -> None:
        """Have a timer fire at this time.monotonic()."""
        with self._lock:
            if timer.counts_suspend:
                self._count_suspend()
            timer.due_at = at
            heappush(self._heap, (at, timer.number))
            if self._heap[0] == (at, timer.number):
                self._client.timers.set_alarm(self._run, at)
            if len(self._heap) > 2 * len(self.timers) + _STALE_MIN:
                self._heap[:] = [entry for entry in self._heap if self._timer_of(*entry)]
                heapify(self._heap)

    def _count_suspend(self) -> None:
        """Bring timers forward if the machine has resumed, and check again soon."""
        total_s = suspended_s()
        if self._suspended_s is None:
            self._suspended_s = total_s
        elif (slept_s := total_s - self._suspended_s) > _SUSPEND_MIN_S:
            self._suspended_s = total_s
            for timer in self.timers.values():
                if timer.counts_suspend and timer.due_at < inf:
                    timer.due_at -= slept_s
                    heappush(self._heap, (timer.due_at, timer.number))
        self._client.timers.set_alarm(self._run, time.monotonic() + RESUME_CHECK_S)

    def schedule_on(self, timer: Timer, trigger: ObjectRef[Any]) -> None:
        """Have a timer fire when a reference is ready."""
        timer.trigger = trigger
        self.when_ready(trigger, partial(self.schedule, timer, 0.0))

    def on_sent(self, timer: Timer, result: ObjectRef[Any]) -> None:
        """Take note of a call that a timer has sent. The errors of periodic calls are logged."""
        timer.tick = result.key if isinstance(result.key, int) else 0
        if timer.period_s is None:
            timer.result, timer.due_at, timer.trigger = result, inf, None
            self.when_ready(result, partial(self._forward, timer, result))

    def when_ready(self, ref: ObjectRef[Any], action: Callable[[], None]) -> None:
        """Have the thread that fires the timers run an action after a reference is ready."""

        def run_soon() -> None:
            self._actions.append(action)
            self._client.timers.set_alarm(self._run, 0.0)

        with self._lock:
            if self._client.waiter.is_ready(ref.key):
                run_soon()
                return
            self._session.callbacks.setdefault(ref.key, []).append(run_soon)
            self._session.references.locate(ref.key)
            number = ref.key if isinstance(ref.key, int) else 0
            route = self._session.actors.by_number.get(number)
            if route is None or not route.pending[number].is_held:  # A shard does both itself.
                self._client.timers.set_alarm(self._run, 0.0)  # It flushes, and starts to read.

    # -- Ending ----------------------------------------------------------------------------------

    def cancel(self, timer: Timer, requester: bytes = b"") -> None:
        """Stop a timer, and cancel its last call if that is unfinished.

        Args:
            requester: the id of the actor call that cancels. The timer's own call runs to its end.
        """
        with self._firing:
            if timer.result is None:
                self._end(timer, self.cancelled_outcome(timer))
            timer.on_cancelled()
        is_own_call = requester == object_id(self._session.process, timer.tick)
        if timer.tick in self._session.actors.by_number and not is_own_call:
            self._cancel_call(timer.tick)

    def cancelled_outcome(self, timer: Timer) -> bytes:
        summary = f"the timer of {timer.method_name} was cancelled"
        error = task_cancelled(summary, self._client.connection.process, timer.number)
        return outcome.error(encode_exception(error, where="zray.cancel"))

    def _end(self, timer: Timer, error: bytes) -> None:
        timer.due_at = inf
        if timer.on_ending(error):
            self.finish(timer, error)

    def finish(self, timer: Timer, error: bytes) -> None:
        """Remove a timer and fail its reference."""
        with self._lock:
            if self.timers.pop(timer.number, None) is None:
                return
            if timer.trigger is not None:
                self._session.callbacks.pop(timer.trigger.key, None)
                timer.trigger = None
            placeholders.resolve(self._client, timer.number, error)
            if not _is_lost_call(timer, error):
                self._session.references.unhandled_errors.dismiss(timer.number)
            self._has_outcomes = True
            self._client.timers.set_alarm(self._run, 0.0)

    def _forward(self, timer: Timer, result: ObjectRef[Any]) -> None:
        with self._lock:
            if self.timers.pop(timer.number, None) is not None:
                placeholders.forward(self._client, timer.number, result)
                self._has_outcomes = True

    def _on_death(self) -> None:
        if self.timers and not self._has_death:  # One sweep serves many deaths.
            self._has_death = True
            self._actions.append(self._sweep)
            self._client.timers.set_alarm(self._run, 0.0)

    def _sweep(self) -> None:
        self._has_death = False
        for timer in self.timers.copy().values():
            if timer.result is None:
                self._end_if_orphaned(timer)

    def _end_if_orphaned(self, timer: Timer) -> bool:
        if timer.owner is not None and timer.owner.has_ended and not timer.is_kept:
            self.finish(timer, self.cancelled_outcome(timer))
        elif timer.route.is_gone:
            self._end(timer, timer.route.cause)
        else:
            return False
        return True

    # -- Firing ----------------------------------------------------------------------------------

    def _timer_of(self, at: float, number: int) -> Timer | None:
        timer = self.timers.get(number)
        return timer if timer is not None and timer.due_at == at else None

    def _run(self) -> None:
        heap, actions, now = self._heap, self._actions, time.monotonic()
        if self._suspended_s is not None and self.timers:
            with self._lock:
                self._count_suspend()
        # A tick whose reply is unread would count as unfinished.
        self._client.receiver.read_in_background(_FIRED_PER_RUN)
        for _ in range(min(len(actions), _FIRED_PER_RUN)):
            actions[0]()
            actions.popleft()
        with self._firing:
            for _ in range(_FIRED_PER_RUN):
                with self._lock:
                    if not heap or heap[0] > (now, TASK_NUMBER_MAX):
                        break
                    timer = self._timer_of(*heappop(heap))
                if timer is not None and not self._end_if_orphaned(timer):
                    self._fire(timer, now)
        with self._lock:
            if heap or actions:
                at, _number = (now, 0) if actions else heap[0]
                self._client.timers.set_alarm(self._run, at)
            has_outcomes, self._has_outcomes = self._has_outcomes, False
        self._client.sender.flush()
        if has_outcomes:
            self._client.connection.wake_waiters()

    def _fire(self, timer: Timer, now: float) -> None:
        period_s = timer.period_s
        if period_s is not None:  # A fixed rate, without a burst for the ticks that were missed.
            self.schedule(timer, now + period_s - (now - timer.due_at) % period_s)
            if timer.tick in self._session.actors.by_number:
                return
        try:
            with from_timer():
                timer.fire()
        except errors.PendingCallsLimitError:
            self.retry_soon(timer)

    def retry_soon(self, timer: Timer) -> None:
        """Handle a call that max_pending_calls has refused. A periodic timer skips that tick."""
        if timer.period_s is None:
            self.schedule(timer, time.monotonic() + _FULL_RETRY_S)

    def rows(self) -> list[TimerRow]:
        """Describe the timers that have yet to send a call (any thread)."""
        now = time.monotonic()
        return [
            TimerRow(
                each.route.actor,
                each.method_name,
                None if each.due_at == inf else max(0.0, each.due_at - now),
                each.period_s,
            )
            for each in self.timers.copy().values()
            if each.result is None
        ]


def _is_lost_call(timer: Timer, error: bytes) -> bool:
    """Return whether a timer ends because its only call cannot reach a dead actor."""
    route = timer.route
    return timer.period_s is None and error == route.cause and timer.number >= route.excused_below
