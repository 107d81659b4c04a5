"""The items of a range that the main thread has claimed in one step, and its progress.

If an item takes long, the I/O thread sends the finished results and unclaims the remaining items.
"""

from collections.abc import Sequence
from typing import Any

from zray.client.task_context import Execution

from ..work_queue import TaskRange


class ClaimedRange:
    """The items [low, high) of a range. Other threads must hold the queue's lock to read it."""

    __slots__ = (
        "batch",
        "batch_low",
        "calls",
        "high",
        "item",
        "low",
        "outcomes",
        "running",
        "sent",
        "values",
        "work",
    )

    def __init__(
        self, work: TaskRange, running: Execution, low: int, high: int, started: float
    ) -> None:
        self.work = work
        self.running = running
        self.low = low
        """The first item whose outcome is unsent. For a map, the first item of `values`."""
        self.high = high
        self.item = low
        """For calls: the item that is running, or that runs next if `high` allows it."""
        running.started_at = started
        self.outcomes: list[bytes] = []
        self.values: list[Any] = []
        """For a map: the return values of the items from `low` on."""
        self.sent = 0
        """The number of those values that were sent."""
        self.batch: list[Any] | None = None
        """For a map: the list that is being iterated. Truncating it ends the iteration early."""
        self.batch_low = 0
        self.calls: Sequence[bytes] = []
        """For calls: the arguments of all items of the batch."""

    @property
    def at(self) -> int:
        """The index of the running item."""
        return self.item if self.batch is None else self.low + len(self.values)

    def truncate(self) -> int | None:
        """End the step after the running item, and return the first item that will not start.

        Return None if there is none, or if the main thread has advanced meanwhile and will unclaim
        the rest itself. That thread writes its position and then reads `high`, and this method does
        the reverse, so at least one sees the other's write (as in Dekker's algorithm).
        """
        high = self.at + 1
        if high >= self.high:
            return None
        self.high = high
        if self.batch is not None:
            del self.batch[high - self.batch_low :]
        return high if self.at < high else None

    def take(self, count: int) -> list[bytes]:
        """Remove and return the first `count` outcomes."""
        outcomes = self.outcomes[:count]
        del self.outcomes[:count]
        return outcomes

    @property
    def finished_count(self) -> int:
        """The number of outcomes of the items before the running one."""
        return (self.item - self.low) * max(1, self.work.task_class.returns)
