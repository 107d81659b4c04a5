"""The thread that does the store's disk I/O, so that the node's event loop never blocks on it.

Jobs must not touch the node's state. The node applies their results in its own thread.
"""

import threading
from collections import deque
from collections.abc import Callable

_CLOSE_S = 5.0


class SpillThread:
    """Runs jobs in order, in a thread that starts with the first job."""

    def __init__(self) -> None:
        self._jobs: deque[Callable[[], None]] = deque()
        self._signal = threading.Semaphore(0)
        self._thread: threading.Thread | None = None

    def run(self, job: Callable[[], None]) -> None:
        """Queue a job. If the node has reached its limit of threads, the caller runs the job."""
        if self._thread is None:
            thread = threading.Thread(target=self._work, name="zray-spill", daemon=True)
            try:
                thread.start()
            except RuntimeError:
                job()
                return
            self._thread = thread
        self._jobs.append(job)
        self._signal.release()

    def _work(self) -> None:
        while True:
            self._signal.acquire()
            if not self._jobs:
                return
            self._jobs.popleft()()

    def close(self) -> None:
        """Drop the queued jobs, and wait for the running one."""
        if self._thread is not None:
            self._jobs.clear()
            self._signal.release()
            self._thread.join(_CLOSE_S)
