"""A discrete-event performance model of the real Scheduler on many nodes.

Each node runs a real Scheduler, including spillback and idle offers. Workers consume virtual time,
and the network adds latency and is FIFO for each pair of nodes. The model records where each task
ran and how long it waited. It compares three placement policies: zray's bottom-up scheduling,
random placement, and a central scheduler with a service time per decision. It injects no faults.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from zray.brokers.gcs.load_reports import spacing_s, sustained_spacing_s
from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.load_table import NodeLoad
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling.scheduler import Scheduler
from zray.brokers.scheduling.types import (
    Command,
    Fork,
    GrantWorker,
    Offer,
    ProbeWorker,
    Range,
    RequestRemoteWorker,
    ReturnWorker,
    Run,
)
from zray.protocol import messages, peer_messages
from zray.protocol.ids import node_of
from zray.protocol.rows import Batch, Report
from zray.protocol.units import CPU, RESOURCE_UNITS

BOTTOM_UP, RANDOM, CENTRAL = "bottom-up", "random", "central"
ROW_BYTES = 150
"""The serialized size of one row of the load table."""

_TICK_S = 0.005
_SPILLBACK_INTERVAL_S = 0.001
"""The minimum interval between spillback checks. A real node checks in every loop iteration."""
_FORK_S = 0.003


@dataclass(frozen=True)
class Load:
    """The workload.

    Args:
        task_us: task durations; batch n uses the one at index n modulo their count.
        batch_us: the work per batch. A batch has between 1 and 64 tasks.
        per_slot: the offered load, as a fraction of the cluster's capacity.
        hot: the fraction of nodes that submit tasks.
        seconds: the virtual time during which batches are submitted.
    """

    task_us: tuple[int, ...] = (1000,)
    batch_us: int = 16_000
    per_slot: float = 0.8
    hot: float = 1.0
    seconds: float = 1.0

    def count(self, kind: type) -> int:
        """Return the number of tasks in a batch of this kind."""
        return max(1, min(64, self.batch_us // self.task_us[kind]))

    def mean_task_us(self) -> float:
        """Return the mean duration of all tasks."""
        kinds = range(len(self.task_us))
        work = sum(self.count(kind) * self.task_us[kind] for kind in kinds)
        return work / sum(self.count(kind) for kind in kinds)


@dataclass(frozen=True)
class Costs:
    """The CPU cost of scheduling, in microseconds.

    Args:
        central_us: per batch, at the central scheduler.
        local_us: per task, for the bookkeeping of any scheduler.
        look_us: per spillback check of a node with queued tasks.
        loan_us: per worker request, at the node that receives it.
        message_us: per message between nodes, at both ends.
    """

    central_us: float = 0.0
    local_us: float = 0.0
    look_us: float = 0.0
    loan_us: float = 0.0
    message_us: float = 0.0


@dataclass
class RunStats:
    """The statistics of one run.

    Args:
        submitted: the number of submitted tasks.
        done: the number of finished tasks.
        done_in_time: the number of tasks that finished during the submission period.
        seconds: the virtual time at which the last task finished.
        delays_ms: the time from submission to start, for a sample of tasks.
        moved: the number of tasks that ran on a node other than the one that queued them.
        received: by node, the number of tasks that it ran for other nodes.
        granted: by node, the number of worker leases that it granted to other nodes.
    """

    submitted: int = 0
    done: int = 0
    done_in_time: int = 0
    seconds: float = 0.0
    delays_ms: list[float] = field(default_factory=list)
    moved: int = 0
    received: dict[bytes, int] = field(default_factory=dict)
    granted: dict[bytes, int] = field(default_factory=dict)

    def delay_ms(self, share: float) -> float:
        """Return a quantile of the scheduling delay."""
        ordered = sorted(self.delays_ms)
        return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


class SimWorker:
    """A worker that runs its tasks sequentially in virtual time."""

    def __init__(self, node: ClusterNode, process: bytes) -> None:
        self.node = node
        self.process = process
        self.queue: deque[tuple[Range, int, int]] = deque()
        self.busy = False

    def run(self, work: Range, low: int, high: int) -> None:
        self.queue.append((work, low, high))
        if not self.busy:
            self._begin()

    def _begin(self) -> None:
        """Run tasks until the next progress report: about 2 ms of work, or one longer task."""
        cluster = self.node.cluster
        work, low, high = self.queue[0]
        task_s = cluster.task_s(work)
        count = max(1, min(high - low, int(0.002 / task_s)))
        self.busy = True
        cluster.began(self.node, work, count, task_s)
        self.queue[0] = (work, low + count, high)
        if low + count >= high:
            self.queue.popleft()
        cluster.after(count * task_s, lambda: self._ended(work, low, low + count, task_s))

    def _ended(self, work: Range, low: int, high: int, task_s: float) -> None:
        self.busy = False
        self.node.cluster.ended(self.node, work, high - low)
        report = [work.task_class.client, work.first, low, high, int((high - low) * task_s * 1e6)]
        if self.queue:
            self._begin()
        self._report(
            lambda node: node.scheduler.finished(self.process, [Report(*report)], node.cluster.now)
        )

    def reclaim(self, count: int | None) -> None:
        """Return unstarted tasks from the tail of the queue, for work stealing."""
        left = 10**9 if count is None else count
        rows: list[list[Any]] = []
        while self.queue and left > 0:
            work, low, high = self.queue.pop()
            keep = max(low, high - left)
            if keep > low:
                self.queue.append((work, low, keep))
            left -= high - keep
            rows.insert(0, [work.task_class.client, work.first, keep, high])
        self._report(lambda node: node.scheduler.reclaimed(self.process, rows))

    def _report(self, handler: Callable[[ClusterNode], None]) -> None:
        """Report to the node that leases this worker, or else to its own node."""
        lease = self.node.scheduler.remote_grants.leases.get(self.process)
        if lease is None:
            handler(self.node)
            self.node.settle()
        else:
            self.node.send(lease.requester, handler)


class ClusterNode:
    """A real Scheduler and a model of the node process around it."""

    def __init__(self, cluster: Cluster, number: int, cpus: int) -> None:
        self.cluster = cluster
        self.id = number.to_bytes(4, "big") + bytes(4)
        self.resources = ResourceSet({CPU: cpus * RESOURCE_UNITS})
        self.scheduler = Scheduler(self.resources, pool_size=cpus, node=self.id)
        self.workers: dict[bytes, SimWorker] = {}
        self.checked_at = -1.0
        self.tick_at = float("inf")
        self.free_at = 0.0
        self.done = 0
        self.scheduler.start_pool()
        for worker in self.perform():
            self.scheduler.worker_ready(worker)
        self.perform()

    def row(self) -> NodeLoad:
        """Return this node's current row of the load table."""
        return self.scheduler.spillback.load_report(self.cluster.now)

    # -- tasks -----------------------------------------------------------------------------------

    def submit(self, number: int, first: int, count: int) -> None:
        """Submit a batch from a local driver. The node queues it after its earlier work."""
        self.when_free(
            count * self.cluster.costs.local_us, lambda: self.enqueue(number, first, count)
        )

    def when_free(self, cost_us: float, action: Callable[[], None]) -> None:
        """Charge CPU time to the node process, and run the action when that time is over."""
        self.spend(cost_us)
        self.cluster.after(self.free_at - self.cluster.now, action)

    def spend(self, cost_us: float) -> None:
        """Keep the node process busy, which delays its later work."""
        self.free_at = max(self.cluster.now, self.free_at) + cost_us * 1e-6

    def enqueue(self, number: int, first: int, count: int) -> None:
        """Queue a batch."""
        scheduler = self.scheduler
        if (self.id, number) not in scheduler.classes:
            spec = [b"f", "f", {CPU: RESOURCE_UNITS}, 1, 3, None, 0, {}, 0]
            scheduler.declare(self.id, number, spec)
            declared = scheduler.classes[(self.id, number)]
            declared.estimate_us, declared.is_measured = self.cluster.load.task_us[number], True
            declared._average_us = declared.estimate_us
        scheduler.state.now = self.cluster.now
        scheduler.submit(self.id, [Batch(number, first, count, 0, count, 0, 3)], [b""])
        self.settle()

    # -- other nodes -----------------------------------------------------------------------------

    def send(self, node: bytes, handler: Callable[[ClusterNode], None]) -> None:
        """Send a message to another node, which handles it in order once it is free."""
        receiver = self.cluster.by_id[node]

        def arrived() -> None:
            receiver.when_free(self.cluster.costs.message_us, heard)

        def heard() -> None:
            handler(receiver)
            receiver.settle()

        self.spend(self.cluster.costs.message_us)
        self.cluster.post(self.id, node, arrived)

    def on_load_table(self, rows: list[NodeLoad]) -> None:
        """Apply a load table that the GCS has published."""
        for row in rows:
            if row.node != self.id:
                self.scheduler.spillback.on_load_report(row)

    # -- after every event -----------------------------------------------------------------------

    def settle(self) -> None:
        """Execute commands, and mirror the hook in brokers/handlers/spillback.py."""
        scheduler, now = self.scheduler, self.cluster.now
        self.perform()
        if self.cluster.policy == BOTTOM_UP and now - self.checked_at >= _SPILLBACK_INTERVAL_S:
            self.checked_at = now
            scheduler.remote_grants.tick(now)
            if scheduler.spillback.needs_tick:
                self.spend(self.cluster.costs.look_us)
            scheduler.spillback.request_workers(now)
            scheduler.idle_offers.tick(now)
            scheduler.spillback.tick(now)
            self.perform()
        self.tick_later()

    def tick_later(self) -> None:
        """Arm the timer for the next deadline of the state machines."""
        scheduler, now = self.scheduler, self.cluster.now
        due = _TICK_S if scheduler.needs_tick() else float("inf")
        if self.cluster.policy == BOTTOM_UP:
            if scheduler.spillback.needs_tick or scheduler.remote_grants.needs_tick:
                due = min(due, _TICK_S)
            due = min(due, max(_SPILLBACK_INTERVAL_S, scheduler.idle_offers.due_s(now)))
        if now + due < self.tick_at - 1e-9:
            self.tick_at = now + due
            self.cluster.after(due, partial(self.tick, self.tick_at))

    def tick(self, at: float) -> None:
        """Handle the timer, unless an earlier deadline has replaced it."""
        if at == self.tick_at:
            self.tick_at = float("inf")
            self.scheduler.tick(self.cluster.now)
            self.settle()

    def perform(self) -> list[bytes]:
        """Execute the scheduler's commands, and return the workers that were started."""
        started: list[bytes] = []
        while self.scheduler.commands:
            for command in self.scheduler.commands.take():
                if isinstance(command, Fork):
                    started += [self._fork() for _ in range(command.count)]
                else:
                    self._execute(command)
        return started

    def _fork(self) -> bytes:
        process = self.id[:4] + (len(self.workers) + 1).to_bytes(4, "big")
        self.workers[process] = SimWorker(self, process)
        self.scheduler.worker_forked(process, ())

        def ready() -> None:
            self.scheduler.worker_ready(process)
            self.settle()

        self.cluster.after(_FORK_S, ready)
        return process

    def _execute(self, command: Command | Notify | Send) -> None:
        match command:
            case Run(worker=process, work=work, low=low, high=high):
                self._send_to_worker(process, lambda worker: worker.run(work, low, high))
            case Notify(process, messages.StealRequest(count)):
                self._send_to_worker(process, lambda worker: worker.reclaim(count))
            case RequestRemoteWorker() | GrantWorker() | ReturnWorker() | Send() | Offer():
                self._execute_spillback(command)
            case _:
                assert isinstance(command, ProbeWorker), command

    def _send_to_worker(self, process: bytes, handler: Callable[[SimWorker], None]) -> None:
        if process in self.workers:
            handler(self.workers[process])
        else:
            self.send(node_of(process), lambda node: handler(node.workers[process]))

    def _execute_spillback(self, command: Command | Send) -> None:
        own, cluster = self.id, self.cluster
        match command:
            case RequestRemoteWorker(
                node=node, request=number, placement=placement, resources=resources
            ):
                may_wait = command.may_wait

                def request_worker(other: ClusterNode) -> None:
                    other.spend(cluster.costs.loan_us)
                    other.scheduler.remote_grants.on_request(
                        own,
                        number,
                        placement,
                        resources,
                        (),
                        for_actor=False,
                        may_wait=may_wait,
                        now=cluster.now,
                    )

                self.send(node, request_worker)
            case GrantWorker(node=node, request=number, worker=granted):
                if granted is not None:
                    cluster.outcome.granted[own] = cluster.outcome.granted.get(own, 0) + 1
                self.send(
                    node,
                    lambda other: other.scheduler.spillback.on_grant(
                        own, number, granted, (), cluster.now
                    ),
                )
            case ReturnWorker(worker=process, grantor=node, spent=spent):
                self.send(
                    node,
                    lambda other: other.scheduler.remote_grants.worker_returned(
                        own, process, spent=spent
                    ),
                )
            case Send(node, peer_messages.RevokeWorker(process, if_idle)):
                self.send(
                    node,
                    lambda other: other.scheduler.spillback.on_revoke(process, if_idle=if_idle),
                )
            case Offer(node=node):
                row = self.row()
                self.send(node, lambda other: other.scheduler.spillback.on_offer(row, cluster.now))


class Cluster:
    """The nodes, network and clock of one run.

    Args:
        count: the number of nodes.
        policy: the placement policy: BOTTOM_UP, RANDOM or CENTRAL.
        load: the workload.
        cpus: the CPUs per node.
        seed: seeds the network latencies and the arrival times.
        costs: the CPU cost of scheduling.
    """

    def __init__(
        self,
        count: int,
        policy: str,
        load: Load,
        *,
        cpus: int = 4,
        seed: int = 1,
        costs: Costs | None = None,
    ) -> None:
        self.policy = policy
        self.load = load
        self.rng = random.Random(seed)
        self.now = 0.0
        self.outcome = RunStats()
        self.costs = costs or Costs()
        self.central_free_at = 0.0
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._batches = 0
        self._submitted: dict[int, float] = {}
        """The submission time of each batch."""
        self._left: dict[int, int] = {}
        """The number of unfinished tasks in each batch."""
        self.nodes: list[ClusterNode] = []
        self.nodes = [ClusterNode(self, number, cpus) for number in range(1, count + 1)]
        self.by_id = {node.id: node for node in self.nodes}
        self.slots = count * cpus
        self._central_queued = [0.0] * count
        self._place = 0
        self._arrivals: dict[tuple[bytes, bytes], float] = {}
        """The latest arrival time for each pair of nodes, which keeps the messages in order."""

    # -- time and network ------------------------------------------------------------------------

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run an action later."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay_s, self._count, action))

    def post(self, sender: bytes, receiver: bytes, action: Callable[[], None]) -> None:
        """Run an action at another node after 0.1 to 0.5 ms, in FIFO order."""
        earliest = self._arrivals.get((sender, receiver), 0.0)
        arrival = max(earliest, self.now + self.rng.uniform(0.0001, 0.0005))
        self._arrivals[sender, receiver] = arrival
        self.after(arrival - self.now, action)

    def run(self) -> RunStats:
        """Run until every task has finished, and return the statistics."""
        kinds = range(len(self.load.task_us))
        mean_count = sum(self.load.count(kind) for kind in kinds) / len(kinds)
        sources = max(1, round(len(self.nodes) * self.load.hot))
        if self.load.seconds:
            for node in self.nodes[:sources]:
                mean_s = mean_count * sources / self.offered_per_s()
                self.after(self.rng.uniform(0, mean_s), self._source(node, mean_s))
        self.publish()
        while self._heap and (self.outcome.done < self.outcome.submitted or self._open()):
            self._step()
        self.outcome.seconds = self.now
        return self.outcome

    def rest(self, seconds: float) -> None:
        """Let time pass after the last task, so that remote workers are returned."""
        until = self.now + seconds
        while self._heap and self._heap[0][0] < until:
            self._step()

    def _step(self) -> None:
        when, _count, action = heapq.heappop(self._heap)
        self.now = when
        action()

    def _open(self) -> bool:
        return self.now < self.load.seconds

    def publish(self) -> None:
        """Publish the load table to every node, at the interval that the real GCS uses."""
        rows = [node.row() for node in self.nodes]
        for node in self.nodes if self.policy == BOTTOM_UP else ():
            node.on_load_table(rows)
            if self._batches:
                node.settle()
        count = len(self.nodes)
        self.after(
            max(spacing_s(count, count * ROW_BYTES), sustained_spacing_s(count)), self.publish
        )

    # -- submitting ------------------------------------------------------------------------------

    def _source(self, node: ClusterNode, mean_s: float) -> Callable[[], None]:
        def submit() -> None:
            if self._open():
                self.submit(node)
                self.after(self.rng.expovariate(1 / mean_s), submit)

        return submit

    def submit(self, node: ClusterNode, count: int | None = None) -> None:
        """Submit a batch at a node, and place it with this run's policy."""
        self._batches += 1
        number = self._batches
        kind = number % len(self.load.task_us)
        count = self.load.count(kind) if count is None else count
        first = number << 16
        self._submitted[number] = self.now
        self._left[number] = count
        self.outcome.submitted += count
        if self.policy == BOTTOM_UP:
            node.submit(kind, first, count)
        elif self.policy == RANDOM:
            other = self.rng.choice(self.nodes)
            self.post(node.id, other.id, lambda: other.submit(kind, first, count))
        else:
            self.post(node.id, b"", lambda: self._decide(kind, first, count))

    def _decide(self, kind: type, first: int, count: int) -> None:
        """Model the central scheduler: wait for its service time, then forward the batch.

        Among up to 64 candidates, it picks the node to which it has sent the least work. It
        receives no completion reports and never moves a task.
        """
        begin = max(self.now, self.central_free_at)
        cost_us = self.costs.central_us + count * self.costs.local_us
        self.central_free_at = begin + cost_us * 1e-6
        self._place = (self._place + 1) % len(self.nodes)
        least = min(
            range(self._place, self._place + min(64, len(self.nodes))),
            key=lambda at: self._central_queued[at % len(self.nodes)],
        ) % len(self.nodes)
        work_us = count * self.load.task_us[kind]
        self._central_queued[least] += work_us
        other = self.nodes[least]

        def placed() -> None:
            self.post(b"", other.id, lambda: other.submit(kind, first, count))

        self.after(self.central_free_at - self.now, placed)

    # -- statistics ------------------------------------------------------------------------------

    def task_s(self, work: Range) -> float:
        """Return the duration of a range's tasks."""
        return self.load.task_us[work.task_class.key[1]] * 1e-6

    def waited_s(self, work: Range) -> float:
        """Return how long ago a range was submitted."""
        return self.now - self._submitted[work.first >> 16]

    def began(self, node: ClusterNode, work: Range, count: int, task_s: float) -> None:
        """Record the scheduling delays of tasks that start one after another."""
        waited = self.waited_s(work)
        delays = self.outcome.delays_ms
        delays += [(waited + step * task_s) * 1e3 for step in range(0, count, max(1, count // 4))]
        if work.task_class.client != node.id:
            self.outcome.moved += count
            received = self.outcome.received
            received[node.id] = received.get(node.id, 0) + count

    def ended(self, node: ClusterNode, work: Range, count: int) -> None:
        """Record that tasks have finished at a node."""
        self.outcome.done += count
        self.outcome.done_in_time += count if self._open() else 0
        self._left[work.first >> 16] -= count
        node.done += count

    def offered_per_s(self) -> float:
        """Return the number of tasks submitted per second."""
        return self.slots * self.load.per_slot / self.load.mean_task_us() * 1e6

    def check(self) -> None:
        """Assert the scheduler invariants, and that every task ran exactly once."""
        for node in self.nodes:
            node.scheduler.check()
        for number, left in self._left.items():
            assert left == 0, f"batch {number}: {left} tasks were lost, or ran twice"
