"""Decides which shard of a KeyedActors moves to which node, so that shards spread over new nodes.

One node, the coordinator, gets a report from each node that owns shards (shard_moves.py). It orders
one move at a time, and the next only after the reports show that none is in progress. A new
coordinator therefore needs no state of the earlier one.

A move goes from a node with more shards of a set to one with fewer. Either those counts differ by
two or more, or they differ by one and the nodes' totals over all sets differ by two or more. Each
move thus lowers the sums of the squared counts, in lexicographic order, so shards cannot oscillate.
If a shard does not arrive at its target, its set never tries that node again.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

from zray.protocol.ids import NodeId, node_of
from zray.protocol.peer_messages import MoveShard, ShardPlace, ShardSet

REPORT_S = 1.0
"""The interval of an owner node's reports."""
SETTLE_S = 5.0
"""The pause after a change of the cluster's nodes, in which more may join and all owners report."""
_SILENCE_S = 10.0
"""A report, or an order that its owner node has not followed, is void after this time."""

_SetName = tuple[str, str]


class Move(NamedTuple):
    """An order for the owner node of a shard."""

    owner_node: NodeId
    message: MoveShard


class _Report(NamedTuple):
    at: float
    sets: list[ShardSet]


class _Pending(NamedTuple):
    at: float
    set_name: _SetName
    message: MoveShard


class ShardBalancer:
    """The coordinator's view of all movable shards."""

    def __init__(self) -> None:
        self._reports: dict[NodeId, _Report] = {}
        self._nodes: frozenset[NodeId] = frozenset()
        self._paused_until = math.inf
        self._pending: _Pending | None = None
        self._failed: set[tuple[_SetName, NodeId]] = set()
        """The targets at which a shard of a set has not arrived."""

    def reported(self, owner_node: NodeId, sets: list[ShardSet], now: float) -> None:
        self._reports[owner_node] = _Report(now, sets)

    def tick(self, nodes: Collection[NodeId], now: float, *, may_move: bool) -> Move | None:
        """Return the next move, if one is due.

        Args:
            nodes: the nodes that accept work.
            may_move: this node is the coordinator, and no node is draining.
        """
        self._reports = {
            node: each for node, each in self._reports.items() if now - each.at < _SILENCE_S
        }
        if not may_move or self._nodes != frozenset(nodes):
            self._nodes, self._paused_until = frozenset(nodes), now + SETTLE_S
            self._failed = {(name, node) for name, node in self._failed if node in self._nodes}
        if now < self._paused_until or self._is_moving(now):
            return None
        sets: dict[_SetName, list[tuple[NodeId, ShardSet]]] = {}
        for owner_node, report in sorted(self._reports.items()):
            for each in report.sets:
                sets.setdefault((each.namespace, each.name), []).append((owner_node, each))
        self._failed = {(name, node) for name, node in self._failed if name in sets}
        totals = Counter(node_of(each.worker) for each in self._shards())
        for name, parts in sorted(sets.items()):
            if (move := self._best_move(name, parts, totals)) is not None:
                self._pending = _Pending(now, name, move.message)
                return move
        return None

    def _shards(self) -> Iterator[ShardPlace]:
        for report in self._reports.values():
            for each in report.sets:
                yield from each.shards

    def _is_moving(self, now: float) -> bool:
        """Return whether a move is in progress, and record the outcome of one that has ended."""
        if any(each.is_moving for each in self._shards()):
            return True
        if (pending := self._pending) is None:
            return False
        order = pending.message
        shard = next((each for each in self._shards() if each.actor == order.actor), None)
        if shard is not None and shard.incarnation > order.incarnation:
            if node_of(shard.worker) != order.node:
                self._failed.add((pending.set_name, order.node))
        elif now - pending.at < _SILENCE_S and (shard is None or shard.can_restart):
            return True  # The owner node of a postponed move reports that the shard cannot restart.
        self._pending = None
        return False

    def _best_move(
        self, name: _SetName, parts: list[tuple[NodeId, ShardSet]], totals: Counter[NodeId]
    ) -> Move | None:
        shards = [shard for _owner_node, part in parts for shard in part.shards]
        if not all(each.is_settled for each in shards):
            return None
        counts = Counter(node_of(each.worker) for each in shards)
        best, best_gain = None, (1, 1)
        for owner_node, part in parts:
            targets = self._nodes.intersection(part.targets)
            usable = sorted(each for each in targets if (name, each) not in self._failed)
            target = min(usable, key=lambda each: (counts[each], totals[each]), default=None)
            for shard in part.shards if target is not None else ():
                assert target is not None
                source = node_of(shard.worker)
                gain = counts[source] - counts[target], totals[source] - totals[target]
                if shard.can_restart and gain > best_gain:
                    best_gain = gain
                    best = Move(owner_node, MoveShard(shard.actor, shard.incarnation, target))
        return best
