"""Selects the few scheduling keys that a pass must try, out of thousands.

A program that gives each task its own amounts has a key for each task. Keys that differ only in
their amounts form a family. A family's shortlist has its next keys in round-robin order, and for
each resource the key that requests least of it. If one amount varies, no other key can start unless
one of those can. If several vary, a key in the middle may be the only one that fits, so a periodic
scan looks for such keys and moves them to the front.
"""

import heapq
import itertools
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable

from zray.protocol import knobs

from .types import SchedulingKey

_FRONT_KEYS = knobs.tunes(4, tiny=1)
"""The number of a family's next keys that a scheduling pass tries."""
_SCAN_KEYS = knobs.tunes(1024, tiny=1)
"""The number of keys that one step of the periodic scan checks."""


class _Family:
    """The keys that differ only in their amounts. Drained keys are deleted lazily."""

    __slots__ = ("heaps", "order")

    def __init__(self, names: Iterable[str]) -> None:
        self.order: OrderedDict[SchedulingKey, None] = OrderedDict()
        self.heaps: dict[str, list[tuple[int, int, SchedulingKey]]] = {name: [] for name in names}
        """For each resource, a min-heap of (amount, serial number, key)."""


class Shortlist:
    """An index of the keys that have queued tasks.

    Args:
        is_waiting: returns whether a key has queued tasks.
    """

    def __init__(self, is_waiting: Callable[[SchedulingKey], object]) -> None:
        self._is_waiting = is_waiting
        self._families: dict[Hashable, _Family] = {}
        self._serials = itertools.count()
        self._unscanned: list[SchedulingKey] = []

    def add(self, key: SchedulingKey) -> None:
        """Record that a key's queue is no longer empty."""
        family = self._families.get(key.family)
        if family is None:
            family = self._families[key.family] = _Family(key.amounts)
        family.order[key] = None
        for name, heap in family.heaps.items():
            heapq.heappush(heap, (key.amounts[name], next(self._serials), key))
            if len(heap) > 2 * len(family.order) + _FRONT_KEYS:  # Most entries are duplicates.
                heap[:] = sorted(
                    (each.amounts[name], next(self._serials), each) for each in family.order
                )

    def discard(self, key: SchedulingKey) -> None:
        """Delete a drained key. keys() would not reach it behind keys that never start."""
        if (family := self._families.get(key.family)) is not None:
            family.order.pop(key, None)

    def rotate(self, key: SchedulingKey) -> None:
        """Move a waiting key, and its family, to the end of the round-robin order."""
        family = self._families[key.family] = self._families.pop(key.family)
        family.order.move_to_end(key)

    def keys(self) -> list[SchedulingKey]:
        """Return the shortlists of all families."""
        keys: dict[SchedulingKey, None] = {}
        is_waiting = self._is_waiting
        for name, family in list(self._families.items()):
            front: list[SchedulingKey] = []
            drained: list[SchedulingKey] = []
            for key in family.order:
                (front if is_waiting(key) else drained).append(key)
                if len(front) == _FRONT_KEYS:
                    break
            for key in drained:
                del family.order[key]
            if not front:
                del self._families[name]
                continue
            keys.update(dict.fromkeys(front))
            for heap in family.heaps.values():
                while not is_waiting(heap[0][2]):
                    heapq.heappop(heap)
                keys[heap[0][2]] = None
        return list(keys)

    def scan(self, can_start: Callable[[SchedulingKey], bool]) -> bool:
        """Check the next keys, and move those that can start to the front. Return if any could."""
        if not self._unscanned:
            self._unscanned = [key for each in self._families.values() for key in each.order]
        step, self._unscanned = self._unscanned[:_SCAN_KEYS], self._unscanned[_SCAN_KEYS:]
        startable = [key for key in step if self._is_waiting(key) and can_start(key)]
        for key in reversed(startable):
            self._families[key.family].order.move_to_end(key, last=False)
        return bool(startable)
