"""Drains a node, so that it can leave the cluster without any loss.

A draining node accepts no work, spills its queued tasks to other nodes and revokes the workers that
it has leased out. Actors that can restart move to other nodes. Objects that it stores for other
nodes go to their owner nodes, and its own shared objects go to its successor.

The node stops once nothing would be lost, and its successor takes over. If the timeout comes first,
the node resumes normal operation, or with `force` stops anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId, node_of

from .actor_manager.manager import Dispatcher
from .objects.remote_objects import ObjectsElsewhere
from .peers.members import Members
from .processes.loop import Loop
from .processes.registry import Processes
from .scheduling.scheduler import Scheduler

TOLD_S = 0.5
"""The interval at which the remaining blockers are announced to the other nodes."""


class Draining:
    """The draining of this node, and its knowledge of other draining nodes.

    Args:
        would_survive: returns whether this node's successor would take an actor over.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        objects: ObjectsElsewhere,
        *,
        loop: Loop,
        scheduler: Scheduler,
        dispatcher: Dispatcher,
        processes: Processes,
        lives_on: Callable[[ActorId], bool] = lambda _actor: False,
    ) -> None:
        self._node = node
        self._members = members
        self._objects = objects
        self._loop = loop
        self._scheduler = scheduler
        self._dispatcher = dispatcher
        self._processes = processes
        self._lives_on = lives_on
        self._until: float | None = None
        self._force = False
        self._told_at = 0.0
        self._told: list[str] | None = None
        self.others: dict[NodeId, list[str]] = {}
        """The other draining nodes, each with its blockers."""

    @property
    def waits_for(self) -> list[str] | None:
        """The blockers, or None if this node is not draining."""
        return None if self._until is None else self.blockers()

    @property
    def is_under_way(self) -> bool:
        return self._until is not None

    # -- this node -------------------------------------------------------------------------------

    def begin(self, timeout_s: float, *, force: bool) -> None:
        """Handle DRAIN: start draining, or replace the timeout of a drain in progress.

        Args:
            force: stop after the timeout even if something is lost, rather than cancel the drain.
        """
        print(f"this node is leaving, in {timeout_s:g} s at the latest", flush=True)
        self._until = self._loop.now + timeout_s
        self._force = force
        self._scheduler.lending.leave(leaving=True)
        self.sweep()

    def _cancel(self) -> None:
        print(f"this node stays: it still has {'; '.join(self.blockers())}", flush=True)
        self._until = None
        self._scheduler.lending.leave(leaving=False)
        self._tell(None)

    def sweep(self) -> None:
        """Advance a drain in progress. Called twice a second."""
        if self._until is None:
            return
        loop = self._loop
        self._scheduler.lending.recall_all()
        self._move_actors()
        blockers = self.blockers()
        if not blockers:
            loop.stop("drained")
        elif loop.now >= self._until:
            if self._force:
                loop.stop(f"drained by force, with {'; '.join(blockers)}")
            else:
                self._cancel()
        elif loop.now - self._told_at >= TOLD_S or self._told is None:
            self._objects.move_out()
            self._tell(blockers)

    def _move_actors(self) -> None:
        for worker in list(self._dispatcher.by_worker):
            if node_of(worker) == self._node:
                self._dispatcher.move(worker)

    def blockers(self) -> list[str]:
        """Describe and count everything that would be lost if this node stopped now."""
        return [f"{description}: {count}" for description, count in self._blockers() if count]

    def _blockers(self) -> Iterator[tuple[str, int]]:
        leases = list(self._scheduler.lending.lent.values())
        lasting = [
            actor
            for actor_id, actor in self._dispatcher.actors.items()
            if (actor.details["detached"] or actor.survives_node) and not self._lives_on(actor_id)
        ]
        yield "drivers connected to it", len(self._processes.drivers)
        served = [each for each in self._dispatcher.actors.values() if each.is_served]
        yield "actors that those drivers serve, until they close", len(served)
        yield "long-lived actors created there that would not survive it", len(lasting)
        pinned = sum(lease.for_actor for lease in leases)
        yield "actors of other nodes that can't restart on another node", pinned
        yield "workers leased to other nodes", sum(not lease.for_actor for lease in leases)
        yield "objects on their way to their owner node", self._objects.kept_for_others
        yield "objects on their way to its successor", self._objects.at_risk

    def _tell(self, blockers: list[str] | None) -> None:
        self._told, self._told_at = blockers, self._loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.LEAVING, blockers)

    # -- other nodes -----------------------------------------------------------------------------

    def told(self, node: NodeId, blockers: list[str] | None) -> None:
        """Handle LEAVING: record another node's blockers. None means that its drain was
        cancelled."""
        if blockers is None:
            self.others.pop(node, None)
            self._objects.stays(node)
        else:
            self.others[node] = blockers

    def node_lost(self, node: NodeId) -> None:
        self.others.pop(node, None)
