"""A long task of a lease holder: what lies behind it goes back, for another worker or the node.

What    The background thread looks now and then which task runs. While a long one does, it
        reads the inbox at each look, ever more rarely, and gives back what has come.
Never   gives back what the node has sent: the node takes that back itself (RECLAIM).
"""

from __future__ import annotations

import time
from collections.abc import Callable

from zray.protocol import messages
from zray.protocol.limits import LEASED_TASK_US

from ..process.worker_process import Worker
from .cancellation import Interrupts

_LONG_S = 2 * LEASED_TASK_US / 1e6
_PAUSE_MAX_S = 0.25


class LongTasks:
    """Those of one worker.

    Args:
        workplace: of the worker.
        interrupts: knows what runs.
        release: lets go of what was claimed together with the running task.
    """

    def __init__(
        self, workplace: Worker, interrupts: Interrupts, release: Callable[[], None]
    ) -> None:
        self._workplace = workplace
        self._interrupts = interrupts
        self._release = release
        self._seen: tuple[bytes, int] | None = None
        """What ran at the last look."""
        self._since = 0.0
        """When that was seen first."""

    def look(self) -> None:
        """See for how long the same task has run (background thread)."""
        runtime, queue = self._workplace.runtime, self._workplace.queue
        runs, now = self._runs(), time.monotonic()
        if runs != self._seen:
            self._seen, self._since = runs, now
        if runs is None:
            return
        if now - self._since < _LONG_S:
            runtime.timers.arm_late()  # It may be long: look again.
            return
        runtime.timers.tick_in(min(now - self._since, _PAUSE_MAX_S))
        runtime.receiver.read_pending()
        self._release()
        work = queue.running
        if work is not None and work.direct:
            low, high = queue.give_back(work)
            if low < high:
                self._tell(work.client, work.first, low, high)
        for queued in queue.give_back_queued():
            self._tell(queued.client, queued.first, 0, queued.count)
        if runtime.session.outbox:
            runtime.sender.flush()

    def _runs(self) -> tuple[bytes, int] | None:
        """Return whose task runs for a lease holder, and its number."""
        work, running = self._workplace.queue.running, self._interrupts.running
        if work is None or not work.direct:
            return None
        return work.client, running.at() if running is not None else 0

    def _tell(self, client: bytes, first: int, low: int, high: int) -> None:
        runtime = self._workplace.runtime
        with runtime.lock:
            runtime.session.outbox.message(client, messages.GIVEN_BACK, first, low, high)
