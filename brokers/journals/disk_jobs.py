"""Runs slow disk operations in a thread, and reports their results in the node's event loop."""

from collections.abc import Callable
from functools import partial

from ..objects.spill_thread import SpillThread
from ..processes.futures import Future
from ..processes.loop import Loop
from ..storage.sync_timer import SyncTimer


class DiskJobs:
    """A queue of jobs that must not touch the node's state."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._thread = SpillThread()
        self.timer = SyncTimer()

    async def run(self, job: Callable[[], None]) -> None:
        """Run a job after the earlier ones. Its exception propagates."""
        finished: Future[None] = Future()

        def work() -> None:
            try:
                with self.timer:
                    job()
            except Exception as error:
                self._loop.call_from_thread(partial(finished.complete, error=error))
            else:
                self._loop.call_from_thread(finished.complete)

        self._thread.run(work)
        await finished

    def close(self) -> None:
        self._thread.close()
