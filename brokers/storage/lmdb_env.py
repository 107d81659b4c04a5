"""One LMDB directory: exclusive, guarded against fork, with typed errors.

What    What the store, the ledger and the event ring have in common: a lock file that names
        its holder, the flags LMDB is opened with, the way back to what was on disk before a power
        loss, and the translation of LMDB's errors into zray's.
Never   knows what is stored; leaves a read transaction open beyond the next checkpoint (an open
        one keeps every page that is replaced meanwhile from being reused, and the file grows).
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import weakref
from pathlib import Path
from typing import Literal

import lmdb

from zray.errors import ForkedProcessError, GcsError, GcsUnavailableError
from zray.host.fsync import sync_folder
from zray.host.resources import mappable_bytes

from .checkpoint import Checkpoint
from .store import DamagedError

Durability = Literal["process", "disk"]

StoreError = lmdb.Error
"""Whatever LMDB raises, for who makes it one of zray's with translated()."""

MAP_BYTES = 64 << 30
"""Address space, not disk or memory: large enough that a store is never resized in service."""

_MAP_SHARE = 10
"""Where a process may map only so much (ulimit -v), a store takes this part of it."""

_LOCK_FILE_BYTES = 8192
"""Of LMDB's lock.mdb, with its 126 readers."""

_UNSYNCED = "unsynced"
LOG_FOLDER = _UNSYNCED
"""The log of a store, while something may be there alone. A release that has no logs looks for a
file of this name, finds this, and refuses the whole: it would lose what is in the log."""

_DISTRUSTED = "damaged"
"""Says what was found damaged while the directory was in use, to who opens it next."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


_DAMAGED = (
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.PageNotFoundError,
    lmdb.VersionMismatchError,
)


def translated(error: lmdb.Error, path: Path) -> GcsError:
    """Return zray's error for one of LMDB's, saying what to do about it."""
    if isinstance(error, lmdb.MapFullError):
        return GcsUnavailableError(
            f"{path} has reached its map size; nothing of the last change was written. Delete "
            "what is not needed, or open it with more map_bytes"
        )
    if isinstance(error, _DAMAGED):
        return damaged(path, str(error))
    if isinstance(error, lmdb.PanicError):
        return GcsUnavailableError(
            f"{path} refuses everything since a write to it failed; make room on the disk and "
            "start the process that holds it again"
        )
    if isinstance(error, lmdb.ReadersFullError):
        return GcsUnavailableError(f"{path} has no free reader slot; try again")
    if error.code in (errno.EMFILE, errno.ENFILE):
        return GcsUnavailableError(
            f"{path} can't be opened: no file descriptor is left. Raise the limit (ulimit -n) and "
            "start the process again"
        )
    # LMDB reports a short write, such as that of a full disk, as a plain input/output error.
    if error.code in (errno.EIO, errno.ENOSPC, errno.EFBIG, errno.EDQUOT, errno.ENOMEM):
        return GcsUnavailableError(
            f"{path} cannot be written ({error}); nothing of the last change was kept. Make room "
            "on the disk, or look for its faults in the kernel log, then try again"
        )
    return GcsError(f"{path}: {error}")


def damaged(path: Path, reason: str) -> DamagedError:
    """Return the error for a directory whose content cannot be trusted."""
    return DamagedError(
        f"{path} is damaged ({reason}). Start again: the directory is then set aside under another "
        "name, and what can be read of it is taken over"
    )


class DirectoryLock:
    """Exclusive use of one directory by one process, until close() or its death.

    Raises:
        GcsUnavailableError: the directory cannot be made, or a process (this one included)
            holds it; the message names its pid.
    """

    def __init__(self, path: Path) -> None:
        try:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(path / "owner.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise GcsUnavailableError(
                f"{path} cannot be used ({error.strerror}); give a directory that this user may "
                "write to, on a local disk"
            ) from error
        try:
            # flock and not fcntl locks: those would not keep this process from opening it twice.
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.read(fd, 32).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            raise GcsUnavailableError(
                f"{path} is in use by the process with pid {holder}; stop that process, or give "
                "this one a directory of its own"
            ) from error
        with contextlib.suppress(OSError):  # A full disk: the lock holds, without a name.
            os.pwrite(fd, b"%-20d\n" % os.getpid(), 0)
        self._fd: int | None = fd
        _open_locks.add(self)

    @property
    def inherited(self) -> bool:
        """Whether this process got the lock's object by fork and not by taking the lock."""
        return self._fd == -1

    def close(self) -> None:
        """Give the directory free."""
        if self._fd is not None and self._fd >= 0:
            os.close(self._fd)
        self._fd = None

    def abandon(self) -> None:
        """Drop the descriptor in a forked child; else the child would keep the lock alive."""
        if self._fd is not None and self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


# A hook for forked children can't be taken back, so there is one for the process, not one a lock.
_open_locks: weakref.WeakSet[DirectoryLock] = weakref.WeakSet()


def _abandon_all() -> None:
    for lock in list(_open_locks):
        lock.abandon()


os.register_at_fork(after_in_child=_abandon_all)


class LmdbEnvironment:
    """An open LMDB directory.

    Args:
        path: the directory; it is made if need be. Not on NFS.
        durability: "disk" waits for the disk at each commit. "process" does not: what was
            committed survives the death of this process at any moment, and a power loss only up
            to the last sync().
        map_bytes: bound of the file's size.
        databases_max: bound of the number of named tables.
        lock: the lock that already covers `path`; None: take one.
        has_log: whoever opens it reads the log beside it, too.

    Raises:
        GcsUnavailableError: another process holds the directory, or it cannot be written.
        DamagedError: its files are damaged, or may be: the machine went down before a sync(),
            and there is no checkpoint().
    """

    def __init__(
        self,
        path: Path,
        *,
        durability: Durability,
        map_bytes: int = MAP_BYTES,
        databases_max: int = 64,
        lock: DirectoryLock | None = None,
        has_log: bool = False,
    ) -> None:
        self.path = path
        self._lock = lock or DirectoryLock(path)
        self._owns_lock = lock is None
        self._durability = durability
        self._limits = map_bytes, databases_max
        self._checkpoint = Checkpoint(path)
        self.is_stuck = False
        """LMDB refuses everything since one of its writes has failed, until reopen()."""
        try:
            path.mkdir(mode=0o700, exist_ok=True)
            if (path / _DISTRUSTED).exists():
                raise damaged(path, (path / _DISTRUSTED).read_text())
            if (path / LOG_FOLDER).is_dir() and not has_log:
                raise GcsUnavailableError(
                    f"the last changes of {path} are in its log alone: open it with "
                    "durability='disk' and close it first"
                )
            self._return_after_power_loss()
            self._env = self._open()
            self.closed = False
            if durability == "process":
                self._mark_unsynced()
                self._renew_checkpoint()
            elif durability == "disk":
                # Commits are durable only if the directory is: it may be new, or renamed.
                sync_folder(path)
                sync_folder(path.parent)
        except BaseException as error:
            if self._owns_lock:
                self._lock.close()
            if isinstance(error, OSError):
                raise GcsUnavailableError(f"{path} cannot be used: {error}") from error
            raise

    def _mark_unsynced(self) -> None:
        """Say since which start of the machine something may not be on disk.

        At once: half a mark names no start, and looks like one from before a power loss.
        """
        fresh = self.path / f"{_UNSYNCED}.new"
        fresh.write_text(_boot_id())
        fresh.replace(self.path / _UNSYNCED)

    def _return_after_power_loss(self) -> None:
        """Without fsync a power loss may damage LMDB in ways that it does not notice itself."""
        mark = self.path / _UNSYNCED
        if not mark.is_file() or mark.read_text() == _boot_id():
            return
        if not self._checkpoint.restore():
            raise damaged(self.path, "the machine went down before its last changes were on disk")
        print(f"{self.path} is as it was up to a second before the machine went down", flush=True)

    def _renew_checkpoint(self) -> None:
        """That of an earlier life holds no longer: what it needs is about to be written over."""
        if not self._checkpoint.exists:
            return
        try:
            self.checkpoint()
        except GcsUnavailableError as error:
            self._checkpoint.forget()
            print(f"{self.path} would not outlive a power loss now: {error}", flush=True)

    def _reserve_lock_file(self) -> None:
        """Make LMDB's table of readers as large as it will be, with memory or disk behind it.

        LMDB makes a hole and maps it: where the disk is full, to touch that is a SIGBUS.
        """
        descriptor = os.open(self.path / "lock.mdb", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(descriptor, 0, _LOCK_FILE_BYTES)
        finally:
            os.close(descriptor)

    def _open(self) -> lmdb.Environment:
        self._reserve_lock_file()
        map_bytes, databases_max = self._limits
        try:
            env = lmdb.open(
                str(self.path),
                map_size=min(map_bytes, mappable_bytes() // _MAP_SHARE >> 20 << 20),
                max_dbs=databases_max,
                mode=0o600,
                sync=self._durability == "disk",
                # Format 1 on purpose: files of the newer format cannot be read by the older.
                lib_version=0,
            )
        except lmdb.Error as error:
            raise translated(error, self.path) from error
        file_bytes = (self.path / "data.mdb").stat().st_size
        if file_bytes < (env.info()["last_pgno"] + 1) * env.stat()["psize"]:
            # Reading beyond the end of the file through the map would end the process (SIGBUS).
            env.close()
            raise damaged(self.path, f"its file was cut to {file_bytes} bytes")
        env.reader_check()
        return env

    def failure(self, error: lmdb.Error) -> GcsError:
        """Return zray's error for one of LMDB's, and remember whether it can go on."""
        self.is_stuck = self.is_stuck or isinstance(error, lmdb.PanicError)
        if isinstance(error, _DAMAGED):
            return self.distrusted(str(error))
        return translated(error, self.path)

    def distrusted(self, reason: str) -> DamagedError:
        """Return the error for something damaged, and see to it that the next life knows."""
        with contextlib.suppress(OSError):  # Then it is found again.
            (self.path / _DISTRUSTED).write_text(reason)
        return damaged(self.path, reason)

    def reopen(self) -> None:
        """Open the files anew: what LMDB refuses since a write has failed is possible again.

        Handles and transactions are void. Raises what opening raises; then try again.
        """
        self._checkpoint.close()
        self._env.close()
        self._env = self._open()
        self.is_stuck = False

    def environment(self) -> lmdb.Environment:
        """Return LMDB's handle.

        Raises:
            ForkedProcessError: this process is a forked child of the one that opened it.
            GcsUnavailableError: it is closed.
        """
        if self._lock.inherited:
            raise ForkedProcessError(
                f"{self.path} was opened by the parent of this process and is not usable in a "
                "forked child; ask the parent's node instead"
            )
        if self.closed:
            raise GcsUnavailableError(f"{self.path} is closed")
        return self._env

    @property
    def inherited(self) -> bool:
        """Whether this process is a forked child of the one that opened the directory."""
        return self._lock.inherited

    def database(self, name: str) -> lmdb._Database:
        """Return the handle of a named table, made if need be.

        Not to be called inside a write transaction: it runs one of its own.
        """
        try:
            # Left to open_db(), the wait for our turn to write would keep the interpreter's lock,
            # and whoever has the turn would wait for that.
            with self.environment().begin(write=True) as txn:
                return self._env.open_db(name.encode(), txn=txn)
        except lmdb.Error as error:
            raise self.failure(error) from error

    def databases(self) -> dict[str, lmdb._Database]:
        """Return the handles of all named tables there are, by their names."""
        try:
            # A handle that is opened in a transaction for reading ends with it.
            with self.environment().begin(write=True) as txn, txn.cursor() as cursor:
                names = [bytes(name) for name in cursor.iternext(values=False)]
                return {
                    name.decode(): self._env.open_db(name, txn=txn, create=False) for name in names
                }
        except lmdb.Error as error:
            raise self.failure(error) from error

    def sync(self) -> None:
        """Wait until everything committed is on disk. May take long: not for a busy thread."""
        try:
            self.environment().sync(True)
        except lmdb.Error as error:
            raise self.failure(error) from error

    def checkpoint(self) -> None:
        """Bring everything to disk, and make it what a power loss leaves. Like sync(), it waits."""
        environment = self.environment()
        try:
            if self._checkpoint.begin(environment):
                environment.sync(True)
                self._checkpoint.keep()
        except lmdb.Error as error:
            self._checkpoint.is_doubtful = True
            raise self.failure(error) from error
        except OSError as error:
            raise GcsUnavailableError(f"{self.path} can't be brought to disk: {error}") from error

    def close(self, *, sync: bool = True) -> None:
        """Close and give the directory free. Closing twice is no error.

        Args:
            sync: wait for the disk first. Without it a directory with durability="process" opens
                again only while the machine stays up.
        """
        if self.closed or self.inherited:
            return
        if sync:
            self.sync()
        self.closed = True
        self._checkpoint.close()
        self._env.close()
        if sync and (self.path / _UNSYNCED).is_file():
            (self.path / _UNSYNCED).unlink()
        if self._owns_lock:
            self._lock.close()


def _boot_id() -> str:
    """Return what changes with every start of the machine; the same text where none is known."""
    return _BOOT_ID.read_text().strip() if _BOOT_ID.exists() else "unknown"
