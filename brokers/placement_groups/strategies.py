"""The four strategies that assign the bundles of a placement group to nodes.

PACK uses as few nodes as first-fit decreasing finds, and SPREAD gives each bundle the node with the
fewest bundles so far. Both are heuristics, and fall back to backtracking for fractions of devices.
STRICT_PACK needs one node for all bundles and STRICT_SPREAD a different node for each; these two
find a plan whenever one exists, within the budget of device_packing.py.

A plan reserves nothing, so the resources may be gone by the time that a node is asked.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence
from itertools import groupby

from zray.protocol.accelerators import DEVICE_RESOURCES
from zray.protocol.device_packing import Budget, DeviceBins, count_fitting, idle_devices
from zray.protocol.units import GPU, RESOURCE_UNITS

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
    after_tasks: bool = False,
    avoid: Collection[bytes] = (),
    seed: int = 0,
    budget: Budget | None = None,
) -> Plan | None:
    """Return a node for each bundle that is not placed yet, or None if no plan is found.

    Args:
        bundles: all bundles of the group.
        strategy: one of STRATEGIES.
        placed: the nodes of the bundles that are already placed. They constrain the others.
        by_total: plan as if all nodes were idle, to test whether the group is feasible.
        after_tasks: plan as if the running tasks had ended.
        avoid: the nodes to leave out.
        seed: breaks ties between equivalent nodes.
        budget: limits the backtracking of several calls together.
    """
    placed, budget = placed or {}, budget or Budget()
    capacity = _Capacity(bundles, table, placed if by_total else {}, by_total, budget, after_tasks)
    nodes = sorted(
        (node for node in table.candidates if node not in avoid),
        key=lambda node: hash_fraction(seed, node),
    )
    missing = [index for index in range(len(bundles)) if index not in placed]
    if _has_fractions(bundles) and capacity.has_too_few_gpus(missing):
        return None
    sizes = {shape: capacity.size(shape) for shape in set(capacity.shapes)}
    missing.sort(key=lambda index: (-sizes[capacity.shapes[index]], index))
    match strategy:
        case "STRICT_PACK":
            return _strict_pack(missing, sorted(set(placed.values())) or nodes, capacity)
        case "STRICT_SPREAD":
            used = set(placed.values())
            return _strict_spread(missing, [node for node in nodes if node not in used], capacity)
        case "PACK":
            result = _pack(missing, nodes, list(dict.fromkeys(placed.values())), capacity)
        case _:
            counts = dict.fromkeys(nodes, 0)
            for node in placed.values():
                counts[node] = counts.get(node, 0) + 1
            result = _spread(missing, nodes, counts, capacity)
    # The heuristics are exact for equal bundles.
    if result is None and _has_fractions(bundles) and any(each != bundles[0] for each in bundles):
        capacity = _Capacity(
            bundles, table, placed if by_total else {}, by_total, budget, after_tasks
        )
        return _backtrack(missing, nodes, bundles, capacity)
    return result


def _has_fractions(bundles: Sequence[PlacementRequest]) -> bool:
    amounts = (item for bundle in bundles for item in bundle.amounts.items())
    return any(name in DEVICE_RESOURCES and units % RESOURCE_UNITS for name, units in amounts)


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
    note = " (a fraction must fit on a single device)" if _has_fractions(bundles) else ""
    count = len(bundles)
    if strategy == STRICT_PACK:
        return f"{strategy} needs one node with room for all {count} bundles, of {nodes}{note}"
    return f"its {count} bundles are more than {nodes} nodes have, even idle{note}"


class _Capacity:
    """The remaining resources of each node while a plan is being made."""

    def __init__(
        self,
        bundles: Sequence[PlacementRequest],
        table: LoadTable,
        placed: Mapping[int, bytes],
        by_total: bool,
        budget: Budget,
        after_tasks: bool,
    ) -> None:
        self._bundles = bundles
        self._table = table
        self._free: dict[bytes, dict[str, int]] = {}
        self._by_total, self._after_tasks = by_total, after_tasks
        self._devices: dict[bytes, list[dict[str, DeviceBins]]] = {}
        """The devices of each node after each take(), so that release() can undo the last one."""
        self.budget = budget
        first: dict[Hashable, int] = {}
        self.shapes = [
            first.setdefault((frozenset(each.amounts.items()), each.rules, each.node), index)
            for index, each in enumerate(bundles)
        ]
        """The index of the first equal bundle, for each bundle. Equal bundles share their tests."""
        self._fitting: defaultdict[bytes, dict[int, bool]] = defaultdict(dict)
        """The memoized results of fits() for each node, by shape."""
        for index, node in placed.items():
            if node in table.rows:
                self.take(index, node)

    def _free_of(self, node: bytes) -> dict[str, int]:
        if node not in self._free:
            table = self._table
            free = table.room if self._after_tasks else table.available
            self._free[node] = dict(table.rows[node].total) if self._by_total else free(node)
        return self._free[node]

    def _devices_of(self, node: bytes) -> dict[str, DeviceBins]:
        if node not in self._devices:
            row = self._table.rows[node]
            reported = {} if self._by_total else row.devices
            if self._after_tasks:  # Only the node knows which devices its tasks have.
                reported = {k: each for k, each in reported.items() if k not in row.reclaimable}
            self._devices[node] = [DeviceBins.of({**idle_devices(row.total), **reported})]
        return self._devices[node][-1]

    def has_too_few_gpus(self, missing: Sequence[int]) -> bool:
        """Test a counting bound, which rejects most groups that do not fit without a search."""
        sizes = sorted((self._bundles[at].amounts.get(GPU, 0) for at in missing), reverse=True)
        bins = filter(None, (self._devices_of(node).get(GPU) for node in self._table.rows))
        free = [units for each in bins for units in each.initial]
        at_least = {units: count for count, units in enumerate(sizes, 1) if units}
        return any(count > count_fitting(free, units) for units, count in at_least.items())

    def _devices_with(
        self, index: int, node: bytes, budget: Budget
    ) -> dict[str, DeviceBins] | None:
        """Return a node's devices with one more bundle, or None if it does not fit on them."""
        devices = self._devices_of(node)
        for name, units in self._bundles[index].amounts.items():
            if units and name in devices:
                if (bins := devices[name].add((units,), budget)) is None:
                    return None
                devices = {**devices, name: bins}
        return devices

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
        known, shape = self._fitting[node], self.shapes[index]
        if shape not in known:
            known[shape] = self._fits(index, node)
        return known[shape]

    def _fits(self, index: int, node: bytes) -> bool:
        bundle = self._bundles[index]
        if node not in self._table.rows or not bundle.may_run_on(self._table, node):
            return False
        free = self._free_of(node)
        has_amounts = all(units <= free.get(name, 0) for name, units in bundle.amounts.items())
        return has_amounts and self._devices_with(index, node, self.budget) is not None

    def take(self, index: int, node: bytes) -> None:
        devices = self._devices_with(index, node, Budget())  # fits() may have spent the plan's.
        self._devices[node].append(devices or self._devices[node][-1])
        self._fitting[node].clear()
        free = self._free_of(node)
        for name, units in self._bundles[index].amounts.items():
            free[name] = free.get(name, 0) - units

    def release(self, index: int, node: bytes) -> None:
        self._devices[node].pop()
        self._fitting[node].clear()
        free = self._free_of(node)
        for name, units in self._bundles[index].amounts.items():
            free[name] += units

    def runs(self, missing: Sequence[int]) -> list[list[int]]:
        """Split the bundles into runs of equal ones."""
        return [list(run) for _shape, run in groupby(missing, self.shapes.__getitem__)]

    def fitting_bundles(self, runs: Sequence[Sequence[int]], node: bytes) -> list[int]:
        """Return the bundles that one node could take together, chosen greedily in order."""
        taken = []
        for run in runs:
            for index in run:
                if not self.fits(index, node):
                    break
                self.take(index, node)
                taken.append(index)
        for index in taken:
            self.release(index, node)
        return taken


def _strict_pack(missing: list[int], nodes: list[bytes], capacity: _Capacity) -> Plan | None:
    runs = capacity.runs(missing)
    for node in nodes:
        if len(capacity.fitting_bundles(runs, node)) == len(missing):
            return dict.fromkeys(missing, node)
    return None


def _pack(
    missing: list[int], nodes: list[bytes], used: list[bytes], capacity: _Capacity
) -> Plan | None:
    """PACK: fill the nodes that the group already uses, then the node that takes the most
    bundles."""
    result: Plan = {}
    # A node's count is memoized until too few bundles of a shape that it would take are left.
    takes: dict[bytes, Counter[int]] = {}
    shape_of = capacity.shapes.__getitem__
    while missing:
        runs, left = capacity.runs(missing), Counter(map(shape_of, missing))
        most, best_node = 0, b""
        for node in [*used, *nodes]:
            if node not in takes or any(left[at] < count for at, count in takes[node].items()):
                takes[node] = Counter(map(shape_of, capacity.fitting_bundles(runs, node)))
            if (total := takes[node].total()) > most:
                most, best_node = total, node
            if most == len(missing) or (most and node in used):
                break
        if not most:
            return None
        for index in capacity.fitting_bundles(runs, best_node):
            capacity.take(index, best_node)
            result[index] = best_node
        del takes[best_node]
        missing = [index for index in missing if index not in result]
    return result


def _spread(
    missing: list[int], nodes: list[bytes], counts: dict[bytes, int], capacity: _Capacity
) -> Plan | None:
    result: Plan = {}
    for index in missing:
        by_count = sorted(nodes, key=counts.__getitem__)
        if (node := next((each for each in by_count if capacity.fits(index, each)), None)) is None:
            return None
        capacity.take(index, node)
        counts[node] += 1
        result[index] = node
    return result


def _backtrack(
    missing: list[int], nodes: list[bytes], bundles: Sequence[PlacementRequest], capacity: _Capacity
) -> Plan | None:
    """Search depth first for any plan, until the budget is spent."""
    path: list[int] = []  # The position in `nodes` for each of the first bundles.
    position = 0
    while capacity.budget.steps > 0:
        capacity.budget.steps -= 1
        index = missing[len(path)]
        if position == len(nodes):
            if not path:
                break
            position = path.pop()
            capacity.release(missing[len(path)], nodes[position])
            position += 1
        elif capacity.fits(index, nodes[position]):
            capacity.take(index, nodes[position])
            path.append(position)
            if len(path) == len(missing):
                return {each: nodes[at] for each, at in zip(missing, path, strict=True)}
            # Equal bundles take nodes in ascending order, which breaks their symmetry.
            position = position if bundles[missing[len(path)]] == bundles[index] else 0
        else:
            position += 1
    return None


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
