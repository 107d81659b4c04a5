"""The shared-memory segment of a node's object store.

The segment is one sparse, sealed memory file with the store's whole capacity. The node creates it
and passes a writable and a read-only descriptor to its processes. Producers write through a shared
mapping, and consumers get copy-on-write views from ``readers``. Offsets from ON_DISK on refer to
the fallback file instead (fallback_allocation.py).

A page must be committed before it is touched. Otherwise, a lack of memory would be a SIGBUS instead
of an error.
"""

import ctypes
import errno
import mmap
import os
import threading
import weakref
from collections.abc import Callable
from typing import Any

from zray.errors import ForkedProcessError, ObjectStoreFullError
from zray.host.syscalls import libc
from zray.protocol import knobs
from zray.protocol.outcome import ON_DISK

from .available_memory import AvailableMemory
from .client_locks import ClientLocks
from .cow_mapping import map_private_over
from .fallback_allocation import DiskExtents
from .memfd import PAGE_BYTES, commit, memory_file, reopen_read_only, seal
from .views import Readers

_MADV_POPULATE_WRITE = 23
_TOUCHED_MAX = knobs.rebuilds(10_000, tiny=1)
"""The number of extents that are known to be mapped. A forgotten one is populated again."""
_PREFAULT_STEP_BYTES = 4 << 20
"""One system call of the prefault thread: about 1 ms, so that other commits are not delayed."""

_UNLOCKED_COPY_BYTES = knobs.tunes(256 << 10, tiny=1)
"""From this size on, fill() releases the GIL, so that several threads copy in parallel."""

_NO_SPACE = (errno.ENOSPC, errno.ENOMEM, errno.EDQUOT, errno.EFBIG)


_CAPACITY_SHARE = knobs.tunes(0.3)
"""The default share of memory, as in Ray. The rest is for worker heaps and for the page cache."""
_CAPACITY_BYTES_MIN = knobs.tunes(64 << 20)
"""The least default size of a store."""
_CAPACITY_BYTES_MAX = knobs.tunes(200 << 30)
"""The largest default size of a store."""


def default_capacity_bytes(memory_bytes: int) -> int:
    """Return the default size of a store: 30 % of the node's memory, from 64 MiB to 200 GiB."""
    share = int(memory_bytes * _CAPACITY_SHARE)
    bounded = min(max(share, _CAPACITY_BYTES_MIN), _CAPACITY_BYTES_MAX)
    return bounded // PAGE_BYTES * PAGE_BYTES


def _address(view: memoryview) -> int:
    """Return the address of a writable view, which is valid while the caller holds the view."""
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


class Segment:
    """One process's access to the segment. The node calls create(), other processes attach()."""

    def __init__(self, rw_fd: int, ro_fd: int, capacity_bytes: int, disk: DiskExtents) -> None:
        """Take ownership of the descriptors. The segment is mapped on first use."""
        self.disk = disk
        self.capacity_bytes = capacity_bytes
        self._rw_fd = rw_fd
        self._ro_fd = ro_fd
        self._lock = threading.Lock()
        self._writable: memoryview | None = None
        self._mapping: mmap.mmap
        """The mapping that _writable is a view of."""
        self._touched: dict[int, int] = {}
        """The size of each extent that is already in this process's page tables, by offset."""
        self._readable: mmap.mmap | None = None
        self.client_locks = ClientLocks(rw_fd)
        self.available_memory = AvailableMemory()
        self.readers = Readers(ro_fd, capacity_bytes, disk)
        self._forked = False
        self._closed = False
        self._prefault_stop = threading.Event()
        self._prefault_thread: threading.Thread | None = None
        _segments.add(self)

    @classmethod
    def create(cls, capacity_bytes: int, disk_path: str = "") -> Segment:
        """Create the memory file. It uses no memory until extents are committed.

        Args:
            capacity_bytes: the size of the store, which is rounded up to whole pages.
            disk_path: the path of the fallback file.

        Raises:
            ObjectStoreFullError: the system refuses a file of this size.
        """
        capacity_bytes = -(-capacity_bytes // PAGE_BYTES) * PAGE_BYTES
        fd = memory_file()
        try:
            os.ftruncate(fd, capacity_bytes)
            seal(fd)
            return cls(fd, reopen_read_only(fd), capacity_bytes, DiskExtents(disk_path))
        except OSError as error:
            os.close(fd)
            raise _store_full_error(error, capacity_bytes, capacity_bytes) from error

    @classmethod
    def attach(cls, rw_fd: int, ro_fd: int, capacity_bytes: int, disk_path: str = "") -> Segment:
        """Open the node's segment with the descriptors that it passed. close() closes them."""
        return cls(rw_fd, ro_fd, capacity_bytes, DiskExtents(disk_path))

    def fds(self) -> tuple[int, int]:
        """Return the writable and the read-only descriptor. The caller must not close them."""
        return self._rw_fd, self._ro_fd

    # -- access ------------------------------------------------------------------------------

    def writable(self, offset: int, nbytes: int) -> memoryview:
        """Return the extent's bytes for writing.

        Raises:
            ForkedProcessError: this process was forked from the one that opened the segment.
            ObjectStoreFullError: there is no address space for the segment.
        """
        if self._forked:
            raise ForkedProcessError(
                "the object store belongs to the process that forked this one: call zray.init in "
                "the child before it uses zray"
            )
        if offset >= ON_DISK:
            return self.disk.map_extent(offset, nbytes)
        view = self._writable
        if view is None:
            view = self._map_writable()
        if self._touched.get(offset, 0) < nbytes:
            self._touch(view, offset, nbytes)
        return view[offset : offset + nbytes]

    def _touch(self, view: memoryview, offset: int, nbytes: int) -> None:
        """Populate the page tables for an extent in one call, at half the cost of page faults."""
        if len(self._touched) >= _TOUCHED_MAX:
            knobs.reached("_TOUCHED_MAX")
            self._touched.clear()
        self._touched[offset] = nbytes
        start = offset - offset % PAGE_BYTES
        # mmap.madvise() would hold the GIL. Before Linux 5.14 this fails, and pages fault later.
        libc().madvise(_address(view) + start, offset + nbytes - start, _MADV_POPULATE_WRITE)

    def readable(self, offset: int, nbytes: int) -> memoryview:
        """Return a read-only view, which is valid only while the extent stays allocated."""
        if offset >= ON_DISK:
            return self.disk.map_extent(offset, nbytes).toreadonly()
        mapped = self._readable
        if mapped is None:
            mapped = self._map_readable()
        return memoryview(mapped)[offset : offset + nbytes]

    def read_copy(self, offset: int, nbytes: int) -> bytes:
        """Return a copy of the extent's bytes."""
        return bytes(self.readable(offset, nbytes))

    def fill(self, offset: int, nbytes: int, value: bytes | memoryview) -> bool:
        """Write a value into an extent. Return False if its length is not ``nbytes``."""
        if len(value) != nbytes:
            return False
        target = self.writable(offset, nbytes)
        if nbytes >= _UNLOCKED_COPY_BYTES and isinstance(value, memoryview) and not value.readonly:
            ctypes.memmove(_address(target), _address(value), nbytes)
        else:
            target[:] = value
        return True

    def _map_writable(self) -> memoryview:
        with self._lock:
            if self._writable is None:
                self._mapping = self._map(self._rw_fd, mmap.PROT_READ | mmap.PROT_WRITE)
                self._writable = memoryview(self._mapping)
            return self._writable

    def _map_readable(self) -> mmap.mmap:
        with self._lock:
            if self._readable is None:
                self._readable = self._map(self._ro_fd, mmap.PROT_READ)
            return self._readable

    def _map(self, descriptor: int, protection: int) -> mmap.mmap:
        if self._closed:
            raise ValueError("the segment is closed")
        try:
            return mmap.mmap(descriptor, self.capacity_bytes, mmap.MAP_SHARED, protection)
        except (OSError, MemoryError) as error:
            raise ObjectStoreFullError(
                f"this process cannot map the {self.capacity_bytes} bytes of the object store"
                f" ({error}): start the node with a smaller object_store_memory, or raise the"
                " limits of this process (ulimit -v, ulimit -n)",
                wanted_bytes=self.capacity_bytes,
                capacity_bytes=self.capacity_bytes,
            ) from error

    def map_all(self) -> None:
        """Create both mappings now, so that later reads and writes cannot fail to map.

        Raises:
            ObjectStoreFullError: the process is out of address space or descriptors.
        """
        self._map_writable()
        self._map_readable()

    # -- pages -------------------------------------------------------------------------------

    def commit(self, offset: int, nbytes: int) -> None:
        """Allocate the memory of an extent before its first use.

        This takes 0.8 us for each new 4 KiB page and 0.1 us for each existing one, and releases the
        GIL.

        Raises:
            ObjectStoreFullError: the host or a cgroup has no memory left, or so little that the OOM
                killer would soon act.
        """
        if offset >= ON_DISK:
            self.disk.commit(offset, nbytes)
            return
        shortage = self.available_memory.shortage(nbytes)
        if shortage:  # Finding the uncommitted part is only worthwhile now.
            missing_bytes = sum(size for _offset, size in self.holes(offset, nbytes))
            shortage = self.available_memory.shortage(missing_bytes) if missing_bytes else ""
        if shortage:
            raise ObjectStoreFullError(
                f"the object store can't grow by {nbytes} bytes: {shortage}. Drop references and"
                " arrays you do not need, start the node with a smaller object_store_memory, so"
                " that it spills earlier, or give it more memory",
                wanted_bytes=nbytes,
                capacity_bytes=self.capacity_bytes,
            )
        try:
            commit(self._rw_fd, offset, nbytes)
        except OSError as error:
            raise _store_full_error(error, nbytes, self.capacity_bytes) from error

    def holes(self, offset: int, nbytes: int) -> list[tuple[int, int]]:
        """Return the uncommitted ranges of an extent as (offset, bytes).

        A process leaves such holes if it is killed, or runs out of memory, before its commit.
        """
        holes: list[tuple[int, int]] = []
        at, end = offset, offset + nbytes
        try:
            while (at := os.lseek(self._rw_fd, at, os.SEEK_HOLE)) < end:
                try:
                    after = min(end, os.lseek(self._rw_fd, at, os.SEEK_DATA))
                except OSError as error:
                    if error.errno != errno.ENXIO:
                        raise
                    after = end  # The hole extends to the end of the file.
                holes.append((at, after - at))
                at = after
        except AttributeError, OSError:
            return [(offset, nbytes)]  # Holes are not supported, and a second commit is cheap.
        return holes

    def prefault(self, nbytes: int, on_progress: Callable[[int], Any] | None = None) -> None:
        """Commit the first `nbytes` of the segment in a background thread.

        Writing to new memory runs at 1 GB/s and to committed memory at 13 GB/s, so an idle node
        commits ahead. The thread ends silently if memory runs out or stop_prefault() is called.

        Args:
            on_progress: called in that thread after each step, with the bytes committed so far.
        """
        if self._prefault_thread is not None:
            raise RuntimeError("prefault was called before; a segment is prefaulted once")
        end_bytes = min(nbytes, self.capacity_bytes)
        thread = threading.Thread(
            target=self._prefault, args=(end_bytes, on_progress), name="prefault", daemon=True
        )
        self._prefault_thread = thread
        thread.start()

    def _prefault(self, end_bytes: int, on_progress: Callable[[int], Any] | None) -> None:
        done = 0
        while done < end_bytes and not self._prefault_stop.is_set():
            step = min(_PREFAULT_STEP_BYTES, end_bytes - done)
            if self.available_memory.shortage(step, reserves=2):
                return
            try:
                # posix_fallocate() takes a third of the time of madvise(POPULATE_WRITE), and needs
                # no page tables for memory that this process never writes.
                commit(self._rw_fd, done, step)
            except OSError as error:
                if error.errno in _NO_SPACE:
                    return  # Prefaulting is optional: commit() reports a real shortage.
                raise
            done += step
            if on_progress is not None:
                on_progress(done)

    def stop_prefault(self) -> None:
        """Stop the prefault thread and wait for its current step, which takes about 1 ms."""
        self._prefault_stop.set()
        thread = self._prefault_thread
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    # -- shutdown --------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the descriptors and drop the mappings. on_release is no longer called.

        Existing views stay mapped and valid.
        """
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self.stop_prefault()
        self._stop_writers()
        self.readers.close()
        # Drop the mapping instead of closing it: close() fails while views exist, and the last view
        # unmaps it anyway.
        self._readable = None
        os.close(self._rw_fd)
        os.close(self._ro_fd)
        self.disk.close()

    def _stop_writers(self) -> None:
        """Unmap the writable mapping, or make it private if another thread is still writing.

        The node is about to reuse this process's extents, so a late write must not reach them.
        """
        self._writable = None
        mapping: mmap.mmap | None = self.__dict__.pop("_mapping", None)
        if mapping is None or self._forked:
            return
        try:
            mapping.close()
        except BufferError:
            address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
            map_private_over(address, self._rw_fd, self.capacity_bytes)

    def _after_fork(self) -> None:
        """Let a forked child keep its views, but neither write nor report releases."""
        self._forked = True
        self.readers.after_fork_in_child()
        self._readable = None  # This mapping would keep the parent's client locks alive.
        self._lock = threading.Lock()
        self._prefault_thread = None


_segments: weakref.WeakSet[Segment] = weakref.WeakSet()


def _before_fork() -> None:
    for segment in list(_segments):
        segment.readers.before_fork()


def _after_fork() -> None:
    for segment in list(_segments):
        segment.readers.after_fork()


def _after_fork_in_child() -> None:
    for segment in list(_segments):
        segment._after_fork()


os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child
)


def _store_full_error(error: OSError, wanted_bytes: int, capacity_bytes: int) -> Exception:
    """Convert an out-of-memory error to ObjectStoreFullError, and return others unchanged."""
    if error.errno not in _NO_SPACE:
        return error
    return ObjectStoreFullError(
        f"the machine or its cgroup does not have {wanted_bytes} bytes of memory left for"
        f" the object store ({error.strerror}): start the node with a smaller"
        " object_store_memory, or give it more memory",
        wanted_bytes=wanted_bytes,
        capacity_bytes=capacity_bytes,
    )
