"""Tasks that have waited for their arguments, and are about to leave.

What    ReadyTasks has them by number. batches() puts those that follow each other, and are alike,
        together: a thousand tasks that wait for a thousand others leave as a few messages.
        HeldNumbers sees to it that they do follow each other.
Never   forgets a task by itself: whoever is cut off while it makes a batch comes again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat

from zray.interrupts.atomic import run_all
from zray.protocol.ids import ObjectId
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX

from .batches import TaskClass

_LEVELS = 16
"""So many have numbers of their own: a chain may have thousands, and gains nothing by it."""


ReadyTask = tuple[TaskClass, bytes, object, Sequence[ObjectId]]
"""A task with all its arguments: its class, these, what they need alive, and its inputs."""


class ReadyTasks(dict[int, ReadyTask]):
    """Those of one process, by number."""

    def batches(self) -> Iterator[tuple[int, list[ReadyTask]]]:
        """Yield the first number and all tasks of each batch; left() is to be said of each."""
        for first in sorted(self):
            head = self.get(first)
            if head is None:
                continue
            task_class, arguments, _keep, inputs = head
            tasks, nbytes = [head], len(arguments)
            for task in map(self.get, range(first + 1, first + task_class.together)):
                if task is None or nbytes >= BATCH_BYTES_MAX:
                    break
                its_class, its_arguments, _keep, its_inputs = task
                if its_class is not task_class or its_inputs != inputs:
                    break
                tasks.append(task)
                nbytes += len(its_arguments)
            yield first, tasks

    def left(self, first: int, count: int) -> None:
        """So many tasks from this one on are in a batch."""
        run_all(map(self.pop, range(first, first + count), repeat(None)))  # Atomic.


class HeldNumbers:
    """Numbers for tasks that wait for others.

    A batch has consecutive numbers, and tasks leave in batches where they become ready together: of
    many f(f(f(x))) those in the middle do. So each level of such calls has numbers of its own.

    Args:
        take_numbers: returns the first of so many fresh ones.
    """

    def __init__(self, take_numbers: Callable[[int], int]) -> None:
        self._take_numbers = take_numbers
        self._blocks: dict[tuple[int, int], tuple[int, int]] = {}
        """The next number, and how many are left, by function and level."""

    def take(self, task_class: TaskClass, level: int) -> int:
        """Return a number for a task that waits behind so many others."""
        key = (task_class.number, level % _LEVELS)
        number, left = self._blocks.get(key, (0, 0))
        if not left:
            number, left = self._take_numbers(BATCH_TASKS_MAX), BATCH_TASKS_MAX
        self._blocks[key] = number + 1, left - 1
        return number
