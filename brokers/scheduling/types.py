"""The scheduler's data types and commands.

A Range is a slice of a submitted batch. Splitting a range copies nothing: the parts share the
payload and differ only in their bounds.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

from msgspec import Struct, field

from zray.protocol import knobs
from zray.protocol.arguments import calls_in, only_calls, task_name
from zray.protocol.limits import (
    TASK_ESTIMATE_US,
    WORKER_BACKLOG_US,
    WORKER_WAKEUP_US,
)
from zray.protocol.specs import TaskSpec

from ..processes.jobs import Environment
from ..resources.bundles import needs_devices
from ..resources.node_resources import Grant, read_request
from ..resources.node_selection import ANYWHERE, NodeConstraints, read_where

SHORT_US = 1_000.0
"""If the mean duration exceeds this, all tasks of the class count as long, however short some are.
"""
_RUN_MIN_US = 100.0
"""The least work that justifies a RUN message, which with its replies costs about as much."""
_QUICK_US, _QUICK_RUN_MIN_US = 10.0, WORKER_WAKEUP_US
"""Tasks shorter than _QUICK_US take no longer than their submission, so one worker keeps up with
the caller. They are dispatched in larger ranges, because waking a second worker would cost more
than it saves."""
_REMOTE_RUN_MIN_US = WORKER_BACKLOG_US / 2
"""The least work for a RUN to a remote worker, which costs all processes together 1 ms."""
_UNUSED_BYTES_MAX = knobs.tunes(2048)
"""A RUN carries this many bytes of other tasks' arguments, because removing them costs more."""
_UNUSED_BYTES_PER_TASK = 64
STARTING, IDLE, RUNNING, LEASED = "STARTING", "IDLE", "RUNNING", "LEASED"
TRIAL, ALONE = "TRIAL", "ALONE"
"""The throttles of a scheduling key: one task of the function at a time, or no other task on the
node."""


class SchedulingKey:
    """The requirements of a task. Tasks with equal keys share a queue and can share a worker.

    Args:
        amounts: the units by resource name that a running task holds.
        env: the worker's environment.
        where: the placement constraints.
        is_recovery: the task has run before and its result was lost. It has priority, and may
            overcommit the resources of blocked tasks, which may be waiting for it.
        throttle: TRIAL until the function's usage has been measured (auto_resources.py), ALONE
            after an OOM kill (oom_policy.py), and otherwise "".
        holder: the id of a function that uses devices and keeps its worker, or b"". Another
            function must not get those devices while its subprocesses run (exiting_workers.py).
    """

    __slots__ = (
        "_hash",
        "_key",
        "amounts",
        "env",
        "family",
        "holder",
        "is_recovery",
        "throttle",
        "where",
    )

    def __init__(
        self,
        amounts: dict[str, int],
        env: Environment,
        where: NodeConstraints = ANYWHERE,
        *,
        is_recovery: bool = False,
        throttle: str = "",
        holder: bytes = b"",
    ) -> None:
        self.amounts = amounts
        self.env = env
        self.where = where
        self.is_recovery = is_recovery
        self.throttle = throttle
        self.holder = holder
        self._key = (tuple(sorted(amounts.items())), env, where, is_recovery, throttle, holder)
        self._hash = hash(self._key)
        self.family = (frozenset(amounts), *self._key[1:])
        """The key without its amounts: the resource names and all other fields."""

    def with_constraints(self, where: NodeConstraints) -> SchedulingKey:
        return self._variant(where, self.throttle, is_recovery=self.is_recovery)

    def for_recovery(self) -> SchedulingKey:
        return self._variant(self.where, self.throttle, is_recovery=True)

    def isolated(self) -> SchedulingKey:
        return self._variant(self.where, ALONE, is_recovery=self.is_recovery)

    def _variant(
        self, where: NodeConstraints, throttle: str, *, is_recovery: bool
    ) -> SchedulingKey:
        return SchedulingKey(
            self.amounts,
            self.env,
            where,
            is_recovery=is_recovery,
            throttle=throttle,
            holder=self.holder,
        )

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SchedulingKey) and other._key == self._key

    def __repr__(self) -> str:
        return f"SchedulingKey({self.amounts}, {dict(self.env)})"


class TaskClass:
    """A client's function with its options and its measured duration."""

    __slots__ = (
        "_average_us",
        "auto_resources",
        "blocked_at",
        "client",
        "estimate_us",
        "failed_nodes",
        "has_names",
        "is_measured",
        "key",
        "max_calls",
        "min_us",
        "name",
        "runs_once",
        "scheduling_key",
        "spec",
        "speculates",
        "where",
    )

    def __init__(self, client: bytes, number: int, row: Sequence[Any]) -> None:
        self.client = client
        self.key = (client, number)
        self.spec = spec = TaskSpec(*row)
        self.name = spec.name
        self.has_names = spec.has_task_names
        """Each task has its own name, so the workers record the events."""
        self.max_calls = spec.max_calls
        self.runs_once = spec.max_retries == 0
        """With max_retries=0, no task may start twice."""
        self.speculates = spec.speculate and not self.runs_once and spec.returns >= 0
        """Stragglers get a speculative attempt. Generators never do, because the caller receives
        their items one by one."""
        self.auto_resources: tuple[str, ...] = tuple(spec.auto_resources)
        """The resources that are sized automatically."""
        self.where = where = read_where(spec.where)
        amounts = where.amounts(read_request(spec.resources))
        holder = spec.function_id if spec.max_calls != 1 and needs_devices(amounts) else b""
        env = tuple(sorted(spec.env_vars.items()))
        self.scheduling_key = SchedulingKey(amounts, env, where, holder=holder)
        self.failed_nodes: frozenset[bytes] = frozenset()
        """The nodes that could not load the function (load_failures.py)."""
        self.blocked_at = float("-inf")
        """The last time that one of its tasks blocked."""
        self.estimate_us = self._average_us = float(TASK_ESTIMATE_US)
        self.is_measured = False
        """The estimate is based on a measurement."""
        self.min_us = float("inf")
        """The recent minimum of the mean duration. It approximates the duration on an uncontended
        CPU."""

    def fits_one_pipeline(self, count: int) -> bool:
        """Return whether this many tasks fit into the pipeline of one worker."""
        # Use the minimum, because on busy CPUs the estimate grows with the other load.
        return count * self.min_us < WORKER_BACKLOG_US and self.estimate_us < SHORT_US

    def min_dispatch_count(self, *, is_local: bool) -> int:
        """Return the smallest number of tasks that is worth a RUN message."""
        if not self.is_measured:
            return 1
        least_us = _QUICK_RUN_MIN_US if self.estimate_us < _QUICK_US else _RUN_MIN_US
        return int((least_us if is_local else _REMOTE_RUN_MIN_US) / self.estimate_us)

    def observe(self, mean_us: float, count: int) -> None:
        """Move the estimate towards a measured mean, with a weight that grows with the sample
        size."""
        self.is_measured = True
        self.min_us = min(mean_us, self.min_us * 1.05)
        weight = min(0.5, 0.1 * count)
        self._average_us += weight * (mean_us - self._average_us)
        # The moving average starts far below the duration of a long task.
        self.estimate_us = max(0.2, self._average_us, self.min_us)


class Range:
    """Items [low, high) of a submitted batch."""

    __slots__ = (
        "count",
        "crashes",
        "first",
        "high",
        "is_retry",
        "low",
        "mode",
        "near",
        "nested",
        "one_at_a_time",
        "passed",
        "payload",
        "record",
        "retries",
        "scheduling_key",
        "stage",
        "submitted_at",
        "task_class",
    )

    def __init__(
        self,
        task_class: TaskClass,
        first: int,
        count: int,
        low: int,
        high: int,
        mode: int,
        payload: bytes,
        retries: int,
    ) -> None:
        self.task_class = task_class
        self.scheduling_key = task_class.scheduling_key
        """The key of the task class, or a variant of it, for example with an assigned node."""
        self.first = first
        self.count = count
        self.low = low
        self.high = high
        self.mode = mode
        self.payload = payload
        self.retries = retries
        self.is_retry = False
        """An earlier attempt of the tasks may have started."""
        self.one_at_a_time = False
        """The tasks are dispatched one at a time, so that a crash can be blamed on the right task.
        """
        self.crashes = 0
        """The number of consecutive workers that died before they started the first of these tasks.
        """
        self.submitted_at = 0.0
        """The event loop's time when the batch arrived, or 0 if unknown."""
        self.record = -1
        """The position of the batch in its job's lineage log, or -1."""
        self.nested = False
        """A task submitted the batch, and may block its worker until these tasks have run."""
        self.stage = 0
        """The tasks' priority as consumers of stored results (queues.py), or 0."""
        self.near = b""
        """The node with most of the tasks' inputs, whose workers they prefer, or b""."""
        self.passed = 0
        """How often another range has passed this one for the sake of locality."""

    @property
    def is_reconstruction(self) -> bool:
        """Whether the tasks run for lineage reconstruction rather than for their submitter."""
        return self.mode > 1

    def name_of(self, item: int) -> str:
        return self.by_name([item])[0][0]

    def by_name(self, items: Sequence[int]) -> list[tuple[str, Sequence[int]]]:
        """Group items of the batch by task name."""
        name = self.task_class.name
        if not self.task_class.has_names:
            return [(name, items)]
        calls = calls_in(self.payload)
        return [(task_name(calls, item) or name, [item]) for item in items]

    def arguments_of(self, low: int, high: int) -> bytes:
        """Return the payload for a RUN of these items, without the long arguments of the others."""
        unused_bytes = len(self.payload) * (self.count - high + low) // self.count
        is_map = self.mode & 1  # Its items are pickled together.
        if is_map or unused_bytes < max(_UNUSED_BYTES_MAX, _UNUSED_BYTES_PER_TASK * self.count):
            return self.payload
        return only_calls(self.payload, low, high)

    def head(self, high: int) -> Range:
        """Return [self.low, high) as a new range."""
        return self._part(self.low, high)

    def tail(self, low: int) -> Range:
        """Return [low, self.high) as a new range."""
        return self._part(low, self.high)

    def _part(self, low: int, high: int) -> Range:
        part = Range(
            self.task_class,
            self.first,
            self.count,
            low,
            high,
            self.mode,
            self.payload,
            self.retries,
        )
        part.one_at_a_time = self.one_at_a_time
        part.is_retry = self.is_retry
        part.crashes = self.crashes
        part.scheduling_key = self.scheduling_key
        part.record = self.record
        part.submitted_at = self.submitted_at
        part.nested = self.nested
        part.stage = self.stage
        part.near = self.near
        return part

    def contains(self, client: bytes, first: int, item: int) -> bool:
        """Return whether the range contains a task. Reconstructions never match, so they cannot be
        cancelled.
        """
        return (
            not self.is_reconstruction
            and self.task_class.client == client
            and self.first == first
            and self.low <= item < self.high
        )

    def without(self, items: list[int]) -> list[Range]:
        """Return the parts of the range between these items, which must be sorted and in the
        range."""
        bounds = [self.low - 1, *items, self.high]
        return [self._part(low + 1, high) for low, high in pairwise(bounds) if low + 1 < high]

    def __repr__(self) -> str:
        name = type(self).__name__
        return f"{name}({self.task_class.name} {self.first}[{self.low}:{self.high}])"


class Withdrawn(Range):
    """A dispatched range that must not be retried, for example because its caller has died.

    It keeps its position among the worker's ranges: if the worker had reached it, the earlier
    ranges have finished.
    """

    __slots__ = ()

    def __init__(self, work: Range) -> None:
        super().__init__(
            work.task_class,
            work.first,
            work.count,
            work.low,
            work.high,
            work.mode,
            payload=b"",
            retries=0,
        )

    def contains(self, client: bytes, first: int, item: int) -> bool:
        """Return False, because nothing is left to cancel."""
        return False


Task = tuple[bytes, int, int]
"""Identifies a task: its client, the first task number of its batch, and its index in the batch."""


def without(ranges: Iterable[Range], task: Task) -> list[Range]:
    """Return the ranges without one task."""
    remaining: list[Range] = []
    _client, _first, item = task
    for work in ranges:
        remaining += work.without([item]) if work.contains(*task) else [work]
    return remaining


class Superseded(Struct):
    """An attempt that must be aborted in favor of the task's other attempt."""

    task: Task
    since: float
    is_speculative: bool
    """This was the speculative attempt, so its time counts against the budget."""


class WorkerState:
    """The scheduler's view of one worker process."""

    __slots__ = (
        "backlog_us",
        "blameless",
        "blocked",
        "blocked_at",
        "calls",
        "empty_steal_at",
        "env",
        "finished",
        "finished_count",
        "gpu_ids",
        "grant",
        "grantor",
        "had_at_most_once_tasks",
        "has_task_log",
        "hosts_actors",
        "idle_since",
        "is_being_stolen_from",
        "is_revoked",
        "known_classes",
        "lease_number",
        "lessee",
        "oom_reason",
        "outstanding",
        "pooled",
        "process",
        "reported_at",
        "retiring",
        "revoked_at",
        "round_trip_us",
        "scheduling_key",
        "state",
        "steal_requested_at",
        "superseded",
        "window_bytes",
    )

    def __init__(self, process: bytes, env: Environment) -> None:
        self.process = process
        self.env = env
        self.state = STARTING
        self.pooled = True
        """False if the worker is dedicated to an actor or leased to another node."""
        self.hosts_actors = False
        self.has_task_log = False
        """Whether the worker logs the tasks that it starts (zray/store/at_most_once.py)."""
        self.scheduling_key: SchedulingKey | None = None
        self.grant: Grant | None = None
        self.outstanding: deque[Range] = deque()
        self.finished: dict[bytes, list[tuple[int, int, int]]] = {}
        """The finished ranges (first, low, high) of each client, until it has received their batch.
        While the worker is alive, their results will reach the client."""
        self.finished_count = 0
        """The number of those ranges that no ASK_RECEIVED has listed yet."""
        self.backlog_us = 0.0
        self.known_classes: set[tuple[bytes, int]] = set()
        """It starts empty again after another sender has had the worker."""
        self.had_at_most_once_tasks = False
        self.calls: dict[tuple[bytes, int], int] = {}
        """The number of dispatched tasks of each task class that has max_calls."""
        self.retiring = False
        """The worker exits after its current tasks, for example because it has reached max_calls.
        """
        self.blocked = False
        self.is_being_stolen_from = False
        self.steal_requested_at = 0.0
        self.empty_steal_at = -1.0
        """The last time that work stealing found no task to take."""
        self.blocked_at = 0.0
        self.blameless = False
        """The worker is being ended on purpose, so no task is blamed for its death."""
        self.oom_reason = ""
        """The reason why the OOM policy killed the worker, or "". Its task is retried in isolation.
        """
        self.superseded: Superseded | None = None
        """The attempt that this worker has been told to abort."""
        self.lessee: bytes | None = None
        self.is_revoked = False
        self.revoked_at = float("inf")
        """The time at which this node asked a client or another node to return the worker."""
        self.gpu_ids: tuple[str, ...] = ()
        """The GPUs that the grantor has assigned to a remote worker."""
        self.grantor: bytes | None = None
        """For a remote worker, the node that it runs on and that accounts for its resources."""
        self.lease_number = 0
        """The sequence number of the worker's lease, used to find the oldest lease."""
        self.reported_at = 0.0
        self.idle_since = 0.0
        self.round_trip_us = 0.0
        """The measured round trip to a remote worker's node."""
        self.window_bytes = float("inf")
        """A remote worker's share of the arguments that may be in flight to its node."""

    @property
    def takes_tasks(self) -> bool:
        """Whether a running worker may be given further tasks."""
        return not (
            self.blocked
            or self.is_being_stolen_from
            or self.retiring
            or self.is_revoked
            or self.blameless
        )

    @property
    def awaited_since(self) -> float:
        """The start of a local worker's task, or for a lease the first time that it was seen."""
        if self.outstanding:
            return self.reported_at
        return min(self.revoked_at, self.blocked_at) if self.blocked else self.revoked_at

    def overdue_s(self, now: float) -> float:
        """Return how late a busy worker's next report is. It is negative until that is due."""
        task_us = min(self.outstanding[0].task_class.estimate_us, self.backlog_us)
        return now - self.reported_at - (task_us + self.round_trip_us) / 1e6

    def record_finished(self, work: Range, low: int, high: int) -> None:
        """Record that the worker has run these items and sent their results."""
        ended = self.finished.setdefault(work.task_class.client, [])
        if ended:
            last_first, last_low, last_high = ended[-1]
            if last_high == low and last_first == work.first:
                ended[-1] = last_first, last_low, high
                return
        ended.append((work.first, low, high))
        self.finished_count += 1

    def gets_one_at_a_time(self, work: Range) -> bool:
        """Return whether this worker gets the tasks of a range one at a time."""
        return work.one_at_a_time or (work.task_class.runs_once and not self.has_task_log)

    def runs(self, task: Task) -> bool:
        """Return whether this worker has a task and will report its outcome."""
        if self.superseded is not None and self.superseded.task == task:
            return False
        return any(work.contains(*task) for work in self.outstanding)

    def suppress_retry(self, client: bytes, first: int, item: int) -> None:
        """Withdraw a task that the worker is about to be killed for, so that it is not retried."""
        self.blameless = True
        for at, work in enumerate(self.outstanding):
            if work.contains(client, first, item):
                killed = Withdrawn(work.tail(item).head(item + 1))
                del self.outstanding[at]
                parts = sorted([killed, *work.without([item])], key=lambda part: part.low)
                for part in reversed(parts):
                    self.outstanding.insert(at, part)
                return

    def ranges(self) -> list[Range]:
        """Return the outstanding ranges without a superseded task."""
        if self.superseded is None:
            return list(self.outstanding)
        return without(self.outstanding, self.superseded.task)


class ActorDemand(Struct):
    """Whether callers are waiting for a pending actor. It decides how long tasks go first."""

    is_awaited: bool = False
    """A call is ready for it, or another process than its creator has a handle."""
    has_all_tasks: bool = False
    """All tasks of its creator had reached the node at that call."""


class WorkerRequest(Struct):
    """An actor's request for resources and for a worker, or for a place in a shared worker."""

    actor: bytes
    placement: dict[str, int]
    resources: dict[str, int]
    env: Environment
    shared_worker: bytes | None = None
    where: NodeConstraints = ANYWHERE
    requester: bytes = b""
    """The other node that the request comes from, or b"". `actor` is then only a unique name."""
    is_recovery: bool = False
    """See SchedulingKey."""
    is_restart: bool = False
    """The actor is restarting, so it does not yield to queued tasks."""
    follows_tasks: bool = True
    """Tasks of its job were here when the actor came. Another node does not say that."""
    name: str = ""
    """The actor's name, from which SPREAD derives the node of a shard."""
    is_for_tasks: bool = False
    """Another node wants the worker for tasks, so one that has run others will do."""
    queued_at: float = float("-inf")
    """The arrival time of the oldest of those tasks, or -inf if they precede every actor."""
    is_admitted: bool = False
    """`placement` has been free at the request's turn, so only `resources` still count."""
    has_kept_grant: bool = False
    """This node has kept the resources of the actor's last incarnation (kept_grants.py)."""
    demand: ActorDemand = field(default_factory=ActorDemand)

    @property
    def remaining_needs(self) -> dict[str, int]:
        """The units that must still be free on this node."""
        return self.resources if self.is_admitted else self.needs

    @property
    def is_remote(self) -> bool:
        return bool(self.requester)

    @property
    def needs(self) -> dict[str, int]:
        """The units that must be free for the actor to start."""
        larger = {k: n for k, n in self.resources.items() if n >= self.placement.get(k, 0)}
        return self.placement | larger


class Run(Struct):
    """Send a range to a worker. With ``introduce``, include the task class, which is new to it."""

    worker: bytes
    work: Range
    low: int
    high: int
    introduce: bool
    gpu_ids: tuple[str, ...]
    send_by: float = 0.0
    """The time until which the message may wait for others to the same node."""
    is_first: bool = False


class SampleCpuTime(Struct):
    """Read a local worker's CPU time and pass it to TaskDurations.on_cpu_sample()."""

    worker: bytes


class ProbeWorker(Struct):
    """Check an unresponsive worker. If it is stopped, call Scheduler.steal_from_stopped()."""

    worker: bytes


class LeaseReply(Struct):
    """Reply to a LEASE. `worker` is None for a refusal."""

    client: bytes
    class_number: int
    worker: bytes | None
    is_revoked: bool
    """Other clients or tasks wait for the worker, so the lease lasts for one turn only."""


class Fork(Struct):
    """Start workers with this environment."""

    env: Environment
    count: int


class Kill(Struct):
    """Kill a worker, whatever it is running."""

    worker: bytes
    reason: str


class Fail(Struct):
    """Fail items of a batch that have no retries left."""

    client: bytes
    first: int
    items: list[int]
    name: str
    reason: str
    is_reconstruction: bool = False
    """The tasks ran for lineage reconstruction, so their submitter is not notified."""
    out_of_memory: bool = False
    """Memory ran out although no other task was running."""
    load_error: bytes = b""
    """The outcome from the last worker, if no node could load the tasks."""


class WorkerAssigned(Struct):
    """Give an actor a worker or, with `in_shared_worker`, resources within a shared worker."""

    actor: bytes
    worker: bytes
    grant: Grant | None
    """None for a remote worker, whose own node accounts for its resources."""
    in_shared_worker: bool = False


class Cancelled(Struct):
    """Tell the submitter that these items of a range were cancelled before they ran."""

    work: Range
    items: list[int]


class RequestRemoteWorker(Struct):
    """Request a worker from another node."""

    node: bytes
    request: int
    placement: dict[str, int]
    """The resources that must be free on that node."""
    resources: dict[str, int]
    """The resources that the worker holds during the lease."""
    env: Environment
    for_actor: bool
    may_wait: bool
    """The request may wait for its turn at the grantor."""
    is_recovery: bool = False
    """See SchedulingKey."""
    is_standing: bool = False
    """This node goes on looking for a free worker, so the request need not time out."""
    replaces: bytes | None = None
    """The dead worker of a restarting actor."""
    queued_s: float | None = None
    """See REQUEST_WORKER."""
    is_awaited: bool = False


class WithdrawRequest(Struct):
    """Tell a node that a standing request is no longer needed."""

    node: bytes
    request: int


class ReturnWorker(Struct):
    """Return a remote worker to its node. If `spent`, the worker must exit."""

    worker: bytes
    grantor: bytes
    spent: bool = False


class GrantWorker(Struct):
    """Reply to another node's worker request. `worker` is None for a refusal."""

    node: bytes
    request: int
    worker: bytes | None
    gpu_ids: tuple[str, ...] = ()


class MoveActors(Struct):
    """Restart a remote worker's actors on another node, because the worker's node is draining."""

    worker: bytes


class GrantedWorkerDied(Struct):
    """Tell the requester that a granted worker has died, possibly killed by the OOM policy."""

    node: bytes
    worker: bytes
    reason: str
    out_of_memory: bool = False
    is_kept: bool = False
    """This node keeps the resources of the worker's actor."""


class Offer(Struct):
    """Tell a node with queued work that this node has free workers."""

    node: bytes


class Unschedulable(Struct):
    """Fail items of a batch that require a node or a placement group that does not exist."""

    client: bytes
    first: int
    items: list[int]
    name: str
    reason: str
    group: bytes = b""
    """The removed placement group, if that is the reason."""
    is_reconstruction: bool = False
    """The tasks were to run for lineage reconstruction, so their submitter is not notified."""


class WorkerRequestRefused(Struct):
    """Fail an actor that requires a node or a placement group that does not exist."""

    actor: bytes
    reason: str
    group: bytes = b""
    """The removed placement group, if that is the reason."""


Command = (
    Cancelled
    | Run
    | LeaseReply
    | Fork
    | Kill
    | Fail
    | WorkerAssigned
    | SampleCpuTime
    | ProbeWorker
    | RequestRemoteWorker
    | WithdrawRequest
    | ReturnWorker
    | GrantWorker
    | MoveActors
    | GrantedWorkerDied
    | Offer
    | Unschedulable
    | WorkerRequestRefused
)
