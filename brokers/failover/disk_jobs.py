"""Runs slow disk operations in a thread, and reports their results in the node's event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from ..objects.spill_thread import SpillThread

OnDone = Callable[[Exception | None], None]


class DiskJobs:
    """A queue of jobs that must not touch the node's state.

    Args:
        wake: interrupts the event loop's poll.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._thread = SpillThread()
        self.finished: deque[tuple[OnDone, Exception | None]] = deque()

    def run(self, job: Callable[[], None], done: OnDone) -> None:
        """Queue a job. serve() passes its exception, or None, to `done`."""

        def work() -> None:
            try:
                job()
            except Exception as error:
                self.finished.append((done, error))
            else:
                self.finished.append((done, None))
            self._wake()

        self._thread.run(work)

    def serve(self) -> None:
        while self.finished:
            done, error = self.finished.popleft()
            done(error)

    def close(self) -> None:
        self._thread.close()
