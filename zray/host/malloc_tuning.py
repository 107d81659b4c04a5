"""Makes malloc retain some freed memory for reuse, and release the rest.

glibc returns every freed block of 128 kB or more to the kernel, and each page of the next one then
costs a page fault. That is half the cost of a 40 kB result. The tuning is skipped if the
environment already tunes malloc or the process has a memory rlimit.

malloc shrinks a heap only from its top, so one live block keeps all freed memory below it. A node
therefore releases that memory itself (HeapTrimmer).
"""

import ctypes
import os
import resource
import time
from collections.abc import Callable

from zray.host.syscalls import libc
from zray.protocol import knobs

_LARGEST_BYTES = 32 * 1024 * 1024 - 64 * 1024
"""glibc adapts its mmap threshold to freed blocks of up to 32 MB."""
_RETAINED_BYTES_MIN = knobs.tunes(2 * _LARGEST_BYTES)
"""The amount that remains after a trim. With more, threads would never release memory: each of
their heaps has 64 MB, and is freed only if the other heaps have this much free."""
_RETAINED_BYTES_MAX = knobs.tunes(1 << 30)
"""The most free memory that malloc keeps for reuse."""
_TRIM_STEP_BYTES = knobs.tunes(32 * 1024 * 1024)
"""The minimum amount released at a time, because each release is a system call."""
_TRIM_PAUSE_FACTOR = knobs.tunes(100)
"""The pause after a trim, as a multiple of its duration."""
_M_TRIM_THRESHOLD, _M_TOP_PAD = -1, -2
_MALLOC_VARIABLES = ("MALLOC_TOP_PAD_", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")


def retain_freed_memory(nbytes: int = 0) -> None:
    """Make malloc retain ``nbytes`` of free memory at the top of the heap, and at least 64 MB.

    glibc adapts its thresholds to the largest freed block, so this function frees a large untouched
    one. That alone retains up to 64 MB, but releases everything once more is free, so a program
    that gets a thousand arrays at a time would fault in all their pages each time.
    """
    bytes(_LARGEST_BYTES)  # This has no effect if a threshold was set explicitly.
    mallopt = getattr(libc(), "mallopt", None)  # Other C libraries may lack it.
    if mallopt is not None and not _is_limited():
        retained_bytes = min(max(nbytes, _RETAINED_BYTES_MIN), _RETAINED_BYTES_MAX)
        mallopt(_M_TOP_PAD, _RETAINED_BYTES_MIN)
        mallopt(_M_TRIM_THRESHOLD, retained_bytes + _TRIM_STEP_BYTES)


class HeapTrimmer:
    """Releases the free pages inside the heaps, while the process is much larger than at first.

    Args:
        memory_bytes: returns the process's private memory, or None if it is unknown.
    """

    def __init__(self, memory_bytes: Callable[[], int | None]) -> None:
        self._memory_bytes = memory_bytes
        self._limit_bytes = (memory_bytes() or 0) + _RETAINED_BYTES_MIN + _TRIM_STEP_BYTES
        self._trim = getattr(libc(), "malloc_trim", None)  # Other C libraries may lack it.
        self._due = 0.0

    def tick(self) -> None:
        began = time.monotonic()
        if self._trim and began >= self._due and (self._memory_bytes() or 0) > self._limit_bytes:
            self._trim(ctypes.c_size_t(_RETAINED_BYTES_MIN))
            self._due = began + _TRIM_PAUSE_FACTOR * (time.monotonic() - began)


def _is_limited() -> bool:
    """Return whether the user has tuned malloc or limited this process's memory."""
    limits = (resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
    return (
        any(map(os.environ.get, _MALLOC_VARIABLES))
        or "malloc" in os.environ.get("GLIBC_TUNABLES", "")
        or any(limit != resource.RLIM_INFINITY for limit in limits)
    )
