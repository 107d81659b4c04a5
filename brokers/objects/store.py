"""The node's shared memory: who leases which extent, and what to do when it is full.

What    Extents come from the one allocator. When it is full, clients are asked for idle extents,
        and copies make way. What still does not fit gets an extent on disk, and where the disk is
        full it fails with a table of who holds what. Old objects follow to disk little by little,
        written by a thread.
Never   reads or unpickles a value.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

from zray.errors import ObjectLostError, ObjectStoreFullError, OutOfDiskError
from zray.protocol.limits import STORE_FULL_WAIT_S
from zray.protocol.outcome import ON_DISK
from zray.store.memfd import PAGE_BYTES
from zray.store.segment import Segment

from .allocator import Allocator, Extent
from .directory import ObjectDirectory
from .fallback_allocator import DiskRoom
from .reclaim_requests import Asked
from .spill import SpillStore
from .spill_thread import SpillThread
from .types import Entry, FreeExtent

_SPARES_MAX = 63
_SPARES_BYTES = 4 << 20
"""Asking for an extent takes 150 us and writing 1 MB into one 50: most writes should not ask. But
each extent costs each process that maps it 400 us at first touch, so few should go round."""
_SPARE_BYTES_MAX = 8 << 20
"""Of those that are larger than all spare ones may be together there is one."""
_PREFAULT_BYTES = 64 << 20
_DISK_RETRY_S = 0.2
"""A full disk is not asked again before this."""
_ROOM_SHARE = 8
"""At most this part of the store makes way at a time, unless the next one needs more."""
_PASSED_SHARE = 16
"""Of all that goes to disk at once, old objects of this part follow. To write one and read it back
costs about three times what its bytes cost that went there at once."""
_RETAINED_POLL_S = 0.02
"""The locks of disconnected clients are checked at most this often."""
_ANSWER_S = 0.05
"""Clients need this to say what is no longer in use."""


@dataclass(slots=True)
class Request:
    """An allocation that waits for room."""

    process: bytes
    nbytes: int
    began: float
    done: Callable[[Extent | None, Exception | None], None]


@dataclass(slots=True)
class _Retained:
    """The extents that are pinned for a disconnected client which still maps the store."""

    offsets: set[int]
    is_narrowed: bool = False


class Store:
    """Memory and spill files of one node.

    Args:
        segment: the memory.
        spill: where objects go that have no room there.
        thread: writes them, and reads them back.
        directory: the object directory, which knows what may be spilled.
        ask_clients: called when memory is short: clients give back what they can.
        unpin: called with {process: objects} that the process should forget the place of.
        wake: called from the spill thread when it has finished something.
    """

    def __init__(
        self,
        segment: Segment,
        spill: SpillStore,
        thread: SpillThread,
        *,
        directory: ObjectDirectory,
        ask_clients: Callable[[], None],
        unpin: Callable[[dict[bytes, list[bytes]]], None],
        wake: Callable[[], None],
    ) -> None:
        self.segment = segment
        self.segment.map_all()
        self.allocator = Allocator(self.segment.capacity_bytes, PAGE_BYTES)
        self.directory = directory
        self.spill = spill
        self.leased: dict[int, tuple[bytes, int, bool]] = {}
        """Extents in a client's hands: offset -> (process, bytes, fresh)."""
        self.waiting: deque[Request] = deque()
        self.disk_room = DiskRoom(PAGE_BYTES)
        """Extents of what has no room in memory."""
        self._passed_bytes = 0
        """What has gone to disk at once, and no old object has followed yet."""
        self._has_copies = False
        """The last look has found copies that could make way: there may be more."""
        self.spilling: dict[bytes, int] = {}
        self.pins: dict[int, int] = {}
        """Pin counts of extents that transfers or disconnected clients read: these stay."""
        self._retained: dict[bytes, _Retained] = {}
        self._poll_retained_at = 0.0
        self._free_later: set[int] = set()
        """Of these, the ones whose object is gone."""
        self.disk_error: OutOfDiskError | None = None
        self._full_disk_bytes = 0
        """What was on disk when that came: with less there is room again."""
        self.restores = 0
        """Objects read back from disk so far."""
        self._holes: dict[int, int] = {}
        """Extents that came back without memory behind them: offset -> bytes."""
        self._shortage = ""
        """Why the store could not grow when it was asked last; "" where it could."""
        self._spill_again_at = 0.0
        self._ask_clients = ask_clients
        self._unpin = unpin
        self._wake = wake
        self._asked = Asked()
        self._thread = thread
        self._done: deque[Callable[[], None]] = deque()
        segment.prefault(min(_PREFAULT_BYTES, segment.capacity_bytes // 4), self._prefaulted)

    def _prefaulted(self, nbytes: int) -> None:
        self._done.append(partial(self.allocator.prefaulted, nbytes))

    @property
    def pulled_bytes_max(self) -> int:
        """So much may be on its way here from other nodes at a time: half of the memory."""
        return max(1, self.segment.capacity_bytes // 2)

    # -- allocating ------------------------------------------------------------------------------

    def allocate(
        self,
        process: bytes,
        nbytes: int,
        now: float,
        done: Callable[[Extent | None, Exception | None], None],
    ) -> None:
        """Lease an extent to a process: done(extent, None), perhaps later, or done(None, error)."""
        extent = self.lease_now(process, nbytes)
        if extent is not None:
            done(extent, None)
            return

        def leased(extent: Extent | None, error: Exception | None) -> None:
            done(None if extent is None else self._lease(extent, process), error)

        self.waiting.append(Request(process, nbytes, now, leased))
        self.serve(now)

    def lease_now(self, process: bytes, nbytes: int) -> Extent | None:
        """Lease an extent to a process; None where it would have to wait for one."""
        extent = None if self.waiting else self._take(nbytes, process)
        return None if extent is None else self._lease(extent, process)

    def _lease(self, extent: Extent, process: bytes) -> Extent:
        if not extent.fresh and self._holes and self._has_hole(extent):
            extent = replace(extent, fresh=True)
        self.leased[extent.offset] = (process, extent.nbytes, extent.fresh)
        return extent

    def _take(self, nbytes: int, process: bytes) -> Extent | None:
        """Take an extent, of memory that was used before if there is none to spare for more."""
        extent = self.allocator.allocate(nbytes, may_grow=False, process=process)
        if extent is None:
            self._shortage = self.segment.room.shortage(nbytes, reserves=2)
            if not self._shortage:
                extent = self.allocator.allocate(nbytes, process=process)
        return extent

    def ahead(self, process: bytes, nbytes: int) -> tuple[list[int], list[int]]:
        """Lease extents for what a process is to make next: warm ones, and such as are fresh.

        None where memory is not plentiful. It commits the fresh ones when it needs them.
        """
        warm, fresh = self.spares(process, nbytes), list[int]()
        while len(warm) + len(fresh) < _spares_max(nbytes) and self._is_plentiful():
            extent = self._take(nbytes, process)
            if extent is None:
                break
            is_fresh = extent.fresh or self._has_hole(extent)
            self.leased[extent.offset] = (process, extent.nbytes, is_fresh)
            (fresh if is_fresh else warm).append(extent.offset)
        return warm, fresh

    def _is_plentiful(self) -> bool:
        return not self.waiting and self.allocator.free_bytes * 2 > self.segment.capacity_bytes

    def is_awaited_by(self, process: bytes) -> bool:
        """Return whether a process waits for room in memory, or for values that have to find it."""
        if self._is_plentiful() or not (self.waiting or self.spill.used_bytes):
            return False  # What is brought from elsewhere has room.
        asks = any(request.process == process for request in self.waiting)
        return asks or self.directory.is_being_served(process)

    def spares(self, process: bytes, nbytes: int) -> list[int]:
        """Lease a few more warm extents of the same size: who makes one object makes more.

        None where memory is not plentiful, and never fresh pages, which would cost their commit.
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

    def serve(self, now: float) -> None:
        """Serve waiting requests in order. What does not fit in memory gets an extent on disk.

        To write the oldest objects there in its place would copy each of them twice, and once more
        when it is read.
        """
        while self.waiting:
            request = self.waiting[0]
            extent = self._take(request.nbytes, request.process)
            fits = request.nbytes <= self.segment.capacity_bytes
            if extent is None and fits:
                self._make_room(now)
                if self._may_have_room(request, now):
                    return
            if extent is None:
                extent = self._take_on_disk(request.nbytes, now)
                self._passed_bytes += request.nbytes if extent is not None and fits else 0
            if extent is None and fits and now < request.began + STORE_FULL_WAIT_S:
                return  # The disk is full: somebody may free something yet.
            self.waiting.popleft()
            request.done(extent, None if extent is not None else self._full(request.nbytes))

    def _may_have_room(self, request: Request, now: float) -> bool:
        """Return whether there may be room in memory in a moment."""
        if any(type(command) is FreeExtent for command in self.directory.commands):
            return True
        return not self._asked.all_answered and now < request.began + _ANSWER_S

    def _make_room(self, now: float) -> None:
        """Ask clients for what they do not need, and have others make way: copies and old objects.

        What another node keeps need not be written: it is fetched again. Of the others some are
        written for much that has gone to disk at once, so that what nobody reads does not keep the
        memory for ever.
        """
        leased = [lease for offset, lease in self.leased.items() if offset < ON_DISK]
        wanted = self._wanted_bytes()
        may_give = sum(nbytes for _process, nbytes, _fresh in leased) >= wanted
        if self._asked.is_due(now, (process for process, *_ in leased) if may_give else ()):
            self._ask_clients()
        elif not self._has_copies:
            return  # All was looked at a moment ago.
        stored = [
            (identity, entry)
            for identity, entry in self.directory.stored()
            if entry.offset < ON_DISK
            and entry.offset not in self.pins
            and identity not in self.spilling
        ]
        pinned: dict[bytes, list[bytes]] = {}
        for identity, entry in stored:
            if wanted <= 0:
                break
            if self.directory.drop_copy(identity):
                wanted -= entry.nbytes
            elif entry.pinned and self.directory.is_copy(identity, entry):
                _add(pinned, identity, entry)
        self._has_copies = wanted <= 0
        if pinned:
            self._unpin(self._asked.about(pinned))
        if now >= self._spill_again_at:
            self._write_old(stored)

    def _write_old(self, stored: list[tuple[bytes, Entry]]) -> None:
        """Write some of the oldest objects, for what has gone past them to disk."""
        wanted = self._passed_bytes // _PASSED_SHARE - sum(self.spilling.values())
        pinned: dict[bytes, list[bytes]] = {}
        for identity, entry in stored:
            if wanted < entry.nbytes:
                break
            if entry.copies or entry.offset < 0:
                continue
            if not entry.pinned:
                self._spill(identity, entry.offset, entry.nbytes)
                self._passed_bytes -= entry.nbytes * _PASSED_SHARE
            elif self._asked.was_in_use(identity):
                _add(pinned, identity, entry)
                continue
            else:
                _add(pinned, identity, entry)  # It is written the next time.
            wanted -= entry.nbytes
        if pinned:
            self._unpin(self._asked.about(pinned, is_awaited=False))

    def _wanted_bytes(self) -> int:
        """Return how much the next of those who wait need, so that their waits are one."""
        most = self.segment.capacity_bytes // _ROOM_SHARE
        wanted = self.waiting[0].nbytes
        for request in islice(self.waiting, 1, None):
            if wanted + request.nbytes > most:
                break
            wanted += request.nbytes
        return wanted

    def _take_on_disk(self, nbytes: int, now: float) -> Extent | None:
        """Take an extent on disk; None: there is no room either."""
        if now < self._spill_again_at and self.spill.used_bytes >= self._full_disk_bytes:
            return None  # It was full a moment ago.
        extent = self.disk_room.allocate(nbytes)
        try:
            self.spill.reserve(extent.nbytes)
        except OutOfDiskError as error:
            self._disk_is_full(error)
            self.disk_room.free(extent.offset)
            return None
        self.disk_error = None
        return extent

    def _disk_is_full(self, error: OutOfDiskError) -> None:
        self.disk_error, self._full_disk_bytes = error, self.spill.used_bytes
        self._spill_again_at = time.monotonic() + _DISK_RETRY_S

    def _free(self, offset: int) -> None:
        if offset < ON_DISK:
            self.allocator.free(offset)
            return
        nbytes = self.disk_room.length(offset)
        self.spill.reserve(-nbytes)

        def give_back() -> Callable[[], None]:
            self.segment.disk.free(offset, nbytes)
            return partial(self.disk_room.free, offset)  # From now on it may be another's.

        self._submit(give_back)

    def _full(self, nbytes: int) -> Exception:
        held: dict[str, int] = {}
        for process, extent_bytes, _fresh in self.leased.values():
            name = f"private to or cached by process {process.hex()}"
            held[name] = held.get(name, 0) + extent_bytes
        for _identity, entry in self.directory.stored():
            for process in sorted(entry.pinned):
                name = f"mapped by process {process.hex()}"
                held[name] = held.get(name, 0) + entry.nbytes
        rows = "; ".join(
            f"{name}: {amount} bytes"
            for name, amount in sorted(held.items(), key=lambda row: -row[1])[:8]
        )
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

    # -- giving back -----------------------------------------------------------------------------

    def registered(self, offset: int) -> None:
        """A leased extent holds a sealed object now: it is the node's."""
        _process, nbytes, fresh = self.leased.pop(offset, (b"", 0, False))
        if fresh and self._holes:
            self._fill_holes(offset, nbytes)

    def owns(self, process: bytes, offset: int) -> bool:
        """Return whether this extent is leased to this process."""
        found = self.leased.get(offset)
        return found is not None and found[0] == process

    def freed(self, process: bytes, offsets: list[int]) -> None:
        """FREE: extents that a process gives back; others' are ignored."""
        for offset in offsets:
            if self.owns(process, offset):
                self._take_back(offset)
        self._asked.freed(process)

    def unpinned(self, process: bytes, identities: list[bytes]) -> None:
        """UNPINNED: a process has forgotten where these lie; what else it was asked for it uses."""
        self.directory.unpinned(process, identities)
        self._asked.unpinned(process)

    def free_extent(self, offset: int) -> None:
        """An object's extent is free, as soon as it is not pinned."""
        if offset in self.pins:
            self._free_later.add(offset)
            return
        self.leased.pop(offset, None)
        self._free(offset)

    def pin(self, offset: int) -> None:
        """Keep an extent in place, and out of reuse, until unpin()."""
        self.pins[offset] = self.pins.get(offset, 0) + 1

    def unpin(self, offset: int) -> None:
        """Give one pin() back."""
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
                offsets.update(offset for offset in (entry.offset, *entry.copies) if offset >= 0)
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
        """Free every extent that a dead process had leased, or waits for."""
        self._asked.process_died(process)
        if any(request.process == process for request in self.waiting):
            self.waiting = deque(request for request in self.waiting if request.process != process)
        for offset in [offset for offset, (owner, _, _) in self.leased.items() if owner == process]:
            self._take_back(offset)

    def _take_back(self, offset: int) -> None:
        """Free a leased extent; a fresh one may never have been given memory."""
        _process, nbytes, fresh = self.leased.pop(offset)
        if fresh and offset < ON_DISK:
            self._fill_holes(offset, nbytes)
            self._holes.update(self.segment.holes(offset, nbytes))
        self.free_extent(offset)

    def _fill_holes(self, offset: int, nbytes: int) -> None:
        """All of this extent was committed, or is looked at again."""
        for at in [at for at in self._holes if offset <= at < offset + nbytes]:
            del self._holes[at]

    def _has_hole(self, extent: Extent) -> bool:
        end = extent.offset + extent.nbytes
        return any(
            offset < end and extent.offset < offset + nbytes
            for offset, nbytes in self._holes.items()
        )

    # -- spilling and restoring, in the thread -----------------------------------------------------

    def _spill(self, identity: bytes, offset: int, nbytes: int) -> None:
        self.spilling[identity] = nbytes

        def write() -> Callable[[], None]:
            try:
                file = self.spill.write(identity, self.segment.readable(offset, nbytes))
            except OutOfDiskError as error:
                failure = error  # The name of an except clause is gone after it.

                def failed() -> None:
                    self._disk_is_full(failure)
                    self.spilling.pop(identity, None)

                return failed

            def done() -> None:
                self.disk_error = None
                self.spilling.pop(identity, None)
                if not self.directory.spilled(identity, file):
                    self.spill.delete(file)

            return done

        self._submit(write)

    def restore(self, identity: bytes, now: float, failed: Callable[[Exception], None]) -> None:
        """Bring a spilled object back into memory, then tell those who wait."""
        entry = self.directory.entries.get(identity)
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
                    if not self.directory.restored(identity, extent.offset):
                        self._free(extent.offset)

                return done

            self._submit(read)

        self.allocate(b"", nbytes, now, lambda extent, error: got(self._unlease(extent), error))

    def _unlease(self, extent: Extent | None) -> Extent | None:
        if extent is not None:
            self.leased.pop(extent.offset, None)
        return extent

    def _submit(self, job: Callable[[], Callable[[], None]]) -> None:
        def run() -> None:
            self._done.append(job())
            self._wake()

        self._thread.run(run)

    def settle(self) -> None:
        """Apply what the thread has finished (called by the node after a wake)."""
        while self._done:
            self._done.popleft()()
        # No timer is needed: a request for memory or for statistics wakes the node.
        if self._retained and time.monotonic() >= self._poll_retained_at:
            self._poll_retained_at = time.monotonic() + _RETAINED_POLL_S
            self._poll_retained(*self._retained)

    # -- for people, tests and the end -------------------------------------------------------------

    def statistics(self) -> dict[str, Any]:
        """Return sizes for status and metrics."""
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
        """Stop the thread, delete spill files, unmap."""
        self._thread.close()
        self.segment.stop_prefault()
        self.spill.close()
        self.segment.close()


def _add(pinned: dict[bytes, list[bytes]], identity: bytes, entry: Entry) -> None:
    """Note whom to ask about an object."""
    for process in sorted(entry.pinned):
        pinned.setdefault(process, []).append(identity)


def _spares_max(nbytes: int) -> int:
    return min(_SPARES_MAX, _SPARES_BYTES // nbytes) or int(nbytes <= _SPARE_BYTES_MAX)
