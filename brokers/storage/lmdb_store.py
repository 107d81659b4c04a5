"""The store interface of store.py, implemented on one LMDB environment.

Each commit is one LMDB transaction, so it is atomic even if the process dies. Recent changes are
also kept in memory for watchers. Changes from before the store was opened count as compacted.
"""

import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Self

import lmdb
from msgspec import Struct

from zray.errors import GcsError, InternalError

from .lmdb_env import MAP_BYTES, Durability, LmdbEnvironment
from .store import Change, Entry, Row, ScanResult
from .watch_history import HISTORY_BYTES_MAX, HISTORY_LEN_MAX, History, HistoryWatch

# The header of a stored entry: the create revision, the modify revision, a reserved 0, and the
# crc32 of these three and the value.
HEAD = struct.Struct(">QQQI")
HEAD_FIELDS = struct.Struct(">QQQ")
_U64 = struct.Struct(">Q")

_REVISION = b"revision"
_INDEX = b"log"
_LOG_METADATA = b"voter"


def _encode_entry(created: int, modified: int, value: bytes) -> bytes:
    """Serialize an entry for LMDB."""
    fields = HEAD_FIELDS.pack(created, modified, 0)
    checksum = zlib.crc32(value, zlib.crc32(fields))
    return b"".join((fields, checksum.to_bytes(4, "big"), value))


def _write_rows(
    txn: lmdb.Transaction[bytes], database: lmdb._Database, rows: dict[bytes, bytes | None]
) -> None:
    puts = []
    for key, stored in rows.items():
        if stored is None:
            txn.delete(key, db=database)
        else:
            puts.append((key, stored))
    if len(puts) == 1:
        txn.put(*puts[0], db=database)
        return
    puts.sort()  # Neighbouring keys share pages, which are then copied only once.
    with txn.cursor(database) as cursor:
        cursor.putmulti(puts)


class StoreStatistics(Struct, frozen=True):
    """The counters of a store, for operators and metrics. Sizes are in bytes."""

    revision: int
    compacted_revision: int
    commits: int
    history_len: int
    history_bytes: int
    file_bytes: int
    map_bytes: int
    entries: dict[str, int]


class _Range(Struct, frozen=True):
    """The keys that a scan selects."""

    prefix: bytes
    after: bytes
    limit: int | None


class LmdbReader:
    """A read transaction on an LmdbStore; see Store.reader.

    Args:
        handles: the LMDB handles of the tables.
        decode: parses a stored entry.
    """

    __slots__ = ("_decode", "_directory", "_handles", "_txn")

    def __init__(
        self,
        directory: LmdbEnvironment,
        handles: dict[str, lmdb._Database],
        decode: Callable[[bytes, str, bytes], Entry],
    ) -> None:
        self._directory = directory
        # Copy the handles first: a transaction can't use a table that is created after it began.
        self._handles = dict(handles)
        self._decode = decode
        try:
            self._txn = directory.environment().begin()
        except lmdb.Error as error:
            raise directory.failure(error) from error

    def get(self, table: str, key: bytes) -> Entry | None:
        database = self._handles.get(table)
        if database is None:
            return None
        try:
            stored = self._txn.get(key, None, database)
        except lmdb.Error as error:
            raise self._directory.failure(error) from error
        return None if stored is None else self._decode(stored, table, key)

    def close(self) -> None:
        """End the read transaction."""
        self._txn.abort()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class LmdbStore:
    """The `Store` interface on LMDB.

    Args:
        path: the store's directory, which is created if necessary. Only one process may open it.
        durability: with "process", commits survive kill -9, but a power loss only up to the last
            checkpoint(). With "disk", every commit waits for the disk.
        map_bytes: the limit on the file's size. It costs address space, not memory.
        history_len_max: the number of changes retained for watchers.
        history_bytes_max: the memory limit for these changes.
        has_log: whether the caller also reads the write-ahead log in this directory.

    Raises:
        GcsUnavailableError: another process holds the directory (the message names its pid), or it
            can't be written.
        GcsError: the files are damaged, or may be after a power loss.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        durability: Durability = "process",
        map_bytes: int = MAP_BYTES,
        history_len_max: int = HISTORY_LEN_MAX,
        history_bytes_max: int = HISTORY_BYTES_MAX,
        has_log: bool = False,
    ) -> None:
        self._directory = LmdbEnvironment(
            Path(path), durability=durability, map_bytes=map_bytes, has_log=has_log
        )
        self._lock = threading.Lock()
        self._commits = 0
        self._history_limits = history_len_max, history_bytes_max
        self.around_commit: AbstractContextManager[object] = nullcontext()
        """A context manager that is entered while commit() may wait for the disk."""
        try:
            self._load()
        except BaseException:
            self._directory.close(sync=False)
            raise

    def _load(self) -> None:
        # Open all tables now: no other process creates any, and opening one takes the write lock.
        self._tables = self._directory.databases()
        self._meta = self._table("_meta")
        try:
            with self._directory.environment().begin() as txn:
                self._revision: int = self._read_counter(txn, _REVISION)
                self.index: int = self._read_counter(txn, _INDEX)
                """The index of the last log entry in these tables, or 0 if they have no log."""
                self.log_metadata: bytes = txn.get(_LOG_METADATA, b"", db=self._meta)
                """The opaque metadata that was stored with `index`."""
        except lmdb.Error as error:
            raise self._directory.failure(error) from error
        self._history = History(self._revision, *self._history_limits)

    @property
    def revision(self) -> int:
        return self._revision

    @property
    def compacted_revision(self) -> int:
        return self._history.compacted_revision

    # ------------------------------------------------------------------------------------ commits

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, log_metadata: bytes = b""
    ) -> None:
        """Commit changes atomically; see Writable.commit.

        Args:
            index: the new value of `index`, which is written in the same transaction.
            log_metadata: the new value of `log_metadata`. It is written only together with an
                index.
        """
        if not changes and index is None:
            return
        with self._exclusive():
            if changes and changes[0].revision != self._revision + 1:
                raise InternalError(
                    f"changes from revision {changes[0].revision} on do not follow "
                    f"{self._revision}: the store has another writer"
                )
            tables: dict[str, dict[bytes, bytes | None]] = {}
            for revision, table, key, value, created in changes:
                rows = tables.get(table)
                if rows is None:
                    rows = tables[table] = {}
                    self._table(table)
                # Only the last change of each key has to be written.
                rows[key] = None if value is None else _encode_entry(created, revision, value)
            try:
                with self.around_commit, self._directory.environment().begin(write=True) as txn:
                    for table, rows in tables.items():
                        _write_rows(txn, self._tables[table], rows)
                    if changes:
                        txn.put(_REVISION, _U64.pack(changes[-1].revision), db=self._meta)
                    if index is not None:
                        txn.put(_INDEX, _U64.pack(index), db=self._meta)
                        txn.put(_LOG_METADATA, log_metadata, db=self._meta)
            except lmdb.Error as error:
                raise self._directory.failure(error) from error
            if index is not None:
                self.index, self.log_metadata = index, log_metadata
            self._commits += 1
            if not changes:
                return
            self._revision = changes[-1].revision
            self._history.extend(changes)

    def replace(
        self, rows: Iterable[Row], revision: int, *, index: int, log_metadata: bytes
    ) -> None:
        """Replace all rows, `revision`, `index` and `log_metadata` in one transaction."""
        with self._exclusive():
            tables: dict[str, list[tuple[bytes, bytes]]] = {}
            for table, key, entry in rows:
                stored = _encode_entry(entry.create_revision, entry.modify_revision, entry.value)
                tables.setdefault(table, []).append((key, stored))
            for table in tables:
                self._table(table)
            try:
                with self._directory.environment().begin(write=True) as txn:
                    for table, database in self._tables.items():
                        if table == "_meta":
                            continue
                        txn.drop(database, delete=False)
                        with txn.cursor(database) as cursor:
                            cursor.putmulti(sorted(tables.get(table, ())))
                    txn.put(_REVISION, _U64.pack(revision), db=self._meta)
                    txn.put(_INDEX, _U64.pack(index), db=self._meta)
                    txn.put(_LOG_METADATA, log_metadata, db=self._meta)
            except lmdb.Error as error:
                raise self._directory.failure(error) from error
            self.index, self.log_metadata, self._revision = index, log_metadata, revision
            self._history.reset(revision)

    def _exclusive(self) -> threading.Lock:
        """Return the lock, for use in a with statement.

        The fork check comes first: in a forked child, a thread that no longer exists may hold the
        lock.
        """
        self._directory.environment()
        return self._lock

    # ------------------------------------------------------------------------------------- reads

    def names(self) -> list[str]:
        return [name for name in list(self._tables) if name != "_meta"]

    def get(self, table: str, key: bytes) -> Entry | None:
        environment = self._directory.environment()
        database = self._tables.get(table)
        if database is None:
            return None
        try:
            with environment.begin() as txn:
                stored = txn.get(key, db=database)
        except lmdb.Error as error:
            raise self._directory.failure(error) from error
        return None if stored is None else self._decode(stored, table, key)

    def reader(self) -> LmdbReader:
        return LmdbReader(self._directory, self._tables, self._decode)

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        environment = self._directory.environment()
        database = self._tables.get(table)
        if database is None:
            return ScanResult(self._revision, ())
        try:
            with environment.begin() as txn:
                revision = self._read_counter(txn, _REVISION)
                return self._scan(txn, database, table, _Range(prefix, after, limit), revision)
        except lmdb.Error as error:
            raise self._directory.failure(error) from error

    def _scan(
        self,
        txn: lmdb.Transaction[bytes],
        database: lmdb._Database,
        table: str,
        selection: _Range,
        revision: int,
    ) -> ScanResult:
        entries: list[tuple[bytes, Entry]] = []
        cursor = txn.cursor(database)
        # Appending a zero byte to `after` gives the smallest key that is greater than it.
        start = max(selection.prefix, selection.after + b"\0" if selection.after else b"")
        if not (cursor.set_range(start) if start else cursor.first()):
            return ScanResult(revision, ())
        for key, stored in cursor:
            if not key.startswith(selection.prefix):
                break
            if selection.limit is not None and len(entries) >= selection.limit:
                return ScanResult(revision, tuple(entries), more=True)
            entries.append((key, self._decode(stored, table, key)))
        return ScanResult(revision, tuple(entries))

    def _decode(self, stored: bytes, table: str, key: bytes) -> Entry:
        if len(stored) >= HEAD.size:
            created, modified, _, checksum = HEAD.unpack_from(stored)
            value = stored[HEAD.size :]
            if checksum == zlib.crc32(value, zlib.crc32(stored[: HEAD_FIELDS.size])):
                return Entry(value, created, modified)
        raise self._directory.mark_damaged(f"key {key.hex()} of table {table!r} fails its checksum")

    def _read_counter(self, txn: lmdb.Transaction[bytes], name: bytes) -> int:
        """Return one of the store's own counters, or 0 if it was never written."""
        return int.from_bytes(txn.get(name, b"", db=self._meta), "big")

    def _table(self, table: str) -> lmdb._Database:
        """Return a table's handle, creating it if necessary. Not for use in a write transaction."""
        database = self._tables.get(table)
        if database is None:
            database = self._tables[table] = self._directory.database(table)
        return database

    # ----------------------------------------------------------------------------------- watches

    def watch(
        self, table: str, prefix: bytes = b"", from_revision: int | None = None
    ) -> HistoryWatch:
        with self._exclusive():
            start = self._revision + 1 if from_revision is None else from_revision
            number = self._history.number_of(start)
            return HistoryWatch(self._history, self._lock, table, prefix, number)

    def compact(self, revision: int) -> None:
        with self._exclusive():
            if revision > self._revision:
                raise GcsError(f"revision {revision} is in the future; now is {self._revision}")
            self._history.compact(revision)

    # -- maintenance -----------------------------------------------------------------------------

    def sync(self) -> None:
        """Block until all commits are on disk.

        With durability="process", call this periodically from a background thread. It holds no lock
        of the store, so other threads continue to read and write.
        """
        self._directory.sync()

    def checkpoint(self) -> None:
        """Sync like sync(), and make the current state the one that survives a power loss."""
        self._directory.checkpoint()

    @property
    def is_stuck(self) -> bool:
        return self._directory.is_stuck

    def reopen(self) -> None:
        """Reopen the files after a failed write. This invalidates all watches.

        Raises:
            GcsError: the files can't be opened now. The caller may retry.
        """
        with self._lock:
            self._directory.reopen()
            self._load()

    def statistics(self) -> StoreStatistics:
        environment = self._directory.environment()
        with self._exclusive(), environment.begin() as txn:
            return StoreStatistics(
                revision=self._revision,
                compacted_revision=self._history.compacted_revision,
                commits=self._commits,
                history_len=len(self._history.changes),
                history_bytes=self._history.bytes,
                file_bytes=(self._directory.path / "data.mdb").stat().st_size,
                map_bytes=environment.info()["map_size"],
                entries={
                    name: txn.stat(database)["entries"]
                    for name, database in self._tables.items()
                    if not name.startswith("_")
                },
            )

    def close(self, *, sync: bool = True) -> None:
        """Close and unlock the directory. This is idempotent.

        Args:
            sync: whether to wait for the disk first. Otherwise a store with durability="process"
                can be reopened only as long as the machine stays up, which suits one that is about
                to be deleted.
        """
        if not self._directory.closed and not self._directory.inherited:
            with self._lock:
                self._directory.close(sync=sync)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
