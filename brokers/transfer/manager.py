"""The transfer manager: chunked pull transfer of objects, with credit-based backpressure.

A large object must reach many nodes without delaying control messages, overrunning the receiver, or
making its first holder send it once for each receiver. Objects therefore move in 1 MiB chunks over
a separate bulk port, and only on the receiver's request. pull_manager.py is the receiving side and
push_manager.py the sending side. Both are pure state machines.

A pull goes through these steps:

1. Request. The owner node supplies the sources: at least one with a complete copy, and any that are
   still pulling. All requests for one object share one pull.
2. Admission. Pulls start in order of priority (get, argument, prefetch) within a memory budget. A
   get or an argument preempts prefetches, which start over later.
3. Allocation. The node provides an extent, and each received chunk is copied into it.
4. Transfer. The puller requests chunks (ASK) from several sources in parallel.

Backpressure. Each source has a window of 8 MiB of credit, shared by all pulls. A request uses
credit, and the chunk's arrival returns it, so a slow receiver or a slow source limits only its own
traffic. The sender, in turn, hands ZeroMQ at most 4 MiB for each node, and serves the nodes
round-robin. Both limits grow with the number of lanes (lanes.py).

Broadcast. As in BitTorrent, a node serves the chunks that it has while it is still pulling, and
announces new ones (HAVE). Pullers request chunks in different orders, and prefer each other to a
complete source. The first holder therefore sends the object little more than once.

Invariants. Every pull ends in exactly one Arrived or Failed. Its extent either passes to the node
with Arrived, or is returned with FreeExtent once nothing sends or writes it. An extent that the
node supplies for Locate stays pinned until Unpin. A chunk that has arrived is never written again,
because it may be being forwarded.

Failures. If a source dies, refuses or sends a bad chunk, only its outstanding chunks are requested
from the others. A silent source is asked again every 2 s, and dropped after five retries. A pull
fails when no source is left or no chunk has arrived for too long, and the object directory then
decides whether to retry it. A complete source is merely slow, and is kept, while it delivers chunks
of other pulls, or while it shares the peer link with sources that deliver.
"""

from collections.abc import Iterable

from zray.protocol.ids import ObjectId
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import Ask, Chunk, Drop, Gone, Have, TransferMessage, chunks_of

from .commands import Command, Peer
from .copies import Copy
from .lanes import LaneOffers, LaneTerms, OutboundLanes
from .pull_manager import WINDOW_BYTES, PullManager
from .push_manager import PushManager

LINK_PATIENCE_S = 60.0
"""A source that sends over the peer link is kept until no chunk has arrived for this long."""

TICK_S = 0.5
"""The interval at which tick() must be called while a transfer is in progress."""


class TransferManager:
    """All transfers of one node. Times are in seconds of a monotonic clock.

    Args:
        name: this node's name among bulk peers.
        budget_bytes: the limit on the total size of the objects that are pulled at once. A larger
            object is pulled alone.
        window_bytes: the limit on the outstanding requests to one source.
        lane_count: this node's transfer_lanes.
    """

    def __init__(
        self,
        name: Peer,
        budget_bytes: int,
        *,
        window_bytes: int = WINDOW_BYTES,
        lane_count: int = 1,
    ) -> None:
        self._commands: list[Command] = []
        self._delivering: set[Peer] = set()
        """The sources of the chunks since the last tick."""
        self._progress_at = 0.0
        """When the last chunk arrived, or when pulling began after a pause."""
        emit = self._commands.append
        self._terms: dict[Peer, LaneTerms] = {}
        self.offers = LaneOffers(self._terms, lane_count)
        self.lanes = OutboundLanes(self._terms, lane_count, emit)
        self.pushes = PushManager(emit, self.is_pulling, self.lanes)
        self.pulls = PullManager(
            name, budget_bytes, window_bytes, emit=emit, serving=self.pushes, offers=self.offers
        )

    @property
    def idle(self) -> bool:
        """Return whether no timeout is pending, so that tick() may be skipped."""
        return not (
            self.pulls.by_number or self.pushes.readers or self.offers.offers or self.lanes.routes
        )

    def is_pulling(self, object_id: ObjectId) -> bool:
        """Return whether this object is being pulled or is queued for a pull."""
        return object_id in self.pulls.by_object

    def take_commands(self, now: float) -> list[Command]:
        """Return the pending commands in order. Call this after every batch of events."""
        self.pulls.admit(now)
        self.pulls.flush(now)
        self.pushes.flush()
        commands = self._commands.copy()
        self._commands.clear()  # Both sides hold this list's append method.
        return commands

    # -- calls from the node ---------------------------------------------------------------------

    def pull(
        self,
        object_id: ObjectId,
        nbytes: int,
        sources: Iterable[Peer],
        priority: Purpose,
        now: float,
    ) -> None:
        """Pull an object. A repeated call adds sources and may raise the priority.

        Args:
            nbytes: the size of the object, at least 1.
            sources: the nodes that have the object or are pulling it.
        """
        if nbytes < 1:
            raise ValueError(f"an object of {nbytes} bytes cannot be pulled")
        if not self.pulls.by_number:
            self._progress_at = now
        self.pulls.pull(object_id, nbytes, sources, priority, now)

    def cancel(self, object_id: ObjectId) -> None:
        """Cancel a pull. It ends in Failed, unless it has already completed."""
        self.pulls.cancel(object_id)

    def allocated(self, pull: int, offset: int, fresh: bool, now: float) -> None:
        """Reply to Allocate. The pages of a `fresh` extent must be committed before use."""
        self.pulls.allocated(pull, offset, fresh, now)

    def refused(self, pull: int, reason: str) -> None:
        """Reply to Allocate that there is no space."""
        self.pulls.refused(pull, reason)

    def located(self, object_id: ObjectId, offset: int, nbytes: int) -> None:
        """Reply to Locate that the complete object is here, and is pinned until Unpin."""
        self.pushes.located(object_id, offset, nbytes)

    def absent(self, object_id: ObjectId, reason: str) -> None:
        """Reply to Locate that the object is not here."""
        self.pushes.absent(object_id, reason)

    def node_joined(self, peer: Peer, terms: LaneTerms) -> None:
        """Allow lanes to and from a node."""
        if terms.count_max:
            self._terms[peer] = terms

    def node_died(self, peer: Peer) -> None:
        """Stop pulling from and sending to a node."""
        self.pulls.node_died(peer)
        self.pushes.node_died(peer)
        self.offers.offers.pop(peer, None)
        self._terms.pop(peer, None)

    # -- calls from the transfer thread ----------------------------------------------------------

    def received(
        self, peer: Peer, message: TransferMessage, now: float, *, is_source: bool = True
    ) -> None:
        """Handle a message other than CHUNK. ``is_source`` allows pulling from the sender."""
        match message:
            case Ask():
                if is_source:
                    self.pulls.add_requester_as_source(peer, message.object, now)
                self.pushes.on_request(peer, message, now)
            case Have(pull, refused, gained):
                self.pulls.on_have(peer, pull, chunks_of(refused), chunks_of(gained), now)
            case Gone(pull, reason):
                self.pulls.source_failed(peer, pull, reason)
            case Drop(pull):
                self.pushes.on_drop(peer, pull)
            case Chunk():
                raise TypeError(
                    "pass a chunk to destination(), then to chunk_received() or bad_chunk()"
                )

    def is_source(self, peer: Peer, pull: int) -> bool:
        """Return whether a pull is in progress, and has sent a request to this node."""
        found = self.pulls.by_number.get(pull)
        return found is not None and peer in found.links and found.links[peer].contacted

    def destination(self, pull: int, chunk: int) -> tuple[int, int, bool] | None:
        """Return (offset, bytes, fresh) for an incoming chunk, or None to discard it."""
        return self.pulls.destination(pull, chunk)

    def write_started(self, pull: int, chunk: int) -> Copy:
        """Reserve the place that destination() has returned, until write_ended()."""
        copy = self.pulls.by_number[pull].copy
        assert copy is not None
        copy.writing.add(chunk)
        return copy

    def write_ended(self, copy: Copy, chunk: int) -> None:
        """End a reservation. Call chunk_received() or commit_failed() next."""
        copy.writing.remove(chunk)
        if copy.closed:
            self.pushes.release_if_unused(copy)

    def chunk_received(self, peer: Peer, pull: int, chunk: int, now: float) -> None:
        """Record that a chunk was written or discarded, as destination() directed."""
        self._delivering.add(peer)
        self._progress_at = now
        self.pulls.chunk_received(peer, pull, chunk, now)

    def bad_chunk(self, peer: Peer, pull: int, reason: str) -> None:
        """Drop a source that has sent an invalid chunk for this pull."""
        self.pulls.source_failed(peer, pull, reason, notify=True)

    def commit_failed(self, pull: int, reason: str) -> None:
        """Fail a pull whose extent could not be committed."""
        self.pulls.commit_failed(pull, reason)

    def sent(self, serial: int) -> None:
        """Record that ZeroMQ has released the data of the SendChunk with this serial number."""
        self.pushes.sent(serial)

    def tick(self, now: float, on_link: Iterable[Peer] = ()) -> None:
        """Apply timeouts. ``on_link`` names the peers whose messages take the peer link."""
        if now - self._progress_at < LINK_PATIENCE_S:
            self._delivering.update(on_link)
        self.pulls.tick(now, slow=self._delivering)
        self._delivering.clear()
        self.pushes.tick(now)
        self.offers.tick(now)
        self.lanes.tick(now)

    def check(self) -> None:
        """Assert the invariants of both sides."""
        self.pulls.check()
        self.pushes.check()
        self.lanes.check()
        for pull in self.pulls.by_number.values():
            copy = self.pushes.copies.get(pull.object)
            assert pull.copy is None or copy is not None, "a partial copy is not being served"
