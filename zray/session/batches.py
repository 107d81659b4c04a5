"""Functions with their options, and the batches that their tasks are submitted in.

What    TaskClass gathers the calls of its open batch; TaskBatch knows what has come of its tasks.
Never   sends anything: Tasks does.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from zray.protocol.arguments import calls_in, task_name
from zray.protocol.ids import ObjectId, ProcessId
from zray.protocol.limits import (
    BATCH_TASKS,
    BATCH_TASKS_MAX,
    LEASED_TASK_US,
    TASK_ESTIMATE_US,
    WORKER_BACKLOG_US,
    WORTH_A_WORKER_US,
)
from zray.protocol.specs import TaskSpec

MODE_CALLS = 0
MODE_MAP = 1
_SURELY_LONG_US = 20_000
"""For less a worker may have had to wait for its CPU: that says little of the next task."""
_QUICK_US = 2 * WORKER_BACKLOG_US / BATCH_TASKS_MAX
"""The largest batch of such tasks leaves the node in a range or two."""

Shape = tuple[tuple[str, int | str], ...]


class TaskClass:
    """A function with its options: what batches name by a number."""

    __slots__ = (
        "each_us",
        "keep",
        "max_retries",
        "may_lease",
        "may_pipeline",
        "number",
        "open_bytes",
        "open_calls",
        "open_first",
        "open_inputs",
        "open_keep",
        "returns",
        "shape",
        "spec",
        "together",
    )

    def __init__(self, number: int, spec: TaskSpec) -> None:
        self.number = number
        self.spec = spec
        self.shape: Shape = (
            *sorted(spec.resources.items()),
            *sorted(spec.env_vars.items()),
            ("", repr(spec.where)),
            *((name, "auto") for name in spec.auto_resources),
        )
        """The scheduling key: classes with equal keys share leases."""
        self.returns = spec.returns
        self.max_retries = spec.max_retries
        self.may_lease = not (spec.max_calls or spec.speculate)
        """Where the node counts calls (max_calls), or looks for stragglers, each goes there."""
        self.may_pipeline = False
        """Whether its tasks may queue at a leased worker: see took()."""
        self.each_us: float = TASK_ESTIMATE_US
        """What its last tasks have taken, of those whose workers have said so."""
        self.together = BATCH_TASKS
        """So many tasks fill a batch."""
        self.open_calls: list[bytes] = []
        self.open_first = 0
        self.open_bytes = 0
        self.open_keep: list[object] = []
        self.open_inputs: Sequence[ObjectId] = ()
        """Of the open batch: see TaskBatch.inputs."""
        self.keep: object = None

    def name_in(self, arguments: bytes) -> str:
        """Return the name of the task that has these arguments."""
        return (self.spec.has_task_names and task_name([arguments], 0)) or self.spec.name

    def took(self, mean_us: float, count: int) -> None:
        """So many of its tasks have ended, each after so long."""
        if mean_us < _SURELY_LONG_US:
            mean_us = min(mean_us, 3 * self.each_us + WORTH_A_WORKER_US)
        self.each_us += (mean_us - self.each_us) * count / (count + 2)
        # If a worker dies, nobody knows which of its queued tasks had begun, so all are retried.
        self.may_pipeline = (
            self.each_us <= LEASED_TASK_US and self.max_retries != 0 and self.returns == 1
        )
        self.together = BATCH_TASKS_MAX if self.each_us < _QUICK_US else BATCH_TASKS


class TaskBatch:
    """Submitted tasks with consecutive numbers."""

    __slots__ = (
        "abandoned",
        "count",
        "done",
        "first",
        "inputs",
        "keep",
        "mode",
        "payload",
        "resent",
        "sent",
        "target",
        "task_class",
        "values",
        "watched",
    )

    def __init__(
        self,
        task_class: TaskClass,
        first: int,
        count: int,
        mode: int,
        payload: bytes,
        keep: list[object],
    ) -> None:
        self.task_class = task_class
        self.first = first
        self.count = count
        self.mode = mode
        self.payload = payload
        self.keep = keep
        self.done = bytearray(count)
        self.target: ProcessId | None = None
        self.sent = False
        """Whether it lies in the outbox, or has left it."""
        self.inputs: Sequence[ObjectId] = ()
        """Large arguments, where one of them at least is not in this node's memory."""
        self.resent: dict[int, int] = {}
        """How often an item was submitted again, where it was."""
        self.values: list[tuple[int, int, bytes]] | None = None
        """Of a map, (low, count, pickled list) as they arrived. None for other batches."""
        self.watched: set[int] = set()
        """Map only: items that somebody looked at, so they are objects of their own."""
        self.abandoned = False

    def name_of(self, number: int) -> str:
        """Return the name of one of its tasks."""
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
