"""How many descriptors a process has left, and which a forked one is not to keep.

What    The kernel gives the lowest free number, so a new descriptor's number says how full the
        table is. A node stops starting workers, then taking processes in, while links, tables and
        files still find what they need.
Never   changes a limit.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterable

FORK_RESERVE = 256
"""Descriptors that starting a worker leaves."""

WORKER_DESCRIPTORS = 10
"""What a worker takes at its node in all."""

ACCEPT_RESERVE = 64
"""Descriptors that taking a process in leaves."""


def is_scarce(descriptor: int, reserve: int) -> bool:
    """Return whether a new descriptor is one of the last.

    Args:
        descriptor: just opened.
        reserve: how many are to be left of a table of 1024 or more; of a smaller one as large a
            part of it.
    """
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return False
    return descriptor >= limit - reserve * min(limit, 1024) // 1024


def leave_to_parent(descriptors: Iterable[int]) -> None:
    """In a forked child: let go of these files, by whichever numbers they are open.

    A mapping has a number of its own. All stay taken, and lead nowhere: what closes them later
    must not close a file of the child's.
    """
    files = {_file_of(descriptor) for descriptor in descriptors} - {None}
    nowhere = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for name in os.listdir("/dev/fd"):
        if _file_of(int(name)) in files:
            os.dup2(nowhere, int(name), inheritable=False)
    os.close(nowhere)


def _file_of(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino
