"""Actors of dead homes: what this node leaves to its successor, and those that it takes on.

What    What a home has told this node of its actors (brokers/actor_manager/spec_replication.py)
        becomes this node's when the GCS names it as successor. Their next lives wait until the
        former ones have certainly stopped. Names of which this node knows nothing are free by then.
Never   starts an actor, or counts a lease: dispatcher and fences do.
Spec    docs/explanation/recovery.md, "When its home is lost".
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
"""Names are looked at so long after the last life that may have had one is over."""


class InheritedActors:
    """Both sides, for one node.

    Args:
        cluster: the node among others.
        members: these.
        membership: who succeeds whom.
    """

    def __init__(self, cluster: ClusterParts, members: Members, membership: Membership) -> None:
        self._cluster = cluster
        self._node = cluster.node
        self._members = members
        self._membership = membership
        self.adoptions: Adoptions = Adoptions(cluster, members, membership)
        self.machine = Inheritance(lambda job: self._node.processes.jobs.get(job), self._pid_of)
        self._jobs: set[str] = set()
        """Of inherited actors whose drivers are gone: the GCS knows of them through this node."""
        self._taken: set[ActorId] = set()
        """Those that this node has taken on."""
        self._names_at: dict[NodeId, float] = {}
        """Dead homes, and when no name of theirs is taken by an actor that nobody knows."""

    # -- what this node leaves ---------------------------------------------------------------------

    def _pid_of(self, worker: ProcessId) -> int:
        process = self._node.post.process_of(worker)
        return 0 if process is None else process.pid

    def named(self, successor: NodeId) -> None:
        """The GCS has another successor for this node, or none."""
        self.machine.named(successor, self._node.dispatcher.actors.values())
        self._send()
        self._cluster.journals.look()

    def node_joined(self, node: NodeId) -> None:
        """A node is there: what it had told may be out of date, and what it was told lost."""
        self.machine.node_joined(node)
        self.adoptions.node_joined(node)
        if node == self.machine.successor:
            self.named(node)

    def changed(self, identity: ActorId) -> None:
        """An actor of this node is in another state, or dead."""
        actor = self._node.dispatcher.actors.get(identity)
        if actor is None:
            self.machine.ended(identity)
        else:
            self.machine.changed(actor)
        if self.machine.outbox:
            self._send()

    def lives_on(self, identity: ActorId) -> bool:
        """Return whether an actor goes on when this node ends now."""
        actor = self._node.dispatcher.actors.get(identity)
        if actor is None or identity not in self.machine.left:
            return False
        has_copy = actor.details.get("survives") == "node"
        return has_copy or actor.journal_at != self._node.process

    def successor(self) -> NodeId | None:
        """Return who has the books when this node is dead; b"": not known yet; None: nobody."""
        gcs = self._cluster.gcs
        if gcs is None or not self._cluster.lineage.copying.has_others:
            return None
        return gcs.succession.successor

    def is_named(self) -> bool:
        """Return whether the GCS knows that node; without a GCS nobody could take over."""
        return self.successor() != b"" or self._node.loop.now >= self._membership.lease_until

    def successor_of(self, identity: ActorId) -> NodeId | None:
        """Return who takes an actor on when this node is dead; None: it ends with this node.

        b"": nobody is known, and it waits until somebody is.
        """
        found, gcs = self._node.dispatcher.actors.get(identity), self._cluster.gcs
        if found is None or not found.outlives_home or gcs is None:
            return None
        owner = found.ends_with
        is_local = not is_actor_id(owner) and node_of(bytes.fromhex(owner)) == self._node.process
        return None if is_local else gcs.succession.successor

    def keeper(self) -> NodeId | None:
        """Return who is to have second copies of what actors make; None: there is nobody."""
        leaving, gcs = self._cluster.draining.others, self._cluster.gcs
        others = [each.node for each in self._members.nodes if each.node not in leaving]
        if self._node.role is not Role.NODE or not others:
            return None  # What a driver has made ends with it.
        successor = b"" if gcs is None else gcs.succession.successor
        return successor if successor in others else min(others)

    def _send(self) -> None:
        for line in self.machine.outbox.take():
            self._members.send(line.peer, line.kind, *line.fields)

    # -- what others have taken on -----------------------------------------------------------------

    def look(self) -> None:
        """The table of nodes may have changed, or a successor has its books."""
        self._cluster.watchers.look()
        self._cluster.actors_elsewhere.look(self._node.loop.now)
        self._cluster.journals.look()
        self._node.estates.look(self._cluster.successors.home)

    # -- what others leave to it -------------------------------------------------------------------

    def keep(self, home: NodeId, actor: ActorId, *fields: Any) -> None:
        """ACTOR_KEPT."""
        before = self.machine.keep(home, actor, *fields)
        had_copy = before is not None and before.journal_at == home
        if had_copy and fields[-2] not in (home, self._node.process):
            remove_journal(self._node.directory, actor)  # Its new host has what counts now.

    def over(self, home: NodeId, actor: ActorId) -> None:
        """ACTOR_OVER."""
        kept = self.machine.over(home, actor)
        if kept is not None and kept.journal_at == home:
            remove_journal(self._node.directory, actor)

    def adopted(self, peer: NodeId, home: NodeId, workers: list[ProcessId]) -> None:
        """ADOPT."""
        self.adoptions.adopted(peer, home, workers)

    def inherit(self, home: NodeId) -> None:
        """This node has the books of a dead one: take its actors on."""
        node = self._node
        cause = f"its home, node {home.hex()}, is dead"
        actors = self.machine.taken(home)
        gcs = self._cluster.gcs
        assert gcs is not None, "it names the successors"
        for actor, _details in actors:
            if self._is_over(actor.ends_with):
                actor.worker = None  # It ends with its driver.
        self.adoptions.take_on(home, [actor for actor, _details in actors], self.machine.pids)
        again = [actor.actor for actor, _details in actors if actor.worker is None]
        self._cluster.hosting.inherit(home, again)
        for actor, details in actors:
            job = actor.details["env"][JOB_VARIABLE]
            is_over = self._is_over(job)
            if details is not None:
                node.processes.jobs.setdefault(job, details)
                if is_over and actor.details["detached"] and job not in self._jobs:
                    self._jobs.add(job)
                    gcs.tables.keep_job(bytes.fromhex(job), details)
            node.catalog.actor_created(actor.actor, actor.class_id, job, actor.details)
            gcs.tables.inherit_actor(actor)
            node.objects.actor_inherited(actor.actor)
            if actor.journal_at == home:
                objects = self._cluster.journals.objects_of(actor.actor)
                node.estates.recorded(actor.actor, objects)
            node.estates.pin_arguments(actor.actor, actor.details)
            node.owners.watch(actor.ends_with)
            node.dispatcher.inherit(actor, home, cause)
            self._taken.add(actor.actor)
        self.adoptions.hear_out()
        self._end_orphans()
        self._names_at[home] = self._membership.dead_leases_end_at + _MARGIN_S
        print(f"{len(actors)} actors of node {home.hex()} go on under this one", flush=True)

    def open(self) -> None:
        """All that inherit() was to take on is here: who asks is told of it."""
        own = self._node.process
        self._cluster.successors.said(own, self._membership.homes_of(own))
        self.look()

    def _end_orphans(self) -> None:
        """End those whose driver is gone: its node may have died with the home, or just before."""
        dispatcher = self._node.dispatcher
        self._taken &= dispatcher.actors.keys()
        for identity in sorted(self._taken):
            if self._is_over(dispatcher.actors[identity].ends_with):
                dispatcher.kill(identity, "its driver has ended", no_restart=True)

    def _is_over(self, job: str) -> bool:
        if is_actor_id(job):
            return False  # brokers/handlers/fate_sharing.py watches an owner that is an actor.
        if job in self._node.scheduler.ended_jobs:
            return True
        driver = node_of(bytes.fromhex(job))
        return driver in self._membership.ended and driver not in self._membership.living

    def sweep(self) -> None:
        """A few times a second."""
        self.look()
        self.adoptions.sweep()
        membership, now = self._membership, self._node.loop.now
        if self._taken:
            self._end_orphans()
        for home in [home for home in self.machine.kept if home in membership.ended]:
            for actor, _job in self.machine.taken(home):  # It is another one's.
                if actor.journal_at == home:
                    remove_journal(self._node.directory, actor.actor)
        gcs = self._cluster.gcs
        if gcs is None:
            return
        due = [home for home, at in self._names_at.items() if at <= now]
        for home in due:
            del self._names_at[home]
        if due:
            _own, *inherited = membership.homes_of(membership.own)
            for home in inherited:
                gcs.tables.end_unknown(home)
        if self._jobs:
            actors = self._node.dispatcher.actors.values()
            over = self._jobs - {actor.details["env"][JOB_VARIABLE] for actor in actors}
            self._jobs -= over
            for job in over:
                gcs.tables.forget_job(bytes.fromhex(job))
