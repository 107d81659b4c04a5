"""The tables for a backup, in parts, while others write to them.

What    First come all rows, page by page, then what was changed since the first page: put over the
        rows, that makes them the tables as of one revision. Each part says how to ask for the next
        one, so that nobody keeps anything between two, and another leader can go on.
Never   has who votes, and who may join: these are of the cluster that is there.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from zray.errors import GcsError
from zray.protocol.packing import packb, unpackb

from ..storage.store import Change, Row
from .apply import VOTERS_TABLE
from .snapshot import Copied, IncomingTables, page_of

LEFT_OUT = frozenset((VOTERS_TABLE, "keys"))
_ROWS = "rows"
_CHANGES = "changes"
_PART_BYTES = 512 << 10


def next_part(store: Copied, place: bytes) -> list[bytes]:
    """Return [where the next part begins, this part]; b"" as the first one: it was the last.

    Args:
        store: the tables.
        place: b"" for the first part.

    Raises:
        GcsCompactedError: so much was changed meanwhile that it has to begin anew.
    """
    names = sorted(store.names() - LEFT_OUT)
    since, table, after = unpackb(place) if place else (store.revision, "", b"")
    if table is not None:
        rows, left, after = page_of(store, [name for name in names if name >= table], after)
        following = (since, left[0] if left else None, after)
        return [packb(following), packb((_ROWS, rows))]
    part: list[Change] = []
    size = 0
    for revision, changes in groupby(store.changes_since(since), lambda change: change.revision):
        if size > _PART_BYTES:
            return [packb((since, None, b"")), packb((_CHANGES, part))]
        since = revision
        for change in changes:
            size += len(change.key) + len(change.value or b"")
            if change.table not in LEFT_OUT:
                part.append(change)
    return [b"", packb((_CHANGES, part))]


def rows_in(parts: Iterable[bytes]) -> list[Row]:
    """Return the rows that the parts of a backup leave.

    Raises:
        GcsError: it has parts that this release does not know.
    """
    tables = IncomingTables()
    changes: list[Change] = []
    for number, part in enumerate(parts):
        kind, rows = unpackb(part)
        if kind == _ROWS:
            tables.take(number, rows)
        elif kind == _CHANGES:
            changes += rows
        else:
            raise GcsError(f"the backup has a part {kind!r}, which this release does not know")
    return tables.finish(changes)
