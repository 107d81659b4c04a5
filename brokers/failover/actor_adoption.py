"""Keeps living actors running under the successor when their owner node dies.

The executing node keeps the workers of such actors as orphans (brokers/scheduling/orphans.py). The
successor tells each node which of them it takes over (FAILOVER_WORKERS), and then treats them as
its own remote leases. The other orphans are killed. If a named worker is already dead, the
successor receives an ordinary WORKER_DIED.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from zray.protocol import peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.messages import ActorExit
from zray.protocol.roles import Role

from ..actor_manager.manager import Actor
from ..peers.members import Member
from ..scheduling.orphans import Orphans

if TYPE_CHECKING:
    from ..actor_manager.spec_replication import Replica
    from ..cluster import Cluster

_ALREADY_DEAD = "it had ended when its actor's owner node was lost"


class WorkerFailover:
    """The executing node's and the successor's side of taking over living actors."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._node, self._members = cluster, cluster.node, cluster.members
        self._membership = membership = cluster.membership
        self.orphans = Orphans(
            lambda owner_node: (
                owner_node in membership.dead_incarnations and owner_node not in membership.living
            ),
            cluster.successors.has_live_owner,
        )
        self._unhandled_messages: list[tuple[ProcessId, ActorExit]] = []
        """The messages that local workers sent to the dead owner node, which this node has yet to
        handle."""
        cluster.members.on(peer_messages.FailoverWorkers, self.handle_failover_workers)

    # -- on the executing node -------------------------------------------------------------------

    def on_owner_node_lost(self, member: Member) -> None:
        """Kill the workers that a lost node had leased, except those whose actors may fail over."""
        owner_node, now = member.node, self._node.loop.now
        successors = self._cluster.successors
        may_fail_over = member.role is Role.NODE and successors.has_live_owner(owner_node)
        workers = self._node.scheduler.remote_grants.node_lost(
            owner_node, keeps_actors=may_fail_over
        )
        lease_until = self._cluster.lease_enforcement.leases.expires_at(owner_node)
        # A silent link may time out just before the GCS declares its node dead.
        lease_until = max(lease_until, now + self._membership.extra_wait_s)
        self.orphans.owner_node_lost(owner_node, workers, lease_until=lease_until, now=now)

    def node_joined(self, node: NodeId) -> None:
        """Kill the orphans of a node that has reconnected, because it has given them up."""
        self._kill(
            self.orphans.pop_remaining(node),
            "the node that leased it had lost its link to this node",
        )

    def tick(self) -> None:
        """Kill the orphans that no successor has taken over in time. Call this periodically."""
        self._kill(self.orphans.pop_expired(self._node.loop.now), "its actor's owner node is lost")

    def _kill(self, workers: Iterable[ProcessId], reason: str) -> None:
        for worker in workers:
            self._node.scheduler.remote_grants.abandon(worker, reason)

    def handle_failover_workers(self, peer: NodeId, message: peer_messages.FailoverWorkers) -> None:
        """Handle FAILOVER_WORKERS: the successor takes over exactly these orphans."""
        grants = self._node.scheduler.remote_grants
        for worker in message.workers:
            if not self.orphans.take_over(worker) or worker not in grants.leases:
                died = (worker, _ALREADY_DEAD, None, False)
                self._members.send(peer, peer_messages.WorkerDied(*died))
                continue
            grant = grants.leases[worker]
            grant.requester = peer
            self._cluster.lease_enforcement.change_owner_node(worker, peer)
            for each in grant.exit_messages:  # The dead owner node may not have read them.
                self._members.send(peer, peer_messages.FromWorker(worker, encode(each)))
        self._kill(
            self.orphans.pop_remaining(message.dead_node), "its actor ends with its owner node"
        )

    # -- on the successor ------------------------------------------------------------------------

    def take_over(self, owner_node: NodeId, replicas: Iterable[Replica]) -> None:
        """Take over the workers of a dead node's actors. An actor without a worker restarts."""
        chosen: dict[NodeId, list[ProcessId]] = {each.node: [] for each in self._members.nodes}
        for replica in replicas:
            actor = replica.actor
            if actor.worker is None:
                continue
            executing_node = node_of(actor.worker)
            if executing_node in chosen:
                chosen[executing_node].append(actor.worker)
                self._node.scheduler.spillback.take_over(actor.worker, executing_node, actor.env)
                self._cluster.spillback_handlers.add_remote_worker(actor.worker, replica.pid)
                self._cluster.lease_enforcement.take_over_running(actor.actor, actor.worker)
            elif not self._reclaim_local_worker(actor):
                actor.worker = None
        for node, workers in chosen.items():
            self._members.send(node, peer_messages.FailoverWorkers(owner_node, workers))
        self._kill(self.orphans.pop_remaining(owner_node), "its actor ends with its owner node")

    def _reclaim_local_worker(self, actor: Actor) -> bool:
        """Reclaim a local worker that the dead node had leased. Return False if it is gone."""
        worker = actor.worker
        assert worker is not None
        grants = self._node.scheduler.remote_grants
        if not self.orphans.take_over(worker) or worker not in grants.leases:
            return False
        grant = grants.leases.pop(worker)
        self._cluster.lease_enforcement.take_over_running(actor.actor, worker)
        self._unhandled_messages += [(worker, each) for each in grant.exit_messages]
        return True

    def replay_messages(self) -> None:
        """Handle the messages of reclaimed local workers, once their actors are registered."""
        messages, self._unhandled_messages = self._unhandled_messages, []
        for worker, message in messages:
            self._node.actor_manager.exited(worker, message.actor, message.cause, message.reason)
