"""Fallback allocation: extents on disk for objects that do not fit into the segment.

Offsets from ON_DISK on refer to a sparse file in the node's spill directory. Each process opens the
file on first use and maps one extent at a time, and the page cache keeps what fits into memory. The
node allocates the extents (brokers/objects/fallback_allocator.py).
"""

import contextlib
import mmap
import os
import threading
from typing import Any

from zray.errors import NotInitializedError, OutOfDiskError
from zray.host.syscalls import libc
from zray.protocol import knobs
from zray.protocol.outcome import ON_DISK

from .memfd import PAGE_BYTES, commit

_PUNCH_HOLE = 1 | 2
"""The flags FALLOC_FL_KEEP_SIZE and FALLOC_FL_PUNCH_HOLE of fallocate(2)."""
_PARTS_MAX = knobs.tunes(1024, tiny=1)
"""The maximum number of buffers in one pwritev(2)."""


class DiskExtents:
    """One process's access to the node's fallback file, which the first user creates."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._descriptor = -1
        self._closed = False
        self._lock = threading.Lock()

    @property
    def descriptor(self) -> int:
        """Return the file's descriptor. Raise OutOfDiskError if the file cannot be opened."""
        if self._descriptor < 0:
            with self._lock:
                if self._closed:  # The node may have given this process's extents to others.
                    raise NotInitializedError("zray.shutdown() was called during this operation")
                if self._descriptor < 0:
                    try:
                        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
                        self._descriptor = os.open(self.path, flags, 0o600)
                    except OSError as error:
                        raise _out_of_disk(self.path, 0, error) from error
        return self._descriptor

    def commit(self, offset: int, nbytes: int) -> None:
        """Reserve disk space for an extent before its first use.

        Raises:
            OutOfDiskError: the disk is full.
        """
        try:
            commit(self.descriptor, offset - ON_DISK, nbytes)
        except OSError as error:
            raise _out_of_disk(self.path, nbytes, error) from error

    def write(self, offset: int, parts: list[bytes | memoryview]) -> None:
        """Write consecutive buffers into an extent, which need not be committed.

        This takes half as long as writing through a mapping, where every page causes a fault.

        Raises:
            OutOfDiskError: the disk is full.
        """
        at, first = offset - ON_DISK, 0
        try:
            while first < len(parts):
                step = parts[first : first + _PARTS_MAX]
                left = written = os.pwritev(self.descriptor, step, at)
                at += written
                while first < len(parts) and left >= len(parts[first]):
                    left -= len(parts[first])
                    first += 1
                if left:  # A signal interrupted the write.
                    parts = [memoryview(parts[first])[left:], *parts[first + 1 :]]
                    first = 0
        except OSError as error:
            raise _out_of_disk(self.path, sum(map(len, parts)), error) from error

    def map_extent(self, offset: int, nbytes: int) -> memoryview:
        """Return a writable view of an extent.

        Raises:
            OutOfDiskError: the extent cannot be mapped.
        """
        begin = (offset - ON_DISK) % PAGE_BYTES
        at = offset - ON_DISK - begin
        try:
            mapping = mmap.mmap(self.descriptor, nbytes + begin, mmap.MAP_SHARED, offset=at)
        except OSError as error:
            raise _out_of_disk(self.path, nbytes, error) from error
        return memoryview(mapping)[begin:]

    def free(self, offset: int, nbytes: int) -> None:
        """Return an extent's disk space to the file system."""
        fallocate: Any = getattr(libc(), "fallocate", None)
        if fallocate is not None:  # Without it, a later extent reuses the space.
            fallocate(self.descriptor, _PUNCH_HOLE, offset - ON_DISK, nbytes)

    def remove(self) -> None:
        """Delete the file when the node exits. Existing mappings stay valid."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.path)

    def close(self) -> None:
        """Close the file. Existing views stay valid."""
        with self._lock:
            self._closed = True
            if self._descriptor >= 0:
                os.close(self._descriptor)
            self._descriptor = -1


def _out_of_disk(path: str, nbytes: int, error: OSError) -> OutOfDiskError:
    return OutOfDiskError(
        f"the object store is full, and its spill file {path} can't take {nbytes} bytes"
        f" more: {error.strerror or error}. Drop references and arrays you do not need,"
        " free disk space, or start the node with another spill_directory",
        wanted_bytes=nbytes,
    )
