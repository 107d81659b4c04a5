"""The arrays of other ranks of this node, read where they lie in those processes.

What    Reach copies some bytes of another rank's memory into an array of this one, in one step of
        the kernel. Whether the system allows that is found out by a trial (shm_algorithms.py).
Never   writes to another process, or reads what a rank has not named.
"""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Sequence
from typing import Any

from zray._syscalls import libc, peer_credentials
from zray.util.collective.buffers import Array


class _Piece(ctypes.Structure):
    """struct iovec of the C library."""

    _fields_ = (("address", ctypes.c_void_p), ("nbytes", ctypes.c_size_t))


class Reach:
    """The processes of some ranks.

    Args:
        processes: of each rank, by place.
    """

    def __init__(self, processes: Sequence[int]) -> None:
        self._processes = processes
        self._read: Any = getattr(libc(), "process_vm_readv", None)
        if self._read is not None:
            pointer, count = ctypes.POINTER(_Piece), ctypes.c_ulong
            self._read.restype = ctypes.c_ssize_t
            self._read.argtypes = (ctypes.c_int, pointer, count, pointer, count, count)
        self.is_open: bool | None = None
        """Whether all ranks can read from each other; None: nobody has tried."""

    def read(self, place: int, address: int, into: Array) -> bool:
        """Fill an array with what another rank has at an address.

        False where it can't be read: that process is gone, or the system does not allow it.
        """
        if self._read is None:
            return False
        at, left = into.ctypes.data, into.nbytes
        while left:
            here, there = _Piece(at, left), _Piece(address, left)
            count = self._read(self._processes[place], here, 1, there, 1, 0)
            if count <= 0:
                return False
            at, address, left = at + count, address + count, left - count
        return True


def process_of(stream: socket.socket | None) -> int:
    """Return the process at the other end of a stream, or this one; 0: the system can't tell."""
    return os.getpid() if stream is None else peer_credentials(stream).pid
