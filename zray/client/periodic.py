"""What a client has to do while nobody calls it, and when.

What    Answers the node's lifeline, sends what lingers, gives leases back in time. Background is a
        thread that does so; where a program's loop drives the session, its turns do.
Never   waits, or runs user code.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sized
from typing import TYPE_CHECKING, Protocol

from zray.client.ends import how_it_left
from zray.protocol import frames
from zray.protocol.limits import (
    LEASE_IDLE_S,
    LEASE_TURN_S,
    LINGER_MAX_US,
    LINGER_US,
    QUIET_US,
    RECONCILE_GRACE_S,
    RELEASE_LINGER_S,
    TICK_S,
)

if TYPE_CHECKING:
    from zray.client.inbox_loop import InboxLoop
    from zray.client.leader_follower import Turns
    from zray.interrupts.locks import OwnLock, StateLock
    from zray.net.direct_transport import Edges
    from zray.net.unix_stream import Channel
    from zray.net.wakeup_fd import Wake
    from zray.session.session import Session

_LINGER_S = LINGER_US / 1e6
_LINGER_MAX_S = LINGER_MAX_US / 1e6
_QUIET_S = QUIET_US / 1e6
_ARMED_PERIODS = 2
_SHORT_MS = 10.0
"""Between two attempts to make a connection that the kernel has no room for."""


class _Client(Protocol):
    """What is used of the client that is served."""

    directory: str
    session: Session
    lock: StateLock
    io_lock: OwnLock
    wake: Wake
    inbox: Edges
    lifeline: Channel
    lifeline_rules: dict[int, Callable[..., None]]
    turns: Turns
    reads: int
    closed: bool
    was_cut_off: bool
    inbox_loop: InboxLoop | None
    unsent: tuple[Sized, ...]
    on_due: Callable[[], None] | None
    on_held_up: Callable[[], None] | None
    on_look: Callable[[], None] | None

    def flush(self) -> None: ...
    def read_all(self, messages_max: int) -> bool: ...
    def _obey(self) -> None: ...
    def run_duties(self, now: float) -> None: ...
    def node_lost(self, reason: str) -> None: ...
    def thread_failed(self, error: BaseException) -> None: ...


class Duties:
    """What is due, and the times at which it is.

    Args:
        client: whose they are.
    """

    def __init__(self, client: _Client) -> None:
        self.client = client
        self.last_flush = 0.0
        """When the last one began: what has come since may still wait."""
        self.quiet_since = 0.0
        """When it ended."""
        self.is_stream = False
        """Whether it sent a full batch. Those whom it wakes may take our CPU, and the next call
        comes as late as one that has no company."""
        self.reconcile_at: float | None = None
        self.sleeps_forever = False
        """Whether there is nothing to wait for but the node's word and the client's wake."""
        self.armed = 0
        """Above 0: what waits to be sent will be."""
        self._is_wanted = False
        """Whether somebody has asked for that since the last look."""
        self._asked_by = 0.0
        """When that was seen last: all that we were asked for waited by then."""
        self._linger_s = _LINGER_S
        """How long it waits: a stream of calls gathers for as long as it has lasted."""
        self._due_at: float | None = None
        self._looks_again_at: float | None = None
        self._turn_ends_at: float | None = None
        self._tick_at: float | None = None
        """When the dependency resolver needs its next tick."""
        self._last_sweep = 0.0

    # -- what callers ask for ------------------------------------------------------------------

    def arm(self) -> None:
        """Something waits to be sent: send it soon, with what comes meanwhile."""
        self._is_wanted = True
        if not self.armed:
            self.armed = _ARMED_PERIODS
            self.client.wake.set()

    def arm_late(self) -> None:
        """A thread will soon send what waits, unless what it runs holds it up: look rarely."""
        if not self.armed:
            self._linger_s = _LINGER_MAX_S
        self.arm()

    def was_quiet(self) -> bool:
        """Whether nothing has been sent for so long that waiting for company is in vain.

        Then the next call begins a stream of its own.
        """
        quiet_s = time.monotonic() - self.quiet_since
        if quiet_s <= _QUIET_S or (self.is_stream and quiet_s <= _LINGER_S):
            return False
        self._linger_s = _LINGER_S
        return True

    def due_in(self, seconds: float) -> None:
        """Call the client's on_due in so many seconds at the latest, once (any thread)."""
        due, before = time.monotonic() + seconds, self._due_at
        self._due_at = due if before is None else min(before, due)
        self.client.wake.set()

    def look_in(self, seconds: float) -> None:
        """Call the client's on_look again in so many seconds at the latest; it is on_look's."""
        self._looks_again_at = time.monotonic() + seconds

    def obeyed(self) -> None:
        """The session has changed: note what has to follow in time."""
        session = self.client.session
        if session.lost and self.reconcile_at is None:
            self.reconcile_at = time.monotonic() + RECONCILE_GRACE_S
        leases = session.tasks.leases
        if leases.turn_runs and self._turn_ends_at is None:
            self._turn_ends_at = time.monotonic() + LEASE_TURN_S
            self.client.wake.set()
        if session.needs_tick and self._tick_at is None:
            self._tick_at = time.monotonic() + TICK_S
            self.client.wake.set()

    def reconcile_when_due(self) -> None:
        """Ask the node what it still has, a moment after a worker's death."""
        due = self.reconcile_at  # Another thread may be doing the same.
        if due is not None and time.monotonic() >= due:
            self.reconcile_at = None
            with self.client.lock:
                self.client.session.reconcile()
            self.client.flush()

    # -- what is due ---------------------------------------------------------------------------

    def left_ms(self, look_left_s: float | None = None) -> float | None:
        """Return the time until there is something to do; None: nothing but what others say.

        Args:
            look_left_s: until the inbox is to be looked at.
        """
        timeout = self._timeout_ms()
        if look_left_s is not None:
            timeout = min(look_left_s * 1000, timeout if timeout is not None else math.inf)
        self.sleeps_forever = timeout is None
        for due in (self._due_at, self._looks_again_at):
            if due is not None:
                left = max(0.0, (due - time.monotonic()) * 1000)
                timeout = left if timeout is None else min(timeout, left)
        return timeout

    def _timeout_ms(self) -> float | None:
        session = self.client.session
        if self.client.inbox.is_short:
            return _SHORT_MS
        due_s = self._linger_s if self.armed else math.inf
        if self._tick_at is not None:
            return min(due_s, TICK_S) * 1000
        if self._turn_ends_at is not None:
            return min(due_s, LEASE_TURN_S) * 1000
        if self.reconcile_at is not None:
            return _LINGER_S * 1000
        if self.armed:
            return due_s * 1000
        if session.tasks.leases.held:
            return LEASE_IDLE_S * 1000
        if session.references.holds_at_node or session.outbox:
            # Somebody may drop the last reference and never call us again: look now and then.
            return RELEASE_LINGER_S * 1000
        return None

    def end_turn(self) -> None:
        """Do what is due by now, and send all that has gathered: the turn of a loop ends."""
        self.armed = 0  # Before the look: whoever adds something from here on wakes us.
        self.obeyed()
        self.duties()
        if any(self.client.unsent):
            self.client.flush()

    def duties(self) -> None:
        """Do what is due by now."""
        client, now = self.client, time.monotonic()
        client.run_duties(now)
        if client.inbox.is_short:
            client.inbox.retry()
        session = client.session
        if self._turn_ends_at is not None and now >= self._turn_ends_at:
            self._turn_ends_at = None
            with client.lock:
                session.tasks.leases.end_turn()
            client.flush()
        if self._tick_at is not None and now >= self._tick_at:
            with client.lock:
                session.resolver.tick()
            self._tick_at = now + TICK_S if session.needs_tick else None
            client.flush()
        if self._due_at is not None and now >= self._due_at:
            self._due_at = None
            if client.on_due is not None:
                client.on_due()
        looks = self.armed or (self._looks_again_at is not None and now >= self._looks_again_at)
        if self.armed:
            self._send_what_lingers(now)
        if looks and client.on_look is not None:
            self._looks_again_at = None
            client.on_look()
        self.reconcile_when_due()
        # A put settles what was dropped before it, and sends nothing.
        unsent = session.references.garbage or session.outbox
        if unsent and now - self.last_flush >= RELEASE_LINGER_S / 2:
            client.flush()
        if session.tasks.leases.held and now - self._last_sweep >= LEASE_IDLE_S:
            self._last_sweep = now
            with client.lock:
                session.tasks.leases.sweep()
            client.flush()

    def _send_what_lingers(self, now: float) -> None:
        client = self.client
        is_wanted, self._is_wanted = self._is_wanted, False
        if is_wanted:
            self._asked_by = now
        if now - self.last_flush >= self._linger_s / 2:
            # Who has asked since the last look may be adding to it: another look has to follow.
            self.armed = _ARMED_PERIODS - 1 if is_wanted else self.armed - 1
            if client.on_held_up is not None:
                client.on_held_up()
            client.flush()
            self._linger_s = min(2 * self._linger_s, _LINGER_MAX_S)
        elif not is_wanted and self.last_flush > self._asked_by:
            if client.on_held_up is not None:  # Others don't send what a long task holds up.
                client.on_held_up()
                client.flush()
            self.armed = 0  # Others have sent since all that we were asked for.
            if self._is_wanted:
                self.armed = _ARMED_PERIODS  # Somebody has seen us armed, and relies on that.

    def read_until(self, end: float) -> int:
        """Look once for what has arrived, and obey it until time.monotonic() is ``end``.

        Returns how many messages it has obeyed. What is left to the kernel keeps the inbox
        readable. Does nothing where another thread reads, which tells the loop when it ends.
        """
        client, inbox = self.client, self.client.inbox
        if not client.io_lock.acquire(False):
            return 0
        count = 0
        try:
            while inbox.look():
                client._obey()
                count += 1
                if not inbox.arrived or time.monotonic() >= end:
                    break
            return count
        finally:
            client.io_lock.release()
            if client.turns.waiting:
                client.turns.pass_on()

    def read_lifeline(self) -> None:
        """Obey what the node has said on the lifeline, its end too."""
        client = self.client
        received, alive = client.lifeline.drain()
        for packed in received:
            message = frames.unpack(packed)
            rule = client.lifeline_rules.get(message[frames.KIND])
            if rule is not None:
                rule(*message[frames.FIELDS])
        if not alive and not client.closed:
            client.node_lost(how_it_left(client.directory, may_wait=client.inbox_loop is None))
            client.closed = True
