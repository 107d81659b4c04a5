"""Files in memory: made, sealed, and given memory step by step.

What    memory_file() makes one without a name. commit() puts memory behind a part of it, so that a
        lack of memory is an error here and not a SIGBUS at whoever writes there.
Never   maps anything.
"""

from __future__ import annotations

import errno
import mmap
import os
import tempfile

from zray import _syscalls
from zray._syscalls import MFD_ALLOW_SEALING, MFD_CLOEXEC, MFD_NOEXEC_SEAL, UNSUPPORTED, libc

PAGE_BYTES = mmap.PAGESIZE
_STEP_BYTES = 64 << 20
"""20 to 50 ms of new memory in one system call."""


def memory_file() -> int:
    """A file in memory without a name, so that nothing is left behind by any death.

    Where the system has no such files, it is one in the temporary folder, without a name as well.
    """
    # A kernel may insist on the first flag (vm.memfd_noexec), and one before Linux 6.3 refuses it.
    for flags in (MFD_NOEXEC_SEAL, 0):
        try:
            return _syscalls.memfd_create("zray-store", flags | MFD_CLOEXEC | MFD_ALLOW_SEALING)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
    with tempfile.TemporaryFile(prefix="zray-store-") as file:
        return os.dup(file.fileno())


def seal(fd: int) -> None:
    """Forbid every process to change the size: a mapping beyond the end is a SIGBUS."""
    try:
        _syscalls.seal_size(fd)
    except OSError as error:
        if error.errno not in UNSUPPORTED:  # A file in the temporary folder has no seals.
            raise


def reopen_read_only(fd: int) -> int:
    """A descriptor that cannot be mapped writable, where /proc can make one."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return os.dup(fd)  # The mapping itself is still read-only.


def commit(fd: int, offset: int, nbytes: int) -> None:
    """Put memory behind a part of a file.

    A signal ends the system call, which then takes back all that it has done. So a step that was
    interrupted is repeated with half the size: a profiler that interrupts every millisecond would
    else let none end. Signal handlers run between the steps, and what they raise ends this.

    Raises:
        OSError: there is no memory, or the part is not one of the file.
    """
    allocate = libc().posix_fallocate
    end, step = offset + nbytes, _STEP_BYTES
    while offset < end:
        size = min(step, end - offset)
        code = allocate(fd, offset, size)
        if not code:
            offset += size
        elif code == errno.EINTR:
            step = max(PAGE_BYTES, min(step, size) // 2 // PAGE_BYTES * PAGE_BYTES)
        else:
            raise OSError(code, f"no memory for {size} bytes of a file: {os.strerror(code)}")
