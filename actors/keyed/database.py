"""The LMDB file beside a shard's journal: an ordered table of checksummed rows.

The journal is the commit point. Each checkpoint names a generation of this file with the checksum
of its pages (zray/journal/lmdb_pages.py), and an open goes back to exactly that generation. LMDB
keeps only one earlier generation, so a synced checkpoint must lie between any two commits. A
replica must have that checkpoint too (zray/journal/journal_copy.py).

In format 2, the first byte of a row's key gives its kind:

    k  a packed key follows; the value is the instance's state (instance_state.py)
    h  the hash of a long packed key follows; the value is [packed key, state] in msgpack
    c  a digest follows; the value is the pickle of a by-value class that a state names
    u  the key of a state's row and a timer's id follow; the value is a TimerRow (timers.py)
    t  a due time and a timer's id follow; the value is the packed key that has set the timer
    r  the key of another row follows; the value lists the references in that row (stored_refs.py)
    v  an object's id follows; the value is [its outcome, the number of rows that refer to it]
    q  a caller and a call number follow; the value is the shard's id and, from cluster version 7, a
       bitmap of the unfinished calls from that number on (open_calls.py)
    o  a call id follows; the value is a call that must finish
    a  a call id and an index follow; the value is an AttemptRecord
    p  the key of a state's row and two digests follow; the value is a SubscriptionRow
       (subscriptions.py), which has a format number of its own
    s  the key of a state's row follows; the value lists digests of subscriptions (release 0.3)
    g  a format number, which is 1, and the key of a state's row follow; the value is the state of
       its random generators (actors/recovery/rng_state.py)
    w  a format number, which is 1, and the key of a state's row follow; the value is a packed key
       whose start hook has set a timer (activations.py)
    e  a format number, which is 1, the key of a state's row, the id of a stored collection and a
       cell follow; the value is the pickle of that cell (items.py)
    i  a format number, which is 1, the key of a state's row and the digest of a request id follow;
       the value is the answer to that request (requests.py)
    x  a format number, which is 1, a due time and the start of a row's key follow; the value lists
       the rows to delete then, or is empty for all rows with that start (deletions.py)
    n  a format number, which is 1, follows; the row says that a key has once unsubscribed
    #  nothing follows; the value is the format number

Each value starts with a CRC-32 of the row, and the generation that wrote it. Format 1 has neither.
A file that no checkpoint names, such as one of format 1, is copied row by row into a new file that
replaces it atomically. A kill during that migration only makes the next open repeat it.
"""

import contextlib
import errno
import hashlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing
from itertools import chain, islice
from zlib import crc32

import lmdb

from zray import errors
from zray.host.disk_reserve import disk_space
from zray.host.fsync import sync_directory
from zray.journal.checkpoints import DatabaseAnchor, DatabaseVersion
from zray.journal.durable_directory import damage_advice
from zray.journal.journal import DISK_FULL, DamagedFileError
from zray.journal.lmdb_pages import PageFile, Row
from zray.protocol import knobs
from zray.protocol.packing import packb, unpackb

STATE, LONG_STATE, CODE, FORMAT_KEY = b"k", b"h", b"c", b"#"
TIMER, DUE, REFERENCES, RESULT = b"u", b"t", b"r", b"v"
HOLE, OPEN_CALL, ATTEMPT = b"q", b"o", b"a"
SUBSCRIPTIONS, SUBSCRIPTION_DIGESTS = b"p", b"s"
GENERATORS = b"g1"
HOOK_TIMER = b"w1"
HAS_UNSUBSCRIBED = b"n1"
ITEM, ANSWER, DELETION = b"e1", b"i1", b"x1"
_FORMAT = b"2"
_CHECKSUM_BYTES, ROW_HEADER_BYTES = 4, 10
_KEY_BYTES_MAX = knobs.tunes(400)
"""The row of a longer key is stored under its hash. This value is part of the stored format."""
_FIRST_MAP_BYTES = knobs.tunes(64 << 20, tiny=64 << 10)
"""The initial size of the memory map, which grows when it is full."""
_COPY_ROWS = knobs.tunes(1024)
"""The rows that a copy writes in one transaction, and that are sampled for a checksum."""
_COMPACTED_BYTES_MIN = knobs.tunes(4 << 20, tiny=1)
"""A smaller file keeps its free pages."""
_PAUSE_BYTES_MAX = knobs.tunes(4 << 20)
"""All calls of a shard wait for a compaction. If it must copy more, it waits for the next start."""
_FAILURES = (lmdb.Error, OSError, DamagedFileError)


class StateDatabase:
    """The rows of one shard. Its journal's lock keeps other processes out.

    Args:
        anchor: has the version to open, and gets the version of each commit.
        must_exist: whether the shard has written to a file of format 1.

    Raises:
        DurabilityError: the file is missing, stale or damaged, or the disk fails.
    """

    def __init__(
        self, path: str, anchor: DatabaseAnchor, *, is_durable: bool, must_exist: bool = False
    ) -> None:
        self._path, self.anchor, self._is_durable = path, anchor, is_durable
        self.on_unusable: Callable[[str], None] | None = None
        """Called before an error that will recur for as long as the file stays open."""
        self._has_kind: dict[bytes, bool] = {}
        """Whether this generation has any row of a kind. An activation reads several rare ones."""
        self._peak_rows: int | None = None
        """The most rows since compact() has last counted the free pages; None before any commit."""
        is_verified, anchor.is_verified = anchor.is_verified, False
        try:
            if anchor.version is None:
                exists = must_exist or (os.path.exists(path) and os.path.getsize(path) > 0)
                anchor.version, is_verified = self._create(exists=exists), True
            self._open_file(anchor.version, is_verified=is_verified)
        except _FAILURES as error:
            raise self._error(error) from None

    def _open_file(self, named: DatabaseVersion, *, is_verified: bool) -> None:
        with contextlib.ExitStack() as on_failure:
            self._pages = on_failure.enter_context(closing(PageFile(self._path)))
            self.anchor.version = version = self._pages.resolve(named)
            if not is_verified:
                self._pages.verify(version)
            self._roll_back_to(version.generation)
            self._environment = _open(self._path, sync=self._is_durable)
            self._last_change = self._pages.last_change()
            on_failure.pop_all()

    def _create(self, *, exists: bool) -> DatabaseVersion:
        path, sync = self._path, self._is_durable
        return self._with_space(
            lambda: create_database(path, read_rows(path) if exists else (), sync=sync)
        )

    def _roll_back_to(self, generation: int) -> None:
        # A copy-on-write file system needs space even to overwrite a page.
        self._with_space(lambda: self._pages.roll_back_to(generation))

    def _with_space[T](self, write: Callable[[], T]) -> T:
        """Repeat an idempotent write for as long as the disk is full."""
        while True:
            try:
                return write()
            except OSError as error:
                if self.anchor.on_full is None or error.errno not in DISK_FULL:
                    raise
                self.anchor.on_full(error)

    def _error(self, cause: Exception) -> errors.DurabilityError:
        if self.on_unusable and isinstance(cause, DamagedFileError | lmdb.PanicError):
            self.on_unusable(str(cause))
        text = f"{self._path} can't be used ({cause}): free or repair the disk"
        if isinstance(cause, DamagedFileError):
            advice = "close the KeyedActors, and create them again without their state"
            if self._is_durable:
                advice = damage_advice(os.path.dirname(self._path))
            text = f"{cause}. To go on, {advice}"
        return errors.DurabilityError(text, reason=str(cause))

    def _verified_version(self) -> DatabaseVersion:
        """Return the version, and verify the file again if another process has written to it."""
        version, change = self.anchor.version, self._pages.last_change()
        assert version is not None
        if change != self._last_change:
            self._pages.verify(version)
            self._roll_back_to(version.generation)
            self._last_change = self._pages.last_change()
        return version

    def close(self) -> None:
        self._environment.close()
        self._pages.close()

    def read(self, key: bytes) -> bytes | None:
        """Return the value of a row. The key starts with its kind."""
        kind = key[: 2 if key[:1] == REFERENCES else 1]
        if self._has_kind.get(kind) is False:
            return None
        try:
            self._verified_version()
            with self._environment.begin() as transaction:
                stored: bytes | None = transaction.get(key)
                if kind not in self._has_kind:
                    cursor = transaction.cursor()
                    self._has_kind[kind] = cursor.set_range(kind) and cursor.key().startswith(kind)
            return None if stored is None else _value_of(self._path, key, stored)
        except _FAILURES as error:
            raise self._error(error) from None

    def scan(self, prefix: bytes, start: bytes = b"") -> Iterator[Row]:
        """Yield the rows with a prefix in order, without it. A scan must end before a commit."""
        try:
            self._verified_version()
            with self._environment.begin() as transaction:
                cursor = transaction.cursor()
                for key, stored in cursor if cursor.set_range(prefix + start) else ():
                    if not key.startswith(prefix):
                        return
                    yield key[len(prefix) :], _value_of(self._path, key, stored)
        except _FAILURES as error:
            raise self._error(error) from None

    def commit(self, rows: Mapping[bytes, bytes | None], deferrable: int | None = None) -> bool:
        """Write rows as the next generation. A value of None deletes its row.

        If `deferrable` gives their size, a backup or a full disk may defer the commit, which then
        returns False.
        """
        try:
            version = self._verified_version()
            with self._pages.locked(deferrable) as is_locked:
                if not is_locked:
                    return False
                self._has_kind.clear()
                _commit(self._environment, rows)
            self.anchor.version = self._pages.version_after(version)
            self._last_change = self._pages.last_change()
        except _FAILURES as error:
            if deferrable is not None and _is_disk_full(self._path, error):
                return False  # LMDB has aborted the transaction, and the journal has the rows.
            raise self._error(error) from None
        return True

    def may_shrink(self, removed_rows: int = 0) -> bool:
        """Return whether compact() may free space after a commit that removes so many rows."""
        version, (file_bytes, _changed_at) = self.anchor.version, self._last_change
        if file_bytes < _COMPACTED_BYTES_MIN:
            return False
        assert version is not None
        return self._peak_rows is None or 2 * (version.rows - removed_rows) < self._peak_rows

    def compact(self, named: DatabaseVersion) -> None:
        """Replace the file with a copy if most of it is free. Call this after each commit.

        It looks at the start of the shard, and after most rows were deleted. Free pages alone do
        not count later, because the rewrite of one large row leaves as many as it uses.

        Args:
            named: the version in the last checkpoint, which the disk and the replica must have.
        """
        version, (file_bytes, _changed_at) = self.anchor.version, self._last_change
        assert version is not None
        if not self.may_shrink():
            self._peak_rows = max(self._peak_rows or 0, version.rows)
            return
        is_start, self._peak_rows = self._peak_rows is None, version.rows
        try:
            used_bytes = self._pages.used_bytes(version)
            if 2 * used_bytes < file_bytes and (is_start or used_bytes <= _PAUSE_BYTES_MAX):
                self._replace_file(version, named)
        except _FAILURES as error:
            raise self._error(error) from None

    def _replace_file(self, version: DatabaseVersion, named: DatabaseVersion) -> None:
        rows, lock = read_rows(self._path, version), self._pages.locked()
        try:
            create_database(self._path, rows, sync=self._is_durable, replaces=named, lock=lock)
        except OSError as error:
            if self._pages.is_replaced:
                raise
            with contextlib.suppress(OSError):  # The log may be on the same disk.
                print(f"zray: {self._path} keeps its free space for now: {error}", file=sys.stderr)
        finally:
            if self._pages.is_replaced:
                self.close()
                self._open_file(named, is_verified=True)


def _is_disk_full(path: str, error: Exception) -> bool:
    """Return whether LMDB has lacked space. It reports a short write as an input/output error."""
    code = error.code if isinstance(error, lmdb.Error) else 0
    if code == errno.EIO:
        with contextlib.suppress(OSError):  # The caller reports the first error.
            space = disk_space(os.path.dirname(path))
            return space.free_bytes < space.reserve_bytes
    return code in DISK_FULL


def slot_of(key: bytes) -> bytes:
    """Return the key of the row with the state of a packed key."""
    if len(key) > _KEY_BYTES_MAX:
        return LONG_STATE + hashlib.blake2b(key, digest_size=32).digest()
    return STATE + key


def state_row(key: bytes, state: bytes) -> bytes:
    return packb((key, state)) if len(key) > _KEY_BYTES_MAX else state


def state_in(key: bytes, row: bytes) -> bytes:
    return bytes(unpackb(row)[1]) if len(key) > _KEY_BYTES_MAX else row


def _checksum(key: bytes, data: bytes) -> bytes:
    return crc32(data, crc32(key, len(key) + 1)).to_bytes(_CHECKSUM_BYTES, "big")


def is_intact(key: bytes, stored: bytes) -> bool:
    return stored[:_CHECKSUM_BYTES] == _checksum(key, stored[_CHECKSUM_BYTES:])


def generation_of(stored: bytes) -> int:
    return int.from_bytes(stored[_CHECKSUM_BYTES:ROW_HEADER_BYTES], "big")


def _value_of(path: str, key: bytes, stored: bytes) -> bytes:
    if not is_intact(key, stored):
        raise DamagedFileError(f"{path} is damaged in the row {key!r}")
    return stored[ROW_HEADER_BYTES:]


def _open(path: str, *, sync: bool) -> lmdb.Environment:
    return lmdb.open(
        os.fsencode(path),
        map_size=_FIRST_MAP_BYTES,
        subdir=False,
        mode=0o600,
        lock=False,
        sync=sync,
        readahead=False,
        lib_version=0,  # lmdb_pages.py reads the pages of LMDB 0.9.
    )


def _commit(environment: lmdb.Environment, rows: Mapping[bytes, bytes | None]) -> None:
    generation: int = environment.info()["last_txnid"] + 1
    prefix = generation.to_bytes(ROW_HEADER_BYTES - _CHECKSUM_BYTES, "big")
    written = sorted((key, prefix + value) for key, value in rows.items() if value is not None)
    written = [(key, _checksum(key, data) + data) for key, data in written]
    deleted = [key for key, value in rows.items() if value is None]
    while True:
        try:
            with environment.begin(write=True) as transaction:
                for key in deleted:
                    transaction.delete(key)
                transaction.cursor().putmulti(written)
            return
        except lmdb.MapFullError:
            environment.set_mapsize(2 * environment.info()["map_size"])


# -- Whole files ---------------------------------------------------------------------------------


def has_checksums(pages: PageFile) -> bool:
    """Return whether a file is of format 2 or later, even if its format row is damaged."""
    return any(is_intact(key, stored) for key, stored in islice(pages.carve(), _COPY_ROWS))


def read_rows(path: str, version: DatabaseVersion | None = None) -> Iterator[Row]:
    """Yield the rows of a version, or the latest, without LMDB. Raises DamagedFileError."""
    with closing(PageFile(path)) as pages:
        meta = (
            pages.latest() if version is None else pages.meta_of(pages.resolve(version).generation)
        )
        is_checked = version is not None or has_checksums(pages)
        for key, stored in pages.rows(meta):
            value = _value_of(path, key, stored) if is_checked else stored
            if key != FORMAT_KEY:
                yield key, value
            elif value != _FORMAT:
                raise DamagedFileError(f"{path} has the format of a later release")


def create_database(
    path: str,
    rows: Iterable[Row],
    *,
    sync: bool,
    replaces: DatabaseVersion | None = None,
    lock: AbstractContextManager[object] | None = None,
) -> DatabaseVersion:
    """Create or replace a file atomically. Raises DamagedFileError as `rows` does, or OSError.

    Args:
        replaces: for a compaction, the version that the journal names.
        lock: keeps a backup from the old file during the rename.
    """
    partial, left = f"{path}.new", chain([(FORMAT_KEY, _FORMAT)], rows)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(partial)
    try:
        with _open(partial, sync=False) as environment:
            while batch := dict(islice(left, _COPY_ROWS)):
                _commit(environment, batch)
        with closing(PageFile(partial)) as pages:
            version = pages.version_of(pages.latest())
            if replaces is not None:
                pages.write_succession(replaces, version)
        if sync:
            with open(partial, "rb") as file:
                os.fsync(file.fileno())
        with lock or contextlib.nullcontext():
            os.replace(partial, path)
    except lmdb.Error as error:
        if _is_disk_full(path, error):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path) from None
        raise OSError(str(error)) from None
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(partial)
    if sync:
        sync_directory(os.path.dirname(path))
    return version
