"""Estimates how many queued tasks are worth new nodes.

A backlog is discounted by the tasks that the running workers will finish before a node can arrive.
The rest is shared out so that each new worker is busy for at least as long as its node took to
start.

That forecast assumes that no more tasks arrive. A program that works in rounds refills its queue,
so the queue always looks short and never empties. If a backlog outlasts its forecast, it is a
standing queue, and the workers are doubled until it is gone.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from math import ceil

from zray.protocol.autoscaling import Backlog, Demand, Shape

_GAP_S = 3.0
"""A backlog's age is reset once its queue has been empty for this many seconds."""
_GROWTH = 1.1
"""If the workers grow by this factor, the queue gets a new forecast."""


@dataclass(slots=True)
class _Queue:
    since: float
    running: int
    seen_at: float


class BacklogEstimator:
    """The history of each shape's queue."""

    def __init__(self) -> None:
        self._queues: dict[Shape, _Queue] = {}
        self._planned: dict[Shape, int] = {}
        """The running and additional workers of the last estimate."""

    def demands(
        self, backlogs: Iterable[Backlog], start_delay_s: Callable[[Shape], float], now: float
    ) -> list[Demand]:
        """Return the number of additional workers for each shape."""
        by_shape: defaultdict[Shape, list[Backlog]] = defaultdict(list)
        for backlog in backlogs:
            by_shape[backlog.shape].append(backlog)
        demands, planned, self._planned = list[Demand](), self._planned, {}
        for shape, parts in by_shape.items():
            if queued := sum(each.queued for each in parts):
                task_s = sum(each.queued * each.task_s for each in parts) / queued
                total = Backlog(shape, queued, sum(each.running for each in parts), task_s)
                workers = self._workers(total, start_delay_s(shape), now)
                if not any(each.is_measured for each in parts):
                    # The duration is only a lower bound until a task finishes, so keep the plan.
                    workers = max(workers, min(queued, planned.get(shape, 0) - total.running))
                self._planned[shape] = total.running + workers
                demands.append(Demand((shape,), workers))
        self._queues = {k: each for k, each in self._queues.items() if now - each.seen_at < _GAP_S}
        return [each for each in demands if each.copies]

    def _workers(self, backlog: Backlog, delay_s: float, now: float) -> int:
        shape, queued, running, task_s, _is_measured = backlog
        if not task_s:
            return queued
        queue = self._queues.get(shape)
        if queue is None or running > _GROWTH * queue.running:
            queue = self._queues[shape] = _Queue(now, running, now)
        queue.seen_at = now
        # A task that has run for longer than the delay shows no sign of ending.
        left = queued - (running * delay_s / task_s if task_s < delay_s else 0)
        workers = max(0, ceil(left * min(1.0, task_s / delay_s)))
        if now - queue.since > 2 * delay_s:
            return max(workers, min(queued, running))
        return workers
