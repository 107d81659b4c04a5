"""The records that the nodes and the autoscaler exchange. All amounts are in units (units.py)."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from .accelerators import DEVICE_RESOURCES
from .device_packing import Budget, idle_devices, pack
from .labels import LabelCondition

NAMESPACE = "zray.autoscaler"
"""The autoscaler's namespace in the key-value table."""
FLOOR_KEY = b"floor"
"""The key of the last request_resources(), which is a list of Demands."""
NODE_TYPE_LABEL = "zray.io/node-type"
LAUNCH_LABEL = "zray.io/launch"
"""The label with the name under which the provider has started a node."""
EPHEMERAL_LABEL = "zray.io/ephemeral"
"""The label of a node that was started with --ephemeral."""
LASTING = {EPHEMERAL_LABEL: "!exists()"}
"""The label selector of the other nodes, which keep their files."""
LONG_TASK_S = 30.0
"""A task that has run this long keeps its node, because a drain might wait for hours."""


class Shape(NamedTuple):
    """The resources and labels that one task, actor or bundle needs on one node."""

    amounts: tuple[tuple[str, int], ...]
    rules: tuple[tuple[str, str, tuple[str, ...]], ...] = ()
    """The fields of each LabelCondition."""
    parts: tuple[tuple[str, int], ...] = ()
    """The separate requests for devices, if the shape is a sum of requests."""

    @classmethod
    def of(cls, amounts: Mapping[str, int], rules: Iterable[LabelCondition] = ()) -> Shape:
        return cls(
            tuple(sorted((name, units) for name, units in amounts.items() if units)),
            tuple((rule.key, rule.operator, rule.values) for rule in rules),
        )

    @classmethod
    def sum_of(
        cls, requests: Sequence[Mapping[str, int]], rules: Iterable[LabelCondition] = ()
    ) -> Shape:
        """Return the shape of several requests that need the same node."""
        items = (item for request in requests for item in request.items())
        parts = tuple((name, units) for name, units in items if units and name in DEVICE_RESOURCES)
        return cls.of(sum(map(Counter, requests), Counter[str]()), rules)._replace(parts=parts)

    @classmethod
    def parse(cls, fields: Sequence[Any]) -> Shape:
        amounts, rules, parts = cls(*fields)
        shape = cls.of(dict(amounts), (LabelCondition(k, op, tuple(v)) for k, op, v in rules))
        return shape._replace(parts=tuple((name, units) for name, units in parts))

    def requests(self, resource: str) -> list[int]:
        """Return the units of each separate request for one kind of device."""
        return [units for name, units in self.parts or self.amounts if name == resource]

    def matches(self, labels: Mapping[str, str]) -> bool:
        return all(LabelCondition(*rule).matches(labels) for rule in self.rules)

    def fits(self, resources: Mapping[str, int], labels: Mapping[str, str]) -> bool:
        has_enough = all(resources.get(name, 0) >= units for name, units in self.amounts)
        devices = idle_devices(resources).items() if self.parts else ()
        packings = (pack(free, self.requests(name), Budget()) for name, free in devices)
        return has_enough and self.matches(labels) and None not in packings


class Backlog(NamedTuple):
    """The tasks of one shape that one node has submitted."""

    shape: Shape
    queued: int
    running: int
    task_s: float
    """The estimated duration of a queued task, or 0 if none has started yet."""
    is_measured: bool = True
    """False if none has finished yet, so that `task_s` is only a lower bound."""


class Demand(NamedTuple):
    """Several copies of an actor or a placement group. Each copy needs all of its shapes."""

    shapes: tuple[Shape, ...]
    copies: int
    spread_from: tuple[bytes, ...] | None = None
    """If not None, each shape needs a node of its own, which is none of these."""

    @classmethod
    def parse(cls, fields: Sequence[Any]) -> Demand:
        shapes, copies, nodes = fields
        return cls(tuple(map(Shape.parse, shapes)), copies, None if nodes is None else tuple(nodes))


class NodeReport(NamedTuple):
    """One node's reply to the autoscaler's poll."""

    node: bytes
    labels: Mapping[str, str]
    total: Mapping[str, int]
    available: Mapping[str, int]
    accepts_work: bool = True
    """False for a draining node, and for the node of a remote driver."""
    pinned_by: str = ""
    """The reason why the node must stay, such as "a driver"."""
    grant_count: int = 0
    """Grows whenever the node is given work, which reveals tasks that ran between two polls."""
    backlogs: Sequence[Backlog] = ()
    demands: Sequence[Demand] = ()
    needed_nodes: Sequence[bytes] = ()
    """The nodes on which this node's tasks have run for long, or to which they are bound."""
    observers: Sequence[bytes] = ()
    """The connected AdminClients. The autoscaler's lock lasts as long as its connection."""
    devices: Mapping[str, Sequence[int]] = {}
    """The free units of each single device, by resource name."""

    @classmethod
    def parse(cls, fields: Sequence[Any]) -> NodeReport:
        plain = cls(*fields)
        backlogs = [Backlog(Shape.parse(row[0]), *row[1:]) for row in plain.backlogs]
        return plain._replace(backlogs=backlogs, demands=[*map(Demand.parse, plain.demands)])


class TypeStatus(NamedTuple):
    """The state of one node type. The autoscaler sends it to all nodes with each poll."""

    name: str
    resources: Mapping[str, int]
    labels: Mapping[str, str]
    max_nodes: int
    wanted: int
    running: int
    starting: int
    waiting_for: str
    """The provider's reason why a node has not started yet."""
    error: str
    """The provider's last error, while it still matters."""

    @property
    def is_growing(self) -> bool:
        """Whether nodes are on their way, without errors so far."""
        return self.wanted > self.running and not self.error

    def __str__(self) -> str:
        text = (
            f"node type {self.name}: {self.running} running, {self.starting} starting,"
            f" {self.wanted} wanted, at most {self.max_nodes}"
        )
        return "; ".join(filter(None, (text, self.waiting_for, self.error)))
