"""Batches the tasks whose dependencies have just resolved.

Consecutive tasks with the same class and inputs form a batch, so a thousand tasks that waited for a
thousand others leave in a few messages. A task is removed only after its batch exists, so an
interrupted flush can be repeated.
"""

from collections.abc import Callable, Iterator
from itertools import repeat

from zray.interrupts.atomic import run_all
from zray.protocol import knobs
from zray.protocol.limits import BATCH_BYTES_MAX, BATCH_TASKS_MAX

from .batches import Inputs, TaskClass

_DEPTHS = knobs.tunes(16, tiny=2)
"""The dependency depths that get separate blocks. A chain of thousands would gain nothing."""


ReadyTask = tuple[TaskClass, bytes, object, Inputs]
"""A resolved task: its class, arguments, keepalive references and stored inputs."""


class ReadyTasks(dict[int, ReadyTask]):
    """The resolved tasks of one process, by number."""

    def batches(self) -> Iterator[tuple[int, list[ReadyTask]]]:
        """Yield the first number and the tasks of each batch. The caller must remove() it."""
        for first in sorted(self):
            head = self.get(first)
            if head is None:
                continue
            task_class, arguments, _keepalive, inputs = head
            tasks, nbytes = [head], len(arguments)
            for task in map(self.get, range(first + 1, first + task_class.batch_size)):
                if task is None or nbytes >= BATCH_BYTES_MAX:
                    break
                next_class, next_arguments, _keepalive, next_inputs = task
                if next_class is not task_class or next_inputs != inputs:
                    break
                tasks.append(task)
                nbytes += len(next_arguments)
            yield first, tasks

    def remove(self, first: int, count: int) -> None:
        run_all(map(self.pop, range(first, first + count), repeat(None)))  # Atomic.


class TaskNumberBlocks:
    """Assigns numbers to waiting tasks so that those that resolve together are consecutive.

    A batch needs consecutive numbers. Among many calls f(f(f(x))), those at the same depth resolve
    together, so each function and depth draws from its own block of numbers.

    Args:
        take_numbers: reserves a block of numbers and returns the first.
    """

    def __init__(self, take_numbers: Callable[[int], int]) -> None:
        self._take_numbers = take_numbers
        self._blocks: dict[tuple[int, int], tuple[int, int]] = {}
        """The next number and the remaining count, by task class and depth."""

    def release(self, class_number: int) -> None:
        for depth in range(_DEPTHS):
            self._blocks.pop((class_number, depth), None)

    def take(self, task_class: TaskClass, depth: int) -> int:
        """Return a number for a task at this dependency depth."""
        key = (task_class.number, depth % _DEPTHS)
        number, remaining = self._blocks.get(key, (0, 0))
        if not remaining:
            number, remaining = self._take_numbers(BATCH_TASKS_MAX), BATCH_TASKS_MAX
        self._blocks[key] = number + 1, remaining - 1
        return number
