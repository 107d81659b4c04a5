"""The in-memory tail of the Raft log, from which the leader replicates to its followers.

Log compaction drops committed entries from the front. The index and the term of the last compacted
entry are retained for the consistency check of AppendEntries.
"""

from collections.abc import Sequence
from itertools import pairwise

from msgspec import Struct

VOTER_ID_BYTES = 8

ENTRY_NORMAL = 1
"""The kind of an entry that changes the GCS tables."""

HARD_STATE = 2
"""The kind of a write-ahead log record that holds a HardState instead of an entry."""

ENTRY_CONF_CHANGE = 3
"""The kind of an entry that also changes the configuration. The new configuration applies as soon
as the entry is in the log, even before it is committed."""


class LogEntry(Struct, frozen=True):
    """One log entry. `body` holds the serialized changes to the tables."""

    index: int
    body: bytes
    term: int = 0
    kind: int = ENTRY_NORMAL


class HardState(Struct, frozen=True):
    """The Raft state that must survive a restart: the current term and the vote (b"": none)."""

    term: int = 0
    voted_for: bytes = b""


class RaftLog:
    """The entries that follow the last compacted one.

    Args:
        index: the index of the last compacted entry.
        term: the term of that entry.
    """

    def __init__(self, index: int, term: int) -> None:
        self._entries: list[LogEntry] = []
        self.reset(index, term)

    def reset(self, index: int, term: int) -> None:
        """Drop all entries and treat the entry at `index` as the last compacted one."""
        self._entries.clear()
        self._compacted_index, self._compacted_term = index, term
        self.nbytes = 0

    @property
    def compacted_index(self) -> int:
        """The index of the last entry that is no longer in memory."""
        return self._compacted_index

    @property
    def last_index(self) -> int:
        return self._compacted_index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self._compacted_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the log does not have it."""
        if index == self._compacted_index:
            return self._compacted_term
        offset = index - self._compacted_index - 1
        return self._entries[offset].term if 0 <= offset < len(self._entries) else None

    def entries_after(self, index: int, nbytes_max: int | None = None) -> list[LogEntry]:
        """Return the entries after `index`, stopping once they total `nbytes_max`."""
        start = index - self._compacted_index
        if nbytes_max is None:
            return self._entries[start:]
        end, size = start, 0
        while end < len(self._entries) and (end == start or size < nbytes_max):
            size += len(self._entries[end].body)
            end += 1
        return self._entries[start:end]

    def append(self, entries: Sequence[LogEntry]) -> None:
        assert not entries or entries[0].index == self.last_index + 1, (
            "the new entries would leave a gap in the log"
        )
        self._entries += entries
        self.nbytes += sum(len(entry.body) for entry in entries)

    def truncate(self, index: int) -> None:
        """Delete the entries from `index` on, because they conflict with the leader's."""
        start = index - self._compacted_index - 1
        self.nbytes -= sum(len(entry.body) for entry in self._entries[start:])
        del self._entries[start:]

    def compact(self, index: int, nbytes_max: int) -> None:
        """Drop the oldest entries, at most up to `index`, if the log exceeds `nbytes_max`."""
        if self.nbytes <= nbytes_max:
            return
        # Drop a quarter at a time, because deleting from the front of a list moves all other items.
        count = 0
        while count < index - self._compacted_index and self.nbytes > nbytes_max * 3 // 4:
            self.nbytes -= len(self._entries[count].body)
            count += 1
        if count:
            self._compacted_index, self._compacted_term = (
                self._compacted_index + count,
                self._entries[count - 1].term,
            )
            del self._entries[:count]

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert self.nbytes == sum(len(entry.body) for entry in self._entries)
        assert all(
            entry.index == self._compacted_index + offset
            for offset, entry in enumerate(self._entries, 1)
        )
        assert all(earlier.term <= later.term for earlier, later in pairwise(self._entries))
