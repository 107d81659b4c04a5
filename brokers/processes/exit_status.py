"""The exit status of programs: it comes after their last word.

What    Holds a descriptor of each driver that ends, and says when it has ended how it did: the
        kernel knows (PIDFD_GET_INFO, since Linux 6.15), and so does /proc until its parent asks.
Never   waits for a program; takes a status that nobody knows for a failure.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable
from functools import partial

from zray._syscalls import pidfd_open

from .loop import Loop

_PIDFD_GET_INFO = 0xC050FF0B
_INFO_BYTES = 80
_ASKS_EXIT = 1 << 3
_EXIT_CODE_AT = 60

Ended = Callable[[bool], None]
"""Called with whether it has failed."""


class Exits:
    """Of this node's drivers.

    Args:
        loop: of the node.
    """

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._descriptors: dict[bytes, tuple[int, int]] = {}
        """And the pid, by driver."""
        self._awaited: dict[bytes, Ended] = {}

    def ends(self, driver: bytes, pid: int) -> None:
        """A driver has said its last word, and lives still."""
        with contextlib.suppress(OSError):  # Some containers forbid it, and old kernels have none.
            self._descriptors[driver] = pidfd_open(pid), pid

    def left(self, driver: bytes, ended: Ended) -> None:
        """Its session is over: call back when the process is, or now where that can't be seen."""
        if driver not in self._descriptors:
            ended(False)
            return
        self._awaited[driver] = ended
        self._loop.watch(self._descriptors[driver][0], partial(self._has_ended, driver))

    def _has_ended(self, driver: bytes) -> None:
        descriptor, pid = self._descriptors.pop(driver)
        self._loop.unwatch(descriptor)
        failed = _status(descriptor, pid) != 0
        os.close(descriptor)
        self._awaited.pop(driver)(failed)

    def close(self) -> None:
        """The node ends before they do."""
        for driver, (descriptor, _pid) in self._descriptors.items():
            self._loop.unwatch(descriptor)
            os.close(descriptor)
            if driver in self._awaited:
                self._awaited.pop(driver)(False)
        self._descriptors.clear()


def _status(descriptor: int, pid: int) -> int:
    """Return the status of a process that has ended, as waitpid() does; 0 where nobody knows."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        if fields[0] == b"Z":
            return int(fields[-1])
    info = bytearray(struct.pack("<Q", _ASKS_EXIT).ljust(_INFO_BYTES, b"\0"))
    with contextlib.suppress(OSError):
        fcntl.ioctl(descriptor, _PIDFD_GET_INFO, info)
        if info[0] & _ASKS_EXIT:
            return int(struct.unpack_from("<i", info, _EXIT_CODE_AT)[0])
    return 0
