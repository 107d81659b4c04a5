"""A slab: one shared object that holds the mid-sized arguments of many calls.

An object of its own costs each call three messages to the node. A slab costs them once: the caller
appends each call's arguments, and a worker pins the slab and copies its part out.

Only a node that is not part of a cluster uses slabs. Another node would copy a slab while the
caller still appends to it, and would copy all of it for the sake of one call.
"""

import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.errors import ObjectStoreFullError
from zray.protocol.arguments import StoredValues
from zray.protocol.limits import RELEASE_DELAY_S, SLAB_BYTES, SLAB_PART_BYTES_MAX
from zray.refs import ObjectRef
from zray.serialization import blob

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_STORE_SHARE = 64
"""An open slab cannot be spilled, so it takes at most this fraction of the store."""


def share_extent(client: CoreWorker, offset: int, extent_bytes: int, nbytes: int) -> ObjectRef[Any]:
    """Register an extent as a shared object. The caller holds the session's lock."""
    number = client.session.tasks.take_numbers()
    holder: ObjectRef[Any] = ObjectRef(client, number)
    client.objects.adopt(number, offset, extent_bytes, nbytes)
    client.session.references.share(number)
    return holder


class Slab:
    """The slab that one process is filling."""

    def __init__(self, client: CoreWorker) -> None:
        self._client = client
        self._capacity = min(SLAB_BYTES, client.objects.capacity_bytes // _STORE_SHARE)
        self._holder: ObjectRef[Any] | None = None
        self._view = memoryview(b"")
        self._used = 0
        self._unpin: Callable[[], None] = lambda: None
        self._last_check = (0.0, 0)
        """The time of the last close_if_unused(), and the bytes that were used then."""

    def write(self, encoded: blob.Encoded) -> tuple[StoredValues, ObjectRef[Any]] | None:
        """Append values; return their location and a reference, or None if they do not fit."""
        client, nbytes = self._client, encoded.nbytes
        if nbytes > min(SLAB_PART_BYTES_MAX, self._capacity // 4):
            return None
        while True:
            with client.lock:
                holder, start = self._holder, self._used
                if holder is not None and start + nbytes <= self._capacity:
                    self._used = start + nbytes + -nbytes % blob.ALIGNMENT_BYTES
                    blob.write_into(encoded, self._view[start : start + nbytes])
                    location = client.results[holder.key]
                    return StoredValues(holder.id, location, start, nbytes), holder
            if not self._open_next():
                return None

    def _open_next(self) -> bool:
        client = self._client
        try:
            writable = client.objects.segment.writable
            extent = client.objects.reserve(self._capacity)
            if extent is None:
                return False
            view = writable(extent[0], self._capacity)
        except ObjectStoreFullError:
            client.objects.extents.release_taken()
            return False  # The arguments may still fit into a message or a smaller extent.
        with client.lock:
            self._close()
            holder = share_extent(client, *extent, self._capacity)
            # An open view keeps the node from moving the slab while this process writes to it.
            self._unpin = client.session.references.view_opened(holder.key)
            self._view, self._used = view, 0
            self._holder = holder
        return True

    def close(self) -> None:
        """Drop the open slab, whose view would keep the store mapped after the session ends."""
        with self._client.lock:
            self._close()

    def _close(self) -> None:
        self._holder = None
        self._unpin()
        self._view = memoryview(b"")

    def close_if_unused(self, now: float) -> None:
        """Free the slab if it has been idle for a while and no pending call refers to it.

        A slab with pending calls stays open, so that a slow producer does not start a new one for
        each call of a long backlog.
        """
        checked_at, used = self._last_check
        if not self._view or now - checked_at < RELEASE_DELAY_S / 2:
            return
        with self._client.lock:
            self._last_check = (now, self._used)
            if used == self._used and self._holder is not None:
                weak_holder = weakref.ref(self._holder)
                self._holder = None
                self._holder = weak_holder()
            if self._holder is None:
                self._close()
