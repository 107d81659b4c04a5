"""Simulates an old Linux kernel for a process and its descendants, with a seccomp filter.

``python -m tests.cluster.older_kernel PROGRAM…`` makes memfd_create, MADV_POPULATE_WRITE and the
system calls added after Linux 5.0 fail as on a kernel without them, then executes the program.
"""

import ctypes
import errno
import os
import struct
import sys

_NO_NEW_PRIVS, _SET_SECCOMP, _FILTER = 38, 22, 2
_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000
_LOAD, _IF_EQUAL, _IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_NUMBER_AT, _THIRD_ARGUMENT_AT = 0, 32

# From this number on, a system call has the same number on every architecture.
FIRST_SINCE_5_1 = 424
NUMBERS = {"x86_64": (319, 28), "aarch64": (279, 233)}
"""The system call numbers of memfd_create and madvise, by architecture."""
POPULATE_WRITE = 23


def refuse(memfd_create: int, madvise: int) -> None:
    """Install the filter. Raises OSError if the kernel does not support seccomp filters."""
    program = [
        (_LOAD, 0, 0, _NUMBER_AT),
        (_IF_AT_LEAST, 5, 0, FIRST_SINCE_5_1),
        (_IF_EQUAL, 4, 0, memfd_create),
        (_IF_EQUAL, 0, 2, madvise),
        (_LOAD, 0, 0, _THIRD_ARGUMENT_AT),
        (_IF_EQUAL, 2, 0, POPULATE_WRITE),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _ERRNO | errno.ENOSYS),
        (_RETURN, 0, 0, _ERRNO | errno.EINVAL),
    ]
    code = b"".join(struct.pack("=HBBI", *each) for each in program)
    instructions = ctypes.create_string_buffer(code, len(code))
    described = ctypes.create_string_buffer(
        struct.pack("@HP", len(program), ctypes.addressof(instructions))
    )
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    for option, value, pointer in ((_NO_NEW_PRIVS, 1, 0), (_SET_SECCOMP, _FILTER, described)):
        if prctl(option, ctypes.c_ulong(value), pointer, 0, 0):
            refused = ctypes.get_errno()
            raise OSError(refused, f"prctl: {os.strerror(refused)}")


if __name__ == "__main__":
    refuse(*NUMBERS[os.uname().machine])
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
