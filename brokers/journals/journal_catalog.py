"""The journal catalog (zray/protocol/journal_records.py), in the GCS or on a standalone node.

``records`` is a cache that may lag. A node uses it to notice work, but claims or deletes a journal
only after read(), which is linearizable.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from zray import errors
from zray.journal.journal_store import JournalStore
from zray.protocol.ids import ActorId
from zray.protocol.journal_records import (
    CATALOG_ID_KEY,
    CATALOG_PREFIX,
    JournalRecord,
    Manifest,
    tombstone_key,
)
from zray.protocol.packing import packb, unpackb

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command
from ..gcs_client.session import REQUEST_TIMEOUT_S, GcsSession
from ..gcs_client.watches import RangeUpdate
from .revival_policy import is_sole_copy

OnChange = Callable[[list[bytes]], None]
"""Called with the keys whose records have changed."""


class Snapshot(NamedTuple):
    """The catalog's entry for one name at one moment."""

    catalog_id: str
    record: JournalRecord | None
    revision: int


class Catalog:
    """An empty catalog that has not been loaded."""

    def __init__(self) -> None:
        self.catalog_id = ""
        self.records: dict[bytes, JournalRecord] = {}
        self.is_loaded = False

    async def read(self, key: bytes) -> Snapshot:
        """Return the current entry."""
        return Snapshot(self.catalog_id, self.records.get(key), 0)

    async def swap(self, key: bytes, seen: Snapshot, record: JournalRecord | None) -> bool:
        """Replace or delete a record unless it has changed. Return whether it was replaced."""
        return False

    async def update(self, key: bytes, actor: ActorId, changes: dict[str, Any]) -> bool:
        """Change an actor's record. Return False if the name has no record of that actor."""
        record = self.records.get(key)
        if record is None or record.actor != actor:
            return False
        return await self.swap(key, Snapshot(self.catalog_id, record, 0), record.updated(changes))

    async def may_have_deleted(self, key: bytes) -> bool:
        """Return False only if no durable record of this key was deleted from version 6 on."""
        return True


class LocalCatalog(Catalog):
    """The catalog of a standalone node, which consists of its manifests."""

    def __init__(self, store: JournalStore, on_change: OnChange) -> None:
        super().__init__()
        self._store, self._on_change = store, on_change
        self.catalog_id, self.is_loaded = store.holder.directory_id, True
        records = [
            copy.record for copy in store.manifests.values() if is_sole_copy(copy, store.holder)
        ]
        # A crash during a revival may leave a newer manifest that has no journal yet.
        records.sort(key=lambda record: (store.has_journal(record.actor), record.generation))
        self.records = {record.key: record for record in records}

    async def swap(self, key: bytes, seen: Snapshot, record: JournalRecord | None) -> bool:
        if self.records.get(key) is not seen.record:
            return False
        try:
            if record is not None:
                self._store.write_manifest(Manifest(self.catalog_id, record))
                self.records[key] = record
            elif seen.record is not None:
                self._store.remove_all(key)
                del self.records[key]
        except OSError as error:
            raise errors.DurabilityError(f"a manifest cannot be written: {error}") from None
        self._on_change([key])
        return True


class GcsCatalog(Catalog):
    """The catalog of a cluster.

    Args:
        new_id: an id for the catalog in case it has none, or "" if this node may not create one.
    """

    def __init__(self, session: GcsSession, new_id: Callable[[], str], on_change: OnChange) -> None:
        super().__init__()
        self._session, self._new_id, self._on_change = session, new_id, on_change
        session.watch("cluster", CATALOG_PREFIX, self._on_range)

    def _on_range(self, update: RangeUpdate) -> None:
        if update.reset:
            self.catalog_id, self.records, self.is_loaded = "", {}, True
        for change in update.changes:
            if change.key == CATALOG_ID_KEY:
                self.catalog_id = (change.value or b"").decode()
            elif change.value is None:
                self.records.pop(change.key, None)
            else:
                self.records[change.key] = JournalRecord.unpack(change.value)
        self._on_change([change.key for change in update.changes])

    async def _request(self, command: Command, *, timeout_s: float = float("inf")) -> Any:
        reply = self._session.call(command, timeout_s=timeout_s)
        self._session.flush()
        return await reply

    async def read(self, key: bytes) -> Snapshot:
        new_id = self._new_id()
        get = ["get", "cluster", key]
        create = [["put", "cluster", CATALOG_ID_KEY, new_id.encode()]] if new_id else []
        id_exists = ["cluster", CATALOG_ID_KEY, "exists", None]
        fields = ([id_exists], [get, ["get", "cluster", CATALOG_ID_KEY]], [get, *create])
        has_id, (row, *id_rows) = await self._request(
            gcs_commands.Transact(*fields), timeout_s=REQUEST_TIMEOUT_S
        )
        catalog_id = id_rows[0][0].decode() if has_id else new_id
        packed, _created, revision = row or (None, 0, 0)
        return Snapshot(catalog_id, packed and JournalRecord.unpack(packed), revision)

    async def swap(self, key: bytes, seen: Snapshot, record: JournalRecord | None) -> bool:
        unchanged: list[list[Any]] = [
            ["cluster", key, "revision", seen.revision],
            ["cluster", CATALOG_ID_KEY, "value", seen.catalog_id.encode()],
        ]
        writes, old = [["delete", "cluster", key]], seen.record
        if record is not None:
            writes = [["put", "cluster", key, record.pack()]]
        elif old and old.is_durable:
            writes.append(["put", "cluster", tombstone_key(key), b""])
        # There is no timeout, because the caller could not tell whether the swap has happened.
        is_swapped, _results = await self._request(gcs_commands.Transact(unchanged, writes, []))
        return bool(is_swapped)

    async def may_have_deleted(self, key: bytes) -> bool:
        exists = gcs_commands.Transact([["cluster", tombstone_key(key), "exists", None]], [], [])
        has_tombstone, _results = await self._request(exists, timeout_s=REQUEST_TIMEOUT_S)
        return bool(has_tombstone)

    async def update(self, key: bytes, actor: ActorId, changes: dict[str, Any]) -> bool:
        return bool(
            await self._request(gcs_commands.JournalUpdate(key, actor, unpackb(packb(changes))))
        )
