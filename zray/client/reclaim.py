"""Handles the node's requests to release store memory and leased workers."""

from __future__ import annotations

import gc
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zray.protocol import messages

if TYPE_CHECKING:
    from zray.client.parts import Client

_UNPIN_READS_MAX = 64
_BUSY_S = 0.0005
"""A process that has flushed within this time will want its lease again in a moment."""
_GC_PAUSE_S = 0.5
_GC_PAUSE_FACTOR = 50
"""A collection stops all Python threads, so it may take at most 2 % of the time."""


class Reclaimer:
    """The handlers run in the I/O thread."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._collecting = threading.Lock()
        self._next_collection_at = 0.0

    def handlers(self) -> dict[type[messages.Control], Callable[[Any], None]]:
        """Return the handlers for the control channel, by message kind."""
        return {
            messages.Unpin: self._unpin,
            messages.ReclaimStore: self._free_memory,
            messages.RevokeLease: self._revoke_lease,
        }

    def _unpin(self, message: messages.Unpin) -> None:
        client = self._client
        client.objects.cached_views.clear()
        # The loser of two speculative attempts may have sent its result while no thread was
        # reading.
        client.receiver.read_pending(_UNPIN_READS_MAX)
        with client.lock:
            client.session.references.collect()
            unpinned = client.session.references.unpin(message.objects)
            client.session.outbox.call(messages.Unpinned(unpinned))
        client.sender.flush()

    def _revoke_lease(self, message: messages.RevokeLease) -> None:
        client = self._client
        with client.lock:
            busy = time.monotonic() - client.timers.flush_began < _BUSY_S
            client.session.tasks.leases.on_revoked(message.worker, busy=busy)
        client.timers.session_changed()
        client.sender.flush()

    def _free_memory(self, _message: messages.ReclaimStore) -> None:
        """Free idle extents, and collect the reference cycles that may keep objects alive.

        Python collects cycles by the number of new objects, and a gigabyte array counts as one. The
        collection gets a thread of its own, because finalizers are user code.
        """
        self._client.objects.release_memory()
        if time.monotonic() < self._next_collection_at or not self._collecting.acquire(False):
            return
        try:
            threading.Thread(target=self._collect, name="zray-cycles", daemon=True).start()
        except RuntimeError:  # No thread can start now. The node asks again while memory is short.
            self._collecting.release()

    def _collect(self) -> None:
        try:
            began = time.monotonic()
            gc.collect()
            ended = time.monotonic()
            self._next_collection_at = ended + max(_GC_PAUSE_S, _GC_PAUSE_FACTOR * (ended - began))
            self._client.timers.arm()  # References may have been dropped.
        finally:
            self._collecting.release()
