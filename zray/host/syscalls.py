"""Linux system calls that a Python build may lack.

CPython exposes a call only if the C library that it was built against had it. conda-forge builds
against glibc 2.17, so its `os` has no memfd_create, pidfd_open or copy_file_range, and its `fcntl`
has no seals. The functions here fall back to the C library of the running system. They raise
OSError if the kernel refuses a call; the caller decides how to work without it.
"""

import errno
import fcntl
import os
import socket
import struct
from functools import cache
from typing import Any, NamedTuple

from zray.protocol import knobs

UNSUPPORTED = (errno.ENOSYS, errno.EINVAL, errno.EPERM, errno.EACCES, errno.EOPNOTSUPP)
"""The errors of a kernel or sandbox that lacks or forbids a call, or one of its flags."""

MFD_CLOEXEC, MFD_ALLOW_SEALING, MFD_NOEXEC_SEAL = 0x1, 0x2, 0x8
_F_ADD_SEALS = 1033
_F_SEAL_SHRINK, _F_SEAL_GROW = 0x2, 0x4
_SYS_PIDFD_OPEN = 434
"""The same on all current architectures. glibc has no wrapper before 2.36."""
_PR_SET_CHILD_SUBREAPER = 36
_UCRED = struct.Struct("iII")
_COPY_BYTES = knobs.tunes(1 << 20)
"""The size of one read."""
_RANGE_BYTES = knobs.tunes(1 << 30)
"""The bytes that one system call copies. Its result must fit into a C int."""


@cache
def libc() -> Any:
    """Return the C library. ctypes releases the GIL during its calls."""
    import ctypes  # A small program never needs it, and importing it takes milliseconds.

    library = ctypes.CDLL(None, use_errno=True)
    size, number, offset = ctypes.c_size_t, ctypes.c_int, ctypes.c_int64
    library.mmap.restype = ctypes.c_void_p
    library.mmap.argtypes = (ctypes.c_void_p, size, number, number, number, offset)
    library.munmap.argtypes = (ctypes.c_void_p, size)
    library.madvise.argtypes = (ctypes.c_void_p, size, number)
    library.posix_fallocate.argtypes = (number, offset, offset)
    if hasattr(library, "fallocate"):
        library.fallocate.argtypes = (number, number, offset, offset)
    return library


def call_libc(name: str, *arguments: object) -> int:
    """Call a function of the C library that sets errno and returns -1 on failure."""
    import ctypes

    function = getattr(libc(), name, None)
    result: int = -1 if function is None else function(*arguments)
    if result < 0:
        code = errno.ENOSYS if function is None else ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def memfd_create(name: str, flags: int) -> int:
    """Return the descriptor of an anonymous file in memory."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return call_libc("memfd_create", name.encode(), flags)


def seal_size(descriptor: int) -> None:
    """Forbid all processes to change the size of a memfd."""
    fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def copy_file_range(source: int, target: int, nbytes: int, *, read_at: int, write_at: int) -> int:
    """Copy up to `nbytes` between two files, inside the kernel if it can; return the count."""
    try:
        if hasattr(os, "copy_file_range"):
            return os.copy_file_range(source, target, nbytes, read_at, write_at)
        from ctypes import byref, c_int64, c_size_t

        read, write = byref(c_int64(read_at)), byref(c_int64(write_at))
        count = c_size_t(min(nbytes, _RANGE_BYTES))
        return call_libc("copy_file_range", source, read, target, write, count, 0)
    except OSError as error:
        if error.errno not in (*UNSUPPORTED, errno.EXDEV):
            raise
    return os.pwrite(target, os.pread(source, min(nbytes, _COPY_BYTES), read_at), write_at)


def set_child_subreaper() -> None:
    """Make this process the parent of every descendant whose own parent dies."""
    call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


class PeerCredentials(NamedTuple):
    """The process at the other end of a Unix socket; `pid` is 0 if the kernel cannot tell."""

    pid: int
    uid: int


def peer_credentials(sock: socket.SocketType) -> PeerCredentials:
    """Return the kernel's record of the peer of a Unix socket."""
    option = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    pid, uid, _gid = _UCRED.unpack(option)
    # gVisor answers with the credentials of the process that asks.
    return PeerCredentials(0 if pid == os.getpid() else pid, uid)
