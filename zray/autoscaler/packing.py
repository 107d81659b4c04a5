"""Packs demand into existing nodes first and into new nodes after that, by first-fit decreasing."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from zray.protocol.autoscaling import Demand, Shape
from zray.protocol.device_packing import Budget, DeviceBins, count_fitting, idle_devices
from zray.protocol.units import CPU, MEMORY


@dataclass(frozen=True, slots=True)
class NodeType:
    """A kind of node that the autoscaler may add.

    Args:
        resources: the units that each node offers.
        start_delay_s: the expected time from a launch to its node, until one has been measured.
        is_external: a platform such as Kubernetes starts and stops the nodes.
    """

    name: str
    resources: Mapping[str, int]
    labels: Mapping[str, str]
    min_nodes: int
    max_nodes: int
    idle_s: float
    start_delay_s: float
    start_timeout_s: float
    is_external: bool = False


@dataclass(slots=True, eq=False)
class Bin:
    """A node that runs, is starting, or would have to be launched.

    Args:
        node_type: the name of its type, or "" if the autoscaler does not manage it.
        node: the node's id, or b"" if it has not joined.
        launch: the name of its launch, or "" if it has none yet.
        devices: the state of its single devices, by resource name. The default is idle.
    """

    node_type: str
    total: Mapping[str, int]
    free: dict[str, int]
    labels: Mapping[str, str]
    is_needed: bool = False
    node: bytes = b""
    launch: str = ""
    devices: dict[str, DeviceBins] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.devices = self.devices or DeviceBins.of(idle_devices(self.total))

    def clear(self) -> None:
        """Make all its resources free."""
        self.free, self.devices = dict(self.total), DeviceBins.of(idle_devices(self.total))

    @classmethod
    def empty(cls, kind: NodeType, launch: str = "") -> Bin:
        return cls(kind.name, kind.resources, dict(kind.resources), kind.labels, launch=launch)

    def room(self, shape: Shape, count: int) -> int:
        """Return how many of `count` items fit."""
        for name, units in shape.amounts:
            free = self.free.get(name, 0)
            if free < units:
                return 0
            count = min(count, free // units)
            if (bins := self.devices.get(name)) is not None:
                # A sum of requests, or one that needs a repacking, is placed one item at a time.
                fitting = 0 if shape.parts else count_fitting(bins.free, units)
                count = min(count, fitting or int(bool(bins.add(shape.requests(name), Budget()))))
        return count if not shape.rules or shape.matches(self.labels) else 0

    def take(self, shape: Shape, count: int) -> None:
        self.is_needed = True
        for name, units in shape.amounts:
            self.free[name] -= count * units
            if (bins := self.devices.get(name)) is not None:
                self.devices[name] = bins.add(shape.requests(name) * count, Budget()) or bins


class Packer:
    """One packing.

    Args:
        bins: the nodes in order of preference. New nodes are appended.
        headroom: the number of nodes that each type may still add.
    """

    def __init__(
        self, bins: list[Bin], types: Sequence[NodeType], headroom: dict[str, int]
    ) -> None:
        self._bins, self._types, self._headroom = bins, types, headroom
        self._first_fit: dict[Shape, int] = {}
        """For each shape, the bins before this index are known to have no room."""

    def pack(self, demands: Iterable[Demand]) -> None:
        """Place as much of the demand as the limits allow, the most constrained first."""
        self._first_fit.clear()
        for demand in sorted(demands, key=_difficulty, reverse=True):
            if len(demand.shapes) == 1 and not demand.spread_from:
                self._place_items(demand.shapes[0], demand.copies)
                continue
            for _ in range(demand.copies):
                if not self._place_group(demand):
                    break

    def add(self, kind: NodeType) -> Bin:
        self._headroom[kind.name] -= 1
        self._bins.append(new := Bin.empty(kind))
        return new

    def _place_items(self, shape: Shape, count: int) -> None:
        while count and (target := self._find(shape, count)) is not None:
            fitting = target.room(shape, count)
            target.take(shape, fitting)
            count -= fitting

    def _place_group(self, group: Demand) -> bool:
        """Place all bundles or none, because nodes for a part of a group would stay idle."""
        known, taken = len(self._bins), list[tuple[Bin, Bin]]()
        is_spread, nodes = group.spread_from is not None, group.spread_from
        avoid = {each for each in self._bins if each.node in nodes} if nodes else set[Bin]()
        for shape in sorted(group.shapes, key=_size, reverse=True):
            count = 1 if is_spread else len(group.shapes) - len(taken)
            if (target := self._find(shape, count, avoid)) is None:
                break
            before = replace(target, free=dict(target.free), devices=dict(target.devices))
            taken.append((target, before))
            target.take(shape, 1)
            if is_spread:
                avoid.add(target)
        else:
            if is_spread:
                self._first_fit.clear()  # The avoided bins may have room for others.
            return True
        for target, before in reversed(taken):
            target.free, target.devices = before.free, before.devices
            target.is_needed = before.is_needed
        while len(self._bins) > known:
            self._headroom[self._bins.pop().node_type] += 1
        self._first_fit.clear()
        return False

    def _find(self, shape: Shape, count: int, avoid: Collection[Bin] = ()) -> Bin | None:
        """Return the first bin with room for a shape, or else a new one for `count` of them."""
        bins = self._bins
        for index in range(self._first_fit.get(shape, 0), len(bins)):
            if bins[index].room(shape, 1) and bins[index] not in avoid:
                self._first_fit[shape] = index
                return bins[index]
        self._first_fit[shape] = len(bins)
        fitting = [
            each
            for each in self._types
            if self._headroom[each.name] > 0 and shape.fits(each.resources, each.labels)
        ]
        return self.add(min(fitting, key=lambda k: _waste(k, shape, count))) if fitting else None


def _size(shape: Shape) -> tuple[int, int]:
    special = sum(name != CPU for name, _units in shape.amounts)
    return len(shape.rules) + special, sum(units for _name, units in shape.amounts)


def _difficulty(demand: Demand) -> tuple[tuple[int, int], int]:
    return max(map(_size, demand.shapes)), len(demand.shapes)


def _waste(kind: NodeType, shape: Shape, count: int) -> tuple[int, float]:
    """Rank a node type by its unused kinds of resources, such as GPUs, then by its utilization."""
    needs, fitting = dict(shape.amounts), Bin.empty(kind).room(shape, count)
    unused = kind.resources.keys() - needs.keys() - {CPU, MEMORY}
    shares = (fitting * units / kind.resources[name] for name, units in shape.amounts)
    return len(unused), -max(shares, default=0.0)
