"""Reports this node's movable shards to the coordinator, and moves them on its orders.

A shard is movable if it has survives="node" and the strategy SPREAD. The coordinator is the node
with the lowest id among those that accept work, and shard_balancer.py makes its decisions. A move
is postponed if the shard's running calls do not finish soon.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from zray.protocol.autoscaling import EPHEMERAL_LABEL
from zray.protocol.ids import ActorId, NodeId, node_of
from zray.protocol.method_names import SHARD_CODE
from zray.protocol.peer_messages import MoveShard, ShardPlace, ShardReport, ShardSet

from ..peers.members import LocalNode
from ..resources.load_table import LoadTable
from ..resources.node_resources import read_request
from ..resources.node_selection import SPREAD
from .manager import ALIVE, Actor, ActorManager
from .planned_stops import PlannedStops
from .shard_balancer import REPORT_S, ShardBalancer

_log = logging.getLogger(__name__)

_ATTEMPT_S = 3.0
"""The longest time for which a move holds a shard's calls while it waits for the running ones."""
_RETRY_S = 10.0
_RETRY_PER_STALL = 9
"""A postponed move also waits for this multiple of the time for which it has held the calls."""


@dataclass(eq=False)
class ShardMoves:
    """The owner node's and the coordinator's side of the rebalancing of shards."""

    _local: LocalNode
    _table: LoadTable
    _manager: ActorManager
    _stops: PlannedStops
    owned: Callable[[], Iterable[Actor]]
    """Returns this node's actors with survives="node"."""
    other_copies: Callable[[], Mapping[ActorId, NodeId]]
    """Returns the node with the other up-to-date copy of each journal, or b""."""
    is_any_draining: Callable[[], bool]

    def __post_init__(self) -> None:
        self._postponed: set[ActorId] = set()
        self._balancer = ShardBalancer()
        self._report_at = 0.0
        self._local.members.on(ShardReport, self._on_report)
        self._local.members.on(MoveShard, self._on_move)

    @property
    def _coordinator(self) -> NodeId:
        return min(self._table.candidates, default=b"")

    def tick(self) -> None:
        now, coordinator = self._local.loop.now, self._coordinator
        if now >= self._report_at and len(self._table.candidates) > 1 and (sets := self._sets()):
            self._report_at = now + REPORT_S
            if coordinator == self._local.node_id:
                self._on_report(self._local.node_id, ShardReport(sets))
            elif coordinator in self._local.members:
                self._local.members.send(coordinator, ShardReport(sets))
        may_move = coordinator == self._local.node_id and not self.is_any_draining()
        if (move := self._balancer.tick(self._table.candidates, now, may_move=may_move)) is None:
            return
        if move.owner_node == self._local.node_id:
            self._on_move(self._local.node_id, move.message)
        elif move.owner_node in self._local.members:
            self._local.members.send(move.owner_node, move.message)

    def _on_report(self, owner_node: NodeId, report: ShardReport) -> None:
        self._balancer.reported(owner_node, report.sets, self._local.loop.now)

    def _sets(self) -> list[ShardSet]:
        shards = [*filter(_is_movable, self.owned())]
        copies = self.other_copies() if shards else {}
        sets: dict[tuple[str, str], ShardSet] = {}
        for actor in shards:
            name = actor.spec.namespace, (actor.spec.name or "").rpartition("/")[0]
            if name not in sets:
                sets[name] = ShardSet(*name, self._targets(actor), [])
            sets[name].shards.append(
                ShardPlace(
                    actor.actor,
                    actor.incarnation,
                    actor.worker or b"",
                    is_moving=actor.is_moving,
                    is_settled=actor.state == ALIVE and copies.get(actor.actor) != b"",
                    can_restart=actor.restarts_left != 0 and actor.actor not in self._postponed,
                )
            )
        return [*sets.values()]

    def _targets(self, actor: Actor) -> list[NodeId]:
        """Return the nodes that may run a shard and have room for it.

        An ephemeral node is none, because the autoscaler never removes a node that has an actor.
        """
        table, held = self._table, read_request(actor.spec.resources)
        request = actor.where.request({**read_request(actor.spec.placement), **held})
        return [
            node
            for node in table.candidates
            if request.may_run_on(table, node)
            and table.fits_now(node, held)
            and EPHEMERAL_LABEL not in table.rows[node].labels
            and self._manager.is_node_available(node)
        ]

    def _on_move(self, sender: NodeId, order: MoveShard) -> None:
        """Handle MOVE_SHARD. The coordinator decides again if its order is out of date."""
        actor = self._manager.actors.get(order.actor)
        if actor is None or actor.incarnation != order.incarnation or not _is_movable(actor):
            return
        is_current = sender == self._coordinator and not self.is_any_draining()
        if is_current and actor.worker is not None and order.node in self._targets(actor):
            finish = partial(self._finish, actor, order.node)
            self._stops.move(actor.worker, _ATTEMPT_S, finish, partial(self._postpone, actor))

    def _finish(self, actor: Actor, target: NodeId) -> bool:
        source = node_of(actor.worker or b"")
        if target not in self._targets(actor) or not self._manager.move(actor.actor, target):
            return False
        self._report_at = 0.0
        _log.info(f"{actor.spec.name} moves from node {source.hex()} to {target.hex()}")
        return True

    def _postpone(self, actor: Actor, stalled_s: float) -> None:
        self._postponed.add(actor.actor)
        retry_at = self._local.loop.now + _RETRY_S + _RETRY_PER_STALL * stalled_s
        self._local.loop.call_at(retry_at, partial(self._postponed.discard, actor.actor))


def _is_movable(actor: Actor) -> bool:
    if not (actor.spec.survives_node and SHARD_CODE in actor.spec.methods):
        return False
    where = actor.where
    return where.strategy == SPREAD and not (where.node or where.group)
