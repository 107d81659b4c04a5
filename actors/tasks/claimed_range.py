"""The items of a range that were claimed together.

What    A Step says which item runs, what came of those before it, and how far the main thread goes
        on. Where an item takes long, another thread sends what has ended, and lets go of the rest.
Never   runs anything, or sends.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zray.client.task_context import Execution

from ..work_queue import TaskRange


class Step:
    """Items [low, high) of a range. The queue's lock is held by who reads it in another thread."""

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
        "started",
        "values",
        "work",
    )

    def __init__(
        self, work: TaskRange, running: Execution, low: int, high: int, started: float
    ) -> None:
        self.work = work
        self.running = running
        self.low = low
        """The first item that nothing was sent of; of a map, the first of ``values``."""
        self.high = high
        self.item = low
        """Of calls: the one that runs, or is about to unless ``high`` says otherwise."""
        self.started = started
        self.outcomes: list[bytes] = []
        self.values: list[Any] = []
        """Of a map: what the items from ``low`` on returned."""
        self.sent = 0
        """So many of them were sent."""
        self.batch: list[Any] | None = None
        """Of a map: the items that are gone through; cut short, the going ends earlier."""
        self.batch_low = 0
        self.calls: Sequence[bytes] = []
        """Of calls: the arguments of all items of the range's batch."""

    @property
    def at(self) -> int:
        """The item that runs."""
        return self.item if self.batch is None else self.low + len(self.values)

    def stop_behind(self) -> int | None:
        """End the step behind the running item; returns the first of those that never begin.

        None: there are none, or the main thread has gone on meanwhile and lets go of them itself.
        It says where it is before it looks how far to go, and here it is the other way round: one
        of the two sees what the other has done.
        """
        high = self.at + 1
        if high >= self.high:
            return None
        self.high = high
        if self.batch is not None:
            del self.batch[high - self.batch_low :]
        return high if self.at < high else None

    def take(self, count: int) -> list[bytes]:
        """Return the first outcomes, which are about to be sent, and forget them."""
        outcomes = self.outcomes[:count]
        del self.outcomes[:count]
        return outcomes

    @property
    def ended(self) -> int:
        """How many outcomes there are of items before the running one."""
        return (self.item - self.low) * max(1, self.work.task_class.returns)
