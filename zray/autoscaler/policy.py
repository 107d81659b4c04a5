"""The autoscaling policy: a state machine that turns the nodes' reports into launches and drains.

Each decision packs the running and the waiting work into as few nodes as possible, which gives the
number of nodes that each type needs. The number that it *wants* is the highest need of the last
`idle_s` seconds. This stabilization window, as in Kubernetes's HorizontalPodAutoscaler, makes the
cluster grow at once and shrink late, and rules out flapping.

A launch goes through these states. Only a launch without a node in the cluster is ever stopped.

    STARTING ──► RUNNING ──(drained or lost)──► STOPPING ──► forgotten
        └───────(failed or not wanted)─────────────┘
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import NamedTuple

from zray.autoscaler.backlog import BacklogEstimator
from zray.autoscaler.packing import Bin, NodeType, Packer
from zray.protocol import knobs
from zray.protocol.autoscaling import (
    LAUNCH_LABEL,
    NODE_TYPE_LABEL,
    Demand,
    NodeReport,
    Shape,
    TypeStatus,
)
from zray.protocol.device_packing import DeviceBins
from zray.protocol.units import CPU, GPU, MEMORY, RESOURCE_UNITS

STARTING, RUNNING, STOPPING = "starting", "running", "stopping"
DRAIN_TIMEOUT_S = 60.0
"""A node whose drain takes longer goes back to work, and is left alone for as long again."""
BACKOFF_MAX_S = knobs.tunes(300.0)
"""The cap of the exponential backoff after failed launches."""
_GONE_AFTER_S = 2.0
"""A node that has left gets this long to exit by itself."""
_PROBE_AFTER_FAILURES = 2
"""After this many failed attempts in a row, a type launches one node at a time."""
_START_DELAY_MAX_S = knobs.tunes(300.0)
"""Bounds the estimate, or one long wait in a batch queue would prevent all later launches."""
_DELAY_SAMPLES = 4
_HPA_TOLERANCE_PERCENT = 10
_STOP_RETRY_S = 10.0


class Start(NamedTuple):
    """Record a launch durably, and then start its node."""

    launch: str
    node_type: str


class Drain(NamedTuple):
    """Ask a node to leave."""

    launch: str
    node: bytes


class Stop(NamedTuple):
    """Release everything that a launch holds, and report that with Policy.on_stopped()."""

    launch: str
    reason: str


Command = Start | Drain | Stop


@dataclass(slots=True)
class Launch:
    """One attempt to add a node."""

    name: str
    node_type: str
    seen_at: float
    """The last time that its node was in the cluster, or that it waited in the provider's queue."""
    requested_at: float | None = None
    """None if an earlier autoscaler has requested it."""
    state: str = STARTING
    node: bytes = b""
    retry_at: float = -inf
    """The earliest time for another drain or stop."""
    is_leaving: bool = False
    waiting_for: str = ""
    error: str = ""


@dataclass(slots=True)
class _Pool:
    """The state of one node type."""

    kind: NodeType
    start_delay_s: float
    needs: deque[tuple[float, int]] = field(default_factory=deque)
    """A monotonic queue of (time, need), whose first entry is the maximum within the window."""
    wanted: int = 0
    joins: int = 0
    failures: int = 0
    failed_at: float = -inf
    error: str = ""

    @property
    def retry_at(self) -> float:
        backoff_s = min(BACKOFF_MAX_S, 2.0 ** min(self.failures, 16)) if self.failures else 0.0
        return self.failed_at + backoff_s

    def record_need(self, need: int, now: float) -> None:
        needs = self.needs
        while needs and needs[-1][1] <= need:
            needs.pop()
        needs.append((now, need))
        while needs[0][0] < now - self.kind.idle_s:
            needs.popleft()
        self.wanted = min(needs[0][1], self.kind.max_nodes)


class Policy:
    """The autoscaler's decisions. `new_name` returns a unique name for a launch."""

    def __init__(self, types: Iterable[NodeType], new_name: Callable[[], str]) -> None:
        self._pools = {kind.name: _Pool(kind, kind.start_delay_s) for kind in types}
        self._new_name = new_name
        self._backlog = BacklogEstimator()
        self._reports: dict[bytes, NodeReport] = {}
        self.launches: dict[str, Launch] = {}

    # -- events ----------------------------------------------------------------------------------

    def adopt(self, name: str, node_type: str, now: float, node: bytes = b"") -> None:
        """Take over a launch of an earlier autoscaler. A type that is gone may have no nodes."""
        retired = NodeType(node_type, {}, {}, 0, 0, 0.0, 1.0, inf)
        self._pools.setdefault(node_type, _Pool(retired, retired.start_delay_s))
        self.launches[name] = Launch(
            name, node_type, now, None, RUNNING if node else STARTING, node
        )

    def wind_down(self) -> None:
        """Want no launched nodes from now on."""
        for pool in self._pools.values():
            if not pool.kind.is_external:
                pool.kind = replace(pool.kind, min_nodes=0, max_nodes=0)

    def on_queued(self, name: str, reason: str, now: float) -> None:
        """Note why a launch waits in the provider's queue. That wait has no timeout."""
        launch = self.launches.get(name)
        if launch is not None and launch.state == STARTING:
            launch.seen_at, launch.waiting_for = now, reason

    def overdue(self, now: float) -> list[tuple[str, float]]:
        """Return the launches whose start has timed out, with the timeouts, for on_failed()."""
        starting = (each for each in self.launches.values() if each.state == STARTING)
        limits = ((each, self._pools[each.node_type].kind.start_timeout_s) for each in starting)
        return [(each.name, limit_s) for each, limit_s in limits if now - each.seen_at > limit_s]

    def on_failed(self, name: str, error: str) -> None:
        """Note a provider's error. The next decision checks that the node has not joined."""
        launch = self.launches.get(name)
        if launch is not None and launch.state == STARTING:
            launch.error = launch.error or error

    def on_stopped(self, name: str, error: str, now: float) -> None:
        """Forget a launch, or retry its stop later if that has failed."""
        if error:
            launch = self.launches[name]
            launch.error, launch.retry_at = f"{name} was not stopped: {error}", now + _STOP_RETRY_S
        else:
            del self.launches[name]

    def decide(
        self,
        reports: Sequence[NodeReport],
        now: float,
        *,
        floor: Sequence[Demand] = (),
        silent: Collection[bytes] = (),
    ) -> list[Command]:
        """Make one decision. `silent` are the live nodes that have not replied to this poll."""
        commands = self._reconcile(reports, silent, now)
        # A silent node may have any demand, and may belong to any launch that is starting.
        may_shrink = not silent
        by_type: defaultdict[str, list[Bin]] = defaultdict(list)
        for each in self._pack(reports, floor, now):
            by_type[each.node_type].append(each)
        for name, pool in self._pools.items():
            existing = [each for each in by_type[name] if each.node or each.launch]
            need = sum(each.is_needed for each in by_type[name])
            if pool.kind.is_external:
                need = max(need, self._pinned_replicas(name, reports))
            # A new autoscaler does not know for how long the nodes have been idle.
            pool.record_need(need if pool.needs and may_shrink else max(need, len(existing)), now)
            if pool.kind.is_external:
                continue
            commands += [self._start(name, now) for _ in by_type[name][len(existing) :]]
            if may_shrink:
                commands += self._shrink(existing, len(by_type[name]) - pool.wanted, now)
            if now > pool.retry_at + pool.kind.idle_s and all(b.node for b in by_type[name]):
                pool.error, pool.failures = "", 0  # No launch is needed any more.
        self._reports = {report.node: report for report in reports}
        return commands

    # -- launches --------------------------------------------------------------------------------

    def _reconcile(
        self, reports: Sequence[NodeReport], silent: Collection[bytes], now: float
    ) -> list[Command]:
        """Match the launches with the cluster's nodes, and stop those that have none."""
        joined = {report.labels.get(LAUNCH_LABEL): report for report in reports}
        commands: list[Command] = []
        for launch in self.launches.values():
            pool, report = self._pools[launch.node_type], joined.get(launch.name)
            if launch.state == STOPPING:
                if now >= launch.retry_at:
                    commands.append(_stop(launch, launch.error))
            elif report is not None:
                if launch.state == STARTING:
                    _on_joined(pool, launch, report, now)
                launch.node, launch.seen_at = report.node, now
                launch.is_leaving = not report.accepts_work
            elif launch.node in silent:
                launch.seen_at = now
            elif launch.state == RUNNING:
                if now - launch.seen_at >= _GONE_AFTER_S:
                    fate = "has left" if launch.is_leaving else "is gone"
                    commands.append(_stop(launch, f"its node {launch.node.hex()} {fate}"))
            elif not silent and (error := launch.error):
                # Launches that were requested together count as one attempt.
                if (now if launch.requested_at is None else launch.requested_at) > pool.failed_at:
                    pool.failures, pool.failed_at = pool.failures + 1, now
                pool.error, launch.error = f"the launch of {launch.name} failed: {error}", ""
                commands.append(_stop(launch, error))
        return commands

    def _start(self, node_type: str, now: float) -> Start:
        name = self._new_name()
        self.launches[name] = Launch(name, node_type, now, now)
        return Start(name, node_type)

    def _shrink(self, existing: list[Bin], surplus: int, now: float) -> list[Command]:
        """Remove nodes that are not needed, the least useful first."""
        commands: list[Command] = []
        for each in reversed(existing):
            launch = self.launches[each.launch]
            if len(commands) >= surplus or each.is_needed or now < launch.retry_at:
                continue
            if each.node:
                launch.retry_at, launch.is_leaving = now + 2 * DRAIN_TIMEOUT_S, True
                commands.append(Drain(launch.name, each.node))
            else:
                commands.append(_stop(launch, "it is not needed any more"))
        return commands

    # -- packing ---------------------------------------------------------------------------------

    def _pack(
        self, reports: Sequence[NodeReport], floor: Sequence[Demand], now: float
    ) -> list[Bin]:
        """Return all nodes, the most useful first and the new ones last, and mark the needed."""
        bins = self._running_bins(reports)
        for launch in self.launches.values():
            if launch.state == STARTING:
                bins.append(Bin.empty(self._pools[launch.node_type].kind, launch.name))
        headroom = self._headroom(bins, now)
        bins, excess = self._split_excess(bins)
        packer = Packer(bins, [pool.kind for pool in self._pools.values()], headroom)
        backlogs = (backlog for report in reports for backlog in report.backlogs)
        demands = self._backlog.demands(backlogs, self._start_delay_s, now)
        packer.pack([*demands, *(demand for report in reports for demand in report.demands)])
        for name, pool in self._pools.items():
            own = [each for each in bins if each.node_type == name]
            spare = (each for each in own if not each.is_needed)
            for _ in range(pool.kind.min_nodes - sum(each.is_needed for each in own)):
                if (extra := next(spare, None)) is not None or headroom[name] > 0:
                    (extra or packer.add(pool.kind)).is_needed = True
        if floor:
            # The floor counts all resources, used or not, and those of needed nodes first.
            bins.sort(key=lambda each: not each.is_needed)
            for each in bins:
                each.clear()
            packer.pack(floor)
        return sorted([*bins, *excess], key=lambda each: (not each.node, not each.launch))

    def _running_bins(self, reports: Sequence[NodeReport]) -> list[Bin]:
        """Return the nodes that accept work, with their short tasks packed into the busiest."""
        pinned = _pinned_nodes(reports)
        ranked: list[tuple[float, Bin, Shape | None]] = []
        for report in reports:
            if report.accepts_work:
                name, launch = self._type_of(report), report.labels.get(LAUNCH_LABEL, "")
                stays = not name or report.node in pinned
                free = dict(report.available)
                each = Bin(name, report.total, free, report.labels, stays, report.node, launch)
                each.devices |= DeviceBins.of(report.devices)
                if name:
                    _learn_amounts(self._pools[name], report, MEMORY)
                load = None if stays else self._load(report)
                share = -1.0 if load is None else sum(n / each.total[k] for k, n in load.amounts)
                ranked.append((inf if stays else share, each, load))
        ranked.sort(key=lambda row: row[0], reverse=True)
        # Tasks move only within a type, because their label selectors are not known here.
        targets: defaultdict[str, deque[Bin]] = defaultdict(deque)
        for _share, each, _load in ranked:
            targets[each.node_type].append(each)
        for _share, each, load in reversed(ranked):
            busier = targets[each.node_type]
            if busier and busier[-1] is each:
                busier.pop()
            if load is not None and not each.is_needed:
                while busier and not busier[0].room(load, 1):
                    busier.popleft()
                each.clear()
                (busier[0] if busier else each).take(load, 1)
        return [each for _share, each, _load in ranked]

    def _load(self, report: NodeReport) -> Shape | None:
        """Return the resources of a node's tasks, or None if it had none since the last poll."""
        requests: list[dict[str, int]] = []
        for name, units in report.total.items():
            by_device = [{name: RESOURCE_UNITS - free} for free in report.devices.get(name, ())]
            requests += by_device or [{name: units - report.available.get(name, 0)}]
        used = Shape.sum_of(requests)
        before = self._reports.get(report.node, report)
        return used if used.amounts or before.grant_count != report.grant_count else None

    def _type_of(self, report: NodeReport) -> str:
        """Return a node's type, or "" if this autoscaler does not manage the node."""
        launch = self.launches.get(report.labels.get(LAUNCH_LABEL, ""))
        if launch is not None:
            return launch.node_type if launch.node == report.node else ""
        pool = self._pools.get(report.labels.get(NODE_TYPE_LABEL, ""))
        return pool.kind.name if pool is not None and pool.kind.is_external else ""

    def _headroom(self, bins: list[Bin], now: float) -> dict[str, int]:
        launched = Counter(launch.node_type for launch in self.launches.values())
        running = Counter(each.node_type for each in bins if each.node)
        starting = Counter(each.node_type for each in bins if not each.node)
        headroom = {}
        for name, pool in self._pools.items():
            room = pool.kind.max_nodes - max(launched[name], running[name])
            if pool.failures >= _PROBE_AFTER_FAILURES:
                room = min(room, 1 - starting[name])
            headroom[name] = room if now >= pool.retry_at else 0
        return headroom

    def _split_excess(self, bins: list[Bin]) -> tuple[list[Bin], list[Bin]]:
        """Set aside the nodes beyond a maximum that has been lowered. They get no more demand."""
        counts: Counter[str] = Counter()
        within, excess = list[Bin](), list[Bin]()
        for each in bins:
            counts[name := each.node_type] += 1
            is_excess = name and counts[name] > self._pools[name].kind.max_nodes
            (excess if is_excess else within).append(each)
        return within, excess

    def _start_delay_s(self, shape: Shape) -> float:
        pools = self._pools.values()
        fitting = (p.start_delay_s for p in pools if shape.fits(p.kind.resources, p.kind.labels))
        return min(fitting, default=_START_DELAY_MAX_S)

    def _pinned_replicas(self, node_type: str, reports: Sequence[NodeReport]) -> int:
        """Return the size below which a StatefulSet, which shrinks from the end, loses work."""
        pinned = _pinned_nodes(reports)
        ordinals = (
            report.labels.get(LAUNCH_LABEL, "").rpartition("-")[2]
            for report in reports
            if report.node in pinned and self._type_of(report) == node_type
        )
        return max((int(each) + 1 for each in ordinals if each.isdecimal()), default=0)

    # -- status ----------------------------------------------------------------------------------

    def status(self) -> list[TypeStatus]:
        running = Counter(self._type_of(r) for r in self._reports.values() if r.accepts_work)
        rows = []
        for name, pool in self._pools.items():
            own = [launch for launch in self.launches.values() if launch.node_type == name]
            starting = [launch for launch in own if launch.state == STARTING]
            stop_errors = (each.error for each in own if each.state == STOPPING and each.error)
            row = TypeStatus(
                *(name, pool.kind.resources, pool.kind.labels, pool.kind.max_nodes),
                wanted=_beyond_tolerance(pool.wanted, running[name])
                if pool.kind.is_external
                else pool.wanted,
                running=running[name],
                starting=len(starting),
                waiting_for=next((each.waiting_for for each in starting if each.waiting_for), ""),
                error="; ".join(filter(None, (pool.error, next(stop_errors, "")))),
            )
            rows.append(row)
        return rows


def _pinned_nodes(reports: Sequence[NodeReport]) -> set[bytes]:
    """Return the nodes that must not be drained, by their own report or by another node's."""
    needed = {node for report in reports for node in report.needed_nodes}
    return needed | {report.node for report in reports if report.pinned_by}


def _stop(launch: Launch, reason: str) -> Stop:
    launch.state, launch.retry_at = STOPPING, inf
    return Stop(launch.name, reason)


def _on_joined(pool: _Pool, launch: Launch, report: NodeReport, now: float) -> None:
    launch.state, launch.error = RUNNING, ""
    pool.failures, pool.error = 0, ""
    if launch.requested_at is not None:
        took_s = min(now - launch.requested_at, _START_DELAY_MAX_S)
        _learn_amounts(pool, report, CPU, GPU)  # An adopted node may have older settings.
        pool.joins += 1
        pool.start_delay_s += (took_s - pool.start_delay_s) / min(pool.joins, _DELAY_SAMPLES)


def _learn_amounts(pool: _Pool, report: NodeReport, *names: str) -> None:
    """Lower a type's resources to those of a real node, so that no launch is made in vain."""
    for name in names:
        if (amount := report.total.get(name, 0)) < pool.kind.resources.get(name, 0):
            pool.kind = replace(pool.kind, resources={**pool.kind.resources, name: amount})


def _beyond_tolerance(wanted: int, running: int) -> int:
    """Round a scale-up to the smallest one that a HorizontalPodAutoscaler does not skip.

    Its maxReplicas clamps the result. A scale-down is never rounded, because that would remove
    nodes that are in use.
    """
    smallest = running + running * _HPA_TOLERANCE_PERCENT // 100 + 1
    return max(wanted, smallest) if wanted > running else wanted
