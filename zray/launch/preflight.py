"""What a program has done to its process before init(), and may stand in the way.

What    prepare() opens what a daemon has closed, and says in one line what zray can't work with:
        green threads, a table of files that is full. refusals_told() does so for what the kernel
        refuses later.
Never   changes a limit, a signal or a module of the program's.
"""

from __future__ import annotations

import contextlib
import errno
import os
import resource
import sys
from collections.abc import Generator

from zray import errors

_ADVICE = {
    errno.EMFILE: "raise the limit (ulimit -n), or close files",
    errno.ENFILE: "the whole machine has too many files open",
    errno.ENOMEM: "give this program, or its cgroup, more memory",
    errno.EAGAIN: "no more processes are allowed (ulimit -u, or pids.max of the cgroup)",
    errno.ENOSPC: "make room, or name a folder on another disk (ZRAY_TMPDIR)",
    errno.EDQUOT: "make room, or name a folder on another disk (ZRAY_TMPDIR)",
}
DESCRIPTORS_MIN = 48
"""A driver has 20 with its node, one for each worker it speaks to, and 12 while it starts one."""


def prepare(*, threads: bool = True) -> None:
    """Make this process fit for a session, of which threads may be a part.

    Raises NodeStartError where it can't be, with what to do.
    """
    if threads:
        refuse_green_threads()
    open_standard_streams()
    refuse_full_table()


@contextlib.contextmanager
def refusals_told() -> Generator[None]:
    """Turn what the kernel refuses in this block into a NodeStartError that says what to do.

    libzmq's errors are no OSErrors, and have an errno as those do.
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
            f"this program can't have a node now, since the kernel says {error}{advice}"
        ) from error


def open_standard_streams() -> None:
    """Let closed standard streams lead nowhere.

    Else a socket of ours would get the number 1 or 2, and whatever the program or a library of its
    prints would be taken for a message.
    """
    for descriptor in (0, 1, 2):
        try:
            os.fstat(descriptor)
        except OSError:
            # The lowest free number, and so this one, unless another thread was quicker.
            opened = os.open(os.devnull, os.O_RDWR)
            if opened <= 2:
                os.set_inheritable(opened, True)
            else:
                os.close(opened)


def refuse_green_threads() -> None:
    """Raise where gevent or eventlet have put themselves in the place of Python's threads."""
    gevent, eventlet = (sys.modules.get(name) for name in ("gevent.monkey", "eventlet.patcher"))
    if gevent is not None and any(map(gevent.is_module_patched, ("threading", "select"))):
        culprit, without = "gevent", "gevent.monkey.patch_all(thread=False, select=False)"
    elif eventlet is not None and any(map(eventlet.is_monkey_patched, ("thread", "select"))):
        culprit, without = "eventlet", "eventlet.monkey_patch(thread=False, select=False)"
    else:
        return
    raise errors.NodeStartError(
        f"{culprit} has replaced Python's threads in this program, and zray needs real ones: patch"
        f" without them, {without}, or use zray in a process of its own"
    )


def refuse_full_table() -> None:
    """Raise where so few files can be opened that a library would end the process for it."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return
    try:
        taken = len(os.listdir("/dev/fd"))
    except FileNotFoundError:
        return  # Without /proc nobody knows: what is missing will be said where it is missed.
    except OSError:
        taken = limit
    if taken + DESCRIPTORS_MIN > limit:
        raise errors.NodeStartError(
            f"this program has {taken} files open and may have {limit}: zray needs"
            f" {DESCRIPTORS_MIN} more. Raise the limit (ulimit -n), or close some"
        )


def require_gil() -> None:
    """Refuse a free-threaded Python, unless it and its child processes run with the GIL.

    Submission, reference counting and the class cache rely on steps that the GIL makes atomic.
    """
    if "t" in sys.abiflags and not (
        os.environ.get("PYTHON_GIL") == "1" and getattr(sys, "_is_gil_enabled", bool)()
    ):
        raise errors.NodeStartError(
            f"zray does not support free-threaded Python ({sys.version.split()[0]}t) without the"
            " GIL: use a standard build, or start this one with PYTHON_GIL=1"
        )
