"""A pool of the shared-memory extents that this process may write to.

The extents of dropped objects are reused, because new memory is written at 1 GB/s and warm memory
at 13 GB/s. Requesting an extent takes longer than writing 1 MB, so the pool prefetches spare
extents from the node when it runs out of a size.

An extent is *taken* until it is assigned to an object. It is freed if an exception ends the call
before that.
"""

import contextlib
import sys
from collections.abc import Callable
from functools import partial
from mmap import PAGESIZE
from threading import get_ident
from typing import TYPE_CHECKING

from zray import errors
from zray.client.requests import Request
from zray.interrupts.atomic import atomically
from zray.interrupts.reentrancy import is_within_another_call
from zray.protocol import knobs, messages
from zray.protocol.outcome import ON_DISK

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.rpc import RpcClient
    from zray.client.sender import Sender

_PREFETCH_BYTES_MAX = knobs.tunes(8 << 20)
"""Larger extents are not prefetched, because the node keeps no spares of that size."""
_CACHE_SHARE = knobs.tunes(4)
"""One process's idle extents take at most a quarter of the store."""


class BufferPool:
    """The idle and taken extents of one process."""

    def __init__(self, connection: Connection, sender: Sender, rpc: RpcClient) -> None:
        self._connection = connection
        self._sender = sender
        self._rpc = rpc
        self._capacity_bytes: int = connection.welcome["capacity"]
        self._cache: dict[int, list[int]] = {}
        self._cached_bytes = 0
        self._fresh: set[int] = set()
        """The idle extents whose pages must be committed before the first write."""
        self._taken: dict[int | Request, int] = {}
        """The thread that owns each taken extent and each pending allocation request."""
        self._prefetches: dict[int, Request] = {}
        """The pending prefetches of spare extents, by size."""

    def take_idle(self, nbytes: int) -> tuple[int, int, bool] | None:
        """Take an idle extent like take(), or start a prefetch and return None.

        Unlike take(), this keeps the other extents that the thread has taken.
        """
        size = _round_up_to_page(nbytes)
        if not self._cache.get(size):
            self.collect_prefetches(waits=False)
        with self._connection.lock:
            extent = self._pop(size)
            if extent is None:
                self._prefetch(size)
        return extent

    def take(self, nbytes: int) -> tuple[int, int, bool]:
        """Take an extent, and return its offset, its size and whether it must be committed."""
        size = _round_up_to_page(nbytes)
        connection, thread = self._connection, get_ident()
        if self._taken:
            self.release_taken()
        if size in self._prefetches and not self._cache.get(size):
            self._finish_prefetch(size)
        with connection.lock:
            if connection.session.references.garbage:
                connection.session.references.collect()
            extent = self._pop(size)
            if extent is not None:
                return extent
        request = Request()
        record_request = partial(self._taken.__setitem__, request, thread)
        reply = self._rpc.send(request, messages.Allocate(size), then=record_request)
        offset, extent_bytes, fresh, spares = reply
        with connection.lock:
            cached = self._cache.setdefault(extent_bytes, [])
            atomically(
                partial(cached.extend, spares),
                partial(self._taken.__setitem__, offset, thread),
                partial(self._taken.pop, request, None),
            )
            self._cached_bytes += extent_bytes * len(spares)
        return offset, extent_bytes, fresh

    def _pop(self, size: int) -> tuple[int, int, bool] | None:
        """Take an idle extent. The caller holds the session's lock."""
        offsets = self._cache.get(size)
        if not offsets:
            return None
        self._cached_bytes -= size
        offset = offsets[-1]
        fresh = offset in self._fresh
        atomically(
            partial(self._taken.__setitem__, offset, get_ident()),
            offsets.pop,
            partial(self._fresh.discard, offset),
        )
        if not offsets:
            self._prefetch(size)
        return offset, size, fresh

    def _prefetch(self, extent_bytes: int) -> None:
        if extent_bytes <= _PREFETCH_BYTES_MAX and extent_bytes not in self._prefetches:
            request = Request()
            record_request = partial(self._prefetches.__setitem__, extent_bytes, request)
            rpc = self._rpc
            rpc.queue.prefetch(request, messages.Spares(extent_bytes), then=record_request)

    def _finish_prefetch(self, extent_bytes: int) -> None:
        """Wait for the prefetch of this size, and add its extents to the pool."""
        request, rpc = self._prefetches.get(extent_bytes), self._rpc
        if request is None or rpc.queue.is_unsent(request):
            return  # The caller sends ALLOCATE, whose reply includes spares.
        try:
            warm, fresh = rpc.await_reply(request)
        except errors.ZrayError:
            self._prefetches.pop(extent_bytes, None)  # Raise once; the next call asks again.
            raise
        with self._connection.lock:
            if self._prefetches.get(extent_bytes) is request:  # Another thread may have been first.
                atomically(
                    partial(self._fresh.update, fresh),
                    partial(self._cache.setdefault(extent_bytes, []).extend, (*fresh, *warm)),
                    partial(self._prefetches.pop, extent_bytes),
                )
                self._cached_bytes += extent_bytes * (len(warm) + len(fresh))

    def assign_step(self, offset: int) -> Callable[[], object]:
        """Return the atomic step (a C function) that marks a taken extent as assigned."""
        return partial(self._taken.pop, offset, None)

    def release_taken(self) -> None:
        """Free the extents that this thread has taken and not assigned, after an exception."""
        this_thread = get_ident()
        unassigned = [taken for taken, thread in list(self._taken.items()) if thread == this_thread]
        if not unassigned or is_within_another_call(sys._getframe(1)):
            return  # A finalizer must not free the extents of the call that it interrupted.
        offsets: list[int] = []
        for taken in unassigned:
            if isinstance(taken, int):
                offsets.append(taken)
            elif taken.reply is not None:
                with contextlib.suppress(errors.ObjectStoreFullError):
                    offset, _extent_bytes, _fresh, spares = taken.value()
                    offsets += [offset, *spares]
        resolved = [
            taken for taken in unassigned if isinstance(taken, int) or taken.reply is not None
        ]
        forget = [partial(self._taken.pop, taken, None) for taken in resolved]
        if not offsets:
            atomically(*forget)
            return
        with self._connection.lock:
            self._connection.session.outbox.call(messages.Free(offsets), then=forget)
        self._sender.flush()

    def recycle(self, offset: int, extent_bytes: int, forget: Callable[[], object]) -> None:
        """Pool the extent of a dropped private object, or free it if the pool is full.

        `forget` is a C function that runs atomically with that. The caller holds the session's
        lock.
        """
        if (
            offset >= ON_DISK
            or self._cached_bytes + extent_bytes > self._capacity_bytes // _CACHE_SHARE
        ):
            self._connection.session.outbox.call(messages.Free([offset]), then=(forget,))
            return
        atomically(partial(self._cache.setdefault(extent_bytes, []).append, offset), forget)
        self._cached_bytes += extent_bytes

    def collect_prefetches(self, *, waits: bool = True) -> None:
        """Add the prefetched extents to the pool, so that free_idle() includes them."""
        self._rpc.read_replies(self._prefetches.values(), waits=waits)
        for extent_bytes, request in list(self._prefetches.items()):
            if request.reply is not None:
                self._finish_prefetch(extent_bytes)

    def free_idle(self) -> None:
        """Free all idle extents under memory pressure. The caller holds the session's lock."""
        offsets = [offset for group in self._cache.values() for offset in group]
        self._cache.clear()
        self._fresh.clear()
        self._cached_bytes = 0
        if offsets:
            self._connection.session.outbox.call(messages.Free(offsets))


def _round_up_to_page(nbytes: int) -> int:
    return (nbytes + PAGESIZE - 1) // PAGESIZE * PAGESIZE
