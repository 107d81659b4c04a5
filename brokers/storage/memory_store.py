"""Tables in memory, with the interface of those on disk.

What    MemoryStore is for what ends with its process: whoever writes works out changes as for a
        disk.
Never   keeps a change beside the entry that it has left.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Sequence
from itertools import islice

from .store import Change, Entry, Snapshot


class MemoryStore:
    """See the module's docstring, and store.Writable."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[bytes, Entry]] = {}
        self.revision = 0
        self._keys: dict[str, list[bytes]] = {}
        """Those of each table that was scanned, in order."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        return self.tables.get(table, {}).get(key)

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return a range in key order. See State.scan."""
        rows = self.tables.get(table, {})
        keys = self._keys.get(table)
        if keys is None:
            keys = self._keys[table] = sorted(rows)
        start = max(prefix, after + b"\0" if after else b"")
        found: list[tuple[bytes, Entry]] = []
        for key in islice(keys, bisect_left(keys, start), None):
            if not key.startswith(prefix):
                break
            if len(found) == limit:
                return Snapshot(self.revision, tuple(found), more=True)
            found.append((key, rows[key]))
        return Snapshot(self.revision, tuple(found))

    def commit(self, changes: Sequence[Change]) -> None:
        """Make changes that were worked out already. See Writable.commit."""
        assert not changes or changes[0].revision == self.revision + 1, "there is another writer"
        for revision, table, key, value, created in changes:
            assert revision - self.revision in (0, 1), "a revision was left out"
            self.revision = revision
            rows = self.tables.setdefault(table, {})
            keys = self._keys.get(table)
            if value is None:
                del rows[key]
                if keys is not None:
                    del keys[bisect_left(keys, key)]
                continue
            before = rows.get(key)
            assert created == (revision if before is None else before.create_revision)
            rows[key] = Entry(value, created, revision)
            if before is None and keys is not None:
                insort(keys, key)
