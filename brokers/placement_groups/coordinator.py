"""The coordinator of placement groups: two-phase commit over the nodes of a plan.

The coordinator plans the bundles from the load table, sends PREPARE to every node of the plan,
saves the bundle locations, and sends COMMIT. The saved record is the commit point: a new
coordinator commits what is recorded and cancels the rest. A group is ready only after every node
has confirmed its commit. All messages are idempotent, and are resent until they are answered.

If a node dies, a group that has been ready loses only that node's bundles, which are placed again.
A group that has never been ready releases all its bundles and starts over.

Groups that do not fit wait in one FIFO queue per job and demand. Only the first of each queue is
planned again, only after the free resources have changed, and the job with the smallest dominant
share of bundles goes first.

Queued tasks leave nothing free. One group of each job may therefore be planned on resources that
tasks hold. Its PREPARE then waits for its turn at each node (brokers/scheduling/fair_share.py). Two
such groups cannot deadlock, because a node refuses the one that no longer fits beside the other.
"""

from collections import Counter, OrderedDict
from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from zray.errors import OptionError
from zray.protocol import knobs
from zray.protocol.device_packing import Budget
from zray.protocol.peer_messages import GroupOperation

from ..resources.load_table import LoadTable
from ..resources.node_selection import PlacementRequest
from .strategies import PACK, SPREAD, STRATEGIES, Plan, plan

PENDING, CREATED, RESCHEDULING, REMOVED = "PENDING", "CREATED", "RESCHEDULING", "REMOVED"

_RESEND_S = 1.0
"""An unanswered message is resent after this time."""

_SEEDS = 8
"""The number of node orders to try. PACK and SPREAD are heuristics, which may fail for one order
and succeed for another."""

_STAY_S, _STAY_FACTOR = 2.0, 4
"""A group waits this long at busy nodes before it tries others. The time grows with each move,
until it outlasts their tasks."""

_RETRY_S = 0.02
"""The first backoff before a new plan after a node has refused."""
_RETRY_MAX_S = knobs.tunes(1.0)
"""The longest such backoff."""


class BundleLocation(Struct, frozen=True):
    """The location of a bundle: a node incarnation, and the attempt that placed it there."""

    node: bytes
    incarnation: int
    attempt: int


class GroupRecord(Struct, frozen=True):
    """The durable state of a group, from which a new coordinator can continue.

    Args:
        group: the group id, 16 bytes.
        strategy: one of STRATEGIES.
        bundles: the requirements of each bundle.
        locations: the location of each placed bundle, by index.
        attempt: the latest attempt.
        ready_once: the group has been CREATED at some time.
        removed: the group is being removed. The record stays until every node has released it.
        job: the job whose share the bundles count towards, or "" if that is unknown.
    """

    group: bytes
    strategy: str
    bundles: tuple[PlacementRequest, ...]
    locations: Mapping[int, BundleLocation] = field(default_factory=dict)
    attempt: int = 0
    ready_once: bool = False
    removed: bool = False
    job: str = ""

    def __post_init__(self) -> None:
        if self.strategy not in STRATEGIES:
            message = f"a strategy is one of {', '.join(STRATEGIES)}, not {self.strategy!r}"
            raise OptionError(message, option="strategy")
        if not self.bundles:
            raise OptionError("a placement group needs at least one bundle", option="bundles")


class Save(Struct, frozen=True):
    """Write a record, then call saved() with the version."""

    record: GroupRecord
    version: int


class DeleteRecord(Struct, frozen=True):
    """Delete the record of a group that all nodes have released."""

    group: bytes


class NodeRequest(Struct, frozen=True):
    """Send a node PREPARE, COMMIT, CANCEL, UNDO or REMOVE for an attempt.

    Args:
        op: one of those five operations.
        bundles: for PREPARE, the units of each bundle by index.
        may_wait: for PREPARE, the bundles wait for their turn.
    """

    op: GroupOperation
    node: bytes
    group: bytes
    attempt: int
    bundles: Mapping[int, Mapping[str, int]] = field(default_factory=dict)
    job: str = ""
    may_wait: bool = False


class Changed(Struct, frozen=True):
    """Announce a group's new state."""

    group: bytes
    state: str


GroupCommand = Save | DeleteRecord | NodeRequest | Changed


class _Free(Struct):
    """The free resources of one node. The coordinator plans again when they change."""

    node: bytes
    incarnation: int
    amounts: dict[str, int]
    devices: Mapping[str, tuple[int, ...]]
    reclaimable: Mapping[str, int]


class _Group:
    """A group's record and the volatile state of its protocol."""

    def __init__(self, record: GroupRecord) -> None:
        self.record = record
        self.version = 0
        self.saving = False
        self.state = ""
        self.plan: Plan = {}
        """The plan that is being prepared; empty if there is none."""
        self.incarnations: dict[bytes, int] = {}
        """The incarnation of each node in the plan at the time of planning."""
        self.may_wait = False
        """The group has its job's right to wait at the nodes."""
        self.planned_at, self.stay_s = 0.0, _STAY_S
        self.free: list[_Free] = []
        """While it waits there, the free resources on which it was last planned."""
        self.prepared: set[bytes] = set()
        self.confirmed: set[BundleLocation] = set()
        """The locations whose nodes have confirmed the commit."""
        self.undone: set[BundleLocation] = set()
        """During a rollback, the locations that have been released so far."""
        self.released: set[bytes] = set()
        self.retry_at = 0.0
        self.retry_s = _RETRY_S
        self.resend_at = 0.0
        self.demand: Hashable = None
        """The key of the queue in which the group waits for resources, or None."""
        self.missing: Counter[str] = Counter()
        """While the group waits, the sum of its unplaced bundles."""


class Coordinator:
    """The coordinator's state for all placement groups of the cluster.

    Args:
        table: the load table, on which plans are based.
        epoch: the coordinator's term. It makes the attempt numbers grow across coordinators.
        records: the records that earlier coordinators have saved.
    """

    def __init__(
        self, table: LoadTable, *, epoch: int, records: Iterable[GroupRecord] = ()
    ) -> None:
        self.table = table
        self.commands: list[GroupCommand] = []
        self.now = 0.0
        self._attempt = self._first_attempt = epoch << 32
        self._groups: dict[bytes, _Group] = {}
        self._active: dict[bytes, _Group] = {}
        """The groups that tick() visits: those that are neither complete nor waiting for resources.
        """
        self._waiting: dict[tuple[str, Hashable], OrderedDict[bytes, _Group]] = {}
        self._free: list[_Free] | None = None
        """The free resources of each node incarnation when no waiting group last fitted."""
        self._incarnations: set[tuple[bytes, int]] = set()
        for record in records:
            group = self._groups[record.group] = self._active[record.group] = _Group(record)
            self._incarnations.update(
                (location.node, location.incarnation) for location in _locations(group)
            )
            self._publish_state(group)

    # -- user requests ---------------------------------------------------------------------------

    def create(self, record: GroupRecord, now: float) -> None:
        """Create a group. This is idempotent."""
        self.now = now
        if record.group not in self._groups:
            group = self._groups[record.group] = _Group(record)
            self._save(group, record)

    def remove(self, group_id: bytes, now: float) -> None:
        """Remove a group: release its bundles on all nodes, and then delete its record."""
        self.now = now
        group = self._groups.get(group_id)
        if group is not None and not group.record.removed:
            # Nodes that were only asked to prepare must release too, so record them as well.
            planned = {
                index: BundleLocation(node, group.incarnations[node], self._attempt)
                for index, node in group.plan.items()
            }
            group.plan = {}
            self._stop_waiting(group)
            locations = {**planned, **group.record.locations}
            self._save(group, replace(group.record, locations=locations, removed=True))

    def state(self, group_id: bytes) -> str:
        """Return PENDING, CREATED, RESCHEDULING or REMOVED. An unknown group is REMOVED."""
        group = self._groups.get(group_id)
        return REMOVED if group is None else self._state(group)

    @property
    def attempt_count(self) -> int:
        """The number of attempts in this term. It must stay below 2**32."""
        return self._attempt - self._first_attempt

    def knows(self, group_id: bytes) -> bool:
        return group_id in self._groups

    def incarnations_in_use(self) -> set[tuple[bytes, int]]:
        """Return each (node, incarnation) that was given bundles and has not been reported dead."""
        return set(self._incarnations)

    @property
    def is_busy(self) -> bool:
        """Whether any group waits for a reply or a timer, rather than just for resources."""
        return bool(self._active)

    # -- replies ---------------------------------------------------------------------------------

    def saved(self, group_id: bytes, version: int, now: float) -> None:
        """Continue after a record has become durable."""
        self.now = now
        group = self._groups.get(group_id)
        if group is not None and group.saving and group.version == version:
            group.saving = False
            group.resend_at = 0.0
            self._advance(group)

    def prepared(self, node: bytes, group_id: bytes, attempt: int, ok: bool, now: float) -> None:
        """Handle a node's vote: it has reserved its bundles of an attempt, or lacks the
        resources."""
        self.now = now
        group = self._groups.get(group_id)
        if group is None or node not in group.plan.values() or attempt != group.record.attempt:
            if ok:
                self.inquired(node, group_id, attempt, now)
            return
        if not ok:
            self._abort_attempt(group)
            return
        group.prepared.add(node)
        if group.prepared == set(group.plan.values()):
            locations = {
                index: BundleLocation(planned_node, group.incarnations[planned_node], attempt)
                for index, planned_node in group.plan.items()
            }
            group.plan, group.retry_s = {}, _RETRY_S
            self._stop_waiting(group)
            self._save(
                group, replace(group.record, locations={**group.record.locations, **locations})
            )

    def committed(self, node: bytes, group_id: bytes, attempt: int, ok: bool, now: float) -> None:
        """Handle a node's reply to COMMIT or UNDO. If not `ok`, the node has none of these
        bundles."""
        self.now = now
        group = self._groups.get(group_id)
        if group is None or group.record.removed:
            return
        locations = {
            index: location
            for index, location in group.record.locations.items()
            if location.node == node and location.attempt == attempt
        }
        if ok:
            group.confirmed.update(locations.values())
            self._advance(group)
        elif locations:
            self._bundles_lost(group, locations)

    def released(self, node: bytes, group_id: bytes, now: float) -> None:
        """Record that a node has released a removed group."""
        self.now = now
        group = self._groups.get(group_id)
        if group is not None and group.record.removed:
            group.released.add(node)
            self._advance(group)

    def inquired(self, node: bytes, group_id: bytes, attempt: int, now: float) -> None:
        """Tell a node the result of an attempt that it has prepared.

        An attempt newer than all of this coordinator's belongs to a later term, and gets no reply.
        """
        self.now = now
        if attempt > self._attempt:
            return
        group = self._groups.get(group_id)
        if group is not None and group.saving:
            return  # The decision is being saved, and will be sent afterwards.
        if group is None or group.record.removed:
            self.commands.append(NodeRequest("REMOVE", node, group_id, attempt))
            return
        if any(
            location.node == node and location.attempt == attempt for location in _locations(group)
        ):
            self.commands.append(NodeRequest("COMMIT", node, group_id, attempt))
        elif not (node in group.plan.values() and attempt == group.record.attempt):
            self.commands.append(NodeRequest("CANCEL", node, group_id, attempt))

    # -- node failures and timers ----------------------------------------------------------------

    def node_died(self, node: bytes, incarnation: int, now: float) -> None:
        """Place the bundles of a dead node incarnation again."""
        self.now = now
        self._incarnations -= {
            member
            for member in self._incarnations
            if member[0] == node and member[1] <= incarnation
        }
        for group in list(self._groups.values()):
            if node in group.plan.values() and group.incarnations[node] <= incarnation:
                self._abort_attempt(group)
            lost = {
                index: location
                for index, location in group.record.locations.items()
                if location.node == node and location.incarnation <= incarnation
            }
            if lost and group.record.removed:
                group.released.add(node)
                self._advance(group)
            elif lost:
                self._bundles_lost(group, lost)

    def tick(self, now: float) -> None:
        """Retry plans and resend messages, after time has passed or the load table has changed."""
        self.now = now
        for group in [each for each in self._active.values() if each.may_wait and each.plan]:
            self._move_to_other_nodes(group)
        if self._waiting:
            self._plan_waiting()
        for group in list(self._active.values()):
            self._advance(group)

    def _free_now(self) -> list[_Free]:
        table = self.table
        rows = (table.rows[each] for each in table.candidates)
        return [
            _Free(
                row.node, row.incarnation, table.available(row.node), row.devices, row.reclaimable
            )
            for row in rows
        ]

    def _move_to_other_nodes(self, group: _Group) -> None:
        """Give up waiting at busy nodes if others are free, or may have shorter tasks."""
        before, group.free = group.free, self._free_now()
        is_late = self.now > group.planned_at + group.stay_s
        if group.free == before and not is_late:
            return
        if is_late:
            group.stay_s *= _STAY_FACTOR
        busy = set(group.plan.values()) - group.prepared
        found = self._find_plan(group, after_tasks=is_late, avoid=busy)
        if found and busy.isdisjoint(found.values()):
            self._abort_attempt(group)
            self._begin_attempt(group, found)

    def _stop_waiting(self, group: _Group) -> None:
        if group.may_wait:
            group.may_wait, self._free = False, None  # The job's next group may wait now.

    def _by_share(self, groups: list[_Group]) -> list[_Group]:
        held = {group.record.job: Counter[str]() for group in groups}
        if len(held) == 1:
            return groups
        for group in self._groups.values():
            record = group.record
            if record.job in held and not record.removed:
                for index in (*record.locations, *group.plan):
                    held[record.job].update(record.bundles[index].amounts)
        total = sum((Counter(row.total) for row in self.table.rows.values()), Counter[str]())
        shares = {
            job: max((units / max(1, total[name]) for name, units in each.items()), default=0.0)
            for job, each in held.items()
        }
        return sorted(groups, key=lambda group: shares[group.record.job])

    def _plan_waiting(self) -> None:
        free = self._free_now()
        if free == self._free:
            return
        self._free = free
        total: Counter[str] = Counter()
        for each in free:
            total.update(Counter(each.amounts) + Counter(each.reclaimable))
        for group in self._by_share([next(iter(each.values())) for each in self._waiting.values()]):
            may_fit = all(units <= total[name] for name, units in group.missing.items())
            if may_fit and self._plan(group):
                # Plan one at a time: the load table does not yet show what this plan takes from
                # this node.
                self._free = None
                # Jobs with equal shares take turns.
                job = group.record.job
                queues = sorted(self._waiting.items(), key=lambda each: each[0][0] == job)
                self._waiting = dict(queues)
                return

    # -- the protocol ----------------------------------------------------------------------------

    def _advance(self, group: _Group) -> None:
        """Take a group's next protocol step, unless the current one is still within its timeout."""
        if group.saving:
            return
        self._publish_state(group)
        if group.record.removed:
            self._release(group)
            return
        if _needs_rollback(group.record):
            self._undo(group)
            return
        unconfirmed = sorted(
            {
                (location.node, location.attempt)
                for location in _locations(group)
                if location not in group.confirmed
            }
        )
        if unconfirmed:
            if self.now >= group.resend_at:
                group.resend_at = self.now + _RESEND_S
                group_id = group.record.group
                self.commands += [
                    NodeRequest("COMMIT", node, group_id, n) for node, n in unconfirmed
                ]
            return
        if len(group.record.locations) < len(group.record.bundles):
            self._prepare(group)
        elif not group.record.ready_once:
            self._save(group, replace(group.record, ready_once=True))
        else:
            self._active.pop(group.record.group, None)

    def _prepare(self, group: _Group) -> None:
        record = group.record
        if group.plan:
            if self.now >= group.resend_at:
                self._send_prepare(group)
            return
        if self.now < group.retry_at or group.demand is not None:
            return
        placed = tuple(
            sorted((index, location.node) for index, location in record.locations.items())
        )
        bundles = tuple((*sorted(each.amounts.items()), each.rules) for each in record.bundles)
        demand = record.job, (record.strategy, bundles, placed)
        if (demand in self._waiting and not group.may_wait) or not self._plan(group):
            self._stop_waiting(group)
            if self._free != self._free_now():
                self._free = None  # Otherwise a return to the recorded amounts would go unnoticed.
            del self._active[record.group]
            queue = self._waiting.setdefault(demand, OrderedDict())
            queue[record.group] = group
            # A refused group keeps its turn.
            queue.move_to_end(record.group, last=not record.attempt)
            group.demand, group.missing = demand, Counter()
            for index, bundle in enumerate(record.bundles):
                if index not in record.locations:
                    group.missing.update(bundle.amounts)

    def _activate(self, group: _Group) -> None:
        discard(self._waiting, group.demand, group.record.group)
        group.demand = None
        self._active[group.record.group] = group

    def _plan(self, group: _Group) -> bool:
        """Find nodes for the unplaced bundles and send PREPARE. Return False if they do not fit."""
        job, rows = group.record.job, self.table.rows.values()
        may_wait = any(row.reclaimable for row in rows) and not any(
            each.may_wait and each.record.job == job and each is not group
            for each in self._active.values()
        )
        found = self._find_plan(group)
        # After a refusal, what looks free is probably just passing from one task to the next.
        may_wait &= not found or group.retry_s > _RETRY_S
        if not found and may_wait:
            found = self._find_plan(group, after_tasks=True)
        if found:
            self._stop_waiting(group)
            group.may_wait = may_wait
            self._begin_attempt(group, found)
        return bool(found)

    def _find_plan(
        self, group: _Group, *, after_tasks: bool = False, avoid: Collection[bytes] = ()
    ) -> Plan | None:
        record = group.record
        placed = {index: location.node for index, location in record.locations.items()}
        is_heuristic = record.strategy in (PACK, SPREAD) and len(record.bundles) > 1
        new_plan, budget = None, Budget()
        for _ in range(_SEEDS if is_heuristic and len(self.table.candidates) > 1 else 1):
            self._attempt += 1
            new_plan = plan(
                record.bundles,
                record.strategy,
                self.table,
                placed=placed,
                after_tasks=after_tasks,
                avoid=avoid,
                seed=self._attempt,
                budget=budget,
            )
            if new_plan:
                break
        return new_plan

    def _begin_attempt(self, group: _Group, new_plan: Plan) -> None:
        record = group.record
        self._activate(group)
        group.record = replace(record, attempt=self._attempt)
        group.plan, group.planned_at = new_plan, self.now
        group.incarnations = {node: self.table.rows[node].incarnation for node in new_plan.values()}
        self._incarnations.update(group.incarnations.items())
        group.prepared = set()
        for index, node in new_plan.items():
            self.table.record_sent(node, 0.0, self.now, record.bundles[index].amounts)
        self._send_prepare(group)

    def _send_prepare(self, group: _Group) -> None:
        group.resend_at = self.now + _RESEND_S
        record = group.record
        for node in sorted(set(group.plan.values()) - group.prepared):
            bundles = {
                index: record.bundles[index].amounts
                for index, planned_node in group.plan.items()
                if planned_node == node
            }
            self.commands.append(
                NodeRequest(
                    "PREPARE",
                    node,
                    record.group,
                    record.attempt,
                    bundles,
                    record.job,
                    group.may_wait,
                )
            )

    def _abort_attempt(self, group: _Group) -> None:
        """Cancel an attempt on all its nodes, and plan again after a backoff."""
        record = group.record
        for node in sorted(set(group.plan.values())):
            self.commands.append(NodeRequest("CANCEL", node, record.group, record.attempt))
        for index, node in group.plan.items():
            self.table.undo_sent(node, record.bundles[index].amounts)
        group.plan = {}
        group.retry_at = self.now + group.retry_s
        group.retry_s = min(_RETRY_MAX_S, group.retry_s * 2)

    def _bundles_lost(self, group: _Group, lost: Mapping[int, BundleLocation]) -> None:
        """Remove lost bundles from the record, so that they are placed again."""
        if group.plan:
            self._abort_attempt(group)  # The plan assumed the old locations of the other bundles.
        self._activate(group)
        if _needs_rollback(group.record):
            group.undone.update(lost.values())
            if not group.undone.issuperset(_locations(group)):
                return  # Save once when all are released, rather than once for each node.
            lost = group.record.locations
        locations = {
            index: location
            for index, location in group.record.locations.items()
            if index not in lost
        }
        group.confirmed -= set(lost.values())
        group.undone.clear()
        self._save(group, replace(group.record, locations=locations))

    def _undo(self, group: _Group) -> None:
        """Roll back a group that was never ready, because other groups may need its resources."""
        if self.now >= group.resend_at:
            group.resend_at = self.now + _RESEND_S
            held = {
                (location.node, location.attempt)
                for location in _locations(group)
                if location not in group.undone
            }
            group_id = group.record.group
            self.commands += [NodeRequest("UNDO", node, group_id, n) for node, n in sorted(held)]

    def _release(self, group: _Group) -> None:
        record = group.record
        nodes = {location.node for location in _locations(group)} - group.released
        if not nodes:
            del self._groups[record.group], self._active[record.group]
            self.commands.append(DeleteRecord(record.group))
        elif self.now >= group.resend_at:
            group.resend_at = self.now + _RESEND_S
            for node in sorted(nodes):
                self.commands.append(NodeRequest("REMOVE", node, record.group, record.attempt))

    def _save(self, group: _Group, record: GroupRecord) -> None:
        self._activate(group)
        group.record = record
        group.version += 1
        group.saving = True
        self.commands.append(Save(record, group.version))

    def _state(self, group: _Group) -> str:
        record = group.record
        if record.removed:
            return REMOVED
        is_placed = len(record.locations) == len(record.bundles) and not group.saving
        if is_placed and record.ready_once and group.confirmed.issuperset(_locations(group)):
            return CREATED
        return RESCHEDULING if record.ready_once else PENDING

    def _publish_state(self, group: _Group) -> None:
        state = self._state(group)
        if state != group.state:
            group.state = state
            self.commands.append(Changed(group.record.group, state))

    def check(self) -> None:
        for group in self._groups.values():
            record = group.record
            assert record.locations.keys() <= set(range(len(record.bundles)))
            assert not (group.plan.keys() & record.locations.keys()), "a bundle is placed twice"
            assert not (group.plan and record.removed)
            is_active, waits = record.group in self._active, group.demand is not None
            assert not (is_active and waits)
            assert is_active or waits or self._state(group) == CREATED, "a group is stuck"
            assert group.confirmed <= set(_locations(group)), "a bundle is confirmed and lost"
            assert not (group.plan and _needs_rollback(record)), (
                "a group is planned during a rollback"
            )
            nodes = [*(location.node for location in _locations(group)), *group.plan.values()]
            if record.strategy == "STRICT_SPREAD" and not record.removed:
                assert len(set(nodes)) == len(nodes), "two bundles of a STRICT_SPREAD on one node"
            if record.strategy == "STRICT_PACK" and not record.removed:
                assert len(set(nodes)) <= 1, "a STRICT_PACK on two nodes"


def discard(index: dict[Any, Any], key: Hashable, group: bytes) -> None:
    """Remove a group from an index of dicts, and the key with its last group."""
    if key in index:
        index[key].pop(group, None)
        if not index[key]:
            del index[key]


def _needs_rollback(record: GroupRecord) -> bool:
    """Return whether a group lost a bundle before it was ever ready, and still holds others."""
    return not record.ready_once and 0 < len(record.locations) < len(record.bundles)


def _locations(group: _Group) -> list[BundleLocation]:
    return list(group.record.locations.values())
