"""A batch of uncommitted writes, with reads that fall through to the store."""

from collections.abc import Callable, Sequence

from zray.errors import GcsError
from zray.protocol import knobs

from .store import CHANGES_MAX, Change, Entry, Put, ScanResult, Writable, Write


class WriteBatch:
    """Turns writes into changes with revisions. The caller commits `changes`.

    Args:
        store: the committed tables, which must not change while the batch is in use.
        read: reads one committed key. The default is `store.get`.
    """

    __slots__ = ("_entries", "_read", "_store", "changes", "nbytes", "revision")

    def __init__(
        self, store: Writable, read: Callable[[str, bytes], Entry | None] | None = None
    ) -> None:
        self._store = store
        self._read = read or store.get
        self._entries: dict[tuple[str, bytes], Entry | None] = {}
        self.revision = store.revision
        self.changes: list[Change] = []
        self.nbytes = 0
        """The total size of the keys and values of all changes."""

    def get(self, table: str, key: bytes) -> Entry | None:
        full_key = (table, key)
        if full_key not in self._entries:
            # Cache the entry: a handler usually reads a key before it writes it.
            self._entries[full_key] = self._read(table, key)
        return self._entries[full_key]

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        buffered = {
            key: entry
            for (name, key), entry in self._entries.items()
            if name == table and key.startswith(prefix) and key > after
        }
        # Each deletion in the batch may hide one row of the store, so read that many more.
        deletions = sum(entry is None for entry in buffered.values())
        stored = self._store.scan(
            table, prefix, None if limit is None else limit + deletions, after=after
        )
        merged: dict[bytes, Entry | None] = {**dict(stored.entries), **buffered}
        rows = sorted((key, entry) for key, entry in merged.items() if entry is not None)
        if stored.more:
            end = stored.entries[-1][0]
            rows = [(key, entry) for key, entry in rows if key <= end]
        is_cut = limit is not None and len(rows) > limit
        return ScanResult(self.revision, tuple(rows[:limit]), more=stored.more or is_cut)

    def write(self, writes: Sequence[Write]) -> None:
        """Add the writes of one command, omitting deletions of missing keys.

        Raises:
            GcsError: the writes name one key twice. None of them was added.
        """
        full_keys = [(operation.table, operation.key) for operation in writes]
        if len(full_keys) > 1 and len(set(full_keys)) < len(full_keys):
            # Both changes would have the same revision, so a watcher could not order them.
            raise GcsError("a command that writes one key twice is refused: merge the two")
        count = 0
        for operation, full_key in zip(writes, full_keys, strict=True):
            previous = self.get(*full_key)
            value = operation.value if isinstance(operation, Put) else None
            if previous is None and value is None:
                continue
            if count % CHANGES_MAX == 0:
                if count:
                    knobs.reached("CHANGES_MAX")
                self.revision += 1
            count += 1
            revision = self.revision
            created = revision if previous is None else previous.create_revision
            self._entries[full_key] = None if value is None else Entry(value, created, revision)
            self.changes.append(Change(revision, operation.table, operation.key, value, created))
            self.nbytes += len(operation.key) + (0 if value is None else len(value))


def write(store: Writable, writes: Sequence[Write]) -> None:
    """Commit independent writes at once.

    Raises:
        GcsError: a key is named twice, or the store can't be written. Nothing was committed.
    """
    batch = WriteBatch(store)
    batch.write(writes)
    store.commit(batch.changes)
