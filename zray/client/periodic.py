"""The work that is due when a deadline of timers.py has passed.

The I/O thread runs it, or the event loop of an embedding program. It never blocks and never runs
user code.
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.client.timers import ARMED_PERIODS, FLUSH_DELAY_MAX_S
from zray.protocol.limits import LEASE_IDLE_S, RELEASE_DELAY_S, TICK_S

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.hooks import Hooks
    from zray.client.sender import Sender
    from zray.client.timers import Timers


class Periodic:
    """Flushes batches, returns idle leases and sends reports.

    Args:
        on_run: called with the time at the start of each run.
        send_reports: called when Timers.report_at has passed.
    """

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        sender: Sender,
        *,
        hooks: Hooks,
        on_run: Callable[[float], None],
        send_reports: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._timers = timers
        self._sender = sender
        self._hooks = hooks
        self._on_run = on_run
        self._send_reports = send_reports
        self._rearmed_at = 0.0
        """When a run last saw Timers.rearmed. A flush that began later has sent all of that."""
        self._last_lease_sweep = 0.0

    def end_iteration(self) -> None:
        """Run what is due and flush everything: an embedding loop is about to sleep."""
        self._timers.armed = 0  # This comes first, so that a later submission wakes the loop.
        self._timers.session_changed()
        self.run()
        if any(self._sender.unsent):
            self._sender.flush()

    def run(self) -> None:
        """Do everything that is due."""
        timers, hooks, sender = self._timers, self._hooks, self._sender
        session, lock, now = self._connection.session, self._connection.lock, time.monotonic()
        self._on_run(now)
        if self._connection.transport.needs_retry:
            self._connection.transport.retry()
        if timers.alarms:
            self._run_alarms(now)
        if timers.lease_turn_ends_at is not None and now >= timers.lease_turn_ends_at:
            timers.lease_turn_ends_at = None
            with lock:
                session.tasks.leases.end_turn()
            sender.flush()
        if timers.resolver_tick_at is not None and now >= timers.resolver_tick_at:
            with lock:
                session.resolver.tick()
            timers.resolver_tick_at = now + TICK_S if session.needs_tick else None
            sender.flush()
        if timers.report_at is not None and now >= timers.report_at:
            timers.report_at = None
            (self._send_reports if hooks.worker is None else hooks.worker.send_reports)()
        ticks = timers.armed or (timers.tick_at is not None and now >= timers.tick_at)
        if timers.armed:
            self._flush_timer_fired(now)
        if ticks and hooks.worker is not None:
            timers.tick_at = None
            hooks.worker.on_tick()
        sender.reconcile_if_due()
        # put() collects dropped references without a flush, so the outbox counts too.
        releases = session.references.garbage or session.outbox
        if releases and now - timers.flush_began >= RELEASE_DELAY_S / 2:
            sender.flush()
        if session.tasks.leases.held and now - self._last_lease_sweep >= LEASE_IDLE_S:
            self._last_lease_sweep = now
            with lock:
                session.tasks.leases.release_idle()
            sender.flush()

    def _run_alarms(self, now: float) -> None:
        alarms = self._timers.alarms
        for callback, at in alarms.copy().items():
            if at <= now:
                with self._connection.lock:
                    del alarms[callback]
                try:
                    callback()
                except BaseException:  # A Ctrl-C in an embedding program must not lose the alarm.
                    alarms[callback] = at
                    raise

    def _flush_timer_fired(self, now: float) -> None:
        timers, worker = self._timers, self._hooks.worker
        rearmed, timers.rearmed = timers.rearmed, False
        if rearmed:
            self._rearmed_at = now
        if now - timers.flush_began >= timers.flush_delay_s / 2:
            # The thread that rearmed may still be adding to its batch, so another period follows.
            timers.armed = ARMED_PERIODS - 1 if rearmed else timers.armed - 1
            if worker is not None:
                worker.on_results_delayed()
            self._sender.flush()
            timers.flush_delay_s = min(2 * timers.flush_delay_s, FLUSH_DELAY_MAX_S)
        elif not rearmed and timers.flush_began > self._rearmed_at:
            # Other threads have flushed everything, except results that a long task delays.
            if worker is not None:
                worker.on_results_delayed()
                self._sender.flush()
            timers.armed = 0
            # A thread that saw the timer running relies on it. Submitters do not rearm it.
            if timers.rearmed or self._sender.has_submissions:
                timers.armed = ARMED_PERIODS
