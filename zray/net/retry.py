"""Retries after transient resource errors: a lack of descriptors, buffers or memory.

Code that treats every OSError as a closed connection would kill a healthy process, or lose a
message, because of a brief lack of memory. These functions tell the two cases apart.
"""

import copy
import errno
import threading
import time
from collections.abc import Callable

_RESOURCE_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_PAUSE_S = 0.01


def is_resource_error(error: OSError) -> bool:
    """Return whether the kernel lacked a resource, so that the call may succeed later."""
    return error.errno in _RESOURCE_ERRORS


def is_transient(error: OSError) -> bool:
    """Return whether a non-blocking call should be retried later."""
    return isinstance(error, BlockingIOError | InterruptedError) or is_resource_error(error)


def retry_on_resource_error[T](attempt: Callable[[], T], timeout_s: float = float("inf")) -> T:
    """Call ``attempt`` until it no longer fails with a resource error, and return its result.

    Args:
        attempt: a call that has no effect if it raises.
        timeout_s: the time after which the error is raised; 0 for a single attempt.
    """
    deadline: float | None = None
    while True:
        try:
            return attempt()
        except OSError as error:
            now = time.monotonic()
            deadline = now + timeout_s if deadline is None else deadline
            if not is_resource_error(error) or now >= deadline:
                raise
            time.sleep(_PAUSE_S)


def start_thread(thread: threading.Thread, timeout_s: float = float("inf")) -> None:
    """Start a thread, retrying while the system lacks resources. Raise OSError on a timeout."""
    deadline, original = time.monotonic() + timeout_s, None
    while True:
        try:
            thread.start()
            return
        except RuntimeError as error:
            if thread.ident is not None:
                raise  # The thread was already started.
            # A failed start uses a Thread up. Its callers hold this object.
            original = original or copy.copy(thread)
            name, is_daemon = thread.name, thread.daemon
            threading.Thread.__init__(thread, target=original.run, name=name, daemon=is_daemon)
            if time.monotonic() >= deadline:
                raise OSError(errno.EAGAIN, str(error)) from error
        time.sleep(_PAUSE_S)
