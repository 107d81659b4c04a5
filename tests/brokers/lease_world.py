"""Simulates a GCS, an owner node and an executing node to test actor leases.

World runs the real state machines of one actor in virtual time, with clock drift, message delays,
partitions, stalls and GCS restarts. It fails as soon as the actor runs after its replacement may
have started or its name may have been reused.
"""

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from msgspec.structs import astuple

from zray.brokers.actor_manager.fencing import ActorFences, FreeName, Stopped
from zray.brokers.actor_manager.leases import ActorLeases
from zray.brokers.peers.membership import Membership
from zray.protocol.limits import NODE_LEASE_S_MIN
from zray.protocol.peer_messages import RenewActorLease

OWNER_NODE, EXECUTING_NODE = b"owner" + bytes(4), b"executing" + bytes(4)
WORKER, ACTOR = b"hostwork", b"homeactor0000000"
HEARTBEAT_S = 0.25
TICK_S = 0.1


@dataclass
class Clock:
    """One machine's drifting clock."""

    rate: float
    offset: float

    def at(self, real: float) -> float:
        return self.offset + self.rate * real


@dataclass
class Span:
    """A fault interval: a partition between two names, or a stall of one."""

    who: frozenset[str]
    begin: float
    end: float


class Node:
    """One node's lease state."""

    def __init__(self, name: str, identity: bytes, clock: Clock) -> None:
        self.name, self.clock = name, clock
        self.membership = Membership(identity)
        self.membership.joined(1)
        self.leases = ActorLeases(identity)
        self.fences = ActorFences()
        self.expires_at = float("-inf")
        self.heartbeat_at = float("-inf")


@dataclass(order=True)
class _Event:
    at: float
    number: int
    do: Callable[[], None] = field(compare=False)


class World:
    """The simulated cluster.

    Args:
        rates: The clock rates of the GCS, the owner node and the executing node.
        delay_s: Returns the delay of the next message.
        spans: The fault intervals.
    """

    def __init__(
        self, rates: tuple[float, float, float], delay_s: Callable[[], float], spans: list[Span]
    ) -> None:
        self.gcs_clock = Clock(rates[0], 1000.0)
        self.owner_node = Node("owner", OWNER_NODE, Clock(rates[1], 5.0))
        self.executing_node = Node("executing", EXECUTING_NODE, Clock(rates[2], 77777.0))
        self.nodes = (self.owner_node, self.executing_node)
        self.delay_s, self.spans = delay_s, spans
        self.now = 0.0
        self.events: list[_Event] = []
        self.numbers = count()
        self.boot = 0
        start = self.gcs_clock.at(0) + NODE_LEASE_S_MIN
        self.deadlines = {"owner": start, "executing": start}
        self.dead: set[str] = set()
        self.names_free_at: dict[str, float] = {}
        self.has_link = True
        self.is_replaced = self.is_name_free = False
        for node in self.nodes:
            node.expires_at = node.clock.at(0) + NODE_LEASE_S_MIN
            self.every(node.name, TICK_S, partial(self.tick, node))
        self.every("gcs", TICK_S / 3, self.gcs_tick)
        self.executing_node.leases.add_worker(WORKER, OWNER_NODE, self.executing_node.clock.at(0))
        self.owner_node.fences.actor_started(ACTOR, WORKER, is_shared=False)

    # -- time and messages -----------------------------------------------------------------------

    def later(self, at: float, do: Callable[[], None]) -> None:
        heapq.heappush(self.events, _Event(at, next(self.numbers), do))

    def every(self, name: str, step_s: float, do: Callable[[], None]) -> None:
        def again() -> None:
            do()
            self.later(self.next_fault_free(self.now + step_s, name), again)

        self.later(0.0, again)

    def next_fault_free(self, at: float, *who: str) -> float:
        """Return the first time from ``at`` on when no fault affects the given names."""
        moved = True
        while moved:
            moved = False
            for span in self.spans:
                concerned = span.who == frozenset(who) or (
                    len(span.who) == 1 and span.who <= frozenset(who)
                )
                if concerned and span.begin <= at < span.end:
                    at, moved = span.end, True
        return at

    def send(self, source: str, target: str, do: Callable[[], None]) -> None:
        """Send a message. As with TCP, a partition delays it until the partition heals."""
        at = self.next_fault_free(self.now, source, target) + self.delay_s()
        self.later(self.next_fault_free(at, target), do)

    def run(self, until: float) -> None:
        while self.events and self.events[0].at <= until:
            event = heapq.heappop(self.events)
            self.now = max(self.now, event.at)
            event.do()
            self.check()
        self.now = until

    # -- the GCS ---------------------------------------------------------------------------------

    def gcs_tick(self) -> None:
        now = self.gcs_clock.at(self.now)
        for name, deadline in list(self.deadlines.items()):
            if deadline <= now:
                self.declare_dead(name)
        for name, at in self.names_free_at.items():
            if name == "owner" and at <= now:
                self.is_name_free = True

    def declare_dead(self, name: str) -> None:
        """Declare a node dead because its lease expired or its connection broke."""
        if name in self.dead:
            return
        self.dead.add(name)
        self.names_free_at[name] = self.deadlines.pop(name)
        if name == "executing":
            self.send("gcs", "owner", self.lose_executing_node)

    def gcs_restarts(self) -> None:
        self.boot += 1
        now = self.gcs_clock.at(self.now)
        self.deadlines = dict.fromkeys(self.deadlines, now + NODE_LEASE_S_MIN)
        self.names_free_at = dict.fromkeys(self.names_free_at, now + NODE_LEASE_S_MIN)

    def heartbeat(self, node: Node) -> None:
        stamp, boot = node.clock.at(self.now), self.boot

        def heard() -> None:
            if self.boot != boot or node.name in self.dead:
                return  # A GCS restart loses the messages in flight.
            self.deadlines[node.name] = self.gcs_clock.at(self.now) + NODE_LEASE_S_MIN
            self.send("gcs", node.name, acknowledged)

        def acknowledged() -> None:
            node.expires_at = max(node.expires_at, stamp + NODE_LEASE_S_MIN)

        self.send(node.name, "gcs", heard)

    # -- the nodes -------------------------------------------------------------------------------

    def tick(self, node: Node) -> None:
        now = node.clock.at(self.now)
        if now >= node.heartbeat_at + HEARTBEAT_S:
            node.heartbeat_at = now
            self.heartbeat(node)
        node.membership.tick(now, node.expires_at)
        node.leases.own_until = node.membership.lease_until
        node.leases.tick(now)
        node.fences.tick(now)
        self.perform(node)

    def perform(self, node: Node) -> None:
        node.leases.check()
        node.fences.check()
        for line in node.leases.outbox.take():
            if type(line.message) is RenewActorLease:
                self.send("executing", "owner", partial(self.renew, *astuple(line.message)))
            else:
                self.send("owner", "executing", partial(self.granted, *astuple(line.message)))
        over, node.fences.commands = node.fences.commands, []
        for each in over:
            # An owner node with an expired lease starts no actor.
            if isinstance(each, Stopped) and node.clock.at(self.now) < node.leases.own_until:
                self.is_replaced = True
            if isinstance(each, FreeName):
                self.is_name_free = True

    def renew(self, stamp: float) -> None:
        if self.has_link:
            self.owner_node.leases.on_renew(
                EXECUTING_NODE, stamp, self.owner_node.clock.at(self.now)
            )
            self.perform(self.owner_node)

    def granted(self, stamp: float, lease_s: float) -> None:
        now = self.executing_node.clock.at(self.now)
        self.executing_node.leases.on_renewed(OWNER_NODE, stamp, lease_s, now)

    def lose_executing_node(self) -> None:
        """Notify the owner node that the link ended or the executing node was declared dead."""
        if self.has_link:
            self.has_link = False
            until = self.owner_node.leases.stopped_by(EXECUTING_NODE)
            self.owner_node.fences.worker_lost(WORKER, until, self.owner_node.clock.at(self.now))
            self.perform(self.owner_node)

    # -- invariants ------------------------------------------------------------------------------

    def runs(self) -> bool:
        """Return whether the zygote lets the old incarnation run, even if its node is stalled."""
        return self.executing_node.clock.at(self.now) < self.executing_node.leases.expires_at(
            OWNER_NODE
        )

    def check(self) -> None:
        assert not (self.is_replaced and self.runs()), "two incarnations of an actor are running"
        assert not (self.is_name_free and self.runs()), (
            "the actor is running after its name was released"
        )
        if "owner" in self.dead and self.is_name_free:
            own = self.owner_node.clock.at(self.now) < self.owner_node.leases.expires_at(OWNER_NODE)
            assert not own, "an owner node runs its own actors after their names were released"
