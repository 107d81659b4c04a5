"""The queries with which a backup reads the journals of durable actors from their nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol.journal_records import Holder, JournalRecord
from zray.store.durable_journal import is_from_this_boot
from zray.store.journal import DamagedJournalError
from zray.store.journal_files import read_part

if TYPE_CHECKING:
    from ..node import Node

_PART_BYTES = 256 << 10


def list_journals(node: Node) -> list[list[Any]]:
    """Return [packed record, the reachable nodes of its in-sync set] for each durable actor."""
    if node.cluster is not None and not node.revival.catalog.is_loaded:
        raise errors.GcsUnavailableError("this node has not read the journal catalog yet")
    present = node.revival.present()
    return [
        [record.pack(), [each for each, holder in present.items() if _holds(holder, record)]]
        for record in node.revival.catalog.records.values()
        if record.is_durable and record.holders
    ]


def _holds(holder: Holder, record: JournalRecord) -> bool:
    return any(each.directory_id == holder.directory_id for each in record.holders)


async def read_local_part(node: Node, arguments: dict[str, Any]) -> list[Any]:
    """Return the fields of a JournalPart, if this node's copy is still in sync."""
    store, record = node.revival.store, node.revival.catalog.records.get(arguments["key"])
    is_current = record is not None and record.actor == arguments["actor"]
    if store is None or record is None or not is_current or not _holds(store.holder, record):
        raise errors.ClusterError("a journal has moved during the backup")
    path = store.path(record.actor)
    try:
        if not is_from_this_boot(path):
            store.repair(record.actor, is_durable=True)
        part = read_part(path, arguments["file"], arguments["end"], _PART_BYTES)
    except (OSError, DamagedJournalError) as error:
        raise errors.ClusterError(f"the journal of {record.label} can't be read: {error}") from None
    fields = [part.file, part.is_first, part.begin, part.data, part.page, part.done, part.started]
    return [fields]
