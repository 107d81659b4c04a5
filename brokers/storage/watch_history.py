"""The recent changes of a store, from which watches are served.

A watch is only a position in one bounded list, so a writer pays the same for one watch as for a
thousand, and a slow watch keeps no compacted change alive.
"""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any

from zray.errors import GcsCompactedError, GcsError
from zray.protocol import knobs

from .store import Change

HISTORY_LEN_MAX = knobs.rebuilds(100_000)
"""The changes that a store keeps for watches by default. A watcher that lacks more rereads its
range."""
HISTORY_BYTES_MAX = knobs.rebuilds(64 << 20)
"""The same limit on their estimated memory."""

_revision_of = attrgetter("revision")


class History:
    """Recent changes in order, limited in number and size. The oldest are dropped first.

    Args:
        revision: the store's revision when it was opened. Earlier changes can't be watched.
        len_max: the limit on the number of changes; 0 disables watches.
        bytes_max: the limit on their estimated memory.
    """

    def __init__(self, revision: int, len_max: int, bytes_max: int) -> None:
        self.compacted_revision = revision
        self.changes: list[Change] = []
        self.dropped = 0
        self.bytes = 0
        self._len_max = len_max
        self._bytes_max = bytes_max

    def extend(self, changes: Sequence[Change]) -> None:
        """Append committed changes."""
        if not self._len_max:
            self.dropped += len(changes)
            self.compacted_revision = changes[-1].revision
            return
        self.changes += changes
        self.bytes += sum(map(_change_bytes, changes))
        if len(self.changes) > self._len_max or self.bytes > self._bytes_max:
            if len(self.changes) > self._len_max:
                knobs.reached("HISTORY_LEN_MAX")
            if self.bytes > self._bytes_max:
                knobs.reached("HISTORY_BYTES_MAX")
            self._shrink()

    def _shrink(self) -> None:
        # Drop a quarter at a time, because deleting from the front of a list moves all other items.
        cut, size = 0, self.bytes
        while cut < len(self.changes) and (
            len(self.changes) - cut > self._len_max * 3 // 4 or size > self._bytes_max * 3 // 4
        ):
            size -= _change_bytes(self.changes[cut])
            cut += 1
        if cut:
            self.compact(self.changes[cut - 1].revision)

    def compact(self, revision: int) -> None:
        """Drop the changes up to and including `revision`."""
        cut = self._position(revision + 1)
        self.bytes -= sum(map(_change_bytes, self.changes[:cut]))
        del self.changes[:cut]
        self.dropped += cut
        self.compacted_revision = max(self.compacted_revision, revision)

    def reset(self, revision: int) -> None:
        """Drop all changes, because a snapshot has replaced the tables."""
        self.dropped += len(self.changes)
        self.changes.clear()
        self.bytes = 0
        self.compacted_revision = revision

    def _position(self, revision: int) -> int:
        """Return the index in `changes` of the first change at or after `revision`."""
        return bisect_left(self.changes, revision, key=_revision_of)

    def number_of(self, revision: int) -> int:
        """Return the sequence number, since the opening, of the first change of `revision`."""
        if revision <= self.compacted_revision:
            raise GcsCompactedError(
                f"changes up to revision {self.compacted_revision} are no longer kept, "
                f"{revision} was asked for; scan the range, then watch from the revision after "
                "the scan's",
                oldest_revision=self.compacted_revision + 1,
            )
        return self.dropped + self._position(revision)

    def since(self, number: int) -> list[Change]:
        """Return the changes from this sequence number on."""
        if number < self.dropped:
            raise GcsCompactedError(
                f"this watch is {self.dropped - number} changes behind what is kept; scan the "
                "range, then watch again from the revision after the scan's",
                oldest_revision=self.compacted_revision + 1,
            )
        return self.changes[number - self.dropped :]


def _change_bytes(change: Change) -> int:
    """Estimate the memory of a change: its key, its value, and 200 bytes of overhead."""
    return 200 + len(change.key) + (len(change.value) if change.value is not None else 0)


class HistoryWatch:
    """A watch on one range of a History; see store.Watch."""

    def __init__(
        self,
        history: History,
        lock: AbstractContextManager[Any],
        table: str,
        prefix: bytes,
        number: int,
    ) -> None:
        self._history = history
        self._lock = lock
        self._table = table
        self._prefix = prefix
        self._number: int | None = number

    def events(self) -> list[Change]:
        if self._number is None:
            raise GcsError(f"this watch of {self._table!r} is closed; watch again")
        with self._lock:
            changes = self._history.since(self._number)
        self._number += len(changes)
        return [
            change
            for change in changes
            if change.table == self._table and change.key.startswith(self._prefix)
        ]

    def close(self) -> None:
        self._number = None
