"""Memory that this process has freed stays with it for the next use.

What    keep_freed_memory(): glibc gives each block of 128 kB and more back to the system when it is
        freed, and every page of the next one costs a fault: half the time of a result of 40 kB.
Never   sets a limit that MALLOC_* or GLIBC_TUNABLES in the environment has set, or takes address
        space ahead where a process may have only so much.
"""

from __future__ import annotations

import os
import resource

from zray._syscalls import libc

_LARGEST_BYTES = 32 * 1024 * 1024 - 64 * 1024
"""glibc learns from blocks up to 32 MB."""
_KEPT_BYTES_MIN = 2 * _LARGEST_BYTES
"""So much stays also where more than what is kept was free, and the rest was given back. More would
have threads give back nothing: each of their heaps has 64 MB, and goes when others have as much."""
_KEPT_BYTES_MAX = 1 << 30
_GIVEN_BACK_BYTES = 32 * 1024 * 1024
"""At a time: each time is a system call."""
_M_TRIM_THRESHOLD, _M_TOP_PAD = -1, -2
_LIMITS = ("MALLOC_TOP_PAD_", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")


def keep_freed_memory(nbytes: int = 0) -> None:
    """Let malloc keep so much of what is free at the end of the heap, and 64 MB at least.

    It learns what a process uses from the largest block that was freed, so one is that nobody has
    touched. By that alone it keeps up to 64 MB, and where more is free gives back all of it: a
    program that gets a thousand arrays at a time would fault in each of their pages every time.
    """
    bytes(_LARGEST_BYTES)  # Where a limit was set, this teaches nothing.
    mallopt = getattr(libc(), "mallopt", None)  # Other C libraries have limits of their own.
    if mallopt is not None and not _is_limited():
        kept_bytes = min(max(nbytes, _KEPT_BYTES_MIN), _KEPT_BYTES_MAX)
        mallopt(_M_TOP_PAD, _KEPT_BYTES_MIN)
        mallopt(_M_TRIM_THRESHOLD, kept_bytes + _GIVEN_BACK_BYTES)


def _is_limited() -> bool:
    """Whether somebody has decided how much this process keeps, or may have."""
    limits = (resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
    return (
        any(map(os.environ.get, _LIMITS))
        or "malloc" in os.environ.get("GLIBC_TUNABLES", "")
        or any(limit != resource.RLIM_INFINITY for limit in limits)
    )
