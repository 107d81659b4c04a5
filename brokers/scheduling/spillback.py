"""The requester side of spillback: runs this node's tasks and actors on other nodes' workers.

If work has waited here for a moment or cannot run here, this node requests a worker from another
node. The scheduler then dispatches ranges to that remote worker as to a local one. The grantor
accounts for the resources and relays the messages (remote_grants.py).

Unlike in Ray, a task never moves into another node's queue; it moves only when a worker is free for
it. So the loss of a node affects only the tasks that had been dispatched to its workers. Retries,
cancellation and work stealing need no second code path either.

All knowledge of other nodes comes from the load table. See section 4.2.2 of the Ray paper (OSDI
2018).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from zray.protocol.limits import BATCH_TASKS

from ..processes.jobs import Environment, ends_with
from ..resources.load_table import ALIVE, DRAINING, NodeLoad, estimate_wait_us
from ..resources.node_selection import DEFAULT, MOVE_US, SPREAD, Locality, Where, choose
from .feasibility import Places
from .group_states import GroupStates
from .state import Books
from .types import (
    ALONE,
    RUNNING,
    SHORT_US,
    TRIAL,
    Borrow,
    Claim,
    Claimed,
    ClaimRefused,
    GiveBack,
    MoveActors,
    Range,
    Shape,
    TaskClass,
    Unschedulable,
    WorkerState,
)
from .work_stealing import Rebalancing

PATIENCE_S = 0.005
"""Work that has waited this long for a local worker may spill to another node."""
_REFUSED_S = 0.02
"""The backoff before a node that has refused a request is asked again."""
_IDLE_S, _IDLE_IN_NEED_S = 0.2, 0.005
"""An idle remote worker is returned after this time. The shorter time applies if any node has
queued tasks."""
_STARVED_S = 0.25
"""Work that has waited this long for a preferred node may run on any node. Work that has waited
this long here no longer prefers this node."""
_HELD_S = 2.0
"""Recovery work that has waited this long for local resources may queue at another node. The holder
of the resources there may be blocked on it, which permits overcommit."""
_WORTH_US = 10_000.0
"""The amount of queued work that justifies one more remote worker."""
_TINY_US = 50.0
"""A task shorter than this stays local, because its messages would cost more than the task."""
_MESSAGE_BYTES = 12_000
"""Each this many bytes of arguments add _TINY_TASK_US to the cost of sending a task away."""
_DEARER_MAX = 8
"""The limit on that cost factor. It bounds how long an unexpectedly long task keeps other tasks on
this node."""
_STALLED_S = 0.01
"""A worker that has not reported for this long is running a long task."""
_STREAM_S = 0.02
"""Batches that follow each other within this time form a stream."""
_ASK_MAX = 64
"""The limit on outstanding worker requests for one scheduling key."""


@dataclass(slots=True)
class _Request:
    node: bytes
    need: _Need
    patient: bool


@dataclass(slots=True)
class _Need:
    """The demand of a scheduling key or of an actor for remote workers."""

    shape: Shape
    placement: dict[str, int]
    count: int
    here: bool
    """The work could run on this node if the node were idle."""
    actor: bytes | None = None
    leaves: bool = False
    """Waiting for a local worker is futile, so node selection skips this node."""


class Borrowing:
    """The remote workers of one node, and its outstanding requests for more.

    Args:
        work_stealing: steals tasks for an idle remote worker, and from a revoked one.
        schedule: runs a scheduling pass.
    """

    def __init__(
        self,
        state: Books,
        feasibility: Places,
        groups: GroupStates,
        *,
        rebalancing: Rebalancing,
        pump: Callable[[], None],
    ) -> None:
        self._books = state
        self._places = feasibility
        self._rebalancing = rebalancing
        self._pump = pump
        self.table = feasibility.table
        self.borrowed: dict[bytes, WorkerState] = {}
        self.requests: dict[int, _Request] = {}
        self.groups = groups
        self.in_cluster = False
        """Other nodes may join, so work that cannot run here may wait for them."""
        self.is_cut_off: Callable[[bytes], bool] = lambda _node: False
        """Returns whether a node is alive but has no link to this node. Set in a cluster."""
        self._cut_off: set[bytes] = set()
        """The partitioned nodes that queued work may be waiting for."""
        self._waiting_since: dict[Shape | bytes, float] = {}
        self._next = 1
        self._dealt = 0
        self._whole = 0
        """The number of SPREAD batches that went to a single node undivided."""
        self._stream: tuple[TaskClass | None, float, int] = None, 0.0, 0
        """The last SPREAD batch: its task class, its time, and the number of tasks of that class
        since the last pause."""
        self.incarnation = 0
        """This node's incarnation, once it has joined the GCS. It orders the load reports across
        restarts."""
        self._revision = 0
        self.report(0.0)

    # -- load reports and membership -------------------------------------------------------------

    def report(self, now: float) -> NodeLoad:
        """Return a new load report of this node, and enter it into the load table."""
        self._revision += 1
        state = self._books
        row = NodeLoad(
            self.table.own,
            self.incarnation,
            self._revision,
            state.resources.offered_total,
            state.resources.offered,
            self._places.labels,
            state.queues.task_count,
            int(min(1e12, self._wait_us(now))),
            state=ALIVE if state.takes_work else DRAINING,
        )
        self.table.changed_here(row)
        return row

    def _wait_us(self, now: float) -> float:
        state = self._books
        queued_us = 0.0
        for key in state.queues.shapes_waiting():
            if self._places.may_run_here(key.where, key.amounts):
                queued_us += state.queues.counts[key] * self._task_us(key, now)
        if not queued_us:
            return 0.0
        busy = [
            max(worker.backlog_us, (now - worker.reported) * 1e6)
            for worker in state.workers.values()
            if worker.outstanding and worker.grant is not None and not worker.blocked
        ]
        cpus = max(1, state.resources.total.get("CPU", 0) // 10_000)
        return estimate_wait_us(queued_us, busy + [0.0] * (cpus - len(busy)))

    def _task_us(self, key: Shape, now: float) -> float:
        """Return the duration of a task with this key: the estimate, or the age of a longer running
        task.
        """
        estimate_us = self._books.queues.by_shape[key][0].task_class.estimate_us
        for worker in self._books.running.get(key, {}).values():
            if worker.outstanding and not worker.blocked and now - worker.reported > PATIENCE_S:
                estimate_us = max(estimate_us, (now - worker.reported) * 1e6)
        return estimate_us

    def stays(self, key: Shape, now: float) -> bool:
        """Return whether the tasks with this key are too short to be worth sending to another node.

        That is so if a task costs less than its messages, or if the function has not been measured
        yet, as long as the local workers make progress. The test uses the minimum duration: on busy
        CPUs the mean grows with the other load, and spilling would only add to that load.
        """
        work = self._books.queues.by_shape[key][0]
        task_class = work.task_class
        cost_factor = min(1 + len(work.payload) / work.count / _MESSAGE_BYTES, _DEARER_MAX)
        is_long = (
            task_class.least_us >= _TINY_US * cost_factor
            or task_class.estimate_us >= SHORT_US * cost_factor
        )
        if task_class.has_run and is_long:
            return False
        return self._places.may_run_here(key.where, key.amounts) and any(
            worker.lender is None
            and worker.outstanding
            and not worker.blocked
            and now - worker.reported < _STALLED_S * cost_factor
            for worker in self._books.running.get(key, {}).values()
        )

    def heard(self, row: NodeLoad) -> None:
        """Apply a load report that came directly from a node. Its first report makes it a
        candidate.
        """
        self.in_cluster = True
        self.table.heard(row)

    def offered(self, row: NodeLoad, now: float) -> None:
        """Handle OFFER: end the backoff for a node that has free workers, and request some if
        needed.
        """
        self._places.refused_until.pop(row.node, None)
        self.heard(row)
        self.seek(now)

    def node_lost(self, node: bytes) -> list[bytes]:
        """Forget a lost node. Return its remote workers, whose death the caller must announce."""
        self.table.left(node)
        self._cut_off.add(node)
        self._places.refused_until.pop(node, None)
        self.requests = {
            number: request for number, request in self.requests.items() if request.node != node
        }
        self._drop_hopeless()
        return [worker.process for worker in self.borrowed.values() if worker.lender == node]

    def group_gone(self, group: bytes, reason: str) -> None:
        """Fail the work that waits for a removed placement group."""
        self.groups.is_gone(group, reason)
        self._drop_hopeless()

    def _drop_hopeless(self) -> None:
        state = self._books
        for key in state.queues.shapes_waiting():
            reason = self.why_nowhere(key.where, key.amounts)
            if reason:
                for work in state.queues.take(key):
                    self.refuse(work, reason)
        for request in list(state.claims):
            reason = self.why_nowhere(request.where, request.placement)
            if reason:
                state.claims.remove(request)
                self.refuse_claim(request, reason)

    def refuse(self, work: Range, reason: str) -> None:
        """Fail a range that can never run."""
        client, group = work.task_class.client, self.groups.gone_of(work.shape.where.group)
        for name, items in work.by_name(range(work.low, work.high)):
            refused = Unschedulable(client, work.first, list(items), name, reason, group)
            refused.is_again = work.is_again
            self._books.commands.append(refused)

    def refuse_claim(self, request: Claim, reason: str) -> None:
        """Fail an actor that can never be placed."""
        group = self.groups.gone_of(request.where.group)
        self._books.commands.append(ClaimRefused(request.actor, reason, group))

    @property
    def nodes(self) -> dict[bytes, NodeLoad]:
        """The load reports of the other nodes, by node id."""
        return {node: row for node, row in self.table.rows.items() if node != self.table.own}

    # -- choosing nodes --------------------------------------------------------------------------

    def why_nowhere(self, where: Where, amounts: Mapping[str, int]) -> str:
        """Return why work with these constraints can never run, or "" if it may wait."""
        if where.group and (reason := self.groups.why_gone(where.group)):
            return reason
        if where.node and not where.soft and where.node not in self.table.rows:
            if not self.is_cut_off(where.node):
                return f"it is to run on node {where.node.hex()}, which is not alive"
            self._cut_off.add(where.node)
        if not self.in_cluster and where.rules and not self._places.may_run_here(where, {}):
            return "the node does not have the labels it asks for"
        return ""

    def in_turn(self, where: Where, amounts: Mapping[str, int]) -> Where:
        """Resolve an actor's SPREAD strategy to a soft affinity for the next node in round-robin
        order.
        """
        if where.strategy != SPREAD or not self.table.has_others():
            return where
        self._dealt += 1
        node = choose(where.request(amounts), self.table, seed=self._dealt, now=0.0)
        return where if node is None else replace(where, node=node, soft=True, strategy=DEFAULT)

    def deal(self, work: Range) -> list[Range]:
        """Divide a range with the SPREAD strategy among the nodes, round robin."""
        key = work.shape
        request = key.where.request(key.amounts)
        table = self.table
        nodes = [node for node in table.candidates if request.may_run_on(table, node)]
        if not nodes or not table.has_others():
            return [work]
        count = work.high - work.low
        if self._in_stream(work.task_class, count) and work.task_class.is_quick(count):
            # Keep the batch whole. The next batch goes to the next node.
            nodes = [nodes[self._whole % len(nodes)]]
            self._whole += 1
        parts: list[Range] = []
        low = work.low
        per_node, remainder = divmod(count, len(nodes))
        for step in range(min(count, len(nodes))):
            node = nodes[(self._dealt + step) % len(nodes)]
            high = low + per_node + (step < remainder)
            part = work.tail(low).head(high)
            where = replace(key.where, node=node, soft=True, strategy=DEFAULT)
            part.shape = key.at(where)
            parts.append(part)
            low = high
        self._dealt += count
        return parts

    def _in_stream(self, task_class: TaskClass, count: int) -> bool:
        """Return whether a batch is part of a long stream of batches of the same task class."""
        now, (last, ended, before) = self._books.now, self._stream
        if last is not task_class or now - ended > _STREAM_S:
            before = 0
        self._stream = task_class, now, before + count
        return before >= BATCH_TASKS

    def near_inputs(self, work: Range, locality: Locality, now: float) -> Shape:
        """Return the key for a range with large inputs: it prefers the best node by data
        locality."""
        key, table = work.shape, self.table
        bound = bool(key.where.node) or key.where.strategy == SPREAD
        cheap = locality.fetch_us(table.own) <= MOVE_US
        if bound or cheap or not table.has_others():
            return key
        self.report(now)
        self._dealt += 1
        request = key.where.request(key.amounts)
        node = choose(request, table, locality=locality, seed=self._dealt, now=now)
        if node is None:
            return key
        table.sent(node, (work.high - work.low) * work.task_class.estimate_us, now)
        where = replace(key.where, node=node, soft=True, near=True)
        return key.at(where)

    # -- requesting workers ----------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether work is queued that another node might run."""
        return self.table.has_others() and (
            bool(self._books.claims) or bool(self._books.queues.task_count)
        )

    def seek(self, now: float) -> None:
        """Request remote workers for the work that has waited too long or cannot run here."""
        if not self.table.has_others():
            return
        demands = self._needs(now)
        if not demands:
            return
        self.report(now)
        self._make_way(demands)
        outstanding: dict[Shape, int] = {}
        requested_actors: set[bytes | None] = set()
        for request in self.requests.values():
            if request.need.actor is None:
                key = request.need.shape
                outstanding[key] = outstanding.get(key, 0) + 1
            requested_actors.add(request.need.actor)
        for demand in demands:
            if demand.actor is None:
                self._ask(demand, demand.count - outstanding.get(demand.shape, 0), now)
            elif demand.actor not in requested_actors:
                self._ask(demand, 1, now)

    def _needs(self, now: float) -> list[_Need]:
        state = self._books
        before, self._waiting_since = self._waiting_since, {}
        demands: list[_Need] = []
        starved: list[Shape] = []
        dropped_preferences = False
        # A task frees its CPU soon, whereas an actor keeps it.
        cpu_frees_soon = any(
            worker.pooled and worker.outstanding and not worker.blocked and worker.lender is None
            for worker in state.workers.values()
        )
        for key in state.queues.shapes_waiting():
            since = self._waiting_since[key] = before.get(key, now)
            may_run_here = self._places.may_run_here(key.where, key.amounts)
            if may_run_here and (now - since < PATIENCE_S or self._places.fits_here(key)):
                continue  # A local worker will be free, or will have started, in a moment.
            if key.care == TRIAL and state.is_tried(key):
                continue
            task_us = self._task_us(key, now)
            if may_run_here and self.stays(key, now):
                continue
            if self._is_starved(key, now - since):
                starved.append(key)
                continue
            if not may_run_here and not self._places.could_run(key):
                continue  # The work waits until a suitable node joins.
            if key.was_lost and now - since > _HELD_S:
                may_run_here = False
            count = state.queues.counts[key]
            useful_count = -int(-count * task_us // _WORTH_US)
            count = max(1, min(count, useful_count, _ASK_MAX))
            must_leave = key.was_lost or not cpu_frees_soon or now - since > _STARVED_S
            demands.append(_Need(key, key.amounts, count, may_run_here, leaves=must_leave))
        for worker_request in state.claims:
            if worker_request.is_loan:
                continue
            since = self._waiting_since[worker_request.actor] = before.get(
                worker_request.actor, now
            )
            required = worker_request.where.without_wishes()
            if now - since > _STARVED_S and required is not worker_request.where:
                worker_request.where, dropped_preferences = required, True
            demand = self._need_of(worker_request)
            if demand is None or (demand.here and now - since < PATIENCE_S):
                continue
            if not demand.here and not self._places.could_run(
                Shape(demand.placement, worker_request.env, worker_request.where)
            ):
                continue
            demand.leaves = (
                worker_request.was_lost or not cpu_frees_soon or now - since > _STARVED_S
            )
            demands.append(demand)
        for key in starved:
            self._free_from_node(key)
        demands.sort(key=lambda demand: not demand.shape.was_lost)
        if starved or dropped_preferences:
            # They may fit on this node, and no other event is certain to trigger a pass.
            self._pump()
        return demands

    def _need_of(self, request: Claim) -> _Need | None:
        if self._places.claim_fits_here(request):
            return None
        placement = dict(request.placement)
        for name, units in request.resources.items():
            placement[name] = max(units, placement.get(name, 0))
        key = Shape(request.resources, request.env, request.where)
        may_run_here = self._places.may_run_here(request.where, placement)
        return _Need(key, placement, 1, may_run_here, request.actor)

    def _is_starved(self, key: Shape, waited_s: float) -> bool:
        where = key.where
        return (
            where is not where.without_wishes()
            and waited_s > _STARVED_S
            # Work assigned by SPREAD keeps its node for as long as that node makes progress.
            and (where.near or not self._books.running.get(key))
        )

    def _free_from_node(self, key: Shape) -> None:
        """Let the tasks with this key run on any node instead of their preferred one."""
        anywhere = key.at(key.where.without_wishes())
        for work in self._books.queues.take(key):
            work.shape = anywhere
            self._books.queues.add(work)

    def _make_way(self, demands: list[_Need]) -> None:
        """Return the idle remote workers whose resources the waiting work could use."""
        waiting_keys = {demand.shape for demand in demands}
        target_nodes = {demand.shape.where.node for demand in demands}
        for worker in list(self.borrowed.values()):
            if b"" not in target_nodes and worker.lender not in target_nodes:
                continue  # The waiting work needs a different node.
            if worker.pooled and not worker.outstanding and worker.shape not in waiting_keys:
                self._give_back(worker)

    def _ask(self, demand: _Need, count: int, now: float) -> None:
        table = self.table
        request = demand.shape.where.request(demand.placement)
        avoid = {node for node, until in self._places.refused_until.items() if now < until}
        if demand.leaves:
            avoid.add(table.own)
        while count > 0:
            node = choose(
                request, table, seed=self._next, now=now, avoid=avoid, free_only=demand.here
            )
            if node is None or node == table.own or node in avoid:
                return
            fits = table.fits_now(node, demand.placement)
            # A grantor does not know that a task must run alone. Only this node can hold other
            # tasks back for it.
            would_share_node = (
                demand.here and demand.shape.care == ALONE and not table.is_idle(node)
            )
            if would_share_node or (
                not fits and (demand.here or self._waits_at(node, demand.shape))
            ):
                avoid.add(node)
                continue
            table.sent(node, 0.0, now, demand.placement)
            number, self._next = self._next, self._next + 1
            self.requests[number] = _Request(node, demand, not fits)
            self._books.commands.append(
                Borrow(
                    node,
                    number,
                    dict(demand.placement),
                    dict(demand.shape.amounts),
                    demand.shape.env,
                    demand.actor is not None,
                    not demand.here,
                    demand.shape.was_lost,
                )
            )
            count -= 1

    def _waits_at(self, node: bytes, key: Shape) -> bool:
        return any(
            each.patient and each.node == node and each.need.shape.was_lost == key.was_lost
            for each in self.requests.values()
        )

    # -- replies ---------------------------------------------------------------------------------

    def lent(
        self, node: bytes, number: int, worker: bytes | None, gpu_ids: tuple[str, ...], now: float
    ) -> None:
        """Handle WORKER_GRANTED: start using the granted worker, or back off after a refusal."""
        request = self.requests.get(number)
        if request is None or request.node != node:
            if worker is not None:
                self._books.commands.append(GiveBack(worker, node))
            return
        del self.requests[number]
        demand = request.need
        if worker is None:
            self.table.taken_back(node, demand.placement)
            self._places.refused_until[node] = now + _REFUSED_S
            return
        remote_worker = WorkerState(worker, demand.shape.env)
        remote_worker.state = RUNNING
        remote_worker.lender = node
        remote_worker.gpu_ids = gpu_ids
        state = self._books
        state.now = now
        state.workers[worker] = self.borrowed[worker] = remote_worker
        if demand.actor is not None:
            remote_worker.pooled = False
            if state.withdraw(demand.actor):
                state.commands.append(Claimed(demand.actor, worker, None))
            else:
                # The actor has found a local worker meanwhile, or has ended.
                self._give_back(remote_worker)
            return
        remote_worker.shape = demand.shape
        remote_worker.idle_since = now
        state.running.setdefault(demand.shape, {})[worker] = remote_worker
        if ends_with(remote_worker.env) in state.ended_jobs and not state.queues.task_count:
            self._give_back(remote_worker)
        self._pump()
        if not remote_worker.outstanding and worker in self.borrowed:
            self._rebalancing.run(now)

    def adopt(self, worker: bytes, grantor: bytes, env: Environment) -> None:
        """Take over a remote worker that a dead node had leased for an actor."""
        remote_worker = WorkerState(worker, env)
        remote_worker.state, remote_worker.lender, remote_worker.pooled = RUNNING, grantor, False
        self._books.workers[worker] = self.borrowed[worker] = remote_worker

    # -- returning workers -----------------------------------------------------------------------

    def idle(self, worker: WorkerState) -> None:
        """Handle a drained remote worker: keep it briefly for more work, unless it must be
        returned.
        """
        worker.blocked = False
        worker.idle_since = self._books.now
        if worker.retiring or worker.recalled:
            self._give_back(worker)

    def want_back(self, process: bytes, *, if_idle: bool = False) -> None:
        """Handle REVOKE_WORKER: return a worker after its current task, or with `if_idle` only if
        idle.
        """
        worker = self.borrowed.get(process)
        if worker is None:
            return  # The revocation has crossed this node's RETURN_WORKER.
        if not worker.pooled:
            if not if_idle:
                self._books.commands.append(MoveActors(process))
            return
        if if_idle and worker.outstanding:
            return
        worker.recalled = True
        if not worker.outstanding:
            self._give_back(worker)
        elif not worker.reclaiming:
            self._rebalancing.reclaim_rest(worker)

    def sweep(self, now: float) -> None:
        """Return the remote workers that have been idle for too long.

        Also fail the work that waits for a partitioned node that has since been declared dead.
        """
        if any(not self.is_cut_off(node) for node in self._cut_off):
            self._cut_off = set(filter(self.is_cut_off, self._cut_off))
            self._drop_hopeless()
        idle = [each for each in self.borrowed.values() if each.pooled and not each.outstanding]
        if not idle:
            return
        others_wait = any(row.queue_tasks for row in self.nodes.values())
        for worker in idle:
            if now - worker.idle_since > (_IDLE_IN_NEED_S if others_wait else _IDLE_S):
                self._give_back(worker)

    def job_ended(self, job: str) -> None:
        """Return the remote workers of an ended job, each as soon as it is idle."""
        for worker in list(self.borrowed.values()):
            if worker.pooled and ends_with(worker.env) == job:
                worker.retiring = True
                if not worker.outstanding:
                    self._give_back(worker)

    def _give_back(self, worker: WorkerState) -> None:
        if worker.blameless:
            return  # The worker is being killed, and its node will report the death.
        state = self._books
        self.forget(worker.process)
        del state.workers[worker.process]
        if worker.shape is not None:
            state.running.get(worker.shape, {}).pop(worker.process, None)
            worker.shape = None
        assert worker.lender is not None
        # A worker with max_calls must exit, because its next user would count the calls from zero.
        spent = worker.retiring or bool(worker.calls)
        state.commands.append(GiveBack(worker.process, worker.lender, spent))

    def forget(self, process: bytes) -> None:
        self.borrowed.pop(process, None)

    def check(self) -> None:
        self.table.check()
        self.groups.check()
        workers = self._books.workers
        assert self.borrowed.keys() == {
            each.process for each in workers.values() if each.lender is not None
        }
        for worker in self.borrowed.values():
            assert worker.grant is None, "a remote worker has a local resource grant"
            assert worker.state == RUNNING
            if worker.recalled and worker.pooled:
                assert worker.outstanding or worker.blameless, (
                    "a revoked worker is idle and not returned"
                )
