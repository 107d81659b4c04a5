"""Polls for a moment before sleeping, because waking a sleeping core costs more than a call.

This is the adaptive halt polling of Linux's virtual CPUs, in user space. It must cost nothing when
it does not help:

- A thread spins only if its previous wait was short, so an idle process never does.
- It does not spin while the machine has more runnable threads than CPUs. A sleeper then reacts
  sooner than a spinner, because the kernel lets it preempt.
- It yields its core and the GIL between two polls, so any runnable thread goes first. If one keeps
  them for a whole time slice, the machine counts as busy too. Each such pause is longer.
- After a spin in vain it skips the next ones, and twice as many each time.
"""

import os
import time
from collections.abc import Callable

from zray.host.syscalls import libc
from zray.protocol import knobs

SPIN_S = 100e-6
"""The longest spin."""
SHORT_WAIT_S = 0.001
"""The longest wait after which the next one may spin."""
TIME_SLICE_S = 0.001
"""A yield that takes this long has met a thread that computes."""
_SKIPS_MAX = knobs.tunes(64)
"""The cap of the exponential backoff after spins in vain."""
_PAUSE_MIN_S = 0.002
_PAUSE_MAX_S = knobs.tunes(1.0)
"""The cap of the pause on a busy machine."""
_CALM_HITS = 200
"""The successful spins after which the pause is short again."""
_LOAD_INTERVAL_S = 0.02
"""The time for which a reading of the machine's load holds."""

Events = list[tuple[int, int]]
_now = time.monotonic
_CPUS = os.cpu_count() or 1


class SpinPolicy:
    """Decides whether a wait begins with a spin. It reads no clock."""

    __slots__ = ("_hits", "_pause_s", "_skips", "load_due_at", "paused_until", "skips_left")

    def __init__(self) -> None:
        self.skips_left = 1
        """The number of short waits that must pass before the next spin."""
        self.paused_until = self.load_due_at = 0.0
        self._skips = self._hits = 0
        self._pause_s = _PAUSE_MIN_S

    def may_spin(self, now: float, is_overloaded: Callable[[], bool]) -> bool:
        if self.skips_left or now < self.paused_until:
            return False
        if now >= self.load_due_at:
            if is_overloaded():
                self.on_busy(now)
                return False
            self.load_due_at = now + _LOAD_INTERVAL_S
        return True

    def on_hit(self) -> None:
        """Record that a spin has ended with an event."""
        self._skips = 0
        self._hits += 1

    def on_miss(self) -> None:
        """Record that a spin has used up its time."""
        self._skips = min(2 * self._skips + 1, _SKIPS_MAX)
        self.skips_left = self._skips

    def on_busy(self, now: float) -> None:
        """Record that other threads need the cores or the GIL."""
        was_calm, self._hits = self._hits >= _CALM_HITS, 0
        self._pause_s = _PAUSE_MIN_S if was_calm else min(4 * self._pause_s, _PAUSE_MAX_S)
        self.paused_until = now + self._pause_s

    def on_slept(self, waited_s: float) -> None:
        """Record the length of a wait that has slept."""
        if waited_s > SHORT_WAIT_S:
            self.skips_left = self.skips_left or 1
        elif self.skips_left:
            self.skips_left -= 1


def _is_overloaded() -> bool:
    """Return whether the machine has more runnable threads than CPUs, if its kernel says so."""
    try:
        with open("/proc/loadavg", "rb", buffering=0) as file:
            *_averages, threads, _last_pid = file.read(128).split()
        running, _total = threads.split(b"/")
        return int(running) > _CPUS
    except OSError, ValueError:
        return False


def spinning(poll: Callable[[float], Events]) -> Callable[[float], Events]:
    """Return a replacement for epoll.poll that spins first. One thread at a time may call it."""
    policy = SpinPolicy()
    # Some releases of Python hold the GIL in os.sched_yield().
    yield_core = libc().sched_yield

    def poll_after_spin(timeout_s: float) -> Events:
        if not timeout_s:
            return poll(0.0)
        began = now = _now()
        if policy.may_spin(now, _is_overloaded):
            while not (events := poll(0.0)):
                if now - began > SPIN_S:
                    policy.on_miss()
                    break
                yield_core()
                before, now = now, _now()
                if now - before > TIME_SLICE_S:
                    policy.on_busy(now)
                    break
            else:
                policy.on_hit()
                return events
        events = poll(max(0.0, timeout_s - (now - began)) if timeout_s > 0 else timeout_s)
        policy.on_slept(_now() - began)
        return events

    return poll_after_spin
