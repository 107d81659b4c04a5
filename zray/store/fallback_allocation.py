"""Extents on disk: where objects are read and written that have no room in the segment.

What    Offsets from ON_DISK on mean a sparse file of the node, beside those of spilled objects.
        Each process opens it at its first use, and maps one extent at a time; the kernel keeps in
        memory what it has room for.
Never   hands out extents: brokers/objects/store.py does.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
from typing import Any

from zray._syscalls import libc
from zray.errors import NotInitializedError, OutOfDiskError
from zray.protocol.outcome import ON_DISK

from .memfd import PAGE_BYTES, commit

_KEEP_SIZE, _PUNCH_HOLE = 1, 2
"""Flags of fallocate(2)."""
_PARTS_MAX = 1024
"""Of one pwritev(2)."""


class DiskExtents:
    """The file of one node, as one process uses it.

    Args:
        path: of the file; the first who uses it makes it.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._descriptor = -1
        self._closed = False
        self._lock = threading.Lock()

    @property
    def descriptor(self) -> int:
        """Of the file. Raises OutOfDiskError where it can't be opened."""
        if self._descriptor < 0:
            with self._lock:
                if self._closed:  # The node may have given this process's extents to others.
                    raise NotInitializedError("zray.shutdown() was called during this operation")
                if self._descriptor < 0:
                    try:
                        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
                        self._descriptor = os.open(self.path, flags, 0o600)
                    except OSError as error:
                        raise _no_disk(self.path, 0, error) from error
        return self._descriptor

    def commit(self, offset: int, nbytes: int) -> None:
        """Make sure that an extent has disk behind it, before its first use.

        Raises OutOfDiskError where there is none left.
        """
        try:
            commit(self.descriptor, offset - ON_DISK, nbytes)
        except OSError as error:
            raise _no_disk(self.path, nbytes, error) from error

    def write(self, offset: int, parts: list[bytes | memoryview]) -> None:
        """Write bytes that follow each other, into an extent that need not be committed.

        That takes half as long as to write to a mapping, where each page is a fault of its own.

        Raises OutOfDiskError where there is no disk left.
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
                if left:  # A signal has cut it short.
                    parts = [memoryview(parts[first])[left:], *parts[first + 1 :]]
                    first = 0
        except OSError as error:
            raise _no_disk(self.path, sum(map(len, parts)), error) from error

    def mapped(self, offset: int, nbytes: int) -> memoryview:
        """Return bytes of an extent, to be read and written.

        Raises OutOfDiskError where they can't be mapped.
        """
        begin = (offset - ON_DISK) % PAGE_BYTES
        at = offset - ON_DISK - begin
        try:
            mapping = mmap.mmap(self.descriptor, nbytes + begin, mmap.MAP_SHARED, offset=at)
        except OSError as error:
            raise _no_disk(self.path, nbytes, error) from error
        return memoryview(mapping)[begin:]

    def free(self, offset: int, nbytes: int) -> None:
        """Give the disk back that an extent has taken."""
        fallocate: Any = getattr(libc(), "fallocate", None)
        if fallocate is not None:  # Elsewhere its place is used again by the next one.
            fallocate(self.descriptor, _KEEP_SIZE | _PUNCH_HOLE, offset - ON_DISK, nbytes)

    def remove(self) -> None:
        """The node ends: remove the file. Who has a part of it mapped keeps that."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self.path)

    def close(self) -> None:
        """Use it no more; views that are alive keep what they show."""
        with self._lock:
            self._closed = True
            if self._descriptor >= 0:
                os.close(self._descriptor)
            self._descriptor = -1


def _no_disk(path: str, nbytes: int, error: OSError) -> OutOfDiskError:
    return OutOfDiskError(
        f"the object store is full, and its spill file {path} can't take {nbytes} bytes more:"
        f" {error.strerror or error}. Drop references and arrays you do not need, free disk space,"
        " or start the node with another spill_directory",
        wanted_bytes=nbytes,
    )
