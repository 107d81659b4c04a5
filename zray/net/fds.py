"""File descriptor reserves, and the cleanup of descriptors after a fork.

The kernel assigns the lowest free number, so the number of a new descriptor shows how full the
table is. As it fills, a node first closes its lanes and direct links, then stops starting workers,
then admitting peers, and then accepting processes, which leaves descriptors for reconnects, tables
and files.
"""

import os
import resource
from collections.abc import Iterable

FORK_RESERVE = 256
"""The node starts no worker if fewer descriptors than this are free."""

WORKER_DESCRIPTORS = 10
"""The descriptors that the node needs for each worker."""

PEER_DESCRIPTORS = 13
"""The descriptors that the node needs for each peer."""

ACCEPT_RESERVE = 64
"""The node accepts no process if fewer descriptors than this are free."""


def raise_soft_limit() -> int:
    """Raise this process's soft limit on open files to the hard limit. Return the former one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    set_soft_limit(hard)
    return soft


def set_soft_limit(limit: int) -> None:
    """Set the soft limit on open files. If the system refuses that, log it and go on."""
    _soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    except (OSError, ValueError) as error:
        print(f"the limit on open files can't be set to {limit}: {error}", flush=True)


def is_scarce(descriptor: int, reserve: int) -> bool:
    """Return whether a newly opened descriptor lies within the reserve.

    The reserve applies to a limit of 1024 or more, and shrinks in proportion for a lower one.
    """
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return False
    return descriptor >= limit - reserve * min(limit, 1024) // 1024


def links_allowed() -> int:
    """Return the number of direct links that take an eighth of this process's descriptors."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return (1 << 20 if limit == resource.RLIM_INFINITY else limit) // 16


def has_room_for_peer() -> bool:
    """Return whether enough descriptors are free for one more peer, and then for a driver."""
    return has_room_for(PEER_DESCRIPTORS, ACCEPT_RESERVE)


def has_room_for(count: int, reserve: int) -> bool:
    """Return whether this many descriptors, and those of one process, fit below a reserve."""
    opened: list[int] = []
    try:
        while len(opened) < count:
            opened.append(os.open(os.devnull, os.O_RDONLY))
        return not is_scarce(opened[-1] + WORKER_DESCRIPTORS, reserve)
    except OSError:
        return False
    finally:
        for descriptor in opened:
            os.close(descriptor)


def release_in_child(descriptors: Iterable[int]) -> None:
    """In a forked child, release these files under every descriptor that refers to them.

    An mmap holds a duplicate descriptor. The descriptors are redirected to /dev/null instead of
    being closed, so that a later close() cannot hit one of the child's own files.
    """
    files = {_file_id(descriptor) for descriptor in descriptors} - {None}
    devnull = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    files.discard(_file_id(devnull))  # After a double fork, the parent has released them already.
    for name in os.listdir("/dev/fd"):
        if _file_id(int(name)) in files:
            os.dup2(devnull, int(name), inheritable=False)
    os.close(devnull)


def _file_id(descriptor: int) -> tuple[int, int] | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_dev, status.st_ino
