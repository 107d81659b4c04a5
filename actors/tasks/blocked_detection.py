"""Detects from CPU usage that a worker is blocked although no task thread is in get().

Code may await a ref, wait for its future, or join a thread that calls get(). Such a wait is hidden
inside an event loop or a lock. But a blocked process uses no CPU, so a thread samples the CPU time
for as long as any result is awaited. A wait shorter than FIRST_SAMPLE_S only sets a flag.
"""

import threading
import time
from collections.abc import Callable

from zray.net.retry import start_thread

FIRST_SAMPLE_S = 0.001
_BUSY_SAMPLE_S = 0.008
"""The longest sampling interval for a busy process, which may block at any moment."""
_IDLE_SAMPLE_S = 0.05
"""The longest sampling interval for a blocked process, which usually reports its resumption."""
_IDLE_SHARE = 0.25
"""The CPU share below which a process counts as blocked. The sampling itself uses some."""
_THREAD_IDLE_S = 5.0


def demand_s() -> float:
    """Return this process's CPU time, plus the time that its main thread waited for a CPU."""
    used_s = time.process_time()
    try:
        with open("/proc/self/schedstat", "rb", buffering=0) as file:
            _running_ns, runnable_ns, *_rest = file.read().split()
            return used_s + int(runnable_ns) / 1e9
    except OSError, ValueError:
        return used_s  # On a busy machine, the process may then appear to be blocked.


class IdleDetector:
    """Decides from samples of CPU demand whether a process is blocked.

    Args:
        now: the time on any clock, in seconds.
        demand_s: the CPU time that the process has used or has been waiting for.
    """

    def __init__(self, now: float, demand_s: float) -> None:
        self.is_blocked = False
        self.pause_s = FIRST_SAMPLE_S
        """The time until the next sample."""
        self._last_sample = (now, demand_s)

    def sample(self, now: float, demand_s: float) -> bool:
        """Return whether the process has been blocked since the last sample."""
        last_time, last_demand_s = self._last_sample
        passed, used = now - last_time, demand_s - last_demand_s
        self._last_sample = (now, demand_s)
        is_blocked = used < passed * _IDLE_SHARE
        if is_blocked != self.is_blocked:
            self.is_blocked, self.pause_s = is_blocked, FIRST_SAMPLE_S
        self.pause_s = min(self.pause_s * 2, _IDLE_SAMPLE_S if is_blocked else _BUSY_SAMPLE_S)
        return is_blocked


class BlockedNotifier:
    """Samples this process while a result is awaited, and reports when it blocks or resumes.

    Args:
        is_awaited: returns whether any result is awaited.
        changed: called when `is_idle` changes, by the sampling thread or the resuming thread.
    """

    def __init__(self, is_awaited: Callable[[], bool], changed: Callable[[], None]) -> None:
        self.is_idle = False
        self._is_awaited = is_awaited
        self._changed = changed
        self._sampling_requested = threading.Event()
        self._resumed = threading.Event()
        self._lock = threading.Lock()
        self._has_thread = False

    def on_awaited(self) -> None:
        """Start sampling, because a result is now awaited (any thread)."""
        # A sample between two tasks may have left `is_idle` set, with no CPU to release.
        self.on_resumed()
        if self._sampling_requested.is_set():
            return
        self._sampling_requested.set()
        if not self._has_thread:
            with self._lock:
                if not self._has_thread:
                    self._has_thread = True
                    thread = threading.Thread(target=self._watch, name="zray-lender", daemon=True)
                    start_thread(thread)

    def on_resumed(self) -> None:
        """Record that a waiter has resumed (any thread)."""
        if self.is_idle:
            self._set_idle(False)
            self._resumed.set()

    def _set_idle(self, idle: bool) -> None:
        if self.is_idle != idle:
            self.is_idle = idle
            self._changed()

    def _watch(self) -> None:
        while True:
            if not self._sampling_requested.wait(_THREAD_IDLE_S):
                with self._lock:
                    if not self._sampling_requested.is_set():
                        self._has_thread = False
                        return
            self._sample_while_awaited()

    def _sample_while_awaited(self) -> None:
        self._sampling_requested.clear()
        detector = IdleDetector(time.monotonic(), demand_s())
        while self._is_awaited():
            if self._resumed.wait(detector.pause_s):
                self._resumed.clear()
                detector = IdleDetector(time.monotonic(), demand_s())
            else:
                self._set_idle(detector.sample(time.monotonic(), demand_s()))
        self._set_idle(False)
