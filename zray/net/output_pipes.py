"""Checks whether a worker's node has read all that the worker has printed."""

import fcntl
import os
import stat
import termios

_NONE = bytes(4)


def has_unread_output() -> bool:
    """Return whether the pipe of stdout or stderr has bytes in it, even from C code."""
    for descriptor in (1, 2):
        try:
            has_bytes = fcntl.ioctl(descriptor, termios.FIONREAD, _NONE) != _NONE
            if has_bytes and stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                return True
        except OSError as error:  # The program has closed or redirected this stream.
            if error.errno is None:
                raise  # It comes from a signal handler.
    return False
