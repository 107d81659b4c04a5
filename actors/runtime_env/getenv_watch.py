"""Detects that native code or a subprocess has read an environment variable.

This is a watchpoint by demand paging. A variable's entry in libc's environment straddles two pages:
the name ends the first, and "=value" begins the second. getenv() of another name stops comparing
within the first page. The kernel therefore maps the second page only after a lookup of this
variable, or after a copy of the environment, which exec() makes in a child of vfork().
"""

import contextlib
import ctypes
import mmap
import os
import sys
from collections.abc import Collection

from zray.host.syscalls import MFD_CLOEXEC, call_libc, memfd_create

_PAGEMAP_ENTRY_BYTES = 8
_PRESENT = 1 << 63
_mappings: list[mmap.mmap] = []
"""The entries stay mapped, because native code may keep the pointer that getenv() has returned."""


class GetenvWatch:
    """Watches variables until close(). Until then, libc reports an unset one as empty."""

    def __init__(self, names: Collection[str]) -> None:
        self._unset = [name for name in names if name not in os.environ]
        self._pages: dict[str, int] = {}
        """The number of the page that holds each unread variable's value."""
        with contextlib.suppress(OSError):  # A sandbox such as gVisor has no page map.
            for name in names:
                self._watch(name)

    def _watch(self, name: str) -> None:
        with open(memfd_create("zray-variable", MFD_CLOEXEC), "r+b", buffering=0) as file:
            file.write(name.encode().rjust(mmap.PAGESIZE))
            file.write(b"=" + os.environb.get(name.encode(), b"") + b"\0")
            mapping = mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE)
        # Another flag splits the mapping, so that fault-around stops at the end of the first page.
        mapping.madvise(mmap.MADV_DONTDUMP, 0, mmap.PAGESIZE)
        boundary = ctypes.addressof(ctypes.c_char.from_buffer(mapping)) + mmap.PAGESIZE
        page = boundary // mmap.PAGESIZE
        if not _is_present(page):
            _mappings.append(mapping)
            call_libc("putenv", ctypes.c_void_p(boundary - len(name)))
            mapping.madvise(mmap.MADV_DONTNEED)  # putenv() has read the entry.
            self._pages[name] = page

    def take_read(self) -> list[str]:
        """Return the variables that have been read, and stop watching those."""
        read = [name for name, page in self._pages.items() if _is_present(page)]
        for name in read:
            del self._pages[name]
        return read

    def close(self) -> None:
        """Unset the variables that only this watch has set."""
        for name in self._unset:
            if name not in os.environ:
                os.unsetenv(name)


def _is_present(page: int) -> bool:
    with open("/proc/self/pagemap", "rb", buffering=0) as file:
        file.seek(page * _PAGEMAP_ENTRY_BYTES)
        return bool(int.from_bytes(file.read(_PAGEMAP_ENTRY_BYTES), sys.byteorder) & _PRESENT)
