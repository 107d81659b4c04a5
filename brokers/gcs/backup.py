"""Reads a consistent backup of the GCS tables in parts, without blocking writers.

The first parts hold all rows. The last parts hold the changes made since the first part was read.
Applied to the rows, they give the tables as of one revision. Each part comes with a cursor for the
next one, so the GCS keeps no state between parts and a new leader can continue.

A backup omits the Raft configuration and the authorized keys, which belong to the running cluster.
"""

from collections.abc import Iterable
from itertools import groupby

from zray.errors import GcsError
from zray.protocol import knobs
from zray.protocol.journal_records import BACKUP_PART, OMITTED_PART
from zray.protocol.packing import packb, unpackb

from ..storage.store import Change, Row
from .apply import VOTERS_TABLE
from .snapshot import SnapshotReceiver, SnapshotSource, read_chunk

EXCLUDED_TABLES = frozenset((VOTERS_TABLE, "keys"))
_ROWS = "rows"
_CHANGES = "changes"
_PART_BYTES = knobs.waits(512 << 10, tiny=256)
"""The size of the concurrent changes in one part of a backup. The next part takes the rest."""


def next_part(store: SnapshotSource, cursor: bytes) -> list[bytes]:
    """Return [the next cursor, this part]. The cursor is b"" after the last part.

    Args:
        cursor: the cursor from the previous call, or b"" for the first part.

    Raises:
        GcsCompactedError: the history no longer has all changes since the first part, so the backup
            must start again.
    """
    names = sorted(store.names() - EXCLUDED_TABLES)
    since, table, after = unpackb(cursor) if cursor else (store.revision, "", b"")
    if table is not None:
        rows, remaining, after = read_chunk(store, [name for name in names if name >= table], after)
        next_cursor = (since, remaining[0] if remaining else None, after)
        return [packb(next_cursor), packb((_ROWS, rows))]
    part: list[Change] = []
    size = 0
    for revision, changes in groupby(store.changes_since(since), lambda change: change.revision):
        if size > _PART_BYTES:
            knobs.reached("_PART_BYTES")
            return [packb((since, None, b"")), packb((_CHANGES, part))]
        since = revision
        for change in changes:
            size += len(change.key) + len(change.value or b"")
            if change.table not in EXCLUDED_TABLES:
                part.append(change)
    return [b"", packb((_CHANGES, part))]


def rows_from_parts(parts: Iterable[bytes]) -> list[Row]:
    """Return the rows that result from the parts of a backup.

    Raises:
        GcsError: a part is of a kind that this release does not know.
    """
    receiver = SnapshotReceiver()
    changes: list[Change] = []
    for number, part in enumerate(parts):
        kind, rows = unpackb(part)
        if kind == _ROWS:
            receiver.add_chunk(number, rows)
        elif kind == _CHANGES:
            changes += rows
        elif kind not in (BACKUP_PART, OMITTED_PART):
            raise GcsError(f"the backup has a part {kind!r}, which this release does not know")
    return receiver.finish(changes)
