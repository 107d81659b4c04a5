"""The queries with which a backup reads the journals of durable actors from their nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol.journal_records import Holder, JournalRecord
from zray.store.durable_journal import is_from_this_boot
from zray.store.journal import DamagedJournalError, read_part

from .interfaces import NodeComponents
from .peer_queries import Done
from .scatter_gather import GatherResult

_PART_BYTES = 256 << 10


def list_journals(node: NodeComponents, _arguments: dict[str, Any]) -> list[list[Any]]:
    """Return [packed record, the reachable nodes of its in-sync set] for each durable actor."""
    revival = node.revival
    if node.cluster is not None and not revival.catalog.is_loaded:
        raise errors.GcsUnavailableError("this node has not read the journal catalog yet")
    present = revival.present()
    return [
        [record.pack(), [each for each, holder in present.items() if _holds(holder, record)]]
        for record in revival.catalog.records.values()
        if record.is_durable and record.holders
    ]


def _holds(holder: Holder, record: JournalRecord) -> bool:
    return any(each.directory_id == holder.directory_id for each in record.holders)


def fetch_part(
    node: NodeComponents, arguments: dict[str, Any], done: Callable[[Any, Exception | None], None]
) -> None:
    """Get the next part of a journal from the node that the arguments name."""
    source = arguments["node"]

    def on_gathered(result: GatherResult) -> None:
        if rows := result.rows.get(source):
            done(rows[0], None)
        else:
            done(None, errors.ClusterError(f"node {source.hex()}: {result.missing.get(source)}"))

    node.queries.query([source], "journal_part", arguments, on_gathered, rows_max=1)


def read_local_part(node: NodeComponents, arguments: dict[str, Any], done: Done) -> None:
    """Reply with the fields of a JournalPart, if this node's copy is still in sync."""
    store, record = node.revival.store, node.revival.catalog.records.get(arguments["key"])
    is_current = record is not None and record.actor == arguments["actor"]
    if store is None or record is None or not is_current or not _holds(store.holder, record):
        done([], errors.ClusterError("a journal has moved during the backup"))
        return
    path = store.path(record.actor)
    try:
        if not is_from_this_boot(path):
            store.repair(record.actor, is_durable=True)
        part = read_part(path, arguments["file"], arguments["end"], _PART_BYTES)
    except (OSError, DamagedJournalError) as error:
        done([], errors.ClusterError(f"the journal of {record.label} can't be read: {error}"))
        return
    fields = [part.file, part.is_first, part.begin, part.data, part.page, part.done, part.started]
    done([fields], None)
