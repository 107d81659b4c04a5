"""Handles the node's requests to release store memory and leased workers."""

import gc
import threading
import time
from typing import TYPE_CHECKING

from zray.protocol import knobs, messages

if TYPE_CHECKING:
    from zray.client.connection import Connection
    from zray.client.receiver import Receiver
    from zray.client.sender import Sender
    from zray.client.store_client import StoreClient
    from zray.client.timers import Timers

_UNPIN_READS_MAX = knobs.tunes(64)
"""The number of messages that are read before the reply to UNPIN."""
_BUSY_S = 0.0005
"""A process that has flushed within this time will want its lease again in a moment."""
_GC_PAUSE_S = 0.5
_GC_PAUSE_FACTOR = 50
"""A collection stops all Python threads, so it may take at most 2 % of the time."""


class Reclaimer:
    """The handlers run in the I/O thread."""

    def __init__(
        self,
        connection: Connection,
        timers: Timers,
        sender: Sender,
        receiver: Receiver,
        *,
        objects: StoreClient,
    ) -> None:
        self._connection, self._objects = connection, objects
        self._timers, self._sender, self._receiver = timers, sender, receiver
        self._collecting = threading.Lock()
        self._next_collection_at = 0.0
        connection.control_handlers |= {
            messages.Unpin: self._unpin,
            messages.ReclaimStore: self._free_memory,
            messages.RevokeLease: self._revoke_lease,
        }

    def _unpin(self, message: messages.Unpin) -> None:
        self._objects.cached_views.clear()
        # The loser of two speculative attempts may have sent its result while no thread was
        # reading.
        self._receiver.read_pending(_UNPIN_READS_MAX)
        with self._connection.lock:
            self._connection.session.references.collect()
            unpinned = self._connection.session.references.unpin(message.objects)
            self._connection.session.outbox.call(messages.Unpinned(unpinned))
        self._sender.flush()

    def _revoke_lease(self, message: messages.RevokeLease) -> None:
        with self._connection.lock:
            busy = time.monotonic() - self._timers.flush_began < _BUSY_S
            self._connection.session.tasks.leases.on_revoked(message.worker, busy=busy)
        self._timers.session_changed()
        self._sender.flush()

    def _free_memory(self, _message: messages.ReclaimStore) -> None:
        """Free idle extents, and collect the reference cycles that may keep objects alive.

        Python collects cycles by the number of new objects, and a gigabyte array counts as one. The
        collection gets a thread of its own, because finalizers are user code.
        """
        self._objects.release_memory()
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
            self._timers.arm()  # References may have been dropped.
        finally:
            self._collecting.release()
