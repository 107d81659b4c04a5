"""A helper thread that answers heartbeats while the GCS is blocked in a commit.

A commit can take seconds if it is large or the disk is busy. Without heartbeat replies the nodes'
leases would expire, so the nodes would pause their actors and eventually restart.

The thread runs only while the main thread is inside a commit, so the two never use the same state
at once. If the main thread hangs in anything other than disk I/O, the thread stops answering,
because a new GCS process would then do better.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

_STALL_S = 0.2
_HANG_S = 2.0
"""The time after which a commit that is not waiting for the disk counts as hung."""


class HeartbeatThread:
    """A context manager around a commit, which answers heartbeats if the commit is slow.

    Args:
        answer: answers the pending heartbeats quickly. It receives the monotonic time in seconds.
    """

    def __init__(self, answer: Callable[[float], None]) -> None:
        self._answer = answer
        self._commit_started_at: float | None = None
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gcs-relief", daemon=True)
        self._thread.start()

    def __enter__(self) -> None:
        """Mark the start of a commit. The main thread must touch no other state until its end."""
        self._commit_started_at = time.monotonic()

    def __exit__(self, *_error: object) -> None:
        """Mark the end of the commit, and wait until a running call of `answer` has returned."""
        with self._lock:
            self._commit_started_at = None

    def _run(self) -> None:
        while not self._stopped.wait(_STALL_S / 2):
            since = self._commit_started_at
            if since is None or time.monotonic() - since < _STALL_S:
                continue
            with self._lock:
                now = time.monotonic()
                if self._commit_started_at == since and (
                    now - since < _HANG_S or _is_in_disk_wait()
                ):
                    self._answer(now)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()


def _is_in_disk_wait() -> bool:
    """Return whether the main thread is in uninterruptible disk sleep; True without /proc."""
    try:
        with open("/proc/self/stat", "rb") as stat:
            return stat.read().rpartition(b")")[2].split()[0] == b"D"
    except OSError:
        return True
