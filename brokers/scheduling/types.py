"""The nouns of scheduling: shapes, ranges, workers, claims, and the scheduler's commands.

What    Data only. A Range is a part of a submitted batch: splitting it copies nothing, because
        the payload stays whole and the bounds move.
Never   decides anything.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

from zray._records import define
from zray.protocol.arguments import calls_in, task_name
from zray.protocol.limits import (
    EDGE_BACKLOG_BYTES_MAX,
    INLINE_BYTES_MAX,
    TASK_ESTIMATE_US,
    WORKER_BACKLOG_US,
    WORTH_A_WORKER_US,
)
from zray.protocol.specs import TaskSpec

from ..processes.jobs import Environment
from ..resources.node_resources import Grant, read_request
from ..resources.node_selection import ANYWHERE, Where, read_where

_ENDED_MAX = EDGE_BACKLOG_BYTES_MAX // INLINE_BYTES_MAX
"""Ranges that a worker has ended and is known to have: as many as it keeps results of."""
SHORT_US = 1_000.0
"""Where some take so much longer that the mean is above this, all of them count as long."""
_RUN_US = 100.0
"""Work that is worth a RUN: with its answers that costs as much."""
_QUICK_US, _QUICK_RUN_US = 10.0, WORTH_A_WORKER_US
"""The same of tasks that are no longer than it takes to submit them: one worker keeps up with their
caller, and a second one that is woken for half of a batch costs more than it does."""
_FAR_RUN_US = WORKER_BACKLOG_US / 2
"""Work that is worth one to another node, where it costs all processes together 1 ms."""
STARTING, IDLE, RUNNING, LEASED = "STARTING", "IDLE", "RUNNING", "LEASED"
TRIAL, ALONE = "TRIAL", "ALONE"
"""How carefully a task is placed: one of its function at a time, or with nobody beside it."""


class Shape:
    """What a task needs of a worker: resources held while it runs, its environment, and where.

    Args:
        amounts: units by name.
        env: of the worker.
        where: on which nodes.
        was_lost: it has run before, and what came of it is lost. It goes ahead of others, and has
            room beside tasks that wait, since these may wait for it.
        care: TRIAL until it is known what its function needs (auto_resources.py), ALONE where it
            was stopped since memory ran short (oom_policy.py), else "".
    """

    __slots__ = ("_hash", "_key", "amounts", "care", "env", "was_lost", "where")

    def __init__(
        self,
        amounts: dict[str, int],
        env: Environment,
        where: Where = ANYWHERE,
        *,
        was_lost: bool = False,
        care: str = "",
    ) -> None:
        self.amounts = amounts
        self.env = env
        self.where = where
        self.was_lost = was_lost
        self.care = care
        self._key = (tuple(sorted(amounts.items())), env, where, was_lost, care)
        self._hash = hash(self._key)

    def at(self, where: Where) -> Shape:
        """Return the same for other nodes."""
        return Shape(self.amounts, self.env, where, was_lost=self.was_lost, care=self.care)

    def lost(self) -> Shape:
        """Return the same of what was lost."""
        return Shape(self.amounts, self.env, self.where, was_lost=True, care=self.care)

    def alone(self) -> Shape:
        """Return the same of what is to run with nobody beside it."""
        return Shape(self.amounts, self.env, self.where, was_lost=self.was_lost, care=ALONE)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Shape) and other._key == self._key

    def __repr__(self) -> str:
        return f"Shape({self.amounts}, {dict(self.env)})"


class TaskClass:
    """A client's function with its options."""

    __slots__ = (
        "client",
        "estimate_us",
        "has_names",
        "has_run",
        "key",
        "learns",
        "least_us",
        "max_calls",
        "name",
        "runs_once",
        "shape",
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
        """Each of its tasks has a name of its own, and their workers make their events."""
        self.max_calls = spec.max_calls
        self.runs_once = spec.max_retries == 0
        """With max_retries=0 none of its tasks may begin twice."""
        self.speculates = spec.speculate and not self.runs_once and spec.returns >= 0
        """Its stragglers get a second run: never a generator, whose items are heard one by one."""
        self.learns: tuple[str, ...] = tuple(spec.auto_resources)
        """Resources of which it is to have as much as its runs use."""
        self.where = where = read_where(spec.where)
        amounts = where.amounts(read_request(spec.resources))
        self.shape = Shape(amounts, tuple(sorted(spec.env_vars.items())), where)
        self.estimate_us = float(TASK_ESTIMATE_US)
        self.has_run = False
        """The estimate is more than a guess."""
        self.least_us = float("inf")
        """What one takes that has its CPU for itself: a low mean of late."""

    def is_quick(self, count: int) -> bool:
        """Whether so many of its tasks are no more than a worker is given ahead."""
        # On busy CPUs the estimate grows with what others do: the least that one takes counts.
        return count * self.least_us < WORKER_BACKLOG_US and self.estimate_us < SHORT_US

    def worth_a_run(self, *, is_near: bool) -> int:
        """Return how many of its tasks a worker gets at least where there are as many."""
        if not self.has_run:
            return 1
        least_us = _QUICK_RUN_US if self.estimate_us < _QUICK_US else _RUN_US
        return int((least_us if is_near else _FAR_RUN_US) / self.estimate_us)

    def observe(self, mean_us: float, count: int) -> None:
        """Move the estimate towards a measured mean: fast down, fast up, by the sample's size."""
        self.has_run = True
        self.least_us = min(mean_us, self.least_us * 1.05)
        weight = min(0.5, 0.1 * count)
        self.estimate_us = max(0.2, self.estimate_us + weight * (mean_us - self.estimate_us))


class Range:
    """Items [low, high) of a submitted batch."""

    __slots__ = (
        "alone",
        "count",
        "crashes",
        "first",
        "high",
        "low",
        "mode",
        "nested",
        "payload",
        "record",
        "retries",
        "shape",
        "since",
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
        self.shape = task_class.shape
        """Of its class, or that with the node it was dealt to."""
        self.first = first
        self.count = count
        self.low = low
        self.high = high
        self.mode = mode
        self.payload = payload
        self.retries = retries
        self.alone = False
        """Handed out one at a time: its worker's death must be its own doing."""
        self.crashes = 0
        """How many workers in a row have died before they began the first of these tasks."""
        self.since = 0.0
        """When its batch came, by the clock of the node's loop; 0: not known."""
        self.record = -1
        """Where its batch is in the lineage of its job; -1: nowhere."""
        self.nested = False
        """Submitted by a task, which may hold up a worker until these have run."""

    @property
    def is_again(self) -> bool:
        """Whether it runs for objects that were lost, and not for who had submitted it."""
        return self.mode > 1

    def name_of(self, item: int) -> str:
        """Return the name of a task of its batch."""
        return self.by_name([item])[0][0]

    def by_name(self, items: Sequence[int]) -> list[tuple[str, Sequence[int]]]:
        """Return these tasks of its batch, in parts that have one name."""
        name = self.task_class.name
        if not self.task_class.has_names:
            return [(name, items)]
        calls = calls_in(self.payload)
        return [(task_name(calls, item) or name, [item]) for item in items]

    def head(self, high: int) -> Range:
        """Return [low, high) as a range of its own."""
        return self._part(self.low, high)

    def tail(self, low: int) -> Range:
        """Return [low, self.high) as a range of its own."""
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
        part.alone = self.alone
        part.crashes = self.crashes
        part.shape = self.shape
        part.record = self.record
        part.since = self.since
        part.nested = self.nested
        return part

    def holds(self, client: bytes, first: int, item: int) -> bool:
        """Return whether this task is in the range, and its client's to cancel."""
        return (
            not self.is_again
            and self.task_class.client == client
            and self.first == first
            and self.low <= item < self.high
        )

    def without(self, items: list[int]) -> list[Range]:
        """Return the parts between these items, which are sorted and of this range."""
        bounds = [self.low - 1, *items, self.high]
        return [self._part(low + 1, high) for low, high in pairwise(bounds) if low + 1 < high]

    def __repr__(self) -> str:
        name = type(self).__name__
        return f"{name}({self.task_class.name} {self.first}[{self.low}:{self.high}])"


class Withdrawn(Range):
    """What a worker that is being killed has, and nobody runs again: its caller is gone, say.

    It keeps its place among the others: where the worker had come to it, those before it have run.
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

    def holds(self, client: bytes, first: int, item: int) -> bool:
        """Return False: there is nothing left to cancel."""
        return False


Task = tuple[bytes, int, int]
"""Its caller, the number of its batch, and which item of that it is."""


def without(ranges: Iterable[Range], task: Task) -> list[Range]:
    """Return ranges less one task."""
    left: list[Range] = []
    _client, _first, item = task
    for work in ranges:
        left += work.without([item]) if work.holds(*task) else [work]
    return left


@define
class Superseded:
    """A run that has lost its task to another one."""

    task: Task
    since: float
    is_second: bool
    """It was the second run: its time counts as such."""


class WorkerState:
    """One worker process as the scheduler sees it."""

    __slots__ = (
        "backlog_us",
        "blameless",
        "blocked",
        "blocked_at",
        "calls",
        "ended",
        "ended_for",
        "env",
        "gpu_ids",
        "grant",
        "idle_since",
        "known",
        "lease",
        "lender",
        "lessee",
        "outstanding",
        "pooled",
        "process",
        "recalled",
        "reclaiming",
        "reclaiming_since",
        "refused_at",
        "reported",
        "retiring",
        "shape",
        "state",
        "superseded",
        "takes_notes",
    )

    def __init__(self, process: bytes, env: Environment) -> None:
        self.process = process
        self.env = env
        self.state = STARTING
        self.pooled = True
        """False once it hosts an actor: it never runs tasks again."""
        self.takes_notes = False
        """Whether its death leaves word of what had begun: see zray/store/at_most_once.py."""
        self.shape: Shape | None = None
        self.grant: Grant | None = None
        self.outstanding: deque[Range] = deque()
        self.ended: deque[list[Any]] = deque(maxlen=_ENDED_MAX)
        """[client, first, low, high] of what it has run last. As long as it lives the outcomes are
        on their way to the client, who may not have read them yet."""
        self.backlog_us = 0.0
        self.known: set[tuple[bytes, int]] = set()
        self.calls: dict[tuple[bytes, int], int] = {}
        """How often it was given each function that has max_calls."""
        self.retiring = False
        """It has had its max_calls of one: it ends when it has run them."""
        self.blocked = False
        self.reclaiming = False
        self.reclaiming_since = 0.0
        self.refused_at = -1.0
        """When it had nothing to give back."""
        self.blocked_at = 0.0
        self.blameless = False
        """It is being ended on purpose: none of its tasks crashed it."""
        self.ended_for = ""
        """Why its node has stopped it, for want of memory: its task runs again alone."""
        self.superseded: Superseded | None = None
        """What of its tasks has ended elsewhere, and is about to stop here."""
        self.lessee: bytes | None = None
        self.recalled = False
        self.gpu_ids: tuple[str, ...] = ()
        """Of a borrowed worker: what its node gave it."""
        self.lender: bytes | None = None
        """The node it belongs to, where that is another one: its resources are counted there."""
        self.lease = 0
        """Of the leases given so far, which one this is."""
        self.reported = 0.0
        self.idle_since = 0.0

    def has_ended(self, work: Range, low: int, high: int) -> None:
        """It has run these items of a range, and has sent what came of them."""
        ended, client = self.ended, work.task_class.client
        if ended:
            last_client, last_first, last_low, last_high = ended[-1]
            if last_high == low and last_first == work.first and last_client == client:
                ended[-1] = [client, last_first, last_low, high]
                return
        ended.append([client, work.first, low, high])

    def gets_alone(self, work: Range) -> bool:
        """Whether tasks of a range are handed to this worker one at a time."""
        return work.alone or (work.task_class.runs_once and not self.takes_notes)

    def runs(self, task: Task) -> bool:
        """Whether a task is here, and somebody is to hear what becomes of it."""
        if self.superseded is not None and self.superseded.task == task:
            return False
        return any(work.holds(*task) for work in self.outstanding)

    def forgive(self, client: bytes, first: int, item: int) -> None:
        """It is about to be killed for a task, which must not run again."""
        self.blameless = True
        for at, work in enumerate(self.outstanding):
            if work.holds(client, first, item):
                killed = Withdrawn(work.tail(item).head(item + 1))
                del self.outstanding[at]
                parts = sorted([killed, *work.without([item])], key=lambda part: part.low)
                for part in reversed(parts):
                    self.outstanding.insert(at, part)
                return

    def ranges(self) -> list[Range]:
        """Return what it has, without what is superseded."""
        if self.superseded is None:
            return list(self.outstanding)
        return without(self.outstanding, self.superseded.task)


@define
class Claim:
    """An actor's need for a worker (or for room in a shared one) and resources."""

    actor: bytes
    placement: dict[str, int]
    resources: dict[str, int]
    env: Environment
    shared_host: bytes | None = None
    where: Where = ANYWHERE
    is_loan: bool = False
    """Another node's need: `actor` is the loan's name."""
    was_lost: bool = False
    """As that of a Shape."""
    is_again: bool = False
    """It had a worker before: it does not give way to tasks."""
    turn: int = 0
    """Until `TaskQueues.begun` is that, tasks go first."""


@define
class Run:
    """Send this part of a batch to a worker; ``introduce`` the class it does not know yet."""

    worker: bytes
    work: Range
    low: int
    high: int
    introduce: bool
    gpu_ids: tuple[str, ...]


@define
class Look:
    """Say how much CPU time a worker of this node has used: RunningTimes.looked()."""

    worker: bytes


@define
class Suspect:
    """A worker does not answer: seize() what it has not begun if it has been stopped."""

    worker: bytes


@define
class Granted:
    """Answer a LEASE."""

    client: bytes
    class_number: int
    worker: bytes | None
    recalled: bool
    """Others wait for it: the lease is for a turn."""


@define
class Fork:
    """Start workers with this environment."""

    env: Environment
    count: int


@define
class Kill:
    """End a worker, whatever it is at."""

    worker: bytes
    reason: str


@define
class Fail:
    """End items of a batch: their retries are used up."""

    client: bytes
    first: int
    items: list[int]
    name: str
    reason: str
    is_again: bool = False
    """They ran for lost objects: their submitter is not told."""
    lacks_memory: bool = False
    """There is too little of it, though nothing ran beside them."""


@define
class Claimed:
    """A claim is served: the worker is the actor's, or in_host: its share of one is."""

    actor: bytes
    worker: bytes
    grant: Grant | None
    """None: the worker is another node's, which counts what it holds."""
    in_host: bool = False


@define
class Cancelled:
    """These items of a range were cancelled before they ran: tell their submitter."""

    work: Range
    items: list[int]


@define
class Borrow:
    """Ask another node for a worker."""

    node: bytes
    request: int
    placement: dict[str, int]
    """What must be free there."""
    resources: dict[str, int]
    """What the worker holds while it is ours."""
    env: Environment
    for_actor: bool
    patient: bool
    """We can't do it here, nor can others: it may wait there for its turn."""
    was_lost: bool = False
    """As that of a Shape."""


@define
class GiveBack:
    """A borrowed worker is not needed any more; spent: nor is it good for anything else."""

    worker: bytes
    lender: bytes
    spent: bool = False


@define
class Lend:
    """Answer a BORROW; worker None: there is none to spare."""

    node: bytes
    request: int
    worker: bytes | None
    gpu_ids: tuple[str, ...] = ()


@define
class MoveActors:
    """The node of a borrowed worker is leaving: what lives there may live elsewhere."""

    worker: bytes


@define
class LoanLost:
    """Tell the borrower that a worker of ours has died, perhaps stopped for want of memory."""

    node: bytes
    worker: bytes
    reason: str
    lacks_memory: bool = False


@define
class Offer:
    """Tell a node that waits that workers are free here."""

    node: bytes


@define
class Unschedulable:
    """End items of a batch: they ask for a node or a placement group that is not there."""

    client: bytes
    first: int
    items: list[int]
    name: str
    reason: str
    group: bytes = b""
    """Of the placement group that is gone, where that is the reason."""
    is_again: bool = False
    """They were to run for lost objects: their submitter is not told."""


@define
class ClaimRefused:
    """End an actor: it asks for a node or a placement group that is not there."""

    actor: bytes
    reason: str
    group: bytes = b""
    """Of the placement group that is gone, where that is the reason."""


Command = (
    Cancelled
    | Run
    | Granted
    | Fork
    | Kill
    | Fail
    | Claimed
    | Look
    | Suspect
    | Borrow
    | GiveBack
    | Lend
    | MoveActors
    | LoanLost
    | Offer
    | Unschedulable
    | ClaimRefused
)
