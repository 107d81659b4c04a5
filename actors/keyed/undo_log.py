"""Keeps the old rows of a collection for its snapshots (multiversion concurrency control).

Snapshots get increasing numbers. A write saves the old row under the latest number, so a snapshot
finds its row in the first version with its own number or a higher one. A write thus costs the same
beside any number of snapshots.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from operator import attrgetter
from typing import NamedTuple


class _Version(NamedTuple):
    number: int
    cell: bytes
    row: bytes | None


class UndoLog:
    """The snapshots of one collection. Any thread may call read()."""

    def __init__(self) -> None:
        self._latest = 0
        self._open = OrderedDict[int, None]()
        self._by_age = deque[_Version]()
        self._by_cell: dict[bytes, tuple[_Version, ...]] = {}

    @property
    def is_open(self) -> bool:
        return bool(self._open)

    def open(self) -> int:
        """Begin a snapshot, and return its number."""
        self._latest += 1
        self._open[self._latest] = None
        return self._latest

    def before_write(self, cell: bytes, old: bytes | None) -> None:
        versions = self._by_cell.get(cell, ())
        if not versions or versions[-1].number < next(reversed(self._open)):
            self._by_age.append(version := _Version(self._latest, cell, old))
            self._by_cell[cell] = (*versions, version)

    def read(self, number: int, cell: bytes, current: bytes | None) -> bytes | None:
        versions = self._by_cell.get(cell, ())
        at = bisect_left(versions, number, key=attrgetter("number"))
        return versions[at].row if at < len(versions) else current

    def close(self, number: int) -> None:
        """End a snapshot, and drop the versions that precede all others."""
        del self._open[number]
        oldest = next(iter(self._open), self._latest + 1)
        while self._by_age and self._by_age[0].number < oldest:
            cell = self._by_age.popleft().cell
            if later := self._by_cell[cell][1:]:
                self._by_cell[cell] = later
            else:
                del self._by_cell[cell]
