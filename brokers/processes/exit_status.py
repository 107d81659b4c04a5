"""Reads the exit status of drivers, which is known only after their last message.

The node holds a pidfd for each exiting driver. When the process has ended, the status comes from
/proc if the parent has not reaped it yet, and otherwise from PIDFD_GET_INFO (Linux 6.15 and later).
"""

import contextlib
import fcntl
import os
import struct
from collections.abc import Callable
from functools import partial

from zray.host.syscalls import pidfd_open
from zray.protocol.end_reasons import shell_exit_code

from .loop import Loop

_PIDFD_GET_INFO = 0xC050FF0B
_INFO_BYTES = 80
_PIDFD_INFO_EXIT = 1 << 3
_EXIT_CODE_AT = 60

OnExit = Callable[[int | None], None]
"""Called with the exit code as a shell reports it, or None if it is unknown."""


class DriverExits:
    """The exiting drivers of one node."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._descriptors: dict[bytes, tuple[int, int]] = {}
        """The pidfd and the pid of each driver."""
        self._callbacks: dict[bytes, OnExit] = {}

    def watch(self, driver: bytes, pid: int) -> None:
        """Open a pidfd for a driver that has said GOODBYE and is still alive."""
        # Some containers forbid pidfds, and old kernels lack them.
        with contextlib.suppress(OSError):
            self._descriptors[driver] = pidfd_open(pid), pid

    def when_exited(self, driver: bytes, callback: OnExit) -> None:
        """Call back when a disconnected driver has exited, or at once if that cannot be
        observed."""
        if driver not in self._descriptors:
            callback(None)
            return
        self._callbacks[driver] = callback
        self._loop.watch(self._descriptors[driver][0], partial(self._on_exit, driver))

    def is_watched(self, driver: bytes) -> bool:
        return driver in self._descriptors

    def _on_exit(self, driver: bytes) -> None:
        descriptor, pid = self._descriptors.pop(driver)
        self._loop.unwatch(descriptor)
        status = _status(descriptor, pid)
        os.close(descriptor)
        self._callbacks.pop(driver)(
            None if status is None else shell_exit_code(os.waitstatus_to_exitcode(status))
        )

    def close(self) -> None:
        """Stop waiting for the remaining drivers."""
        for driver in list(self._callbacks):
            self._on_exit(driver)
        for descriptor, _pid in self._descriptors.values():
            os.close(descriptor)
        self._descriptors.clear()


def _status(descriptor: int, pid: int) -> int | None:
    """Return the status of an ended process in the format of waitpid(), if it is known."""
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
        if fields[0] == b"Z":
            return int(fields[-1])
    info = bytearray(struct.pack("<Q", _PIDFD_INFO_EXIT).ljust(_INFO_BYTES, b"\0"))
    with contextlib.suppress(OSError):
        fcntl.ioctl(descriptor, _PIDFD_GET_INFO, info)
        if info[0] & _PIDFD_INFO_EXIT:
            return int(struct.unpack_from("<i", info, _EXIT_CODE_AT)[0])
    return None
