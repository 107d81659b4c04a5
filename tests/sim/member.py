"""A simulated cluster member: the real Cluster over simulated links.

SimMember extends SimNode with a cluster, and can be killed, paused and slowed down. It replaces
only I/O and randomness. Sockets, keys, supervision of the GCS process and the state API are not
simulated, and have their own tests.
"""

import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import Any

from tests.sim.bulk import SimTransferThread
from tests.sim.direct_links import LinkNetwork
from tests.sim.gcs import SimGcs, SimGcsPeer, SimGcsProcess, SimProber
from tests.sim.links import SimDealers, SimRelaySender, SimRouter, TracedInbox, TracedLinks
from tests.sim.losses import LossOracle
from tests.sim.network import Network
from tests.sim.node import CONTEXT, SimNode
from tests.sim.order_oracle import OrderOracle
from tests.sim.world import World
from tests.wire import decode
from zray.brokers.cluster import Cluster
from zray.brokers.gcs_client.raft_transport import voter_name
from zray.brokers.io_ports import ClusterIO
from zray.brokers.peers.validation import DECODER
from zray.net.link_routes import Routes
from zray.protocol import messages, peer_messages
from zray.protocol.ids import node_of
from zray.protocol.link_packets import is_outbound_only
from zray.protocol.roles import Role

_STEPS = {
    peer_messages.JournalPart: "copy",
    peer_messages.JournalPartAck: "kept",
    peer_messages.JournalRestore: "give",
    peer_messages.JournalDelete: "over",
    peer_messages.ReplicateActor: "leave",
}
"""The crash point of each message that replicates a journal. See crash_points.py."""


class NodesWorld(World):
    """A world with several nodes, a network and the GCS."""

    loss_oracle: LossOracle

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.loss_oracle = LossOracle()
        self.order_oracle = OrderOracle(self)
        self.network = Network(self)
        self.direct_links = LinkNetwork(self)
        self.inboxes: dict[str, SimRouter] = {}
        self.bulks: dict[bytes, SimTransferThread] = {}
        self.gcs = SimGcs(self)
        self.restart_node: Callable[[str], None]
        """Starts a new node at the address of one that has exited."""
        self.leases = {"lease_s": 2.0}
        self.in_groups = 0
        """The number of results that came from placement groups."""
        self.rejections: list[str] = []
        """The messages that a node rejected unexpectedly. Any entry fails the run."""

    def check_names(self) -> None:
        """Assert that no two actors share a name on the nodes that the GCS considers alive."""
        replica = self.gcs.raft_node.leader
        assert replica is not None, "a single voter must be the leader"
        alive = replica.state_machine.alive
        holders: dict[tuple[str, str], bytes] = {}
        for member in self.members:
            if alive.get(member.node_id) != member.cluster.membership.incarnation:
                continue  # A node that was declared dead will fence itself.
            for actor in member.actor_manager.actors.values():
                if actor.spec.name is not None:
                    name = (actor.spec.namespace, actor.spec.name)
                    other = holders.setdefault(name, actor.actor)
                    assert other == actor.actor, f"two actors have the name {name}"

    @property
    def members(self) -> list[SimMember]:
        """Return the live nodes."""
        return [each for each in self.nodes.values() if isinstance(each, SimMember)]


_EXPECTED_REJECTIONS = (
    "a message of a node that is not a member",
    "of a node that is dead",
    "GCS_REQUEST before LINK_HELLO",
    "GCS_REPLY to a node that knows of no GCS",
)
"""The expected rejections: a lost node keeps sending until it learns that it is lost."""


@contextlib.contextmanager
def log_into_trace(world: NodesWorld):
    """Append the nodes' log records to the trace, and collect the unexpected rejections."""

    class Handler(logging.Handler):
        def emit(self, record):
            text = self.format(record)
            world.log(f"    log: {text}")
            if text.startswith("refused") and not any(
                each in record.msg for each in _EXPECTED_REJECTIONS
            ):
                world.rejections.append(text)

    logger = logging.getLogger("zray.brokers")
    logger.setLevel(logging.INFO)
    logger.handlers, logger.propagate = [Handler()], False
    try:
        yield
    finally:
        logger.setLevel(logging.NOTSET)
        logger.handlers, logger.propagate = [], True


class SimLeaseTable:
    """Replaces the lease table that a node shares with its zygote."""

    def __init__(self) -> None:
        self._ends: dict[int, float] = {}

    def set_expiry(self, slot: int, end: float) -> None:
        self._ends[slot] = end

    def expiry(self, slot: int) -> float:
        return self._ends.get(slot, 0.0)

    def close(self) -> None:
        return


class SimCluster(Cluster):
    """The real Cluster, which also reports each lost peer to the oracle."""

    def node_lost(self, identity: bytes, reason: str) -> None:
        node: Any = self.node
        if identity in self.members:
            node.world.log(f"{node.name} loses {node.world.name(identity)}: {reason}")
            node.world.loss_oracle.lost(node.node_id, identity)
            node.world.order_oracle.node_lost(node.node_id, identity)
        super().node_lost(identity, reason)


class SimMember(SimNode):
    """One node of a simulated cluster."""

    world: NodesWorld
    check_every = 4
    """Checking in every iteration would double the run time, and a violation persists."""

    def __init__(
        self,
        world: NodesWorld,
        start_worker: Callable[[bytes], None],
        *,
        process: bytes,
        name: str,
        address: str,
        total: dict[str, int],
        capacity_bytes: int,
        labels: dict[str, str],
        joins: str = "",
    ) -> None:
        """With `joins`, the address of a full node, this is the node of a remote driver."""
        cluster: dict[str, Any] = {"head": True, "leases": world.leases}
        if joins:
            cluster = {"role": Role.CLIENT, "join": [joins]}
        super().__init__(
            world,
            start_worker,
            total=total,
            capacity_bytes=capacity_bytes,
            process=process,
            name=name,
            folder=address.removeprefix("tcp://"),  # A restart at an address keeps the directory.
            settings={"labels": labels, "cluster": cluster, "embedded": bool(joins)},
        )
        self.cluster: SimCluster
        leases: Any = SimLeaseTable()
        self.join(SimCluster(self, self._open_cluster_io(address), leases))

    def _open_cluster_io(self, address: str) -> ClusterIO:
        """Return the cluster's I/O objects, backed by the simulated network."""
        router, dealers = SimRouter(self, address), SimDealers(self, self.node_id)
        routes = Routes(router, dealers, address, is_driver=self.role is not Role.NODE)
        links = TracedLinks(self, routes)
        deliveries: Any = SimRelaySender(self)
        return ClusterIO(
            context=CONTEXT,
            inbox=TracedInbox(self, routes, links),
            links=links,
            deliveries=deliveries,
            bulk=SimTransferThread(self, self.node_id + self.world.rng.randbytes(8)),
            bulk_address=address if is_outbound_only(address) else "tcp://sim:2",
            has_room_for_peer=lambda: True,
        )

    def start_gcs(self, *, bootstraps: bool) -> None:
        """Run a GCS process on this node, as the head or as an additional voter."""
        process: Any = SimGcsProcess(self.world.gcs)
        peer: Any = SimGcsPeer(self, self.world.gcs)
        prober: Any = SimProber(self.world, self.loop.wakeup.set)
        links: Any = SimDealers(self, voter_name(self.node_id))
        self.cluster.gcs_service.process_started(
            process, peer, prober, links=links, bootstraps=bootstraps
        )

    # -- recording objects for the oracle --------------------------------------------------------

    def handle_rpc(self, process: Any, packed: bytes) -> None:
        match decode(packed):
            case (
                messages.Register(created, contained=nested)
                | messages.Share(created, contained=nested)
                | messages.AddNestedRefs(created, nested)
            ):
                self.world.loss_oracle.created(self.node_id, created, nested)
        super().handle_rpc(process, packed)

    # -- crashes and exits -----------------------------------------------------------------------

    def pass_crash_point(self, header: bytes, direction: str) -> None:
        """Pass the crash point for a message that is sent or received."""
        step = _STEPS.get(DECODER.type_of(header))
        if step is not None:
            self.world.crash_points.reached(f"{step}: {direction}", self)

    def crash_at(self, point: str) -> None:
        if self.cluster.gcs_proxy is None:  # Killing a voter node could take down the GCS.
            self.world.after(0.0, "crash", lambda: self.crash(point))

    def end(self) -> None:
        exposed = self.node_id in self.world.loss_oracle.exposed
        assert exposed, f"{self.name} exits without a fault: {self.loop.stopping}"
        if self.loop.stopping == "drained":
            self.world.loss_oracle.left.add(self.node_id)
            self.cluster.gcs.close()  # Announces the departure.
        self.crash(f"the node stops: {self.loop.stopping}")
        if self.will_restart:
            self.world.restart_node(self.cluster.inbox.address)

    def crash(self, reason: str) -> None:
        """Kill the node and all of its processes, as with SIGKILL."""
        if self.dead:
            return
        world = self.world
        world.log(f"node {self.name} CRASHES: {reason}")
        world.had_faults = True
        loss_oracle = world.loss_oracle
        loss_oracle.exposed.add(self.node_id)
        loss_oracle.dead.add(self.node_id)
        if self.node_id not in loss_oracle.left:
            loss_oracle.affected.add(self.node_id)
        self.dead = True
        world.gcs.node_died(self)
        for process in list(world.processes.values()):
            if node_of(process.identity) == self.node_id:
                process.node_died()
        for notify in self.on_death:
            notify()
        self.cluster.links.dealers.close()
        bulk: Any = self.cluster.remote_objects.bulk
        bulk.close()
        self.cluster.inbox.close()
        for other in world.members:
            if not other.dead:
                other.break_bulk(self.node_id)
        del world.nodes[self.node_id]

    def break_links(self, other: bytes) -> None:
        """End the link to another node, with the loss of its messages in flight."""
        self.cluster.links.end_streams(other)
        self.break_bulk(other)

    def reset_connections(self, other: bytes) -> None:
        """Break the connections to another node. The link resumes, and loses nothing."""
        self.cluster.links.dealers.reset(other)
        self.break_bulk(other)

    def break_bulk(self, other: bytes) -> None:
        """Silently break the object transfer connection to another node."""
        bulk: Any = self.cluster.remote_objects.bulk
        bulk.link.broken(self.cluster.remote_objects.peers.get(other, b""))

    # -- invariants and leaks --------------------------------------------------------------------

    def check(self) -> None:
        super().check()
        self.world.check_names()
        self.cluster.links.check()
        is_behind = bool(self.cluster.relays.backpressure.behind)
        self.world.coverage["callers paused for a slow process"] += is_behind
        assert not self.world.rejections, self.world.rejections

    def leaks(self) -> list[str]:
        self.check()
        left = super().leaks()
        cluster, objects = self.cluster, self.cluster.remote_objects
        scheduler = self.scheduler
        bulk: Any = objects.bulk
        tables = {
            "remote workers": self._without_shared_workers(scheduler.spillback.remote_workers),
            "requests": scheduler.spillback.requests,
            "granted leases": self._without_shared_workers(scheduler.remote_grants.leases),
            "pending grants": scheduler.remote_grants.pending,
            "remote processes": self._without_shared_workers(cluster.remote_workers),
            "watchers": cluster.actor_subscriptions.by_actor,
            # A shared worker outlives its actors, to serve other actors of its job.
            "places": {
                worker: who
                for (_owner_node, worker), who in cluster.actor_subscriptions.by_place.items()
                if who and self.world.processes[worker].dead
            },
            "outgoing function requests": cluster.remote_functions._outgoing_requests,
            "incoming function requests": cluster.remote_functions._incoming_requests,
            "function request attempts": cluster.remote_functions._tries,
            "waiting_for_function": {
                function: who
                for function, who in self.processes.waiting_for_function.items()
                if who
            },
            "pending messages": objects._pending_messages,
            "dying": objects._dying,
            "unacknowledged references": objects._unacked_refs,
            "expected": objects._expected,
            "allocation errors": objects._allocation_errors,
            "barrier": {} if objects.barrier.is_open else objects.barrier.statistics(),
            "pulls": bulk._requests,
            "bundles": self.placement_groups.reservations.bundles,
            "groups": self.placement_groups.table.specs,
            "deferred pulls": objects._deferred_pulls._waiting,
            "pins": self.store.pins,
            "paused senders": [process.process_id for process, _node in cluster.relays.paused],
            "processes that are behind": cluster.relays.backpressure.behind,
            "direct links": [
                end.peer
                for ends in cluster.direct_links.by_process.values()
                for end in ends
                if any(self.world.processes[e].dead for e in (end.process.process_id, end.peer))
            ],
        }
        left += [f"{name}: {self._format_table(table)}" for name, table in tables.items() if table]
        return [f"{self.name}: {each}" for each in left]

    def _without_shared_workers(self, workers: Mapping[bytes, Any]) -> dict[bytes, Any]:
        """Exclude the shared workers that are kept for a job that is still running."""
        hosts = {
            host
            for member in self.world.members
            for host in member.actor_manager.shared_workers.kinds
        }
        return {worker: each for worker, each in workers.items() if worker not in hosts}

    def _format_table(self, table: Any) -> str:
        keys = [
            self.world.name(key) if isinstance(key, bytes) and len(key) in (8, 16) else repr(key)
            for key in table
        ]
        return f"{keys} {table!r}"[:600]
