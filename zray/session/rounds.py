"""Rounds: some tasks of one function at a time, and the same again when all have ended.

What    That is the step of most programs that learn. Rounds notices it, and divides the next tasks
        among leased workers: one message to each, and one back. Through the node each task would
        wake it and the caller.
Never   reads a clock: workers say with their results how long tasks have taken. Sends anything.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from zray.protocol.limits import BATCH_TASKS, LEASED_TASK_US, WORTH_A_WORKER_US

if TYPE_CHECKING:
    from .batches import TaskClass
    from .leases import Leases

_STREAK = 3
_MESSAGES_MAX = 3
"""Who submits so slowly that a round leaves in more has its first tasks run meanwhile."""
_PAUSE_MIN, _PAUSE_MAX = 4, 1024
"""Rounds that go to the node after one that got no lease, or could not keep it."""


class Rounds:
    """The rounds of one process. Methods need the session's lock.

    Args:
        leases: of the process.
    """

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self.resources: Mapping[str, int] = {}
        """Set by the shell: all that the node has. Without them there are no rounds."""
        self.longest_us = math.inf
        """Of a round, for each worker. A longer one is for the node."""
        self.expected = 0
        """The next tasks are a round of so many, it seems: the first need not leave by itself."""
        self.is_awaited: Callable[[], bool] = bool
        """Set by the shell: whether the program waits, and so will see to what is in line."""
        self._task_class: TaskClass | None = None
        self._count = 0
        """Tasks since none was under way; more than a batch has where they are no round."""
        self._messages = 0
        self._was_divided = False
        self._streak = 0
        self._pause = _PAUSE_MIN

    def submitted(self, task_class: TaskClass, count: int) -> None:
        """Tasks leave together, in whatever way."""
        if not self._count:
            self._task_class, self._count, self._messages, self.expected = task_class, count, 1, 0
        elif task_class is self._task_class and self._messages < _MESSAGES_MAX:
            self._count += count
            self._messages += 1
        else:
            self._count = BATCH_TASKS

    def ended(self) -> None:
        """No task is under way any more."""
        task_class, count = self._task_class, self._count
        was_divided, self._was_divided, self._count = self._was_divided, False, 0
        if count < 2 or task_class is None or not self._parts_of(task_class, count, True):
            if self._streak > 0:
                self._streak = 0
            return
        if was_divided and not self._leases.count(task_class.shape):
            self._streak, self._pause = -self._pause, min(2 * self._pause, _PAUSE_MAX)
        else:
            self._streak += 1
            if was_divided and self._streak > _PAUSE_MAX // _PAUSE_MIN:
                self._pause = _PAUSE_MIN
        self.expected = count if self._streak >= _STREAK else 0

    def parts(self, task_class: TaskClass, count: int) -> list[slice]:
        """Divide the tasks of an expected round among workers; none where they are no round."""
        parts = self._parts_of(task_class, count, self.is_awaited())
        self._was_divided = parts > 0
        return [slice(count * at // parts, count * (at + 1) // parts) for at in range(parts)]

    def _parts_of(self, task_class: TaskClass, count: int, is_awaited: bool) -> int:
        """Return into how many parts so many tasks are divided; 0: they are for the node."""
        if not (1 < count < BATCH_TASKS and task_class.may_lease and self.resources):
            return 0
        if self._leases.threads or task_class.each_us > LEASED_TASK_US:
            return 0  # Of threads each waits for its own task.
        needs: dict[str, int] = task_class.spec.resources
        fit = (self.resources.get(name, 0) // units for name, units in needs.items() if units)
        workers = min(count, self._leases.most(task_class.shape, count), *fit)
        if not task_class.goes_together:
            return workers if workers == count else 0
        if not workers:
            return 0
        work_us = count * task_class.each_us
        share_us = work_us / workers
        if share_us > self.longest_us:
            return 0
        if share_us <= LEASED_TASK_US:
            return min(workers, 1 + int(work_us / WORTH_A_WORKER_US))
        # Who is free first gets the next part, which evens out what the tasks really take.
        return min(count, workers * math.ceil(share_us / LEASED_TASK_US)) if is_awaited else 0
