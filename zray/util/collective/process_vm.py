"""Reads the memory of another rank on this node directly, with process_vm_readv.

The system may forbid this (kernel.yama.ptrace_scope), so shm_algorithms.py probes it first. A rank
reads only addresses that their owner has published, and never writes to another process.
"""

import ctypes
import os
import socket
from collections.abc import Sequence
from typing import Any

from zray.host.syscalls import libc, peer_credentials
from zray.util.collective.buffers import Array


class _IoVec(ctypes.Structure):
    """The C library's struct iovec."""

    _fields_ = (("address", ctypes.c_void_p), ("nbytes", ctypes.c_size_t))


class ProcessVmReader:
    """Reads from the processes of a node's ranks, given their pids in order."""

    def __init__(self, processes: Sequence[int]) -> None:
        self._processes = processes
        self._read: Any = getattr(libc(), "process_vm_readv", None)
        if self._read is not None:
            pointer, count = ctypes.POINTER(_IoVec), ctypes.c_ulong
            self._read.restype = ctypes.c_ssize_t
            self._read.argtypes = (ctypes.c_int, pointer, count, pointer, count, count)
        self.is_allowed: bool | None = None
        """Whether all ranks can read from each other, or None before the probe."""

    def read(self, local_rank: int, address: int, into: Array) -> bool:
        """Fill an array from another rank's memory. Return False if it is dead or inaccessible."""
        if self._read is None:
            return False
        target, remaining = into.ctypes.data, into.nbytes
        while remaining:
            local, remote = _IoVec(target, remaining), _IoVec(address, remaining)
            count = self._read(self._processes[local_rank], local, 1, remote, 1, 0)
            if count <= 0:
                return False
            target, address, remaining = target + count, address + count, remaining - count
        return True


def peer_pid(stream: socket.socket | None) -> int:
    """Return the pid of a socket's peer (0 if unknown), or this process's pid for None."""
    return os.getpid() if stream is None else peer_credentials(stream).pid
