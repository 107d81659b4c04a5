"""What a worker has to do: ranges of tasks, actor calls, actors to start.

What    Data, and the queue that the main thread takes from while the background thread takes
        back what has not begun.
Never   runs anything.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from typing import Any, cast

from zray.client.task_context import Place
from zray.protocol.arguments import calls_in, task_name
from zray.protocol.specs import TaskSpec

_LOOKS = 8


def group_of(where: Any) -> list[Any] | None:
    """Return [group, bundle, whether children run there] of an option's fields, or None."""
    if type(where) is not list or len(where) <= 4:
        return None
    _strategy, _node, _soft, _labels, group, *_rest = where
    return cast("list[Any] | None", group)


def captured(group: list[Any] | None) -> list[Any] | None:
    """Return the group that what runs in one submits its own work to: any bundle, or None."""
    if group is None:
        return None
    group_id, _bundle, captures_children = group
    return [group_id, -1, True] if captures_children else None


class TaskClass:
    """A function as this worker runs it."""

    __slots__ = (
        "backlog",
        "captured",
        "function",
        "function_id",
        "group",
        "has_names",
        "looks_left",
        "name",
        "number",
        "place",
        "resources",
        "retries",
        "retry_types",
        "returns",
        "runs_once",
        "runs_singly",
        "speculates",
        "writable",
    )

    def __init__(self, row: Sequence[Any], number: int = 0) -> None:
        spec = TaskSpec(*row)
        self.number = number
        """Of its client."""
        self.function_id = spec.function_id
        self.name = spec.name
        self.resources = spec.resources
        self.returns = spec.returns
        self.runs_once = spec.max_retries == 0
        """None of its tasks may begin twice."""
        self.speculates = spec.speculate
        """Others may run the same task: of two runs only one has an outcome."""
        self.runs_singly = self.runs_once or self.speculates
        """Each item of a map as if it had been sent alone."""
        self.retries = spec.max_retries
        self.retry_types: bytes | tuple[type[BaseException], ...] | None = spec.retry_types
        self.backlog = spec.generator_backlog
        self.group = group_of(spec.where)
        self.captured = captured(self.group)
        self.writable = spec.writable
        """Whether arrays among the arguments are copied at once."""
        self.looks_left = _LOOKS if spec.auto_resources else 0
        """What it uses is to be learnt: so many runs of it are measured, however quick."""
        self.has_names = spec.has_task_names
        """Each of its tasks has a name of its own."""
        self.function: Any = None
        self.place: Place | None = None
        """Of the task that ran last: mostly the next one's too."""


class TaskRange:
    """Items [next, high) of a batch that this worker is to run."""

    __slots__ = (
        "again",
        "calls",
        "cancelled",
        "client",
        "count",
        "direct",
        "first",
        "gpus",
        "held",
        "high",
        "mode",
        "next",
        "payload",
        "superseded",
        "task_class",
        "used",
    )

    def __init__(
        self,
        client: bytes,
        task_class: TaskClass,
        first: int,
        count: int,
        low: int,
        high: int,
        mode: int,
        payload: bytes,
        gpus: list[str],
        *,
        direct: bool,
    ) -> None:
        self.client = client
        self.task_class = task_class
        self.first = first
        self.count = count
        self.next = low
        self.high = high
        self.mode = mode & 1
        self.again = mode >> 1
        """Above 0: its objects were lost. Their home gets the outcomes, and not who had submitted
        it, and of a generator no more than so many returns."""
        self.payload = payload
        self.gpus = gpus
        self.direct = direct
        """Sent by a lease holder: the node does not count it."""
        self.cancelled: set[int] | None = None
        self.superseded: set[int] | None = None
        """Items that have ended elsewhere: nobody is to hear that they were stopped here."""
        self.used: list[int] | None = None
        """What its last long task has used, for the next report: see
        actors/telemetry/resource_usage.py."""
        self.held: list[Any] = []
        """Keys of arguments that the lease holder has transferred to us: given up at the end."""
        self.calls: list[bytes] | None = None
        """The arguments of all items, once somebody has looked at them."""

    @property
    def is_told_by_worker(self) -> bool:
        """Whether the events of its tasks are ours to make; else the node does, of our reports."""
        return self.direct or (self.task_class.has_names and not self.again)

    def name_of(self, item: int) -> str:
        """Return the name of a task."""
        if not self.task_class.has_names:
            return self.task_class.name
        if self.calls is None:
            self.calls = calls_in(self.payload)
        return task_name(self.calls, item) or self.task_class.name


class ActorCall:
    """One call, in the order its caller sent it."""

    __slots__ = (
        *("actor", "arguments", "client", "incarnation", "method", "number", "oldest", "returns"),
        "since",
    )

    def __init__(
        self, client: bytes, row: list[Any], incarnation: int, since: float | None = None
    ) -> None:
        self.client = client
        self.since = since
        """When its message came (time.monotonic()); None where that is not known."""
        self.incarnation = incarnation
        """Of the actor, as its caller knows it: it may come before the start of that life."""
        self.oldest: int | None = None
        """Of a call that later ones have overtaken: no lower one of its caller comes any more."""
        try:
            self.actor, self.number, self.method, self.returns, self.arguments = row
        except ValueError:
            *others, self.oldest = row
            self.actor, self.number, self.method, self.returns, self.arguments = others


class ActorStart:
    """An actor to be made."""

    __slots__ = ("actor", "arguments", "class_id", "details", "incarnation", "owner")

    def __init__(self, row: list[Any]) -> None:
        (self.actor, self.incarnation, self.class_id, self.details, self.arguments, self.owner) = (
            row
        )


class ActorEnd:
    """Everything that arrived before it has run: end the actor."""

    __slots__ = ("actor", "incarnation", "killed")

    def __init__(self, actor: bytes, incarnation: int, *, killed: bool) -> None:
        self.actor = actor
        self.incarnation = incarnation
        self.killed = killed
        """What has arrived and not begun is not to run."""


Item = TaskRange | ActorCall | ActorStart | ActorEnd


class WorkQueue:
    """The worker's queue. put() and take_back() are called by whichever thread reads."""

    def __init__(self) -> None:
        self.items: deque[Item | None] = deque()
        self.lock = threading.RLock()
        self.running: TaskRange | None = None

    def ranges(self) -> list[TaskRange]:
        """Return the ranges behind the running one, in order."""
        # The copy is one step: whoever takes work from the queue doesn't wait for the lock.
        return [item for item in list(self.items) if isinstance(item, TaskRange)]

    def claim(self, work: TaskRange, count: int) -> tuple[int, int]:
        """Begin up to ``count`` items of a range: returns [low, high), empty at its end."""
        with self.lock:
            low = work.next
            high = min(low + count, work.high)
            work.next = high
            return low, high

    def unclaim(self, work: TaskRange, item: int) -> int:
        """Items from ``item`` on have been claimed and not begun: they may be taken back."""
        with self.lock:
            work.next = min(work.next, item)
            return item

    def take_back(self, count: int | None) -> list[list[Any]]:
        """Return ranges that have not begun, last first, and forget them."""
        rows: list[list[Any]] = []
        left = count if count is not None else 1 << 60
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.insert(0, self.running)
            for work in reversed(ranges):
                if left <= 0:
                    break
                taken = min(left, work.high - work.next)
                if taken <= 0 or work.direct:
                    continue
                rows.append([work.client, work.first, work.high - taken, work.high])
                work.high -= taken
                left -= taken
        rows.reverse()
        return rows

    def give_back(self, work: TaskRange) -> tuple[int, int]:
        """Forget what has not begun of a lease holder's range: returns [low, high).

        The first item stays, also while its function is being loaded: its batch has its number.
        """
        with self.lock:
            low, high = max(work.next, 1), work.high
            work.high = min(low, high)
            return low, high

    def give_back_queued(self) -> list[TaskRange]:
        """Forget the batches of a lease holder that wait behind the running one."""
        with self.lock:
            queued = [work for work in self.ranges() if work.direct and work.next < work.high]
            for work in queued:
                work.next = work.high
            return queued

    def cancel(self, client: bytes, first: int, item: int, begun: int) -> TaskRange | None:
        """Mark a task that has not begun as cancelled; None: it is not waiting here.

        Items up to ``begun`` of the running range have begun or ended, later ones have not, though
        they may be claimed.
        """
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.append(self.running)
            for work in ranges:
                if work.client != client or work.first != first:
                    continue
                low = min(work.next, begun + 1) if work is self.running else work.next
                if low <= item < work.high:
                    if work.cancelled is None:
                        work.cancelled = set()
                    work.cancelled.add(item)
                    return work
        return None

    def supersede(self, client: bytes, first: int, item: int) -> None:
        """An item has ended elsewhere, whether or not it has begun here."""
        with self.lock:
            ranges = self.ranges()
            if self.running is not None:
                ranges.append(self.running)
            for work in ranges:
                if work.client == client and work.first == first:
                    work.superseded = {*(work.superseded or ()), item}

    def find_call(self, client: bytes, number: int) -> ActorCall | None:
        """Return an actor call that has not begun."""
        for item in list(self.items):
            if type(item) is ActorCall and item.number == number and item.client == client:
                return item
        return None
