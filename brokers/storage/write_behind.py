"""A store whose disk may be full: what it does not take is kept in memory, and written later.

What    WriteBehind has the interface of the store behind it. A commit that the disk refuses happens
        in memory, where all who read find it; flush() brings it to disk when there is room again.
        What may not be lost with this process is written to `store` itself, which refuses it.
Never   keeps more than its bound: beyond it commits are refused, as the disk refuses them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from zray.errors import GcsError, GcsUnavailableError

from .lmdb_store import LmdbStore
from .store import Change, Entry, Snapshot

LATE_BYTES_MAX = 256 << 20

_T = TypeVar("_T")


class WriteBehind:
    """See the module's docstring.

    Args:
        store: the one behind; written by nobody else in the tables that are written here.
        bytes_max: bound of what is kept in memory.
    """

    def __init__(self, store: LmdbStore, *, bytes_max: int = LATE_BYTES_MAX) -> None:
        self.store = store
        self._bytes_max = bytes_max
        self._late: dict[tuple[str, bytes], Change] = {}
        """The last change of each key that waits, in the order in which they happened."""
        self._late_bytes = 0
        self._revision = 0
        self._late_since = 0
        """The revision of the store behind when the first of them came."""

    @property
    def revision(self) -> int:
        """The revision of the last change."""
        return max(self.store.revision, self._revision) if self._late else self.store.revision

    @property
    def late(self) -> int:
        """How many keys wait for room on the disk."""
        return len(self._late)

    # -- writing ---------------------------------------------------------------------------------

    def commit(self, changes: Sequence[Change]) -> None:
        """Make changes that were worked out already. See Writable.commit.

        Raises:
            GcsUnavailableError: the disk takes nothing, and too much waits for it already.
        """
        if not self._late:
            try:
                self.store.commit(changes)
            except GcsUnavailableError as error:
                self._admit(changes, error)
                self._late_since = self.store.revision
                print(f"kept in memory until it can be written: {error}", flush=True)
            else:
                return
        else:
            self._admit(changes, None)
        for change in changes:
            self._keep(change)

    def _admit(self, changes: Sequence[Change], error: GcsError | None) -> None:
        nbytes = sum(len(change.value) for change in changes if change.value is not None)
        if nbytes and self._late_bytes + nbytes > self._bytes_max:
            raise GcsUnavailableError(
                f"{nbytes} bytes for the tables of this node are refused: its disk takes none, and"
                f" {self._late_bytes} bytes wait for it already, where {self._bytes_max} are the"
                " most. Make room on the disk"
            ) from error

    def _keep(self, change: Change) -> None:
        place = (change.table, change.key)
        before = self._late.pop(place, None)
        self._late_bytes -= 0 if before is None else len(before.value or b"")
        self._late_bytes += len(change.value or b"")
        self._revision = change.revision
        self._late[place] = change

    def flush(self) -> bool:
        """Write what waits, where the disk takes it now; returns whether nothing waits any more."""
        if self.store.is_stuck:
            try:
                self.store.reopen()
            except GcsError:
                return False
        if not self._late:
            return True
        try:
            self.store.commit(self._renumbered())
        except GcsUnavailableError:
            return False
        print(f"{len(self._late)} keys are written that had waited for the disk", flush=True)
        self._late.clear()
        self._late_bytes = 0
        return True

    def _renumbered(self) -> list[Change]:
        """Return what waits with the next revisions of the store behind, which was written to."""
        changes = []
        for revision, change in enumerate(self._late.values(), self.store.revision + 1):
            is_new = change.create_revision > self._late_since
            created = revision if is_new else change.create_revision
            changes.append(change._replace(revision=revision, create_revision=created))
        return changes

    # -- reading ---------------------------------------------------------------------------------

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        if self._late and (change := self._late.get((table, key))) is not None:
            return _entry(change)
        return self.on_disk(lambda: self.store.get(table, key))

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return a range in key order. See State.scan."""
        late = {
            key: _entry(change)
            for (name, key), change in self._late.items()
            if name == table and key.startswith(prefix) and key > after
        }
        if not late:
            return self.on_disk(lambda: self.store.scan(table, prefix, limit, after=after))
        found: dict[bytes, Entry | None] = dict(
            self.on_disk(lambda: self.store.scan(table, prefix, after=after)).entries
        )
        rows = sorted((key, each) for key, each in (found | late).items() if each is not None)
        kept = tuple(rows if limit is None else rows[:limit])
        return Snapshot(self.revision, kept, more=len(kept) < len(rows))

    def on_disk(self, use: Callable[[], _T]) -> _T:
        """Use the store behind; where it refuses all since an earlier write, open it anew first."""
        try:
            return use()
        except GcsUnavailableError:
            if not self.store.is_stuck:
                raise
            self.store.reopen()
            return use()


def _entry(change: Change) -> Entry | None:
    if change.value is None:
        return None
    return Entry(change.value, change.create_revision, change.revision)
