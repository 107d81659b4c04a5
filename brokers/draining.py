"""A node that is to leave without anybody's loss: what it lets go of, and what it waits for.

What    While it drains, a node takes no work, its own queue looks for workers elsewhere, what it
        has lent comes back, actors that may restart move to other nodes, and what it keeps of
        others' objects goes to their homes. When nothing is left that would be lost with it, it
        ends, and its successor has its books. Where that does not happen in time it goes on as
        before, or (force) ends all the same.
Never   ends what somebody still needs, unless it was told to.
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
"""What is waited for is told to the others this often."""


class Draining:
    """The leaving of one node, and what it knows of that of others.

    Args:
        node: this one.
        members: the other nodes.
        objects: which of them have theirs here.
        loop: of this node.
        scheduler: who has borrowed its workers.
        dispatcher: of its actors.
        processes: those that are connected.
        lives_on: whether an actor goes on under the successor of this node.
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
        """Other nodes that are leaving, and what each waits for."""

    @property
    def waits_for(self) -> list[str] | None:
        """What this node waits for; None: it is not leaving."""
        return None if self._until is None else self.blockers()

    @property
    def is_under_way(self) -> bool:
        """Whether this node is leaving."""
        return self._until is not None

    # -- this node -------------------------------------------------------------------------------

    def begin(self, timeout_s: float, *, force: bool) -> None:
        """DRAIN: leave, once nothing would be lost; again: with another limit.

        Args:
            timeout_s: after this the node goes on as before.
            force: after this it ends whatever is lost.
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
        """A few times a second: go on leaving, if that is under way."""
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
        """Return what would be lost with this node, each with its number, for people."""
        return [f"{what}: {count}" for what, count in self._blockers() if count]

    def _blockers(self) -> Iterator[tuple[str, int]]:
        loans = list(self._scheduler.lending.lent.values())
        lasting = [
            actor
            for identity, actor in self._dispatcher.actors.items()
            if (actor.details["detached"] or actor.survives_node) and not self._lives_on(identity)
        ]
        yield "drivers connected to it", len(self._processes.drivers)
        served = [each for each in self._dispatcher.actors.values() if each.is_served]
        yield "actors that those serve, until they close", len(served)
        yield "lasting actors made there that have no other life", len(lasting)
        stay = sum(loan.for_actor for loan in loans)
        yield "actors of others that can't start again elsewhere", stay
        yield "workers at work for others", sum(not loan.for_actor for loan in loans)
        yield "objects on their way home", self._objects.kept_for_others
        yield "objects on their way to its successor", self._objects.at_risk

    def _tell(self, blockers: list[str] | None) -> None:
        self._told, self._told_at = blockers, self._loop.now
        for member in list(self._members):
            self._members.send(member, peer_messages.LEAVING, blockers)

    # -- other nodes -----------------------------------------------------------------------------

    def told(self, node: NodeId, blockers: list[str] | None) -> None:
        """LEAVING: another node is leaving, and waits for this; None: it stays."""
        if blockers is None:
            self.others.pop(node, None)
            self._objects.stays(node)
        else:
            self.others[node] = blockers

    def node_lost(self, node: NodeId) -> None:
        """A node is gone."""
        self.others.pop(node, None)
