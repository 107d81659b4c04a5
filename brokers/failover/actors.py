"""Actor failover: replicates this node's actors to its successor, and takes over a dead node's.

An owner node sends its successor the specs of the actors that should outlive it
(brokers/actor_manager/spec_replication.py). When the GCS declares the owner node dead, the
successor becomes their owner. It restarts an actor only after the old incarnation has certainly
stopped (brokers/actor_manager/fencing.py). At that time it also frees the names of the dead node's
actors that it does not know.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.protocol.roles import Role
from zray.store.journal import remove_journal

from ..actor_manager.spec_replication import Inheritance
from ..processes.jobs import JOB_VARIABLE, is_actor_id
from .actor_adoption import Adoptions

if TYPE_CHECKING:
    from ..interfaces import ClusterParts
    from ..peers.members import Members
    from ..peers.membership import Membership

_MARGIN_S = 1.0
"""Unknown actors' names are freed this long after the last lease that could cover them has expired.
"""


class InheritedActors:
    """The owner node's and the successor's side of actor failover."""

    def __init__(self, cluster: ClusterParts, members: Members, membership: Membership) -> None:
        self._cluster = cluster
        self._node = cluster.node
        self._members = members
        self._membership = membership
        self.adoptions: Adoptions = Adoptions(cluster, members, membership)
        self.machine = Inheritance(lambda job: self._node.processes.jobs.get(job), self._pid_of)
        self._jobs: set[str] = set()
        """The ended jobs of detached actors that were taken over. This node keeps their details in
        the GCS."""
        self._taken: set[ActorId] = set()
        """The actors that this node has taken over."""
        self._names_at: dict[NodeId, float] = {}
        """By dead owner node: the time at which the names of its unknown actors can be freed."""

    # -- as the owner node -----------------------------------------------------------------------

    def _pid_of(self, worker: ProcessId) -> int:
        process = self._node.post.process_of(worker)
        return 0 if process is None else process.pid

    def named(self, successor: NodeId) -> None:
        """Replicate the actors to the new successor that the GCS has confirmed (b"": none)."""
        self.machine.named(successor, self._node.dispatcher.actors.values())
        self._send()
        self._cluster.journals.look()

    def node_joined(self, node: NodeId) -> None:
        """Resynchronize with a newly linked node, as earlier messages may have been lost."""
        self.machine.node_joined(node)
        self.adoptions.node_joined(node)
        if node == self.machine.successor:
            self.named(node)

    def changed(self, actor_id: ActorId) -> None:
        """Replicate the new state or the death of an actor that this node owns."""
        actor = self._node.dispatcher.actors.get(actor_id)
        if actor is None:
            self.machine.ended(actor_id)
        else:
            self.machine.changed(actor)
        if self.machine.outbox:
            self._send()

    def lives_on(self, actor_id: ActorId) -> bool:
        """Return whether an actor would survive if this node ended now."""
        actor = self._node.dispatcher.actors.get(actor_id)
        if actor is None or actor_id not in self.machine.left:
            return False
        has_replica = actor.details.get("survives") == "node"
        return has_replica or actor.journal_at != self._node.process

    def successor(self) -> NodeId | None:
        """Return this node's successor, b"" if it is unconfirmed, or None if there is none."""
        gcs = self._cluster.gcs
        if gcs is None or not self._cluster.lineage.copying.has_others:
            return None
        return gcs.succession.successor

    def is_named(self) -> bool:
        """Return whether the successor is settled, or this node's lease has expired anyway."""
        return self.successor() != b"" or self._node.loop.now >= self._membership.lease_until

    def successor_of(self, actor_id: ActorId) -> NodeId | None:
        """Return the node that would take over an actor, or None if the actor ends with this node.

        b"" means that no successor is confirmed yet, and the actor must wait for one.
        """
        actor, gcs = self._node.dispatcher.actors.get(actor_id), self._cluster.gcs
        if actor is None or not actor.outlives_home or gcs is None:
            return None
        owner = actor.ends_with
        is_local = not is_actor_id(owner) and node_of(bytes.fromhex(owner)) == self._node.process
        return None if is_local else gcs.succession.successor

    def keeper(self) -> NodeId | None:
        """Return the node that should replicate the objects of this node's actors, or None."""
        leaving, gcs = self._cluster.draining.others, self._cluster.gcs
        others = [each.node for each in self._members.nodes if each.node not in leaving]
        if self._node.role is not Role.NODE or not others:
            return None  # The actors of a remote driver end with it.
        successor = b"" if gcs is None else gcs.succession.successor
        return successor if successor in others else min(others)

    def _send(self) -> None:
        for message in self.machine.outbox.take():
            self._members.send(message.peer, message.kind, *message.fields)

    # -- failovers on other nodes ----------------------------------------------------------------

    def look(self) -> None:
        """Re-resolve the owners of remote actors after a change of membership or a failover."""
        self._cluster.watchers.look()
        self._cluster.actors_elsewhere.look(self._node.loop.now)
        self._cluster.journals.look()
        self._node.estates.look(self._cluster.successors.home)

    # -- as the successor ------------------------------------------------------------------------

    def keep(self, owner_node: NodeId, actor: ActorId, *fields: Any) -> None:
        """Handle REPLICATE_ACTOR: store the spec of another node's actor."""
        previous = self.machine.keep(owner_node, actor, *fields)
        had_replica = previous is not None and previous.journal_at == owner_node
        if had_replica and fields[-2] not in (owner_node, self._node.process):
            # The current journal is now on the executing node.
            remove_journal(self._node.directory, actor)

    def over(self, owner_node: NodeId, actor: ActorId) -> None:
        """Handle FORGET_ACTOR: delete the spec and the journal replica of an ended actor."""
        spec = self.machine.over(owner_node, actor)
        if spec is not None and spec.journal_at == owner_node:
            remove_journal(self._node.directory, actor)

    def adopted(self, peer: NodeId, owner_node: NodeId, workers: list[ProcessId]) -> None:
        """Handle FAILOVER_WORKERS; see actor_adoption.py."""
        self.adoptions.adopted(peer, owner_node, workers)

    def inherit(self, owner_node: NodeId) -> None:
        """Take over the actors of a dead owner node."""
        node = self._node
        cause = f"its owner node {owner_node.hex()} is dead"
        actors = self.machine.taken(owner_node)
        gcs = self._cluster.gcs
        assert gcs is not None, "only the GCS names successors"
        for actor, _details in actors:
            if self._is_over(actor.ends_with):
                actor.worker = None  # The actor ends with its driver.
        self.adoptions.take_on(owner_node, [actor for actor, _details in actors], self.machine.pids)
        to_restart = [actor.actor for actor, _details in actors if actor.worker is None]
        self._cluster.hosting.inherit(owner_node, to_restart)
        for actor, details in actors:
            job = actor.details["env"][JOB_VARIABLE]
            has_job_ended = self._is_over(job)
            if details is not None:
                node.processes.jobs.setdefault(job, details)
                if has_job_ended and actor.details["detached"] and job not in self._jobs:
                    self._jobs.add(job)
                    gcs.tables.keep_job(bytes.fromhex(job), details)
            node.catalog.actor_created(actor.actor, actor.class_id, job, actor.details)
            gcs.tables.inherit_actor(actor)
            node.objects.actor_inherited(actor.actor)
            if actor.journal_at == owner_node:
                objects = self._cluster.journals.objects_of(actor.actor)
                node.estates.recorded(actor.actor, objects)
            node.estates.pin_arguments(actor.actor, actor.details)
            node.owners.watch(actor.ends_with)
            node.dispatcher.inherit(actor, owner_node, cause)
            self._taken.add(actor.actor)
        self.adoptions.hear_out()
        self._end_orphans()
        self._names_at[owner_node] = self._membership.dead_leases_end_at + _MARGIN_S
        print(f"{len(actors)} actors of node {owner_node.hex()} go on under this one", flush=True)

    def open(self) -> None:
        """Start serving requests for the actors that take_over() has registered."""
        own = self._node.process
        self._cluster.successors.said(own, self._membership.homes_of(own))
        self.look()

    def _end_orphans(self) -> None:
        """Kill the actors that were taken over and whose driver is gone.

        The driver's node may have died together with their owner node, or just before it.
        """
        actor_manager = self._node.dispatcher
        self._taken &= actor_manager.actors.keys()
        for actor_id in sorted(self._taken):
            if self._is_over(actor_manager.actors[actor_id].ends_with):
                actor_manager.kill(actor_id, "its driver has ended", no_restart=True)

    def _is_over(self, job: str) -> bool:
        if is_actor_id(job):
            return False  # brokers/handlers/fate_sharing.py watches an owner that is an actor.
        if job in self._node.scheduler.ended_jobs:
            return True
        driver = node_of(bytes.fromhex(job))
        return driver in self._membership.ended and driver not in self._membership.living

    def sweep(self) -> None:
        """Run the periodic cleanup after failovers. Call this a few times a second."""
        self.look()
        self.adoptions.sweep()
        membership, now = self._membership, self._node.loop.now
        if self._taken:
            self._end_orphans()
        for owner_node in [
            owner_node for owner_node in self.machine.kept if owner_node in membership.ended
        ]:
            for actor, _job in self.machine.taken(owner_node):  # Another node has taken it over.
                if actor.journal_at == owner_node:
                    remove_journal(self._node.directory, actor.actor)
        gcs = self._cluster.gcs
        if gcs is None:
            return
        due = [owner_node for owner_node, free_at in self._names_at.items() if free_at <= now]
        for owner_node in due:
            del self._names_at[owner_node]
        if due:
            _own, *inherited = membership.homes_of(membership.own)
            for owner_node in inherited:
                gcs.tables.end_unknown(owner_node)
        if self._jobs:
            actors = self._node.dispatcher.actors.values()
            unused_jobs = self._jobs - {actor.details["env"][JOB_VARIABLE] for actor in actors}
            self._jobs -= unused_jobs
            for job in unused_jobs:
                gcs.tables.forget_job(bytes.fromhex(job))
