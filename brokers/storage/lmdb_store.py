"""The store of the GCS on one LMDB environment.

What    Every commit is one LMDB transaction, so a process that dies at any moment leaves either all
        of a commit or nothing of it. Recent changes are also kept in memory for watchers; what is
        older than the store's opening is compacted.
Never   reads a clock, interprets a value, or is used by a forked child.
Spec    store.py, whose rules this file keeps.
"""

from __future__ import annotations

import struct
import threading
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import lmdb

from zray.errors import GcsError, InternalError

from .lmdb_env import MAP_BYTES, Durability, LmdbEnvironment, translated
from .store import Change, Entry, Row, Snapshot
from .watch_history import History, HistoryWatch

# create revision, modify revision, 0 (room for what an entry may belong to), crc32 of these three
# and the value
HEAD = struct.Struct(">QQQI")
HEAD_FIELDS = struct.Struct(">QQQ")
_U64 = struct.Struct(">Q")

_REVISION = b"revision"
_INDEX = b"log"
_PLACE = b"voter"


def _stored(created: int, modified: int, value: bytes) -> bytes:
    """Return an entry as LMDB keeps it."""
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
    puts.sort()  # Neighbours share pages, which are copied once.
    with txn.cursor(database) as cursor:
        cursor.putmulti(puts)


@dataclass(frozen=True, slots=True)
class StoreStatistics:
    """Snapshot of the store for people and metrics; sizes in bytes."""

    revision: int
    compacted_revision: int
    commits: int
    history_len: int
    history_bytes: int
    file_bytes: int
    map_bytes: int
    entries: dict[str, int]


@dataclass(frozen=True, slots=True)
class _Range:
    """Which keys a scan wants."""

    prefix: bytes
    after: bytes
    limit: int | None


class LmdbReader:
    """An LmdbStore as it is; see Store.reader.

    Args:
        directory: of the store.
        handles: of its tables.
        decode: of an entry as it is kept.
    """

    __slots__ = ("_decode", "_directory", "_handles", "_txn")

    def __init__(
        self,
        directory: LmdbEnvironment,
        handles: dict[str, lmdb._Database],
        decode: Callable[[bytes, str, bytes], Entry],
    ) -> None:
        self._directory = directory
        # Before it begins: a transaction does not know a table that is made after that.
        self._handles = dict(handles)
        self._decode = decode
        try:
            self._txn = directory.environment().begin()
        except lmdb.Error as error:
            raise directory.failure(error) from error

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        database = self._handles.get(table)
        if database is None:
            return None
        try:
            stored = self._txn.get(key, None, database)
        except lmdb.Error as error:
            raise self._directory.failure(error) from error
        return None if stored is None else self._decode(stored, table, key)

    def close(self) -> None:
        """Give the snapshot free."""
        self._txn.abort()

    def __enter__(self) -> Self:
        """Return the reader itself."""
        return self

    def __exit__(self, *exception: object) -> None:
        """Close it."""
        self.close()


class LmdbStore:
    """The `Store` interface on LMDB.

    Args:
        path: directory of the store, made if need be; one process at a time may open it.
        durability: "process": commits survive kill -9 of this process, and a power loss only
            up to the last sync(). "disk": every commit waits for the disk.
        map_bytes: bound of the file's size; address space, not memory.
        history_len_max: changes kept for watchers.
        history_bytes_max: memory of these changes.
        has_log: there may be a log in front of it, which whoever opens it reads.

    Raises:
        GcsUnavailableError: another process holds the directory (its pid is in the message), or
            it cannot be written.
        GcsError: the files are damaged, or may be after a power loss.
    """

    def __init__(
        self,
        path: str | Path,
        *,
        durability: Durability = "process",
        map_bytes: int = MAP_BYTES,
        history_len_max: int = 20_000,
        history_bytes_max: int = 16 << 20,
        has_log: bool = False,
    ) -> None:
        self._directory = LmdbEnvironment(
            Path(path), durability=durability, map_bytes=map_bytes, has_log=has_log
        )
        self._lock = threading.Lock()
        self._commits = 0
        self._history_limits = history_len_max, history_bytes_max
        self.around_commit: AbstractContextManager[object] = nullcontext()
        """Entered for as long as commit() may wait for the disk."""
        try:
            self._load()
        except BaseException:
            self._directory.close(sync=False)
            raise

    def _load(self) -> None:
        # All of them: nobody else makes any, and to look for one is to wait for our turn to write.
        self._tables = self._directory.databases()
        self._meta = self._table("_meta")
        try:
            with self._directory.environment().begin() as txn:
                self._revision: int = self._number(txn, _REVISION)
                self.index: int = self._number(txn, _INDEX)
                """Of the last entry of a log that is in these tables; 0 where there was no log."""
                self.place: bytes = txn.get(_PLACE, b"", db=self._meta)
                """What was given with that index."""
        except lmdb.Error as error:
            raise self._directory.failure(error) from error
        self._history = History(self._revision, *self._history_limits)

    @property
    def revision(self) -> int:
        """The revision of the last change; 0 for a store that never had one."""
        return self._revision

    @property
    def compacted_revision(self) -> int:
        """Changes up to and including this revision can no longer be watched."""
        return self._history.compacted_revision

    # ------------------------------------------------------------------------------------ commits

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, place: bytes = b""
    ) -> None:
        """Make changes that were worked out already. See Writable.commit.

        Args:
            changes: in their order.
            index: what `index` is from now on; written with them.
            place: the same of `place`.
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
                # Of several changes of one key only the last has to be written.
                rows[key] = None if value is None else _stored(created, revision, value)
            try:
                with self.around_commit, self._directory.environment().begin(write=True) as txn:
                    for table, rows in tables.items():
                        _write_rows(txn, self._tables[table], rows)
                    if changes:
                        txn.put(_REVISION, _U64.pack(changes[-1].revision), db=self._meta)
                    if index is not None:
                        txn.put(_INDEX, _U64.pack(index), db=self._meta)
                        txn.put(_PLACE, place, db=self._meta)
            except lmdb.Error as error:
                raise self._directory.failure(error) from error
            if index is not None:
                self.index, self.place = index, place
            self._commits += 1
            if not changes:
                return
            self._revision = changes[-1].revision
            self._history.extend(changes)

    def replace(self, rows: Iterable[Row], revision: int, *, index: int, place: bytes) -> None:
        """Have these rows and no others, in one transaction.

        Args:
            rows: in any order.
            revision: what `revision` is from now on.
            index: the same of `index`.
            place: the same of `place`.
        """
        with self._exclusive():
            tables: dict[str, list[tuple[bytes, bytes]]] = {}
            for table, key, entry in rows:
                stored = _stored(entry.create_revision, entry.modify_revision, entry.value)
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
                    txn.put(_PLACE, place, db=self._meta)
            except lmdb.Error as error:
                raise self._directory.failure(error) from error
            self.index, self.place, self._revision = index, place, revision
            self._history.restart(revision)

    def _exclusive(self) -> threading.Lock:
        """Return the lock, for use in a with statement.

        The check comes first: in a forked child the lock may be held by a thread that is not there.
        """
        self._directory.environment()
        return self._lock

    # ------------------------------------------------------------------------------------- reads

    def names(self) -> list[str]:
        """Return the names of all tables."""
        return [name for name in list(self._tables) if name != "_meta"]

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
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
        """Return the store as it is now. See Store.reader."""
        return LmdbReader(self._directory, self._tables, self._decode)

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return a range in key order, as of one revision. See Store.scan."""
        environment = self._directory.environment()
        database = self._tables.get(table)
        if database is None:
            return Snapshot(self._revision, ())
        try:
            with environment.begin() as txn:
                revision = self._number(txn, _REVISION)
                return self._scan(txn, database, table, _Range(prefix, after, limit), revision)
        except lmdb.Error as error:
            raise self._directory.failure(error) from error

    def _scan(
        self,
        txn: lmdb.Transaction[bytes],
        database: lmdb._Database,
        table: str,
        wanted: _Range,
        revision: int,
    ) -> Snapshot:
        entries: list[tuple[bytes, Entry]] = []
        cursor = txn.cursor(database)
        # A zero byte behind `after` makes the smallest key that is greater than it.
        start = max(wanted.prefix, wanted.after + b"\0" if wanted.after else b"")
        if not (cursor.set_range(start) if start else cursor.first()):
            return Snapshot(revision, ())
        for key, stored in cursor:
            if not key.startswith(wanted.prefix):
                break
            if wanted.limit is not None and len(entries) >= wanted.limit:
                return Snapshot(revision, tuple(entries), more=True)
            entries.append((key, self._decode(stored, table, key)))
        return Snapshot(revision, tuple(entries))

    def _decode(self, stored: bytes, table: str, key: bytes) -> Entry:
        if len(stored) >= HEAD.size:
            created, modified, _, checksum = HEAD.unpack_from(stored)
            value = stored[HEAD.size :]
            if checksum == zlib.crc32(value, zlib.crc32(stored[: HEAD_FIELDS.size])):
                return Entry(value, created, modified)
        raise self._directory.distrusted(f"key {key.hex()} of table {table!r} fails its checksum")

    def _number(self, txn: lmdb.Transaction[bytes], name: bytes) -> int:
        """Return one of the store's own counters; 0 before its first write."""
        return int.from_bytes(txn.get(name, b"", db=self._meta), "big")

    def _table(self, table: str) -> lmdb._Database:
        """Return the handle of a table, made if need be; not inside a write transaction."""
        database = self._tables.get(table)
        if database is None:
            database = self._tables[table] = self._directory.database(table)
        return database

    # ----------------------------------------------------------------------------------- watches

    def watch(
        self, table: str, prefix: bytes = b"", from_revision: int | None = None
    ) -> HistoryWatch:
        """Watch a range. See Store.watch."""
        with self._exclusive():
            start = self._revision + 1 if from_revision is None else from_revision
            number = self._history.number_of(start)
            return HistoryWatch(self._history, self._lock, table, prefix, number)

    def compact(self, revision: int) -> None:
        """Forget the changes up to and including `revision`. See Store.compact."""
        with self._exclusive():
            if revision > self._revision:
                raise GcsError(f"revision {revision} is in the future; now is {self._revision}")
            self._history.compact(revision)

    # ----------------------------------------------------------------------------------- service

    def sync(self) -> None:
        """Wait until everything committed is on disk.

        With durability="process" call it now and then, from a thread that may wait: it holds no
        lock of the store, and other threads go on reading and writing.
        """
        self._directory.sync()

    def checkpoint(self) -> None:
        """Like sync(); besides, it is this state that a power loss leaves."""
        self._directory.checkpoint()

    @property
    def is_stuck(self) -> bool:
        """Whether nothing can be read or written any more before reopen()."""
        return self._directory.is_stuck

    def reopen(self) -> None:
        """Open the files anew, after a write that has failed. Watches have to begin anew too.

        Raises:
            GcsError: it can't be opened now; try again.
        """
        with self._lock:
            self._directory.reopen()
            self._load()

    def backup(self, path: str | Path) -> None:
        """Write a compacted copy of the store, as of one revision, into an empty directory."""
        target = Path(path)
        try:
            target.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._directory.environment().copy(str(target), compact=True)
        except OSError as error:
            raise GcsError(f"{target} cannot take a copy of the store: {error}") from error
        except lmdb.Error as error:
            raise translated(error, target) from error

    def statistics(self) -> StoreStatistics:
        """Return a snapshot of the store's numbers."""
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
        """Close and give the directory free. Closing twice is no error.

        Args:
            sync: wait for the disk first. Without it a store with durability="process" opens again
                only while the machine stays up; right for one that is about to be deleted.
        """
        if not self._directory.closed and not self._directory.inherited:
            with self._lock:
                self._directory.close(sync=sync)

    def __enter__(self) -> Self:
        """Return the store itself."""
        return self

    def __exit__(self, *exception: object) -> None:
        """Close the store."""
        self.close()
