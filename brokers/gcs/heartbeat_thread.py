"""A helper thread that answers heartbeats while the GCS is blocked in a commit.

A commit can take seconds if it is large or the disk is busy. Without heartbeat replies the nodes'
leases would expire, so the nodes would pause their actors and eventually restart. Without
Raft's heartbeats, the voters would hold one election after another.

The thread runs only while the main thread is inside a commit, so the two never use the same state
at once. If the main thread hangs in anything other than disk I/O, the thread stops answering,
because a new GCS process would then do better.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable

from ..storage.sync_timer import SyncTimer

_STALL_S = 0.1
"""The thread takes over once a commit has lasted this long, well within an election timeout."""
_POLL_S = 0.02
_HANG_S = 10.0
"""The time after which a commit counts as hung, unless the process is in disk sleep. Some file
systems, such as FUSE, wait in another state."""


class HeartbeatThread:
    """A context manager around a commit, which answers heartbeats if the commit is slow.

    Args:
        answer: answers the pending heartbeats quickly. It receives the monotonic time in seconds.
    """

    def __init__(self, answer: Callable[[float], None]) -> None:
        self._answer = answer
        self.timer = SyncTimer()
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gcs-relief", daemon=True)
        self._thread.start()

    def __enter__(self) -> None:
        """Mark the start of a commit. The main thread must touch no other state until its end."""
        self.timer.__enter__()

    def __exit__(self, *_error: object) -> None:
        """Mark the end of the commit, and wait until a running call of `answer` has returned."""
        with self._lock:
            self.timer.__exit__()

    def _run(self) -> None:
        running_s = 0.0
        while not self._stopped.wait(max(_POLL_S, _STALL_S - running_s)):
            with self._lock:
                now = time.monotonic()
                running_s = self.timer.running_s(now)
                if running_s >= _STALL_S and (running_s < _HANG_S or _is_in_disk_wait()):
                    self._answer(now)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()


def _is_in_disk_wait() -> bool:
    """Return whether any thread is in uninterruptible disk sleep; True without /proc.

    The main thread may be waiting for a lock of the thread that writes checkpoints.
    """
    with contextlib.suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with open(f"/proc/self/task/{thread}/stat", "rb") as stat:
                if stat.read().rpartition(b")")[2].split()[0] == b"D":
                    return True
        return False
    return True
