"""The fault injector of the multi-node simulation.

Each seed picks a profile of fault kinds (swarm testing) and a schedule before the run starts.
Faults never draw from the world's RNG, and each has its own seed. The shrinker can therefore remove
one fault without changing the other faults or the programs.
"""

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from tests.sim.worker import SimWorker

if TYPE_CHECKING:
    from tests.sim.member import SimMember
    from tests.sim.nodes_simulation import NodesSimulation

_SPANS_S = (0.1, 0.4, 1.5)
"""The windows in which faults start, from the start of the drivers. Most programs take under 0.5 s.
"""

_PARTITION_GAP_S = 0.5
"""Two partitions with a shorter gap count as one, because a heartbeat round trip may not fit in it.
"""

PROFILES: tuple[tuple[str, ...], ...] = (
    (),
    ("worker",),
    ("link",),
    ("link", "link", "worker"),
    ("bulk", "reset", "slow"),
    ("gcs",),
    ("gcs", "full", "worker"),
    ("cut",),
    ("cut", "one-way", "link", "reset"),
    ("stop", "slow"),
    ("node",),
    ("node", "worker", "gcs"),
    ("driver", "worker"),
    ("drain",),
    ("drain", "worker", "slow"),
    ("head",),
    ("head", "worker", "node", "link"),
    ("worker", "link", "bulk", "gcs", "full", "cut", "one-way", "stop", "slow", "node", "driver"),
    ("drain", "link", "node", "gcs", "worker"),
)
"""The combinations of fault kinds from which each seed picks one."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault: its kind, its time, and the seed that selects its victim and duration."""

    kind: str
    at_s: float
    seed: float


class Faults:
    """The fault schedule of one run.

    Args:
        simulation: the simulation to inject faults into.
        seed: the seed of the schedule.
        without: the indices of the faults to skip.
    """

    def __init__(self, simulation: NodesSimulation, seed: float, without: Collection[int]) -> None:
        self.simulation = simulation
        self.world = simulation.world
        fault_rng = random.Random(seed)
        kinds = fault_rng.choice(PROFILES)
        count = fault_rng.choice((1, 2, 4, 8)) if kinds else 0
        span_s = fault_rng.choice(_SPANS_S)
        self.planned = [
            Fault(fault_rng.choice(kinds), fault_rng.uniform(0.0, span_s), fault_rng.random())
            for _ in range(count)
        ]
        self.crashes_scripts = "worker" in kinds and fault_rng.random() < 0.5
        self.active = 0
        """The number of faults that are scheduled or still in effect."""
        self._without = without
        self._silences: dict[tuple[bytes, bytes], tuple[float, float]] = {}
        """The start and end of the latest partition from one host to another."""
        self._injectors: dict[str, Callable[[random.Random], str]] = {
            "worker": self._worker,
            "driver": self._driver,
            "node": self._node,
            "link": self._link,
            "bulk": self._bulk,
            "reset": self._reset,
            "cut": self._cut,
            "one-way": self._one_way,
            "gcs": self._gcs,
            "full": self._full,
            "stop": self._stop,
            "slow": self._slow,
            "drain": self._drain,
            "head": self._head,
            "point": self._point,
        }

    def add_points(self, rng: random.Random) -> None:
        """Add crashes at the crash points of journaled actors."""
        self.planned += [
            Fault("point", rng.expovariate(1 / 0.05), rng.random())
            for _ in range(rng.choice((0, 1, 2, 5)))
        ]

    def begin(self) -> None:
        """Schedule the planned faults, relative to now."""
        for number, fault in enumerate(self.planned):
            if number not in self._without:
                self.active += 1
                self.world.after(fault.at_s, "fault", partial(self._inject, fault))

    def _inject(self, fault: Fault) -> None:
        self.active -= 1
        description = self._injectors[fault.kind](random.Random(fault.seed))
        self.world.log(f"FAULT {fault.kind}: {description or 'no target'}")

    def _end_after(self, seconds: float, undo: Callable[[], None]) -> None:
        self.active += 1

        def end() -> None:
            self.active -= 1
            undo()

        self.world.after(seconds, "fault", end)

    # -- choosing victims ------------------------------------------------------------------------

    def _members(self) -> list[SimMember]:
        return [each for each in self.world.members if not each.dead]

    def _others(self) -> list[SimMember]:
        """Return the live nodes other than the head and the GCS leader's node."""
        heads = (self.simulation.head, self._leader())
        return [each for each in self._members() if each not in heads]

    def _leader(self) -> SimMember:
        """Return the node that runs the GCS leader."""
        leader_peer = self.world.gcs.leader_peer
        members = [
            each for each in self._members() if leader_peer is not None and each is leader_peer.node
        ]
        return next(iter(members), self.simulation.head)

    def _pair(self, rng: random.Random) -> tuple[SimMember, SimMember] | None:
        members = self._members()
        if len(members) < 2:
            return None
        one, other = rng.sample(members, 2)
        return one, other

    def _expose(self, *members: SimMember) -> None:
        """Tell the oracle that other nodes may now treat these nodes as lost."""
        self.world.loss_oracle.exposed.update(each.node_id for each in members)

    # -- processes and nodes ---------------------------------------------------------------------

    def _worker(self, rng: random.Random) -> str:
        workers = [
            each
            for each in self.world.processes.values()
            if isinstance(each, SimWorker) and not each.dead
        ]
        if not workers:
            return ""
        victim = rng.choice(workers)
        victim.crash("injected fault")
        return victim.name

    def _point(self, rng: random.Random) -> str:
        return self.world.crash_points.plan(rng, nodes=rng.random() < 0.3)

    def _driver(self, rng: random.Random) -> str:
        drivers = [each for each in self.simulation.drivers if not (each.dead or each.done)]
        if len(drivers) < 2:
            return ""
        victim = rng.choice(drivers)
        victim.crash("injected fault")
        return victim.name

    def _node(self, rng: random.Random) -> str:
        members = self._others()
        if not members:
            return ""
        victim = rng.choice(members)
        victim.crash("injected fault")
        if rng.random() < 0.6:
            address = victim.cluster.inbox.address if rng.random() < 0.5 else None
            self._end_after(rng.uniform(0.05, 1.0), lambda: self._restart(address))
        return victim.name

    def _drain(self, rng: random.Random) -> str:
        """Drain a node. The node stays if its work cannot move before the deadline."""
        members = self._others()
        if not members:
            return ""
        victim = rng.choice(members)
        # Calls to an actor that moves may fail, but the drain must not lose other nodes' objects.
        self.world.had_faults = True
        self._expose(victim)
        victim.cluster.draining.begin(rng.choice((0.3, 3.0, 10.0)), force=False)
        victim.wake_soon()
        return victim.name

    def _restart(self, address: str | None) -> None:
        self.simulation.add_member(address)

    def _head(self, rng: random.Random) -> str:
        """Kill the head and its GCS, which recovers on a new head or on another voter."""
        head = self._leader()
        if head.dead:
            return ""
        address = head.cluster.inbox.address
        head.crash("injected fault")
        self._end_after(rng.uniform(0.05, 2.0), lambda: self._new_head(address))
        return head.name

    def _new_head(self, address: str) -> None:
        self.simulation.add_head(address)
        self._expose(self.simulation.head)  # Peers keep reconnecting until it answers.

    def _stop(self, rng: random.Random) -> str:
        members = self._others()
        if not members:
            return ""
        victim = rng.choice(members)
        seconds = rng.choice((0.01, 0.2, 1.0, 3.0))
        if self._silence_s((victim.node_id, b"all"), seconds) > 1.0:
            self._expose(victim)
            self.world.had_faults = True
        victim.stopped_until = max(victim.stopped_until, self.world.now + seconds)
        self._end_after(seconds, lambda: None)
        return f"{victim.name} for {seconds} s"

    def _slow(self, rng: random.Random) -> str:
        members = self._members()
        if not members:
            return ""
        victim = rng.choice(members)
        victim.slowness = rng.choice((10.0, 100.0))

        def undo() -> None:
            victim.slowness = 1.0

        self._end_after(rng.uniform(0.1, 1.5), undo)
        return victim.name

    # -- links -----------------------------------------------------------------------------------

    def _link(self, rng: random.Random) -> str:
        pair = self._pair(rng)
        if pair is None:
            return ""
        one, other = pair
        self.world.had_faults = True
        self._expose(one, other)
        one.break_links(other.node_id)
        if rng.random() < 0.5:
            other.break_links(one.node_id)
        return f"{one.name} to {other.name}"

    def _reset(self, rng: random.Random) -> str:
        """Break the connections of a link. No node is exposed, because the link must resume."""
        pair = self._pair(rng)
        if pair is None:
            return ""
        one, other = pair
        one.reset_connections(other.node_id)
        return f"{one.name} to {other.name}"

    def _bulk(self, rng: random.Random) -> str:
        pair = self._pair(rng)
        if pair is None:
            return ""
        one, other = pair
        one.break_bulk(other.node_id)
        return f"{one.name} to {other.name}"

    def _cut(self, rng: random.Random) -> str:
        pair = self._pair(rng)
        if pair is None:
            return ""
        one, other = pair
        self._partition(rng, [(one.node_id, other.node_id), (other.node_id, one.node_id)])
        return f"{one.name} and {other.name}"

    def _one_way(self, rng: random.Random) -> str:
        pair = self._pair(rng)
        if pair is None:
            return ""
        one, other = pair
        self._partition(rng, [(one.node_id, other.node_id)])
        return f"{one.name} to {other.name}"

    def _partition(self, rng: random.Random, directions: list[tuple[bytes, bytes]]) -> None:
        """Partition the given directions for a while. The connections then resume or break."""
        world = self.world
        seconds = rng.choice((0.02, 0.3, 1.0, 3.0))
        breaks = rng.random() < 0.3
        uneven = not breaks and rng.random() < 0.3
        members = [
            world.nodes[host]
            for direction in directions
            for host in direction
            if host in world.nodes
        ]
        longest_s = max(self._silence_s(direction, seconds) for direction in directions)
        if breaks or uneven or (longest_s > 1.0 and self.simulation.head in members):
            world.had_faults = True
            self._expose(*members)  # type: ignore[arg-type]
        for direction in directions:
            world.network.cut(*direction)
        if uneven:  # One side times out, and the other side does not notice.
            one, other = rng.sample(directions[0], 2)
            world.after(rng.uniform(0.0, seconds), "fault", lambda: self._break(one, other))

        def undo() -> None:
            for direction in directions:
                world.network.heal(*direction)
            one, other = directions[0]
            if breaks:
                self._break(one, other)
                self._break(other, one)

        self._end_after(seconds, undo)

    def _break(self, node: bytes, peer: bytes) -> None:
        """Break a node's connections to one peer."""
        member = self.world.nodes.get(node)
        if member is not None:
            member.break_links(peer)  # type: ignore[attr-defined]

    def _silence_s(self, direction: tuple[bytes, bytes], seconds: float) -> float:
        """Return the total length of the silence in one direction, including this partition."""
        now = self.world.now
        since, until = self._silences.get(direction, (now, now))
        if now > until + _PARTITION_GAP_S:
            since = now
        self._silences[direction] = since, max(until, now + seconds)
        return self._silences[direction][1] - since

    # -- the GCS ---------------------------------------------------------------------------------

    def _gcs(self, _rng: random.Random) -> str:
        self.world.gcs.crash()
        return "the process restarts"

    def _full(self, rng: random.Random) -> str:
        disk_faults = self.world.gcs.disk_faults
        disk_faults.is_full = True

        def undo() -> None:
            disk_faults.is_full = False

        self._end_after(rng.uniform(0.05, 1.5), undo)
        return "the disk of the GCS"
