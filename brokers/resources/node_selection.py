"""Node selection: the global scheduling decision for one request.

choose() minimizes the estimated queueing delay plus the time to fetch missing inputs, subject to
label selectors, node affinity and SPREAD. It prefers the local node if that is nearly as good as
the best one, and otherwise picks one of the best few at random. All randomness derives from the
caller's seed, so runs are reproducible.

See section 4.2.2 of the Ray paper (OSDI 2018).
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from zlib import crc32

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.labels import LabelCondition, parse_selector
from zray.protocol.units import CPU, RESOURCE_UNITS

from .bundles import in_group
from .load_table import ALIVE, LoadTable

DEFAULT, SPREAD = "DEFAULT", "SPREAD"

MOVE_COST_US = 500.0
"""The cost of moving work to another node: two messages, and a place at the back of its queue."""

_BUSY_RESOURCE_US = 10_000.0
"""The assumed wait for a resource other than CPU that is in use. The real wait is unknown."""

_BYTES_PER_US = 500.0
"""The assumed bandwidth between nodes for fetching inputs: 500 MB/s."""

SAMPLE_MAX = knobs.tunes(64)
"""The number of nodes that one decision compares. A sample of this size is as good as comparing all
nodes, and its cost does not grow with the cluster."""

_SCAN_MAX = knobs.tunes(4 * SAMPLE_MAX)
"""The number of nodes to scan in search of free resources."""

_BEST_MAX = knobs.tunes(8, tiny=1)
"""A request goes to a random one of this many best nodes, because many nodes decide from the same
table at the same time."""

_MODULUS = 1 << 64


@dataclass(frozen=True, slots=True)
class PlacementRequest:
    """The requirements that a task, an actor or a bundle has of a node.

    Args:
        amounts: units by resource name.
        rules: the label selector.
        node: the node of a node affinity, or b"".
        soft: whether another node is acceptable if that node is gone.
        strategy: DEFAULT or SPREAD.
        preferred: soft label conditions. A node that meets them goes before one that does not.
        failed_nodes: the nodes that could not load the work.
        origin: the node whose Python has pickled the work, if it is not the table's own.
    """

    amounts: Mapping[str, int]
    rules: tuple[LabelCondition, ...] = ()
    node: bytes = b""
    soft: bool = False
    strategy: str = DEFAULT
    preferred: tuple[LabelCondition, ...] = ()
    failed_nodes: frozenset[bytes] = frozenset()
    origin: bytes = field(default=b"", compare=False)  # Equal groups share a queue.

    def __post_init__(self) -> None:
        if self.strategy not in (DEFAULT, SPREAD):
            raise RemoteProtocolError(f"there is no scheduling strategy {self.strategy!r}")

    @property
    def cpus(self) -> float:
        """The CPUs that one task holds. A task without CPUs counts as 1."""
        return self.amounts.get(CPU, 0) / RESOURCE_UNITS or 1.0

    def may_run_on(self, table: LoadTable, node: bytes) -> bool:
        """Return whether the node has the labels and total resources, and is not avoided.

        The result does not depend on which node an affinity names.
        """
        return self._fits(table, node) and not self.avoids(table, node)

    def avoids(self, table: LoadTable, node: bytes) -> bool:
        """Return whether another node fits, and is more likely to load the work.

        A node with another Python or an earlier failure is the last resort, and is not excluded.
        The work then runs or fails with the reason, instead of waiting for ever.
        """
        doubt = self._doubt(table, node)
        if not doubt or (self.node and not self.soft):
            return False
        return any(
            self._doubt(table, each) < doubt and self._fits(table, each)
            for each in table.candidates
        )

    def _doubt(self, table: LoadTable, node: bytes) -> int:
        origin = table.rows.get(self.origin) or table.rows.get(table.own)
        has_other_python = origin is not None and table.rows[node].python != origin.python
        return 2 * has_other_python + (node in self.failed_nodes)

    def _fits(self, table: LoadTable, node: bytes) -> bool:
        if self.rules:
            labels = table.rows[node].labels
            if not all(rule.matches(labels) for rule in self.rules):
                return False
        return table.fits_ever(node, self.amounts)

    def prefers(self, table: LoadTable, node: bytes) -> bool:
        """Return whether the node meets the soft label conditions."""
        labels = table.rows[node].labels
        return all(rule.matches(labels) for rule in self.preferred)


@dataclass(frozen=True, slots=True)
class Locality:
    """The location of a task's inputs.

    Args:
        total_bytes: the size of all inputs.
        at: the bytes of input on each node. Nodes without any are left out.
    """

    total_bytes: int = 0
    at: Mapping[bytes, int] = field(default_factory=dict)

    def fetch_us(self, node: bytes) -> float:
        """Return the time that a node needs to fetch the inputs that it lacks."""
        return max(0, self.total_bytes - self.at.get(node, 0)) / _BYTES_PER_US


NO_LOCALITY = Locality()


@dataclass(frozen=True, slots=True)
class NodeConstraints:
    """The placement constraints in the options of a task or an actor.

    Args:
        rules: the label selector.
        node: the node of a node affinity, or b"".
        soft: whether another node is acceptable if that node is gone.
        strategy: DEFAULT or SPREAD.
        preferred: soft label conditions. Any node is acceptable if no node meets them.
        group: the placement group, or b"".
        bundle: the bundle index within the group, or -1 for any bundle.
        for_locality: the scheduler chose `node` for data locality; the user did not ask for it.
        failed_nodes: the nodes that could not load the work.
    """

    rules: tuple[LabelCondition, ...] = ()
    node: bytes = b""
    soft: bool = False
    strategy: str = DEFAULT
    preferred: tuple[LabelCondition, ...] = ()
    group: bytes = b""
    bundle: int = -1
    for_locality: bool = False
    failed_nodes: frozenset[bytes] = frozenset()

    def request(self, amounts: Mapping[str, int]) -> PlacementRequest:
        """Return the request for these amounts under these constraints."""
        return PlacementRequest(
            amounts,
            self.rules,
            self.node,
            self.soft,
            self.strategy,
            self.preferred,
            self.failed_nodes,
        )

    def amounts(self, amounts: Mapping[str, int]) -> dict[str, int]:
        """Return the amounts under the resource names of the pool that they are drawn from."""
        return in_group(amounts, self.group, self.bundle)

    def without_failed_affinity(self) -> NodeConstraints:
        """Return the constraints without a soft affinity for a node that has failed."""
        if self.soft and self.node in self.failed_nodes:
            return replace(self, node=b"", soft=False, for_locality=False)
        return self

    def without_preferences(self) -> NodeConstraints:
        """Return the constraints without soft node affinity and soft label conditions."""
        if not (self.preferred or (self.node and self.soft)):
            return self
        node = b"" if self.soft else self.node
        required = NodeConstraints(
            self.rules, node, group=self.group, bundle=self.bundle, failed_nodes=self.failed_nodes
        )
        return ANYWHERE if required == ANYWHERE else required


ANYWHERE = NodeConstraints()


def read_where(fields: Sequence[Any] | None) -> NodeConstraints:
    """Decode the placement constraints in a message. None means ANYWHERE.

    Args:
        fields: the `where` of a spec that zray/protocol/specs.py has checked.
    """
    if fields is None:
        return ANYWHERE
    padded: list[Any] = [*fields, None, None]
    strategy, node, soft, selector, group, preferred = padded[:6]
    group_id, bundle, _captures = group or (b"", -1, False)
    where = NodeConstraints(
        parse_selector(selector),
        node,
        soft,
        strategy,
        parse_selector(preferred or {}),
        group_id,
        bundle,
    )
    return ANYWHERE if where == ANYWHERE else where


def hash_fraction(*parts: bytes | int) -> float:
    """Return a pseudo-random number in [0, 1) that depends only on the arguments."""
    state = 0x9E3779B97F4A7C15
    for part in parts:
        number = int.from_bytes(part, "big") if isinstance(part, bytes) else part
        state = ((state ^ number) * 0xBF58476D1CE4E5B9) % _MODULUS
        state = ((state ^ state >> 31) * 0x94D049BB133111EB) % _MODULUS
        state ^= state >> 29
    return state / _MODULUS


# -- choosing a node -----------------------------------------------------------------------------


def choose(
    request: PlacementRequest,
    table: LoadTable,
    *,
    locality: Locality = NO_LOCALITY,
    seed: int,
    now: float,
    avoid: Collection[bytes] = (),
    free_only: bool = False,
) -> bytes | None:
    """Return the best node for a request, or None if no node is eligible.

    Args:
        seed: for SPREAD, a counter that grows by one with each call; otherwise any number.
        avoid: nodes that have just refused a request.
        free_only: consider other nodes only if they have the resources free now.
    """
    if request.node:
        alive = request.node in table.rows and request.node in table.candidates
        if alive and request.may_run_on(table, request.node):
            return None if request.node in avoid else request.node
        if not request.soft:
            return None
    if request.strategy == SPREAD:
        return _spread(request, table, seed)
    costs = []
    for node in _sample(request, table, locality, seed, free_only=free_only):
        if node in avoid:
            continue
        cost_us = table.wait_us(node, now)
        if not table.fits_now(node, request.amounts):
            cost_us = max(cost_us, _busy_wait_us(node, request, table))
        if locality.total_bytes:
            cost_us += locality.fetch_us(node)
        costs.append((cost_us, node))
    if not costs:
        return None
    lowest = min(cost for cost, _node in costs)
    nearly_best = sorted(pair for pair in costs if pair[0] <= lowest + MOVE_COST_US)
    if any(node == table.own for _cost, node in nearly_best):
        return table.own
    best = nearly_best[:_BEST_MAX]
    return best[int(hash_fraction(seed, table.own, 1) * len(best))][1]


def _busy_wait_us(node: bytes, request: PlacementRequest, table: LoadTable) -> float:
    """Return the minimum wait at a node that lacks free resources.

    CPUs become free soon. Other resources usually do not.
    """
    others = {name: units for name, units in request.amounts.items() if name != CPU}
    return MOVE_COST_US if table.fits_now(node, others) else _BUSY_RESOURCE_US


def _spread(request: PlacementRequest, table: LoadTable, counter: int) -> bytes | None:
    """Choose a node round robin, and skip those that lack free resources if possible."""
    nodes = [node for node in table.candidates if request.may_run_on(table, node)]
    if not nodes:
        return None
    # The offset keeps nodes whose counters are equal from choosing the same target.
    start = counter + int(hash_fraction(table.own) * len(nodes))
    rotation = [nodes[(start + step) % len(nodes)] for step in range(len(nodes))]
    return next((node for node in rotation if table.fits_now(node, request.amounts)), rotation[0])


def spread_by_name(
    request: PlacementRequest, table: LoadTable, name: str, held: Mapping[str, int]
) -> bytes | None:
    """Return the node for a shard with a name like "carts/3", if that node has room for `held`.

    Different nodes may create or revive the shards, so no counter could give the round-robin order.
    """
    prefix, _slash, number = name.rpartition("/")
    if not (prefix and number.isdecimal()):
        return None
    nodes = [node for node in table.candidates if request.may_run_on(table, node)]
    if not nodes:
        return None
    node = nodes[(crc32(prefix.encode()) + int(number[-9:])) % len(nodes)]
    return node if table.fits_now(node, held) else None


def _sample(
    request: PlacementRequest, table: LoadTable, locality: Locality, seed: int, *, free_only: bool
) -> Iterator[bytes]:
    """Yield eligible nodes: this node, the nodes with inputs, and then others from a random
    start."""
    nodes = table.candidates
    first = [
        node
        for node in dict.fromkeys((table.own, *locality.at))
        if node in table.rows and table.rows[node].state == ALIVE
    ]
    if request.preferred:
        preferred = [
            node
            for node in nodes
            if request.prefers(table, node) and request.may_run_on(table, node)
        ]
        nodes = preferred or nodes
        first = [node for node in first if node in preferred or not preferred]
    count = 0
    for node in first:
        if request.may_run_on(table, node):
            count += 1
            yield node
    start = int(hash_fraction(seed, table.own) * len(nodes))
    # Bound the scan. If all of a thousand nodes are busy, full scans would overload this node.
    for step in range(min(len(nodes), _SCAN_MAX) if free_only else len(nodes)):
        node = nodes[(start + step) % len(nodes)]
        if free_only and not table.fits_now(node, request.amounts):
            continue
        if node not in first and request.may_run_on(table, node):
            count += 1
            yield node
            if count >= SAMPLE_MAX:
                return


def why_infeasible(request: PlacementRequest, table: LoadTable) -> str:
    """Return a message that explains why no node can run a request, or "" if one can."""
    reason = _why_no_candidate(request, table)
    return reason and (why_unreachable(request, table) or reason)


def why_unreachable(request: PlacementRequest, table: LoadTable) -> str:
    """Name the missing link to a live node that could run a request, or return ""."""
    for row in table.unlinked_rows():
        if (
            (request.soft or request.node in (b"", row.node))
            and all(rule.matches(row.labels) for rule in request.rules)
            and all(units <= row.total.get(name, 0) for name, units in request.amounts.items())
        ):
            return (
                f"node {row.node.hex()} is alive and could run it, but node {table.own.hex()} has"
                " no link to it"
            )
    return ""


def _why_no_candidate(request: PlacementRequest, table: LoadTable) -> str:
    nodes = table.candidates
    if request.node and not request.soft:
        if request.node not in nodes:
            return f"node {request.node.hex()} is not alive, or is unreachable"
        nodes = [request.node]
    labelled = [
        node
        for node in nodes
        if all(rule.matches(table.rows[node].labels) for rule in request.rules)
    ]
    if not labelled:
        return f"none of {len(nodes)} nodes has the labels it asks for"
    if any(table.fits_ever(node, request.amounts) for node in labelled):
        return ""
    most = {
        name: max(table.rows[node].total.get(name, 0) for node in labelled)
        for name in request.amounts
    }
    lacking = [
        f"{name} {units / RESOURCE_UNITS:g} of {most[name] / RESOURCE_UNITS:g}"
        for name, units in request.amounts.items()
        if units > most[name]
    ]
    return f"the largest node has too little: {', '.join(lacking) or 'each has a part of it'}"
