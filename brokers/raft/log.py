"""The in-memory tail of the Raft log, from which the leader replicates to its followers.

Log compaction drops committed entries from the front. The index and the term of the last compacted
entry are retained for the consistency check of AppendEntries.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from zray._records import frozen

VOTER_ID_BYTES = 8

ENTRY = 1
"""The kind of an entry that changes the GCS tables."""

VOTE = 2
"""The kind of a write-ahead log record that holds a HardState instead of an entry."""

VOTERS = 3
"""The kind of an entry that also changes the configuration. The new configuration applies as soon
as the entry is in the log, even before it is committed."""


@frozen
class LogEntry:
    """One log entry. `body` holds the serialized changes to the tables."""

    index: int
    body: bytes
    term: int = 0
    kind: int = ENTRY


@frozen
class Vote:
    """The Raft state that must survive a restart: the current term and the vote (b"": none)."""

    term: int = 0
    voter: bytes = b""


class Entries:
    """The entries that follow the last compacted one.

    Args:
        index: the index of the last compacted entry.
        term: the term of that entry.
    """

    def __init__(self, index: int, term: int) -> None:
        self._kept: list[LogEntry] = []
        self.restart(index, term)

    def restart(self, index: int, term: int) -> None:
        """Drop all entries and treat the entry at `index` as the last compacted one."""
        self._kept.clear()
        self._before, self._before_term = index, term
        self.nbytes = 0

    @property
    def before(self) -> int:
        """The index of the last entry that is no longer in memory."""
        return self._before

    @property
    def last(self) -> int:
        return self._before + len(self._kept)

    @property
    def last_term(self) -> int:
        return self._kept[-1].term if self._kept else self._before_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the log does not have it."""
        if index == self._before:
            return self._before_term
        offset = index - self._before - 1
        return self._kept[offset].term if 0 <= offset < len(self._kept) else None

    def since(self, index: int, nbytes_max: int | None = None) -> list[LogEntry]:
        """Return the entries after `index`, stopping once they total `nbytes_max`."""
        start = index - self._before
        if nbytes_max is None:
            return self._kept[start:]
        end, size = start, 0
        while end < len(self._kept) and (end == start or size < nbytes_max):
            size += len(self._kept[end].body)
            end += 1
        return self._kept[start:end]

    def append(self, entries: Sequence[LogEntry]) -> None:
        assert not entries or entries[0].index == self.last + 1, (
            "the new entries would leave a gap in the log"
        )
        self._kept += entries
        self.nbytes += sum(len(entry.body) for entry in entries)

    def cut(self, index: int) -> None:
        """Delete the entries from `index` on, because they conflict with the leader's."""
        start = index - self._before - 1
        self.nbytes -= sum(len(entry.body) for entry in self._kept[start:])
        del self._kept[start:]

    def forget(self, index: int, nbytes_max: int) -> None:
        """Drop the oldest entries, at most up to `index`, if the log exceeds `nbytes_max`."""
        if self.nbytes <= nbytes_max:
            return
        # Drop a quarter at a time, because deleting from the front of a list moves all other items.
        count = 0
        while count < index - self._before and self.nbytes > nbytes_max * 3 // 4:
            self.nbytes -= len(self._kept[count].body)
            count += 1
        if count:
            self._before, self._before_term = self._before + count, self._kept[count - 1].term
            del self._kept[:count]

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert self.nbytes == sum(len(entry.body) for entry in self._kept)
        assert all(
            entry.index == self._before + offset for offset, entry in enumerate(self._kept, 1)
        )
        assert all(earlier.term <= later.term for earlier, later in pairwise(self._kept))
