"""Restores the journals of a backup into the directory of a new cluster's head."""

from __future__ import annotations

import os
from collections.abc import Iterable

from zray.host.fsync import make_directory, sync_directory
from zray.host.journal_store import JournalStore
from zray.protocol.ids import OBJECT_ID_BYTES, ActorId
from zray.protocol.journal_records import (
    BACKUP_PART,
    ENDED,
    LOST,
    RECORD_PREFIX,
    JournalRecord,
)
from zray.protocol.packing import unpackb
from zray.store.durable_journal import stage_durable_part, sync_replica
from zray.store.journal_files import JournalPart, stage_part

from ..storage.store import Entry, Row


def restore_journals(node_directory: str, parts: Iterable[bytes], rows: list[Row]) -> list[Row]:
    """Write the journals, and return the rows with a catalog that names this directory for them.

    Each journal gets a new actor id. A node of the old cluster may have a later state under the old
    one, which must not be taken for an obsolete copy.
    """
    make_directory(node_directory, 0o700)
    store = JournalStore(node_directory)
    new_ids: dict[ActorId, ActorId] = {}
    records: dict[bytes, JournalRecord] = {}
    for kind, fields in map(unpackb, parts):
        if kind != BACKUP_PART:
            continue
        packed, *part_fields = fields
        record, part = JournalRecord.unpack(packed), JournalPart(*part_fields)
        actor = new_ids.setdefault(record.actor, os.urandom(OBJECT_ID_BYTES))
        if not part.page:
            stage_part(store.path(actor), part)
            continue
        staged = stage_durable_part(store.path(actor), part)
        sync_replica(staged)
        os.replace(staged, store.path(actor))
        state = ENDED if record.state == ENDED else LOST
        records[record.key] = record._replace(
            actor=actor, previous=b"", state=state, holders=(store.holder,)
        )
    sync_directory(store.directory)
    kept = [row for row in rows if _is_kept(row, records)]
    return kept + [Row("cluster", key, Entry(each.pack(), 1, 1)) for key, each in records.items()]


def _is_kept(row: Row, restored: dict[bytes, JournalRecord]) -> bool:
    """Keep the record of a durable actor whose node was absent, so that the actor waits for it."""
    if row.table != "cluster" or not row.key.startswith(RECORD_PREFIX):
        return True
    return row.key not in restored and JournalRecord.unpack(row.entry.value).is_durable
