"""Task classes, and the batches in which their tasks are submitted."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zray.protocol.arguments import calls_in, task_name
from zray.protocol.ids import ObjectId, ProcessId
from zray.protocol.limits import (
    BATCH_TASKS,
    BATCH_TASKS_MAX,
    LEASED_TASK_US,
    TASK_ESTIMATE_US,
    WORKER_BACKLOG_US,
    WORKER_WAKEUP_US,
)
from zray.protocol.specs import TaskSpec

MODE_CALLS = 0
MODE_MAP = 1
_TRUSTED_DURATION_US = 20_000
"""A shorter duration may only show that the worker waited for a CPU, so its weight is capped."""
_QUICK_US = 2 * WORKER_BACKLOG_US / BATCH_TASKS_MAX
"""A full batch of tasks this short is still only one or two ranges for the scheduler."""

SchedulingKey = tuple[tuple[str, int | str], ...]


class Inputs(NamedTuple):
    """What the scheduler learns about the stored arguments of a task."""

    remote: Sequence[ObjectId] = ()
    """The stored arguments, if at least one of them is not in this node's memory."""
    stage: int = 0
    """See Batch."""


NO_INPUTS = Inputs()


class TaskClass:
    """A function with its options, and its open batch. Messages name it by its number.

    The node keeps its own record of a class for as long as this object lives.
    """

    __slots__ = (
        "__weakref__",
        "batch_size",
        "estimate_us",
        "keepalive",
        "max_retries",
        "may_lease",
        "may_pipeline",
        "number",
        "open_bytes",
        "open_calls",
        "open_first",
        "open_inputs",
        "open_keepalive",
        "returns",
        "runs_remotely",
        "scheduling_key",
        "spec",
    )

    def __init__(self, number: int, spec: TaskSpec) -> None:
        self.number = number
        self.spec = spec
        self.scheduling_key: SchedulingKey = (
            *sorted(spec.resources.items()),
            *sorted(spec.env_vars.items()),
            ("", repr(spec.where)),
            *((name, "auto") for name in spec.auto_resources),
        )
        """The scheduling key: classes with equal keys share leases."""
        self.returns = spec.returns
        self.max_retries = spec.max_retries
        self.may_lease = not (spec.max_calls or spec.speculate)
        """With max_calls or speculate the node must see every task, so no lease is used."""
        self.may_pipeline = False
        """Whether its tasks may queue at a leased worker; set by record_duration()."""
        self.runs_remotely = False
        """Whether its latest RESULTS came from another node."""
        self.estimate_us: float = TASK_ESTIMATE_US
        """The moving average of the task durations that workers have reported."""
        self.batch_size = BATCH_TASKS
        """The number of tasks that fill a batch."""
        self.open_calls: list[bytes] = []
        self.open_first = 0
        self.open_bytes = 0
        self.open_keepalive: list[object] = []
        self.open_inputs = NO_INPUTS
        """The TaskBatch.inputs of the open batch."""
        self.keepalive: object = None

    def task_name_in(self, arguments: bytes) -> str:
        """Return the name of the task that has these arguments."""
        return (self.spec.has_task_names and task_name([arguments], 0)) or self.spec.name

    def record_duration(self, mean_us: float, count: int) -> None:
        """Update the estimate with `count` finished tasks of this mean duration."""
        if mean_us < _TRUSTED_DURATION_US:
            mean_us = min(mean_us, 3 * self.estimate_us + WORKER_WAKEUP_US)
        self.estimate_us += (mean_us - self.estimate_us) * count / (count + 2)
        # If a worker dies, it is unknown which of its queued tasks had started, so all are retried.
        self.may_pipeline = (
            self.estimate_us <= LEASED_TASK_US and self.max_retries != 0 and self.returns == 1
        )
        self.batch_size = BATCH_TASKS_MAX if self.estimate_us < _QUICK_US else BATCH_TASKS


class TaskBatch:
    """Submitted tasks with consecutive numbers."""

    __slots__ = (
        "abandoned",
        "count",
        "done",
        "first",
        "inputs",
        "keepalive",
        "materialized",
        "mode",
        "payload",
        "resent",
        "sent",
        "target",
        "task_class",
        "values",
    )

    def __init__(
        self,
        task_class: TaskClass,
        first: int,
        count: int,
        mode: int,
        payload: bytes,
        keepalive: list[object],
    ) -> None:
        self.task_class = task_class
        self.first = first
        self.count = count
        self.mode = mode
        self.payload = payload
        self.keepalive = keepalive
        self.done = bytearray(count)
        self.target: ProcessId | None = None
        self.sent = False
        """Whether the batch has been put into the outbox."""
        self.inputs = NO_INPUTS
        self.resent: dict[int, int] = {}
        """The number of resubmissions of each item that has had any."""
        self.values: list[tuple[int, int, bytes]] | None = None
        """For a map, the (low, count, pickled list) results in order of arrival; otherwise None."""
        self.materialized: set[int] = set()
        """The items of a map that the program has accessed, which are now separate objects."""
        self.abandoned = False

    def name_of(self, number: int) -> str:
        spec = self.task_class.spec
        calls = calls_in(self.payload) if spec.has_task_names else ()
        return task_name(calls, number - self.first) or spec.name

    def missing(self) -> Iterator[tuple[int, int]]:
        """Yield the ranges [low, high) that have no outcome yet."""
        done, low = self.done, 0
        while (low := done.find(0, low)) >= 0:
            high = done.find(1, low)
            if high < 0:
                high = self.count
            yield low, high
            low = high
