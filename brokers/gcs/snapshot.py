"""Raft snapshots: the transfer of all tables to a follower that lacks compacted entries.

The leader reads the live tables in chunks, without blocking writers, and sends each chunk when the
previous one is acknowledged. The last chunk also carries the changes made during the transfer.
Applied to the chunks, they give the tables as of one log entry. The follower replaces its tables
only then, atomically.
"""

from collections.abc import Iterable
from typing import Any, Protocol

from zray.protocol import knobs

from ..raft.log import RaftLog
from ..raft.messages import InstallSnapshot
from ..storage.store import Change, Entry, Row, State

CHUNK_BYTES = knobs.waits(256 << 10, tiny=256)
"""The size of one chunk of a snapshot or a backup. The next chunk takes the rest."""
_SCAN_STEP = knobs.tunes(8, tiny=1)
"""The maximum number of rows per scan. It is small because rows can be large."""


class SnapshotSource(State, Protocol):
    """The part of the store that a snapshot reads; see brokers/storage/wal_store.py."""

    @property
    def revision(self) -> int:
        """The revision of the last change."""
        ...

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        ...

    @property
    def entries(self) -> RaftLog:
        """The in-memory tail of the log."""
        ...

    def names(self) -> set[str]:
        """Return the names of all tables."""
        ...

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision."""
        ...


def read_chunk(
    store: SnapshotSource, names: list[str], after: bytes
) -> tuple[list[tuple[str, bytes, bytes, int, int]], list[str], bytes]:
    """Return the next chunk of rows, and the new values of `names` and `after`.

    A chunk exceeds CHUNK_BYTES by at most one value, so it always fits into a frame.

    Args:
        names: the tables that remain to be read.
        after: the last key that was read in the first of them.
    """
    rows: list[tuple[str, bytes, bytes, int, int]] = []
    size = 0
    while names and size < CHUNK_BYTES:
        page = store.scan(names[0], limit=min(_SCAN_STEP, 1 + len(rows)), after=after)
        for key, entry in page.entries:
            if size >= CHUNK_BYTES:
                knobs.reached("CHUNK_BYTES")
                return rows, names, after
            rows.append((names[0], key, entry.value, entry.create_revision, entry.modify_revision))
            size += len(key) + len(entry.value)
            after = key
        if not page.more:
            names, after = names[1:], b""
    return rows, names, after


class SnapshotSender:
    """The state of one snapshot transfer at the leader. `now` is monotonic time in seconds."""

    def __init__(self, store: SnapshotSource, now: float) -> None:
        self._store = store
        self._start_revision = store.revision
        self._names = sorted(store.names())
        self._after = b""
        self.chunk_number = -1
        """The number of the chunk in flight."""
        self.chunk: InstallSnapshot
        """That chunk, once advance() has read the first."""
        self.sent_at = now
        self.nbytes = 0
        self.is_last = False

    def advance(self) -> None:
        """Read the next chunk.

        Raises:
            GcsCompactedError: the history no longer has all changes since the first chunk, so the
                transfer must start again.
        """
        rows, self._names, self._after = read_chunk(self._store, self._names, self._after)
        self.chunk_number += 1
        self.is_last = not self._names
        changes = self._store.changes_since(self._start_revision) if self.is_last else None
        last_index, store = self._store.applied_index, self._store
        last_term = store.entries.term_at(last_index)
        assert last_term is not None, "the log always has the term of the last applied entry"
        position = (last_index, last_term, store.revision)
        self.chunk = InstallSnapshot(self.chunk_number, *position, rows, changes)
        self.nbytes = sum(len(key) + len(value) for _table, key, value, _created, _modified in rows)


class SnapshotReceiver:
    """The chunks of a snapshot that a follower has received so far."""

    def __init__(self) -> None:
        self._next_chunk = 0
        self._rows: dict[tuple[str, bytes], Entry] = {}

    def add_chunk(self, number: int, rows: Iterable[Any]) -> bool:
        """Add a chunk if it is the next one in order, and return whether it was."""
        if number == 0:
            self._next_chunk = 0
            self._rows.clear()
        if number != self._next_chunk:
            return False
        self._next_chunk += 1
        for table, key, value, created, modified in rows:
            self._rows[table, key] = Entry(value, created, modified)
        return True

    def finish(self, changes: Iterable[Any]) -> list[Row]:
        """Apply the changes made during the transfer, and return all rows."""
        for revision, table, key, value, created in map(Change._make, changes):
            if value is None:
                self._rows.pop((table, key), None)
            else:
                self._rows[table, key] = Entry(value, created, revision)
        rows = [Row(table, key, entry) for (table, key), entry in self._rows.items()]
        self._rows.clear()
        return rows
