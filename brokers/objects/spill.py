"""The files of objects that were spilled from shared memory to disk.

Every spill creates a new file with exactly the object's blob, because a restored object may be
spilled again before its old file is deleted. The CRC-32 is kept in memory and checked on restore.
The directory belongs to one run of one node: leftovers are deleted at startup, and all files at
close(). Copies and checksums release the GIL.
"""

import contextlib
import errno
import fcntl
import itertools
import os
import shutil
import tempfile
import threading
import zlib

from msgspec import Struct

from zray.errors import ObjectLostError, OutOfDiskError
from zray.host.disk_reserve import disk_space
from zray.protocol import knobs

_STEP_BYTES = knobs.tunes(8 << 20, tiny=64 << 10)
"""The bytes per system call and checksum step, small enough for the checksum to hit the CPU
cache."""

_SUFFIX = ".blob"
_SUBDIRECTORY_PREFIX = "zray-spill-"
_LOCK_NAME = "lock"
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class SpilledFile(Struct, frozen=True):
    """A spilled object.

    Attributes:
        nbytes: the size of the blob and of the file.
    """

    path: str
    nbytes: int
    crc32: int
    object_id: bytes


class SpillStore:
    """The spill directory of one node."""

    def __init__(
        self, directory: str, capacity_bytes: int | None = None, *, shared: bool = False
    ) -> None:
        """Take over the directory.

        Args:
            directory: created with mode 0700 if it is missing. Spill files in it are deleted.
            capacity_bytes: the limit on the total size of the files, or None for no limit.
            shared: whether the user chose the directory, so that it may have other contents. The
                store then uses a subdirectory, and deletes those of dead nodes.

        Raises:
            OSError: the directory cannot be created or written.
        """
        self._lock_fd = -1
        if shared:
            directory, self._lock_fd = _claim_subdirectory(directory)
        self.directory = directory
        self.capacity_bytes = capacity_bytes
        self._files: dict[str, SpilledFile] = {}
        """The files by path."""
        self._serials = itertools.count()
        self._used_bytes = self._extent_bytes = 0
        self._lock = threading.Lock()  # The node deletes while its spill thread writes.
        os.makedirs(directory, mode=0o700, exist_ok=True)
        self.extents_path = os.path.join(directory, "extents")
        """The path of the fallback file (zray/store/fallback_allocation.py)."""
        for name in os.listdir(directory):
            if name.endswith(_SUFFIX) or name == "extents":
                os.unlink(os.path.join(directory, name))

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    def write(self, object_id: bytes, view: memoryview) -> SpilledFile:
        """Write an object's blob to a new file. A failure leaves no file behind.

        The file is not synced, because it is useless after a crash of the node.

        Raises:
            OutOfDiskError: the disk is full, or capacity_bytes would be exceeded.
        """
        nbytes = len(view)
        if self.capacity_bytes is not None and self._used_bytes + nbytes > self.capacity_bytes:
            raise self._out_of_disk(nbytes, f"its limit of {self.capacity_bytes} bytes is reached")
        self._check_space(nbytes)
        name = f"{object_id.hex()}-{next(self._serials)}{_SUFFIX}"
        path = os.path.join(self.directory, name)
        try:
            crc32 = _write_file(path, view)
        except BaseException as error:
            with contextlib.suppress(FileNotFoundError):  # The file may not have been created.
                os.unlink(path)
            if isinstance(error, OSError):
                full = error.errno in _NO_SPACE
                raise self._out_of_disk(
                    nbytes, "the disk is full" if full else str(error)
                ) from error
            raise
        file = SpilledFile(path, nbytes, crc32, object_id)
        with self._lock:
            self._files[path] = file
            self._used_bytes += nbytes
        return file

    def reserve(self, nbytes: int) -> None:
        """Count a fallback extent against the capacity. A negative size releases it.

        Raises:
            OutOfDiskError: the disk is full, or capacity_bytes would be exceeded.
        """
        if nbytes > 0:
            self._check_space(nbytes)
        with self._lock:
            if self.capacity_bytes is not None and self._used_bytes + nbytes > self.capacity_bytes:
                reason = f"its limit of {self.capacity_bytes} bytes is reached"
                raise self._out_of_disk(nbytes, reason)
            self._used_bytes += nbytes
            self._extent_bytes += nbytes

    def _check_space(self, nbytes: int) -> None:
        """Raise OutOfDiskError if an object would take space from the disk's reserve."""
        try:
            # The fallback file is sparse, so an extent takes no space until its process writes it.
            unwritten_bytes = self._extent_bytes
            with contextlib.suppress(FileNotFoundError):
                unwritten_bytes -= os.stat(self.extents_path).st_blocks * 512
            free_bytes, reserve_bytes = disk_space(self.directory)
        except OSError as error:
            raise self._out_of_disk(nbytes, str(error)) from error
        if reserve_bytes and nbytes + max(0, unwritten_bytes) > free_bytes - reserve_bytes:
            reserve = f"a reserve of {reserve_bytes >> 20} MiB for journals and the GCS"
            raise self._out_of_disk(nbytes, f"the disk is full, except for {reserve}")

    def read_into(self, file: SpilledFile, dest: memoryview) -> None:
        """Read a spilled object.

        Args:
            dest: a flat, writable view of exactly file.nbytes bytes. An error leaves garbage in it.

        Raises:
            ObjectLostError: the file is missing, truncated or corrupt.
        """
        crc32 = done = 0
        try:
            with open(file.path, "rb", buffering=0) as source:
                while done < file.nbytes:
                    step = dest[done : done + _STEP_BYTES]
                    count = source.readinto(step)
                    if not count:
                        raise _lost_error(file, f"it ends after {done} of {file.nbytes} bytes")
                    crc32 = zlib.crc32(step[:count], crc32)
                    done += count
        except OSError as error:
            raise _lost_error(file, str(error)) from error
        if crc32 != file.crc32:
            raise _lost_error(file, "its checksum does not match")

    def read_part(self, file: SpilledFile, start: int, nbytes: int) -> bytes:
        """Return a part of a file without verifying it, or b"" if the file is gone."""
        try:
            with open(file.path, "rb") as source:
                source.seek(start)
                return source.read(nbytes)
        except FileNotFoundError:
            return b""
        except OSError as error:
            raise _lost_error(file, str(error)) from error

    def delete(self, file: SpilledFile) -> None:
        """Delete a file. Idempotent."""
        with self._lock:
            if self._files.pop(file.path, None) is None:
                return
            self._used_bytes -= file.nbytes
        with contextlib.suppress(FileNotFoundError):  # Another program has deleted it.
            os.unlink(file.path)

    def close(self) -> None:
        """Delete all files, and the directory if that leaves it empty."""
        for file in list(self._files.values()):
            with contextlib.suppress(OSError):  # The next node deletes what is left.
                self.delete(file)
        with contextlib.suppress(FileNotFoundError):  # Most nodes never create it.
            os.unlink(self.extents_path)
        with contextlib.suppress(OSError):
            if self._lock_fd >= 0:
                os.unlink(os.path.join(self.directory, _LOCK_NAME))
                os.close(self._lock_fd)
            os.rmdir(self.directory)

    def _out_of_disk(self, wanted_bytes: int, reason: str) -> OutOfDiskError:
        return OutOfDiskError(
            f"an object of {wanted_bytes} bytes cannot be spilled to {self.directory}: {reason}. "
            "Free disk space, name another spill directory, or drop references",
            wanted_bytes=wanted_bytes,
            capacity_bytes=self.capacity_bytes or 0,
        )


def _claim_subdirectory(parent: str) -> tuple[str, int]:
    """Create a subdirectory that is locked while this process lives, and delete dead ones."""
    os.makedirs(parent, mode=0o700, exist_ok=True)
    for name in os.listdir(parent):
        if name.startswith(_SUBDIRECTORY_PREFIX):
            _remove_if_dead(os.path.join(parent, name))
    directory = tempfile.mkdtemp(prefix=_SUBDIRECTORY_PREFIX, dir=parent)
    lock_fd = os.open(
        os.path.join(directory, _LOCK_NAME), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600
    )
    fcntl.flock(lock_fd, fcntl.LOCK_EX)
    return directory, lock_fd


def _remove_if_dead(directory: str) -> None:
    try:
        lock_fd = os.open(os.path.join(directory, _LOCK_NAME), os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return  # It belongs to another user, or its node has not created the lock yet.
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(directory, ignore_errors=True)
    except BlockingIOError:
        return
    finally:
        os.close(lock_fd)


def _write_file(path: str, view: memoryview) -> int:
    """Write a new file and return its CRC-32."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        if len(view):
            # Reserve the space first, so that a full disk fails before any data is written.
            os.posix_fallocate(fd, 0, len(view))
        crc32 = done = 0
        while done < len(view):
            step = view[done : done + _STEP_BYTES]
            count = os.pwrite(fd, step, done)
            crc32 = zlib.crc32(step[:count], crc32)
            done += count
        return crc32
    finally:
        os.close(fd)


def _lost_error(file: SpilledFile, reason: str) -> ObjectLostError:
    return ObjectLostError(
        f"object {file.object_id.hex()} was spilled to {file.path} and cannot be read back: "
        f"{reason}. Nothing but its node may touch the spill directory",
        object_id=file.object_id.hex(),
    )
