"""The requester side of spillback: runs this node's tasks and actors on other nodes' workers.

If work has waited here for a moment or cannot run here, this node requests a worker from another
node. The scheduler then dispatches ranges to that remote worker as to a local one. The grantor
accounts for the resources and relays the messages (remote_grants.py).

Unlike in Ray, a task never moves into another node's queue; it moves only when a worker is free for
it. So the loss of a node affects only the tasks that had been dispatched to its workers. Retries,
cancellation and work stealing need no second code path either.

If no node has room, a *standing request* waits for its turn at a busy node, while this node goes on
looking for a free one. That is how a job gets its share of nodes that other jobs have filled.

All knowledge of other nodes comes from the load table. See section 4.2.2 of the Ray paper (OSDI
2018).
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import replace
from math import isfinite

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.limits import BATCH_TASKS
from zray.protocol.link_streams import WINDOW_BYTES
from zray.protocol.runtime_env import preload_of

from ..processes.jobs import Environment, ends_with, job_of
from ..resources.load_table import ALIVE, DRAINING, NodeLoad, estimate_wait_us, is_crowded
from ..resources.node_selection import (
    DEFAULT,
    MOVE_COST_US,
    SPREAD,
    Locality,
    NodeConstraints,
    choose,
    spread_by_name,
)
from .claims import Claims
from .feasibility import Feasibility
from .group_states import GroupStates
from .state import SchedulerState
from .types import (
    ALONE,
    RUNNING,
    SHORT_US,
    TRIAL,
    MoveActors,
    Range,
    RequestRemoteWorker,
    ReturnWorker,
    SchedulingKey,
    TaskClass,
    Unschedulable,
    WithdrawRequest,
    WorkerAssigned,
    WorkerRequest,
    WorkerRequestRefused,
    WorkerState,
)
from .work_stealing import WorkStealing

SPILL_AFTER_S = 0.005
"""Work that has waited this long for a local worker may spill to another node."""
_REFUSAL_BACKOFF_S = 0.02
"""The backoff before a node that has refused a request is asked again."""
_IDLE_S, _IDLE_CONTENDED_S = 0.2, 0.005
"""An idle remote worker is returned after this time. The shorter time applies if any node has
queued tasks."""
_BEST_FIT_S = 2.0
"""An actor waits this long for its smallest bundle, because a larger one may be another's only fit.
"""
_WORKER_START_S = 5.0
"""The time that a preferred node with room may take to start a worker, apart from `preload`."""
_STARVED_S = 0.25
"""Work that has waited this long for a preferred node may run on any node. Work that has waited
this long here no longer prefers this node."""
_CONSUMERS_TERM_S = 16 * _STARVED_S
"""Waiting consumers take the workers of earlier stages, except at the start of each such period."""
_SECOND_CHOICE_S = 1.0
"""After this long, work waits at one more node, because the first may have long tasks."""
_RECOVERY_WAIT_S = 2.0
"""Recovery work that has waited this long for local resources may queue at another node. The holder
of the resources there may be blocked on it, which permits overcommit."""
_WORK_PER_WORKER_US = 10_000.0
"""The amount of queued work that justifies one more remote worker."""
_TINY_TASK_US = 50.0
"""A task shorter than this stays local, because its messages would cost more than the task."""
_MESSAGE_BYTES = 12_000
"""Each this many bytes of arguments add _TINY_TASK_US to the cost of sending a task away."""
_COST_FACTOR_MAX = knobs.tunes(8)
"""The limit on that cost factor. It bounds how long an unexpectedly long task keeps other tasks on
this node."""
_STALLED_S = 0.01
"""A worker that has not reported for this long is running a long task."""
_STREAM_S = 0.02
"""Batches that follow each other within this time form a stream."""
_SEARCH_MIN_S = 0.001
_SEARCH_MAX_S = knobs.tunes(0.05)
"""The longest pause between two searches for workers. It grows while nothing changes."""
_IN_FLIGHT_WINDOWS = 2
"""The inline arguments that one node's workers may have in flight, in windows of its link. More
would only wait for the link, and a link whose backlog overflows is ended."""
_REQUESTS_MAX = knobs.waits(64, tiny=1)
"""The limit on outstanding worker requests for one scheduling key. The node asks for more as those
are answered."""


class _RemoteRequest(Struct):
    node: bytes
    demand: _Demand
    is_waiting: bool
    """The node had no room, so this is a standing request."""


class _Demand(Struct):
    """The demand of a scheduling key or of an actor for remote workers."""

    key: SchedulingKey
    placement: dict[str, int]
    count: int
    may_run_here: bool
    """The work could run on this node if the node were idle."""
    request: WorkerRequest | None = None
    """That of an actor."""
    must_leave: bool = False
    """Waiting for a local worker is futile, so node selection skips this node."""
    stage: int = 0
    """The lowest stage of the queued tasks (queues.py)."""

    @property
    def name(self) -> SchedulingKey | bytes:
        return self.key if self.request is None else self.request.actor

    @property
    def kind(self) -> Hashable:
        """A grantor lets one request of each kind wait."""
        key = self.key
        sizes = frozenset(key.amounts.items()), frozenset(self.placement.items())
        return job_of(key.env), key.is_recovery, self.request is None, sizes


def _must_leave(is_recovery: bool, cpu_frees_soon: bool, waited_s: float) -> bool:
    return is_recovery or not cpu_frees_soon or waited_s > _STARVED_S


class Spillback:
    """The remote workers of one node, and its outstanding requests for more.

    Args:
        work_stealing: steals tasks for an idle remote worker, and from a revoked one.
        schedule: runs a scheduling pass.
        round_trip_s: returns the measured round trip to a node.
        store_usage: returns the bytes in use in this node's object store, and its capacity.
    """

    def __init__(
        self,
        state: SchedulerState,
        feasibility: Feasibility,
        groups: GroupStates,
        *,
        claims: Claims,
        work_stealing: WorkStealing,
        schedule: Callable[[], None],
        is_partitioned: Callable[[bytes], bool],
        round_trip_s: Callable[[bytes], float],
        store_usage: Callable[[], tuple[int, int]],
    ) -> None:
        self.round_trip_s = round_trip_s
        self.store_usage = store_usage
        self._situation: object = None
        """A summary of the demand and the supply that the last search saw."""
        self._changed_at = self._searched_at = self._ticked_at = 0.0
        self._state = state
        self._feasibility = feasibility
        self._claims, self._work_stealing = claims, work_stealing
        self._schedule = schedule
        self.table = feasibility.table
        self.remote_workers: dict[bytes, WorkerState] = {}
        self.requests: dict[int, _RemoteRequest] = {}
        self.groups = groups
        self.in_cluster = False
        """Other nodes may join, so work that cannot run here may wait for them."""
        self.is_partitioned = is_partitioned
        """Returns whether a node is alive but has no link to this node."""
        self._partitioned: set[bytes] = set()
        """The partitioned nodes that queued work may be waiting for."""
        self._waiting_since: dict[SchedulingKey | bytes, float] = {}
        self._yielding: dict[Hashable, float] = {}
        """Until when each key that has given workers up for consumers must not ask for them."""
        self._next_request = 1
        self._spread_counter = 0
        self._whole_batches = 0
        """The number of SPREAD batches that went to a single node undivided."""
        self._stream: tuple[TaskClass | None, float, int] = None, 0.0, 0
        """The last SPREAD batch: its task class, its time, and the number of tasks of that class
        since the last pause."""
        self.incarnation = 0
        """This node's incarnation, once it has joined the GCS. It orders the load reports across
        restarts."""
        self._revision = 0
        self.load_report(0.0)

    # -- load reports and membership -------------------------------------------------------------

    def load_report(self, now: float) -> NodeLoad:
        """Return a new load report of this node, and enter it into the load table."""
        self._revision += 1
        state, holders = self._state, self._claims.holders
        free, reclaimable = state.resources.offered, holders.reclaimable()
        for name, reserved in self._claims.reserved.items():
            if units := min(reserved, free.get(name, 0)):
                free[name] -= units
                reclaimable[name] += units
        row = NodeLoad(
            self.table.own,
            self.incarnation,
            self._revision,
            state.resources.offered_total,
            free,
            self._feasibility.labels,
            state.queues.task_count,
            int(min(1e12, self._wait_us(now))),
            *self.store_usage(),
            state=ALIVE if state.accepts_work else DRAINING,
            devices=state.resources.offered_devices,
            reclaimable=dict(reclaimable),
            jobs=tuple(sorted(set(map(job_of, {worker.env for worker in holders.tasks()})))),
        )
        self.table.update_own(row)
        return row

    def has_crowded_store(self) -> bool:
        """Return whether this node or another may soon have to spill objects."""
        return is_crowded(*self.store_usage()) or any(
            is_crowded(row.store_bytes, row.store_bytes_max)
            for node, row in self.table.rows.items()
            if node != self.table.own
        )

    def _wait_us(self, now: float) -> float:
        state = self._state
        queued_us, sampled = 0.0, 0
        for key in state.queues.next_keys():
            sampled += state.queues.counts[key]
            if self._feasibility.may_run_here(key.where, key.amounts):
                queued_us += state.queues.counts[key] * self._task_us(key, now)
        if not queued_us:
            return 0.0
        queued_us *= state.queues.task_count / sampled
        busy = [
            max(worker.backlog_us, (now - worker.reported_at) * 1e6)
            for worker in state.workers.values()
            if worker.outstanding and worker.grant is not None and not worker.blocked
        ]
        cpus = max(1, state.resources.total.get("CPU", 0) // 10_000)
        return estimate_wait_us(queued_us, busy + [0.0] * (cpus - len(busy)))

    def _task_us(self, key: SchedulingKey, now: float) -> float:
        """Return the duration of a task with this key: the estimate, or the age of a longer running
        task.
        """
        estimate_us = self._state.queues.by_key[key][0].task_class.estimate_us
        for worker in self._state.running.get(key, {}).values():
            if (
                worker.outstanding
                and not worker.blocked
                and now - worker.reported_at > SPILL_AFTER_S
            ):
                estimate_us = max(estimate_us, (now - worker.reported_at) * 1e6)
        return estimate_us

    def stays_local(self, key: SchedulingKey, now: float) -> bool:
        """Return whether the tasks with this key are too short to be worth sending to another node.

        That is so if a task costs less than its messages, or if the function has not been measured
        yet, as long as the local workers make progress. The test uses the minimum duration: on busy
        CPUs the mean grows with the other load, and spilling would only add to that load.
        """
        work = self._state.queues.by_key[key][0]
        task_class = work.task_class
        cost_factor = min(1 + len(work.payload) / work.count / _MESSAGE_BYTES, _COST_FACTOR_MAX)
        is_long = (
            task_class.min_us >= _TINY_TASK_US * cost_factor
            or task_class.estimate_us >= SHORT_US * cost_factor
        )
        if task_class.is_measured and is_long:
            return False
        return self._feasibility.may_run_here(key.where, key.amounts) and any(
            worker.grantor is None
            and worker.outstanding
            and not worker.blocked
            and now - worker.reported_at < _STALLED_S * cost_factor
            for worker in self._state.running.get(key, {}).values()
        )

    def on_load_report(self, row: NodeLoad) -> None:
        """Apply a load report that came directly from a node. Its first report makes it a
        candidate.
        """
        self.in_cluster = True
        self.table.update_from_peer(row)

    def on_offer(self, row: NodeLoad, now: float) -> None:
        """Handle OFFER: end the backoff for a node that has free workers, and request some if
        needed.
        """
        self._feasibility.refused_until.pop(row.node, None)
        self.on_load_report(row)
        self.request_workers(now)

    def node_lost(self, node: bytes) -> list[bytes]:
        """Forget a lost node. Return its remote workers, whose death the caller must announce."""
        self.table.node_unreachable(node)
        self._partitioned.add(node)
        self._feasibility.refused_until.pop(node, None)
        self.requests = {
            number: request for number, request in self.requests.items() if request.node != node
        }
        self._fail_unschedulable()
        return [worker.process for worker in self.remote_workers.values() if worker.grantor == node]

    def group_removed(self, group: bytes, reason: str) -> None:
        """Fail the work that waits for a removed placement group."""
        self.groups.mark_removed(group, reason)
        self._fail_unschedulable()

    def _fail_unschedulable(self) -> None:
        state = self._state
        for key in state.queues.waiting_keys():
            reason = self.why_unschedulable(key.where, key.amounts)
            if reason:
                for work in state.queues.take_all(key):
                    self.fail_range(work, reason)
        for request in list(state.worker_requests):
            reason = self.why_unschedulable(request.where, request.placement)
            if reason:
                state.worker_requests.remove(request)
                self.fail_request(request, reason)

    def fail_range(self, work: Range, reason: str) -> None:
        """Fail a range that can never run."""
        client, group = (
            work.task_class.client,
            self.groups.if_removed(work.scheduling_key.where.group),
        )
        for name, items in work.by_name(range(work.low, work.high)):
            refused = Unschedulable(client, work.first, list(items), name, reason, group)
            refused.is_reconstruction = work.is_reconstruction
            self._state.commands.append(refused)

    def fail_request(self, request: WorkerRequest, reason: str) -> None:
        """Fail an actor that can never be placed."""
        group = self.groups.if_removed(request.where.group)
        self._state.commands.append(WorkerRequestRefused(request.actor, reason, group))

    @property
    def nodes(self) -> dict[bytes, NodeLoad]:
        """The load reports of the other nodes, by node id."""
        return {node: row for node, row in self.table.rows.items() if node != self.table.own}

    # -- choosing nodes --------------------------------------------------------------------------

    def why_unschedulable(self, where: NodeConstraints, amounts: Mapping[str, int]) -> str:
        """Return why work with these constraints can never run, or "" if it may wait."""
        if where.group and (reason := self.groups.removal_reason(where.group)):
            return reason
        if where.node and not where.soft and where.node not in self.table.rows:
            if not self.is_partitioned(where.node):
                return f"it is to run on node {where.node.hex()}, which is not alive"
            self._partitioned.add(where.node)
        if not self.in_cluster and where.rules and not self._feasibility.may_run_here(where, {}):
            return "the node does not have the labels it asks for"
        return ""

    def spread_actor(self, request: WorkerRequest) -> None:
        """Resolve an actor's SPREAD strategy to a soft affinity for the next node in round-robin
        order.
        """
        where = request.where
        if where.strategy != SPREAD or not self.table.has_others():
            return
        if where.node:  # The actor's journal is there, so a hard affinity must stay hard.
            request.where = replace(where, strategy=DEFAULT)
            return
        wanted = where.request(request.placement)
        if node := spread_by_name(wanted, self.table, request.name, request.resources):
            request.placement = request.resources  # A shard does not wait for a busy node's CPU.
        else:
            self._spread_counter += 1
            node = choose(wanted, self.table, seed=self._spread_counter, now=0.0)
        if node is not None:
            request.where = replace(where, node=node, soft=True, strategy=DEFAULT)

    def spread_range(self, work: Range) -> list[Range]:
        """Divide a range with the SPREAD strategy among the nodes, round robin."""
        key = work.scheduling_key
        request = key.where.request(key.amounts)
        table = self.table
        nodes = [node for node in table.candidates if request.may_run_on(table, node)]
        if not nodes or not table.has_others():
            return [work]
        count = work.high - work.low
        if self._in_stream(work.task_class, count) and work.task_class.fits_one_pipeline(count):
            # Keep the batch whole. The next batch goes to the next node.
            nodes = [nodes[self._whole_batches % len(nodes)]]
            self._whole_batches += 1
        parts: list[Range] = []
        low = work.low
        per_node, remainder = divmod(count, len(nodes))
        for step in range(min(count, len(nodes))):
            node = nodes[(self._spread_counter + step) % len(nodes)]
            high = low + per_node + (step < remainder)
            part = work.tail(low).head(high)
            where = replace(key.where, node=node, soft=True, strategy=DEFAULT)
            part.scheduling_key = key.with_constraints(where)
            parts.append(part)
            low = high
        self._spread_counter += count
        return parts

    def _in_stream(self, task_class: TaskClass, count: int) -> bool:
        """Return whether a batch is part of a long stream of batches of the same task class."""
        now, (last, ended, before) = self._state.now, self._stream
        if last is not task_class or now - ended > _STREAM_S:
            before = 0
        self._stream = task_class, now, before + count
        return before >= BATCH_TASKS

    def place_near_inputs(self, work: Range, locality: Locality, now: float) -> None:
        """Let a range prefer the node with its inputs.

        The range merely takes a worker there before others. It waits for that node, under a key of
        its own, only if the inputs are large.
        """
        key, table = work.scheduling_key, self.table
        if key.where.node or key.where.strategy == SPREAD or not table.has_others():
            return
        fetch_us = locality.fetch_us(table.own)
        if fetch_us and locality.at:
            work.near = max(sorted(locality.at), key=locality.at.__getitem__)
        if fetch_us <= MOVE_COST_US:
            return
        is_minor = fetch_us < work.task_class.estimate_us / 2
        if is_minor and any(
            worker.grantor == work.near for worker in self._state.running.get(key, {}).values()
        ):
            return  # Another key would have to take these workers away from this one.
        self.load_report(now)
        self._spread_counter += 1
        request = key.where.request(key.amounts)
        node = choose(request, table, locality=locality, seed=self._spread_counter, now=now)
        if node is None:
            return
        table.record_sent(node, (work.high - work.low) * work.task_class.estimate_us, now)
        where = replace(key.where, node=node, soft=True, for_locality=True)
        work.scheduling_key, work.near = key.with_constraints(where), b""

    # -- requesting workers ----------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether work is queued that another node might run."""
        return self.table.has_others() and (
            bool(self._state.worker_requests) or bool(self._state.queues.task_count)
        )

    def due_s(self, now: float) -> float:
        """Return the number of seconds until poll() must run again for the queued work."""
        return max(SPILL_AFTER_S, self._search_at() - now) if self.needs_tick else float("inf")

    def _search_at(self) -> float:
        unchanged_s = self._searched_at - self._changed_at
        return self._searched_at + min(max(_SEARCH_MIN_S, unchanged_s / 4), _SEARCH_MAX_S)

    def poll(self, now: float) -> None:
        """Request and return workers if that is due. A busy node calls this very often."""
        if now < self._searched_at + _SEARCH_MIN_S:
            return
        state = self._state
        demand = {*state.queues.next_keys()}, len(state.worker_requests)
        situation = demand, len(self.requests), self._next_request, len(self.remote_workers)
        if situation != self._situation:
            self._situation, self._changed_at = situation, now
        if now >= self._search_at():
            self._searched_at = now
            self.request_workers(now)
        if now >= self._ticked_at + _IDLE_CONTENDED_S:
            self._ticked_at = now
            self.tick(now)

    def expects_workers(self, key: SchedulingKey) -> bool:
        """Return whether another node is about to grant a worker for this key, or could."""
        return any(
            not each.is_waiting and each.demand.key == key for each in self.requests.values()
        ) or self._feasibility.fits_on_other_node(key, self._state.now)

    def request_workers(self, now: float) -> None:
        """Request remote workers for the work that has waited too long or cannot run here."""
        if not self.table.has_others():
            return
        demands = self._demands(now)
        if not demands:
            return
        self.load_report(now)
        self._return_unneeded(demands)
        demands = self._serve_consumers(demands, now)
        expected = Counter(
            each.demand.name
            for each in self.requests.values()
            if not each.is_waiting or self._has_room(each.node, each.demand)
        )
        queued: set[Hashable] = set()
        for demand in demands:
            count = demand.count - expected[demand.name]
            if count > 0 and (count := self._ask_free_nodes(demand, count, now)):
                if (kind := (demand.kind, demand.key.where)) not in queued:
                    self._queue_at_busy_nodes(demand, count, now)
                queued.add(kind)

    def _serve_consumers(self, demands: list[_Demand], now: float) -> list[_Demand]:
        """Return remote workers for consumers under other keys; return the demands that remain.

        A remote worker stays with its key while that has tasks, so the priority in this node's
        scheduling pass does not reach it.
        """
        yielding = self._yielding = {key: at for key, at in self._yielding.items() if now < at}
        for demand in demands:
            waited_s = now - self._waiting_since[demand.name]
            if demand.stage and waited_s % _CONSUMERS_TERM_S > _STARVED_S:
                for worker in self._producers_in_the_way(demand):
                    yielding[worker.scheduling_key] = now + _STARVED_S
                    self._withdraw(lambda each: each.name in yielding)
                    self.on_revoke(worker.process)
        return [demand for demand in demands if demand.name not in yielding]

    def _producers_in_the_way(self, demand: _Demand) -> list[WorkerState]:
        """Return the remote workers of earlier stages without which the demand would fit."""
        queues, needs, count = self._state.queues.by_key, Counter(demand.placement), demand.count
        request = demand.key.where.request(demand.placement)
        rows = {n: row for n, row in self.nodes.items() if request.may_run_on(self.table, n)}
        free = {node: Counter(row.available) for node, row in rows.items()}
        held: dict[bytes, list[WorkerState]] = {}
        found: list[WorkerState] = []
        for worker in self.remote_workers.values():
            key, node = worker.scheduling_key, worker.grantor or b""
            if not (count and key and node in free and key.env == demand.key.env):
                continue
            is_earlier = queues.get(key) and queues[key][0].stage < demand.stage
            if is_earlier and not worker.blocked and key.amounts.keys() & (needs - free[node]):
                held.setdefault(node, []).append(worker)
                free[node].update(key.amounts)
                if not needs - free[node]:
                    free[node].subtract(needs)
                    found += held.pop(node)
                    count -= 1
        return found

    def _has_room(self, node: bytes, demand: _Demand) -> bool:
        return node in self.table.rows and self.table.fits_now(node, demand.placement)

    def _demands(self, now: float) -> list[_Demand]:
        """Return the demands of the waiting tasks and actors, with those of recoveries first."""
        state = self._state
        before = self._waiting_since
        self._waiting_since = {}
        demands: list[_Demand] = []
        starved: list[SchedulingKey] = []
        dropped_preferences = False
        # A task frees its CPU soon, whereas an actor keeps it.
        cpu_frees_soon = any(
            worker.pooled and worker.outstanding and not worker.blocked and worker.grantor is None
            for worker in state.workers.values()
        )
        for key in state.queues.next_keys():
            since = self._waiting_since[key] = before.get(key, now)
            waited_s = now - since
            may_run_here = self._feasibility.may_run_here(key.where, key.amounts)
            if self._waits_here(key, may_run_here, waited_s, now):
                continue
            if self._is_starved(key, waited_s):
                starved.append(key)
            elif may_run_here or self._feasibility.is_feasible(key):  # Else a node must join first.
                if key.is_recovery and waited_s > _RECOVERY_WAIT_S:
                    may_run_here = False
                demand = _Demand(key, key.amounts, self._useful_workers(key, now), may_run_here)
                demand.must_leave = _must_leave(key.is_recovery, cpu_frees_soon, waited_s)
                demand.stage = state.queues.by_key[key][-1].stage
                demands.append(demand)
        for request in state.worker_requests:
            if request.is_remote:
                continue
            since = self._waiting_since[request.actor] = before.get(request.actor, now)
            waited_s = now - since
            if waited_s < _BEST_FIT_S and self._awaits_bundle(request):
                continue
            if self._is_actor_starved(request, waited_s):
                request.where = request.where.without_preferences()
                dropped_preferences = True
            if (wanted := self._demand_of(request, waited_s)) is not None:
                wanted.must_leave = _must_leave(request.is_recovery, cpu_frees_soon, waited_s)
                demands.append(wanted)
        for key in starved:
            self._drop_preferences(key)
        demands.sort(key=lambda demand: (not demand.key.is_recovery, -demand.stage))
        if starved or dropped_preferences:
            # They may fit on this node, and no other event is certain to trigger a pass.
            self._schedule()
        return demands

    def _waits_here(
        self, key: SchedulingKey, may_run_here: bool, waited_s: float, now: float
    ) -> bool:
        """Return whether the tasks with this key have no use for a remote worker yet."""
        if may_run_here and (waited_s < SPILL_AFTER_S or self._feasibility.fits_here(key)):
            return True  # A local worker will be free, or will have started, in a moment.
        if key.throttle == TRIAL and self._state.has_running_trial(key):
            return True
        return may_run_here and self.stays_local(key, now)

    def _useful_workers(self, key: SchedulingKey, now: float) -> int:
        """Return the number of workers that the queued tasks with this key would keep busy."""
        count = self._state.queues.counts[key]
        useful = min(count, -int(-count * self._task_us(key, now) // _WORK_PER_WORKER_US))
        if useful > _REQUESTS_MAX:
            knobs.reached("_REQUESTS_MAX")
        return max(1, min(useful, _REQUESTS_MAX))

    def _awaits_bundle(self, request: WorkerRequest) -> bool:
        """Return whether the node of an actor's best-fitting bundle has yet to report it open."""
        where = request.where
        row = self.table.rows.get(where.node) if where.group else None
        is_remote = row is not None and row.state == ALIVE and row.node != self.table.own
        return is_remote and not self.table.fits_ever(where.node, request.needs)

    def _demand_of(self, request: WorkerRequest, waited_s: float) -> _Demand | None:
        if self._feasibility.request_fits_here(request):
            return None
        placement = dict(request.placement)
        for name, units in request.resources.items():
            placement[name] = max(units, placement.get(name, 0))
        key = SchedulingKey(request.resources, request.env, request.where)
        may_run_here = self._feasibility.may_run_here(request.where, placement)
        if may_run_here and waited_s < SPILL_AFTER_S:
            return None
        if not may_run_here and not self._feasibility.is_feasible(
            SchedulingKey(placement, request.env, request.where)
        ):
            return None
        return _Demand(key, placement, 1, may_run_here, request)

    def _is_actor_starved(self, request: WorkerRequest, waited_s: float) -> bool:
        return (
            waited_s > _STARVED_S
            and request.where is not request.where.without_preferences()
            and not self._awaits_worker(request.where, request.env, waited_s)
        )

    def _is_starved(self, key: SchedulingKey, waited_s: float) -> bool:
        where = key.where
        return (
            where is not where.without_preferences()
            and waited_s > _STARVED_S
            # Work assigned by SPREAD keeps its node for as long as that node makes progress.
            and (where.for_locality or not self._state.running.get(key))
            and not self._awaits_worker(where, key.env, waited_s)
        )

    def _awaits_worker(self, where: NodeConstraints, env: Environment, waited_s: float) -> bool:
        """Return whether the preferred node has room, and is only starting a worker."""
        if not preload_of(dict(env)) and (where.for_locality or waited_s > _WORKER_START_S):
            return False
        if where.group and where.node and not where.for_locality and waited_s < _BEST_FIT_S:
            return True
        if self._state.forking.get(env) and where.node == self.table.own:
            return True
        return any(
            not each.is_waiting and (each.demand.key.where, each.demand.key.env) == (where, env)
            for each in self.requests.values()
        )

    def _drop_preferences(self, key: SchedulingKey) -> None:
        """Let the tasks with this key run on any node instead of their preferred one."""
        anywhere = key.with_constraints(key.where.without_preferences())
        for work in self._state.queues.take_all(key):
            work.scheduling_key = anywhere
            self._state.queues.add(work)

    def _return_unneeded(self, demands: list[_Demand]) -> None:
        """Return the idle remote workers whose resources the waiting work could use."""
        waiting_keys = {demand.key for demand in demands}
        target_nodes = {demand.key.where.node for demand in demands}
        for worker in list(self.remote_workers.values()):
            if b"" not in target_nodes and worker.grantor not in target_nodes:
                continue  # The waiting work needs a different node.
            if (
                worker.pooled
                and not worker.outstanding
                and worker.scheduling_key not in waiting_keys
            ):
                self._return_worker(worker)

    def _refusing_nodes(self, now: float) -> set[bytes]:
        return {node for node, until in self._feasibility.refused_until.items() if now < until}

    def _ask_free_nodes(self, demand: _Demand, count: int, now: float) -> int:
        """Request workers from the nodes that have room. Return how many are still missing."""
        table, avoid = self.table, self._refusing_nodes(now)
        request = demand.key.where.request(demand.placement)
        if demand.must_leave or not demand.may_run_here:
            avoid.add(table.own)
        while count > 0 and not avoid.issuperset(table.candidates):
            seed = self._next_request
            node = choose(request, table, seed=seed, now=now, avoid=avoid, free_only=True)
            if node is None or node == table.own or node in avoid:
                break
            # A grantor does not know that a task must run alone. Only this node can hold other
            # tasks back for it.
            would_share_node = (
                demand.may_run_here and demand.key.throttle == ALONE and not table.is_idle(node)
            )
            if would_share_node or not table.fits_now(node, demand.placement):
                avoid.add(node)
                continue
            table.record_sent(node, 0.0, now, demand.placement)
            self._send(_RemoteRequest(node, demand, False), now)
            count -= 1
        return count

    def _queue_at_busy_nodes(self, demand: _Demand, count: int, now: float) -> None:
        """Keep standing requests at up to `count` nodes."""
        table, kind = self.table, demand.kind
        if not (nodes := self._worth_waiting_for(demand, now)):
            return
        count += now - self._waiting_since[demand.name] > _SECOND_CHOICE_S
        asked = {r.node for r in self.requests.values() if r.is_waiting and r.demand.kind == kind}
        avoid = set(table.candidates) - nodes | asked | self._refusing_nodes(now)
        request = demand.key.where.request(demand.placement)
        for _ in range(min(count, len(nodes)) - len(asked & nodes)):
            node = choose(request, table, seed=self._next_request, now=now, avoid=avoid)
            if node is None or node in avoid:
                return
            self._send(_RemoteRequest(node, demand, True), now)
            avoid.add(node)

    def _worth_waiting_for(self, demand: _Demand, now: float) -> set[bytes]:
        table, key = self.table, demand.key
        nodes = [key.where.node] if key.where.node in table.candidates else table.candidates
        if demand.may_run_here:
            if key.throttle or now - self._waiting_since[demand.name] < _REFUSAL_BACKOFF_S:
                return set()
            # A job gains nothing by taking a node from itself, if it will get a turn here.
            own = {job_of(key.env)} if table.fits_soon(table.own, demand.placement) else set()
            nodes = [node for node in nodes if not own.issuperset(table.rows[node].jobs)]
        request = key.where.request(demand.placement)
        able = {node for node in nodes if node != table.own and request.may_run_on(table, node)}
        if key.where.node and not able and not demand.may_run_here:
            able = set(table.candidates) - {table.own}  # choose() decides if another will do.
        if key.is_recovery:
            return able  # It may overcommit.
        return {node for node in able if table.fits_soon(node, demand.placement)} or able

    def request_successor(self, request: WorkerRequest, node: bytes, dead_worker: bytes) -> None:
        """Ask for the resources that another node has kept for a restarting actor."""
        key = SchedulingKey(request.resources, request.env, request.where)
        demand = _Demand(key, request.resources, 1, False, request)
        self._send(_RemoteRequest(node, demand, False), self._state.now, dead_worker)

    def _send(self, request: _RemoteRequest, now: float, replaces: bytes | None = None) -> None:
        number, self._next_request = self._next_request, self._next_request + 1
        self.requests[number], demand = request, request.demand
        queued_s = now - self._claims.queued_at(demand.key)
        self._state.commands.append(
            RequestRemoteWorker(
                request.node,
                number,
                dict(demand.placement),
                dict(demand.key.amounts),
                demand.key.env,
                for_actor=demand.request is not None,
                may_wait=request.is_waiting or not demand.may_run_here,
                is_recovery=demand.key.is_recovery,
                is_standing=request.is_waiting,
                replaces=replaces,
                queued_s=max(0.0, queued_s) if isfinite(queued_s) else None,
                is_awaited=demand.request is not None and demand.request.demand.is_awaited,
            )
        )

    def _withdraw(self, predicate: Callable[[_Demand], bool]) -> None:
        """Withdraw the standing requests whose demands match the predicate."""
        for number, request in list(self.requests.items()):
            if request.is_waiting and predicate(request.demand):
                del self.requests[number]
                self._state.commands.append(WithdrawRequest(request.node, number))

    def _is_wanted(self, demand: _Demand) -> bool:
        if demand.request is None:
            return bool(self._state.queues.counts.get(demand.key))
        # The request of a later incarnation may have other constraints.
        return any(each is demand.request for each in self._state.worker_requests)

    # -- replies ---------------------------------------------------------------------------------

    def on_grant(
        self, node: bytes, number: int, worker: bytes | None, gpu_ids: tuple[str, ...], now: float
    ) -> None:
        """Handle WORKER_GRANTED: start using the granted worker, or back off after a refusal."""
        request = self.requests.get(number)
        if request is None or request.node != node:
            if worker is not None:
                self._state.commands.append(ReturnWorker(worker, node))
            return
        del self.requests[number]
        demand = request.demand
        if worker is None:
            if not request.is_waiting:
                self.table.undo_sent(node, demand.placement)
            self._feasibility.refused_until[node] = now + _REFUSAL_BACKOFF_S
            return
        remote_worker = WorkerState(worker, demand.key.env)
        remote_worker.state = RUNNING
        remote_worker.grantor = node
        remote_worker.gpu_ids = gpu_ids
        remote_worker.round_trip_us = self.round_trip_s(node) * 1e6
        state = self._state
        state.now = now
        state.workers[worker] = self.remote_workers[worker] = remote_worker
        if demand.request is not None:
            remote_worker.pooled = False
            if self._is_wanted(demand):
                state.cancel_request(demand.request.actor)
                state.commands.append(WorkerAssigned(demand.request.actor, worker, None))
                if demand.request.actor in self._claims.by_name:
                    self._schedule()
            else:
                # The actor has found a local worker meanwhile, or has ended.
                self._return_worker(remote_worker)
            return
        remote_worker.scheduling_key = demand.key
        remote_worker.idle_since = now
        sharing = sum(each.pooled and each.grantor == node for each in self.remote_workers.values())
        remote_worker.window_bytes = _IN_FLIGHT_WINDOWS * WINDOW_BYTES / sharing
        state.running.setdefault(demand.key, OrderedDict())[worker] = remote_worker
        if ends_with(remote_worker.env) in state.ended_jobs and not state.queues.task_count:
            self._return_worker(remote_worker)
        self._schedule()
        if not remote_worker.outstanding and worker in self.remote_workers:
            self._work_stealing.tick(now)

    def take_over(self, worker: bytes, grantor: bytes, env: Environment) -> None:
        """Take over a remote worker that a dead node had leased for an actor."""
        remote_worker = WorkerState(worker, env)
        remote_worker.state, remote_worker.grantor, remote_worker.pooled = RUNNING, grantor, False
        self._state.workers[worker] = self.remote_workers[worker] = remote_worker

    # -- returning workers -----------------------------------------------------------------------

    def worker_drained(self, worker: WorkerState) -> None:
        """Handle a drained remote worker: keep it briefly for more work, unless it must be
        returned.
        """
        worker.blocked = False
        worker.idle_since = self._state.now
        if worker.retiring or worker.is_revoked:
            self._return_worker(worker)
        elif worker.scheduling_key is not None:
            self._state.running[worker.scheduling_key].move_to_end(worker.process, last=False)

    def on_revoke(self, process: bytes, *, if_idle: bool = False) -> None:
        """Handle REVOKE_WORKER: return a worker after its current task, or with `if_idle` only if
        idle.
        """
        worker = self.remote_workers.get(process)
        if worker is None:
            return  # The revocation has crossed this node's RETURN_WORKER.
        if not worker.pooled:
            if not if_idle:
                self._state.commands.append(MoveActors(process))
            return
        if if_idle and worker.outstanding:
            return
        worker.is_revoked = True
        if not worker.outstanding:
            self._return_worker(worker)
        elif not worker.is_being_stolen_from:
            self._work_stealing.steal_rest(worker)

    def tick(self, now: float) -> None:
        """Return the remote workers that have been idle for too long.

        Also fail the work that waits for a partitioned node that has since been declared dead.
        """
        if any(not self.is_partitioned(node) for node in self._partitioned):
            self._partitioned = set(filter(self.is_partitioned, self._partitioned))
            self._fail_unschedulable()
        idle = [
            each for each in self.remote_workers.values() if each.pooled and not each.outstanding
        ]
        if not idle:
            return
        others_wait = any(row.queue_tasks for row in self.nodes.values())
        for worker in idle:
            if now - worker.idle_since > (_IDLE_CONTENDED_S if others_wait else _IDLE_S):
                self._return_worker(worker)

    def sweep(self, now: float) -> None:
        """Update the windows, the load table and the standing requests, a few times a second."""
        self.table.expire_sent(now)
        self._withdraw(lambda demand: not self._is_wanted(demand))
        workers = [each for each in self.remote_workers.values() if each.pooled]
        nodes = Counter(each.grantor or b"" for each in workers)
        measured = {node: self.round_trip_s(node) for node in nodes}
        for worker in workers:
            worker.round_trip_us = measured[worker.grantor or b""] * 1e6
            worker.window_bytes = _IN_FLIGHT_WINDOWS * WINDOW_BYTES / nodes[worker.grantor or b""]

    def job_ended(self, job: str) -> None:
        """Return the remote workers of an ended job, each as soon as it is idle."""
        for worker in list(self.remote_workers.values()):
            if worker.pooled and ends_with(worker.env) == job:
                worker.retiring = True
                if not worker.outstanding:
                    self._return_worker(worker)

    def _return_worker(self, worker: WorkerState) -> None:
        if worker.blameless:
            return  # The worker is being killed, and its node will report the death.
        state = self._state
        self.forget(worker.process)
        del state.workers[worker.process]
        state.remove_running(worker)
        worker.scheduling_key = None
        assert worker.grantor is not None
        # A worker with max_calls must exit, because its next user would count the calls from zero.
        spent = worker.retiring or bool(worker.calls)
        state.commands.append(ReturnWorker(worker.process, worker.grantor, spent))

    def forget(self, process: bytes) -> None:
        self.remote_workers.pop(process, None)

    def check(self) -> None:
        self.table.check()
        self.groups.check()
        workers = self._state.workers
        assert self.remote_workers.keys() == {
            each.process for each in workers.values() if each.grantor is not None
        }
        for worker in self.remote_workers.values():
            assert worker.grant is None, "a remote worker has a local resource grant"
            assert worker.state == RUNNING
            if worker.is_revoked and worker.pooled:
                assert worker.outstanding or worker.blameless, (
                    "a revoked worker is idle and not returned"
                )
