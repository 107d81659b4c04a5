"""The rows of a shard that its database lacks (a memtable), and those that its journal lacks."""

from bisect import bisect_left, insort
from collections.abc import Iterator

from zray.protocol import knobs

Rows = dict[bytes, bytes | None]
"""None stands for a deleted row."""

_FLUSH_BYTES = knobs.tunes(256 << 10, tiny=1)
"""The size of a shard's recent rows at which they move to its database. All calls wait for that."""
_FIRST_FLUSH_BYTES = 16 << 10
"""A new shard moves its rows sooner, or a small one would never do so. Damage costs only one row in
the database, but all later records in the journal."""
_PAGE_BYTES, _ENTRY_BYTES = 4096, 24
_INSERTED_MAX = knobs.tunes(4096, tiny=2)
"""More new rows are sorted into the index at once, because each insertion moves the later ones."""


class RecentRows:
    """A state machine without I/O. It changes `rows` in place."""

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.nbytes = sum(len(each or b"") for each in rows.values())
        self._deletions = sum(each is None for each in rows.values())
        self._unlogged: Rows = {}
        """The changes since the last checkpoint."""
        self._logged_bytes = self._checkpoints = 0
        self._new: dict[bytes, int] = {}
        """Some rows that the database has never had, so that their deletion leaves no trace there.
        Each has the number of checkpoints before it."""
        self._index: list[bytes] = []
        """The keys in order, as of the last scan."""
        self._unindexed = dict.fromkeys(rows)

    def put(self, row: bytes, value: bytes | None) -> None:
        rows, nbytes = self.rows, len(value or b"")
        if row in rows:
            self.nbytes -= len(rows[row] or b"")
            self._deletions -= rows[row] is None
        else:
            self._unindexed[row] = None
        self.nbytes += nbytes
        rows[row] = self._unlogged[row] = value
        if value is None and row in self._new:
            self._forget(row)
        elif value is None:
            self._deletions += 1

    @property
    def removed_rows(self) -> int:
        """An estimate of the rows that the database will lose. Each written row may be new."""
        return max(0, 2 * self._deletions - len(self.rows))

    def _forget(self, row: bytes) -> None:
        if self._new.pop(row) == self._checkpoints:
            del self._unlogged[row]
        del self.rows[row]
        if row in self._unindexed:
            del self._unindexed[row]
        else:
            del self._index[bisect_left(self._index, row)]

    def add(self, row: bytes, value: bytes) -> None:
        """Write a row that does not exist."""
        if row not in self.rows:
            # If the journal lacks the deletion of an earlier value, it must get the next deletion.
            self._new[row] = -1 if row in self._unlogged else self._checkpoints
        self.put(row, value)

    def scan(self, prefix: bytes, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with a prefix in order, without it. Another thread may only add rows."""
        index = self._index
        if len(self._unindexed) > _INSERTED_MAX:
            new = [self._unindexed.popitem()[0] for _ in range(len(self._unindexed))]
            index[:] = sorted(index + new)
        while self._unindexed:
            insort(index, self._unindexed.popitem()[0])
        at = bisect_left(index, prefix + start)
        while at < len(index) and (row := index[at]).startswith(prefix):
            if (value := self.rows[row]) is not None:
                yield row[len(prefix) :], value
            at = bisect_left(index, row + b"\0")  # A nested scan may have moved the keys.

    def take_for_checkpoint(self, *, is_complete: bool) -> Rows:
        """Return the rows that a checkpoint must write: all, or the changed ones."""
        rows, self._unlogged = self.rows if is_complete else self._unlogged, {}
        self._checkpoints += 1
        self._logged_bytes += sum(map(len, filter(None, rows.values()))) + _ENTRY_BYTES * len(rows)
        return rows

    def is_flush_due(self, generation: int) -> bool:
        """Return whether the rows are many, or checkpoints have written more than their move will.

        The second is the ski-rental rule. The database writes about a page for each row.
        """
        count = len(self.rows)
        flush_bytes = min(_FLUSH_BYTES, _FIRST_FLUSH_BYTES * generation)
        if self.nbytes + _ENTRY_BYTES * count >= flush_bytes and self._checkpoints > 1:
            return True
        return bool(count) and self._logged_bytes >= max(
            _FLUSH_BYTES, self.nbytes + _PAGE_BYTES * count
        )
