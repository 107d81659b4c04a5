"""Creates, seals and commits anonymous memory files.

Committing memory before it is written turns a lack of memory into an error instead of a SIGBUS.
"""

import errno
import mmap
import os
import tempfile

from zray.host import syscalls
from zray.host.syscalls import MFD_ALLOW_SEALING, MFD_CLOEXEC, MFD_NOEXEC_SEAL, UNSUPPORTED, libc
from zray.protocol import knobs

PAGE_BYTES = mmap.PAGESIZE
_STEP_BYTES = knobs.tunes(64 << 20, tiny=1 << 20)
"""The memory committed by one system call, which takes 20 to 50 ms."""


def memory_file(name: str = "zray-store") -> int:
    """Create an anonymous memory file, which no crash can leave behind.

    If the system has no memfd_create(), the result is an unlinked temporary file.
    """
    # A kernel may require MFD_NOEXEC_SEAL (vm.memfd_noexec), but Linux before 6.3 rejects it.
    for flags in (MFD_NOEXEC_SEAL, 0):
        try:
            return syscalls.memfd_create(name, flags | MFD_CLOEXEC | MFD_ALLOW_SEALING)
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
    with tempfile.TemporaryFile(prefix=f"{name}-") as file:
        return os.dup(file.fileno())


def seal(fd: int) -> None:
    """Forbid changes of the file's size, because an access beyond the end is a SIGBUS."""
    try:
        syscalls.seal_size(fd)
    except OSError as error:
        if error.errno not in UNSUPPORTED:  # A temporary file cannot be sealed.
            raise


def reopen_read_only(fd: int) -> int:
    """Return a descriptor that cannot be mapped writable, or a duplicate if /proc is missing."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return os.dup(fd)  # The mapping itself is still read-only.


def commit(fd: int, offset: int, nbytes: int) -> None:
    """Allocate the memory for a range of a file.

    A signal interrupts the system call, which then undoes its work. An interrupted step is
    therefore retried with half the size. Otherwise, a profiler that signals every millisecond would
    prevent all progress. Signal handlers run between the steps, and their exceptions propagate.

    Raises:
        OSError: there is no memory, or the range is outside the file.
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
