"""The queues of the local scheduler: one per shape, of ranges of batches.

What    Adds, removes and counts ranges; remembers cancels of tasks that are not here, because
        their batch may be on its way, or come back from a worker unrun. What a task has submitted
        goes ahead of what others have: else all tasks that wait for their own would begin first,
        and each takes a worker.
Never   knows a worker.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import takewhile

from .types import Range, Shape

_CANCELS_MAX = 10_000
"""Batches with remembered cancels; beyond it the oldest are forgotten, and those tasks run."""


_AHEAD_MAX = 16
"""So many ranges at the front are of tasks' tasks. A task that submits more need not be helped."""
_IN_TURN_MAX = 16
"""After so many of them others have a turn."""


class TaskQueues:
    """What waits for a worker."""

    def __init__(self) -> None:
        self.by_shape: dict[Shape, deque[Range]] = {}
        self.counts: dict[Shape, int] = {}
        """Tasks in each queue: the sum of its ranges."""
        self.parked: dict[bytes, list[Range]] = {}
        """Each placement group that is pending, with its tasks: scheduling passes skip them."""
        self.cancelled: OrderedDict[tuple[bytes, int], set[int]] = OrderedDict()
        self.begun = 0
        """How often a worker that was idle has got something of them."""
        self._has_lost = False
        """Whether there is a shape of what was lost."""
        self._turns: dict[Shape, int] = {}
        """Ranges handed out of each queue that has those of tasks, since others had their turn."""

    @property
    def task_count(self) -> int:
        """Tasks in all queues."""
        return sum(self.counts.values())

    def shapes_waiting(self) -> list[Shape]:
        """Return the shapes that have something queued, in turn; first what was lost."""
        waiting = [shape for shape, queue in self.by_shape.items() if queue]
        if self._has_lost and len(waiting) > 1:
            waiting.sort(key=lambda shape: not shape.was_lost)
        return waiting

    @property
    def lost_waits(self) -> bool:
        """Whether something is queued that was lost."""
        return self._has_lost and any(shape.was_lost for shape in self.shapes_waiting())

    def all_ranges(self) -> Iterator[Range]:
        """Yield every queued range."""
        for queue in (*self.by_shape.values(), *self.parked.values()):
            yield from queue

    def add(self, work: Range, *, front: bool = False) -> list[int]:
        """Queue a range; returns its items that were cancelled before, which are not queued."""
        items = self.cancelled.get((work.task_class.client, work.first)) if self.cancelled else None
        if not items or work.is_again:
            self._append(work, front=front)
            return []
        found = sorted(item for item in items if work.low <= item < work.high)
        parts = work.without(found)
        for part in reversed(parts) if front else parts:
            self._append(part, front=front)
        return found

    def _append(self, work: Range, *, front: bool) -> None:
        shape = work.shape
        if self.parked and shape.where.group in self.parked:
            self.parked[shape.where.group].append(work)
            return
        queue = self.by_shape.get(shape)
        if queue is None:
            queue = self.by_shape[shape] = deque()
            self.counts[shape] = 0
            self._has_lost |= shape.was_lost
        if not queue:
            queue.append(work)
        elif work.nested and not front:
            queue.insert(_behind(queue, work.task_class.client, len(queue)), work)
        elif front:
            queue.insert(0 if work.nested else _behind(queue, None, 0), work)
        else:
            queue.append(work)
        self.counts[shape] += work.high - work.low

    def handed(self, shape: Shape, part: Range) -> None:
        """A range that was queued has gone to a worker."""
        self.counts[shape] -= part.high - part.low
        if part.nested or (self._turns and shape in self._turns):
            self._turns[shape] = (self._turns.get(shape, 0) + 1) % (_IN_TURN_MAX + 2)

    def let_others(self, shape: Shape) -> None:
        """Put others ahead of what tasks have submitted last, where that has had its turns.

        First one that no task has submitted, then the oldest of those at the front: a task that
        submits without end would else hold up what another one waits for.
        """
        turn = self._turns.get(shape, 0)
        if turn < _IN_TURN_MAX:
            return
        queue = self.by_shape[shape]
        nested = list(takewhile(lambda work: work.nested, queue))
        at = len(nested)
        if at == len(queue) or turn > _IN_TURN_MAX:
            at = min(range(at), key=lambda each: nested[each].since)
        work = queue[at]
        if work.high - work.low > 1:
            queue.appendleft(work.head(work.low + 1))
            work.low += 1
        else:
            del queue[at]
            queue.appendleft(work)

    def take(self, shape: Shape) -> list[Range]:
        """Take out all of a queue."""
        queue = self.by_shape.get(shape)
        if not queue:
            return []
        taken = list(queue)
        queue.clear()
        self.counts[shape] = 0
        return taken

    def rotate(self, shape: Shape) -> None:
        """Put a shape behind the others: their turn is next."""
        self.by_shape[shape] = self.by_shape.pop(shape)

    def holds(self, client: bytes, first: int, item: int) -> bool:
        """Return whether a task is queued."""
        return any(work.holds(client, first, item) for work in self.all_ranges())

    def remove(self, client: bytes, first: int, item: int) -> bool:
        """Take one task out; False where it is not queued."""
        for shape, queue in self.by_shape.items():
            for at, work in enumerate(queue):
                if work.holds(client, first, item):
                    del queue[at]
                    for part in reversed(work.without([item])):
                        queue.insert(at, part)
                    self.counts[shape] -= 1
                    return True
        for parked in self.parked.values():
            for at, work in enumerate(parked):
                if work.holds(client, first, item):
                    parked[at : at + 1] = work.without([item])
                    return True
        return False

    def remember_cancel(self, client: bytes, first: int, item: int) -> None:
        """Never queue this task: it was cancelled while it was not here."""
        self.cancelled.setdefault((client, first), set()).add(item)
        if len(self.cancelled) > _CANCELS_MAX:
            self.cancelled.popitem(last=False)

    def was_cancelled(self, client: bytes, first: int, item: int) -> bool:
        """Return whether a task that is not here has been cancelled."""
        return item in self.cancelled.get((client, first), ())

    def drop(self, is_over: Callable[[Range], bool]) -> None:
        """Forget ranges that nobody waits for."""
        for shape, queue in self.by_shape.items():
            kept = deque(work for work in queue if not is_over(work))
            self.by_shape[shape] = kept
            self.counts[shape] = sum(work.high - work.low for work in kept)
        for parked in filter(None, self.parked.values()):
            parked[:] = [work for work in parked if not is_over(work)]

    def forget_cancels(self, client: bytes) -> None:
        """Forget what a dead process had cancelled."""
        for key in [key for key in self.cancelled if key[0] == client]:
            del self.cancelled[key]

    def drop_shapes(self, is_over: Callable[[Shape], bool]) -> None:
        """Forget empty queues, of the shapes that are not expected again."""
        empty = [shape for shape, queue in self.by_shape.items() if not queue]
        for shape in filter(is_over, empty):
            del self.by_shape[shape]
            del self.counts[shape]
            self._turns.pop(shape, None)
        self._has_lost = any(shape.was_lost for shape in self.by_shape)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        assert self.by_shape.keys() == self.counts.keys()
        for shape, queue in self.by_shape.items():
            assert self.counts[shape] == sum(work.high - work.low for work in queue)
            assert all(work.low < work.high <= work.count for work in queue)


def _behind(queue: deque[Range], client: bytes | None, otherwise: int) -> int:
    """Return the place behind what a task has submitted; None: behind what any task has.

    Args:
        queue: which is not empty.
        client: the worker that runs the task.
        otherwise: the place where that is much.
    """
    for at, work in enumerate(queue):
        if not work.nested or client not in (None, work.task_class.client):
            return at
        if at >= _AHEAD_MAX:
            return otherwise
    return len(queue)


def missing_ranges(have: list[tuple[int, int, int]], rows: list[list[int]]) -> list[list[int]]:
    """Return the parts [first, low, high] of ``rows`` that nothing of ``have`` covers."""
    bounds: dict[int, list[tuple[int, int]]] = {}
    for number, low, high in have:
        bounds.setdefault(number, []).append((low, high))
    missing = []
    for first, low, high in rows:
        at = low
        for start, end in sorted(bounds.get(first, ())):
            if start > at:
                missing.append([first, at, min(start, high)])
            at = max(at, end)
            if at >= high:
                break
        if at < high:
            missing.append([first, at, high])
    return missing
