"""Whether what runs in a worker waits, where no thread of it waits in get.

What    Code that awaits a ref, or waits for its future, or for a thread of its own that does, hides
        its wait in an event loop or a lock. But a process that waits uses no CPU: Idleness judges
        by that, Lender looks as long as something is awaited, and tells the host.
Never   looks while nothing is awaited, or asks more of a call that takes less than FIRST_LOOK_S
        than to set a flag.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from zray.net.retry import start_thread

FIRST_LOOK_S = 0.001
_BUSY_LOOK_S = 0.008
"""Between looks at a process that runs: it may begin to wait at any moment."""
_IDLE_LOOK_S = 0.05
"""Between looks at one that waits: where it goes on it says so, mostly."""
_IDLE_SHARE = 0.25
"""Of a CPU: whoever uses less waits. To wake up and to look costs some, too."""
_STAY_S = 5.0


def demand_s() -> float:
    """Return the CPU time of this process, and how long its main thread was ready and had none."""
    used_s = time.process_time()
    try:
        with open("/proc/self/schedstat", "rb", buffering=0) as file:
            _running_ns, runnable_ns, *_rest = file.read().split()
            return used_s + int(runnable_ns) / 1e9
    except (OSError, ValueError):
        return used_s  # The system does not tell: on a busy machine a process may seem to wait.


class Idleness:
    """Says from the CPU time of a process whether it waits.

    Args:
        now: seconds of any clock.
        demand_s: CPU time that the process has used, or would have if it had been given it.
    """

    def __init__(self, now: float, demand_s: float) -> None:
        self.waits = False
        self.pause_s = FIRST_LOOK_S
        """Until the next look."""
        self._seen = (now, demand_s)

    def look(self, now: float, demand_s: float) -> bool:
        """Return whether the process has waited since the last look."""
        last_time, last_demand_s = self._seen
        passed, used = now - last_time, demand_s - last_demand_s
        self._seen = (now, demand_s)
        waits = used < passed * _IDLE_SHARE
        if waits != self.waits:
            self.waits, self.pause_s = waits, FIRST_LOOK_S
        self.pause_s = min(self.pause_s * 2, _IDLE_LOOK_S if waits else _BUSY_LOOK_S)
        return waits


class Lender:
    """Looks whether this process waits, while something is awaited.

    Args:
        is_awaited: whether anything is.
        changed: called when ``is_idle`` has changed, by the thread that looks or by who goes on.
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
        """Something is awaited from now on (any thread)."""
        # A look may have found it idle between two tasks, when there was nothing to lend.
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
        """Somebody who awaited something runs on (any thread)."""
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
        idleness = Idleness(time.monotonic(), demand_s())
        while self._is_awaited():
            if self._resumed.wait(idleness.pause_s):
                self._resumed.clear()
                idleness = Idleness(time.monotonic(), demand_s())
            else:
                self._set(idleness.look(time.monotonic(), demand_s()))
        self._set(False)
