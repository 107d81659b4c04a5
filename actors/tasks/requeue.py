"""Returns leased tasks to their submitter if they are stuck behind a long task.

The I/O thread checks regularly which task is running. While a long one runs, it reads the transport
at growing intervals and returns whatever has arrived. Tasks from the node are not returned, because
the node steals those itself (STEAL_REQUEST).
"""

import time
from collections.abc import Callable

from zray.protocol import knobs, messages
from zray.protocol.limits import LEASED_TASK_US

from ..process.worker_process import WorkerProcess
from .cancellation import TaskInterrupter

_LONG_S = 2 * LEASED_TASK_US / 1e6
_PAUSE_MAX_S = knobs.tunes(0.25)
"""The longest pause between two checks for tasks behind a long one."""


class LongTaskMonitor:
    """Watches one worker for long leased tasks.

    Args:
        interrupts: the source of the running task.
        release: unclaims the items after the running task.
    """

    def __init__(
        self, context: WorkerProcess, interrupts: TaskInterrupter, release: Callable[[], None]
    ) -> None:
        self._context = context
        self._interrupts = interrupts
        self._release = release
        self._seen: tuple[bytes, int] | None = None
        """The task that was running at the last tick."""
        self._since = 0.0
        """The time at which that task was first seen."""

    def tick(self) -> None:
        """Requeue the waiting tasks if the same task has run for too long (I/O thread)."""
        runtime, queue = self._context.runtime, self._context.queue
        task, now = self._running_task(), time.monotonic()
        if task != self._seen:
            self._seen, self._since = task, now
        if task is None:
            return
        if now - self._since < _LONG_S:
            runtime.timers.arm_late()  # It may turn out long, so check again.
            return
        runtime.timers.tick_in(min(now - self._since, _PAUSE_MAX_S))
        runtime.receiver.read_pending()
        self._release()
        with queue.lock:  # The submitter needs the returns of one batch in order.
            work = queue.running
            if work is not None and work.direct:
                low, high = queue.requeue_unstarted(work)
                if low < high:
                    self.return_tasks(work.client, work.first, low, high)
        for queued in queue.requeue_queued():
            self.return_tasks(queued.client, queued.first, 0, queued.count)
        if runtime.session.outbox:
            runtime.sender.flush()

    def _running_task(self) -> tuple[bytes, int] | None:
        """Return the client and number of the running leased task, or None."""
        work, running = self._context.queue.running, self._interrupts.running
        if work is None or not work.direct:
            return None
        return work.client, running.current_number() if running is not None else 0

    def return_tasks(self, client: bytes, first: int, low: int, high: int) -> None:
        runtime = self._context.runtime
        with runtime.lock:
            runtime.session.outbox.message(client, messages.TasksReturned(first, low, high))
