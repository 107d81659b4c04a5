"""One LMDB directory, with an exclusive lock, a fork guard and typed errors.

The store, the lineage log and the event ring share this code: the lock file that names its holder,
LMDB's flags, recovery after a power loss, and the translation of LMDB's errors.

No read transaction may stay open beyond the next checkpoint. It would keep LMDB from reusing the
pages that are replaced meanwhile, and the file would grow.
"""

import contextlib
import errno
import fcntl
import logging
import os
import weakref
from pathlib import Path
from typing import Literal

import lmdb

from zray.errors import ForkedProcessError, GcsError, GcsUnavailableError
from zray.host.fsync import sync_directory
from zray.host.resources import mappable_bytes
from zray.protocol import knobs

from .checkpoint import Checkpoint
from .store import DamagedError

_log = logging.getLogger(__name__)

Durability = Literal["process", "disk"]

StoreError = lmdb.Error
"""The base class of LMDB's errors, for callers of translate_error()."""

MAP_BYTES = knobs.raises(64 << 30)
"""The size of the GCS's tables on one node, beyond which writes raise GcsUnavailableError. The map
costs only address space, so it is never resized."""

TABLES_MAX = knobs.raises(64)
"""The tables in one LMDB file. Creating a further one raises GcsError."""
_MAP_SHARE = 10
"""Under a limit on the address space (ulimit -v), a store maps at most 1/_MAP_SHARE of it."""

_LOCK_FILE_BYTES = 8192
"""The size of LMDB's lock.mdb, which has 126 reader slots."""

_UNSYNCED = "unsynced"
WAL_DIRECTORY = _UNSYNCED
"""The directory of the write-ahead log. It deliberately has the name of the marker file: an older
release without a log finds a directory there and refuses to open the store, instead of losing the
logged changes."""

_DAMAGE_MARKER = "damaged"
"""The marker file that tells the next process about corruption that was found at run time."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


_CORRUPTION_ERRORS = (
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.PageNotFoundError,
    lmdb.VersionMismatchError,
)


def translate_error(error: lmdb.Error, path: Path) -> GcsError:
    """Convert an LMDB error into a zray error that says what to do."""
    if isinstance(error, lmdb.MapFullError):
        knobs.reached("MAP_BYTES")
        return GcsUnavailableError(
            f"{path} has reached its map size; nothing of the last change was written. Delete "
            "what is not needed, or open it with more map_bytes"
        )
    if isinstance(error, lmdb.DbsFullError):
        knobs.reached("TABLES_MAX")
        return GcsError(f"{path} has no room for another table; use an existing one")
    if isinstance(error, _CORRUPTION_ERRORS):
        return damaged_error(path, str(error))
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


def damaged_error(path: Path, reason: str) -> DamagedError:
    """Return the error for a directory whose content can't be trusted."""
    return DamagedError(
        f"{path} is damaged ({reason}). Start again: the directory is then set aside under another "
        "name, and what can be read of it is taken over"
    )


class DirectoryLock:
    """An exclusive lock on a directory, held until close() or the death of the process.

    Raises:
        GcsUnavailableError: the directory can't be created, or a process (possibly this one) holds
            the lock. The message names its pid.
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
            # Use flock, because fcntl locks would let this process lock the directory twice.
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.read(fd, 32).decode("ascii", "replace").strip() or "unknown"
            os.close(fd)
            raise GcsUnavailableError(
                f"{path} is in use by the process with pid {holder}; stop that process, or give "
                "this one a directory of its own"
            ) from error
        with contextlib.suppress(OSError):  # On a full disk the lock works without the pid.
            os.pwrite(fd, b"%-20d\n" % os.getpid(), 0)
        self._fd: int | None = fd
        _open_locks.add(self)

    @property
    def inherited(self) -> bool:
        """Whether this process is a forked child of the one that took the lock."""
        return self._fd == -1

    def close(self) -> None:
        if self._fd is not None and self._fd >= 0:
            os.close(self._fd)
        self._fd = None

    def abandon(self) -> None:
        """Close the descriptor in a forked child, which would otherwise keep the lock held."""
        if self._fd is not None and self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


# A fork hook can't be unregistered, so all locks share one.
_open_locks: weakref.WeakSet[DirectoryLock] = weakref.WeakSet()


def _abandon_all() -> None:
    for lock in list(_open_locks):
        lock.abandon()


os.register_at_fork(after_in_child=_abandon_all)


class LmdbEnvironment:
    """An open LMDB directory.

    Args:
        path: the directory, which is created if necessary. It must not be on NFS.
        durability: "disk" syncs every commit. With "process", commits survive the death of this
            process, but a power loss only up to the last checkpoint().
        map_bytes: the limit on the file's size.
        databases_max: the limit on the number of named tables.
        lock: a lock that already covers `path`, or None to take one.
        has_log: whether the caller also reads the write-ahead log in this directory.

    Raises:
        GcsUnavailableError: another process holds the directory, or it can't be written.
        DamagedError: the files are damaged, or may be, because the machine went down with unsynced
            changes and no checkpoint.
    """

    def __init__(
        self,
        path: Path,
        *,
        durability: Durability,
        map_bytes: int = MAP_BYTES,
        databases_max: int = TABLES_MAX,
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
        """Whether a failed write has made LMDB refuse every operation until reopen()."""
        self._is_suspended = False
        try:
            path.mkdir(mode=0o700, exist_ok=True)
            if (path / _DAMAGE_MARKER).exists():
                raise damaged_error(path, (path / _DAMAGE_MARKER).read_text())
            if (path / WAL_DIRECTORY).is_dir() and not has_log:
                raise GcsUnavailableError(
                    f"the last changes of {path} are in its log alone: open it with "
                    "durability='disk' and close it first"
                )
            self._recover_from_power_loss()
            self._env = self._open()
            self.closed = False
            if durability == "process":
                self._mark_unsynced()
                self._renew_checkpoint()
            elif durability == "disk":
                # Commits are durable only if the directory entry is, and it may be new or renamed.
                sync_directory(path)
                sync_directory(path.parent)
        except BaseException as error:
            if self._owns_lock:
                self._lock.close()
            if isinstance(error, OSError):
                raise GcsUnavailableError(f"{path} cannot be used: {error}") from error
            raise

    def _mark_unsynced(self) -> None:
        """Write a marker with the current boot id, which says that data may be unsynced.

        The write is atomic, because a partial marker would look like one from before a power loss.
        """
        temporary = self.path / f"{_UNSYNCED}.new"
        temporary.write_text(_boot_id())
        temporary.replace(self.path / _UNSYNCED)

    def _recover_from_power_loss(self) -> None:
        """Roll back to the checkpoint after a power loss, whose damage LMDB might not detect."""
        marker = self.path / _UNSYNCED
        if not marker.is_file() or marker.read_text() == _boot_id():
            return
        if not self._checkpoint.restore():
            raise damaged_error(
                self.path, "the machine went down before its last changes were on disk"
            )
        _log.warning(
            f"{self.path} was rolled back to its checkpoint from up to a second before the"
            " machine went down"
        )

    def _renew_checkpoint(self) -> None:
        """Replace the previous process's checkpoint, whose pages no reader protects any more."""
        if not self._checkpoint.exists:
            return
        try:
            self.checkpoint()
        except GcsUnavailableError as error:
            self._checkpoint.delete()
            _log.warning(f"{self.path} would not survive a power loss now: {error}")

    def _reserve_lock_file(self) -> None:
        """Preallocate LMDB's reader table.

        LMDB maps it as a sparse file, and touching a hole on a full disk raises SIGBUS.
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
                # Use format 1, because older LMDB versions can't read the newer format.
                lib_version=0,
            )
        except lmdb.Error as error:
            raise translate_error(error, self.path) from error
        file_bytes = (self.path / "data.mdb").stat().st_size
        if file_bytes < (env.info()["last_pgno"] + 1) * env.stat()["psize"]:
            # Reading past the end of the file through the map would raise SIGBUS.
            env.close()
            raise damaged_error(self.path, f"its file was cut to {file_bytes} bytes")
        env.reader_check()
        return env

    def failure(self, error: lmdb.Error) -> GcsError:
        """Translate an LMDB error, and record whether the environment is stuck or damaged."""
        self.is_stuck = self.is_stuck or isinstance(error, lmdb.PanicError)
        if isinstance(error, _CORRUPTION_ERRORS):
            return self.mark_damaged(str(error))
        return translate_error(error, self.path)

    def mark_damaged(self, reason: str) -> DamagedError:
        """Mark the directory as damaged for the next process, and return the error to raise."""
        with contextlib.suppress(OSError):  # Without the marker, the damage is detected again.
            (self.path / _DAMAGE_MARKER).write_text(reason)
        return damaged_error(self.path, reason)

    def reopen(self) -> None:
        """Reopen the files, which makes LMDB usable again after a failed write.

        All handles and transactions become invalid. If opening raises, the caller may retry.
        """
        self._checkpoint.close()
        self._env.close()
        self._env = self._open()
        self.is_stuck = False

    def suspend(self) -> None:
        """Free LMDB's 3 MiB of buffers and its descriptors until the next environment().

        All handles and transactions become invalid.
        """
        self._env.close()
        self._is_suspended = True

    def environment(self) -> lmdb.Environment:
        """Return LMDB's handle.

        Raises:
            ForkedProcessError: this process is a forked child of the one that opened it.
            GcsUnavailableError: the environment is closed, or can't be opened after suspend().
        """
        if self._lock.inherited:
            raise ForkedProcessError(
                f"{self.path} was opened by the parent of this process and is not usable in a "
                "forked child; ask the parent's node instead"
            )
        if self.closed:
            raise GcsUnavailableError(f"{self.path} is closed")
        if self._is_suspended:
            try:
                self._env, self._is_suspended = self._open(), False
            except OSError as error:
                raise GcsUnavailableError(f"{self.path} cannot be opened: {error}") from error
        return self._env

    @property
    def inherited(self) -> bool:
        """Whether this process is a forked child of the one that opened the directory."""
        return self._lock.inherited

    def database(self, name: str) -> lmdb._Database:
        """Return the handle of a named table, creating the table if necessary.

        Do not call this inside a write transaction, because it starts its own.
        """
        try:
            # Start the transaction here: open_db() would wait for the write lock while holding the
            # GIL, and deadlock with the thread that has the write lock.
            with self.environment().begin(write=True) as txn:
                return self._env.open_db(name.encode(), txn=txn)
        except lmdb.Error as error:
            raise self.failure(error) from error

    def databases(self) -> dict[str, lmdb._Database]:
        """Return the handles of all named tables, by name."""
        try:
            # A handle that is opened in a read transaction becomes invalid when that ends.
            with self.environment().begin(write=True) as txn, txn.cursor() as cursor:
                names = [bytes(name) for name in cursor.iternext(values=False)]
                return {
                    name.decode(): self._env.open_db(name, txn=txn, create=False) for name in names
                }
        except lmdb.Error as error:
            raise self.failure(error) from error

    def sync(self) -> None:
        """Block until all commits are on disk, which may take long."""
        try:
            self.environment().sync(True)
        except lmdb.Error as error:
            raise self.failure(error) from error

    def checkpoint(self) -> None:
        """Sync like sync(), and make the current state the one that survives a power loss."""
        environment = self.environment()
        try:
            if self._checkpoint.begin(environment):
                environment.sync(True)
                self._checkpoint.save()
        except lmdb.Error as error:
            self._checkpoint.has_failed_sync = True
            raise self.failure(error) from error
        except OSError as error:
            raise GcsUnavailableError(f"{self.path} can't be synced to disk: {error}") from error

    def close(self, *, sync: bool = True) -> None:
        """Close and unlock the directory. This is idempotent.

        Args:
            sync: whether to wait for the disk first. Otherwise a directory with
                durability="process" can be reopened only as long as the machine stays up.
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
    """Return an id that changes with every boot, or a constant if the system has none."""
    return _BOOT_ID.read_text().strip() if _BOOT_ID.exists() else "unknown"
