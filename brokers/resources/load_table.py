"""The load table: the latest load report of every node, plus the work sent there since.

The GCS publishes the reports (rows) of other nodes, and this node supplies its own. An older row
never replaces a newer one. Work that this node has just sent to another node counts as load there
until that node reports it. Without this correction, all nodes would send their work to whichever
node was idle at the last publication (a thundering herd).

See section 4.2.2 of the Ray paper (OSDI 2018).
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

import msgspec

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.device_packing import lacking_devices
from zray.protocol.peer_messages import LoadReport, NodeState
from zray.protocol.units import CPU, RESOURCE_UNITS
from zray.protocol.version import PYTHON

ALIVE: NodeState = "ALIVE"
DRAINING: NodeState = "DRAINING"
DEAD: NodeState = "DEAD"

_REPORTS_UNTIL_COUNTED = 2
"""The first report after a send may predate the work's arrival. The second one includes the work.
"""
_UNREPORTED_TTL_S = knobs.tunes(1.0)
"""The time after which sent work stops counting even without a new report. A node sends no report
if its load is unchanged or the GCS is down."""


@dataclass(frozen=True, slots=True)
class NodeLoad:
    """The load report of one node.

    Args:
        node: the node id, 8 bytes.
        incarnation: the node's incarnation, which grows with each restart.
        revision: the number of the report within this incarnation.
        total: units by resource name.
        available: the free units; negative if CPUs are overcommitted.
        labels: the labels that selectors match against.
        queue_tasks: the number of tasks that wait for a worker.
        wait_us: the estimated time until a newly queued task starts.
        store_bytes: the bytes in use in the object store.
        store_bytes_max: the capacity of the object store.
        state: ALIVE, DRAINING or DEAD. Only an ALIVE node gets work.
        python: the minor version of the node's Python, such as "3.15".
        devices: the free units of each single device, by resource name.
        reclaimable: the further units that a waiting request can get when tasks end.
        jobs: the jobs whose tasks run there.
    """

    node: bytes
    incarnation: int
    revision: int
    total: Mapping[str, int]
    available: Mapping[str, int]
    labels: Mapping[str, str] = field(default_factory=dict)
    queue_tasks: int = 0
    wait_us: int = 0
    store_bytes: int = 0
    store_bytes_max: int = 0
    state: NodeState = ALIVE
    python: str = PYTHON
    devices: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    reclaimable: Mapping[str, int] = field(default_factory=dict)
    jobs: tuple[str, ...] = ()
    slots: float = field(init=False, compare=False)
    """The number of one-CPU tasks that the node runs at once. A node without CPUs counts as 1."""

    def __post_init__(self) -> None:
        # Precomputed, because each placement decision reads it from up to 64 rows.
        object.__setattr__(self, "slots", self.total.get(CPU, 0) / RESOURCE_UNITS or 1.0)

    @property
    def version(self) -> tuple[int, int]:
        """A value that orders the rows of one node: the newer row has the larger version."""
        return self.incarnation, self.revision

    def report(self) -> LoadReport:
        """Return the row in its wire format. ``read_load`` is the inverse."""
        return LoadReport(
            self.node,
            self.incarnation,
            self.revision,
            dict(self.total),
            {name: units for name, units in self.available.items() if units > 0},
            dict(self.labels),
            self.queue_tasks,
            self.wait_us,
            self.store_bytes,
            self.store_bytes_max,
            self.state,
            self.python,
            dict(self.devices),
            reclaimable=dict(self.reclaimable),
            jobs=self.jobs,
        )


def is_crowded(store_bytes: int, store_bytes_max: int) -> bool:
    """Return whether an object store is so full that consumers go before producers."""
    return 2 * store_bytes > store_bytes_max


def read_load(report: LoadReport) -> NodeLoad:
    """Return the row of a report, without the resources that have no units."""
    fields = msgspec.structs.asdict(report)
    fields["total"] = {name: units for name, units in report.total.items() if units}
    fields["available"] = {name: units for name, units in report.available.items() if units}
    return NodeLoad(**fields)


def unpack_load(packed: bytes) -> NodeLoad:
    """Decode a report that the GCS has published. Raises RemoteProtocolError if it is malformed."""
    try:
        return read_load(msgspec.msgpack.decode(packed, type=LoadReport))
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"malformed row of the load table: {error}") from None


def estimate_wait_us(queued_us: float, busy_us: Iterable[float]) -> float:
    """Return the time until a newly queued task starts.

    The queued work fills the CPUs in the order in which they become free. Unlike with a mean over
    all CPUs, one long task adds no wait while other CPUs are available.

    Args:
        queued_us: the queued work, in CPU microseconds.
        busy_us: the estimated remaining work of each CPU; 0 for an idle CPU.
    """
    remaining_us = queued_us
    level = 0.0
    open_cpus = 0
    for until in sorted(busy_us):
        if open_cpus:
            capacity = (until - level) * open_cpus
            if remaining_us <= capacity:
                break
            remaining_us -= capacity
        level = until
        open_cpus += 1
    return level + remaining_us / open_cpus if open_cpus else remaining_us


class _UnreportedWork:
    """Work that this node has sent to another node and that its reports do not show yet."""

    __slots__ = ("amounts", "at", "reports", "work_us")

    def __init__(self, now: float) -> None:
        self.work_us = 0.0
        self.amounts: dict[str, int] = {}
        self.at = now
        self.reports = 0

    def remaining_us(self, slots: float, now: float) -> float:
        """Return the work that remains, assuming that the other node has been running it."""
        return max(0.0, self.work_us - slots * (now - self.at) * 1e6)


class LoadTable:
    """The rows of all nodes, as this node knows them.

    Args:
        own: this node's id, 8 bytes.
    """

    def __init__(self, own: bytes) -> None:
        self.own = own
        self.revision = 0
        """Counts the publications, so that a randomized decision is made once for each."""
        self.rows: dict[bytes, NodeLoad] = {}
        self.unlinked_rows: Callable[[], list[NodeLoad]] = list
        """Returns the rows of the live nodes that this node has no link to. Set in a cluster."""
        self._dead_incarnations: dict[bytes, int] = {}
        """The last dead incarnation of each node. Late rows of it are ignored."""
        self._unreported: dict[bytes, _UnreportedWork] = {}
        self._candidates: list[bytes] | None = None

    # -- updates ---------------------------------------------------------------------------------

    def apply_published(self, rows: Iterable[NodeLoad]) -> None:
        """Apply rows that the GCS has published.

        This node's own row is skipped, because the local copy is always newer.
        """
        self.revision += 1
        for row in rows:
            if row.node != self.own:
                self._replace(row)

    def update_from_peer(self, row: NodeLoad) -> None:
        """Apply a row that came directly from its node."""
        if row.node != self.own:
            self._replace(row)

    def update_own(self, row: NodeLoad) -> None:
        assert row.node == self.own, "the row belongs to another node"
        self._replace(row)

    def node_died(self, node: bytes, incarnation: int) -> None:
        """Remove a dead incarnation of a node, and ignore its rows from now on."""
        if incarnation < self._dead_incarnations.get(node, 0):
            return
        self._dead_incarnations[node] = incarnation
        row = self.rows.get(node)
        if row is not None and row.incarnation <= incarnation:
            del self.rows[node]
            self._unreported.pop(node, None)
            self._candidates = None

    def forget(self, node: bytes) -> None:
        """Forget a node that has been dead for so long that none of its rows is in transit."""
        self._dead_incarnations.pop(node, None)

    def node_unreachable(self, node: bytes) -> None:
        """Remove an unreachable node. Its rows count again if it reconnects."""
        self.rows.pop(node, None)
        self._unreported.pop(node, None)
        self._candidates = None

    def _replace(self, row: NodeLoad) -> None:
        node = row.node
        known = self.rows.get(node)
        if known is None:
            if row.incarnation <= self._dead_incarnations.get(node, -1):
                return
            self._candidates = None
        else:
            if row.version <= known.version:
                return
            if known.state != row.state:
                self._candidates = None
        self.rows[node] = row
        if node in self._unreported:
            self._count_report(
                node, restarted=known is not None and row.incarnation > known.incarnation
            )
        if row.state == DEAD:
            self.node_died(node, row.incarnation)

    def _count_report(self, node: bytes, *, restarted: bool) -> None:
        """Count a new report: the first is assumed to include half of the sent work, the second all
        of it.
        """
        sent = self._unreported[node]
        sent.reports += 1
        if restarted or sent.reports >= _REPORTS_UNTIL_COUNTED:
            del self._unreported[node]
            return
        sent.work_us /= 2
        sent.amounts = {name: units // 2 for name, units in sent.amounts.items()}

    def record_sent(
        self, node: bytes, work_us: float, now: float, amounts: Mapping[str, int] | None = None
    ) -> None:
        """Count work that this node has just sent to another node, until that node reports it.

        Args:
            node: the receiver. Local work is not counted, because the own row soon shows it.
            work_us: the estimated work, in CPU microseconds.
            amounts: the units that an actor or a bundle will hold there.
        """
        row = self.rows.get(node)
        if row is None or node == self.own:
            return
        sent = self._unreported.get(node)
        if sent is None:
            sent = self._unreported[node] = _UnreportedWork(now)
        sent.work_us = sent.remaining_us(row.slots, now) + work_us
        sent.at = now
        # Earlier sends now count for one more report. That overestimates, but needs no list of
        # sends.
        sent.reports = 0
        for name, units in (amounts or {}).items():
            sent.amounts[name] = sent.amounts.get(name, 0) + units

    def expire_sent(self, now: float) -> None:
        """Stop counting work that was sent long ago. Called a few times a second."""
        for node, sent in list(self._unreported.items()):
            if now - sent.at > _UNREPORTED_TTL_S and not sent.remaining_us(
                self.rows[node].slots, now
            ):
                del self._unreported[node]

    def undo_sent(self, node: bytes, amounts: Mapping[str, int]) -> None:
        """Undo record_sent() for amounts that the node did not grant."""
        sent = self._unreported.get(node)
        if sent is not None:
            for name, units in amounts.items():
                # A report may have halved the amount already.
                sent.amounts[name] = max(0, sent.amounts.get(name, 0) - units)

    # -- queries ---------------------------------------------------------------------------------

    @property
    def candidates(self) -> list[bytes]:
        """The nodes that accept work, sorted by id so that all nodes see the same order."""
        if self._candidates is None:
            alive = (node for node, row in self.rows.items() if row.state == ALIVE)
            self._candidates = sorted(alive)
        return self._candidates

    def has_others(self) -> bool:
        """Return whether any other node accepts work."""
        nodes = self.candidates
        return len(nodes) > 1 or (len(nodes) == 1 and nodes[0] != self.own)

    def work_us(self, node: bytes, now: float) -> float:
        """Return the work queued at a node in CPU microseconds, including unreported work."""
        row = self.rows[node]
        work_us = row.wait_us * row.slots
        sent = self._unreported.get(node)
        return work_us if sent is None else work_us + sent.remaining_us(row.slots, now)

    def wait_us(self, node: bytes, now: float) -> float:
        """Return how long a task sent to the node now would wait for a worker."""
        return self.work_us(node, now) / self.rows[node].slots

    def available(self, node: bytes) -> dict[str, int]:
        """Return a node's free units, less the unreported amounts that were sent there."""
        free = dict(self.rows[node].available)
        sent = self._unreported.get(node)
        if sent is not None:
            for name, units in sent.amounts.items():
                free[name] = free.get(name, 0) - units
        return free

    def fits_now(self, node: bytes, amounts: Mapping[str, int]) -> bool:
        """Return whether a node is believed to have these units free."""
        row = self.rows[node]
        if row.devices and lacking_devices(row.devices, amounts):
            return False
        free = row.available
        sent = self._unreported.get(node)
        if sent is None or not sent.amounts:
            return _covers(free, amounts)
        held = sent.amounts
        return all(
            units + held.get(name, 0) <= free.get(name, 0) for name, units in amounts.items()
        )

    def room(self, node: bytes) -> dict[str, int]:
        """Return the units that a node will have free once its tasks have ended."""
        room = self.available(node)
        for name, units in self.rows[node].reclaimable.items():
            room[name] = room.get(name, 0) + units
        return room

    def fits_soon(self, node: bytes, amounts: Mapping[str, int]) -> bool:
        return _covers(self.room(node), amounts)

    def is_idle(self, node: bytes) -> bool:
        """Return whether all resources of a node are believed to be free."""
        return _covers(self.available(node), self.rows[node].total)

    def fits_ever(self, node: bytes, amounts: Mapping[str, int]) -> bool:
        """Return whether a node has these units in total."""
        return _covers(self.rows[node].total, amounts)

    def check(self) -> None:
        assert self._unreported.keys() <= self.rows.keys(), (
            "sent work is counted for a removed node"
        )
        assert self.own not in self._unreported, "local work is counted as sent"
        alive = sorted(node for node, row in self.rows.items() if row.state == ALIVE)
        assert self.candidates == alive
        for node, row in self.rows.items():
            assert row.node == node
            assert row.incarnation > self._dead_incarnations.get(node, -1), (
                "the table has a row of a dead incarnation"
            )
        for node, sent in self._unreported.items():
            assert sent.work_us >= 0, node.hex()
            assert 0 <= sent.reports < _REPORTS_UNTIL_COUNTED


def _covers(have: Mapping[str, int], amounts: Mapping[str, int]) -> bool:
    # A plain loop is faster than all() with a generator, and each decision checks up to 64 nodes.
    for name, units in amounts.items():  # noqa: SIM110
        if units > have.get(name, 0):
            return False
    return True
