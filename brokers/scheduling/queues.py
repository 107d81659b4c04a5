"""The scheduler's task queues: one queue of ranges for each scheduling key.

Nested tasks (those submitted by another task) go to the front. Otherwise a hundred tasks that each
wait for ten children would all start first and need a hundred workers. After 16 nested ranges other
work gets a turn.

The queues also remember the cancellation of a task that they do not contain, because its batch may
still be in transit, or may be stolen back from a worker.
"""

from __future__ import annotations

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
_NESTED_TURNS_MAX = knobs.tunes(16)
"""The number of nested ranges that are dispatched before other work gets a turn."""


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
        self._nested_turns: dict[SchedulingKey, int] = {}
        """For each queue with nested tasks, the number of ranges dispatched since other work had a
        turn."""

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
        elif work.nested and not front:
            queue.insert(_index_after_nested(queue, work.task_class.client, len(queue)), work)
        elif front:
            queue.insert(0 if work.nested else _index_after_nested(queue, None, 0), work)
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
        if part.nested or (self._nested_turns and key in self._nested_turns):
            self._nested_turns[key] = (self._nested_turns.get(key, 0) + 1) % (_NESTED_TURNS_MAX + 2)

    def promote_starved(self, key: SchedulingKey) -> None:
        """Prevent starvation: move other work to the front once nested tasks have had their turns.

        The first extra turn goes to a task that is not nested, and the second to the oldest nested
        task. Otherwise a task that submits without end would hold up the children that another task
        waits for.
        """
        turn = self._nested_turns.get(key, 0)
        if turn < _NESTED_TURNS_MAX:
            return
        queue = self.by_key[key]
        nested = list(takewhile(lambda work: work.nested, queue))
        at = len(nested)
        if at == len(queue) or turn > _NESTED_TURNS_MAX:
            at = min(range(at), key=lambda each: nested[each].submitted_at)
        work = queue[at]
        if work.high - work.low > 1:
            queue.appendleft(work.head(work.low + 1))
            work.low += 1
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
            self._nested_turns.pop(key, None)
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


def _index_after_nested(queue: deque[Range], client: bytes | None, default: int) -> int:
    """Return the index after the nested ranges at the front of a non-empty queue.

    Args:
        client: skip only the ranges that this worker submitted; None skips all nested ranges.
        default: the result if there are more than _NESTED_SCAN_MAX such ranges.
    """
    for at, work in enumerate(queue):
        if not work.nested or client not in (None, work.task_class.client):
            return at
        if at >= _NESTED_SCAN_MAX:
            return default
    return len(queue)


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
