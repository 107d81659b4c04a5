"""Founds a new cluster from a backup, or from the directory of one voter of an old cluster.

All nodes, jobs and actors of the old cluster are marked dead, so the new cluster waits for none of
them, and a node that is still running is fenced. The key-value table, functions and detached
placement groups are kept, and durable actors are revived from their journals. The log continues at
an index and a term that the old cluster never reached, so an old voter that returns receives a
snapshot.

``python -m zray.brokers.gcs.restore restore|look|recover DIR [FILE]`` prints one line of JSON. The
caller (zray/cli/backup.py) must make sure that the old cluster is really gone.
"""

import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zray.errors import GcsError, GcsUnavailableError, ZrayError
from zray.host.backup_file import read_parts
from zray.host.fsync import make_directory, sync_directory
from zray.host.log_stream import log_to_stdout
from zray.journal.durable_journal import DurableJournal, stage_durable_part, sync_replica
from zray.journal.journal_files import JournalPart, install, stage_part, sync_database
from zray.journal.journal_reader import FENCING, Fencing
from zray.journal.journal_store import JournalStore
from zray.protocol.detached_jobs import RETRY_ROWS
from zray.protocol.ids import OBJECT_ID_BYTES, ActorId
from zray.protocol.journal_records import (
    BACKUP_PART,
    CATALOG_ID_KEY,
    ENDED,
    LOST,
    OMITTED_PART,
    RECORD_PREFIX,
    JournalRecord,
)
from zray.protocol.packing import packb, unpackb
from zray.protocol.version import own_release

from ..raft.configuration import Configuration
from ..raft.log import HardState
from ..storage.store import Entry, Row
from ..storage.voter_id import delete_voter_id
from ..storage.wal_store import WalStore, open_wal_store
from . import cluster_version
from .apply import VOTERS_KEY, VOTERS_TABLE, stored_config
from .apply_deaths import CLEANUPS, job_key
from .backup import rows_from_parts
from .records import ActorRecord, JobRecord, NodeRecord

_DROPPED_TABLES = frozenset((VOTERS_TABLE, CLEANUPS))
_INDEX_SHIFT = 20
"""The new index is the time shifted by this: no cluster averages a million entries per second."""


def mark_all_ended(rows: Iterable[Row], revision: int, wall: float, cause: str) -> list[Row]:
    """Return the old cluster's rows with all nodes, jobs and actors marked as ended.

    Args:
        revision: the revision for the rows that change.
        wall: wall-clock time in seconds.
        cause: the cause of death to record.
    """
    new_rows: list[Row] = []
    for row in rows:
        table, key, entry = row
        if table in _DROPPED_TABLES or (table == "cluster" and key.startswith(job_key(b""))):
            continue
        if table == "kv" and key.startswith(RETRY_ROWS):
            continue  # The job may have finished after these tables were written.
        value = _ended_value(table, entry.value, wall, cause)
        if (table, key) == ("cluster", CATALOG_ID_KEY):
            # These tables may be outdated, so they must not declare any journal obsolete.
            value = os.urandom(16).hex().encode()
        if value != entry.value:
            row = Row(table, key, Entry(value, entry.create_revision, revision))
        new_rows.append(row)
    return new_rows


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


def bootstrap_store(store: WalStore, rows: list[Row], cause: str) -> None:
    """Replace the store's content with these rows, as the start of a new cluster."""
    wall = time.time()
    revision = max((row.entry.modify_revision for row in rows), default=0) + 1
    revision = max(revision, store.revision + 1)
    store.hard_state = HardState(max(int(wall), store.hard_state.term + 1))
    index = max(int(wall) << _INDEX_SHIFT, store.entries.last_index + (1 << _INDEX_SHIFT))
    # Keep the old cluster's ids, so that an old voter that returns accepts a snapshot from this
    # one.
    old_configs = [
        Configuration.unpack(row.entry.value) for row in rows if row.table == VOTERS_TABLE
    ]
    rows = mark_all_ended(rows, revision, wall, cause)
    for config in old_configs:
        packed = Configuration(cluster_ids=config.cluster_ids).pack()
        rows.append(Row(VOTERS_TABLE, VOTERS_KEY, Entry(packed, revision, revision)))
    store.replace(rows, revision, index=index, term=store.hard_state.term)


def restore(directory: Path, file: str) -> dict[str, Any]:
    """Create the tables of a new cluster from a backup.

    Raises:
        GcsError: the directory already has tables, or the file is unusable. Nothing was changed.
    """
    if directory.exists() and any(directory.iterdir()):
        raise GcsError(
            f"{directory.parent} has the tables of a cluster already: give an empty directory with"
            " --dir, or start it without --restore"
        )
    parts = read_parts(file)
    rows = rows_from_parts(parts)
    _check_cluster_version(rows, file)
    rows = restore_journals(str(directory.parent), parts, rows)
    directory = directory.resolve()  # It may be a link into the state directory.
    staging = directory.with_name(f"{directory.name}.restored")
    shutil.rmtree(staging, ignore_errors=True)  # An interrupted attempt may have left it.
    store = open_wal_store(staging)
    try:
        bootstrap_store(store, rows, "the cluster was restored from a backup")
    finally:
        store.close()
    if directory.exists():
        directory.rmdir()
    staging.rename(directory)
    return {"rows": len(rows)}


def _check_cluster_version(rows: list[Row], file: str) -> None:
    """Raise GcsError if the backup is from after a raise beyond this release."""
    own, key = own_release(), (cluster_version.TABLE, cluster_version.KEY)
    packed = next((row.entry.value for row in rows if (row.table, row.key) == key), None)
    if (version := cluster_version.parse(packed)) > own.newest:
        raise GcsError(
            f"{file} has the cluster version {version}, which {own} cannot use: restore it"
            " with a newer release, or use a backup from before the version was raised"
        )


def inspect_directory(directory: Path) -> dict[str, Any]:
    """Return a directory's last index, applied index and voters, without changing its data.

    Raises:
        GcsError: a process is using the directory, or it has no tables.
    """
    if not (directory / "data.mdb").exists():
        raise GcsError(f"{directory.parent} has no tables of a cluster")
    store = open_wal_store(directory, has_voters=True)
    try:
        members = stored_config(store).members
        return {
            "last": store.entries.last_index,
            "committed": store.applied_index,
            "voters": [member.address for member in members if member.is_voter],
        }
    finally:
        store.close()


def recover(directory: Path) -> dict[str, Any]:
    """Turn a voter's directory into a new cluster with a single voter.

    Entries that may be uncommitted are applied too, because clients may have received replies to
    them.

    Raises:
        GcsError: a process is using the directory, or it has no tables.
    """
    status = inspect_directory(directory)
    store = open_wal_store(directory)
    try:
        rows = [
            Row(table, key, entry)
            for table in sorted(store.names())
            for key, entry in store.scan(table).entries
        ]
        bootstrap_store(store, rows, "the cluster was recovered from the tables of one voter")
    finally:
        store.close()
    delete_voter_id(directory)
    return status


_ACTIONS: dict[str, Callable[..., dict[str, Any]]] = {
    "restore": restore,
    "look": inspect_directory,
    "recover": recover,
}


def restore_journals(node_directory: str, parts: Iterable[bytes], rows: list[Row]) -> list[Row]:
    """Write the journals, and return the rows with a catalog that names this directory for them.

    Each journal gets a new actor id. A node of the old cluster may have a later state under the old
    one, which must not be taken for an obsolete copy.
    """
    make_directory(node_directory, 0o700)
    store = JournalStore(node_directory)
    new_ids: dict[ActorId, ActorId] = {}
    records: dict[bytes, JournalRecord] = {}
    omitted: set[bytes] | None = None
    for kind, fields in map(unpackb, parts):
        if kind == OMITTED_PART:
            omitted = set(fields)
        if kind != BACKUP_PART:
            continue
        packed, *part_fields = fields
        record, part = JournalRecord.unpack(packed), JournalPart(*part_fields)
        actor = new_ids.setdefault(record.actor, os.urandom(OBJECT_ID_BYTES))
        if not part.page:
            stage_part(store.path(actor), part)
            continue
        sync = partial(sync_directory, store.directory)
        sync_database(store.path(actor), part, sync)
        staged = stage_durable_part(store.path(actor), part)
        sync_replica(staged)
        install(store.path(actor), staged, part, sync)
        _advance_fencing_token(store.path(actor), sync)
        state = ENDED if record.state == ENDED else LOST
        records[record.key] = record._replace(
            actor=actor, previous=b"", state=state, holders=(store.holder,)
        )
    sync_directory(store.directory)
    kept = [row for row in rows if _is_kept(row, records, omitted)]
    return kept + [Row("cluster", key, Entry(each.pack(), 1, 1)) for key, each in records.items()]


def _advance_fencing_token(path: str, sync: Callable[[], None]) -> None:
    """Skip the tokens that the actor has had since the backup."""
    with closing(DurableJournal(path, sync)) as journal:
        rows = (unpackb(data) for kind, data in journal.records() if kind == FENCING)
        known = max((Fencing(*row).token for row in rows), default=0)
        journal.append(FENCING, packb(Fencing.after_loss(known)))
        journal.sync()


def _is_kept(row: Row, restored: dict[bytes, JournalRecord], omitted: set[bytes] | None) -> bool:
    """Keep the record of a durable actor whose node was absent, so that the actor waits for it.

    The tables are newer than the journals. An actor that was created in between must not wait.

    Args:
        omitted: None for the formats before 4, which do not tell these two cases apart.
    """
    if row.table != "cluster" or not row.key.startswith(RECORD_PREFIX):
        return True
    if omitted is not None:
        return row.key in omitted
    return row.key not in restored and JournalRecord.unpack(row.entry.value).is_durable


def main(arguments: list[str]) -> int:
    """Run one action and return the exit status."""
    action, directory, *rest = arguments
    try:
        result = _ACTIONS[action](Path(directory), *rest)
    except (ZrayError, OSError) as error:
        is_used = isinstance(error, GcsUnavailableError)
        print(json.dumps({"error": str(error), "is_used": is_used}))
        return 1
    print(json.dumps(result))
    return 0


if __name__ == "__main__":
    log_to_stdout()
    sys.exit(main(sys.argv[1:]))
