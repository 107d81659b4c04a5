"""Wakes a poll from another thread, through an eventfd or, failing that, a pipe."""

import os

from zray.protocol import knobs

_READ_BYTES = knobs.tunes(4096)
"""The size of the read that clears the descriptor."""


class _Descriptor:
    """A descriptor that stays open while it is referenced.

    A concurrent set() thus never writes to a closed number, which another file may have reused.
    """

    __slots__ = ("number",)

    def __init__(self, number: int) -> None:
        self.number = number

    def __del__(self) -> None:
        os.close(self.number)


class WakeupFd:
    """A flag that a poll can wait for. set() takes 0.7 us and is thread-safe."""

    __slots__ = ("_read", "_write")

    def __init__(self) -> None:
        self._read: _Descriptor | None
        self._write: _Descriptor | None
        if hasattr(os, "eventfd"):
            self._read = self._write = _Descriptor(os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC))
        else:  # macOS
            read, write = os.pipe()
            os.set_blocking(read, False)
            os.set_blocking(write, False)
            self._read, self._write = _Descriptor(read), _Descriptor(write)

    def fileno(self) -> int:
        """Return the descriptor to poll for reading, or -1 after close()."""
        end = self._read
        return -1 if end is None else end.number

    def set(self) -> None:
        end = self._write
        if end is None:
            return
        try:
            os.write(end.number, b"\1\0\0\0\0\0\0\0")
        except BlockingIOError:
            return  # A full descriptor is already readable.

    def clear(self) -> None:
        end = self._read
        if end is None:
            return
        try:
            os.read(end.number, _READ_BYTES)
        except BlockingIOError:
            return

    def close(self) -> None:
        """Release the descriptors. Later calls of set() do nothing."""
        self._read = self._write = None
