"""The deadlines of a client's background work, above all the flush timer.

Any thread sets a deadline here. The I/O thread, or the event loop of an embedding program, sleeps
until the earliest one and then runs periodic.py.

Submissions are batched. After a quiet period the first one is sent at once. Those that follow arm
the flush timer, whose delay doubles for as long as the stream of submissions lasts.
"""

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol import knobs
from zray.protocol.limits import (
    FLUSH_DELAY_MAX_US,
    FLUSH_DELAY_US,
    LEASE_IDLE_S,
    LEASE_TURN_S,
    QUIET_US,
    RECONCILE_GRACE_S,
    RELEASE_DELAY_S,
    TICK_S,
)

if TYPE_CHECKING:
    from zray.client.connection import Connection

ARMED_PERIODS = 2
_FLUSH_DELAY_MIN_S = FLUSH_DELAY_US / 1e6
FLUSH_DELAY_MAX_S = knobs.tunes(FLUSH_DELAY_MAX_US / 1e6)
"""The longest flush delay."""
_QUIET_S = QUIET_US / 1e6
_SLEEP_MAX_MS = knobs.tunes(86_400_000.0)
"""poll() rejects timeouts of more than 24 days."""
_RECONNECT_MS = 10.0
"""The pause before another attempt at a connection that the kernel had no resources for."""


class Timers:
    """The deadlines of one client, in time.monotonic() seconds. None means unscheduled."""

    def __init__(self, connection: Connection) -> None:
        self._session = connection.session
        self._transport = connection.transport
        self._wakeup = connection.wakeup
        self.flush_began = 0.0
        """The start of the last flush. Whatever was queued later may still be unsent."""
        self.flush_ended = 0.0
        self.sent_full_batch = False
        """The last flush sent a full batch. The processes that it wakes may take this CPU, so a
        pause before the next submission does not show that the stream has ended."""
        self.armed = 0
        """The periods that the flush timer still runs. Above 0, queued messages will be sent."""
        self.rearmed = False
        """arm() was called since the flush timer last fired."""
        self.flush_delay_s = _FLUSH_DELAY_MIN_S
        self.sleeps_forever = False
        """Only the control channel or the wakeup descriptor will wake the I/O thread."""
        self.reconcile_at: float | None = None
        self.report_at: float | None = None
        self.tick_at: float | None = None
        self.lease_turn_ends_at: float | None = None
        self.resolver_tick_at: float | None = None
        self.alarms: dict[Callable[[], None], float] = {}

    def arm(self) -> None:
        """Start the flush timer, unless it is running."""
        self.rearmed = True
        if not self.armed:
            self.armed = ARMED_PERIODS
            self._wakeup.set()

    def arm_late(self) -> None:
        """Start the flush timer as a fallback: the caller will flush unless a task delays it."""
        if not self.armed:
            self.flush_delay_s = FLUSH_DELAY_MAX_S
        self.arm()

    def was_quiet(self) -> bool:
        """Return whether the last stream of submissions has ended; if so, reset the delay."""
        quiet_s = time.monotonic() - self.flush_ended
        if quiet_s <= _QUIET_S or (self.sent_full_batch and quiet_s <= _FLUSH_DELAY_MIN_S):
            return False
        self.flush_delay_s = _FLUSH_DELAY_MIN_S
        return True

    def report_in(self, seconds: float) -> None:
        """Have events, metrics and lineage sent once, within this time (any thread)."""
        due, before = time.monotonic() + seconds, self.report_at
        self.report_at = due if before is None else min(before, due)
        self._wakeup.set()

    def tick_in(self, seconds: float) -> None:
        """Have Worker.on_tick() called again within this time. Only that hook calls this."""
        self.tick_at = time.monotonic() + seconds

    def set_alarm(self, callback: Callable[[], None], at: float) -> None:
        """Have a function called once, by this time at the latest. This needs the session's lock.

        The function must neither block nor run user code.
        """
        if at < self.alarms.get(callback, math.inf):
            self.alarms[callback] = at
        self._wakeup.set()

    def session_changed(self) -> None:
        """Schedule the timeouts that the session's state calls for."""
        session = self._session
        if session.dead_workers and self.reconcile_at is None:
            self.reconcile_at = time.monotonic() + RECONCILE_GRACE_S
        if session.tasks.leases.is_turn_running and self.lease_turn_ends_at is None:
            self.lease_turn_ends_at = time.monotonic() + LEASE_TURN_S
            self._wakeup.set()
        if session.needs_tick and self.resolver_tick_at is None:
            self.resolver_tick_at = time.monotonic() + TICK_S
            self._wakeup.set()

    def sleep_ms(self, read_in_s: float | None = None) -> float | None:
        """Return the time until the next deadline, or None if there is none.

        Args:
            read_in_s: the time until the caller wants to read the transport.
        """
        timeout = self._session_timeout_ms()
        if read_in_s is not None:
            timeout = min(read_in_s * 1000, timeout if timeout is not None else math.inf)
        self.sleeps_forever = timeout is None
        for due in (self.report_at, self.tick_at, *self.alarms.copy().values()):
            if due is not None:
                left_ms = min(max(0.0, (due - time.monotonic()) * 1000), _SLEEP_MAX_MS)
                timeout = left_ms if timeout is None else min(timeout, left_ms)
        return timeout

    def _session_timeout_ms(self) -> float | None:
        session = self._session
        if self._transport.needs_retry:
            return _RECONNECT_MS
        flush_in_s = self.flush_delay_s if self.armed else math.inf
        if self.resolver_tick_at is not None:
            return min(flush_in_s, TICK_S) * 1000
        if self.lease_turn_ends_at is not None:
            return min(flush_in_s, LEASE_TURN_S) * 1000
        if self.reconcile_at is not None:
            return _FLUSH_DELAY_MIN_S * 1000
        if self.armed:
            return flush_in_s * 1000
        if session.tasks.leases.held:
            return LEASE_IDLE_S * 1000
        if session.references.has_refs_at_node or session.outbox:
            # The program may drop its last reference and never call zray again.
            return RELEASE_DELAY_S * 1000
        return None
