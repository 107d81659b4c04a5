"""The sending side of object transfer: decides which chunk to send to which reader.

A reader is a pull of another node. If the local copy is complete, the reader gets the chunks that
it requests. If the copy is still being pulled, the reader is told which chunks are present, and is
notified of each new one. Nodes are served round-robin, one chunk at a time, and each node's readers
in order of priority. A chunk's memory stays valid until ZeroMQ has released it, whatever happens to
the object.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from zray.protocol import knobs
from zray.protocol.ids import ObjectId
from zray.protocol.purposes import PULLED, Purpose
from zray.protocol.transfer_messages import (
    CHUNK_BYTES,
    Ask,
    Gone,
    Have,
    chunk_count,
    chunk_span,
    runs_of,
)

from .commands import MAIN, Command, FreeExtent, Lane, Locate, Peer, Send, SendChunk, Unpin
from .copies import Copy, Reader
from .lanes import OutboundLanes

SEND_BYTES = knobs.waits(4 * CHUNK_BYTES)
"""The limit on the data that ZeroMQ holds for one node: enough to keep the connection busy, and
little enough to be fair to other nodes. With many lanes, the limit is two chunks for each."""

READER_IDLE_S = 10.0
"""A reader that has requested nothing for this long is dropped. A new request recreates it."""


class Outgoing:
    """The sending state for one node."""

    __slots__ = ("in_flight_bytes", "limit_bytes", "peer", "ready")

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.in_flight_bytes = 0
        self.limit_bytes = SEND_BYTES
        self.ready: tuple[OrderedDict[int, Reader], ...] = tuple(OrderedDict() for _ in PULLED)
        """The readers that have chunks to send: one round-robin queue for each priority."""

    @property
    def can_send(self) -> bool:
        return self.in_flight_bytes < self.limit_bytes and any(self.ready)


class _Sending(NamedTuple):
    """A chunk that ZeroMQ has not released yet."""

    copy: Copy
    outgoing: Outgoing
    nbytes: int
    lane: Lane


class PushManager:
    """All readers of one node. TransferManager documents the methods that it delegates here.

    Args:
        is_pulling: returns whether this node is pulling an object itself.
    """

    def __init__(
        self,
        emit: Callable[[Command], None],
        is_pulling: Callable[[ObjectId], bool],
        lanes: OutboundLanes,
    ) -> None:
        self.readers: dict[tuple[Peer, int], Reader] = {}
        self.copies: dict[ObjectId, Copy] = {}
        """The copies that can be served: those that the node has pinned or is pulling."""
        self.outgoing: dict[Peer, Outgoing] = {}
        self._pinned: set[ObjectId] = set()
        self._sends: dict[int, _Sending] = {}
        self._detached: dict[ObjectId, dict[tuple[Peer, int], Reader]] = {}
        """The readers that have no copy yet, by object."""
        self._locating: set[ObjectId] = set()
        self._next_serial = 1
        self._to_notify: dict[tuple[Peer, int], Reader] = {}
        """The readers to which flush() sends a HAVE."""
        self._send_order: OrderedDict[Peer, Outgoing] = OrderedDict()
        """The round-robin queue of the nodes that a chunk can be sent to."""
        self._lanes = lanes
        self._emit = emit
        self._is_pulling = is_pulling

    # -- messages from readers -------------------------------------------------------------------

    def on_request(self, peer: Peer, request: Ask, now: float) -> None:
        """Handle ASK, which creates a reader or requests more chunks."""
        key = peer, request.pull
        reader = self.readers.get(key)
        if reader is None:
            reader = self.readers[key] = Reader(peer, request)
            self._attach(reader)
        elif reader.copy is None:
            # The reader is retrying after a timeout. Reply, so that it can use other sources.
            self._refuse_all(reader)
        if request.priority != reader.priority:
            self._unmark_ready(reader)
            reader.priority = Purpose(request.priority)
        reader.last_request_at = now
        for chunk in request.overdue:
            self._lanes.failed(reader.sent_on.get(chunk, MAIN), now)
        self._lanes.on_offer(peer, request.lanes, request.ticket, now)
        if reader.copy is not None and reader.copy.nbytes != request.nbytes:
            self._reject(reader, f"its copy has {reader.copy.nbytes} bytes, not {request.nbytes}")
            return
        self._queue(reader, request.chunks)
        if not request.chunks and reader.copy is not None and reader.copy.present is None:
            reader.gained = list(range(reader.copy.count))
            self._to_notify[key] = reader

    def _attach(self, reader: Reader) -> None:
        """Attach a new reader to its copy, or make it wait for one."""
        key = reader.peer, reader.number
        copy = self.copies.get(reader.object)
        if copy is not None:
            copy.readers[key] = reader
            reader.copy = copy
            return
        self._detached.setdefault(reader.object, {})[key] = reader
        if self._is_pulling(reader.object):
            reader.is_subscribed = True
            self._to_notify[key] = reader
        elif reader.object not in self._locating:
            self._locating.add(reader.object)
            self._emit(Locate(reader.object, reader.nbytes))

    def _queue(self, reader: Reader, chunks: list[int]) -> None:
        copy = reader.copy
        present = copy.present if copy is not None else None
        if present is not None and not reader.is_subscribed:
            reader.is_subscribed = True
            reader.gained = list(present)
            self._to_notify[reader.peer, reader.number] = reader
        for chunk in chunks:
            if reader.is_subscribed and (
                copy is None or (present is not None and chunk not in present)
            ):
                reader.refused.append(chunk)
                self._to_notify[reader.peer, reader.number] = reader
            else:
                reader.queue[chunk] = None
        if copy is not None and reader.queue:
            self._mark_ready(reader)

    def _refuse_all(self, reader: Reader) -> None:
        reader.refused.extend(reader.queue)
        reader.queue.clear()
        reader.is_subscribed = True
        self._to_notify[reader.peer, reader.number] = reader

    def on_drop(self, peer: Peer, number: int) -> None:
        """Handle DROP."""
        reader = self.readers.get((peer, number))
        if reader is not None:
            self._remove_reader(reader)

    def node_died(self, peer: Peer) -> None:
        """Drop all readers of a node. Its chunks in flight are still released through sent()."""
        for reader in [reader for key, reader in self.readers.items() if key[0] == peer]:
            self._remove_reader(reader)
        self.outgoing.pop(peer, None)
        self._send_order.pop(peer, None)
        self._lanes.node_died(peer)

    def _remove_reader(self, reader: Reader) -> None:
        key = reader.peer, reader.number
        del self.readers[key]
        self._to_notify.pop(key, None)
        self._unmark_ready(reader)
        reader.queue.clear()
        copy, reader.copy = reader.copy, None
        if copy is not None:
            del copy.readers[key]
            self.release_if_unused(copy)
            return
        detached = self._detached[reader.object]
        del detached[key]
        if not detached:
            del self._detached[reader.object]

    def _reject(self, reader: Reader, reason: str) -> None:
        self._remove_reader(reader)
        self._emit(Send(reader.peer, Gone(reader.number, reason)))

    # -- copies ----------------------------------------------------------------------------------

    def located(self, object_id: ObjectId, offset: int, nbytes: int) -> None:
        """Serve an object from the extent that the node has pinned."""
        self._locating.discard(object_id)
        if object_id not in self._detached or object_id in self.copies:
            # The readers are gone, or the object is being pulled and is served from that copy.
            self._emit(Unpin(object_id, offset))
            return
        self._pinned.add(object_id)
        self.add_copy(Copy(object_id, offset, nbytes, chunk_count(nbytes), complete=True))

    def absent(self, object_id: ObjectId, reason: str) -> None:
        """Tell the waiting readers that this node does not have the object."""
        self._locating.discard(object_id)
        is_pulled = self._is_pulling(object_id)
        for reader in list(self._detached.get(object_id, {}).values()):
            if is_pulled:
                self._refuse_all(reader)  # It is notified when chunks arrive.
            else:
                self._reject(reader, reason)

    def add_copy(self, copy: Copy) -> None:
        """Start to serve a copy, and attach the readers that waited for it."""
        before = self.copies.get(copy.object)
        assert before is None or before.object in self._pinned
        if before is not None:
            return  # The readers keep using the pinned, complete copy.
        self.copies[copy.object] = copy
        for key, reader in self._detached.pop(copy.object, {}).items():
            reader.copy = copy
            copy.readers[key] = reader
            if copy.nbytes != reader.nbytes:
                self._reject(reader, f"its copy has {copy.nbytes} bytes, not {reader.nbytes}")
                continue
            chunks = list(reader.queue)
            reader.queue.clear()
            self._queue(reader, chunks)
            if copy.present is None and reader.is_subscribed:
                reader.gained = list(range(copy.count))
                self._to_notify[key] = reader

    def chunk_arrived(self, copy: Copy, chunk: int) -> None:
        """Notify a copy's readers that a chunk has arrived."""
        for key, reader in copy.readers.items():
            reader.gained.append(chunk)
            self._to_notify[key] = reader

    def copy_completed(self, copy: Copy) -> bool:
        """Mark a copy as complete. Return whether it is still being served, and so is pinned."""
        copy.present = None
        if self.copies.get(copy.object) is not copy:
            return False
        if copy.readers or copy.sending:
            self._pinned.add(copy.object)
            return True
        del self.copies[copy.object]
        return False

    def copy_failed(self, copy: Copy, reason: str) -> None:
        """Stop serving a copy whose pull has failed."""
        if self.copies.get(copy.object) is copy:
            del self.copies[copy.object]
        for reader in list(copy.readers.values()):
            self._reject(reader, f"its own pull failed: {reason}")
        copy.closed = True
        self.release_if_unused(copy)

    def pull_ended(self, object_id: ObjectId) -> None:
        """Drop the readers that waited for a pull which ended before it had an extent."""
        for reader in list(self._detached.get(object_id, {}).values()):
            if object_id not in self._locating:
                self._reject(reader, "its own pull has ended")

    def release_if_unused(self, copy: Copy) -> None:
        """Free or unpin a copy if it has no readers and no chunk is being sent or written."""
        if copy.readers or copy.sending or copy.writing:
            return
        if copy.closed:
            self._emit(FreeExtent(copy.offset))
        elif copy.object in self._pinned and self.copies.get(copy.object) is copy:
            self._pinned.discard(copy.object)
            del self.copies[copy.object]
            self._emit(Unpin(copy.object, copy.offset))

    # -- sending ---------------------------------------------------------------------------------

    def _mark_ready(self, reader: Reader) -> None:
        outgoing = self.outgoing.get(reader.peer)
        if outgoing is None:
            outgoing = self.outgoing[reader.peer] = Outgoing(reader.peer)
        outgoing.ready[reader.priority][reader.number] = reader
        self._schedule(outgoing)

    def _unmark_ready(self, reader: Reader) -> None:
        outgoing = self.outgoing.get(reader.peer)
        if outgoing is not None:
            outgoing.ready[reader.priority].pop(reader.number, None)
            self._schedule(outgoing)

    def _schedule(self, outgoing: Outgoing) -> None:
        """Update a node's place in the round-robin queue, and forget the node if it is idle."""
        peer = outgoing.peer
        outgoing.limit_bytes = max(SEND_BYTES, 2 * CHUNK_BYTES * self._lanes.count(peer))
        if outgoing.can_send:
            self._send_order[peer] = outgoing
            return
        self._send_order.pop(peer, None)
        if not outgoing.in_flight_bytes:
            del self.outgoing[peer]

    def flush(self) -> None:
        """Send the pending HAVE messages, and then chunks to each node in turn."""
        to_notify, self._to_notify = self._to_notify, {}
        for reader in to_notify.values():
            have = Have(reader.number, runs_of(reader.refused), runs_of(reader.gained))
            self._emit(Send(reader.peer, have))
            reader.refused, reader.gained = [], []
        while self._send_order:
            peer, outgoing = self._send_order.popitem(last=False)
            self._send_one(peer, outgoing)
            self._schedule(outgoing)

    def _send_one(self, peer: Peer, outgoing: Outgoing) -> None:
        ready = next(ready for ready in outgoing.ready if ready)
        number, reader = ready.popitem(last=False)
        copy = reader.copy
        assert copy is not None
        chunk = next(iter(reader.queue))
        del reader.queue[chunk]
        if reader.queue:
            ready[number] = reader
        start, nbytes = chunk_span(copy.nbytes, chunk)
        serial = self._next_serial
        self._next_serial += 1
        lane = MAIN if chunk in reader.sent_on else self._lanes.choose(peer)
        if lane != MAIN:
            reader.sent_on[chunk] = lane
        self._sends[serial] = _Sending(copy, outgoing, nbytes, lane)
        copy.sending += 1
        outgoing.in_flight_bytes += nbytes
        self._emit(SendChunk(peer, number, chunk, copy.offset + start, nbytes, serial, lane))

    def sent(self, serial: int) -> None:
        """Record that ZeroMQ has released a chunk, because it was sent or its receiver is gone."""
        copy, outgoing, nbytes, lane = self._sends.pop(serial)
        if outgoing.in_flight_bytes >= outgoing.limit_bytes:
            knobs.reached("SEND_BYTES")
        outgoing.in_flight_bytes -= nbytes
        copy.sending -= 1
        self._lanes.released(lane)
        self.release_if_unused(copy)
        if self.outgoing.get(outgoing.peer) is outgoing:  # Otherwise, the node has died.
            self._schedule(outgoing)

    # -- timeouts --------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Drop the readers whose DROP was lost with a connection."""
        for reader in list(self.readers.values()):
            if now - reader.last_request_at >= READER_IDLE_S and not reader.queue:
                self._remove_reader(reader)

    def check(self) -> None:
        """Assert that the readers, the copies and the queues are consistent."""
        for key, reader in self.readers.items():
            assert key == (reader.peer, reader.number)
            if reader.copy is None:
                assert self._detached[reader.object][key] is reader
                assert reader.object in self._locating or self._is_pulling(reader.object)
            else:
                assert reader.copy.readers[key] is reader
                assert not reader.copy.closed
                ready = self.outgoing[reader.peer].ready if reader.queue else ()
                assert not reader.queue or reader.number in ready[reader.priority]
        assert all(self._detached.values())
        for object_id, copy in self.copies.items():
            assert copy.object == object_id
            assert not copy.closed
            assert copy.present is not None or object_id in self._pinned
        assert self._pinned <= self.copies.keys()
        for object_id in self._pinned:
            copy = self.copies[object_id]
            assert copy.readers or copy.sending, "a pinned copy has no readers"
        in_flight: dict[int, int] = {}
        for copy, outgoing, nbytes, _lane in self._sends.values():
            assert copy.sending > 0
            in_flight[id(outgoing)] = in_flight.get(id(outgoing), 0) + nbytes
        for peer, outgoing in self.outgoing.items():
            assert outgoing.can_send == (peer in self._send_order), "the queue is out of date"
            assert outgoing.in_flight_bytes == in_flight.get(id(outgoing), 0)
