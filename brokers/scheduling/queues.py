"""The scheduler's task queues: one queue of ranges for each scheduling key.

Two kinds of tasks have priority, and after 16 ranges other work gets a turn:

- Nested tasks (those submitted by another task) go to the front. Otherwise a hundred tasks that
  each wait for ten children would all start first and need a hundred workers.
- Consumers of stored results come next, with the later stages of a chain first. Otherwise all
  producers would run first, and their results would be spilled. Each stage is a FIFO queue.
  A task gets its stage only while a store is crowded, because programs rely on the FIFO order.

The queues also remember the cancellation of a task that they do not contain, because its batch may
still be in transit, or may be stolen back from a worker.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile

from zray.protocol import knobs

from .shortlist import Shortlist
from .types import Range, SchedulingKey

MANY_KEYS = knobs.tunes(32, tiny=2)
"""This many scheduling keys indicate a program that gives each task different amounts."""

_CANCELS_MAX = knobs.rebuilds(10_000, tiny=1)
"""Beyond this many batches with cancellations, those that can't be queued again are forgotten."""
_IN_TRANSIT_S = 60.0
"""A batch is assumed to arrive within this time after its cancellation, which can overtake it."""

_NESTED_SCAN_MAX = knobs.tunes(16)
"""The number of nested ranges at the front to search for an insertion point. A task that submits
more gets no priority for the rest."""
_PRIORITY_TURNS_MAX = knobs.tunes(16)
"""The number of ranges with priority that are dispatched before other work gets a turn."""
STAGE_MAX = knobs.tunes(4, tiny=1)
"""The later stages of a chain share one priority, so that long chains advance side by side."""


class TaskQueues:
    """The tasks that wait for a worker."""

    def __init__(self) -> None:
        self.by_key: dict[SchedulingKey, deque[Range]] = {}
        self.counts: dict[SchedulingKey, int] = {}
        """The number of tasks in each queue."""
        self.task_count = 0
        self.shortlist: Shortlist | None = None
        """An index of the keys, while there are many."""
        self.parked: dict[bytes, list[Range]] = {}
        """The tasks of each pending placement group. Scheduling passes skip them."""
        self.cancelled: dict[tuple[bytes, int], set[int]] = {}
        self._cancelled_at: dict[tuple[bytes, int], float] = {}
        self.start_count = 0
        """Counts how often an idle worker has been given queued work."""
        self._has_recovery_key = False
        """Whether any queue has a recovery key."""
        self._turns: dict[SchedulingKey, int] = {}
        """For each queue with priority tasks, the number of ranges dispatched since other work had
        a turn."""

    def waiting_keys(self) -> list[SchedulingKey]:
        """Return the keys with queued tasks in round-robin order, with recovery work first."""
        return self._recovery_first([key for key, queue in self.by_key.items() if queue])

    def next_keys(self) -> list[SchedulingKey]:
        """Return waiting_keys(), or only their shortlist if there are many."""
        if self.shortlist is None:
            return self.waiting_keys()
        return self._recovery_first(self.shortlist.keys())

    def _recovery_first(self, waiting: list[SchedulingKey]) -> list[SchedulingKey]:
        if self._has_recovery_key and len(waiting) > 1:
            waiting.sort(key=lambda key: not key.is_recovery)
        return waiting

    @property
    def has_recovery_work(self) -> bool:
        return self._has_recovery_key and any(key.is_recovery for key in self.next_keys())

    def all_ranges(self) -> Iterator[Range]:
        """Yield every queued or parked range."""
        for queue in (*self.by_key.values(), *self.parked.values()):
            yield from queue

    def add(self, work: Range, *, front: bool = False) -> list[int]:
        """Queue a range. Return the items that are left out because they were already cancelled."""
        items = self.cancelled.get((work.task_class.client, work.first)) if self.cancelled else None
        if not items or work.is_reconstruction:
            self._append(work, front=front)
            return []
        cancelled = sorted(item for item in items if work.low <= item < work.high)
        parts = work.without(cancelled)
        for part in reversed(parts) if front else parts:
            self._append(part, front=front)
        return cancelled

    def _append(self, work: Range, *, front: bool) -> None:
        key = work.scheduling_key
        if self.parked and key.where.group in self.parked:
            self.parked[key.where.group].append(work)
            return
        queue = self.by_key.get(key)
        if queue is None:
            queue = self.by_key[key] = deque()
            self.counts[key] = 0
            self._has_recovery_key |= key.is_recovery
            if self.shortlist is None and len(self.by_key) >= MANY_KEYS:
                self._index_keys()
        if not queue:
            queue.append(work)
            if self.shortlist is not None:
                self.shortlist.add(key)
        elif front:
            queue.insert(0 if work.nested else _index_after_nested(queue, None) or 0, work)
        elif work.nested and (at := _index_after_nested(queue, work)) is not None:
            queue.insert(at, work)
        elif work.stage:
            queue.insert(_index_after_peers(queue, work), work)
        else:
            queue.append(work)
        self.counts[key] += work.high - work.low
        self.task_count += work.high - work.low

    def _index_keys(self) -> None:
        self.shortlist = Shortlist(self.by_key.get)
        for key in self.waiting_keys():
            self.shortlist.add(key)

    def dispatched(self, key: SchedulingKey, part: Range) -> None:
        """Update the counts after a range has left its queue for a worker."""
        self.counts[key] -= part.high - part.low
        self.task_count -= part.high - part.low
        if part.nested or part.stage or (self._turns and key in self._turns):
            self._turns[key] = (self._turns.get(key, 0) + 1) % (_PRIORITY_TURNS_MAX + 2)

    def promote_starved(self, key: SchedulingKey) -> None:
        """Prevent starvation: move other work to the front after the turns of priority tasks.

        The first extra turn goes to a task without priority, and the second to the oldest task that
        has one. Otherwise a task that submits without end would hold up the children that another
        task waits for, and a late stage would hold up an earlier one.
        """
        turn = self._turns.get(key, 0)
        if turn < _PRIORITY_TURNS_MAX:
            return
        queue = self.by_key[key]
        times = dict(enumerate(w.submitted_at for w in takewhile(lambda w: w.nested, queue)))
        at = len(times)
        while at < len(queue) and queue[at].stage:
            times[at] = queue[at].submitted_at
            at = _index_after_peers(queue, queue[at], at + 1)
        if at == len(queue) or turn > _PRIORITY_TURNS_MAX:
            at = min(times, key=times.__getitem__)
        work = queue[at]
        # A turn of one short task would be no share beside whole ranges.
        count = 1 if work.one_at_a_time else work.task_class.min_dispatch_count(is_local=False) or 1
        if work.high - work.low > count:
            queue.appendleft(work.head(work.low + count))
            work.low += count
        else:
            del queue[at]
            queue.appendleft(work)

    def take_all(self, key: SchedulingKey) -> list[Range]:
        """Remove and return all ranges of a queue."""
        queue = self.by_key.get(key)
        if not queue:
            return []
        taken = list(queue)
        queue.clear()
        self.task_count -= self.counts[key]
        self.counts[key] = 0
        return taken

    def rotate(self, key: SchedulingKey) -> None:
        """Move a key to the end of the round-robin order."""
        self.by_key[key] = self.by_key.pop(key)
        if self.shortlist is not None:
            self.shortlist.rotate(key)

    def contains(self, client: bytes, first: int, item: int) -> bool:
        return any(work.contains(client, first, item) for work in self.all_ranges())

    def remove(self, client: bytes, first: int, item: int) -> bool:
        """Remove one task. Return False if it is not queued."""
        for key, queue in self.by_key.items():
            for at, work in enumerate(queue):
                if work.contains(client, first, item):
                    del queue[at]
                    for part in reversed(work.without([item])):
                        queue.insert(at, part)
                    self.counts[key] -= 1
                    self.task_count -= 1
                    return True
        for parked in self.parked.values():
            for at, work in enumerate(parked):
                if work.contains(client, first, item):
                    parked[at : at + 1] = work.without([item])
                    return True
        return False

    def remember_cancel(self, client: bytes, first: int, item: int, now: float) -> None:
        """Make sure that a task that is cancelled while outside the queues is never queued."""
        self.cancelled.setdefault((client, first), set()).add(item)
        self._cancelled_at.pop((client, first), None)  # The oldest must come first.
        self._cancelled_at[client, first] = now

    def prune_cancels(self, dispatched: Iterable[Range], now: float) -> None:
        """Forget the cancellations of batches that are neither in transit nor at a worker."""
        if len(self.cancelled) <= _CANCELS_MAX:
            return
        knobs.reached("_CANCELS_MAX")
        old = takewhile(lambda each: now - each[1] > _IN_TRANSIT_S, self._cancelled_at.items())
        if keys := {key for key, _cancelled_at in old}:
            for key in keys - {(work.task_class.client, work.first) for work in dispatched}:
                del self.cancelled[key], self._cancelled_at[key]

    def was_cancelled(self, client: bytes, first: int, item: int) -> bool:
        return item in self.cancelled.get((client, first), ())

    def drop(self, predicate: Callable[[Range], bool]) -> None:
        """Drop the ranges that match the predicate."""
        for key, queue in self.by_key.items():
            remaining = deque(work for work in queue if not predicate(work))
            self.by_key[key] = remaining
            self.counts[key] = sum(work.high - work.low for work in remaining)
        self.task_count = sum(self.counts.values())
        for parked in filter(None, self.parked.values()):
            parked[:] = [work for work in parked if not predicate(work)]

    def forget_cancels(self, client: bytes) -> None:
        """Forget the cancellations of a dead client."""
        for key in [key for key in self.cancelled if key[0] == client]:
            del self.cancelled[key], self._cancelled_at[key]

    def drop_keys(self, predicate: Callable[[SchedulingKey], bool]) -> None:
        """Delete the empty queues whose keys match the predicate."""
        empty = [key for key, queue in self.by_key.items() if not queue]
        for key in filter(predicate, empty):
            del self.by_key[key]
            del self.counts[key]
            self._turns.pop(key, None)
            if self.shortlist is not None:
                self.shortlist.discard(key)
        self._has_recovery_key = any(key.is_recovery for key in self.by_key)
        if len(self.by_key) < MANY_KEYS:
            self.shortlist = None

    def check(self) -> None:
        assert self.by_key.keys() == self.counts.keys()
        assert self.task_count == sum(self.counts.values())
        assert {key.family for key in self.next_keys()} == {
            key.family for key in self.waiting_keys()
        }
        for key, queue in self.by_key.items():
            assert self.counts[key] == sum(work.high - work.low for work in queue)
            assert all(work.low < work.high <= work.count for work in queue)


def _index_after_nested(queue: deque[Range], new: Range | None) -> int | None:
    """Return the index after the nested ranges at the front, or None if they are too many.

    Args:
        new: skip only the ranges of this range's submitter that have at least its stage.
    """
    for at, work in enumerate(queue):
        if not work.nested:
            return at
        if new and (work.task_class.client != new.task_class.client or work.stage < new.stage):
            return at
        if at >= _NESTED_SCAN_MAX:
            return None
    return len(queue)


def _index_after_peers(queue: deque[Range], work: Range, low: int = 0) -> int:
    """Return the index after the ranges with at least this priority, by binary search.

    Retries and extra turns disturb the order at the front, which can only move a range forward.
    """
    return bisect_right(queue, _rank(work), low, key=_rank)


def _rank(work: Range) -> tuple[bool, int]:
    return not work.nested, -work.stage


def missing_ranges(
    have: list[tuple[int, int, int]], rows: list[tuple[int, int, int]]
) -> list[tuple[int, int, int]]:
    """Return the parts [first, low, high] of ``rows`` that ``have`` does not cover."""
    bounds: dict[int, list[tuple[int, int]]] = {}
    for number, low, high in have:
        bounds.setdefault(number, []).append((low, high))
    missing = []
    for first, low, high in rows:
        at = low
        for start, end in sorted(bounds.get(first, ())):
            if start > at:
                missing.append((first, at, min(start, high)))
            at = max(at, end)
            if at >= high:
                break
        if at < high:
            missing.append((first, at, high))
    return missing
