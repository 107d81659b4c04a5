"""A worker's queue of task ranges, actor calls, and actor starts and ends.

The main thread dequeues work, while the I/O thread may remove tasks that have not started, for work
stealing or cancellation.
"""

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain, takewhile
from operator import is_not
from typing import TYPE_CHECKING, Any, cast

from zray.client.task_context import ExecutionInfo
from zray.protocol.arguments import calls_in, task_name
from zray.protocol.ids import owner_in
from zray.protocol.rows import ActorStart, Usage
from zray.protocol.specs import FINGERPRINTS, TaskSpec

from .actor_call import ActorCall, Delivery

if TYPE_CHECKING:
    from .methods.instance import Instance

_MEASURED_RUNS = 8


def group_of(placement: Any) -> list[Any] | None:
    """Return [placement group, bundle, captures children] from a placement, or None."""
    if type(placement) is not list or len(placement) <= 4:
        return None
    _strategy, _node, _soft, _labels, group, *_rest = placement
    return cast("list[Any] | None", group)


def captured_group_of(group: list[Any] | None) -> list[Any] | None:
    """Return the placement group that child tasks inherit (with any bundle), or None."""
    if group is None:
        return None
    group_id, _bundle, captures_children = group
    return [group_id, -1, True] if captures_children else None


class LoadedTaskClass:
    """A task class as this worker runs it."""

    is_code_cache = True

    __slots__ = (
        "backlog",
        "captured_group",
        "comparison",
        "function",
        "function_id",
        "group",
        "has_names",
        "info",
        "is_compared",
        "measurements_left",
        "name",
        "number",
        "origin",
        "resources",
        "retries",
        "retry_types",
        "returns",
        "runs_once",
        "runs_singly",
        "speculates",
        "writable",
    )

    def __init__(self, spec: TaskSpec, number: int = 0) -> None:
        self.number = number
        """The number that its client gave it."""
        self.origin = owner_in(spec.env_vars)
        """No attempt of its tasks starts after this process or actor has ended."""
        self.function_id = spec.function_id
        self.name = spec.name
        self.resources = spec.resources
        self.returns = spec.returns
        self.runs_once = spec.max_retries == 0
        """Its tasks run at most once."""
        self.comparison = spec.comparison
        self.is_compared = not self.runs_once and spec.comparison >= FINGERPRINTS
        """Its results need checksums, for the comparison with those of another attempt."""
        self.speculates = spec.speculate
        """A task may also run on another worker, and only one attempt delivers an outcome."""
        self.runs_singly = self.runs_once or self.speculates
        """Each item of a map runs as if it had been submitted alone."""
        self.retries = spec.max_retries
        self.retry_types: bytes | tuple[type[BaseException], ...] | None = spec.retry_types
        self.backlog = spec.generator_backlog
        self.group = group_of(spec.where)
        self.captured_group = captured_group_of(self.group)
        self.writable = spec.writable
        """Whether array arguments are copied eagerly."""
        self.measurements_left = _MEASURED_RUNS if spec.auto_resources else 0
        """The runs that are still measured for automatic sizing, however short they are."""
        self.has_names = spec.has_task_names
        """Each of its tasks has its own name."""
        self.function: Any = None
        self.info: ExecutionInfo | None = None
        """The ExecutionInfo of the last task, which the next one can usually reuse."""


class TaskRange:
    """The items [next, high) of a batch, which this worker must run."""

    __slots__ = (
        "calls",
        "cancelled",
        "client",
        "count",
        "direct",
        "first",
        "gpus",
        "high",
        "is_retry",
        "mode",
        "next",
        "payload",
        "reconstruct",
        "superseded",
        "task_class",
        "transferred",
        "used",
    )

    def __init__(
        self,
        client: bytes,
        task_class: LoadedTaskClass,
        first: int,
        count: int,
        low: int,
        high: int,
        mode: int,
        payload: bytes,
        gpus: list[str],
        *,
        direct: bool,
        is_retry: bool = False,
    ) -> None:
        self.client = client
        self.task_class = task_class
        self.first = first
        self.count = count
        self.next = low
        self.high = high
        self.mode = mode & 1
        self.reconstruct = mode >> 1
        """Positive for lineage reconstruction: the outcomes go to the owner node and not to the
        submitter. For a generator, it is also the number of returns to reconstruct."""
        self.payload = payload
        self.gpus = gpus
        self.direct = direct
        """The range came from a lease holder, so the node does not track it."""
        self.is_retry = is_retry or task_class.speculates
        """Another attempt of its tasks may have started."""
        self.cancelled: set[int] | None = None
        self.superseded: set[int] | None = None
        """Items that another attempt has finished. Their interruption here is not reported."""
        self.used: Usage | None = None
        """The usage of its last long task, for the next report (telemetry/resource_usage.py)."""
        self.transferred: list[Any] = []
        """Argument references from the lease holder, which are released at the end."""
        self.calls: list[bytes] | None = None
        """The arguments of all items, unpacked on first use."""

    @property
    def worker_records_events(self) -> bool:
        """Whether the worker records its tasks' events. Otherwise the node derives them."""
        return self.direct or (self.task_class.has_names and not self.reconstruct)

    def name_of(self, item: int) -> str:
        if not self.task_class.has_names:
            return self.task_class.name
        if self.calls is None:
            self.calls = calls_in(self.payload)
        return task_name(self.calls, item) or self.task_class.name


class ActorEnd:
    """A request to end an actor after the calls that arrived before it."""

    __slots__ = ("actor", "incarnation", "killed")

    def __init__(self, actor: bytes, incarnation: int, *, killed: bool) -> None:
        self.actor = actor
        self.incarnation = incarnation
        self.killed = killed
        """Calls that have not started must not run."""


type Item = TaskRange | Delivery | Instance | ActorStart | ActorEnd | Callable[[], object]
"""An Instance stands for the calls in its mailbox that can start."""


class WorkQueue:
    """The worker's queue. Any thread that reads messages may add or remove work."""

    def __init__(self) -> None:
        self.items: deque[Item | None] = deque()
        self.lock = threading.RLock()
        self.running: TaskRange | None = None
        self.indexed: deque[Delivery] = deque()
        """The deliveries that find_call() has seen, in the order of the queue."""
        self._calls: dict[tuple[bytes, int], ActorCall] = {}

    def ranges(self) -> list[TaskRange]:
        """Return the queued ranges in order, without the running one."""
        # The copy is atomic, because threads dequeue without the lock.
        return [item for item in list(self.items) if isinstance(item, TaskRange)]

    def claim(self, work: TaskRange, count: int) -> tuple[int, int]:
        """Claim up to `count` items of a range; return [low, high), which is empty at the end."""
        with self.lock:
            low = work.next
            high = min(low + count, work.high)
            work.next = high
            return low, high

    def unclaim(self, work: TaskRange, item: int) -> int:
        """Return the claimed but unstarted items from `item` on, so that they can be stolen."""
        with self.lock:
            work.next = min(work.next, item)
            return item

    def steal(self, count: int | None) -> list[tuple[bytes, int, int, int]]:
        """Remove up to `count` unstarted tasks from the tail and return their ranges."""
        rows: list[tuple[bytes, int, int, int]] = []
        remaining = count if count is not None else 1 << 60
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.insert(0, self.running)
            for work in reversed(ranges):
                if remaining <= 0:
                    break
                taken = min(remaining, work.high - work.next)
                if taken <= 0 or work.direct:
                    continue
                rows.append((work.client, work.first, work.high - taken, work.high))
                work.high -= taken
                remaining -= taken
        rows.reverse()
        return rows

    def requeue_unstarted(self, work: TaskRange) -> tuple[int, int]:
        """Remove the unstarted items of a lease holder's range, and return [low, high).

        The first item stays, even while its function is loading, because its number names the
        batch.
        """
        with self.lock:
            low, high = max(work.next, 1), work.high
            work.high = min(low, high)
            return low, high

    def requeue_queued(self) -> list[TaskRange]:
        """Remove and return the lease holder's batches that are queued after the running one."""
        with self.lock:
            queued = [work for work in self.ranges() if work.direct and work.next < work.high]
            for work in queued:
                work.next = work.high
            return queued

    def cancel(self, client: bytes, first: int, item: int, last_started: int) -> TaskRange | None:
        """Mark an unstarted task as cancelled and return its range, or None if it is not waiting.

        The running range has started its items up to `last_started`. Later ones may be claimed, but
        have not started.
        """
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.append(self.running)
            for work in ranges:
                if work.client != client or work.first != first:
                    continue
                low = min(work.next, last_started + 1) if work is self.running else work.next
                if low <= item < work.high:
                    if work.cancelled is None:
                        work.cancelled = set()
                    work.cancelled.add(item)
                    return work
        return None

    def supersede(self, client: bytes, first: int, item: int) -> None:
        """Record that another attempt has finished an item, whether or not it has started here."""
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.append(self.running)
            for work in ranges:
                if work.client == client and work.first == first:
                    work.superseded = {*(work.superseded or ()), item}

    def calls(self) -> list[ActorCall]:
        """Return the actor calls that have not reached their mailboxes."""
        return [call for item in list(self.items) if isinstance(item, list) for call in item]

    def find_call(self, client: bytes, number: int) -> ActorCall | None:
        """Return a queued actor call, or None. It indexes the calls since the last search."""
        with self.lock:
            self.trim_index()
            is_new = partial(is_not, self.indexed[-1] if self.indexed else [])
            newest_first = chain.from_iterable(map(reversed, [self.items]))
            for item in reversed(list(takewhile(is_new, newest_first))):  # Atomic, as below.
                if isinstance(item, list):
                    self.indexed.append(item)
                    for call in item:
                        self._calls.setdefault((call.client, call.number), call)
            return self._calls.get((client, number))

    def trim_index(self) -> None:
        """Forget the deliveries that have left, or all if another one has been put in front."""
        with self.lock:
            # One call of C code creates and uses the iterator, so no thread dequeues in between.
            first = next(filter(partial(type.__instancecheck__, list), chain(self.items)), None)
            while self.indexed and self.indexed[0] is not first:
                for call in self.indexed.popleft():
                    self._calls.pop((call.client, call.number), None)
