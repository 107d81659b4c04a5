"""Tables that live only in memory, with the same interface as those on disk."""

from bisect import bisect_left, insort
from collections.abc import Sequence
from itertools import islice

from .store import Change, Entry, ScanResult


class MemoryStore:
    """An in-memory implementation of store.Writable. It keeps no history of changes."""

    def __init__(self) -> None:
        self.tables: dict[str, dict[bytes, Entry]] = {}
        self.revision = 0
        self._keys: dict[str, list[bytes]] = {}
        """The sorted keys of each table that has been scanned."""

    def get(self, table: str, key: bytes) -> Entry | None:
        return self.tables.get(table, {}).get(key)

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        rows = self.tables.get(table, {})
        keys = self._keys.get(table)
        if keys is None:
            keys = self._keys[table] = sorted(rows)
        start = max(prefix, after + b"\0" if after else b"")
        entries: list[tuple[bytes, Entry]] = []
        for key in islice(keys, bisect_left(keys, start), None):
            if not key.startswith(prefix):
                break
            if len(entries) == limit:
                return ScanResult(self.revision, tuple(entries), more=True)
            entries.append((key, rows[key]))
        return ScanResult(self.revision, tuple(entries))

    def commit(self, changes: Sequence[Change]) -> None:
        assert not changes or changes[0].revision == self.revision + 1, "there is another writer"
        for revision, table, key, value, created in changes:
            assert revision - self.revision in (0, 1), "a revision was skipped"
            self.revision = revision
            rows = self.tables.setdefault(table, {})
            keys = self._keys.get(table)
            if value is None:
                del rows[key]
                if keys is not None:
                    del keys[bisect_left(keys, key)]
                continue
            previous = rows.get(key)
            assert created == (revision if previous is None else previous.create_revision)
            rows[key] = Entry(value, created, revision)
            if previous is None and keys is not None:
                insort(keys, key)
