"""The queries with which a backup reads the journals of durable actors from their nodes.

A shard may commit faster than a backup reads. Its node therefore first writes all parts to a
temporary file, and the shard's next commit waits only for that local copy.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
from contextlib import closing
from typing import TYPE_CHECKING, Any

from msgspec.structs import astuple, replace

from zray import errors
from zray.journal.durable_journal import is_from_this_boot
from zray.journal.journal import DATABASE_SUFFIX, DamagedFileError, write_at
from zray.journal.journal_copy import CopyCursor, has_database
from zray.journal.journal_files import JournalPart, read_part
from zray.journal.lmdb_pages import PageFile
from zray.protocol import knobs
from zray.protocol.journal_records import Holder, JournalRecord

from ..processes.loop import SWEEP_S, Loop

if TYPE_CHECKING:
    from ..journals.disk_jobs import DiskJobs
    from ..node import Node

_PART_BYTES = knobs.waits(256 << 10, tiny=4096)
"""The size of one part of a journal in a backup. The client asks for the next."""
_POLL_S, _ABANDONED_S = 0.005, 60.0


class _Snapshot:
    """The parts of one shard, in a file without a name."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.file = tempfile.TemporaryFile(buffering=0, dir=os.path.dirname(path))  # noqa: SIM115
        self.parts: list[tuple[JournalPart, int, int]] = []
        """Each part so far without its data, and the offset and the size of that data."""
        self.error: Exception | None = None
        self.expires_at = 0.0

    def write(self) -> None:
        """Copy the journal and the database (any thread)."""
        with closing(PageFile(self._path + DATABASE_SUFFIX)) as pages, pages.locked(fcntl.LOCK_EX):
            end = 0
            for part in CopyCursor(self._path, _PART_BYTES):
                offset, end = end, write_at(self.file.fileno(), part.data, end)
                self.parts.append((replace(part, data=b""), offset, len(part.data)))


class ShardSnapshots:
    """The snapshots that backups are reading from one node, by their random tokens."""

    def __init__(self, loop: Loop, disk: DiskJobs) -> None:
        self._loop, self._disk = loop, disk
        self._snapshots: dict[bytes, _Snapshot] = {}

    async def read(self, path: str, token: bytes, index: int) -> JournalPart:
        """Return a part. The first one takes the snapshot, and the last one releases it."""
        if index == 0 and token not in self._snapshots:
            self._snapshots[token] = _Snapshot(path)
            self._snapshots[token].expires_at = self._loop.now + _ABANDONED_S
            self._loop.spawn(self._keep(token))
        if (snapshot := self._snapshots.get(token)) is None:
            raise errors.ClusterError("the snapshot of a shard has expired during the backup")
        while index >= len(snapshot.parts):
            if snapshot.error is not None or snapshot.file.closed:
                snapshot.expires_at = 0.0
                raise snapshot.error or errors.ClusterError("the snapshot has no such part")
            await self._loop.sleep(_POLL_S)
        part, offset, nbytes = snapshot.parts[index]
        snapshot.expires_at = 0.0 if part.page else self._loop.now + _ABANDONED_S
        return replace(part, data=os.pread(snapshot.file.fileno(), nbytes, offset))

    async def _keep(self, token: bytes) -> None:
        snapshot = self._snapshots[token]
        try:
            await self._disk.run(snapshot.write)
        except (OSError, DamagedFileError) as error:
            snapshot.error = error
        while self._loop.now < snapshot.expires_at:
            await self._loop.sleep(SWEEP_S)
        self._snapshots.pop(token).file.close()

    def close(self) -> None:
        self._disk.close()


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
        if has_database(path):
            part = await node.shard_snapshots.read(path, arguments["token"], arguments["index"])
        else:
            part = read_part(path, arguments["file"], arguments["end"], _PART_BYTES)
    except (OSError, DamagedFileError) as error:
        raise errors.ClusterError(f"the journal of {record.label} can't be read: {error}") from None
    if not part.page:
        knobs.reached("_PART_BYTES")
    return [[*astuple(replace(part, change=int(part.change)))]]
