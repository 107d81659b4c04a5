"""The tables on their way to a voter that lacks more than the log has.

What    They go page by page, each when the one before it has arrived, while others write to them.
        With the last page comes what was changed meanwhile: put over the pages, it makes all of
        them the tables as of one entry. Only then they take the place of what the voter had.
Never   holds up who leads for more than a page; leaves a voter with half of the tables.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol

from ..raft.log import Entries
from ..storage.store import Change, Entry, Row, State

PAGE_BYTES = 256 << 10
_STEP = 8
"""So many rows are looked at together at the most: some are large."""


class Copied(State, Protocol):
    """What this needs of the tables; see brokers/storage/wal_store.py."""

    @property
    def revision(self) -> int:
        """The revision of the last change."""
        ...

    @property
    def applied(self) -> int:
        """The index of the last entry whose changes were made."""
        ...

    @property
    def entries(self) -> Entries:
        """The last entries."""
        ...

    def names(self) -> set[str]:
        """Return the names of all tables."""
        ...

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision."""
        ...


def page_of(
    store: Copied, names: list[str], after: bytes
) -> tuple[list[tuple[str, bytes, bytes, int, int]], list[str], bytes]:
    """Return the next rows, and where to go on: which tables are left, behind which key.

    One of them may be as large as a value can be, and no more: a frame has room for that.

    Args:
        store: the tables.
        names: of those that are left.
        after: the last key that was read in the first of them.
    """
    rows: list[tuple[str, bytes, bytes, int, int]] = []
    size = 0
    while names and size < PAGE_BYTES:
        found = store.scan(names[0], limit=min(_STEP, 1 + len(rows)), after=after)
        for key, entry in found.entries:
            if size >= PAGE_BYTES:
                return rows, names, after
            rows.append((names[0], key, entry.value, entry.create_revision, entry.modify_revision))
            size += len(key) + len(entry.value)
            after = key
        if not found.more:
            names, after = names[1:], b""
    return rows, names, after


class OutgoingTables:
    """What one voter is being sent.

    Args:
        store: the tables.
        now: monotonic time in seconds, as in every method.
    """

    def __init__(self, store: Copied, now: float) -> None:
        self._store = store
        self._since = store.revision
        self._names = sorted(store.names())
        self._after = b""
        self.number = -1
        """Of the page that is under way."""
        self.fields: list[Any] = []
        """That page."""
        self.sent_at = now
        self.nbytes = 0
        self.is_last = False

    def turn(self) -> None:
        """Go on to the next page.

        Raises:
            GcsCompactedError: so much was changed meanwhile that it has to begin anew.
        """
        rows, self._names, self._after = page_of(self._store, self._names, self._after)
        self.number += 1
        self.is_last = not self._names
        changes = self._store.changes_since(self._since) if self.is_last else None
        last, store = self._store.applied, self._store
        place = (last, store.entries.term_at(last), store.revision)
        self.fields = [self.number, *place, rows, changes]
        self.nbytes = sum(len(key) + len(value) for _table, key, value, _created, _modified in rows)


class IncomingTables:
    """What a voter has got of them."""

    def __init__(self) -> None:
        self._next = 0
        self._rows: dict[tuple[str, bytes], Entry] = {}

    def take(self, number: int, rows: Iterable[Any]) -> bool:
        """Take a page; returns whether it was the next one."""
        if number == 0:
            self._next = 0
            self._rows.clear()
        if number != self._next:
            return False
        self._next += 1
        for table, key, value, created, modified in rows:
            self._rows[table, key] = Entry(value, created, modified)
        return True

    def finish(self, changes: Iterable[Any]) -> list[Row]:
        """Return all rows as these last changes leave them."""
        for revision, table, key, value, created in map(Change._make, changes):
            if value is None:
                self._rows.pop((table, key), None)
            else:
                self._rows[table, key] = Entry(value, created, revision)
        rows = [Row(table, key, entry) for (table, key), entry in self._rows.items()]
        self._rows.clear()
        return rows
