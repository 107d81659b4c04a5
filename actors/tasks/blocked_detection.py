"""Detects from CPU usage that a worker is blocked although no task thread is in get().

Code may await a ref, wait for its future, or join a thread that calls get(). Such a wait is hidden
inside an event loop or a lock. But a blocked process uses no CPU, so a thread samples the CPU time
for as long as any result is awaited. A wait shorter than FIRST_SAMPLE_S only sets a flag.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from zray.net.retry import start_thread

FIRST_LOOK_S = 0.001
_BUSY_LOOK_S = 0.008
"""The longest sampling interval for a busy process, which may block at any moment."""
_IDLE_LOOK_S = 0.05
"""The longest sampling interval for a blocked process, which usually reports its resumption."""
_IDLE_SHARE = 0.25
"""The CPU share below which a process counts as blocked. The sampling itself uses some."""
_STAY_S = 5.0


def demand_s() -> float:
    """Return this process's CPU time, plus the time that its main thread waited for a CPU."""
    used_s = time.process_time()
    try:
        with open("/proc/self/schedstat", "rb", buffering=0) as file:
            _running_ns, runnable_ns, *_rest = file.read().split()
            return used_s + int(runnable_ns) / 1e9
    except (OSError, ValueError):
        return used_s  # On a busy machine, the process may then appear to be blocked.


class Idleness:
    """Decides from samples of CPU demand whether a process is blocked.

    Args:
        now: the time on any clock, in seconds.
        demand_s: the CPU time that the process has used or has been waiting for.
    """

    def __init__(self, now: float, demand_s: float) -> None:
        self.waits = False
        self.pause_s = FIRST_LOOK_S
        """The time until the next sample."""
        self._seen = (now, demand_s)

    def look(self, now: float, demand_s: float) -> bool:
        """Return whether the process has been blocked since the last sample."""
        last_time, last_demand_s = self._seen
        passed, used = now - last_time, demand_s - last_demand_s
        self._seen = (now, demand_s)
        is_blocked = used < passed * _IDLE_SHARE
        if is_blocked != self.waits:
            self.waits, self.pause_s = is_blocked, FIRST_LOOK_S
        self.pause_s = min(self.pause_s * 2, _IDLE_LOOK_S if is_blocked else _BUSY_LOOK_S)
        return is_blocked


class Lender:
    """Samples this process while a result is awaited, and reports when it blocks or resumes.

    Args:
        is_awaited: returns whether any result is awaited.
        changed: called when `is_idle` changes, by the sampling thread or the resuming thread.
    """

    def __init__(self, is_awaited: Callable[[], bool], changed: Callable[[], None]) -> None:
        self.is_idle = False
        self._is_awaited = is_awaited
        self._changed = changed
        self._wanted = threading.Event()
        self._resumed = threading.Event()
        self._lock = threading.Lock()
        self._runs = False

    def awaits(self) -> None:
        """Start sampling, because a result is now awaited (any thread)."""
        # A sample between two tasks may have left `is_idle` set, with no CPU to release.
        self.resumes()
        if self._wanted.is_set():
            return
        self._wanted.set()
        if not self._runs:
            with self._lock:
                if not self._runs:
                    self._runs = True
                    thread = threading.Thread(target=self._watch, name="zray-lender", daemon=True)
                    start_thread(thread)

    def resumes(self) -> None:
        """Record that a waiter has resumed (any thread)."""
        if self.is_idle:
            self._set(False)
            self._resumed.set()

    def _set(self, idle: bool) -> None:
        if self.is_idle != idle:
            self.is_idle = idle
            self._changed()

    def _watch(self) -> None:
        while True:
            if not self._wanted.wait(_STAY_S):
                with self._lock:
                    if not self._wanted.is_set():
                        self._runs = False
                        return
            self._look()

    def _look(self) -> None:
        self._wanted.clear()
        detector = Idleness(time.monotonic(), demand_s())
        while self._is_awaited():
            if self._resumed.wait(detector.pause_s):
                self._resumed.clear()
                detector = Idleness(time.monotonic(), demand_s())
            else:
                self._set(detector.look(time.monotonic(), demand_s()))
        self._set(False)
