"""Checks that the calling process can run zray, and explains what is wrong if it cannot.

The checks never change the program's limits, signal handlers or modules.
"""

import contextlib
import errno
import os
import resource
import sys
from collections.abc import Generator

from zray import errors
from zray.host.operating_system import needs_linux

_ADVICE = {
    errno.EMFILE: "raise the limit (ulimit -n), or close files",
    errno.ENFILE: "the whole machine has too many files open",
    errno.ENOMEM: "give this program, or its cgroup, more memory",
    errno.EAGAIN: "no more processes are allowed (ulimit -u, or pids.max of the cgroup)",
    errno.ENOSPC: "free some disk space, or name a directory on another disk (ZRAY_TMPDIR)",
    errno.EDQUOT: "free some disk space, or name a directory on another disk (ZRAY_TMPDIR)",
}
DESCRIPTORS_MIN = 48
"""A driver needs 20 descriptors for its node, 12 more while starting it, and one per worker."""


def prepare(*, threads: bool = True) -> None:
    """Prepare this process for a session, or raise a NodeStartError that says what to do.

    Args:
        threads: whether the session will use threads.
    """
    require_platform()
    if threads:
        refuse_green_threads()
    open_standard_streams()
    require_free_descriptors()


@contextlib.contextmanager
def explain_os_errors() -> Generator[None]:
    """Convert the kernel's errors in this block into a NodeStartError with advice.

    This includes libzmq's errors, which have an errno but are not OSErrors.
    """
    try:
        yield
    except errors.ZrayError:
        raise
    except Exception as error:
        code = getattr(error, "errno", None)
        if code is None:
            raise
        advice = f": {_ADVICE[code]}" if code in _ADVICE else ""
        raise errors.NodeStartError(
            f"this program can't start a node, because the kernel reports {error}{advice}"
        ) from error


def open_standard_streams() -> None:
    """Open /dev/null in place of any closed standard stream.

    Otherwise one of zray's sockets could get descriptor 1 or 2, and printed output would corrupt
    its messages.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # open() returns the lowest free number, unless another thread has taken it.
            opened = os.open(os.devnull, os.O_RDWR)
            if opened <= 2:
                os.set_inheritable(opened, True)
            else:
                os.close(opened)


def refuse_green_threads() -> None:
    """Raise NodeStartError if gevent or eventlet has monkey-patched threads or select."""
    gevent, eventlet = (sys.modules.get(name) for name in ("gevent.monkey", "eventlet.patcher"))
    if gevent is not None and any(map(gevent.is_module_patched, ("threading", "select"))):
        library, safe_call = "gevent", "gevent.monkey.patch_all(thread=False, select=False)"
    elif eventlet is not None and any(map(eventlet.is_monkey_patched, ("thread", "select"))):
        library, safe_call = "eventlet", "eventlet.monkey_patch(thread=False, select=False)"
    else:
        return
    raise errors.NodeStartError(
        f"{library} has replaced Python's threads in this program, and zray needs real ones: patch"
        f" without them, {safe_call}, or use zray in a process of its own"
    )


def require_free_descriptors() -> None:
    """Raise NodeStartError if so few descriptors are free that a library might abort."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return
    try:
        open_count = len(os.listdir("/dev/fd"))
    except FileNotFoundError:
        return  # Without /proc the count is unknown, and a later call will report any shortage.
    except OSError:
        open_count = limit
    if open_count + DESCRIPTORS_MIN > limit:
        raise errors.NodeStartError(
            f"this program has {open_count} files open and may have {limit}: zray needs"
            f" {DESCRIPTORS_MIN} more. Raise the limit (ulimit -n), or close some"
        )


def require_platform() -> None:
    """Refuse other systems than Linux, and a Python whose processes may run without the GIL.

    Submission, reference counting and the class cache rely on steps that the GIL makes atomic.
    """
    if sys.platform != "linux":
        raise errors.NodeStartError(needs_linux())
    if "t" in sys.abiflags and not (os.environ.get("PYTHON_GIL") == "1" and sys._is_gil_enabled()):
        raise errors.NodeStartError(
            f"zray does not support free-threaded Python ({sys.version.split()[0]}t) without the"
            " GIL: use a standard build, or start this one with PYTHON_GIL=1"
        )
