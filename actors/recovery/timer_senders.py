"""Holds back a kept timer that is due, while its sender may still make the call itself.

Only the sender's own call gives it the result (zray/client/call_timers.py). Nothing else depends on
this wait, because whichever call comes second finds no timer and does not run.
"""

import time
from collections.abc import Callable, Set
from typing import Any, NamedTuple

from zray.client.core_worker import CoreWorker
from zray.protocol import knobs
from zray.protocol.ids import ObjectId, ProcessId, owner_of

_WAIT_S = knobs.tunes(10.0)
"""The time for which a kept timer waits for the call of a sender that is not known to be gone."""
_POLL_S = 0.5
_GONE_CACHED = knobs.memoized(1024)


class _Wait(NamedTuple):
    due: float
    """The timer's due time on its actor's clock, which orders the timers."""
    ends_at: float
    fire: Callable[[], None]


class TimerSenders:
    """The senders of one incarnation's kept timers. Any thread may call the methods."""

    def __init__(self, runtime: CoreWorker) -> None:
        self._runtime = runtime
        self._lock = runtime.call_timers.paused()
        self.watched: set[ProcessId] = set()
        """The senders about which the worker asks its node (lifecycle/dead_callers.py)."""
        self._gone: set[ProcessId] = set()
        self._waits: dict[ObjectId, _Wait] = {}

    def watch(self, timer_id: ObjectId) -> None:
        """Have the worker find out when the sender of a timer is gone."""
        self.watched.add(owner_of(timer_id))

    def is_gone(self, timer_id: ObjectId) -> bool:
        return owner_of(timer_id) in self._gone

    def wait(self, timer_id: ObjectId, due: float, fire: Callable[[], None]) -> None:
        """Call `fire` after the sender of a due timer is gone, or has been late for too long."""
        with self._lock:
            self.watch(timer_id)
            self._waits[timer_id] = _Wait(due, time.monotonic() + _WAIT_S, fire)
            if len(self._waits) == 1:
                self._poll()

    def discard(self, timer_id: ObjectId) -> None:
        """Stop waiting for a timer that has ended."""
        self._waits.pop(timer_id, None)

    def on_gone(self, gone: Set[bytes]) -> None:
        """Take note of processes that have no call here, and will never send one again."""
        with self._lock:
            if len(self._gone) > _GONE_CACHED:
                self._gone = set()
            self._gone |= self.watched & gone
            self.watched -= gone
            self._end_waits()

    def _end_waits(self) -> None:
        now, waits = time.monotonic(), self._waits.copy()
        ended = [each for each, wait in waits.items() if self.is_gone(each) or wait.ends_at <= now]
        for timer_id in sorted(ended, key=lambda each: waits[each].due):
            self.discard(timer_id)
            waits[timer_id].fire()

    def _poll(self) -> None:
        with self._lock:
            self._end_waits()
            if not self._waits:
                return
        worker: Any = self._runtime.hooks.worker
        worker.actors.dead_callers.watch()  # Its questions may be minutes apart by now.
        with self._runtime.lock:
            self._runtime.timers.set_alarm(self._poll, time.monotonic() + _POLL_S)
