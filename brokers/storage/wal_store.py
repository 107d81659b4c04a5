"""The GCS's store: a write-ahead log in front of LMDB, which doubles as the Raft log.

The GCS must make every change durable before it replies. An append to the write-ahead log (wal.py)
takes half as long as an LMDB commit, so a change passes through three stages:

1. Logged. append() writes Raft entries and the hard state to the log and syncs it.
2. Applied. Once Raft has committed an entry, apply() adds its changes to a memtable. Reads consult
   the memtables first and then LMDB.
3. Checkpointed. Once a second another thread calls checkpoint(), which swaps the memtable for an
   empty one and writes it to LMDB in one transaction, together with the index of its last entry.

commit() combines the first two stages for a store that has no other Raft members.

Log compaction happens here. checkpoint() deletes the log files that LMDB has made redundant, which
keeps the log at 8 to 20 MB. apply() limits the in-memory log to 16 MiB; a follower that lags
further receives a snapshot, which replace() installs.

Invariants: LMDB contains only committed entries, and a checkpoint drops a memtable only after LMDB
has it. If the memtable exceeds 64 MiB, writers wait for a checkpoint (backpressure).

On opening, the store replays the log after LMDB's index. It starts reading about 2,000 entries
earlier to refill the watch history, so that watchers need not read their ranges again.

Failures:

- If the disk is full, a write raises GcsUnavailableError and has no effect. Reads still work.
- If a sync fails, the process must end, because the kernel may have dropped the data. The next
  process rewrites the last records.
- A torn last write was never acknowledged and is ignored. A gap before a later write raises
  DamagedError, which recovery.py handles.

After a clean close LMDB has all changes. Unless other members need the log, it is deleted, and
releases without a write-ahead log can open the directory. After a crash they refuse it.
"""

import logging
import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from heapq import merge
from itertools import islice
from pathlib import Path
from typing import Protocol, Self

from msgspec import Struct, field

from zray.errors import GcsError, GcsUnavailableError, InternalError
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb

from ..raft.log import HardState, LogEntry, RaftLog
from .lmdb_env import WAL_DIRECTORY
from .lmdb_store import LmdbStore
from .store import Change, Entry, Reader, Row, ScanResult, Writable
from .wal import DiskWalDirectory, LogPosition, WriteAheadLog
from .watch_history import HISTORY_BYTES_MAX, HISTORY_LEN_MAX, History, HistoryWatch

_log = logging.getLogger(__name__)


ENTRIES_BYTES_MAX = knobs.rebuilds(16 << 20, tiny=1024)
"""The size limit of the in-memory log. A follower that lags further gets a snapshot."""

REPLAYED_ENTRIES = knobs.tunes(2_000)
"""The number of checkpointed entries to reread on opening, for watchers. This takes 50 ms."""

MEMTABLE_BYTES_MAX = knobs.waits(64 << 20, tiny=4096)
"""If the memtable exceeds this size, a write first waits for a checkpoint."""


class Tables(Writable, Protocol):
    """The store into which the log is checkpointed."""

    @property
    def index(self) -> int:
        """The index of the last checkpointed entry."""
        ...

    @property
    def log_metadata(self) -> bytes:
        """The opaque metadata that was stored with `index`."""
        ...

    @property
    def is_stuck(self) -> bool:
        """Whether every read and write fails until reopen()."""
        ...

    def reopen(self) -> None:
        """Make the tables usable again after a failed write."""
        ...

    def names(self) -> list[str]:
        """Return the names of all tables."""
        ...

    def reader(self) -> Reader:
        """Return a consistent view; see Store.reader."""
        ...

    def close(self, *, sync: bool = True) -> None:
        """Close the tables."""
        ...

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, log_metadata: bytes = b""
    ) -> None:
        """Commit changes together with the index of their last entry; see Writable.commit."""
        ...

    def replace(
        self, rows: Iterable[Row], revision: int, *, index: int, log_metadata: bytes
    ) -> None:
        """Replace all rows atomically."""
        ...


class _LogMetadata(Struct, frozen=True):
    """The metadata that LMDB stores with the index of its last entry.

    `term` is that entry's term. Log files before `first_file` are obsolete, because a snapshot has
    replaced the tables since. `start` is the position from which to replay the log.
    """

    term: int = 0
    hard_state: HardState = HardState()
    first_file: int = 0
    start: LogPosition = LogPosition()

    def pack(self) -> bytes:
        hard_state = self.hard_state
        return packb(
            (self.term, hard_state.term, hard_state.voted_for, self.first_file, *self.start)
        )

    @classmethod
    def unpack(cls, packed: bytes) -> _LogMetadata:
        if not packed:
            return cls()
        term, vote_term, voter, first_file, *start = unpackb(packed)
        return cls(term, HardState(vote_term, voter), first_file, LogPosition(*start))


class _Memtable(Struct):
    """Applied changes that are not yet in LMDB: all in order, and the last one of each key."""

    index: int = 0
    term: int = 0
    nbytes: int = 0
    changes: list[Change] = field(default_factory=list)
    rows: dict[str, dict[bytes, Change]] = field(default_factory=dict)
    _sorted: dict[str, list[bytes]] = field(default_factory=dict)

    def add(self, changes: Sequence[Change], entry: LogEntry) -> None:
        """Add the changes of one entry."""
        self.index, self.term = entry.index, entry.term
        self.nbytes += len(entry.body)
        self.changes += changes
        for change in changes:
            rows = self.rows.get(change.table)
            if rows is None:
                rows = self.rows[change.table] = {}
            rows[change.key] = change

    def keys(self, table: str, start: bytes) -> Iterator[bytes]:
        """Return the keys of a table from `start` on, in order."""
        rows = self.rows.get(table, {})
        keys = self._sorted.setdefault(table, [])
        if len(keys) < len(rows):
            # Keys are never removed, so the new ones come last.
            keys += islice(rows, len(keys), None)
            keys.sort()
        return map(keys.__getitem__, range(bisect_left(keys, start), len(keys)))

    def find(self, table: str, key: bytes) -> Change | None:
        """Return the last change of a key, or None."""
        rows = self.rows.get(table)
        return None if rows is None else rows.get(key)


class WalStore:
    """The Store interface on a write-ahead log and the tables into which it is checkpointed.

    One thread commits and reads, and another one may call checkpoint().

    Args:
        tables: the tables, which must have no other writer.
        log: a log that has not been read yet.
        has_voters: whether Raft manages the log. If so, logged entries may be uncommitted and wait
            for apply(). Otherwise they are applied at once.
        history_len_max: the number of changes retained for watchers.
        history_bytes_max: the memory limit for these changes.

    Raises:
        GcsError: log entries are missing, or the tables can't be read.
    """

    def __init__(
        self,
        tables: Tables,
        log: WriteAheadLog,
        *,
        has_voters: bool = False,
        history_len_max: int = HISTORY_LEN_MAX,
        history_bytes_max: int = HISTORY_BYTES_MAX,
    ) -> None:
        self._tables = tables
        self._log = log
        self._lock = threading.Lock()
        """Guards the in-memory state that both threads change."""
        self._tables_lock = threading.Lock()
        """Serializes writes to the tables."""
        self._active, self._flushing = _Memtable(), _Memtable()
        """The memtable for new changes, and the one that the running checkpoint writes."""
        self.around_commit: AbstractContextManager[object] = nullcontext()
        """A context manager that is entered while a write may wait for the disk."""
        self.is_stuck = False
        """Whether the tables can't be reopened, so that this process must end."""
        self.keeps_log = has_voters
        """Whether to keep the log after a clean close, because other members may need it."""
        self._is_log_open = False
        self._recover(history_len_max, history_bytes_max)
        if not has_voters:
            self.apply(self.entries.last_index)
        try:
            self._open_log()
        except GcsUnavailableError as error:  # Reads still work, and each commit retries.
            _log.warning(f"nothing can be written now: {error}")

    def _recover(self, history_len_max: int, history_bytes_max: int) -> None:
        """Recover the entries, the hard state and the watch history from the log."""
        self._revision = self._tables.revision
        metadata = _LogMetadata.unpack(self._tables.log_metadata)
        index = self._tables.index
        entries = self._log.recover(index, metadata.first_file, metadata.start)
        self._replay_positions = deque([metadata.start])
        self._first_file = metadata.first_file
        self.hard_state = max(
            self._log.hard_state,
            metadata.hard_state,
            key=lambda state: (state.term, bool(state.voted_for)),
        )
        """The latest term and vote of this member."""
        checkpointed = [
            changes for entry in entries if entry.index <= index if (changes := changes_of(entry))
        ]
        if checkpointed and checkpointed[-1][-1].revision != self._revision:
            checkpointed = []  # The tables have since been written without the log.
        since = checkpointed[0][0].revision - 1 if checkpointed else self._revision
        self._history = History(since, history_len_max, history_bytes_max)
        for changes in checkpointed:
            self._history.extend(changes)
        self.applied_index = index
        """The index of the last applied entry."""
        self.entries = RaftLog(index, metadata.term)
        """The in-memory log: all unapplied entries and the latest applied ones."""
        self.last_proposal: tuple[bytes, Sequence[Change]] = b"", ()
        """The body and the changes of the entry that this member last proposed, which saves parsing
        it."""
        self.entries.append([entry for entry in entries if entry.index > index])

    @property
    def revision(self) -> int:
        return self._revision

    @property
    def compacted_revision(self) -> int:
        return self._history.compacted_revision

    # ------------------------------------------------------------------------------------ commits

    def commit(self, changes: Sequence[Change]) -> None:
        """Log and apply changes in one step; see Writable.commit.

        Raises:
            GcsUnavailableError: the disk is full. No change was made.
            GcsError: the sync failed. The next process may find the changes in the log.
        """
        if not changes:
            return
        self._check_next(changes)
        body = packb(changes)
        with self.around_commit:
            self._prepare_write()
            index = self._log.append(body)
        entry = LogEntry(index, body, self.hard_state.term)
        self._apply_entry(changes, entry)
        self.entries.reset(index, entry.term)

    def _prepare_write(self) -> None:
        if self._active.nbytes > MEMTABLE_BYTES_MAX:
            knobs.reached("MEMTABLE_BYTES_MAX")
            self.checkpoint()
        if not self._is_log_open:
            self._open_log()

    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None = None) -> None:
        """Make entries and a hard state durable, without applying the entries.

        Args:
            entries: entries that follow those in the log, or replace uncommitted ones.
            hard_state: the new hard state, or None if it is unchanged.

        Raises:
            GcsUnavailableError: the disk is full, and nothing was added. The caller may retry.
            GcsError: the sync failed. The next process may find the entries in the log.
        """
        if hard_state is not None:
            self.hard_state = hard_state
            self._log.set_hard_state(hard_state)
        with self.around_commit:
            self._prepare_write()
            self._log.write(entries)

    def apply(self, index: int) -> list[Change]:
        """Apply the entries up to this committed index, and return their changes."""
        applied_changes: list[Change] = []
        for entry in self.entries.entries_after(self.applied_index):
            if entry.index > index:
                break
            body, changes = self.last_proposal
            if entry.body is body:
                self.last_proposal = b"", ()  # Release them, as they may be large.
            else:
                changes = changes_of(entry)
            self._apply_entry(changes, entry)
            applied_changes += changes
        if self.entries.nbytes > ENTRIES_BYTES_MAX:
            knobs.reached("ENTRIES_BYTES_MAX")
        self.entries.compact(self.applied_index, ENTRIES_BYTES_MAX)
        return applied_changes

    def _check_next(self, changes: Sequence[Change]) -> None:
        if changes[0].revision != self._revision + 1:
            raise InternalError(
                f"changes from revision {changes[0].revision} on do not follow {self._revision}: "
                "the store has another writer"
            )

    def _apply_entry(self, changes: Sequence[Change], entry: LogEntry) -> None:
        if changes:
            self._check_next(changes)
        with self._lock:
            self._active.add(changes, entry)
            self.applied_index = entry.index
            if changes:
                self._revision = changes[-1].revision
                self._history.extend(changes)

    def _open_log(self) -> None:
        self._log.open_for_append(self._tables.index)
        self._is_log_open = True

    def checkpoint(self) -> None:
        """Write the applied changes to the tables and compact the log. This may take long.

        Raises:
            GcsUnavailableError: the disk is full. The changes stay in the log and in memory.
        """
        with self._tables_lock:
            self._flush_memtable()
            self._log.compact(self._tables.index)

    def _flush_memtable(self) -> None:
        with self._lock:
            # Otherwise the last checkpoint failed, so retry its memtable.
            if not self._flushing.index:
                self._active, self._flushing = _Memtable(), self._active
            memtable = self._flushing
            metadata = _LogMetadata(
                memtable.term, self.hard_state, self._first_file, self._replay_start(memtable.index)
            )
        if memtable.index:
            self._write_memtable(memtable, metadata)
            with self._lock:
                self._flushing = _Memtable()

    def _write_memtable(self, memtable: _Memtable, metadata: _LogMetadata) -> None:
        try:
            self._tables.commit(
                memtable.changes, index=memtable.index, log_metadata=metadata.pack()
            )
        except GcsUnavailableError:
            if not self._tables.is_stuck:
                raise
            self._reopen()
            if self._tables.index < memtable.index:  # Otherwise the failed write did succeed.
                self._tables.commit(
                    memtable.changes, index=memtable.index, log_metadata=metadata.pack()
                )

    def _reopen(self) -> None:
        try:
            self._tables.reopen()
        except GcsError:
            self.is_stuck = True
            raise

    def _replay_start(self, index: int) -> LogPosition:
        """Return the position from which to replay: at least REPLAYED_ENTRIES before this index."""
        position = self._log.position
        if position.last_index > self._replay_positions[-1].last_index:
            self._replay_positions.append(position)
        while (
            len(self._replay_positions) > 1
            and self._replay_positions[1].last_index <= index - REPLAYED_ENTRIES
        ):
            self._replay_positions.popleft()
        return self._replay_positions[0]

    def _store_hard_state(self) -> None:
        """Store the hard state in the tables, because the log may be about to be deleted."""
        stored = _LogMetadata.unpack(self._tables.log_metadata)
        metadata = _LogMetadata(stored.term, self.hard_state, self._first_file, stored.start)
        if metadata != stored:
            self._tables.commit((), index=self._tables.index, log_metadata=metadata.pack())

    def replace(self, rows: Iterable[Row], revision: int, *, index: int, term: int) -> None:
        """Install a snapshot. The log continues after its last entry.

        Args:
            rows: all rows of all tables.
            revision: the revision of the snapshot's last change.
            index: the index of the snapshot's last entry.
            term: the term of that entry.

        Raises:
            GcsUnavailableError: the disk is full. Nothing was changed.
        """
        with self.around_commit, self._tables_lock:
            first_file = self._log.file_number + 1
            metadata = _LogMetadata(term, self.hard_state, first_file)
            self._tables.replace(rows, revision, index=index, log_metadata=metadata.pack())
            self._first_file = first_file
            self._replay_positions = deque([LogPosition()])
            with self._lock:
                self._active, self._flushing = _Memtable(), _Memtable()
                self._revision, self.applied_index = revision, index
                self._history.reset(revision)
            self.entries.reset(index, term)
            self._is_log_open = False
            try:
                self._log.reset(index)
                self._is_log_open = True
            # The snapshot is installed, and each write retries.
            except GcsUnavailableError as error:
                _log.warning(f"nothing can be written now: {error}")

    # -------------------------------------------------------------------------------------- reads

    def names(self) -> set[str]:
        memtables = self._memtables()
        return {*memtables[0].rows, *memtables[1].rows, *self._tables.names()}

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision.

        Raises:
            GcsCompactedError: some of them have been compacted.
        """
        with self._lock:
            return self._history.since(self._history.number_of(revision + 1))

    def _memtables(self) -> tuple[_Memtable, _Memtable]:
        """Return the memtables, the newest first.

        Call this before reading the tables. A checkpoint drops a memtable only after writing it, so
        this order misses no change.
        """
        with self._lock:
            return self._active, self._flushing

    def _read[T](self, read: Callable[[], T]) -> T:
        """Read the tables, and reopen them if a failed write has left them stuck."""
        try:
            return read()
        except GcsUnavailableError:
            if not self._tables.is_stuck:
                raise
            with self._tables_lock:
                if self._tables.is_stuck:
                    self._reopen()
            return read()

    def get(self, table: str, key: bytes) -> Entry | None:
        active, flushing = self._memtables()
        change = active.find(table, key) or flushing.find(table, key)
        if change is not None:
            return change.entry()
        return self._read(lambda: self._tables.get(table, key))

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> ScanResult:
        buffered, end = self._memtable_rows(table, prefix, limit, after)
        # Each deletion in the memtables may hide one row of the tables, so read that many more.
        deletions = sum(entry is None for entry in buffered.values())
        stored_limit = None if limit is None else limit + deletions
        stored = self._read(lambda: self._tables.scan(table, prefix, stored_limit, after=after))
        if not buffered:
            return ScanResult(self._revision, stored.entries, more=stored.more)
        if stored.more and (end is None or stored.entries[-1][0] < end):
            end = stored.entries[-1][0]
        merged = {**dict(stored.entries), **buffered}
        rows = sorted(
            (key, entry)
            for key, entry in merged.items()
            if entry is not None and (end is None or key <= end)
        )
        is_cut = limit is not None and len(rows) > limit
        return ScanResult(self._revision, tuple(rows[:limit]), more=end is not None or is_cut)

    def _memtable_rows(
        self, table: str, prefix: bytes, limit: int | None, after: bytes
    ) -> tuple[dict[bytes, Entry | None], bytes | None]:
        """Return the memtables' rows in a range, with None for a deleted key.

        If they exceed the limit, also return the key at which they were cut short.
        """
        active, flushing = self._memtables()
        start = max(prefix, after + b"\0" if after else b"")
        rows: dict[bytes, Entry | None] = {}
        remaining = limit
        for key in merge(active.keys(table, start), flushing.keys(table, start)):
            if not key.startswith(prefix):
                break
            if key in rows:
                continue
            change = active.find(table, key) or flushing.find(table, key)
            assert change is not None
            rows[key] = change.entry()
            if remaining is not None and change.value is not None:
                if not remaining:
                    return rows, key
                remaining -= 1
        return rows, None

    def reader(self) -> Reader:
        return _WalReader(self._memtables(), lambda: self._read(self._tables.reader))

    def watch(
        self, table: str, prefix: bytes = b"", from_revision: int | None = None
    ) -> HistoryWatch:
        start = self._revision + 1 if from_revision is None else from_revision
        number = self._history.number_of(start)
        return HistoryWatch(self._history, self._lock, table, prefix, number)

    def compact(self, revision: int) -> None:
        if revision > self._revision:
            raise GcsError(f"revision {revision} is in the future; now is {self._revision}")
        self._history.compact(revision)

    def close(self, *, sync: bool = True) -> None:
        """Close all files.

        Args:
            sync: whether to checkpoint first, so that any release can open the tables.
        """
        try:
            with self._tables_lock:
                while sync and (self._active.index or self._flushing.index):
                    self._flush_memtable()
                if sync:
                    self._store_hard_state()
            self._log.close(delete=sync and not self.keeps_log)
        except GcsError as error:  # The log is intact, and the next process replays it.
            _log.warning(f"the last changes stay in the log: {error}")
        self._tables.close(sync=sync)


class _WalReader:
    """Reads the memtables first, and then the tables, which a checkpoint may since have updated."""

    __slots__ = ("_memtables", "_open", "_reader")

    def __init__(
        self, memtables: tuple[_Memtable, _Memtable], open_tables: Callable[[], Reader]
    ) -> None:
        self._memtables = memtables
        self._open = open_tables
        self._reader: Reader | None = None

    def get(self, table: str, key: bytes) -> Entry | None:
        active, flushing = self._memtables
        change = active.find(table, key) or flushing.find(table, key)
        if change is not None:
            return change.entry()
        if self._reader is None:
            self._reader = self._open()
        return self._reader.get(table, key)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._reader is not None:
            self._reader.__exit__(*exception)


def changes_of(entry: LogEntry) -> list[Change]:
    """Parse the changes in a log entry."""
    return [Change(*row) for row in unpackb(entry.body)]


def open_wal_store(
    path: str | Path,
    *,
    has_voters: bool = False,
    history_len_max: int = HISTORY_LEN_MAX,
    history_bytes_max: int = HISTORY_BYTES_MAX,
) -> WalStore:
    """Open the durable store in a directory.

    Raises:
        GcsUnavailableError: another process holds the directory, or it can't be written.
        DamagedError: the files are damaged.
    """
    directory = Path(path)
    tables = LmdbStore(directory, durability="disk", history_len_max=0, has_log=True)
    try:
        wal_path = directory / WAL_DIRECTORY
        # This is the marker of a process that ran with durability="process".
        if wal_path.is_file():
            tables.sync()
            wal_path.unlink()
        return WalStore(
            tables,
            WriteAheadLog(DiskWalDirectory(wal_path), wal_path),
            has_voters=has_voters,
            history_len_max=history_len_max,
            history_bytes_max=history_bytes_max,
        )
    except BaseException:
        tables.close(sync=False)
        raise
