"""The interface of a store of tables: read, commit changes, and watch from a revision.

The data model is that of etcd. Every implementation guarantees that:

- A commit is atomic.
- The changes of one command carry the next global revision.
- A key's revision is that of its last change, and a missing key has revision 0.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol, Self

from msgspec import Struct

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.limits import KV_VALUE_BYTES_MAX

# LMDB's own limit is 511 bytes. A round number below it also suits other engines.
KEY_BYTES_MAX = knobs.raises(500)
"""The size of a key in the GCS's tables, such as an actor's name or a key of `kv`, together with
its namespace and a separator. A longer one raises GcsError."""

CHANGES_MAX = knobs.waits(4096)
"""The maximum number of changes that share one revision. The further changes of a command get the
next revision."""


class DamagedError(GcsError):
    """Stored files are corrupt. recovery.py sets them aside at the next start."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain GcsError for other processes."""
        return GcsError, self.args


class Entry(Struct, frozen=True):
    """The value of a key, with its revisions."""

    value: bytes
    create_revision: int
    modify_revision: int


def _check_key(table: str, key: bytes) -> None:
    """Raise GcsError for a table name or a key that an engine could not store."""
    if not table or table.startswith("_") or len(table) > 64:
        raise GcsError(
            f"table name {table!r} is refused: give 1 to 64 characters, the first no underscore"
        )
    if not 0 < len(key) <= KEY_BYTES_MAX:
        if key:
            knobs.reached("KEY_BYTES_MAX")
        raise GcsError(
            f"a key of {len(key)} bytes in table {table!r} is refused: keys have 1 to "
            f"{KEY_BYTES_MAX} bytes; store a hash of a longer name instead"
        )


class Put(Struct, frozen=True):
    """Write `value` under a key.

    Raises:
        GcsError: the key is not 1 to 500 bytes long, or the value is larger than 64 MiB.
    """

    table: str
    key: bytes
    value: bytes

    def __post_init__(self) -> None:
        _check_key(self.table, self.key)
        if len(self.value) > KV_VALUE_BYTES_MAX:
            knobs.reached("KV_VALUE_BYTES_MAX")
            raise GcsError(
                f"a value of {len(self.value)} bytes in table {self.table!r} is refused: the "
                f"bound is {KV_VALUE_BYTES_MAX} bytes; put it into the object store instead"
            )


class Delete(Struct, frozen=True):
    """Remove a key. Removing a missing key has no effect.

    Raises:
        GcsError: the key is not 1 to 500 bytes long.
    """

    table: str
    key: bytes

    def __post_init__(self) -> None:
        _check_key(self.table, self.key)


Write = Put | Delete


class Change(NamedTuple):
    """One change to a key. `value` is None if the key was removed."""

    revision: int
    table: str
    key: bytes
    value: bytes | None
    create_revision: int

    def entry(self) -> Entry | None:
        """Return the key's entry after this change."""
        value = self.value
        return None if value is None else Entry(value, self.create_revision, self.revision)


class Row(NamedTuple):
    """An entry with its table and key."""

    table: str
    key: bytes
    entry: Entry


class ScanResult(Struct, frozen=True):
    """The entries of a range in key order at `revision`. `more` means the limit was reached."""

    revision: int
    entries: tuple[tuple[bytes, Entry], ...]
    more: bool = False


class State(Protocol):
    """Read access to the tables."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        ...

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        """Return the entries whose keys start with `prefix` and are greater than `after`.

        To continue a scan that reached its limit, pass its last key as `after`. To watch the range
        without a gap, watch from the result's `revision + 1`.
        """
        ...


class Writable(State, Protocol):
    """Tables with a single writer. Every method may raise GcsUnavailableError."""

    @property
    def revision(self) -> int:
        """The revision of the last change, or 0 if there was none."""
        ...

    def commit(self, changes: Sequence[Change]) -> None:
        """Commit changes atomically.

        The store's single writer computes them, usually with a WriteBatch. Their revisions must
        continue the store's without a gap, and several changes may share one.

        Raises:
            InternalError: another writer has changed the store.
        """
        ...


class Reader(Protocol):
    """A context manager for a view of the store, valid until the writer's next commit."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        ...

    def __enter__(self) -> Self:
        """Return the reader itself."""
        ...

    def __exit__(self, *exception: object) -> None:
        """Release the view, so that the store can reuse overwritten pages."""
        ...


class Watch(Protocol):
    """The changes of one range, in order and each exactly once."""

    def events(self) -> list[Change]:
        """Return the changes since the last call. This never blocks and never splits a revision.

        Raises:
            GcsCompactedError: the watcher was too slow, and its changes were compacted. Scan the
                range, and watch again from the revision after the scan's.
        """
        ...

    def close(self) -> None:
        """Cancel the watch. events() raises afterwards."""
        ...


class Store(Writable, Protocol):
    """The GCS tables, with watches. Keys and values are bytes."""

    @property
    def compacted_revision(self) -> int:
        """Changes up to and including this revision can no longer be watched."""
        ...

    def reader(self) -> Reader:
        """Return a view for many cheap reads. Only the writer may use it, between commits."""
        ...

    def watch(self, table: str, prefix: bytes = b"", from_revision: int | None = None) -> Watch:
        """Watch a range from `from_revision` (inclusive), or from the next change.

        Raises:
            GcsCompactedError: that revision has been compacted. Scan the range first.
        """
        ...

    def compact(self, revision: int) -> None:
        """Drop the history of changes up to and including `revision`. The entries stay."""
        ...
