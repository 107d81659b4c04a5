"""The node's object store: extent leases, and eviction and spilling when memory is full.

A process leases an extent, writes an object into it, and registers it. If an allocation does not
fit, the store tries these steps in order:

1. It asks clients for their idle extents, and evicts copies that another node also has.
2. It allocates the extent on disk (fallback allocation). Spilling an old object to make space would
   copy that object twice, and again when it is read.
3. If the disk is full too, it waits for STORE_FULL_WAIT_S and then fails with a list of the
   processes that hold memory.

The oldest objects are spilled in the background, at a sixteenth of the rate of fallback allocation,
so that unused objects do not occupy memory forever. A get restores them.
"""

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from zray.errors import ObjectLostError, ObjectStoreFullError, OutOfDiskError
from zray.protocol import knobs
from zray.protocol.limits import STORE_FULL_WAIT_S
from zray.protocol.outcome import ON_DISK
from zray.store.memfd import PAGE_BYTES
from zray.store.segment import Segment

from ..processes.futures import Future
from .allocator import Allocator, Extent
from .directory import ObjectDirectory
from .fallback_allocator import FallbackAllocator
from .reclaim_requests import ReclaimRequests
from .spill import SpilledFile, SpillStore
from .spill_thread import SpillThread
from .types import FreeExtent, ObjectEntry

_HOLDERS_SHOWN = knobs.counts(8)
"""The error of a full store names this many holders of its memory, and counts the others."""
_SPARES_MAX = knobs.tunes(63, tiny=1)
"""The most spare extents that an allocation returns in advance."""
_SPARES_BYTES = 4 << 20
"""The total size of the spare extents for one process. Requesting an extent takes 150 us and
writing 1 MB takes 50 us, so most writes should need no request. But each process pays 400 us at its
first touch of an extent, so few extents should be in circulation."""
_SPARE_BYTES_MAX = knobs.tunes(8 << 20)
"""Extents between _SPARES_BYTES and this size get a single spare."""
_PREFAULT_BYTES = 64 << 20
_DISK_RETRY_S = 0.2
"""The backoff after the disk was found full."""
_EVICTION_SHARE = 8
"""One round evicts at most 1/8 of the store, unless the first request needs more."""
_SPILL_SHARE = 16
"""One byte of old objects is spilled for every 16 bytes of fallback allocation. Spilling and
restoring an object costs about three times as much as allocating it on disk."""
_RETAINED_POLL_S = knobs.tunes(0.02)
"""The locks of disconnected clients are checked at most this often."""
_RECLAIM_WAIT_S = 0.05
"""The time that an allocation waits for clients to release memory."""


class AllocationRequest(Struct):
    """An allocation that is waiting for free space."""

    process: bytes
    nbytes: int
    requested_at: float
    done: Callable[[Extent | None, Exception | None], None]


class _Retained(Struct):
    """The extents that are pinned for a disconnected client which still maps the store."""

    offsets: set[int]
    is_narrowed: bool = False


class Store:
    """The shared memory and the spill files of one node.

    Args:
        request_reclaim: called when memory is short, to ask clients to free what they can.
        unpin: called with the objects that each process should unpin.
        wake: called from the spill thread after each job.
    """

    def __init__(
        self,
        segment: Segment,
        spill: SpillStore,
        thread: SpillThread,
        *,
        directory: ObjectDirectory,
        request_reclaim: Callable[[], None],
        unpin: Callable[[dict[bytes, list[bytes]]], None],
        wake: Callable[[], None],
    ) -> None:
        self.segment = segment
        self.segment.map_all()
        self.allocator = Allocator(self.segment.capacity_bytes, PAGE_BYTES)
        self.directory = directory
        self.spill = spill
        self.leased: dict[int, tuple[bytes, int, bool]] = {}
        """(process, bytes, fresh) of each leased extent, by offset."""
        self.waiting: deque[AllocationRequest] = deque()
        self.fallback = FallbackAllocator(PAGE_BYTES)
        """The allocator for extents on disk."""
        self._fallback_bytes = 0
        """The bytes of fallback allocation that spilling has not matched yet."""
        self._has_copies = False
        """Whether the last round evicted enough copies, so that more may be left."""
        self.spilling: dict[bytes, int] = {}
        self.pins: dict[int, int] = {}
        """The pin counts of the extents that transfers or disconnected clients are reading."""
        self._retained: dict[bytes, _Retained] = {}
        self._poll_retained_at = 0.0
        self._free_later: set[int] = set()
        """The pinned extents whose object has been dropped."""
        self.disk_error: OutOfDiskError | None = None
        self._full_disk_bytes = 0
        """The disk usage when that error occurred. A lower usage means that there is space
        again."""
        self.restores = 0
        """The number of objects that have been restored from disk."""
        self._holes: dict[int, int] = {}
        """The sizes of the uncommitted ranges in freed extents, by offset."""
        self._shortage = ""
        """The reason why the store could not grow at the last attempt, or "" if it could."""
        self._spill_again_at = 0.0
        self._request_reclaim = request_reclaim
        self._unpin = unpin
        self._wake = wake
        self._reclaim_requests = ReclaimRequests()
        self._thread = thread
        self._done: deque[Callable[[], None]] = deque()
        segment.prefault(min(_PREFAULT_BYTES, segment.capacity_bytes // 4), self._prefaulted)

    def _prefaulted(self, nbytes: int) -> None:
        self._done.append(partial(self.allocator.prefaulted, nbytes))

    @property
    def pulled_bytes_max(self) -> int:
        """Return the limit on the total size of concurrent pulls: half of the store."""
        return max(1, self.segment.capacity_bytes // 2)

    # -- allocating ------------------------------------------------------------------------------

    def allocate(
        self,
        process: bytes,
        nbytes: int,
        now: float,
        done: Callable[[Extent | None, Exception | None], None],
    ) -> None:
        """Lease an extent, and call done(extent, None) or done(None, error) now or later."""
        extent = self.lease_now(process, nbytes)
        if extent is not None:
            done(extent, None)
            return

        def leased(extent: Extent | None, error: Exception | None) -> None:
            done(None if extent is None else self._lease(extent, process), error)

        self.waiting.append(AllocationRequest(process, nbytes, now, leased))
        self.serve_waiting(now)

    def lease_now(self, process: bytes, nbytes: int) -> Extent | None:
        """Lease an extent to a process, or return None if the request would have to wait."""
        extent = None if self.waiting else self._try_allocate(nbytes, process)
        return None if extent is None else self._lease(extent, process)

    def fill(self, process: bytes, extent: Extent, nbytes: int, value: bytes | memoryview) -> bool:
        """Write a value into a leased extent and register that, or free it and return False."""
        try:
            if extent.offset >= ON_DISK:
                self.segment.disk.write(extent.offset, [value])
                is_written = True
            else:
                if extent.fresh:
                    self.segment.commit(extent.offset, extent.nbytes)
                is_written = self.segment.fill(extent.offset, nbytes, value)
        except ObjectStoreFullError, OutOfDiskError:  # The host has no space left.
            is_written = False
        if is_written:
            self.registered(extent.offset)
        else:
            self.freed(process, [extent.offset])
        return is_written

    def _lease(self, extent: Extent, process: bytes) -> Extent:
        if not extent.fresh and self._holes and self._has_hole(extent):
            extent = replace(extent, fresh=True)
        self.leased[extent.offset] = (process, extent.nbytes, extent.fresh)
        return extent

    def _try_allocate(self, nbytes: int, process: bytes) -> Extent | None:
        """Allocate an extent. Committed memory is preferred, and growth needs free host memory."""
        extent = self.allocator.allocate(nbytes, may_grow=False, process=process)
        if extent is None:
            self._shortage = self.segment.available_memory.shortage(nbytes, reserves=2)
            if not self._shortage:
                extent = self.allocator.allocate(nbytes, process=process)
        return extent

    def lease_ahead(self, process: bytes, nbytes: int) -> tuple[list[int], list[int]]:
        """Lease extents for a process's next objects, and return the warm and the fresh offsets.

        Both lists are empty unless memory is plentiful. The process commits fresh extents on use.
        """
        warm, fresh = self.lease_spares(process, nbytes), list[int]()
        while len(warm) + len(fresh) < _spares_max(nbytes) and self._is_plentiful():
            extent = self._try_allocate(nbytes, process)
            if extent is None:
                break
            is_fresh = extent.fresh or self._has_hole(extent)
            self.leased[extent.offset] = (process, extent.nbytes, is_fresh)
            (fresh if is_fresh else warm).append(extent.offset)
        return warm, fresh

    def _is_plentiful(self) -> bool:
        return not self.waiting and self.allocator.free_bytes * 2 > self.segment.capacity_bytes

    def is_waiting_for_space(self, process: bytes) -> bool:
        """Return whether a process waits for free space, either directly or for incoming values."""
        if self._is_plentiful() or not (self.waiting or self.spill.used_bytes):
            return False  # Incoming values fit.
        is_allocating = any(request.process == process for request in self.waiting)
        return is_allocating or self.directory.is_waiting_for_transfers(process)

    def lease_spares(self, process: bytes, nbytes: int) -> list[int]:
        """Lease a few more warm extents of this size for the process's next objects.

        The result is empty unless memory is plentiful. It has no fresh pages, which need a commit.
        """
        spares: list[int] = []
        allocator = self.allocator
        while len(spares) < _spares_max(nbytes) and self._is_plentiful():
            extent = allocator.allocate(nbytes, may_grow=False, process=process)
            if extent is None:
                break
            if self._has_hole(extent):
                allocator.free(extent.offset)
                break
            self.leased[extent.offset] = (process, extent.nbytes, False)
            spares.append(extent.offset)
        return spares

    def serve_waiting(self, now: float) -> None:
        """Serve the waiting allocations in order, on disk if they do not fit into memory."""
        while self.waiting:
            request = self.waiting[0]
            extent = self._try_allocate(request.nbytes, request.process)
            fits = request.nbytes <= self.segment.capacity_bytes
            if extent is None and fits:
                self._reclaim(now)
                if self._may_free_soon(request, now):
                    return
            if extent is None:
                extent = self._allocate_on_disk(request.nbytes, now)
                self._fallback_bytes += request.nbytes if extent is not None and fits else 0
            if extent is None and fits and now < request.requested_at + STORE_FULL_WAIT_S:
                return  # The disk is full, but a process may still free something.
            self.waiting.popleft()
            request.done(extent, None if extent is not None else self._full_error(request.nbytes))

    def _may_free_soon(self, request: AllocationRequest, now: float) -> bool:
        """Return whether memory may become free very soon."""
        if any(type(command) is FreeExtent for command in self.directory.commands):
            return True
        return (
            not self._reclaim_requests.all_replied and now < request.requested_at + _RECLAIM_WAIT_S
        )

    def _reclaim(self, now: float) -> None:
        """Ask clients to free memory, evict copies, and spill some old objects.

        A copy needs no spilling, because it can be pulled again.
        """
        leased = [lease for offset, lease in self.leased.items() if offset < ON_DISK]
        needed = self._needed_bytes()
        could_suffice = sum(nbytes for _process, nbytes, _fresh in leased) >= needed
        if self._reclaim_requests.start_round_if_due(
            now, (process for process, *_ in leased) if could_suffice else ()
        ):
            self._request_reclaim()
        elif not self._has_copies:
            return  # All objects were scanned a moment ago.
        stored = [
            (object_id, entry)
            for object_id, entry in self.directory.objects_in_memory()
            if entry.offset < ON_DISK
            and entry.offset not in self.pins
            and object_id not in self.spilling
        ]
        pinned: dict[bytes, list[bytes]] = {}
        for object_id, entry in stored:
            if needed <= 0:
                break
            if self.directory.drop_copy(object_id):
                needed -= entry.nbytes
            elif entry.pinned and self.directory.is_copy(object_id, entry):
                _add_unpin_request(pinned, object_id, entry)
        self._has_copies = needed <= 0
        if pinned:
            self._unpin(self._reclaim_requests.new_unpin_requests(pinned))
        if now >= self._spill_again_at:
            self._spill_oldest(stored)

    def _spill_oldest(self, stored: list[tuple[bytes, ObjectEntry]]) -> None:
        """Spill the oldest objects, in proportion to the recent fallback allocations."""
        needed = self._fallback_bytes // _SPILL_SHARE - sum(self.spilling.values())
        pinned: dict[bytes, list[bytes]] = {}
        for object_id, entry in stored:
            if needed < entry.nbytes:
                break
            if entry.duplicate_offsets or entry.offset < 0:
                continue
            if not entry.pinned:
                self._spill(object_id, entry.offset, entry.nbytes)
                self._fallback_bytes -= entry.nbytes * _SPILL_SHARE
            elif self._reclaim_requests.was_in_use(object_id):
                _add_unpin_request(pinned, object_id, entry)
                continue
            else:
                _add_unpin_request(pinned, object_id, entry)  # Spilled in the next round.
            needed -= entry.nbytes
        if pinned:
            self._unpin(self._reclaim_requests.new_unpin_requests(pinned, is_awaited=False))

    def _needed_bytes(self) -> int:
        """Return the size of the first few waiting allocations, to serve them in one round."""
        limit = self.segment.capacity_bytes // _EVICTION_SHARE
        needed = self.waiting[0].nbytes
        for request in islice(self.waiting, 1, None):
            if needed + request.nbytes > limit:
                break
            needed += request.nbytes
        return needed

    def _allocate_on_disk(self, nbytes: int, now: float) -> Extent | None:
        """Allocate an extent on disk, or return None if the disk is full."""
        if now < self._spill_again_at and self.spill.used_bytes >= self._full_disk_bytes:
            return None  # It was full a moment ago.
        extent = self.fallback.allocate(nbytes)
        try:
            self.spill.reserve(extent.nbytes)
        except OutOfDiskError as error:
            self._on_disk_full(error)
            self.fallback.free(extent.offset)
            return None
        self.disk_error = None
        return extent

    def _on_disk_full(self, error: OutOfDiskError) -> None:
        self.disk_error, self._full_disk_bytes = error, self.spill.used_bytes
        self._spill_again_at = time.monotonic() + _DISK_RETRY_S

    def _free(self, offset: int) -> None:
        if offset < ON_DISK:
            self.allocator.free(offset)
            return
        nbytes = self.fallback.length(offset)
        self.spill.reserve(-nbytes)

        def give_back() -> Callable[[], None]:
            self.segment.disk.free(offset, nbytes)
            return partial(self.fallback.free, offset)  # Only now may it be reused.

        self._submit(give_back)

    def _full_error(self, nbytes: int) -> Exception:
        held: dict[str, int] = {}
        for process, extent_bytes, _fresh in self.leased.values():
            name = f"private to or cached by process {process.hex()}"
            held[name] = held.get(name, 0) + extent_bytes
        for _object_id, entry in self.directory.objects_in_memory():
            for process in sorted(entry.pinned):
                name = f"mapped by process {process.hex()}"
                held[name] = held.get(name, 0) + entry.nbytes
        largest = sorted(held.items(), key=lambda row: -row[1])
        rows = "; ".join(f"{name}: {amount} bytes" for name, amount in largest[:_HOLDERS_SHOWN])
        if len(largest) > _HOLDERS_SHOWN:
            knobs.reached("_HOLDERS_SHOWN")
            rows += f"; and {len(largest) - _HOLDERS_SHOWN} more"
        text = (
            f"no room for {nbytes} bytes in a store of {self.segment.capacity_bytes} bytes,"
            f" of which {self.allocator.used_bytes} are used ({rows or 'fragmented'})"
        )
        if self._shortage:
            text += f", and it can't grow: {self._shortage}"
        if self.disk_error is not None:
            return OutOfDiskError(f"{text}; spilling failed: {self.disk_error}")
        return ObjectStoreFullError(
            f"{text}. Drop references and arrays you do not need, or start"
            " the node with a larger object_store_memory"
        )

    # -- freeing ---------------------------------------------------------------------------------

    def registered(self, offset: int) -> None:
        """End the lease of an extent that now holds a registered object."""
        _process, nbytes, fresh = self.leased.pop(offset, (b"", 0, False))
        if fresh and self._holes:
            self._forget_holes(offset, nbytes)

    def owns(self, process: bytes, offset: int) -> bool:
        """Return whether this extent is leased to this process."""
        lease = self.leased.get(offset)
        return lease is not None and lease[0] == process

    def freed(self, process: bytes, offsets: list[int]) -> None:
        """Handle FREE. Extents that are not leased to the process are ignored."""
        for offset in offsets:
            if self.owns(process, offset):
                self._free_leased(offset)
        self._reclaim_requests.freed(process)

    def unpinned(self, process: bytes, object_ids: list[bytes]) -> None:
        """Handle UNPINNED. The process still uses the queried objects that it does not list."""
        self.directory.unpinned(process, object_ids)
        self._reclaim_requests.unpinned(process)

    def free_extent(self, offset: int) -> None:
        """Free an extent now, or after its last unpin()."""
        if offset in self.pins:
            self._free_later.add(offset)
            return
        self.leased.pop(offset, None)
        self._free(offset)

    def pin(self, offset: int) -> None:
        """Protect an extent from spilling and reuse until unpin()."""
        self.pins[offset] = self.pins.get(offset, 0) + 1

    def unpin(self, offset: int) -> None:
        count = self.pins.pop(offset) - 1
        if count:
            self.pins[offset] = count
        elif offset in self._free_later:
            self._free_later.discard(offset)
            self.free_extent(offset)

    def retain_mapped(self, process: bytes) -> None:
        """Pin the extents that a disconnected client may still access (zray/store/client_locks.py).

        The caller has not yet dropped the client's references and leases.
        """
        if process in self._retained or not self.segment.client_locks.maps_store(process):
            return
        offsets = {offset for offset, (owner, _, _) in self.leased.items() if owner == process}
        for entry in self.directory.entries.values():
            if process in entry.pinned or process in entry.holders:
                offsets.update(
                    offset for offset in (entry.offset, *entry.duplicate_offsets) if offset >= 0
                )
        for offset in offsets:
            self.pin(offset)
        self._retained[process] = _Retained(offsets)
        self._poll_retained(process)

    def _poll_retained(self, *processes: bytes) -> None:
        """Unpin the extents that these disconnected clients can no longer access."""
        locks = self.segment.client_locks
        for process in processes:
            retained = self._retained[process]
            if not locks.maps_store(process):
                needed = set[int]()
            elif not retained.is_narrowed and locks.has_narrowed(process):
                retained.is_narrowed = True
                needed = set(filter(locks.is_locked, retained.offsets))
            else:
                continue
            for offset in retained.offsets - needed:
                self.unpin(offset)
            retained.offsets = needed
            if not needed:
                del self._retained[process]

    def process_died(self, process: bytes) -> None:
        """Free the leased extents of a dead process, and cancel its waiting allocations."""
        self._reclaim_requests.process_died(process)
        if any(request.process == process for request in self.waiting):
            self.waiting = deque(request for request in self.waiting if request.process != process)
        for offset in [offset for offset, (owner, _, _) in self.leased.items() if owner == process]:
            self._free_leased(offset)

    def _free_leased(self, offset: int) -> None:
        """Free a leased extent, and record the holes of a fresh one that was never committed."""
        _process, nbytes, fresh = self.leased.pop(offset)
        if fresh and offset < ON_DISK:
            self._forget_holes(offset, nbytes)
            self._holes.update(self.segment.holes(offset, nbytes))
        self.free_extent(offset)

    def _forget_holes(self, offset: int, nbytes: int) -> None:
        """Forget the holes in an extent that has been committed or will be scanned again."""
        for at in [at for at in self._holes if offset <= at < offset + nbytes]:
            del self._holes[at]

    def _has_hole(self, extent: Extent) -> bool:
        end = extent.offset + extent.nbytes
        return any(
            offset < end and extent.offset < offset + nbytes
            for offset, nbytes in self._holes.items()
        )

    # -- spilling and restoring ------------------------------------------------------------------

    def _spill(self, object_id: bytes, offset: int, nbytes: int) -> None:
        self.spilling[object_id] = nbytes

        def write() -> Callable[[], None]:
            try:
                file = self.spill.write(object_id, self.segment.readable(offset, nbytes))
            except OutOfDiskError as error:
                failure = error  # Python unbinds the name after the except clause.

                def failed() -> None:
                    self._on_disk_full(failure)
                    self.spilling.pop(object_id, None)

                return failed

            def done() -> None:
                self.disk_error = None
                self.spilling.pop(object_id, None)
                if not self.directory.spilled(object_id, file):
                    self.spill.delete(file)

            return done

        self._submit(write)

    def restore(self, object_id: bytes, now: float, failed: Callable[[Exception], None]) -> None:
        """Read a spilled object back into memory, and then notify its waiters."""
        entry = self.directory.entries.get(object_id)
        if entry is None or entry.file is None:
            return
        file, nbytes = entry.file, entry.nbytes

        def got(extent: Extent | None, error: Exception | None) -> None:
            if extent is None:
                assert error is not None
                failed(error)
                return

            def read() -> Callable[[], None]:
                try:
                    self.segment.commit(extent.offset, extent.nbytes)
                    self.spill.read_into(file, self.segment.writable(extent.offset, nbytes))
                except (ObjectLostError, ObjectStoreFullError, OSError) as error:
                    failure = error

                    def unread() -> None:
                        self._free(extent.offset)
                        failed(failure)

                    return unread

                def done() -> None:
                    self.restores += 1
                    if not self.directory.restored(object_id, extent.offset):
                        self._free(extent.offset)

                return done

            self._submit(read)

        self.allocate(b"", nbytes, now, lambda extent, error: got(self._unlease(extent), error))

    async def read_part(self, entry: ObjectEntry, start: int, nbytes: int) -> bytes:
        """Return a part of an object without restoring it, or b"" if this node lacks the object."""
        nbytes = min(nbytes, entry.nbytes - start)
        while entry.offset < 0 and (file := entry.file) is not None and nbytes > 0:
            read: Future[bytes] = Future()
            self._submit(partial(self._read_spilled, read, file, start, nbytes))
            part = await read
            if entry.file is file:  # Otherwise it was restored or freed meanwhile.
                return part
        if entry.offset < 0 or nbytes <= 0:
            return b""
        return bytes(self.segment.readable(entry.offset, entry.nbytes)[start : start + nbytes])

    def _read_spilled(
        self, read: Future[bytes], file: SpilledFile, start: int, nbytes: int
    ) -> Callable[[], None]:
        try:
            return partial(read.complete, self.spill.read_part(file, start, nbytes))
        except ObjectLostError as error:
            return partial(read.complete, error=error)

    def _unlease(self, extent: Extent | None) -> Extent | None:
        if extent is not None:
            self.leased.pop(extent.offset, None)
        return extent

    def _submit(self, job: Callable[[], Callable[[], None]]) -> None:
        def run() -> None:
            self._done.append(job())
            self._wake()

        self._thread.run(run)

    def apply_completed(self) -> None:
        """Apply the results of the spill thread. The node calls this in each loop iteration."""
        while self._done:
            self._done.popleft()()
        # No timer is needed: a request for memory or for statistics wakes the node.
        if self._retained and time.monotonic() >= self._poll_retained_at:
            self._poll_retained_at = time.monotonic() + _RETAINED_POLL_S
            self._poll_retained(*self._retained)

    # -- statistics and shutdown -----------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        self._poll_retained(*self._retained)
        return {
            "capacity_bytes": self.segment.capacity_bytes,
            "used_bytes": self.allocator.used_bytes,
            "leased_bytes": sum(nbytes for _process, nbytes, _fresh in self.leased.values()),
            "waiting_allocations": len(self.waiting),
            "spill_bytes": self.spill.used_bytes,
            "restores": self.restores,
        }

    def close(self) -> None:
        """Stop the threads, delete the spill files and unmap the segment."""
        self._thread.close()
        self.segment.stop_prefault()
        self.spill.close()
        self.segment.close()


def _add_unpin_request(
    pinned: dict[bytes, list[bytes]], object_id: bytes, entry: ObjectEntry
) -> None:
    """Add an object to the unpin request of each process that has it pinned."""
    for process in sorted(entry.pinned):
        pinned.setdefault(process, []).append(object_id)


def _spares_max(nbytes: int) -> int:
    return min(_SPARES_MAX, _SPARES_BYTES // nbytes) or int(nbytes <= _SPARE_BYTES_MAX)
