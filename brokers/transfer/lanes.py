"""Decides how many lanes a pair of nodes uses, and which lane carries a chunk.

libzmq serves a connection in one I/O thread, so one connection moves no more than one core can
encrypt. A lane is a further connection from a source to a puller, with an I/O thread of its own at
both ends. Lanes carry only chunks. The main connection carries all other messages, and the chunks
while there is no lane. A transfer thus never depends on a lane.

Demand. The puller measures how fast a source delivers, and states in every ASK how many lanes it
accepts. That offer is soft state: it needs no reply, and a lost message changes nothing. The source
opens the lanes one after another, and closes them when the offer shrinks or the requests end.

Failures. The puller names overdue chunks in its next ASK. The source then closes the lanes that
carried them, sends them again on the main connection, and opens no lane until a backoff has passed.
"""

import itertools
from collections.abc import Callable

from msgspec import Struct, field

from zray.protocol import knobs
from zray.protocol.transfer_messages import CHUNK_BYTES

from .commands import MAIN, CloseLane, Command, Lane, OpenLane, Peer

SAMPLE_S = 0.25
LANE_SAMPLE_BYTES = knobs.tunes(4 * CHUNK_BYTES, tiny=1)
"""A source earns one lane for each time that it delivers this much within a quarter of a second. On
a slow network, more lanes would only make each chunk late."""

IDLE_S = 10.0
"""An offer follows the best sample of this long, and a lane closes after this long without ASK."""

CONNECT_S = 5.0
"""A lane that has not connected after this long counts as blocked."""

BACKOFF_S_MAX = knobs.tunes(300.0)
"""The cap of the exponential backoff after a lane has failed. A failure is forgotten after twice as
long."""

_FAILURES_TO_REPORT = 3
_REPORTED_S = 30.0
"""A failure is reported for this long after the last ASK. Only a transfer could show its end."""

LANES_PER_THREAD = knobs.tunes(4, tiny=1)
"""With this many lanes for each I/O thread, a node gives further peers only one lane each."""


class LaneTerms(Struct, frozen=True):
    """The lane settings that apply between two nodes, negotiated from their own.

    Attributes:
        count_max: the most lanes in each direction.
        is_plain: whether the lanes go to the plain port, without encryption.
    """

    count_max: int = 0
    is_plain: bool = False


def agree(own_lanes: int, peer_lanes: int, *, is_plain: bool) -> LaneTerms:
    """Return the terms for two nodes with these values of transfer_lanes."""
    # One lane still helps a peer with several, because it relieves the thread of its main port.
    is_useful = is_plain or max(own_lanes, peer_lanes) > 1
    return LaneTerms(min(own_lanes, peer_lanes) if is_useful else 0, is_plain)


class _Offer(Struct):
    """The measured speed of one source, in lanes."""

    sampled_at: float
    reviewed_at: float
    sample_bytes: int = 0
    count: int = 0
    peak: int = 0
    """The best sample since ``reviewed_at``."""


class LaneOffers:
    """The puller's side: the number of lanes that it accepts from each source."""

    def __init__(self, terms: dict[Peer, LaneTerms], thread_count: int) -> None:
        self.offers: dict[Peer, _Offer] = {}
        self.terms = terms
        self._total_max = thread_count * LANES_PER_THREAD

    def count(self, peer: Peer) -> int:
        offer, terms = self.offers.get(peer), self.terms.get(peer)
        # A plain lane is faster than the main connection at any speed.
        return max(offer.count if offer else 0, int(terms is not None and terms.is_plain))

    def delivered(self, peer: Peer, nbytes: int, now: float) -> None:
        """Record the arrival of a chunk, and raise the offer if the source has earned a lane."""
        terms = self.terms.get(peer)
        if terms is None or not terms.count_max:
            return
        offer = self.offers.get(peer)
        if offer is None:
            offer = self.offers[peer] = _Offer(now, now)
        if now - offer.sampled_at > SAMPLE_S:
            offer.sampled_at, offer.sample_bytes = now, 0
        offer.sample_bytes += nbytes
        earned = min(offer.sample_bytes // LANE_SAMPLE_BYTES, terms.count_max)
        offer.peak = max(offer.peak, earned)
        if earned > offer.count and (
            not offer.count or sum(each.count for each in self.offers.values()) < self._total_max
        ):
            offer.count += 1

    def tick(self, now: float) -> None:
        """Lower each offer to what its source has earned lately."""
        for peer, offer in list(self.offers.items()):
            if now - offer.reviewed_at < IDLE_S:
                continue
            offer.count = min(offer.count, offer.peak)
            offer.peak, offer.reviewed_at = 0, now
            if not offer.count:
                del self.offers[peer]


class _Route(Struct):
    """The lanes to one puller."""

    asked_at: float
    loads: dict[Lane, int] = field(default_factory=dict)
    """The number of chunks that ZeroMQ holds for each connected lane, least recently used first."""
    connecting: Lane = MAIN
    """The lane that is being opened, or MAIN if there is none."""
    connecting_since: float = 0.0
    spent_ticket: bytes = b""
    """The ticket of the newest lane. Requests that were under way still name it."""
    failures: int = 0
    failed_at: float = 0.0
    retry_at: float = 0.0
    is_blocked: bool = False


class OutboundLanes:
    """The source's side: the lanes to each puller."""

    def __init__(
        self, terms: dict[Peer, LaneTerms], thread_count: int, emit: Callable[[Command], None]
    ) -> None:
        self.routes: dict[Peer, _Route] = {}
        self._terms = terms
        self._total_max = thread_count * LANES_PER_THREAD
        self._emit = emit
        self._peers: dict[Lane, Peer] = {}
        """The peer of each lane that is connected or connecting."""
        self._numbers = itertools.count(MAIN + 1)

    def count(self, peer: Peer) -> int:
        """Return the number of connected lanes to a node."""
        route = self.routes.get(peer)
        return len(route.loads) if route else 0

    def on_offer(self, peer: Peer, count: int, ticket: bytes, now: float) -> None:
        """Move one step towards the number of lanes that an ASK offers."""
        terms = self._terms.get(peer, LaneTerms())
        count = min(count, terms.count_max)
        route = self.routes.get(peer)
        if route is None:
            if not count:
                return
            route = self.routes[peer] = _Route(now)
        route.asked_at = now
        if len(route.loads) > count:
            self._close(route, next(iter(route.loads)), flush=True)
        if len(route.loads) >= count or route.connecting or now < route.retry_at:
            return
        if route.loads and len(self._peers) >= self._total_max:
            return
        if terms.is_plain and ticket in (b"", route.spent_ticket):
            return
        # libzmq gives an accepted connection to its least loaded thread, but counts the load only
        # after a delay. Lanes that connect one at a time therefore get different threads.
        route.connecting, route.connecting_since = next(self._numbers), now
        route.spent_ticket = ticket
        self._peers[route.connecting] = peer
        self._emit(OpenLane(peer, route.connecting, ticket, terms.is_plain))

    def connected(self, lane: Lane) -> None:
        route = self._route_of(lane)
        if route is not None and route.connecting == lane:
            route.connecting, route.is_blocked = MAIN, False
            route.loads[lane] = 0

    def choose(self, peer: Peer) -> Lane:
        """Assign a chunk to the least loaded lane. Lanes with equal loads take turns."""
        route = self.routes.get(peer)
        if route is None or not route.loads:
            return MAIN
        lane = min(route.loads, key=route.loads.__getitem__)
        route.loads[lane] = route.loads.pop(lane) + 1
        return lane

    def released(self, lane: Lane) -> None:
        """Record that ZeroMQ has released a chunk that choose() assigned to this lane."""
        route = self._route_of(lane)
        if route is not None:
            route.loads[lane] -= 1

    def retire(self, lane: Lane) -> None:
        """Close a lane that has done nothing wrong. The next ASK replaces it."""
        route = self._route_of(lane)
        if route is not None:
            self._close(route, lane, flush=True)

    def failed(self, lane: Lane, now: float) -> None:
        """Close a lane that has lost or delayed a chunk, or cannot connect, and back off."""
        route = self._route_of(lane)
        if route is None:
            return
        self._close(route, lane, flush=False)
        if now >= route.retry_at:  # Otherwise, the same fault has hit another lane before.
            route.failures += 1
            route.failed_at = now
            route.retry_at = now + min(2.0 ** min(route.failures, 16), BACKOFF_S_MAX)

    def node_died(self, peer: Peer) -> None:
        route = self.routes.pop(peer, None)
        if route is not None:
            for lane in filter(None, (*route.loads, route.connecting)):
                self._close(route, lane, flush=False)

    def tick(self, now: float) -> None:
        """Give up on blocked lanes, close idle ones, and forget old failures."""
        for peer, route in list(self.routes.items()):
            if route.connecting and now - route.connecting_since >= CONNECT_S:
                route.is_blocked = True
                self.failed(route.connecting, now)
            if now - route.failed_at >= 2 * BACKOFF_S_MAX:
                route.failures, route.is_blocked = 0, False
            if now - route.asked_at >= IDLE_S:
                for lane in list(route.loads):
                    self._close(route, lane, flush=True)
                if not route.failures and not route.connecting:
                    del self.routes[peer]

    def problems(self, now: float) -> dict[Peer, str]:
        """Return a description of the failure for each peer whose transfers lack their lanes."""
        problems = {}
        for peer, route in self.routes.items():
            if now - route.asked_at >= _REPORTED_S:
                continue
            if route.is_blocked:
                problems[peer] = "do not connect"
            elif route.failures >= _FAILURES_TO_REPORT and now < route.retry_at:
                problems[peer] = "keep losing or delaying data"
        return problems

    def _route_of(self, lane: Lane) -> _Route | None:
        peer = self._peers.get(lane)
        return None if peer is None else self.routes[peer]

    def _close(self, route: _Route, lane: Lane, *, flush: bool) -> None:
        del self._peers[lane]
        if lane == route.connecting:
            route.connecting, route.spent_ticket = MAIN, b""
        else:
            del route.loads[lane]
        self._emit(CloseLane(lane, flush))

    def check(self) -> None:
        """Assert that every lane belongs to one route, within the terms."""
        expected: dict[Lane, Peer] = {}
        for peer, route in self.routes.items():
            lanes = list(filter(None, (*route.loads, route.connecting)))
            assert len(lanes) <= self._terms[peer].count_max
            assert all(load >= 0 for load in route.loads.values())
            expected |= dict.fromkeys(lanes, peer)
        assert expected == self._peers
