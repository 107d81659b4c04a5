"""The four strategies that assign the bundles of a placement group to nodes.

PACK uses as few nodes as first-fit decreasing finds, and SPREAD gives each bundle the node with the
fewest bundles so far. Both are heuristics. STRICT_PACK needs one node for all bundles and
STRICT_SPREAD a different node for each; these two find a plan whenever one exists.

A plan reserves nothing, so the resources may be gone by the time that a node is asked.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ..resources.load_table import LoadTable
from ..resources.node_selection import PlacementRequest, hash_fraction, why_infeasible

PACK, STRICT_PACK = "PACK", "STRICT_PACK"
SPREAD, STRICT_SPREAD = "SPREAD", "STRICT_SPREAD"
STRATEGIES = (PACK, SPREAD, STRICT_PACK, STRICT_SPREAD)

Plan = dict[int, bytes]
"""The node of each bundle, by its index in the group."""


def plan(
    bundles: Sequence[PlacementRequest],
    strategy: str,
    table: LoadTable,
    *,
    placed: Mapping[int, bytes] | None = None,
    by_total: bool = False,
    seed: int = 0,
) -> Plan | None:
    """Return a node for each bundle that is not placed yet, or None if no plan is found.

    Args:
        bundles: all bundles of the group.
        strategy: one of STRATEGIES.
        placed: the nodes of the bundles that are already placed. They constrain the others.
        by_total: plan as if all nodes were idle, to test whether the group is feasible.
        seed: breaks ties between equivalent nodes.
    """
    placed = placed or {}
    capacity = _Capacity(bundles, table, placed if by_total else {}, by_total)
    nodes = sorted(table.candidates, key=lambda node: hash_fraction(seed, node))
    missing = [index for index in range(len(bundles)) if index not in placed]
    missing.sort(key=lambda index: (-capacity.size(index), index))
    match strategy:
        case "STRICT_PACK":
            return _strict_pack(missing, sorted(set(placed.values())) or nodes, capacity)
        case "STRICT_SPREAD":
            used = set(placed.values())
            return _strict_spread(missing, [node for node in nodes if node not in used], capacity)
        case "PACK":
            return _pack(missing, nodes, list(dict.fromkeys(placed.values())), capacity)
        case _:
            counts = dict.fromkeys(nodes, 0)
            for node in placed.values():
                counts[node] = counts.get(node, 0) + 1
            return _spread(missing, nodes, counts, capacity)


def why_group_infeasible(
    bundles: Sequence[PlacementRequest],
    strategy: str,
    table: LoadTable,
    placed: Mapping[int, bytes],
) -> str:
    """Return why a group could not be placed even on idle nodes, or "" if it could.

    The arguments are those of plan().
    """
    if plan(bundles, strategy, table, placed=placed, by_total=True) is not None:
        return ""
    nodes = len(table.candidates)
    for index, bundle in enumerate(bundles):
        missing = "" if index in placed else why_infeasible(bundle, table)
        if missing:
            return f"bundle {index}: {missing}"
    if strategy == STRICT_SPREAD:
        return f"{strategy} needs {len(bundles)} different nodes with room for a bundle, of {nodes}"
    if strategy == STRICT_PACK:
        return f"{strategy} needs one node with room for all {len(bundles)} bundles, of {nodes}"
    return f"its {len(bundles)} bundles are more than {nodes} nodes have, even idle"


class _Capacity:
    """The remaining resources of each node while a plan is being made."""

    def __init__(
        self,
        bundles: Sequence[PlacementRequest],
        table: LoadTable,
        placed: Mapping[int, bytes],
        by_total: bool,
    ) -> None:
        self._bundles = bundles
        self._table = table
        self._free: dict[bytes, dict[str, int]] = {}
        self._by_total = by_total
        for index, node in placed.items():
            if node in table.rows:
                self.take(index, node)

    def _free_of(self, node: bytes) -> dict[str, int]:
        if node not in self._free:
            rows = self._table.rows
            self._free[node] = (
                dict(rows[node].total) if self._by_total else self._table.available(node)
            )
        return self._free[node]

    def size(self, index: int) -> float:
        """Return a bundle's dominant share: its largest fraction of any resource's maximum
        total."""
        amounts = self._bundles[index].amounts
        rows = self._table.rows.values()
        return max(
            (
                units / max(1, *(row.total.get(name, 0) for row in rows), 1)
                for name, units in amounts.items()
            ),
            default=0.0,
        )

    def fits(self, index: int, node: bytes) -> bool:
        bundle = self._bundles[index]
        if node not in self._table.rows or not bundle.may_run_on(self._table, node):
            return False
        free = self._free_of(node)
        return all(units <= free.get(name, 0) for name, units in bundle.amounts.items())

    def take(self, index: int, node: bytes) -> None:
        free = self._free_of(node)
        for name, units in self._bundles[index].amounts.items():
            free[name] = free.get(name, 0) - units

    def release(self, index: int, node: bytes) -> None:
        free = self._free_of(node)
        for name, units in self._bundles[index].amounts.items():
            free[name] += units

    def fitting_bundles(self, missing: Sequence[int], node: bytes) -> list[int]:
        """Return the bundles that one node could take together, chosen greedily in order."""
        taken = []
        for index in missing:
            if self.fits(index, node):
                self.take(index, node)
                taken.append(index)
        for index in taken:
            self.release(index, node)
        return taken


def _strict_pack(missing: list[int], nodes: list[bytes], capacity: _Capacity) -> Plan | None:
    for node in nodes:
        if len(capacity.fitting_bundles(missing, node)) == len(missing):
            return dict.fromkeys(missing, node)
    return None


def _pack(
    missing: list[int], nodes: list[bytes], used: list[bytes], capacity: _Capacity
) -> Plan | None:
    """PACK: fill the nodes that the group already uses, then the node that takes the most
    bundles."""
    result: Plan = {}
    while missing:
        taken: list[int] = []
        best_node = b""
        for node in [*used, *nodes]:
            fitting = capacity.fitting_bundles(missing, node)
            if len(fitting) > len(taken):
                taken, best_node = fitting, node
            if len(taken) == len(missing) or (taken and node in used):
                break
        if not taken:
            return None
        for index in taken:
            capacity.take(index, best_node)
            result[index] = best_node
        missing = [index for index in missing if index not in result]
    return result


def _spread(
    missing: list[int], nodes: list[bytes], counts: dict[bytes, int], capacity: _Capacity
) -> Plan | None:
    result: Plan = {}
    for index in missing:
        fitting = [node for node in nodes if capacity.fits(index, node)]
        if not fitting:
            return None
        node = min(fitting, key=counts.__getitem__)
        capacity.take(index, node)
        counts[node] += 1
        result[index] = node
    return result


def _strict_spread(missing: list[int], nodes: list[bytes], capacity: _Capacity) -> Plan | None:
    """STRICT_SPREAD: find a bipartite matching by augmenting paths (Kuhn's algorithm)."""
    matched: dict[bytes, int] = {}

    def augment(start: int) -> bool:
        # Search breadth first instead of recursively, because a path may include every bundle.
        parent: dict[bytes, tuple[int, bytes | None]] = {}
        frontier: list[tuple[int, bytes | None]] = [(start, None)]
        for index, freed in frontier:
            for node in nodes:
                if node in parent or not capacity.fits(index, node):
                    continue
                parent[node] = index, freed
                if node in matched:
                    frontier.append((matched[node], node))
                    continue
                here: bytes | None = node
                while here is not None:
                    matched[here], here = parent[here]
                return True
        return False

    if not all(augment(index) for index in missing):
        return None
    return {index: node for node, index in matched.items()}
