"""The I/O layer of actor leases and fencing.

It drives the state machines in leases.py and fencing.py, exchanges renewals with other nodes, and
writes the expiry times into the shared lease table. The zygote reads that table and stops the
workers whose lease has expired.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from zray.protocol import knobs, peer_messages
from zray.protocol.ids import ActorId, NodeId, ProcessId, node_of
from zray.store.lease_table import SLOTS, LeaseTable

from ..peers.members import LocalNode
from ..processes.sender import ProcessSender
from ..processes.worker_pool import WorkerPool
from .fencing import ActorFences, FreeName
from .leases import ActorLeases
from .manager import ActorManager, Start

_log = logging.getLogger(__name__)


_TICK_S = 0.1
_UNGUARDED = 0
"""The slot of the lease table that never expires."""
_BUFFERED_MESSAGES_MAX = knobs.raises(64)
"""The messages that a node buffers for an actor's worker that has no lease yet. One more kills the
worker, and the actor restarts or fails as after a crash."""


@dataclass(eq=False)
class LeaseEnforcement:
    """The actor leases of one node, both as an executing node and as an owner node."""

    _local: LocalNode
    _sender: ProcessSender
    _workers: WorkerPool
    _actor_manager: ActorManager
    table: LeaseTable
    """The shared table of expiry times that the zygote enforces."""
    free_name: Callable[[ActorId], None]
    """Gets a dead actor that has certainly stopped running."""

    def __post_init__(self) -> None:
        self._node = self._local.node_id
        self._loop = self._local.loop
        self.leases = ActorLeases(self._node)
        self.fences = ActorFences()
        self.table.set_expiry(_UNGUARDED, float("inf"))
        self._slots: dict[NodeId, int] = {}
        self._tick_at = 0.0
        self._buffered: dict[ProcessId, list[tuple[bytes, list[bytes]]]] = {}
        self._deferred_starts: dict[ActorId, Start] = {}
        self._suspended_since: float | None = None
        self._settled_at: dict[ProcessId, float] = {}
        """For each remote worker taken over in a failover, the time by which any other incarnation
        of its actor has stopped."""
        self._local.members.on(peer_messages.RenewActorLease, self.on_renew)
        self._local.members.on(peer_messages.ActorLeaseRenewed, self.on_renewed)
        self._local.members.on(peer_messages.WorkersExited, self.on_workers_ended)

    # -- periodic work ---------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """The number of seconds until serve() is due."""
        now = self._loop.now
        due = self.fences.next_due - now
        return max(0.0, min(due, self._tick_at - now)) if self._is_used else max(0.0, due)

    @property
    def _is_used(self) -> bool:
        return bool(self.leases.owner_nodes or self._deferred_starts)

    def serve(self) -> None:
        """Renew leases and lift expired fences. This runs before any message from another node is
        handled.
        """
        now = self._loop.now
        self.leases.own_until = self._local.membership.lease_until
        self.fences.tick(now)
        if now >= self._tick_at and self._is_used:
            self._tick_at = now + _TICK_S
            self.leases.tick(now)
            self._write_expiries()
            self._log_suspension(now)
        if self.leases.outbox or self.fences.commands:
            self._perform()
        if self._deferred_starts and self.may_run(self._node):
            starts, self._deferred_starts = self._deferred_starts, {}
            self._actor_manager.commands.extend(starts.values())

    def _perform(self) -> None:
        fences, members = self.fences, self._local.members
        for send in self.leases.outbox.take():
            assert isinstance(send.message, peer_messages.PeerMessage)
            if send.peer in members:
                members.send(send.peer, send.message)
        commands, fences.commands = fences.commands, []
        for command in commands:
            if isinstance(command, FreeName):
                self.free_name(command.actor)
            else:
                self._actor_manager.worker_stopped(command.worker)

    def _write_expiries(self) -> None:
        for owner_node, slot in self._slots.items():
            self.table.set_expiry(slot, self.leases.expires_at(owner_node))

    def _log_suspension(self, now: float) -> None:
        if now >= self.leases.own_until:
            if self._suspended_since is None:
                self._suspended_since = now
                _log.warning("the lease of this node is not renewed: its actors are paused")
        elif self._suspended_since is not None:
            lasted_s = now - self._suspended_since
            self._suspended_since = None
            _log.info(f"the lease is renewed: actors resume after {lasted_s:.1f} s")

    def may_run(self, owner_node: NodeId) -> bool:
        """Return whether the actors of an owner node may run here now."""
        return self._loop.now < self.leases.expires_at(owner_node)

    # -- as the executing node -------------------------------------------------------------------

    def worker_granted(self, worker: ProcessId, owner_node: NodeId) -> None:
        """Put a local worker that is granted for a remote actor under the lease of its owner
        node."""
        self._guard(worker, owner_node)
        self._perform()

    def _guard(self, worker: ProcessId, owner_node: NodeId) -> None:
        leases = self.leases
        if leases.owner_nodes.get(worker) == owner_node:
            return
        leases.add_worker(worker, owner_node, self._loop.now)
        slot = self._slots.get(owner_node)
        if slot is None:
            free = set(range(_UNGUARDED + 1, SLOTS)) - set(self._slots.values())
            if not free:
                knobs.reached("SLOTS")
                _log.warning(f"worker {worker.hex()} ends: {SLOTS} nodes already have actors here")
                self._workers.kill(worker)
                return
            slot = self._slots[owner_node] = min(free)
        self.table.set_expiry(slot, leases.expires_at(owner_node))
        self._workers.guard(worker, slot, self.table)

    def remove_worker(self, worker: ProcessId) -> None:
        """Stop tracking a local worker that is dead or no longer runs an actor."""
        self._buffered.pop(worker, None)
        owner_node = self.leases.owner_nodes.get(worker)
        self.leases.remove_worker(worker)
        if owner_node is not None and owner_node not in self.leases.owner_nodes.values():
            self._slots.pop(owner_node, None)

    def change_owner_node(self, worker: ProcessId, owner_node: NodeId) -> None:
        """Move a local worker under the lease of its actor's new owner node."""
        self.remove_worker(worker)
        self._guard(worker, owner_node)
        self._perform()

    def worker_returned(self, worker: ProcessId) -> None:
        """Stop guarding a worker that was granted for an actor but returned unused."""
        if worker in self.leases.owner_nodes:
            self.remove_worker(worker)
            self._workers.guard(worker, _UNGUARDED, self.table)

    def buffer_message(self, worker: ProcessId, header: bytes, payloads: list[bytes]) -> bool:
        """Buffer a message for a worker that has no lease yet. Return False if it can be
        delivered."""
        owner_node = self.leases.owner_nodes.get(worker)
        if owner_node is None or (worker not in self._buffered and self.may_run(owner_node)):
            return False
        held = self._buffered.setdefault(worker, [])
        held.append((header, payloads))
        if len(held) > _BUFFERED_MESSAGES_MAX:
            knobs.reached("_BUFFERED_MESSAGES_MAX")
            _log.warning(
                f"worker {worker.hex()} ends: its actor's owner node does not renew its lease"
            )
            self._workers.kill(worker)
        return True

    def _deliver_buffered(self, owner_node: NodeId) -> None:
        for worker in [
            each for each in self._buffered if self.leases.owner_nodes[each] == owner_node
        ]:
            for header, payloads in self._buffered.pop(worker):
                self._sender.send_packed(worker, header, payloads)

    # -- as the owner node -----------------------------------------------------------------------

    def prepare_start(self, command: Start) -> bool:
        """Guard an actor that is about to start. Return False if it must wait for this node's
        lease.
        """
        actor = self._actor_manager.actors[command.actor]
        worker = actor.worker
        assert worker is not None
        if not self.may_run(self._node):
            self._deferred_starts[command.actor] = command
            return False
        if actor.is_served:
            return True  # A served actor needs no lease, because no node stops its program.
        if node_of(worker) == self._node:
            self._guard(worker, self._node)
        else:
            self.fences.actor_started(command.actor, worker, is_shared=actor.shared)
        return True

    def fence_taken_over(self, owner_node: NodeId, actors: Iterable[ActorId]) -> None:
        """Fence the actors taken over from a dead owner node, which may still be running.

        All leases that the dead node granted expire no later than its own lease from the GCS.
        """
        for actor in actors:
            self.fences.actor_started(actor, owner_node, is_shared=False)
        self.fences.worker_lost(
            owner_node, self._local.membership.dead_leases_end_at, self._loop.now
        )

    def take_over_running(self, actor: ActorId, worker: ProcessId) -> None:
        """Take over an actor of a dead owner node that keeps running in its worker."""
        executing_node, now = node_of(worker), self._loop.now
        if executing_node == self._node:
            self.change_owner_node(worker, self._node)
            return
        self.fences.actor_started(actor, worker, is_shared=False)
        # The dead node may have started another incarnation, which stops only with its lease.
        granted_until = self.leases.extend(executing_node, now)
        self._settled_at[worker] = max(granted_until, self._local.membership.dead_leases_end_at)

    def is_settled(self, worker: ProcessId) -> bool:
        """Return whether every other incarnation of this worker's actor has certainly stopped."""
        return self._loop.now >= self._settled_at.get(worker, 0.0)

    def remote_worker_lost(self, worker: ProcessId) -> None:
        """Fence a remote worker whose node is unreachable."""
        until = max(self._settled_at.pop(worker, 0.0), self.leases.stopped_by(node_of(worker)))
        self.fences.worker_lost(worker, until, self._loop.now)

    def remote_worker_died(self, worker: ProcessId) -> None:
        """Lift the fence of a remote worker whose node reports its death, once it is settled."""
        self.fences.worker_lost(worker, self._settled_at.pop(worker, 0.0), self._loop.now)

    def actor_died(self, actor: ActorId) -> bool:
        """Record the death of an actor of this node. Return whether its name is free now."""
        self._deferred_starts.pop(actor, None)
        return self.fences.actor_died(actor)

    # -- messages from other nodes ---------------------------------------------------------------

    def on_renew(self, executing_node: NodeId, message: peer_messages.RenewActorLease) -> None:
        self.leases.on_renew(executing_node, message.stamp, self._loop.now)
        self._perform()

    def on_renewed(self, owner_node: NodeId, message: peer_messages.ActorLeaseRenewed) -> None:
        self.leases.on_renewed(owner_node, message.stamp, message.lease_s, self._loop.now)
        slot = self._slots.get(owner_node)
        if slot is not None:
            self.table.set_expiry(slot, self.leases.expires_at(owner_node))
        if self._buffered and self.may_run(owner_node):
            self._deliver_buffered(owner_node)

    def on_workers_ended(
        self, executing_node: NodeId, _message: peer_messages.WorkersExited
    ) -> None:
        """Handle WORKERS_EXITED: no worker runs on that node any more, so its lease is void."""
        self.leases.promised_until.pop(executing_node, None)

    def close(self, *, all_ended: bool) -> None:
        """Shut down. If all workers are dead, tell the other nodes, so that they need not wait."""
        for member in self._local.members if all_ended else ():
            self._local.members.send(member, peer_messages.WorkersExited())
        self.table.close()
