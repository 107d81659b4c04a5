"""Drains a node, so that it can leave the cluster without any loss.

A draining node accepts no work, spills its queued tasks to other nodes and revokes the workers that
it has leased out. Actors that can restart move to other nodes. Objects that it stores for other
nodes go to their owner nodes, and its own shared objects go to its successor. The node
stays while it has the only up-to-date copy of a journal. If the two nodes with the copies of a
journal or an object drain at the same time, the one with the lower id leaves first.

The node stops once nothing would be lost, and its successor takes over. If the timeout comes first,
the node resumes normal operation, or with `force` stops anyway.

An actor moves after its running calls (actor_manager/planned_stops.py), or else shortly before the
timeout. A forced drain then also holds the calls of the actors that cannot move.

SIGTERM begins a forced drain. That one waits only briefly for drivers and for actors that do not
begin to move, and it waits only for running calls if no other node stays.
SIGTERM may mean only a restart, so a voter keeps its vote.
"""

import logging
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING

from zray.net.peer_router import Sender
from zray.protocol import knobs, peer_messages
from zray.protocol.ids import NodeId, node_of
from zray.protocol.limits import UPGRADE_DRAIN_S

if TYPE_CHECKING:
    from .cluster import Cluster

_log = logging.getLogger(__name__)


ANNOUNCE_S = 0.5
"""The interval at which the remaining blockers are announced to the other nodes."""
MOVE_ACTORS_S = 2.0
"""The time that actors get to move after SIGTERM, or after their running calls."""
_RESERVE_S = 5.0
"""The end of a drain in which actors move despite their running calls. It is at least a tenth of
the drain, because a large journal needs time to move, and at most a third."""
_STOPPED_MAX = knobs.counts(256)
"""The nodes whose requested stop is remembered. `status` may call an older stop a loss."""


class Draining:
    """The draining of this node, and its knowledge of other draining nodes."""

    def __init__(self, cluster: Cluster) -> None:
        node = cluster.node
        self._cluster, self._members = cluster, cluster.members
        self._node, self._loop, self._processes = node.node_id, node.loop, node.processes
        self._scheduler, self._actor_manager = node.scheduler, node.actor_manager
        self._objects = cluster.remote_objects
        self._stops = node.planned_stops
        self._begun_at = 0.0
        self._calls_deadline = 0.0
        self._deadline: float | None = None
        self._force = False
        self._sigterm_timeout_s = 0.0
        self._is_final = False
        """Whether the drain after SIGTERM has begun. No request can replace that one."""
        self._announced_at = 0.0
        self._announced: list[str] | None = None
        self.others: dict[NodeId, list[str]] = {}
        """The other draining nodes, each with its blockers."""
        self.stopped: deque[NodeId] = deque(maxlen=_STOPPED_MAX)
        """The last nodes that have stopped on request, with or without a drain."""
        cluster.members.on(peer_messages.Drain, self.on_drain)
        cluster.members.on(peer_messages.Leaving, self.on_leaving)
        cluster.members.on_any_peer(peer_messages.Stopping, self.on_stopping)

    @property
    def waits_for(self) -> list[str] | None:
        """The blockers, or None if this node is not draining."""
        return None if self._deadline is None else self.blockers()

    @property
    def is_draining(self) -> bool:
        return self._deadline is not None

    @property
    def is_terminating(self) -> bool:
        return bool(self._sigterm_timeout_s)

    @property
    def _calls_s(self) -> float:
        """The time that the running calls have left."""
        return max(0.0, self._calls_deadline - self._loop.now)

    # -- this node -------------------------------------------------------------------------------

    def on_sigterm(self, timeout_s: float) -> None:
        """Have the next tick begin a forced drain. A signal handler may call this."""
        self._sigterm_timeout_s = timeout_s

    def on_drain(self, _peer: NodeId, message: peer_messages.Drain) -> None:
        self.begin(message.timeout_s, force=message.force)

    def begin(self, timeout_s: float, *, force: bool) -> None:
        """Start draining, or replace the timeout of a drain in progress.

        Args:
            force: stop after the timeout even if something is lost, rather than cancel the drain.
        """
        if self._is_final:
            return
        if self.is_terminating:
            timeout_s, force, self._is_final = self._sigterm_timeout_s, True, True
        _log.info(f"this node is leaving, in {timeout_s:g} s at the latest")
        self._begun_at, self._deadline = self._loop.now, self._loop.now + timeout_s
        self._calls_deadline = self._deadline - min(timeout_s / 3, max(timeout_s / 10, _RESERVE_S))
        self._force = force
        self._scheduler.remote_grants.set_draining(draining=True)
        self._cluster.actor_failover.set_draining(draining=True)
        self.tick()

    def _cancel(self) -> None:
        _log.warning(f"this node stays: it still has {'; '.join(self.blockers())}")
        self._deadline = None
        self._scheduler.remote_grants.set_draining(draining=False)
        self._cluster.actor_failover.set_draining(draining=False)
        self._announce(None)

    def tick(self) -> None:
        """Advance a drain in progress. Called twice a second."""
        if self.is_terminating and not self._is_final:
            self.begin(self._sigterm_timeout_s, force=True)
            return
        if self._deadline is None:
            return
        loop = self._loop
        self._scheduler.remote_grants.revoke_all()
        self._move_actors()
        left_s = self._deadline - loop.now
        if self._force and not self._calls_s:
            self._stops.quiesce_node(left_s)
        blockers = self.blockers()
        # The node with the other copy of a journal may have begun to drain at the same moment.
        is_early = loop.now < min(self._begun_at + ANNOUNCE_S, self._deadline)
        if not blockers and not (is_early and self._cluster.journal_copies.other_copies()):
            self._stops.stop_node("drained", min(left_s, UPGRADE_DRAIN_S))
        elif loop.now >= self._deadline or (self._is_final and self._is_futile()):
            if self._force:
                self._stops.stop_node(f"drained by force, with {'; '.join(blockers)}", left_s)
            else:
                self._cancel()
        elif loop.now - self._announced_at >= ANNOUNCE_S or self._announced is None:
            self._objects.evacuate()
            self._announce(blockers)

    def _is_futile(self) -> bool:
        """Return whether a longer wait would save nothing."""
        if all(each.node in self.others for each in self._members.nodes):
            return True
        is_late = self._loop.now >= max(self._begun_at, self._stops.last_move_at) + MOVE_ACTORS_S
        return is_late and not any(count for _description, count in self._in_transit())

    def _move_actors(self) -> None:
        for worker in list(self._actor_manager.by_worker):
            if node_of(worker) == self._node:
                self._stops.migrate(worker, self._calls_s)

    def blockers(self) -> list[str]:
        """Describe and count everything that would be lost if this node stopped now."""
        blockers = (*self._residents(), *self._in_transit())
        return [f"{description}: {count}" for description, count in blockers if count]

    def _residents(self) -> Iterator[tuple[str, int]]:
        leases = self._scheduler.remote_grants.leases.values()
        lasting = [
            actor
            for actor_id, actor in self._actor_manager.actors.items()
            if actor.spec.is_lasting and not self._cluster.actor_failover.would_survive(actor_id)
        ]
        yield "drivers connected to it", len(self._processes.drivers)
        served = [each for each in self._actor_manager.actors.values() if each.is_served]
        yield "actors that those drivers serve, until they close", len(served)
        yield "long-lived actors created there that would not survive it", len(lasting)
        pinned = sum(lease.for_actor for lease in leases)
        is_polled = self._loop.now < self._stops.last_move_at + ANNOUNCE_S
        state = (
            "finish their running calls, or cannot move"
            if is_polled
            else "have not moved yet, or cannot"
        )
        yield f"actors of other nodes that {state}", pinned

    def _in_transit(self) -> Iterator[tuple[str, int]]:
        leases = self._scheduler.remote_grants.leases.values()
        yield "workers leased to other nodes", sum(not lease.for_actor for lease in leases)
        yield "workers whose actors finish their calls", len(self._stops.moving_from(self._node))
        yield "unanswered calls of exited programs", self._cluster.node.handovers.kept.count
        yield "objects on their way to their owner node", self._objects.stored_for_others
        yield "objects on their way to its successor", self._objects.at_risk
        # A node with a higher id waits for this one, once it has heard of this drain.
        is_known = self._loop.now >= self._begun_at + 2 * ANNOUNCE_S
        later = [other for other in self.others if is_known and other > self._node]
        yield "objects of a leaving node without a new owner", self._objects.changing_owner(later)
        sole = sum(
            not other or self.leaves_first(other)
            for other in self._cluster.journal_copies.other_copies().values()
        )
        yield "actors whose journal has no up-to-date copy on a node that stays", sole

    def _announce(self, blockers: list[str] | None) -> None:
        self._announced, self._announced_at = blockers, self._loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.Leaving(blockers, self._calls_s))

    def announce_stop(self) -> None:
        """Tell the other nodes that the coming end of this node is no failure."""
        for member in list(self._members):
            self._members.send(member, peer_messages.Stopping())

    # -- other nodes -----------------------------------------------------------------------------

    def leaves_first(self, node: NodeId) -> bool:
        """Return whether another node drains too, and will not wait for this one."""
        return node in self.others and node < self._node

    def on_leaving(self, node: NodeId, message: peer_messages.Leaving) -> None:
        """Handle LEAVING: record another node's blockers. None means that its drain was
        cancelled."""
        if message.waits_for is None:
            self.others.pop(node, None)
            self._objects.drain_cancelled(node)
            self._stops.drain_cancelled(node)
        else:
            self.others[node] = message.waits_for
            # A node revokes a worker only once, possibly before its actors are able to move.
            for worker, actors in list(self._actor_manager.by_worker.items()):
                if node_of(worker) == node and actors:
                    self._stops.migrate(worker, message.calls_s)

    def on_stopping(self, sender: Sender, _message: peer_messages.Stopping) -> None:
        """Record a requested stop. The GCS's notice of the departure may have overtaken it."""
        if len(self.stopped) == _STOPPED_MAX:
            knobs.reached("_STOPPED_MAX")
        self.stopped.append(sender.peer)

    def node_lost(self, node: NodeId) -> None:
        self.others.pop(node, None)
