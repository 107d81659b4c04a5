"""The interface of a store of tables: read, commit what was worked out, watch from a revision.

What    Data classes and protocols, so that another engine can stand behind the same tables. The
        rules every engine keeps: what is committed together happens whole or not at all; what a
        command changes carries the next global revision; a key's revision is that of its last
        change, and 0 is the revision of a key that is missing.
Never   opens a file, decides what is written, or interprets a value.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

from zray._records import frozen
from zray.errors import GcsError
from zray.protocol.limits import KV_VALUE_BYTES_MAX

CHANGES_MAX = 4096
"""So many changes share a revision, at the most."""


class DamagedError(GcsError):
    """Files are not what was written to them; recovery.py sets them aside at the next start."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Who is told of it in another process has a GcsError."""
        return GcsError, self.args


@frozen
class Entry:
    """What the store holds under one key."""

    # LMDB's own bound is 511 bytes; a round number below it also fits other engines.
    KEY_BYTES_MAX = 500
    # The same bound limits what one slow reader can make a store hold in memory.
    VALUE_BYTES_MAX = KV_VALUE_BYTES_MAX

    value: bytes
    create_revision: int
    modify_revision: int


def _check_key(table: str, key: bytes) -> None:
    """Refuse a table or key that an engine could not store."""
    if not table or table.startswith("_") or len(table) > 64:
        raise GcsError(
            f"table name {table!r} is refused: give 1 to 64 characters, the first no underscore"
        )
    if not 0 < len(key) <= Entry.KEY_BYTES_MAX:
        raise GcsError(
            f"a key of {len(key)} bytes in table {table!r} is refused: keys have 1 to "
            f"{Entry.KEY_BYTES_MAX} bytes; store a hash of a longer name instead"
        )


@dataclass(frozen=True, slots=True)
class Put:
    """Write `value` under a key.

    Raises:
        GcsError: the key has not 1 to 500 bytes, or the value more than 64 MiB.
    """

    table: str
    key: bytes
    value: bytes

    def __post_init__(self) -> None:
        _check_key(self.table, self.key)
        if len(self.value) > Entry.VALUE_BYTES_MAX:
            raise GcsError(
                f"a value of {len(self.value)} bytes in table {self.table!r} is refused: the "
                f"bound is {Entry.VALUE_BYTES_MAX} bytes; put it into the object store instead"
            )


@dataclass(frozen=True, slots=True)
class Delete:
    """Remove a key; removing a missing one changes nothing.

    Raises:
        GcsError: the key has not 1 to 500 bytes.
    """

    table: str
    key: bytes

    def __post_init__(self) -> None:
        _check_key(self.table, self.key)


Write = Put | Delete


class Change(NamedTuple):
    """One change as a watcher sees it; `value` is None where the key was removed."""

    revision: int
    table: str
    key: bytes
    value: bytes | None
    create_revision: int


class Row(NamedTuple):
    """One row of the tables, with all that belongs to it."""

    table: str
    key: bytes
    entry: Entry


@frozen
class Snapshot:
    """Entries of a range in key order, all as of `revision`; `more` says the limit cut it."""

    revision: int
    entries: tuple[tuple[bytes, Entry], ...]
    more: bool = False


class State(Protocol):
    """What may be read of the tables, as all that was written before has left them."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        ...

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return the entries whose key begins with `prefix` and is greater than `after`.

        To watch what was scanned without a gap, watch from `revision + 1` of the result. A scan
        that was cut by its limit is continued with `after` the last key it returned.
        """
        ...


class Writable(State, Protocol):
    """Tables with one writer. All methods may raise GcsUnavailableError."""

    @property
    def revision(self) -> int:
        """The revision of the last change; 0 for a store that never had one."""
        ...

    def commit(self, changes: Sequence[Change]) -> None:
        """Make changes that were worked out already, all of them or none.

        For the one writer of a store, who has read what they depend on. Their revisions follow the
        store's one by one or in groups of one revision.

        Raises:
            InternalError: somebody else has written since.
        """
        ...


class Reader(Protocol):
    """The store as it is until its one writer commits again; a context manager."""

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        ...

    def __enter__(self) -> Self:
        """Return the reader itself."""
        ...

    def __exit__(self, *exception: object) -> None:
        """Let go of the store: what is written over can be used again."""
        ...


class Watch(Protocol):
    """Changes of one range, in order, each exactly once."""

    def events(self) -> list[Change]:
        """Return the changes since the last call; never waits, never splits a revision.

        Raises:
            GcsCompactedError: the watcher was too slow and its changes are no longer kept;
                read a snapshot and watch again from the revision after it.
        """
        ...

    def close(self) -> None:
        """Give up the watch; events() is refused afterwards."""
        ...


class Store(Writable, Protocol):
    """The tables of the GCS as bytes."""

    @property
    def compacted_revision(self) -> int:
        """Changes up to and including this revision can no longer be watched."""
        ...

    def reader(self) -> Reader:
        """Return what reads many keys at the cost of one; for the one writer, between commits."""
        ...

    def watch(self, table: str, prefix: bytes = b"", from_revision: int | None = None) -> Watch:
        """Watch a range from `from_revision` on (included), or from the next change on.

        Raises:
            GcsCompactedError: changes of that revision are no longer kept; read a snapshot first.
        """
        ...

    def compact(self, revision: int) -> None:
        """Forget the changes up to and including `revision`; entries stay."""
        ...
