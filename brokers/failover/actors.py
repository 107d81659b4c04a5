"""Actor failover: replicates this node's actors to its successor, and takes over a dead node's.

An owner node sends its successor the specs of the actors that should outlive it
(brokers/actor_manager/spec_replication.py). When the GCS declares the owner node dead, the
successor becomes their owner. It restarts an actor only after the old incarnation has certainly
stopped (brokers/actor_manager/fencing.py). At that time it also frees the names of the dead node's
actors that it does not know.
"""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, node_of
from zray.protocol.roles import Role

from ..actor_manager.manager import Actor
from ..processes.jobs import JOB_VARIABLE, is_actor_id
from .actor_adoption import WorkerFailover
from .journal_locations import JournalLocations

if TYPE_CHECKING:
    from ..cluster import Cluster

_log = logging.getLogger(__name__)

_MARGIN_S = 1.0
"""Unknown actors' names are freed this long after the last lease that could cover them has expired.
"""


class ActorFailover:
    """The owner node's and the successor's side of actor failover."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node = cluster, cluster.node
        self._members, self._membership = cluster.members, cluster.membership
        self.worker_failover: WorkerFailover = WorkerFailover(cluster)
        self.spec_replication = cluster.spec_replication
        self._tables = cluster.gcs_tables
        self._registration = cluster.successor_registration
        self._locations = JournalLocations(self._node.node_id)
        self._probed: tuple[NodeId, int] | None = None
        """The successor and the version of the last request for an acknowledgement."""
        self._jobs: set[str] = set()
        """The ended jobs of detached actors that were taken over. This node keeps their details in
        the GCS."""
        self._taken_over: set[ActorId] = set()
        """The actors that this node has taken over."""
        cluster.members.on(peer_messages.ReplicateActor, self.handle_actor_spec)
        cluster.members.on(peer_messages.ForgetActor, self.handle_actor_ended)

    # -- as the owner node -----------------------------------------------------------------------

    def on_successor_changed(self, successor: NodeId) -> None:
        """Replicate the actors to the new successor that the GCS has confirmed (b"": none)."""
        actors = self._node.actor_manager.actors.values()
        self.spec_replication.set_successor(successor, actors)
        for actor in actors:
            self._record_location(actor)
        self._probed = None
        self._send()
        self._confirm_locations()
        self._cluster.journals.tick()

    def set_draining(self, *, draining: bool) -> None:
        """Tell the successor whether the restarts of a failover would be those of a drain."""
        replication = self.spec_replication
        replication.draining_node = self._node.node_id if draining else b""
        for actor_id in sorted(replication.replicated):
            self.on_actor_changed(actor_id)

    def node_joined(self, node: NodeId) -> None:
        """Resynchronize with a newly linked node, as earlier messages may have been lost."""
        self.spec_replication.node_joined(node)
        self.worker_failover.node_joined(node)
        if node == self.spec_replication.successor:
            self.on_successor_changed(node)

    def on_actor_changed(self, actor_id: ActorId) -> None:
        """Replicate the new state or the death of an actor that this node owns."""
        if self._node.scheduler.state.is_stopping:
            # The exit of its worker would use a restart here, and the failover another.
            return
        actor = self._node.actor_manager.actors.get(actor_id)
        if actor is None:
            self.spec_replication.actor_ended(actor_id)
            self._locations.forget(actor_id)
        else:
            self.spec_replication.actor_changed(actor)
            self._record_location(actor)
        if self.spec_replication.outbox:
            self._send()
        self._confirm_locations()

    def _record_location(self, actor: Actor) -> None:
        if actor.spec.is_journaled and self.successor_of(actor.actor):
            self._locations.track(actor)
        self._locations.on_sent(actor)

    def holds_output(self, actor_id: ActorId, retry: Callable[[], None]) -> bool:
        """Return whether a failover could use a stale journal. If so, call `retry` later."""
        actor = self._node.actor_manager.actors.get(actor_id)
        if actor is None or self._locations.is_known(actor):
            return False
        self._locations.wait(actor_id, retry)
        if self._locations.has_changed(actor):
            self.on_actor_changed(actor_id)
        return True

    def after_replication(self, done: Callable[[], None]) -> None:
        """Call `done` once no successor can have missed the changes so far."""
        self._locations.add_barrier(done)
        self._confirm_locations()

    def _confirm_locations(self) -> None:
        locations, successor = self._locations, self.spec_replication.successor
        if locations.acknowledged == locations.version:
            return
        if not successor:
            if self._registration.is_known:
                locations.on_acknowledged(locations.version)
        elif self._probed != (successor, locations.version):
            self._probed = successor, locations.version
            self._node.loop.spawn(self._probe(*self._probed))

    async def _probe(self, successor: NodeId, version: int) -> None:
        if await self._members.confirm_delivery(successor):
            self._locations.on_acknowledged(version)
        else:
            self._probed = None  # The next tick asks again.

    def would_survive(self, actor_id: ActorId) -> bool:
        """Return whether an actor would survive if this node ended now."""
        actor = self._node.actor_manager.actors.get(actor_id)
        if actor is None or actor_id not in self.spec_replication.replicated:
            return False
        # Draining separately waits until a replica is complete.
        return actor.spec.survives_node or actor.journal_node != self._node.node_id

    def successor(self) -> NodeId | None:
        """Return this node's successor, b"" if it is unconfirmed, or None if there is none."""
        if not self._cluster.lineage.replication.has_candidates:
            return None
        return self._registration.successor

    def is_successor_registered(self) -> bool:
        """Return whether the successor is settled, or this node's lease has expired anyway."""
        return self.successor() != b"" or self._node.loop.now >= self._membership.lease_until

    def successor_of(self, actor_id: ActorId) -> NodeId | None:
        """Return the node that would take over an actor, or None if the actor ends with this node.

        b"" means that no successor is confirmed yet, and the actor must wait for one.
        """
        actor = self._node.actor_manager.actors.get(actor_id)
        if actor is None or not actor.outlives_owner_node:
            return None
        is_local = actor.ends_with_driver_on(self._node.node_id)
        return None if is_local else self._registration.successor

    def replica_node(self) -> NodeId | None:
        """Return the node that should replicate the objects of this node's actors, or None."""
        leaving = self._cluster.draining.others
        others = [each.node for each in self._members.nodes if each.node not in leaving]
        if self._node.role is not Role.NODE or not others:
            return None  # The actors of a remote driver end with it.
        successor = self._registration.successor
        return successor if successor in others else min(others)

    def _send(self) -> None:
        for send in self.spec_replication.outbox.take():
            if send.peer in self._members:  # A new link starts without replicas.
                self._node.sender.send(send.peer, send.message)

    # -- failovers on other nodes ----------------------------------------------------------------

    def refresh_owners(self) -> None:
        """Re-resolve the owners of remote actors after a change of membership or a failover."""
        self._cluster.actor_subscriptions.tick()
        self._cluster.journals.tick()
        self._node.restart_pins.release_ownerless(self._cluster.successors.owner_node_of)

    # -- as the successor ------------------------------------------------------------------------

    def handle_actor_spec(self, owner_node: NodeId, spec: peer_messages.ReplicateActor) -> None:
        """Handle REPLICATE_ACTOR: store the spec of another node's actor."""
        previous = self.spec_replication.store_replica(owner_node, spec)
        if previous is not None and spec.journal_at not in (previous.journal_node, owner_node):
            self._cluster.journals.refuse_pending(spec.actor, owner_node)
        had_replica = previous is not None and previous.journal_node == owner_node
        if had_replica and spec.journal_at not in (owner_node, self._node.node_id):
            # The current journal is now on the executing node.
            self._node.revival.remove_journal(spec.actor)

    def handle_actor_ended(self, owner_node: NodeId, message: peer_messages.ForgetActor) -> None:
        """Handle FORGET_ACTOR: delete the spec and the journal replica of an ended actor."""
        spec = self.spec_replication.remove_replica(owner_node, message.actor)
        if spec is not None and spec.journal_node == owner_node:
            self._cluster.journals.refuse_pending(message.actor, owner_node)
            self._node.revival.remove_journal(message.actor)

    def take_over(self, owner_node: NodeId) -> None:
        """Take over the actors of a dead owner node."""
        node = self._node
        cause = f"its owner node {owner_node.hex()} is dead"
        replicas = self.spec_replication.pop_replicas(owner_node)
        actors = [each.actor for each in replicas]
        for actor in actors:
            if self._has_job_ended(actor.ends_with):
                actor.worker = None  # The actor ends with its driver.
        self.worker_failover.take_over(owner_node, replicas)
        to_restart = [actor.actor for actor in actors if actor.worker is None]
        self._cluster.lease_enforcement.fence_taken_over(owner_node, to_restart)
        for replica in replicas:
            actor, details = replica.actor, replica.job
            job = actor.spec.env_vars[JOB_VARIABLE]
            has_job_ended = self._has_job_ended(job)
            if details is not None:
                node.processes.jobs.setdefault(job, details)
                if has_job_ended and actor.spec.detached and job not in self._jobs:
                    self._jobs.add(job)
                    self._tables.put_job_details(bytes.fromhex(job), details)
            node.local_tables.actor_created(actor.actor, actor.class_id, job, actor.spec)
            self._tables.take_over_actor(actor)
            node.objects.actor_taken_over(actor.actor)
            if actor.journal_node == owner_node or actor.has_replica:
                objects = self._cluster.journals.objects_of(actor.actor)
                node.restart_pins.pin_journal_objects(actor.actor, objects)
            node.restart_pins.pin_arguments(actor.actor, actor.spec)
            node.fate_sharing.watch(actor.ends_with)
            node.actor_manager.take_over(actor, owner_node, cause)
            actor.has_replica |= actor.spec.survives_node and actor.journal_node == node.node_id
            node.revival.actor_changed(actor.actor)
            self._cluster.journal_copies.actor_changed(actor.actor)
            self._taken_over.add(actor.actor)
        self.worker_failover.replay_messages()
        self._end_orphans()
        node.loop.call_at(self._membership.dead_leases_end_at + _MARGIN_S, self._free_names)
        _log.info(f"{len(actors)} actors of node {owner_node.hex()} go on under this one")

    def finish_takeover(self) -> None:
        """Start serving requests for the actors that take_over() has registered."""
        own = self._node.node_id
        self._cluster.successors.announced(own, self._membership.nodes_represented_by(own))
        self.refresh_owners()

    def _free_names(self) -> None:
        _own, *inherited = self._membership.nodes_represented_by(self._node.node_id)
        for owner_node in inherited:
            self._node.loop.spawn(self._tables.end_unknown_actors(owner_node))

    def _end_orphans(self) -> None:
        """Kill the actors that were taken over and whose driver is gone.

        The driver's node may have died together with their owner node, or just before it.
        """
        actor_manager = self._node.actor_manager
        self._taken_over &= actor_manager.actors.keys()
        for actor_id in sorted(self._taken_over):
            if self._has_job_ended(actor_manager.actors[actor_id].ends_with):
                actor_manager.kill(actor_id, "its driver has ended", no_restart=True)

    def _has_job_ended(self, job: str) -> bool:
        if is_actor_id(job):
            return False  # brokers/handlers/fate_sharing.py watches an owner that is an actor.
        if job in self._node.scheduler.ended_jobs:
            return True
        driver = node_of(bytes.fromhex(job))
        return (
            driver in self._membership.dead_incarnations and driver not in self._membership.living
        )

    def tick(self) -> None:
        """Run the periodic cleanup after failovers."""
        self.refresh_owners()
        self._confirm_locations()
        self.worker_failover.tick()
        self._cluster.journal_copies.tick()
        membership = self._membership
        if self._taken_over:
            self._end_orphans()
        for owner_node in [
            owner_node
            for owner_node in self.spec_replication.owner_nodes
            if owner_node in membership.dead_incarnations
        ]:
            # Another node has taken it over.
            for replica in self.spec_replication.pop_replicas(owner_node):
                if replica.actor.journal_node == owner_node:
                    self._node.revival.remove_journal(replica.actor.actor)
        if self._jobs:
            actors = self._node.actor_manager.actors.values()
            unused_jobs = self._jobs - {actor.spec.env_vars[JOB_VARIABLE] for actor in actors}
            self._jobs -= unused_jobs
            for job in unused_jobs:
                self._tables.delete_job_details(bytes.fromhex(job))
