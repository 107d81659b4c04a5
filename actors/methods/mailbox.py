"""The mailbox of one actor: a state machine that decides which call starts next.

A call passes three stages::

    put() -> inbox -- admission --> waiting in its group -- take() --> running -> finish()

- Admission. Calls are admitted in their order of arrival. A call whose number its caller has used
  before is a duplicate. A serial actor admits a call only when that call can start, so a checkpoint
  between two calls finds only finished calls in `last_numbers`.
- Concurrency. Each group starts its calls in order, up to its limit. No group delays another.
- Batches. Consecutive calls of a method with `batch_size` stay in the inbox until their batch is
  full, another method is called, or `batch_wait` is over. They are then admitted as one call.
- Cancellation and deadlines. A cancelled or expired call keeps its place, and take() returns a Skip
  at its turn. A journal therefore sees all calls in one order. A conflated message of a topic
  counts as cancelled if a newer one of another publisher has overtaken it.
- Overload. A call that cannot finish in time is skipped as an expired one is (load_shedding.py).
- Barriers. The upgrade of a concurrent actor must run alone. Later calls are held until the
  barrier is lifted. Only the actor's own process may pass it, while a call ahead of it is
  unfinished, because that call may be waiting for them.
- Holds. During a planned stop, only the calls that the Hold admits may start. They overtake the
  other calls of a concurrent actor. A serial actor first runs the calls ahead of them.
- Backpressure. The calls of a caller that is behind with its results are *parked*: a serial actor's
  before their admission, and a concurrent actor's in their group. They return in their order.

The mailbox has no thread, loop, lock or clock. Its I/O layer is dispatcher.py.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from enum import Enum, auto
from itertools import chain, islice
from math import inf
from typing import Any, NamedTuple, Protocol

from zray.protocol import knobs
from zray.protocol.deadlines import local_time, slack_of
from zray.protocol.method_names import MethodField

from ..actor_call import ActorCall, Delivery, Stamp
from .batches import BATCHED, batch_of, members_of
from .load_shedding import Durations, Request, Shedder

CallId = tuple[bytes, int]
"""A caller and its number for a call."""

_EARLY_CANCELS_MAX = knobs.rebuilds(10_000, tiny=1)
"""Beyond this many cancellations without a call, a worker forgets those whose calls can no longer
be in transit."""
_IN_TRANSIT_S = 300.0
"""A call that has not followed its cancellation within this time had finished before it."""
_STAMPS_MAX = knobs.raises(100_000, tiny=1)
"""Beyond this many keys, a subscriber with conflate=True forgets those that have had no value for
five minutes. If another publisher's value arrives that may be older than a forgotten one, it fails
with DeadlineExceededError, and its publisher counts it as dropped."""
_NOBODY = frozenset[bytes]()
_LATE_MIN = 64
"""The number of late calls that are remembered before old ones are pruned."""


class Reason(Enum):
    """Why a call does not run."""

    DUPLICATE = auto()
    CANCELLED = auto()
    EXPIRED = auto()
    SHED = auto()
    BARRIER = auto()
    """It runs outside the groups, and the I/O layer calls lift_barrier() afterwards."""


class Skip(NamedTuple):
    """A call that has left the mailbox and must not run."""

    call: ActorCall
    reason: Reason


class BatchTimer(NamedTuple):
    """A request to call batch_due(first) at a time."""

    first: ActorCall
    due_at: float


class Barrier:
    """The calls on both sides of a barrier."""

    def __init__(self, call: ActorCall, ahead: Iterable[CallId]) -> None:
        self.call = call
        self.ahead = set(ahead)
        self.held: deque[ActorCall] = deque()
        self.is_passable = True
        """False once it holds a call of the actor's own process, which none may overtake."""


class MethodPolicy(Protocol):
    """The options of a method that decide when its calls start."""

    wire_name: MethodField
    group: str
    batch_size: int
    batch_wait_s: float


class Hold(Protocol):
    """Selects the calls that may start during a planned stop (lifecycle/planned_stop.py)."""

    def first_admitted(
        self, calls: Iterable[ActorCall], *, has_groups: bool
    ) -> ActorCall | None: ...


class Stamps:
    """Orders the conflated values that several publishers send to one actor (last writer wins)."""

    def __init__(self) -> None:
        self.newest: OrderedDict[bytes, tuple[float, bytes, float]] = OrderedDict()
        """By the key's digest: the time of publication, the publisher and the time of the turn."""
        self._forgotten_at = 0.0
        """The high-water mark of the evicted times of publication."""
        self._forgotten_by: bytes | None = None
        """The publisher of all evicted values, or b"" if there were several."""

    def admit(self, publisher: bytes, stamp: Stamp, now: float) -> Reason | None:
        """Record a value whose turn has come, or return why it must not run."""
        newest = self.newest
        if (known := newest.get(stamp.digest)) is not None:
            if known[1] != publisher and known[0] > stamp.published_at:
                return Reason.CANCELLED
            newest.move_to_end(stamp.digest)
        elif self._forgotten_at > stamp.published_at and self._forgotten_by != publisher:
            knobs.reached("_STAMPS_MAX")
            return Reason.EXPIRED
        newest[stamp.digest] = stamp.published_at, publisher, now
        while len(newest) > _STAMPS_MAX and now - next(iter(newest.values()))[2] > _IN_TRANSIT_S:
            _digest, (published_at, evicted_by, _turn_at) = newest.popitem(last=False)
            self._forgotten_at = max(self._forgotten_at, published_at)
            self._forgotten_by = evicted_by if self._forgotten_by in (None, evicted_by) else b""
        return None


class Callers:
    """The state of callers that all mailboxes of a process share.

    Args:
        node: the node of this process, whose clock the deadlines are converted to.
        unanswered: ReplyCache.running, to which admission adds the calls of remote callers.
        process: this process.
    """

    def __init__(
        self, node: bytes, unanswered: Mapping[bytes, dict[int, None]], process: bytes = b""
    ) -> None:
        self.node, self.unanswered = node, unanswered
        self.process = process
        self.hold: Hold | None = None
        self.behind = _NOBODY
        """The callers that do not read their results (slow_callers.py)."""
        self.early_cancels: OrderedDict[CallId, float] = OrderedDict()
        """The arrival times of the cancellations that may have overtaken their calls or tasks."""
        self.stamps: defaultdict[bytes, Stamps] = defaultdict(Stamps)
        """The stamps of each actor, until it ends."""

    def cancel_early(self, client: bytes, number: int, now: float) -> None:
        cancels = self.early_cancels
        cancels[client, number] = now
        while len(cancels) > _EARLY_CANCELS_MAX:
            knobs.reached("_EARLY_CANCELS_MAX")
            try:
                oldest, arrived_at = next(iter(cancels.items()))
            except RuntimeError, StopIteration, KeyError:
                return  # A mailbox has removed an entry in another thread.
            if now - arrived_at < _IN_TRANSIT_S:
                return
            cancels.pop(oldest, None)


class Group:
    """A concurrency group: calls of one actor that may run concurrently, up to a limit."""

    __slots__ = ("limit", "name", "parked", "running", "shedder", "started_at", "waiting")

    def __init__(self, name: str, limit: int) -> None:
        self.name, self.limit = name, limit
        self.waiting: OrderedDict[ActorCall, None] = OrderedDict()
        """A FIFO queue. An empty deque would take five times the memory."""
        self.parked: list[ActorCall] = []
        self.running: dict[ActorCall, Sequence[ActorCall]] = {}
        """The running calls. A batch maps to the members with which it has started."""
        self.started_at = 0.0
        """The time at which take() last started a call."""
        self.shedder: Shedder | None = None
        """None until a call with a deadline starts. The keys of a shard share one."""

    @property
    def is_ready(self) -> bool:
        """Whether an admitted call can start."""
        return bool(self.waiting) and len(self.running) < self.limit


class LateCalls:
    """Deduplicates one caller's calls that arrived out of order."""

    __slots__ = ("_accepted", "_prune_at")

    def __init__(self, accepted: Iterable[int] = ()) -> None:
        self._accepted = set(accepted)
        self._prune_at = _LATE_MIN

    def __contains__(self, number: int) -> bool:
        return number in self._accepted

    def __iter__(self) -> Iterator[int]:
        return iter(self._accepted)

    @property
    def highest(self) -> int:
        return max(self._accepted, default=0)

    def accept(self, number: int, oldest: int) -> bool:
        """Return whether a call is new. No call below `oldest` can arrive any more."""
        if number in self._accepted:
            return False
        self._accepted.add(number)
        if len(self._accepted) > self._prune_at:
            self._accepted = {each for each in self._accepted if each >= oldest}
            self._prune_at = max(_LATE_MIN, 2 * len(self._accepted))
        return True


class Mailbox:
    """The unfinished calls of one incarnation of an actor.

    Args:
        limits: the limit of each concurrency group. The default group is named "".
        is_serial: whether the actor runs one synchronous call at a time.
    """

    __slots__ = (
        *("_admitted", "_batch_len", "_callers", "_due_len", "_late", "default", "groups", "inbox"),
        *("is_closed", "is_draining", "is_repeat", "is_serial", "last_numbers", "policy_of"),
        *("barrier", "barrier_method", "behind", "parked", "_parks_inbox", "timer", "_unadmitted"),
        "durations",
    )

    def __init__(self, callers: Callers, limits: Mapping[str, int], *, is_serial: bool) -> None:
        self._callers, self.is_serial = callers, is_serial
        self.groups = {name: Group(name, limit) for name, limit in limits.items()}
        self.default = self.groups[""]
        self.policy_of: Callable[[ActorCall], MethodPolicy | None] | None = None
        """Set if the actor has groups or batches. It returns None for an unknown method."""
        self.is_repeat: Callable[[ActorCall, set[Any]], bool] | None = None
        """Set if the actor has a journal: Deduplicator.is_repeat()."""
        self.inbox: deque[ActorCall] = deque()
        self.parked: list[ActorCall] = []
        self._parks_inbox = False
        self.behind = _NOBODY
        """Callers.behind at the last park()."""
        self.last_numbers: dict[bytes, int] = {}
        """Each caller's highest admitted call number. Lower ones are duplicates, unless late."""
        self._late: dict[bytes, LateCalls] = {}
        self._admitted: dict[CallId, ActorCall] = {}
        """An index of a concurrent actor's admitted calls. A member maps to its batch."""
        self._unadmitted: dict[CallId, ActorCall] | None = None
        """An index of the other waiting calls. It exists from a search until they have all left."""
        self._batch_len = 0
        """The number of calls at the front of the inbox that wait for their batch to fill."""
        self._due_len = 0
        """The number of calls at the front of the inbox whose wait for a batch is over."""
        self.timer: BatchTimer | None = None
        """A command for the I/O layer, which resets it."""
        self.is_draining = self.is_closed = False
        self.barrier_method: str | None = None
        """The method whose calls are barriers, if the actor is concurrent and can be upgraded."""
        self.barrier: Barrier | None = None
        self.durations: Durations | None = None
        """Set while this is the mailbox of a key whose calls with deadlines queue."""

    # -- Events ----------------------------------------------------------------------------------

    def put(self, calls: Delivery) -> None:
        if self._unadmitted is not None:
            _add_to_index(self._unadmitted, calls)
        if self.barrier is not None:
            self._put_behind(self.barrier, calls)
        elif self._parks_inbox and calls[0].client in self.behind and not self.is_closed:
            self.parked += calls
        elif not self.is_closed:
            self.inbox += calls

    def park(self, *, in_inbox: bool) -> None:
        """Park the calls of the callers that have fallen behind, and release those of the others.

        Args:
            in_inbox: whether the calls wait in the inbox, and not in their groups.
        """
        if self.behind is self._callers.behind:
            return
        self.behind = behind = self._callers.behind
        self._parks_inbox = in_inbox and bool(behind)
        if in_inbox:
            ready, self.parked = _partition([*self.inbox, *self.parked], behind)
            self.inbox.clear()  # A journal shares this deque.
            self.inbox += ready
            self._batch_len = self._due_len = 0
            return
        for group in self.groups.values():
            ready, group.parked = _partition([*group.waiting, *group.parked], behind)
            group.waiting = OrderedDict.fromkeys(ready)

    def take(self, group: Group | None, now: float) -> ActorCall | Skip | None:
        """Start the next call of a group, or return a call to skip, or None if there is neither.

        The caller handles the result and calls again until it gets None. With no group, the
        mailbox only admits calls.
        """
        callers = self._callers
        self.park(in_inbox=self.is_serial)
        while True:
            has_room = group is not None and len(group.running) < group.limit
            if (hold := callers.hold) is not None and has_room:
                assert group is not None
                has_room = self._passes(hold, group)
            if has_room and group is not None and group.waiting:
                return self._start_waiting(group, now)
            if not self.inbox or (self.is_serial and not has_room):
                return None
            target = self.default
            if self.policy_of is not None:
                policy = self.policy_of(self.inbox[0])
                target = self._group_of(policy)
                if not self._is_due(policy, now):
                    return None
                if batch := self._admit_batch(policy, now):
                    self._enqueue(target, batch)
                    continue
            call = self.pop()
            if not self.admit(call):
                return Skip(call, Reason.DUPLICATE)
            may_skip = call.is_cancelled or call.deadline or call.stamp or callers.early_cancels
            if may_skip and (reason := self._reason_to_skip(target, call, now)):
                return Skip(call, reason)
            if not self.is_serial:
                if call.method == self.barrier_method:
                    return self._raise_barrier(call)
                self._admitted[call.client, call.number] = call
            if has_room and target is group and call.client not in self.behind:
                target.running[call] = ()
                target.started_at = now
                self._start_run(target, call, now)
                return call
            self._enqueue(target, call)

    def pop(self) -> ActorCall:
        """Remove the first call of the inbox."""
        call = self.inbox.popleft()
        if (index := self._unadmitted) is not None:
            index.pop((call.client, call.number), None)
            self._unadmitted = index or None
        return call

    def _group_of(self, policy: MethodPolicy | None) -> Group:
        return self.groups[policy.group if policy else ""]

    def _enqueue(self, group: Group, call: ActorCall) -> None:
        if self.behind and not self.is_serial:
            clients = {each.client for each in members_of(call)}
            if clients <= self.behind:
                group.parked.append(call)
                return
            if clients & self.behind:  # A mixed batch must not overtake its callers' calls.
                group.waiting.update(dict.fromkeys(group.parked))
                group.parked = []
        group.waiting[call] = None

    def finish(self, group: Group, call: ActorCall) -> None:
        """Free the slot of a call that take() has started."""
        members = group.running.pop(call)
        if not self.is_serial:
            for each in members or (call,):
                self._admitted.pop((each.client, each.number), None)

    def advance(self, now: float) -> ActorCall | Skip | None:
        """Finish a serial actor's running call, if there is one, and do as take() does.

        A call that needs no decision skips take(), which would cost a quick method a tenth more.
        """
        running, inbox, callers = self.default.running, self.inbox, self._callers
        running.clear()
        if self.behind is not callers.behind:
            self.park(in_inbox=True)
        if inbox and self.policy_of is None and callers.hold is None and self._unadmitted is None:
            call = inbox[0]
            client, number = call.client, call.number
            is_plain = call.oldest is None and not (
                call.is_cancelled or call.deadline or call.stamp
            )
            if is_plain and number > self.last_numbers.get(client, 0) and not callers.early_cancels:
                self.last_numbers[client] = number
                if client in callers.unanswered:
                    callers.unanswered[client][number] = None
                running[inbox.popleft()] = ()
                return call
        return self.take(self.default, now)

    def recheck(self, group: Group, call: ActorCall, now: float) -> Skip | None:
        """Return the Skip of an admitted call, or remove one member of a batch and return its Skip.

        An event loop also asks after take(), because other coroutines run before a new one.
        """
        call.run = None
        for each in members_of(call):
            if reason := self._reason_to_skip(group, each, now):
                self._admitted.pop((each.client, each.number), None)
                if call.members:
                    call.members.remove(each)
                return Skip(each, reason)
        self._start_run(group, call, now)
        return None

    def cancel(self, client: bytes, number: int, is_implicit: bool = False) -> ActorCall | None:
        """Mark a call as cancelled and return it, or None if it is not here.

        If it has not started, it becomes `is_answered`, and the I/O layer must reply at once. A
        call that outlives its caller gets no mark for an implicit cancellation.
        """
        waiting = self.find_waiting(client, number)
        call = waiting or self.find_running(client, number)
        if call is None or call.is_answered or call.must_finish:
            return None
        self._callers.early_cancels.pop((client, number), None)
        if is_implicit and call.run is not None:
            call.run.due_at = -inf  # The deadline of another node comes sooner than its copy here.
        if not (is_implicit and (call.outlives_caller or (call.is_cancelled and waiting is None))):
            call.is_cancelled, call.is_answered = True, waiting is not None
            call.is_revocable = is_implicit
        return call

    def batch_due(self, first: ActorCall) -> None:
        """End the wait of the batch that starts with this call, if it is still waiting."""
        if self.is_filling(first):
            self._due_len, self._batch_len = self._batch_len, 0

    def drain(self) -> None:
        """Expect no more calls: no batch waits any longer, and `is_drained` will become true."""
        self.is_draining = True

    def close(self) -> None:
        """Drop the waiting calls and all later ones. The node notifies their callers."""
        self.is_closed, self.timer = True, None
        self.barrier = self._unadmitted = None
        self.inbox = deque()  # A journal may be reading the old one.
        self.parked = []
        self._batch_len = self._due_len = 0
        self.policy_of = self.is_repeat = None  # They refer to the actor.
        for group in self.groups.values():
            for call in (*group.waiting, *group.parked):
                for each in members_of(call):
                    self._admitted.pop((each.client, each.number), None)
            group.waiting.clear()
            group.parked = []

    # -- Queries ---------------------------------------------------------------------------------

    @property
    def admitted_count(self) -> int:
        groups = self.groups.values()
        return sum(len(each.waiting) + len(each.parked) + len(each.running) for each in groups)

    @property
    def is_drained(self) -> bool:
        return self.is_draining and not (
            self.inbox or self.parked or self.barrier or self.admitted_count
        )

    @property
    def is_next_pinned(self) -> bool:
        return bool(self.inbox) and self.inbox[0].is_pinned

    def is_filling(self, first: ActorCall) -> bool:
        """Return whether the batch that starts with this call is waiting for more calls."""
        return self._batch_len > 0 and self.inbox[0] is first

    def waiting(self) -> list[ActorCall]:
        calls = [call for group in self.groups.values() for call in (*group.waiting, *group.parked)]
        calls += (*self.unadmitted(), *self.parked)
        return [each for call in calls for each in members_of(call)]

    def running(self) -> list[ActorCall]:
        """Return the running calls. A batch counts as one."""
        return [call for group in self.groups.values() for call in group.running]

    def waiting_behind(self, call: ActorCall) -> list[ActorCall]:
        """Return the calls that need the slot of a running one."""
        if self.is_serial:
            return [each for each in self.waiting() if each.client not in self.behind]
        groups = (group for group in self.groups.values() if call in group.running)
        return [each for group in groups for each in group.waiting]

    def find_waiting(self, client: bytes, number: int) -> ActorCall | None:
        if (call := self._find_admitted(client, number)) is not None:
            return None if self._is_running(call) else _member(call, client, number)
        if (index := self._unadmitted) is None:
            _add_to_index(index := {}, chain(self.unadmitted(), self.parked))
            self._unadmitted = index or None
        call = index.get((client, number))
        return call if call is not None and self.is_new(call) else None

    def find_running(self, client: bytes, number: int) -> ActorCall | None:
        call = self._find_admitted(client, number)
        return _member(call, client, number) if call and self._is_running(call) else None

    def is_unfinished(self, client: bytes, number: int) -> bool:
        """Return whether a concurrent actor has admitted a call, and has not finished it."""
        return (client, number) in self._admitted

    def highest_admitted(self) -> dict[bytes, int]:
        """Return each caller's highest admitted number, including late calls."""
        highest = dict(self.last_numbers)
        for client, late in self._late.items():
            highest[client] = max(late.highest, highest.get(client, 0))
        return highest

    def check(self) -> None:
        """Assert the invariants."""
        admitted: dict[CallId, ActorCall] = {}
        for group in self.groups.values():
            assert len(group.running) <= group.limit, f"group {group.name!r} exceeds its limit"
            assert not group.running.keys() & group.waiting.keys()
            for call in (*group.waiting, *group.parked, *group.running):
                admitted.update({(each.client, each.number): call for each in members_of(call)})
        assert self._admitted.items() <= admitted.items(), "the index has a finished call"
        unadmitted = {*self.unadmitted(), *self.parked}
        assert unadmitted.issuperset((self._unadmitted or {}).values()), "an indexed call has left"
        assert not self.is_serial or self.admitted_count <= 1, "a serial actor has admitted ahead"
        assert not (self._batch_len and self._due_len)
        assert self._batch_len + self._due_len <= len(self.inbox)
        assert not (self.is_closed and self.waiting()), "a closed mailbox has waiting calls"

    def unadmitted(self) -> Iterable[ActorCall]:
        return self.inbox if self.barrier is None else (*self.inbox, *self.barrier.held)

    def _find_admitted(self, client: bytes, number: int) -> ActorCall | None:
        if not self.is_serial:
            return self._admitted.get((client, number))
        for call in self.default.running or self.default.waiting:
            if _member(call, client, number):
                return call
        return None

    def _is_running(self, call: ActorCall) -> bool:
        return any(call in group.running for group in self.groups.values())

    # -- Holds and barriers ----------------------------------------------------------------------

    def _passes(self, hold: Hold, group: Group) -> bool:
        """Return whether a group may start its next call, after moving an admitted one forward."""
        if self.is_serial:  # An admitted call has usually arrived last.
            calls = reversed(self.inbox)
            return bool(group.waiting or hold.first_admitted(calls, has_groups=False))
        if len(self.inbox) > self._batch_len:
            return False  # One search follows the admission of all arrived calls.
        call = hold.first_admitted(group.waiting, has_groups=len(self.groups) > 1)
        if call is not None:
            group.waiting.move_to_end(call, last=False)
        return call is not None

    def _raise_barrier(self, call: ActorCall) -> Skip:
        self.barrier = Barrier(call, self._admitted)
        later, self.inbox = self.inbox, deque()
        self._put_behind(self.barrier, later)
        return Skip(call, Reason.BARRIER)

    def _put_behind(self, barrier: Barrier, calls: Iterable[ActorCall]) -> None:
        for call in calls:
            if barrier.is_passable and call.client == self._callers.process:
                is_needed = not self._admitted.keys().isdisjoint(barrier.ahead)
                if is_needed and call.method != self.barrier_method:
                    self.inbox.append(call)
                    continue
                barrier.is_passable = False
            barrier.held.append(call)

    def settle(self) -> int:
        """Return a number that falls as the calls ahead of the barrier finish.

        It is 0 if no call runs. None starts after that, until the barrier is lifted.
        """
        barrier = self.barrier
        if barrier is None:
            return 0
        barrier.ahead &= self._admitted.keys()
        if self.admitted_count:
            return 1 + len(barrier.ahead)
        barrier.held.extendleft(reversed(self.inbox))  # They were waiting for a batch to fill.
        self.inbox.clear()
        self._batch_len = self._due_len = 0
        return 0

    def lift_barrier(self) -> None:
        if self.barrier is not None:
            self.inbox += self.barrier.held
            self.barrier = None

    # -- Admission -------------------------------------------------------------------------------

    def late_numbers(self) -> list[tuple[bytes, list[int]]]:
        """Return the admitted late calls of each caller, for a checkpoint."""
        return [(client, [*late]) for client, late in self._late.items()] if self._late else []

    def set_admitted(self, last_numbers: Mapping[bytes, int], late: Iterable[Any]) -> None:
        """Replace the record of admitted calls with that of a checkpoint."""
        self.last_numbers = dict(last_numbers)
        self._late = {client: LateCalls(numbers) for client, numbers in late}

    def callers(self) -> set[bytes]:
        """Return the callers whose numbers are recorded (any thread)."""
        return {*self.last_numbers, *self._late}

    def forget(self, gone: Set[bytes]) -> None:
        """Drop the numbers of callers that have no call here, and will never send one again."""
        if not gone.isdisjoint(self.last_numbers):  # A new dict, because a dict never shrinks.
            numbers = self.last_numbers.items()
            self.last_numbers = {client: last for client, last in numbers if client not in gone}
        for client in self._late.keys() & gone:
            del self._late[client]

    def forget_all(self) -> None:
        """Prepare an empty mailbox for another key."""
        self.last_numbers.clear()
        self._late.clear()
        self.durations = None

    def is_new(self, call: ActorCall) -> bool:
        return not self.has_admitted(call.client, call.number, is_late=call.oldest is not None)

    def has_admitted(self, client: bytes, number: int, *, is_late: bool) -> bool:
        if is_late:
            return number in self._late.get(client, ())
        return number <= self.last_numbers.get(client, 0)

    def admit(self, call: ActorCall, *, is_replayed: bool = False) -> bool:
        """Record the number of a call, and return False if it is a duplicate."""
        client, number = call.client, call.number
        if call.oldest is not None:
            if not self._late.setdefault(client, LateCalls()).accept(number, call.oldest):
                return False
        elif number > self.last_numbers.get(client, 0):
            self.last_numbers[client] = number
        else:
            return False
        # The reply to a cancelled call may have left already, and a duplicate must get it again.
        unanswered = self._callers.unanswered
        if client in unanswered and not (is_replayed or call.is_answered):
            unanswered[client][number] = None
        return True

    def _reason_to_skip(self, group: Group, call: ActorCall, now: float) -> Reason | None:
        callers = self._callers
        if callers.early_cancels and (call.client, call.number) in callers.early_cancels:
            callers.early_cancels.pop((call.client, call.number), None)
            call.is_cancelled = not call.must_finish
        if call.stamp and (
            reason := callers.stamps[call.actor].admit(call.client, call.stamp, now)
        ):
            return reason
        return self._reason_of_deadline(group, call, now) or (
            Reason.CANCELLED if call.is_cancelled else None
        )

    def _reason_of_deadline(self, group: Group, call: ActorCall, now: float) -> Reason | None:
        if (request := self._request_of(call, now)) is None:
            return None
        if now >= request.due_at:
            return Reason.EXPIRED
        if group.shedder is None or call.must_finish or call.is_cancelled:
            return None
        return Reason.SHED if group.shedder.is_hopeless(request, now) else None

    def _request_of(self, call: ActorCall, now: float) -> Request | None:
        """Return None unless the call has a timeout of its own. It may be a one-way call."""
        if not (deadline := call.deadline) or (slack_s := slack_of(deadline)) == inf:
            return None
        _origin, _at, timeout_s = deadline[:3]
        at = local_time(deadline, self._callers.node, call.since or now)
        method = call.method if type(call.method) is str else call.target.name
        return Request(method, at - timeout_s, at + slack_s, self.durations)

    def _start_run(self, group: Group, call: ActorCall, now: float) -> None:
        """Time a call that starts. The oldest member with a deadline stands for a batch."""
        for each in call.members or (call,):
            if each.deadline and (request := self._request_of(each, now)):
                group.shedder = group.shedder or Shedder()
                call.run = group.shedder.start(request, now)
                return

    def _start_waiting(self, group: Group, now: float) -> ActorCall | Skip:
        call = next(iter(group.waiting))
        if call.members and group.shedder and group.shedder.is_backlog(call.since or now):
            self._refill(group, call)
        # A journal may have logged the batch, which must then run as it is.
        skip = self.recheck(group, call, now) if self.is_repeat is None else None
        if self.is_repeat is not None:
            self._start_run(group, call, now)
        if skip is None:
            group.running[call] = [*call.members] if call.members else ()
            group.started_at = now
        if skip is None or not call.members:
            del group.waiting[call]
        return skip or call

    # -- Batches ---------------------------------------------------------------------------------

    def _refill(self, group: Group, batch: ActorCall) -> None:
        """Fill a batch from the following ones, because a smaller one may take just as long."""
        assert self.policy_of is not None
        assert batch.members
        policy = self.policy_of(batch.members[0])
        while policy and len(batch.members) < policy.batch_size:
            following = next(islice(group.waiting, 1, None), None)
            if not (following and following.members and following.method == batch.method):
                return
            batch.members.append(moved := following.members.pop(0))
            self._admitted[moved.client, moved.number] = batch
            if not following.members:
                del group.waiting[following]

    def _is_due(self, policy: MethodPolicy | None, now: float) -> bool:
        """Return False if the first call of the inbox waits for its batch to fill."""
        inbox, first = self.inbox, self.inbox[0]
        if self._due_len or policy is None or not policy.batch_size or first.returns == BATCHED:
            return True
        group = self._group_of(policy)
        if group.shedder and not self._batch_len and self._reason_of_deadline(group, first, now):
            self._due_len = 1  # It is skipped alone, so that the next batch can be full.
            return True
        assert self.policy_of is not None
        length, length_max = self._batch_len or 1, min(len(inbox), policy.batch_size)
        while length < length_max and self.policy_of(inbox[length]) is policy:
            length += 1
        if length == policy.batch_size or length < len(inbox) or self.is_draining:
            self._due_len, self._batch_len = length, 0
            return True
        if not self._batch_len:
            self.timer = BatchTimer(first, (first.since or now) + policy.batch_wait_s)
        self._batch_len = length
        return False

    def _admit_batch(self, policy: MethodPolicy | None, now: float) -> ActorCall | None:
        """Admit the due calls as a batch. Return None if the first call must be admitted alone.

        A batch ends before a duplicate. In a journal it also ends before any other call that will
        not run, because a checkpoint may follow the record of that call.
        """
        inbox, is_repeat = self.inbox, self.is_repeat
        if inbox[0].returns == BATCHED:  # An earlier incarnation has started it.
            for each in members_of(inbox[0]):
                self.admit(each)
            return self.pop()
        if policy is None or not policy.batch_size:
            self._due_len = self._batch_len = 0
            return None
        members, keys = list[ActorCall](), set[Any]()
        while len(members) < self._due_len and self.is_new(call := inbox[0]):
            if is_repeat and (
                self._reason_to_skip(self.default, call, now) or is_repeat(call, keys)
            ):
                break
            self.admit(call)
            members.append(self.pop())
        self._due_len -= len(members) or 1
        if not members:
            return None
        batch = batch_of(members, policy.wire_name, is_logged=is_repeat is not None)
        if not self.is_serial:
            self._admitted.update({(each.client, each.number): batch for each in members})
        return batch


def _add_to_index(index: dict[CallId, ActorCall], calls: Iterable[ActorCall]) -> None:
    for call in calls:
        index.setdefault((call.client, call.number), call)  # A duplicate follows its original.


def _partition(
    calls: list[ActorCall], behind: Set[bytes]
) -> tuple[list[ActorCall], list[ActorCall]]:
    """Return the calls that may start and those to park, which are the last ones of their callers.

    A call from the journal has no arrival time. It must run first, so it is never parked.
    """
    if not behind:
        return calls, []
    ready, parked, parkable = list[ActorCall](), list[ActorCall](), set(behind)
    for call in reversed(calls):
        clients = [each.client for each in call.members] if call.members else (call.client,)
        if call.since is not None and not call.is_pinned and parkable.issuperset(clients):
            parked.append(call)
        else:
            ready.append(call)
            parkable.difference_update(clients)
    return ready[::-1], parked[::-1]


def _member(call: ActorCall, client: bytes, number: int) -> ActorCall | None:
    """Return the call with this id, if it is `call` or in the batch `call`."""
    found = (each for each in members_of(call) if each.number == number and each.client == client)
    return next(found, None)
