"""The receiving side of object transfer: decides which chunks to request from which source.

manager.py describes admission and credits. Pulls with a higher priority get a source's credit
first, and pulls with the same priority share it round-robin.

A source is assumed to be complete until it sends HAVE. From then on, it is asked only for the
chunks that it has announced, so two nodes that pull from each other cannot deadlock.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Iterator
from math import gcd
from typing import TYPE_CHECKING
from zlib import crc32

from zray.protocol import knobs
from zray.protocol.ids import ObjectId
from zray.protocol.purposes import PULLED, Purpose
from zray.protocol.transfer_messages import CHUNK_BYTES, Ask, Drop, chunk_count, chunk_span

from .commands import Allocate, Arrived, Command, Failed, FreeExtent, Peer, Send
from .copies import Copy
from .lanes import LaneOffers, LaneTerms

if TYPE_CHECKING:
    from .push_manager import PushManager

WINDOW_BYTES = knobs.waits(8 * CHUNK_BYTES)
"""The limit on outstanding requests to one source: enough to hide a round trip, and little to
request again if the source dies. With many lanes, the limit is half of it for each."""

CREDIT_STEP_BYTES = 2 * CHUNK_BYTES
"""Credit is used only once this much is free, which halves the number of requests."""

SHARED_CHUNKS_MAX = knobs.tunes(2, tiny=1)
"""The limit on outstanding chunks at a complete source while other nodes pull the same object. The
source would send a chunk twice that two pullers could have exchanged. With more lanes than this,
the limit is one for each."""

PULLS_MAX = knobs.waits(64, tiny=1)
"""The maximum number of pulls that have an extent or have requested one. Further ones wait."""

RETRY_S = 2.0
"""After this much silence, a source is asked again, and its chunks are offered to other sources."""

RETRIES_MAX = knobs.raises(5)
"""A transfer drops a source that is still silent after this many retries, and fails if it has no
other."""

STALL_S = 5.0
"""A pull that has only partial sources fails after this time without a new chunk."""

LOCATING_S = 30.0
"""The same timeout if a source is complete but may first have to locate or restore the object."""

SOURCES_MAX = knobs.tunes(16, tiny=1)
"""A pull with this many sources adds no peers by itself, because each is notified of every
chunk."""

_LOOKAHEAD = 32


class PullSource:
    """The state of one source within one pull."""

    __slots__ = ("contacted", "have", "last_reply_at", "offers", "peer", "requested", "timeouts")

    def __init__(self, peer: Peer, now: float) -> None:
        self.peer = peer
        self.requested: dict[int, int] = {}
        """The size of each outstanding chunk, by chunk number."""
        self.have: set[int] | None = None
        """The chunks that the source has, or None if it is assumed to be complete."""
        self.offers: deque[int] = deque()
        """The chunks that it has announced and that may still be needed."""
        self.last_reply_at = now
        self.timeouts = 0
        self.contacted = False


class Pull:
    """The pull of one object."""

    __slots__ = (
        "active",
        "copy",
        "dropped_sources",
        "fresh",
        "links",
        "missing_count",
        "nbytes",
        "number",
        "object",
        "priority",
        "progress_at",
        "todo",
    )

    def __init__(
        self, number: int, object_id: ObjectId, nbytes: int, priority: Purpose, now: float
    ) -> None:
        self.number = number
        self.object = object_id
        self.nbytes = nbytes
        self.priority = priority
        self.links: dict[Peer, PullSource] = {}
        self.dropped_sources: dict[Peer, str] = {}
        """The sources that were dropped, with the reasons."""
        self.active = False
        self.copy: Copy | None = None
        self.fresh = False
        self.todo: dict[int, None] = {}
        """The missing chunks that have not been requested, in request order."""
        self.missing_count = chunk_count(nbytes)
        self.progress_at = now

    def is_shared(self) -> bool:
        """Return whether other nodes are pulling this object too, or may be."""
        if self.missing_count == chunk_count(self.nbytes) and len(self.links) > 1:
            return True
        return any(link.have is not None and not link.timeouts for link in self.links.values())


class SourceCredit:
    """The credit of one source node, over all pulls."""

    __slots__ = ("in_flight_bytes", "lane_count", "pulls", "queues")

    def __init__(self) -> None:
        self.in_flight_bytes = 0
        self.lane_count = 0
        """The lanes that the source was offered when its credit was last used."""
        self.pulls: dict[int, Pull] = {}
        """The pulls that use this source."""
        self.queues: tuple[OrderedDict[int, Pull], ...] = tuple(OrderedDict() for _ in PULLED)
        """Those of them that have an extent: one round-robin queue for each priority."""


class PullManager:
    """All pulls of one node. TransferManager documents the methods that it delegates here.

    Args:
        name: this node's name among bulk peers, which seeds its order of chunks.
        serving: the sending side, which forwards the chunks that have arrived.
    """

    def __init__(
        self,
        name: Peer,
        budget_bytes: int,
        window_bytes: int,
        *,
        emit: Callable[[Command], None],
        serving: PushManager,
        offers: LaneOffers,
    ) -> None:
        self.by_object: dict[ObjectId, Pull] = {}
        self.by_number: dict[int, Pull] = {}
        self.sources: dict[Peer, SourceCredit] = {}
        self._name = name
        self._budget_bytes = budget_bytes
        self._window_bytes = window_bytes
        self._waiting: tuple[OrderedDict[int, Pull], ...] = tuple(OrderedDict() for _ in PULLED)
        self._active_bytes = 0
        self._active_count = 0
        self._prefetches: dict[int, Pull] = {}
        """The active pulls that a more urgent one may preempt, oldest first."""
        self._next_number = 1
        self._emit = emit
        self._serving = serving
        self._offers = offers
        self._ready_sources: dict[Peer, None] = {}
        """The sources that may have unused credit, which flush() checks."""

    # -- requests --------------------------------------------------------------------------------

    def pull(
        self,
        object_id: ObjectId,
        nbytes: int,
        sources: Iterable[Peer],
        priority: Purpose,
        now: float,
    ) -> None:
        """Start a pull, or update the existing one."""
        pull = self.by_object.get(object_id)
        if pull is None:
            pull = Pull(self._next_number, object_id, nbytes, priority, now)
            self._next_number += 1
            self.by_object[object_id] = self.by_number[pull.number] = pull
            self._waiting[priority][pull.number] = pull
        elif priority < pull.priority:
            self._raise_priority(pull, priority)
        for peer in sources:
            if peer not in pull.links:
                pull.dropped_sources.pop(peer, None)
                self._add_link(pull, peer, now)
        if not pull.links:
            self._fail(pull, "no node is known to have it")

    def _raise_priority(self, pull: Pull, priority: Purpose) -> None:
        all_queues = [self._waiting, *(self.sources[peer].queues for peer in pull.links)]
        for queues in all_queues:
            if queues[pull.priority].pop(pull.number, None) is not None:
                queues[priority][pull.number] = pull
        pull.priority = priority
        self._prefetches.pop(pull.number, None)

    def _add_link(self, pull: Pull, peer: Peer, now: float) -> None:
        pull.links[peer] = PullSource(peer, now)
        source = self.sources.get(peer)
        if source is None:
            source = self.sources[peer] = SourceCredit()
        source.pulls[pull.number] = pull
        if pull.copy is not None:
            source.queues[pull.priority][pull.number] = pull
            self._ready_sources[peer] = None

    def add_requester_as_source(self, peer: Peer, object_id: ObjectId, now: float) -> None:
        """Add a node that has requested an object as a source for this node's pull of it.

        The owner node names earlier pullers to later ones, but not the reverse.
        """
        pull = self.by_object.get(object_id)
        if pull is None or peer in pull.links or peer in pull.dropped_sources:
            return
        if len(pull.links) >= SOURCES_MAX:
            return
        self._add_link(pull, peer, now)
        link = pull.links[peer]
        link.have = set()
        if pull.copy is not None:
            self._send_request(pull, link, [], now)

    def cancel(self, object_id: ObjectId) -> None:
        pull = self.by_object.get(object_id)
        if pull is not None:
            self._fail(pull, "it was cancelled")

    # -- admission -------------------------------------------------------------------------------

    def admit(self, now: float) -> None:
        """Request extents for the next queued pulls, as far as the budget allows."""
        for waiting in self._waiting:
            while waiting:
                pull = next(iter(waiting.values()))
                if not self._fits(pull) and not self._preempt_prefetches(pull):
                    return
                del waiting[pull.number]
                pull.active = True
                pull.progress_at = now
                self._active_bytes += pull.nbytes
                self._active_count += 1
                if pull.priority == Purpose.PREFETCH:
                    self._prefetches[pull.number] = pull
                self._emit(Allocate(pull.number, pull.object, pull.nbytes, pull.priority))

    def _fits(self, pull: Pull, spare_bytes: int = 0, spare_count: int = 0) -> bool:
        if self._active_count - spare_count == 0:
            return True  # A pull that exceeds the budget may run alone.
        if self._active_count - spare_count >= PULLS_MAX:
            knobs.reached("PULLS_MAX")
            return False
        return self._active_bytes - spare_bytes + pull.nbytes <= self._budget_bytes

    def _preempt_prefetches(self, pull: Pull) -> bool:
        """Preempt prefetches to admit a more urgent pull. Return whether it now fits."""
        if pull.priority == Purpose.PREFETCH or not self._prefetches:
            return False
        victims: list[Pull] = []
        spare_bytes = 0
        for other in reversed(self._prefetches.values()):  # The newest has the least to lose.
            if self._fits(pull, spare_bytes, len(victims)):
                break
            victims.append(other)
            spare_bytes += other.nbytes
        if not self._fits(pull, spare_bytes, len(victims)):
            return False
        for victim in victims:
            self._restart(victim)
        return True

    def _restart(self, pull: Pull) -> None:
        """Discard a pull's progress and queue it again under a new number."""
        self._deactivate(pull, "it was preempted by a more urgent pull")
        del self.by_number[pull.number]
        links, pull.links = pull.links, {}
        for link in links.values():
            self._unlink(pull, link)
        pull.number = self._next_number
        self._next_number += 1
        pull.todo = {}
        pull.missing_count = chunk_count(pull.nbytes)
        self.by_number[pull.number] = pull
        self._waiting[pull.priority][pull.number] = pull
        for peer in links:
            self._add_link(pull, peer, pull.progress_at)

    def allocated(self, number: int, offset: int, fresh: bool, now: float) -> None:
        """Start to request chunks for a pull that has received its extent."""
        pull = self.by_number.get(number)
        if pull is None or not pull.active or pull.copy is not None:
            self._emit(FreeExtent(offset))  # The pull was cancelled in the meantime.
            return
        count = chunk_count(pull.nbytes)
        pull.copy = Copy(pull.object, offset, pull.nbytes, count, complete=False)
        pull.fresh = fresh
        pull.progress_at = now
        pull.todo = dict.fromkeys(self._chunk_order(pull, count))
        for peer, link in pull.links.items():
            link.last_reply_at = now
            self.sources[peer].queues[pull.priority][number] = pull
            self._ready_sources[peer] = None
            if link.have is not None:
                self._send_request(pull, link, [], now)
        self._serving.add_copy(pull.copy)

    def _chunk_order(self, pull: Pull, count: int) -> Iterable[int]:
        """Return the order in which to request the chunks: a permutation for each node.

        Pullers with different orders have chunks to exchange. With the same order, each would need
        exactly the chunks that the other is still waiting for.
        """
        if len(pull.links) < 2 or count < 3:
            return range(count)
        spread = crc32(self._name + pull.object)
        stride = 1 + (spread >> 16) % (count - 1)
        while gcd(stride, count) > 1:
            stride += 1
        return (chunk % count for chunk in range(spread, spread + count * stride, stride))

    def refused(self, number: int, reason: str) -> None:
        """Fail a pull for which no extent could be allocated."""
        pull = self.by_number.get(number)
        if pull is not None and pull.active and pull.copy is None:
            self._fail(pull, reason)

    def commit_failed(self, number: int, reason: str) -> None:
        """Fail a pull whose extent could not be committed."""
        pull = self.by_number.get(number)
        if pull is not None:
            self._fail(pull, reason)

    # -- requesting chunks -----------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Request chunks from every source that has credit.

        Idle complete sources come last, to take the chunks for which partial sources lack credit.
        """
        ready, self._ready_sources = self._ready_sources, {}
        for peer in ready:
            self._use_credit(peer, now)
        if ready and len(self.sources) > 1:
            for peer in dict.fromkeys(self._idle_complete_sources(ready)):
                self._use_credit(peer, now)

    def _idle_complete_sources(self, ready: Iterable[Peer]) -> Iterator[Peer]:
        """Yield the idle complete sources of those pulls that still have chunks to request."""
        pulls: dict[int, Pull] = {}
        for peer in ready:
            if peer in self.sources:
                for queue in self.sources[peer].queues:
                    pulls.update(queue)
        for pull in pulls.values():
            for peer, link in pull.links.items() if pull.todo else ():
                if self._is_idle_complete(link):
                    yield peer

    @staticmethod
    def _is_idle_complete(link: PullSource) -> bool:
        return link.have is None and not link.requested and not link.timeouts

    def _use_credit(self, peer: Peer, now: float) -> None:
        source = self.sources.get(peer)
        if source is None:
            return
        source.lane_count = self._offers.count(peer)
        if not self._has_credit(source):
            return
        requested: dict[int, list[int]] = {}
        while source.in_flight_bytes < self._window_for(source.lane_count):
            pull = self._assign_chunk(peer, source)
            if pull is None:
                break
            requested.setdefault(pull.number, []).append(next(reversed(pull.links[peer].requested)))
        else:
            knobs.reached("WINDOW_BYTES")
        for number, chunks in requested.items():
            self._send_request(
                self.by_number[number], self.by_number[number].links[peer], chunks, now
            )

    def _assign_chunk(self, peer: Peer, source: SourceCredit) -> Pull | None:
        """Assign one chunk's credit to the next pull that can use it, and return that pull."""
        for queue in source.queues:
            for number, pull in queue.items():
                if not pull.todo:
                    continue
                link = pull.links[peer]
                if (
                    len(link.requested) >= max(SHARED_CHUNKS_MAX, source.lane_count)
                    and link.have is None
                    and pull.is_shared()
                ):
                    continue
                chunk = self._choose_chunk(pull, link)
                if chunk is None:
                    continue
                queue.move_to_end(number)
                del pull.todo[chunk]
                _offset, nbytes = chunk_span(pull.nbytes, chunk)
                link.requested[chunk] = nbytes
                source.in_flight_bytes += nbytes
                return pull
        return None

    def _choose_chunk(self, pull: Pull, link: PullSource) -> int | None:
        if not pull.todo:
            return None
        if link.have is not None:
            while link.offers:
                chunk = link.offers.popleft()
                if chunk in pull.todo:
                    return chunk
            return None
        # Leave a chunk to a partial source that can send it, to relieve the complete one.
        for _, chunk in zip(range(_LOOKAHEAD), pull.todo, strict=False):
            if not any(self._will_send(other, chunk) for other in pull.links.values()):
                return chunk
        return None

    def _will_send(self, link: PullSource, chunk: int) -> bool:
        """Return whether a partial source has this chunk, is responsive, and has credit."""
        if link.have is None or chunk not in link.have or link.timeouts:
            return False
        return self._has_credit(self.sources[link.peer])

    def _window_for(self, lane_count: int) -> int:
        return self._window_bytes * max(2, lane_count) // 2

    def _has_credit(self, source: SourceCredit) -> bool:
        free_bytes = self._window_for(source.lane_count) - source.in_flight_bytes
        return (
            free_bytes >= min(CREDIT_STEP_BYTES, self._window_bytes) or not source.in_flight_bytes
        )

    def _send_request(
        self,
        pull: Pull,
        link: PullSource,
        chunks: list[int],
        now: float,
        *,
        overdue: Iterable[int] = (),
    ) -> None:
        if not link.contacted or len(link.requested) == len(chunks):
            link.last_reply_at = now  # No reply was due before, so the timeout starts now.
        link.contacted = True
        lanes = self._offers.count(link.peer)
        request = Ask(
            pull.number, pull.object, pull.nbytes, int(pull.priority), chunks, [*overdue], lanes
        )
        self._emit(Send(link.peer, request))

    # -- messages from sources -------------------------------------------------------------------

    def destination(self, number: int, chunk: int) -> tuple[int, int, bool] | None:
        """Return (offset, bytes, fresh) for a chunk that is still needed, or None."""
        pull = self.by_number.get(number)
        if pull is None or pull.copy is None or chunk >= pull.copy.count:
            return None
        assert pull.copy.present is not None
        if chunk in pull.copy.present or chunk in pull.copy.writing:
            return None  # Never overwrite it: it may be being forwarded.
        start, nbytes = chunk_span(pull.nbytes, chunk)
        return pull.copy.offset + start, nbytes, pull.fresh

    def chunk_received(self, peer: Peer, number: int, chunk: int, now: float) -> None:
        """Record that a chunk was written or discarded, as destination() directed."""
        pull = self.by_number.get(number)
        if pull is None:
            return
        link = pull.links.get(peer)
        if link is not None:
            if link.timeouts:
                self._ready_sources[peer] = None  # Its chunks were reassigned while it was silent.
            link.last_reply_at, link.timeouts = now, 0
            nbytes = link.requested.pop(chunk, 0)
            self._return_credit(peer, nbytes)
            self._offers.delivered(peer, nbytes, now)
        if self.destination(number, chunk) is None:
            return
        assert pull.copy is not None
        assert pull.copy.present is not None
        pull.todo.pop(chunk, None)
        pull.copy.present.add(chunk)
        self._serving.chunk_arrived(pull.copy, chunk)
        pull.missing_count -= 1
        pull.progress_at = now
        if not pull.missing_count:
            self._arrived(pull, pull.copy)

    def _return_credit(self, peer: Peer, nbytes: int) -> None:
        source = self.sources.get(peer)
        if source is not None and nbytes:
            source.in_flight_bytes -= nbytes
            self._ready_sources[peer] = None

    def on_have(
        self, peer: Peer, number: int, refused: list[int], gained: list[int], now: float
    ) -> None:
        """Handle HAVE from a source with a partial copy."""
        pull = self.by_number.get(number)
        link = pull.links.get(peer) if pull is not None else None
        if pull is None or link is None or pull.copy is None:
            return
        link.last_reply_at, link.timeouts = now, 0
        if link.have is None:
            link.have = set()
        link.have.difference_update(refused)
        new = [chunk for chunk in gained if chunk < pull.copy.count and chunk not in link.have]
        link.have.update(new)
        link.offers.extend(new)
        self._requeue_chunks(pull, link, refused)
        if len(link.have) == pull.copy.count:
            link.have = None
            link.offers.clear()
        self._ready_sources[peer] = None

    def _requeue_chunks(self, pull: Pull, link: PullSource, chunks: Iterable[int]) -> None:
        """Take back chunks that this source will not send, so that others can be asked."""
        assert pull.copy is not None
        assert pull.copy.present is not None
        returned: list[int] = []
        for chunk in chunks:
            nbytes = link.requested.pop(chunk, 0)
            if not nbytes:
                continue
            self._return_credit(link.peer, nbytes)
            if chunk not in pull.copy.present:
                pull.todo[chunk] = None
                returned.append(chunk)
        if not returned:
            return
        for other in pull.links.values():
            if other.have is not None:
                other.offers.extend(chunk for chunk in returned if chunk in other.have)
            self._ready_sources[other.peer] = None

    def source_failed(self, peer: Peer, number: int, reason: str, *, notify: bool = False) -> None:
        """Drop a source from a pull after GONE or an invalid chunk."""
        pull = self.by_number.get(number)
        if pull is not None and peer in pull.links:
            self._drop_source(pull, peer, reason, notify=notify)

    def node_died(self, peer: Peer) -> None:
        """Drop a dead node as a source from all pulls."""
        source = self.sources.get(peer)
        if source is None:
            return
        for pull in list(source.pulls.values()):
            self._drop_source(pull, peer, "the node died")
        assert peer not in self.sources

    def _drop_source(self, pull: Pull, peer: Peer, reason: str, *, notify: bool = False) -> None:
        link = pull.links[peer]
        pull.dropped_sources[peer] = reason
        if pull.copy is not None:
            self._requeue_chunks(pull, link, list(link.requested))
        self._unlink(pull, link, notify=notify)
        del pull.links[peer]
        if not pull.links:
            self._fail(pull, "no node is left that can send it")

    def _unlink(self, pull: Pull, link: PullSource, *, notify: bool = True) -> None:
        """Remove a pull from a source's credit state and, if ``notify`` is set, send DROP."""
        source = self.sources[link.peer]
        del source.pulls[pull.number]
        source.queues[pull.priority].pop(pull.number, None)
        source.in_flight_bytes -= sum(link.requested.values())
        link.requested.clear()
        if link.contacted and notify:
            self._emit(Send(link.peer, Drop(pull.number)))
        if source.pulls:
            self._ready_sources[link.peer] = None
        else:
            del self.sources[link.peer]

    # -- completion ------------------------------------------------------------------------------

    def _arrived(self, pull: Pull, copy: Copy) -> None:
        self._end(pull)
        pinned = self._serving.copy_completed(copy)
        self._emit(Arrived(pull.object, copy.offset, pull.nbytes, pinned))

    def _fail(self, pull: Pull, reason: str) -> None:
        if pull.dropped_sources:
            details = "; ".join(
                f"{peer.hex()}: {error}" for peer, error in pull.dropped_sources.items()
            )
            reason = f"{reason} ({details})"
        self._deactivate(pull, reason)
        self._end(pull)
        self._serving.pull_ended(pull.object)
        self._emit(Failed(pull.object, reason))

    def _deactivate(self, pull: Pull, reason: str) -> None:
        """Release the budget and the extent of a pull."""
        if pull.active:
            pull.active = False
            self._active_bytes -= pull.nbytes
            self._active_count -= 1
            self._prefetches.pop(pull.number, None)
        else:
            self._waiting[pull.priority].pop(pull.number, None)
        copy, pull.copy = pull.copy, None
        if copy is not None:
            self._serving.copy_failed(copy, reason)

    def _end(self, pull: Pull) -> None:
        if pull.active:
            pull.active = False
            self._active_bytes -= pull.nbytes
            self._active_count -= 1
            self._prefetches.pop(pull.number, None)
        for link in pull.links.values():
            self._unlink(pull, link)
        pull.links.clear()
        del self.by_object[pull.object]
        del self.by_number[pull.number]

    # -- timeouts --------------------------------------------------------------------------------

    def tick(self, now: float, slow: Container[Peer] = ()) -> None:
        """Retry silent sources, and fail the stalled pulls that wait for no ``slow`` source."""
        for pull in list(self.by_number.values()):
            if pull.copy is None:
                continue
            if self._is_starved(pull):
                pull.progress_at = now
            for link in pull.links.values():
                if link.peer in slow and link.have is None and link.requested:
                    link.timeouts, pull.progress_at = min(link.timeouts, 1), now
            stalled_s = now - pull.progress_at
            complete = any(link.have is None for link in pull.links.values())
            if stalled_s >= (LOCATING_S if complete else STALL_S):
                detail = "" if complete else ", and every source has only a part of it"
                self._fail(pull, f"no chunk has arrived for {stalled_s:.0f} s{detail}")
                continue
            for link in list(pull.links.values()):
                if now - link.last_reply_at >= RETRY_S and pull.number in self.by_number:
                    self._on_source_timeout(pull, link, now)

    @staticmethod
    def _is_starved(pull: Pull) -> bool:
        """Return whether a pull is stalled only because other pulls use all the credit."""
        return not any(link.requested for link in pull.links.values()) and any(
            link.have is None or not link.have.isdisjoint(pull.todo) for link in pull.links.values()
        )

    def _on_source_timeout(self, pull: Pull, link: PullSource, now: float) -> None:
        if not link.requested and link.have is None:
            return  # No request is outstanding.
        link.timeouts += 1
        if link.timeouts > RETRIES_MAX:
            knobs.reached("RETRIES_MAX")
            self._drop_source(pull, link.peer, "it does not answer on its bulk port", notify=True)
            return
        requested = list(link.requested)
        if len(pull.links) > 1:
            self._requeue_chunks(pull, link, requested)
            self._ready_sources.pop(link.peer, None)  # Try the other sources first.
            self._ready_sources |= dict.fromkeys(
                other for other in pull.links if other != link.peer
            )
            if len(self.sources[link.peer].pulls) > 1:
                self._ready_sources[link.peer] = None
        self._send_request(pull, link, list(link.requested), now, overdue=requested)
        link.last_reply_at = now

    def check(self) -> None:
        """Assert that the pulls, the queues and the credits are consistent."""
        in_flight: dict[Peer, int] = {}
        active = [pull for pull in self.by_number.values() if pull.active]
        assert sum(pull.nbytes for pull in active) == self._active_bytes
        assert self._prefetches == {
            pull.number: pull for pull in active if pull.priority == Purpose.PREFETCH
        }
        assert len(active) == self._active_count <= PULLS_MAX
        assert self._active_bytes <= self._budget_bytes or self._active_count == 1
        assert set(self.by_object.values()) == set(self.by_number.values())
        for number, pull in self.by_number.items():
            assert pull.number == number
            assert pull.links, "a pull without a source"
            assert pull.active != (number in self._waiting[pull.priority])
            assert pull.active or pull.copy is None
            for peer, link in pull.links.items():
                assert pull is self.sources[peer].pulls[number]
                assert (pull.copy is not None) == (
                    number in self.sources[peer].queues[pull.priority]
                )
                in_flight[peer] = in_flight.get(peer, 0) + sum(link.requested.values())
            if pull.copy is not None:
                self._check_chunks(pull, pull.copy)
        for peer, source in self.sources.items():
            assert source.pulls, "a source without a pull"
            assert sum(map(len, source.queues)) <= len(source.pulls)
            assert source.in_flight_bytes == in_flight[peer]
            lanes_max = self._offers.terms.get(peer, LaneTerms()).count_max
            assert source.in_flight_bytes < self._window_for(lanes_max) + CHUNK_BYTES

    def _check_chunks(self, pull: Pull, copy: Copy) -> None:
        assert not copy.closed
        assert copy.present is not None
        assert len(copy.present) + pull.missing_count == copy.count
        requested = {chunk for link in pull.links.values() for chunk in link.requested}
        assert not copy.present & pull.todo.keys(), "a chunk that has arrived is still queued"
        known = copy.present | copy.writing | pull.todo.keys() | requested
        assert known == set(range(copy.count)), "a lost chunk"
        for link in pull.links.values():
            if self._is_idle_complete(link) and not self._ready_sources:
                assert self._must_idle(pull, link), (
                    "a complete source is idle although chunks are unassigned"
                )
            if link.have is not None:
                offered = set(link.offers)
                assert link.have & pull.todo.keys() <= offered, "an offer was forgotten"

    def _must_idle(self, pull: Pull, link: PullSource) -> bool:
        """Return whether an idle complete source has a reason to be idle."""
        return (
            not self._has_credit(self.sources[link.peer]) or self._choose_chunk(pull, link) is None
        )
