"""What the kernel has no room for just now: descriptors, buffers, memory.

What    is_shortage() tells such an error from the end of a connection, which it looks like where
        any OSError is taken for one: then a moment without memory would cost the life of a process
        that is well, or a message that nobody repeats. is_for_now() says of a call that does not
        block whether it is worth trying again. patiently() tries again until it is done, and
        start_thread() does for threads.
Never   holds anything in reserve: zray/net/fds.py does.
"""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from typing import TypeVar

_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_PAUSE_S = 0.01
T = TypeVar("T")


def is_shortage(error: OSError) -> bool:
    """Whether the kernel has refused a call for want of something, and may take it later."""
    return error.errno in _SHORTAGES


def is_for_now(error: OSError) -> bool:
    """Whether a call that does not block has found no room, of whatever kind."""
    return isinstance(error, BlockingIOError | InterruptedError) or is_shortage(error)


def patiently(attempt: Callable[[], T], for_s: float = float("inf")) -> T:
    """Return what a call returns once the kernel has room for it.

    Args:
        attempt: does nothing where it raises.
        for_s: how long to try; 0: once.

    Raises:
        OSError: any other error, or a shortage that lasts longer.
    """
    deadline: float | None = None
    while True:
        try:
            return attempt()
        except OSError as error:
            now = time.monotonic()
            deadline = now + for_s if deadline is None else deadline
            if not is_shortage(error) or now >= deadline:
                raise
            time.sleep(_PAUSE_S)


def start_thread(thread: threading.Thread, for_s: float = float("inf")) -> None:
    """Start a thread once there is room for it.

    Raises:
        OSError: there has been none for so long.
    """
    deadline = time.monotonic() + for_s
    while True:
        try:
            thread.start()
            return
        except RuntimeError as error:
            if thread.ident is not None:
                raise  # It runs, or has run.
            if time.monotonic() >= deadline:
                raise OSError(errno.EAGAIN, str(error)) from error
        time.sleep(_PAUSE_S)
