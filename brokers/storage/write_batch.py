"""The tables as writes have left them that are not committed yet.

What    Overlay reads through to the store, and works out what each write changes, with its
        revision. write() commits at once.
Never   commits by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zray.errors import GcsError

from .store import CHANGES_MAX, Change, Entry, Put, Snapshot, Writable, Write


class Overlay:
    """See the module's docstring.

    Args:
        store: whatever is committed; nobody else writes to it while this is used.
        read: reads one of its keys; None: by itself.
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
        """Of the keys and values of all changes."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        place = (table, key)
        if place not in self._entries:
            # A rule reads what its writes then replace: the second look costs nothing.
            self._entries[place] = self._read(table, key)
        return self._entries[place]

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return entries in key order. See store.State.scan."""
        late = {
            key: entry
            for (name, key), entry in self._entries.items()
            if name == table and key.startswith(prefix) and key > after
        }
        # Each that is deleted here may stand among those that are found there.
        gone = sum(entry is None for entry in late.values())
        below = self._store.scan(
            table, prefix, None if limit is None else limit + gone, after=after
        )
        found: dict[bytes, Entry | None] = {**dict(below.entries), **late}
        rows = sorted((key, entry) for key, entry in found.items() if entry is not None)
        if below.more:
            end = below.entries[-1][0]
            rows = [(key, entry) for key, entry in rows if key <= end]
        is_cut = limit is not None and len(rows) > limit
        return Snapshot(self.revision, tuple(rows[:limit]), more=below.more or is_cut)

    def write(self, writes: Sequence[Write]) -> None:
        """Do the writes of one command; those that change nothing are left out.

        Raises:
            GcsError: it names one key twice; nothing was written.
        """
        places = [(one.table, one.key) for one in writes]
        if len(places) > 1 and len(set(places)) < len(places):
            # Both changes would carry one revision, and a watcher could not order them.
            raise GcsError("a command that writes one key twice is refused: merge the two")
        kept = 0
        for one, place in zip(writes, places, strict=True):
            before = self.get(*place)
            value = one.value if isinstance(one, Put) else None
            if before is None and value is None:
                continue
            if kept % CHANGES_MAX == 0:
                self.revision += 1
            kept += 1
            revision = self.revision
            created = revision if before is None else before.create_revision
            self._entries[place] = None if value is None else Entry(value, created, revision)
            self.changes.append(Change(revision, one.table, one.key, value, created))
            self.nbytes += len(one.key) + (0 if value is None else len(value))


def write(store: Writable, writes: Sequence[Write]) -> None:
    """Commit writes of which none depends on another.

    Raises:
        GcsError: a key is named twice, or the store can't be written; nothing was.
    """
    overlay = Overlay(store)
    overlay.write(writes)
    store.commit(overlay.changes)
