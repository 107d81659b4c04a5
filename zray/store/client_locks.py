"""File locks that tell the node whether a disconnected client can still access the store.

A client's arrays may outlive its connection: the program calls shutdown(), a forked child outlives
its parent, or the node drops a client that keeps running. The node must not reuse their extents,
and it cannot rely on a message from such a client.

Each client therefore reopens the store file and takes open file description (OFD) locks on it,
which the kernel releases when the last descriptor and the last mapping are gone in all processes.
The locks are on single bytes that serve as flags. One means "this client maps the store", and one
means "it may access every extent that it was given". At an orderly close the client replaces the
second lock by one lock for each extent that it still reads.
"""

import errno
import fcntl
import os
import struct
import sys
from collections.abc import Collection

from zray.protocol import knobs

_FLOCK = struct.Struct("hhqqi4x")
"""struct flock: type, whence, start, length, pid."""
_MAPPED, _ALL_EXTENTS = 1 << 61, 1 << 62
"""The base offset of each kind of flag, beyond all extents. A client's byte is at base + id."""
_EXTENT_LOCKS_MAX = knobs.tunes(1000)
"""The kernel keeps a file's locks in a linked list, so many locks take quadratic time."""
_UNSUPPORTED = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EINVAL, errno.ENOSYS, errno.ENOLCK)


def reopen_locked(descriptor: int, start: int, *more: int) -> int | None:
    """Reopen a file read-only, with a shared lock on each of the given bytes.

    Returns None if the system has no /proc or no OFD locks.

    Raises:
        OSError: the process is out of descriptors or memory.
    """
    if sys.platform != "linux":
        return None
    reopened = -1
    try:
        reopened = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_CLOEXEC)
        for byte in (start, *more):
            _fcntl(reopened, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, byte)
    except OSError as error:
        if reopened >= 0:
            os.close(reopened)
        if error.errno not in _UNSUPPORTED:
            raise
        return None
    return reopened


def wait_unlocked(descriptor: int, byte: int) -> None:
    """Block until no other open file description locks this byte of a writable file."""
    _fcntl(descriptor, fcntl.F_OFD_SETLKW, fcntl.F_WRLCK, byte)


def lock_as_client(descriptor: int, process: bytes) -> None:
    """Make the store's read-only descriptor refer to a description with this client's locks.

    If the system has no such locks, nothing changes, and readers copy instead of mapping.
    """
    reopened = reopen_locked(descriptor, _flag(_MAPPED, process), _flag(_ALL_EXTENTS, process))
    if reopened is not None:
        os.dup2(reopened, descriptor, inheritable=False)
        os.close(reopened)


def narrow_to(descriptor: int, offsets: Collection[int]) -> None:
    """Declare that a closing client accesses only the extents at these offsets from now on.

    If that is not possible, the node retains all of the client's extents, which is safe.
    """
    if sys.platform != "linux" or len(offsets) > _EXTENT_LOCKS_MAX:
        return
    try:
        for offset in offsets:
            _fcntl(descriptor, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, offset)
        _fcntl(descriptor, fcntl.F_OFD_SETLK, fcntl.F_UNLCK, _ALL_EXTENTS, length=0)
    except OSError as error:
        if error.errno not in (*_UNSUPPORTED, errno.ENOMEM):
            raise


class ClientLocks:
    """The node's view of the locks on its store file."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def maps_store(self, process: bytes) -> bool:
        """Return whether a client, or a child that it forked, has the store open or mapped."""
        return self.is_locked(_flag(_MAPPED, process))

    def has_narrowed(self, process: bytes) -> bool:
        """Return whether a client accesses only extents for which is_locked() is true."""
        return not self.is_locked(_flag(_ALL_EXTENTS, process))

    def is_locked(self, offset: int) -> bool:
        """Return whether any client has a lock at this offset."""
        if sys.platform != "linux":
            return False
        try:
            result = _fcntl(self._descriptor, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, offset)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            return False  # Clients cannot lock either, so they copy what they read.
        return bool(_FLOCK.unpack(result)[0] != fcntl.F_UNLCK)


def _flag(start: int, process: bytes) -> int:
    return start + int.from_bytes(process, "big") % _MAPPED


def _fcntl(descriptor: int, command: int, kind: int, start: int, length: int = 1) -> bytes:
    return fcntl.fcntl(descriptor, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
