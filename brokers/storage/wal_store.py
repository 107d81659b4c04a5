"""The tables of the GCS behind a log: a commit is an entry there, and comes into the tables later.

What    commit() appends what was worked out to the log, and is over when that is on disk. Where
        others vote, append() brings an entry to disk, and apply() makes its changes once a majority
        has it. These are read from memory until checkpoint() has brought them into the tables, many
        at once, with the index of the last entry in the same transaction: opened again, the store
        goes on behind that index, and those who watch find the changes of the life before.
Never   works out a change; writes to the tables what is not in the log.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from heapq import merge
from itertools import islice
from pathlib import Path
from typing import Protocol, Self, TypeVar

from zray._records import frozen
from zray.errors import GcsError, GcsUnavailableError, InternalError
from zray.protocol.packing import packb, unpackb

from ..raft.log import Entries, LogEntry, Vote
from .lmdb_env import LOG_FOLDER
from .lmdb_store import LmdbStore
from .store import Change, Entry, Reader, Row, Snapshot, Writable
from .wal import DiskFolder, FileLog, LogMark
from .watch_history import History, HistoryWatch

_T = TypeVar("_T")

ENTRIES_BYTES_MAX = 16 << 20
"""Entries are kept in memory for voters that lack some of them; who lacks more gets the tables."""

RECALLED = 2_000
"""So many entries that are in the tables already are read again, for who watches: 50 ms."""

LATE_BYTES_MAX = 64 << 20
"""So much may wait in memory: then a commit waits for the tables, too."""


class Tables(Writable, Protocol):
    """What is behind the log."""

    @property
    def index(self) -> int:
        """Of the last entry that is in them."""
        ...

    @property
    def place(self) -> bytes:
        """What was given with that index."""
        ...

    @property
    def is_stuck(self) -> bool:
        """Whether nothing can be read or written any more."""
        ...

    def reopen(self) -> None:
        """Make it possible again to read and write."""
        ...

    def names(self) -> list[str]:
        """Return the names of all tables."""
        ...

    def reader(self) -> Reader:
        """See Store.reader."""
        ...

    def close(self, *, sync: bool = True) -> None:
        """Give the tables free."""
        ...

    def commit(
        self, changes: Sequence[Change], *, index: int | None = None, place: bytes = b""
    ) -> None:
        """Make changes, and remember the index of their entry. See Writable.commit."""
        ...

    def replace(self, rows: Iterable[Row], revision: int, *, index: int, place: bytes) -> None:
        """Have these rows and no others."""
        ...


@frozen
class _Place:
    """What the tables keep with the index of their last entry.

    `term` is that entry's. What is in files of the log before `first_file` does not count: the
    tables were replaced since. `start` is where to read on.
    """

    term: int = 0
    vote: Vote = Vote()
    first_file: int = 0
    start: LogMark = LogMark()

    def pack(self) -> bytes:
        vote = self.vote
        return packb((self.term, vote.term, vote.voter, self.first_file, *self.start))

    @classmethod
    def unpack(cls, packed: bytes) -> _Place:
        if not packed:
            return cls()
        term, vote_term, voter, first_file, *start = unpackb(packed)
        return cls(term, Vote(vote_term, voter), first_file, LogMark(*start))


@dataclass(slots=True)
class _Late:
    """Changes that are not in the tables, in order, and the last one of each key by its table."""

    index: int = 0
    term: int = 0
    nbytes: int = 0
    changes: list[Change] = field(default_factory=list)
    rows: dict[str, dict[bytes, Change]] = field(default_factory=dict)
    _sorted: dict[str, list[bytes]] = field(default_factory=dict)

    def add(self, changes: Sequence[Change], entry: LogEntry) -> None:
        """Take those of one entry."""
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
            keys += islice(rows, len(keys), None)  # Those that came last: no key ever goes.
            keys.sort()
        return map(keys.__getitem__, range(bisect_left(keys, start), len(keys)))

    def find(self, table: str, key: bytes) -> Change | None:
        """Return the last change of a key."""
        rows = self.rows.get(table)
        return None if rows is None else rows.get(key)


class LoggedStore:
    """See the module's docstring, and store.Store.

    One thread commits and reads; another one may call checkpoint().

    Args:
        tables: written by nobody else.
        log: nobody has asked it for anything yet.
        has_voters: entries that are not in the tables may not be committed: apply() says which are.
        history_len_max: changes kept for watchers.
        history_bytes_max: memory of these changes.

    Raises:
        GcsError: entries of the log are missing, or the tables can't be read.
    """

    def __init__(
        self,
        tables: Tables,
        log: FileLog,
        *,
        has_voters: bool = False,
        history_len_max: int = 20_000,
        history_bytes_max: int = 16 << 20,
    ) -> None:
        self._tables = tables
        self._log = log
        self._lock = threading.Lock()
        """Of what both threads change in memory."""
        self._writing = threading.Lock()
        """Of the tables."""
        self._new, self._old = _Late(), _Late()
        """What has come since the last checkpoint began, and what that one writes."""
        self.around_commit: AbstractContextManager[object] = nullcontext()
        """Entered for as long as commit() may wait for the disk."""
        self.is_stuck = False
        """Whether the tables can't be opened any more: this process can do no more than end."""
        self.keeps_log = has_voters
        """Whether others may want to know what this log has, after an orderly end too."""
        self._leads = False
        self._read_log(history_len_max, history_bytes_max)
        if not has_voters:
            self.apply(self.entries.last)
        try:
            self._lead()
        except GcsUnavailableError as error:  # It can be read; each commit tries again.
            print(f"nothing can be written now: {error}", flush=True)

    def _read_log(self, history_len_max: int, history_bytes_max: int) -> None:
        """Take over what the life before has left in the log."""
        self._revision = self._tables.revision
        place = _Place.unpack(self._tables.place)
        index = self._tables.index
        entries = self._log.follow(index, place.first_file, place.start)
        self._marks = deque([place.start])
        self._first_file = place.first_file
        self.vote = max(self._log.vote, place.vote, key=lambda vote: (vote.term, bool(vote.voter)))
        """The last one that was given here."""
        known = [
            changes for entry in entries if entry.index <= index if (changes := changes_of(entry))
        ]
        if known and known[-1][-1].revision != self._revision:
            known = []  # Somebody has written to the tables alone since.
        since = known[0][0].revision - 1 if known else self._revision
        self._history = History(since, history_len_max, history_bytes_max)
        for changes in known:
            self._history.extend(changes)
        self.applied = index
        """The index of the last entry whose changes were made."""
        self.entries = Entries(index, place.term)
        """Those behind `applied`, and the last ones before them."""
        self.worked_out: tuple[bytes, Sequence[Change]] = b"", ()
        """The body of an entry that was made here, and its changes: they need no unpacking."""
        self.entries.append([entry for entry in entries if entry.index > index])

    @property
    def revision(self) -> int:
        """The revision of the last change; 0 for a store that never had one."""
        return self._revision

    @property
    def compacted_revision(self) -> int:
        """Changes up to and including this revision can no longer be watched."""
        return self._history.compacted_revision

    # ------------------------------------------------------------------------------------ commits

    def commit(self, changes: Sequence[Change]) -> None:
        """Make changes that were worked out already. See Writable.commit.

        Raises:
            GcsUnavailableError: there is no room; none was made.
            GcsError: the disk has failed. They may have been made, which the next life will see.
        """
        if not changes:
            return
        self._check_next(changes)
        body = packb(changes)
        with self.around_commit:
            self._make_ready()
            index = self._log.append(body)
        entry = LogEntry(index, body, self.vote.term)
        self._take(changes, entry)
        self.entries.restart(index, entry.term)

    def _make_ready(self) -> None:
        if self._new.nbytes > LATE_BYTES_MAX:
            self.checkpoint()
        if not self._leads:
            self._lead()

    def append(self, entries: Sequence[LogEntry], vote: Vote | None = None) -> None:
        """Bring entries and a vote to disk; apply() makes the changes.

        Args:
            entries: behind those in the log, or in the place of some that are not committed.
            vote: a new one.

        Raises:
            GcsUnavailableError: there is no room; nothing was added. Try again.
            GcsError: the disk has failed. They may have been added, which the next life will see.
        """
        if vote is not None:
            self.vote = vote
            self._log.owe(vote)
        with self.around_commit:
            self._make_ready()
            self._log.write(entries)

    def apply(self, index: int) -> list[Change]:
        """Make the changes of all entries up to this one, which are committed; returns them."""
        made: list[Change] = []
        for entry in self.entries.since(self.applied):
            if entry.index > index:
                break
            body, changes = self.worked_out
            if entry.body is body:
                self.worked_out = b"", ()  # It may be large.
            else:
                changes = changes_of(entry)
            self._take(changes, entry)
            made += changes
        self.entries.forget(self.applied, ENTRIES_BYTES_MAX)
        return made

    def _check_next(self, changes: Sequence[Change]) -> None:
        if changes[0].revision != self._revision + 1:
            raise InternalError(
                f"changes from revision {changes[0].revision} on do not follow {self._revision}: "
                "the store has another writer"
            )

    def _take(self, changes: Sequence[Change], entry: LogEntry) -> None:
        if changes:
            self._check_next(changes)
        with self._lock:
            self._new.add(changes, entry)
            self.applied = entry.index
            if changes:
                self._revision = changes[-1].revision
                self._history.extend(changes)

    def _lead(self) -> None:
        self._log.lead(self._tables.index)
        self._leads = True

    def checkpoint(self) -> None:
        """Bring into the tables, and to disk, what is in the log alone. May take long.

        Raises:
            GcsUnavailableError: there is no room; what is late stays in the log and in memory.
        """
        with self._writing:
            self._bring_late()
            self._log.compact(self._tables.index)

    def _bring_late(self) -> None:
        with self._lock:
            if not self._old.index:  # Else the last attempt has failed.
                self._new, self._old = _Late(), self._new
            old = self._old
            place = _Place(old.term, self.vote, self._first_file, self._start_for(old.index))
        if old.index:
            self._commit_late(old, place)
            with self._lock:
                self._old = _Late()

    def _commit_late(self, late: _Late, place: _Place) -> None:
        try:
            self._tables.commit(late.changes, index=late.index, place=place.pack())
        except GcsUnavailableError:
            if not self._tables.is_stuck:
                raise
            self._reopen()
            if self._tables.index < late.index:  # Else the write that failed has come through.
                self._tables.commit(late.changes, index=late.index, place=place.pack())

    def _reopen(self) -> None:
        try:
            self._tables.reopen()
        except GcsError:
            self.is_stuck = True
            raise

    def _start_for(self, index: int) -> LogMark:
        """Return where who opens the store reads on, with some entries before this one."""
        mark = self._log.mark
        if mark.last > self._marks[-1].last:
            self._marks.append(mark)
        while len(self._marks) > 1 and self._marks[1].last <= index - RECALLED:
            self._marks.popleft()
        return self._marks[0]

    def _keep_vote(self) -> None:
        """Have it in the tables: the log is about to go."""
        before = _Place.unpack(self._tables.place)
        place = _Place(before.term, self.vote, self._first_file, before.start)
        if place != before:
            self._tables.commit((), index=self._tables.index, place=place.pack())

    def replace(self, rows: Iterable[Row], revision: int, *, index: int, term: int) -> None:
        """Have the rows that another voter has; the log goes on behind them.

        Args:
            rows: all there are.
            revision: of the last change.
            index: of the last entry in them.
            term: of that one.

        Raises:
            GcsUnavailableError: there is no room; all is as it was.
        """
        with self._writing:
            first_file = self._log.number + 1
            place = _Place(term, self.vote, first_file)
            self._tables.replace(rows, revision, index=index, place=place.pack())
            self._first_file = first_file
            self._marks = deque([LogMark()])
            with self._lock:
                self._new, self._old = _Late(), _Late()
                self._revision, self.applied = revision, index
                self._history.restart(revision)
            self.entries.restart(index, term)
            self._leads = False
            try:
                self._log.restart(index)
                self._leads = True
            except GcsUnavailableError as error:  # The rows are there; each write tries again.
                print(f"nothing can be written now: {error}", flush=True)

    # -------------------------------------------------------------------------------------- reads

    def names(self) -> set[str]:
        """Return the names of all tables."""
        late = self._late()
        return {*late[0].rows, *late[1].rows, *self._tables.names()}

    def changes_since(self, revision: int) -> list[Change]:
        """Return all changes after a revision.

        Raises:
            GcsCompactedError: some are no longer kept.
        """
        with self._lock:
            return self._history.since(self._history.number_of(revision + 1))

    def _late(self) -> tuple[_Late, _Late]:
        """Return what is not in the tables, the newest first.

        To be looked at before the tables are: what a checkpoint takes away from here it has brought
        there before.
        """
        with self._lock:
            return self._new, self._old

    def _read(self, read: Callable[[], _T]) -> _T:
        """Read the tables, which refuse everything after a failed write until they are reopened."""
        try:
            return read()
        except GcsUnavailableError:
            if not self._tables.is_stuck:
                raise
            with self._writing:
                if self._tables.is_stuck:
                    self._reopen()
            return read()

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        new, old = self._late()
        change = new.find(table, key) or old.find(table, key)
        if change is not None:
            return _entry(change)
        return self._read(lambda: self._tables.get(table, key))

    def scan(
        self, table: str, prefix: bytes = b"", limit: int | None = None, *, after: bytes = b""
    ) -> Snapshot:
        """Return a range in key order. See State.scan."""
        late, end = self._late_rows(table, prefix, limit, after)
        # Each that is deleted here may stand among those that are found there.
        gone = sum(entry is None for entry in late.values())
        most = None if limit is None else limit + gone
        below = self._read(lambda: self._tables.scan(table, prefix, most, after=after))
        if not late:
            return Snapshot(self._revision, below.entries, more=below.more)
        if below.more and (end is None or below.entries[-1][0] < end):
            end = below.entries[-1][0]
        found = {**dict(below.entries), **late}
        rows = sorted(
            (key, entry)
            for key, entry in found.items()
            if entry is not None and (end is None or key <= end)
        )
        is_cut = limit is not None and len(rows) > limit
        return Snapshot(self._revision, tuple(rows[:limit]), more=end is not None or is_cut)

    def _late_rows(
        self, table: str, prefix: bytes, limit: int | None, after: bytes
    ) -> tuple[dict[bytes, Entry | None], bytes | None]:
        """Return what of a range is not in the tables, None for what was deleted.

        Where that is more than the limit, it ends with the key that is returned too.
        """
        new, old = self._late()
        start = max(prefix, after + b"\0" if after else b"")
        found: dict[bytes, Entry | None] = {}
        left = limit
        for key in merge(new.keys(table, start), old.keys(table, start)):
            if not key.startswith(prefix):
                break
            if key in found:
                continue
            change = new.find(table, key) or old.find(table, key)
            assert change is not None
            found[key] = _entry(change)
            if left is not None and change.value is not None:
                if not left:
                    return found, key
                left -= 1
        return found, None

    def reader(self) -> Reader:
        """Return the store as it is now. See Store.reader."""
        return _LoggedReader(self._late(), lambda: self._read(self._tables.reader))

    def watch(
        self, table: str, prefix: bytes = b"", from_revision: int | None = None
    ) -> HistoryWatch:
        """Watch a range. See Store.watch."""
        start = self._revision + 1 if from_revision is None else from_revision
        number = self._history.number_of(start)
        return HistoryWatch(self._history, self._lock, table, prefix, number)

    def compact(self, revision: int) -> None:
        """Forget the changes up to and including `revision`. See Store.compact."""
        if revision > self._revision:
            raise GcsError(f"revision {revision} is in the future; now is {self._revision}")
        self._history.compact(revision)

    def close(self, *, sync: bool = True) -> None:
        """Give all files free.

        Args:
            sync: bring all into the tables first, so that any release can open them.
        """
        try:
            with self._writing:
                while sync and (self._new.index or self._old.index):
                    self._bring_late()
                if sync:
                    self._keep_vote()
            self._log.close(is_over=sync and not self.keeps_log)
        except GcsError as error:  # The log is there still, and is read by who opens it next.
            print(f"the last changes stay in the log: {error}", flush=True)
        self._tables.close(sync=sync)


class _LoggedReader:
    """Looks into memory first, and then into the tables, where a checkpoint may have come since."""

    __slots__ = ("_late", "_open", "_reader")

    def __init__(self, late: tuple[_Late, _Late], open_tables: Callable[[], Reader]) -> None:
        self._late = late
        self._open = open_tables
        self._reader: Reader | None = None

    def get(self, table: str, key: bytes) -> Entry | None:
        """Return the entry under `key`, or None."""
        new, old = self._late
        change = new.find(table, key) or old.find(table, key)
        if change is not None:
            return _entry(change)
        if self._reader is None:
            self._reader = self._open()
        return self._reader.get(table, key)

    def __enter__(self) -> Self:
        """Return the reader itself."""
        return self

    def __exit__(self, *exception: object) -> None:
        """Let go of the tables."""
        if self._reader is not None:
            self._reader.__exit__(*exception)


def changes_of(entry: LogEntry) -> list[Change]:
    """Return the changes that an entry of the log has."""
    return [Change(*row) for row in unpackb(entry.body)]


def _entry(change: Change) -> Entry | None:
    if change.value is None:
        return None
    return Entry(change.value, change.create_revision, change.revision)


def open_logged(
    path: str | Path,
    *,
    has_voters: bool = False,
    history_len_max: int = 20_000,
    history_bytes_max: int = 16 << 20,
) -> LoggedStore:
    """Return the store in a directory, whose commits are on disk when they are over.

    Raises:
        GcsUnavailableError: another process holds the directory, or it cannot be written.
        DamagedError: its files are damaged.
    """
    directory = Path(path)
    tables = LmdbStore(directory, durability="disk", history_len_max=0, has_log=True)
    try:
        folder = directory / LOG_FOLDER
        if folder.is_file():  # Of a life that did not wait for the disk.
            tables.sync()
            folder.unlink()
        return LoggedStore(
            tables,
            FileLog(DiskFolder(folder), folder),
            has_voters=has_voters,
            history_len_max=history_len_max,
            history_bytes_max=history_bytes_max,
        )
    except BaseException:
        tables.close(sync=False)
        raise
