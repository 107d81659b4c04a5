"""Copy-on-write mappings of the store, so that a reader's writes stay private.

A CowMapping maps the whole segment with MAP_PRIVATE. Reading copies nothing. The first write to a
page makes the kernel copy it (4 us), and release() discards those copies when the extent's last
array is gone. An extent has one reader at a time in each mapping, so two gets of one object do not
see each other's writes. WriteDetector finds private pages, so that unmodified pages can stay
mapped: a new mapping for each get would cost 100 us per MB in page faults.

mlockall() makes a private copy of every page, and those copies go stale when an extent is reused. A
canary page in front of each mapping detects this.
"""

import ctypes
import errno
import itertools
import mmap
import os
import weakref
from resource import RUSAGE_SELF, getrusage
from typing import Any

from zray.host.syscalls import libc
from zray.protocol import knobs

from .memfd import PAGE_BYTES, memory_file

_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)
"""Charges pages only when they are written. Otherwise, a store larger than half of the memory could
not be mapped twice."""
_MAP_FIXED = 0x10
_READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE
_MADV_DONTNEED = 4
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_MAP_FAILED = ctypes.c_void_p(-1).value
_MINOR_FAULTS, _MAJOR_FAULTS = 6, 7
"""Indexes into the result of getrusage(). Access by index takes half as long as by name."""
_ENTRY_BYTES = 8
_SCAN_BYTES = knobs.tunes(64 << 20, tiny=1 << 20)
"""The size of the memory that one read of the page map covers."""
_UNWRITTEN = bytes(byte for byte in range(256) if not byte & 0xC0 or byte & 0x20)
"""The top bytes of page map entries that mean absent (neither 0x80 nor 0x40) or file-backed (0x20).
A page that was written is in memory or in swap, and is not file-backed."""


class WriteDetector:
    """Detects whether this process has written to pages of its private mappings.

    The first write to a page causes a page fault, so nothing has been written while the process's
    fault count is unchanged. Otherwise, /proc/self/pagemap shows which pages are private, at 30 ns
    per page. If either source fails a self-test, as in sandboxes that emulate Linux, every view
    counts as written.

    Raises:
        OSError: the process has no descriptor or memory for the self-test. A retry may succeed.
    """

    def __init__(self) -> None:
        self.faults = 0
        """The fault count at the last call of count_faults()."""
        self._page_map = -1
        self.canary_file = memory_file()
        """One page. A private mapping of it shows what ``canary`` shows until it is copied."""
        try:
            os.ftruncate(self.canary_file, PAGE_BYTES)
            page = _new_mapping(self.canary_file, PAGE_BYTES, _READ_WRITE, mmap.MAP_SHARED)
            self.canary = ctypes.c_uint64.from_buffer(page)
            self.serials = itertools.count(1)
            self._open_page_map()
        except OSError:
            self.close()
            raise

    def _open_page_map(self) -> None:
        try:
            self._page_map = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            if error.errno in _OUT_OF_RESOURCES:
                raise
            return
        if not self._self_test():
            self._close_page_map()

    def _self_test(self) -> bool:
        """Write to a private page, and return whether the write is detected."""
        page = _new_mapping(self.canary_file, PAGE_BYTES, _READ_WRITE, mmap.MAP_PRIVATE)
        address = ctypes.addressof(page)
        byte = page[0]  # Maps the page without writing to it.
        before, unwritten = self.count_faults(), not self.has_written(address, PAGE_BYTES)
        page[0] = byte + 1
        counted = self.count_faults() > before
        return unwritten and counted and self.has_written(address, PAGE_BYTES)

    def count_faults(self) -> int:
        """Return the number of page faults of this process, or -1 if detection is disabled."""
        if self._page_map < 0:
            return -1
        usage: Any = getrusage(RUSAGE_SELF)
        count: int = usage[_MINOR_FAULTS] + usage[_MAJOR_FAULTS]
        self.faults = count
        return count

    def has_written(self, address: int, nbytes: int) -> bool:
        """Return whether this range of a private mapping may contain a copied page."""
        first, end = address // PAGE_BYTES, -(-(address + nbytes) // PAGE_BYTES)
        for start in range(first, end, _SCAN_BYTES // PAGE_BYTES):
            count = min(end - start, _SCAN_BYTES // PAGE_BYTES)
            try:
                entries = os.pread(self._page_map, count * _ENTRY_BYTES, start * _ENTRY_BYTES)
            except OSError:
                return True
            highest = entries[_ENTRY_BYTES - 1 :: _ENTRY_BYTES]
            if len(highest) != count or highest.translate(None, _UNWRITTEN):
                return True
        return False

    def close(self) -> None:
        """Close the descriptors. From now on, every view counts as written."""
        self._close_page_map()
        if self.canary_file >= 0:
            os.close(self.canary_file)
            self.canary_file = -1

    def _close_page_map(self) -> None:
        if self._page_map >= 0:
            os.close(self._page_map)
            self._page_map = -1


class CowMapping:
    """One private mapping of the whole segment, or of an extent on disk."""

    def __init__(
        self, descriptor: int, nbytes: int, detector: WriteDetector, *, first: int = 0, at: int = 0
    ) -> None:
        """Map the file.

        Args:
            descriptor: the file, which need not be writable.
            first: the extent offset of the first mapped byte.
            at: the file offset of that byte.

        Raises:
            OSError: the process has no address space left, overcommit is disabled
                (vm.overcommit_memory=2), or mlockall(MCL_FUTURE) would copy the whole file.
        """
        self.detector = detector
        # mlockall() copies pages in the order of their addresses. The canary comes first, so it
        # also detects a call that another thread has not finished.
        self.memory: Any = _new_mapping(
            -1, PAGE_BYTES + nbytes, 0, mmap.MAP_PRIVATE | mmap.MAP_ANON
        )
        """The canary page and the file; unmapped when this and the last array over it are gone."""
        address = ctypes.addressof(self.memory)
        map_private_over(address, detector.canary_file, PAGE_BYTES)
        self._canary = ctypes.c_uint64.from_address(address)
        if self.is_stale():
            raise OSError(errno.EAGAIN, "this process locks all new mappings into memory")
        map_private_over(address + PAGE_BYTES, descriptor, nbytes, at)
        self.first = first - PAGE_BYTES
        """The extent offset that corresponds to the first byte of ``memory``."""
        self.address = address - self.first
        """The address that corresponds to extent offset 0."""
        self.readers: dict[int, int] = {}
        """The reader of each extent that is in use, by offset. setdefault() reserves an extent and
        pop() releases it, both atomically under the GIL. There is no lock because the garbage
        collector could not wait for one."""

    def is_stale(self) -> bool:
        """Return whether mlockall() has copied the pages, so that they miss later changes."""
        detector = self.detector
        detector.canary.value = serial = next(detector.serials)
        return self._canary.value < serial

    def release(self, offset: int, nbytes: int, faults: int) -> bool:
        """Discard the writes of a reader that is gone, and free the extent for the next one.

        Args:
            faults: the fault count from when the reader started, or an earlier one.

        Returns:
            False if the pages could not be discarded. The extent then stays reserved.
        """
        if not self.discard_writes(offset, nbytes, faults):
            return False
        self.readers.pop(offset, None)
        return True

    def discard_writes(self, offset: int, nbytes: int, faults: int) -> bool:
        """Discard a reader's writes. The arguments and the result are as for release()."""
        detector, address = self.detector, self.address + offset
        return (
            detector.count_faults() == faults
            or not detector.has_written(address, nbytes)
            or not libc().madvise(address, nbytes, _MADV_DONTNEED)
        )


def keep_open(descriptor: int) -> object:
    """Return an object that keeps an open file description alive without using a descriptor."""
    return _new_mapping(descriptor, PAGE_BYTES, 0, mmap.MAP_PRIVATE)


def map_private_over(address: int, descriptor: int, nbytes: int, at: int = 0) -> None:
    """Atomically replace the memory at an address by a copy-on-write mapping of a file."""
    _mmap(address, nbytes, _READ_WRITE, mmap.MAP_PRIVATE | _MAP_FIXED, descriptor, at=at)


def _new_mapping(descriptor: int, nbytes: int, protection: int, flags: int) -> Any:
    """Return a new mapping as a ctypes array, which unmaps it when it is garbage collected."""
    # mmap.mmap would keep a descriptor open for each mapping.
    address = _mmap(None, nbytes, protection, flags, descriptor)
    memory = (ctypes.c_ubyte * nbytes).from_address(address)
    unmap = weakref.finalize(memory, libc().munmap, address, nbytes)
    unmap.atexit = False  # Arrays may be alive until the process ends.
    return memory


def _mmap(
    address: int | None, nbytes: int, protection: int, flags: int, descriptor: int, *, at: int = 0
) -> int:
    mapped = libc().mmap(address, nbytes, protection, flags | _MAP_NORESERVE, descriptor, at)
    if mapped == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, f"cannot map {nbytes} bytes: {os.strerror(code)}")
    return int(mapped)
