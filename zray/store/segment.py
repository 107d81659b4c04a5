"""The node's shared memory segment.

What    One memory file of the store's whole capacity, sparse and sealed against shrinking, made by
        the node and passed to its processes as two descriptors. Producers write through a
        writable mapping; `readers` have views of their own; readable() is for who only copies the
        bytes on. What has no room in it lies on disk (fallback_allocation.py), by other offsets.
Never   hands out memory: brokers/objects/allocator.py does. Never touches a page that was not
        committed, because the lack of memory would then be a SIGBUS instead of an error.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import threading
import weakref
from collections.abc import Callable
from typing import Any

from zray.errors import ForkedProcessError, ObjectStoreFullError
from zray.protocol.outcome import ON_DISK

from .available_memory import MemoryRoom
from .client_locks import ClientLocks
from .cow_mapping import map_private_over
from .fallback_allocation import DiskExtents
from .memfd import PAGE_BYTES, commit, memory_file, reopen_read_only, seal
from .views import Readers

_MADV_POPULATE_WRITE = 23
_TOUCHED_MAX = 10_000
_PREFAULT_STEP_BYTES = 4 << 20
"""One system call of the prefault thread: 1 ms, so that commits of others get their turn."""

_NO_SPACE = (errno.ENOSPC, errno.ENOMEM, errno.EDQUOT, errno.EFBIG)


_CAPACITY_SHARE = 0.3
"""Of memory, as in Ray. The rest is for the heaps of workers and for the page cache of spilling."""
_CAPACITY_BYTES_MIN = 64 << 20
_CAPACITY_BYTES_MAX = 200 << 30


def default_capacity_bytes(memory_bytes: int) -> int:
    """Return the size of a store that nobody gave a size: 30 % of memory, 64 MiB to 200 GiB.

    Args:
        memory_bytes: what this node may use, as zray.host.resources.detect_memory_bytes tells it.
    """
    share = int(memory_bytes * _CAPACITY_SHARE)
    bounded = min(max(share, _CAPACITY_BYTES_MIN), _CAPACITY_BYTES_MAX)
    return bounded // PAGE_BYTES * PAGE_BYTES


class Segment:
    """The store's memory in this process. Use create() in the node and attach() elsewhere."""

    def __init__(self, rw_fd: int, ro_fd: int, capacity_bytes: int, disk: DiskExtents) -> None:
        """Keep the descriptors; nothing is mapped before it is used."""
        self.disk = disk
        self.capacity_bytes = capacity_bytes
        self._rw_fd = rw_fd
        self._ro_fd = ro_fd
        self._lock = threading.Lock()
        self._writable: memoryview | None = None
        self._mapping: mmap.mmap
        """What _writable is a view of."""
        self._touched: dict[int, int] = {}
        """Extents written by this process, whose pages are in its tables: offset to bytes."""
        self._readable: mmap.mmap | None = None
        self.client_locks = ClientLocks(rw_fd)
        self.room = MemoryRoom()
        self.readers = Readers(ro_fd, capacity_bytes, disk)
        self._forked = False
        self._closed = False
        self._prefault_stop = threading.Event()
        self._prefault_thread: threading.Thread | None = None
        _segments.add(self)

    @classmethod
    def create(cls, capacity_bytes: int, disk_path: str = "") -> Segment:
        """Make the memory file. It takes no memory until extents are committed.

        Args:
            capacity_bytes: size of the store, rounded up to whole pages.
            disk_path: of the file for what has no room.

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
            raise _full(error, capacity_bytes, capacity_bytes) from error

    @classmethod
    def attach(cls, rw_fd: int, ro_fd: int, capacity_bytes: int, disk_path: str = "") -> Segment:
        """Use the segment of the node through the descriptors it passed; close() closes them."""
        return cls(rw_fd, ro_fd, capacity_bytes, DiskExtents(disk_path))

    def fds(self) -> tuple[int, int]:
        """Return the descriptors (writable, read-only), to be passed on and not to be closed."""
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
            return self.disk.mapped(offset, nbytes)
        view = self._writable
        if view is None:
            view = self._map_writable()
        if self._touched.get(offset, 0) < nbytes:
            self._touch(offset, nbytes)
        return view[offset : offset + nbytes]

    def _touch(self, offset: int, nbytes: int) -> None:
        """Enter an extent's pages into this process's tables at once: half the cost of faults."""
        if len(self._touched) >= _TOUCHED_MAX:
            self._touched.clear()
        self._touched[offset] = nbytes
        start = offset - offset % PAGE_BYTES
        with contextlib.suppress(OSError):  # Not before Linux 5.14: the faults come one by one.
            self._mapping.madvise(_MADV_POPULATE_WRITE, start, offset + nbytes - start)

    def readable(self, offset: int, nbytes: int) -> memoryview:
        """Return the extent's bytes, read-only, for as long as the extent is known to stay."""
        if offset >= ON_DISK:
            return self.disk.mapped(offset, nbytes).toreadonly()
        mapped = self._readable
        if mapped is None:
            mapped = self._map_readable()
        return memoryview(mapped)[offset : offset + nbytes]

    def copied(self, offset: int, nbytes: int) -> bytes:
        """Return the extent's bytes as they are now, whatever becomes of it."""
        return bytes(self.readable(offset, nbytes))

    def fill(self, offset: int, nbytes: int, value: bytes | memoryview) -> bool:
        """Write a value that takes all of these bytes; False where it has another length."""
        if len(value) != nbytes:
            return False
        self.writable(offset, nbytes)[:] = value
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
        """Map what reading and writing need, so that neither can fail later for want of it.

        Raises:
            ObjectStoreFullError: there is no address space, or no descriptor left.
        """
        self._map_writable()
        self._map_readable()

    # -- pages -------------------------------------------------------------------------------

    def commit(self, offset: int, nbytes: int) -> None:
        """Make sure that the extent has memory behind it, before its first use.

        Takes 0.8 us a page of 4 KiB for new pages, 0.1 us for those that exist; lets go of the GIL.

        Raises:
            ObjectStoreFullError: the machine or its cgroup has no memory left, or so little that
                the kernel would soon kill somebody for it.
        """
        if offset >= ON_DISK:
            self.disk.commit(offset, nbytes)
            return
        shortage = self.room.shortage(nbytes)
        if shortage:  # Only then it is worth a look how much of it is new.
            missing_bytes = sum(size for _offset, size in self.holes(offset, nbytes))
            shortage = self.room.shortage(missing_bytes) if missing_bytes else ""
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
            raise _full(error, nbytes, self.capacity_bytes) from error

    def holes(self, offset: int, nbytes: int) -> list[tuple[int, int]]:
        """Return the parts (offset, bytes) of an extent that have no memory behind them.

        They are left by a process that was killed, or found no memory, before its commit.
        """
        found: list[tuple[int, int]] = []
        at, end = offset, offset + nbytes
        try:
            while (at := os.lseek(self._rw_fd, at, os.SEEK_HOLE)) < end:
                try:
                    after = min(end, os.lseek(self._rw_fd, at, os.SEEK_DATA))
                except OSError as error:
                    if error.errno != errno.ENXIO:
                        raise
                    after = end  # Nothing but a hole up to the end of the file.
                found.append((at, after - at))
                at = after
        except (AttributeError, OSError):
            return [(offset, nbytes)]  # This system can't tell: to commit once more is cheap.
        return found

    def prefault(self, nbytes: int, on_progress: Callable[[int], Any] | None = None) -> None:
        """Commit the first `nbytes` of the segment in a thread of its own, step by step.

        New memory costs 1 GB/s, used memory 13 GB/s: a node does this when it has nothing better
        to do. Ends early, without an error, where memory runs out, or at stop_prefault().

        Args:
            nbytes: how much, from offset 0 on.
            on_progress: called in that thread after each step with the bytes committed so far.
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
            if self.room.shortage(step, reserves=2):
                return
            try:
                # posix_fallocate and not madvise(POPULATE_WRITE): it takes a third of the time
                # and spares this process the page tables of memory it never writes to.
                commit(self._rw_fd, done, step)
            except OSError as error:
                if error.errno in _NO_SPACE:
                    return  # A head start, no promise: commit() reports what matters.
                raise
            done += step
            if on_progress is not None:
                on_progress(done)

    def stop_prefault(self) -> None:
        """End the prefault thread and wait for its last step, a millisecond or so."""
        self._prefault_stop.set()
        thread = self._prefault_thread
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    # -- end ---------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the descriptors and forget the mappings; on_release is not called any more.

        Views that are alive keep their memory mapped and valid until they are gone.
        """
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self.stop_prefault()
        self._stop_writers()
        self.readers.close()
        # Dropped and not closed: closing a mapping with live views is an error, and the last
        # view unmaps it anyway.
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
        """In a forked child: read on, but write nothing and report nothing for the parent."""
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


def _full(error: OSError, wanted_bytes: int, capacity_bytes: int) -> Exception:
    """Turn a lack of memory into our error; leave any other as it is."""
    if error.errno not in _NO_SPACE:
        return error
    return ObjectStoreFullError(
        f"the machine or its cgroup has no {wanted_bytes} bytes of memory left for the object "
        f"store ({error.strerror}): start the node with a smaller object_store_memory, or give it "
        "more memory",
        wanted_bytes=wanted_bytes,
        capacity_bytes=capacity_bytes,
    )
