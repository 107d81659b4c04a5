"""A wrapper around a store that buffers commits in memory while the disk is full.

Reads see the buffered changes, and flush() writes them once the disk has space. A full buffer
refuses commits, as the disk does. Data that must survive this process has to be written directly to
`store`, which refuses it instead of buffering it.
"""

import logging
from collections.abc import Callable, Sequence

from zray.errors import GcsError, GcsUnavailableError
from zray.protocol import knobs

from .lmdb_store import LmdbStore
from .store import Change, Entry, ScanResult

_log = logging.getLogger(__name__)

BUFFER_BYTES_MAX = knobs.raises(256 << 20)
"""The writes to its own tables that a node keeps in memory while its disk is full. Further ones
raise GcsUnavailableError."""


class WriteBehind:
    """A store with a write-behind buffer for a full disk.

    Args:
        store: the underlying store. The tables that are written here must have no other writer.
        bytes_max: the size limit of the buffer.
    """

    def __init__(self, store: LmdbStore, *, bytes_max: int = BUFFER_BYTES_MAX) -> None:
        self.store = store
        self._bytes_max = bytes_max
        self._buffer: dict[tuple[str, bytes], Change] = {}
        """The last buffered change of each key, in order of occurrence."""
        self._buffer_bytes = 0
        self._revision = 0
        self._base_revision = 0
        """The underlying store's revision when the buffering began."""

    @property
    def revision(self) -> int:
        return max(self.store.revision, self._revision) if self._buffer else self.store.revision

    @property
    def buffered_keys(self) -> int:
        """The number of keys that wait for disk space."""
        return len(self._buffer)

    # -- writing ---------------------------------------------------------------------------------

    def commit(self, changes: Sequence[Change]) -> None:
        """Commit changes, or buffer them if the disk is full; see Writable.commit.

        Raises:
            GcsUnavailableError: both the disk and the buffer are full.
        """
        if not self._buffer:
            try:
                self.store.commit(changes)
            except GcsUnavailableError as error:
                self._check_capacity(changes, error)
                self._base_revision = self.store.revision
                _log.warning(f"kept in memory until it can be written: {error}")
            else:
                return
        else:
            self._check_capacity(changes, None)
        for change in changes:
            self._add_to_buffer(change)

    def _check_capacity(self, changes: Sequence[Change], error: GcsError | None) -> None:
        nbytes = sum(len(change.value) for change in changes if change.value is not None)
        if nbytes and self._buffer_bytes + nbytes > self._bytes_max:
            knobs.reached("BUFFER_BYTES_MAX")
            raise GcsUnavailableError(
                f"{nbytes} bytes for the tables of this node are refused: its disk accepts"
                f" no writes, and {self._buffer_bytes} bytes are already buffered, with a"
                f" limit of {self._bytes_max}. Make room on the disk"
            ) from error

    def _add_to_buffer(self, change: Change) -> None:
        full_key = (change.table, change.key)
        previous = self._buffer.pop(full_key, None)
        self._buffer_bytes -= 0 if previous is None else len(previous.value or b"")
        self._buffer_bytes += len(change.value or b"")
        self._revision = change.revision
        self._buffer[full_key] = change

    def flush(self) -> bool:
        """Try to write the buffered changes, and return whether the buffer is now empty."""
        if self.store.is_stuck:
            try:
                self.store.reopen()
            except GcsError:
                return False
        if not self._buffer:
            return True
        try:
            self.store.commit(self._renumbered())
        except GcsUnavailableError:
            return False
        _log.info(f"{len(self._buffer)} keys are written that had waited for the disk")
        self._buffer.clear()
        self._buffer_bytes = 0
        return True

    def _renumbered(self) -> list[Change]:
        """Return the buffered changes, renumbered to follow the store's current revision."""
        changes = []
        for revision, change in enumerate(self._buffer.values(), self.store.revision + 1):
            is_new = change.create_revision > self._base_revision
            created = revision if is_new else change.create_revision
            changes.append(change._replace(revision=revision, create_revision=created))
        return changes

    # -- reading ---------------------------------------------------------------------------------

    def get(self, table: str, key: bytes) -> Entry | None:
        if self._buffer and (change := self._buffer.get((table, key))) is not None:
            return change.entry()
        return self.with_reopen(lambda: self.store.get(table, key))

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        buffered = {
            key: change.entry()
            for (name, key), change in self._buffer.items()
            if name == table and key.startswith(prefix) and key > after
        }
        if not buffered:
            return self.with_reopen(lambda: self.store.scan(table, prefix, limit, after=after))
        stored: dict[bytes, Entry | None] = dict(
            self.with_reopen(lambda: self.store.scan(table, prefix, after=after)).entries
        )
        rows = sorted((key, each) for key, each in (stored | buffered).items() if each is not None)
        entries = tuple(rows if limit is None else rows[:limit])
        return ScanResult(self.revision, entries, more=len(entries) < len(rows))

    def with_reopen[T](self, operation: Callable[[], T]) -> T:
        """Call `operation`. If a failed write has left the store stuck, reopen it and retry."""
        try:
            return operation()
        except GcsUnavailableError:
            if not self.store.is_stuck:
                raise
            self.store.reopen()
            return operation()
