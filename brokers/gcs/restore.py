"""A new cluster with the tables of an old one: from a backup, or from the directory of one voter.

What    All former lives of nodes are ended, with their jobs and actors, so that none of them is
        waited for, and one that runs still learns that it is over. Keys and values, functions and
        detached placement groups go on. Entries are counted on from a number that the old cluster
        never reached, in a term that it never had: whoever comes back with its log gets the tables.
        ``python -m zray.brokers.gcs.restore restore|look|recover DIR [FILE]`` prints one line of
        JSON.
Never   asks whether the old cluster is really gone (zray/cli/backup.py does).
Spec    docs/how-to/cluster.md, "Backups".
"""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from zray.errors import GcsError, GcsUnavailableError, ZrayError
from zray.host.backup_file import read_parts

from ..raft.configuration import Group
from ..raft.log import Vote
from ..storage.store import Entry, Row
from ..storage.voter_id import forget_voter
from ..storage.wal_store import LoggedStore, open_logged
from .apply import VOTERS_KEY, VOTERS_TABLE, group_of
from .apply_deaths import RESTS, job_place
from .backup import rows_in
from .code_gc import detached_key
from .records import ActorRecord, JobRecord, NodeRecord

_FORGOTTEN = frozenset((VOTERS_TABLE, RESTS))
_OF_THE_LIVING = (job_place(b""), detached_key(b""))
_INDEX_SHIFT = 20
"""No cluster makes a million entries in each second of its life."""


def ended(rows: Iterable[Row], revision: int, wall: float, cause: str) -> list[Row]:
    """Return the rows with which a new cluster begins.

    Args:
        rows: of the old one.
        revision: of the changes that this makes.
        wall: wall-clock time in seconds.
        cause: why all has ended, for people.
    """
    found: list[Row] = []
    for row in rows:
        table, key, entry = row
        if table in _FORGOTTEN or (table == "cluster" and key.startswith(_OF_THE_LIVING)):
            continue
        value = _ended_value(table, entry.value, wall, cause)
        if value != entry.value:
            row = Row(table, key, Entry(value, entry.create_revision, revision))
        found.append(row)
    return found


def _ended_value(table: str, value: bytes, wall: float, cause: str) -> bytes:
    if table == "nodes":
        node = NodeRecord.unpack(value)
        if node.state != "dead":
            return replace(node, state="dead", successor=b"").pack()
    elif table == "actors":
        actor = ActorRecord.unpack(value)
        if actor.state != "dead":
            return replace(actor, state="dead", death_cause=cause).pack()
    elif table == "jobs":
        job = JobRecord.unpack(value)
        if job.state == "running":
            return replace(job, state="failed", ended_at=wall, message=cause).pack()
    return value


def begin(store: LoggedStore, rows: list[Row], cause: str) -> None:
    """Have these rows, and nothing of the old cluster that still runs."""
    wall = time.time()
    revision = max((row.entry.modify_revision for row in rows), default=0) + 1
    revision = max(revision, store.revision + 1)
    store.vote = Vote(max(int(wall), store.vote.term + 1))
    index = max(int(wall) << _INDEX_SHIFT, store.entries.last + (1 << _INDEX_SHIFT))
    # Whoever comes back with the tables of the old cluster is to get those of this one.
    former = [Group.unpack(row.entry.value) for row in rows if row.table == VOTERS_TABLE]
    rows = ended(rows, revision, wall, cause)
    for group in former:
        packed = Group(clusters=group.clusters).pack()
        rows.append(Row(VOTERS_TABLE, VOTERS_KEY, Entry(packed, revision, revision)))
    store.replace(rows, revision, index=index, term=store.vote.term)


def restore(directory: Path, file: str) -> dict[str, Any]:
    """Make the tables of a new cluster from a backup.

    Raises:
        GcsError: there are tables already, or the file can't be used; nothing was changed.
    """
    if directory.exists() and any(directory.iterdir()):
        raise GcsError(
            f"{directory.parent} has the tables of a cluster already: give an empty directory with"
            " --dir, or start it without --restore"
        )
    rows = rows_in(read_parts(file))
    beside = directory.with_name(f"{directory.name}.restored")
    shutil.rmtree(beside, ignore_errors=True)  # Of an attempt that did not come to its end.
    store = open_logged(beside)
    try:
        begin(store, rows, "the cluster was begun anew from a backup")
    finally:
        store.close()
    if directory.exists():
        directory.rmdir()
    beside.rename(directory)
    return {"rows": len(rows)}


def look(directory: Path) -> dict[str, Any]:
    """Return how far a voter's directory is, and whom it knows; changes nothing that counts.

    Raises:
        GcsError: a process uses it, or it has no tables.
    """
    if not (directory / "data.mdb").exists():
        raise GcsError(f"{directory.parent} has no tables of a cluster")
    store = open_logged(directory, has_voters=True)
    try:
        members = group_of(store).members
        return {
            "last": store.entries.last,
            "committed": store.applied,
            "voters": [one.address for one in members if one.votes],
        }
    finally:
        store.close()


def recover(directory: Path) -> dict[str, Any]:
    """Make a cluster of one voter of what a directory has.

    Entries of which it does not know whether a majority had them are made: they may have been
    answered.

    Raises:
        GcsError: a process uses it, or it has no tables.
    """
    found = look(directory)
    store = open_logged(directory)
    try:
        rows = [
            Row(table, key, entry)
            for table in sorted(store.names())
            for key, entry in store.scan(table).entries
        ]
        begin(store, rows, "the cluster was begun anew from what one voter had")
    finally:
        store.close()
    forget_voter(directory)
    return found


_DOES: dict[str, Callable[..., dict[str, Any]]] = {
    "restore": restore,
    "look": look,
    "recover": recover,
}


def main(arguments: list[str]) -> int:
    """Do one of them; returns the exit status."""
    what, directory, *more = arguments
    try:
        found = _DOES[what](Path(directory), *more)
    except (ZrayError, OSError) as error:
        is_used = isinstance(error, GcsUnavailableError)
        print(json.dumps({"error": str(error), "is_used": is_used}))
        return 1
    print(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
