"""A caller's record of one actor and of its pending calls."""

from collections import deque
from collections.abc import Container, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from zray.errors import PendingCallsLimitError
from zray.protocol import knobs
from zray.protocol.addresses import HOLDER, INFERRED, REVIVABLE, Address
from zray.protocol.deadlines import Deadline
from zray.protocol.end_reasons import ANY_END, EndReason, Ends
from zray.protocol.ids import ActorId, ProcessId, is_external_process
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX
from zray.protocol.method_names import (
    DELETE_KEY,
    EARLIER_CALLS,
    END_KEY_TIMER,
    END_TIMER,
    KEEP_TIMER,
    KILL_KEY,
    STORE_SUBSCRIPTIONS,
    MethodField,
    key_of,
    name_of,
)
from zray.protocol.rows import MethodCall
from zray.protocol.specs import DurableSpec

from .route_fields import NO_ADDRESS, RouteFields

CALL_BATCH_SIZE, REMOTE_CALL_BATCH_SIZE = 64, 256
"""The batch size in a stream of calls. A message to another node wakes six threads."""
_BATCH_SIZE_MAX = knobs.tunes(512, tiny=2)
"""The size up to which a batch grows with the number of pending calls."""
_BATCH_DIVISOR = 4
"""A batch may grow to a quarter of the pending calls, because the actor has enough work."""
PENDING, ALIVE, RESTARTING, DEAD = "PENDING", "ALIVE", "RESTARTING", "DEAD"
UNBOUND = "UNBOUND"
"""The state of a route whose actor is away, so that its calls wait for a lookup of its address."""
ActorName = tuple[str, str]
"""A namespace and a name."""
QueueKey = int | tuple[bytes, str | bytes]
"""A call's number, or its sending key and the key or concurrency group that it calls."""
PERSISTENT = -2
"""A call with this number of retries, or a lower one, waits for an actor until its address has
ended. The distance below counts the retries after a listed exception. Checkpoints store both."""
_ENDLESS = 1 << 40
_UNLIMITED = (
    *(STORE_SUBSCRIPTIONS, KILL_KEY, DELETE_KEY, EARLIER_CALLS),
    *(KEEP_TIMER, END_TIMER, END_KEY_TIMER),
)
"""The system methods to which max_pending_calls does not apply."""
is_from_timer: ContextVar[bool] = ContextVar("zray_is_from_timer", default=False)
"""Set while a timer submits its call, which neither waits for blocked calls nor blocks others."""
sending_key: ContextVar[bytes] = ContextVar("zray_sending_key", default=b"")
"""The key of KeyedActors whose code is running. Each key is a caller with an order of its own."""


def persistent(retries: int) -> int:
    """Return the `retries_left` of a persistent call with this max_task_retries."""
    return PERSISTENT - (_ENDLESS if retries < 0 else retries)


def retries_of(retries_left: int) -> int:
    """Return the retries that any call has left after a listed exception; -1 means unlimited."""
    return PERSISTENT - retries_left if retries_left <= PERSISTENT else retries_left


@contextmanager
def from_timer(is_timer: bool = True) -> Generator[None]:
    token = is_from_timer.set(is_timer)
    try:
        yield
    finally:
        is_from_timer.reset(token)


class ActorCall:
    """One call that has no outcome yet."""

    __slots__ = (
        *(
            "arguments",
            "arrived",
            "deadline",
            "is_held",
            "is_late",
            "is_timed",
            "keepalive",
            "method",
            "number",
            "retries_left",
            "returns",
            "sender",
        ),
    )

    def __init__(
        self,
        number: int,
        method: MethodField,
        returns: int,
        arguments: bytes | None,
        keepalive: object,
        retries_left: int,
        deadline: Deadline | None = None,
    ) -> None:
        self.number = number
        self.method = method
        self.returns = returns
        self.arguments = arguments
        self.keepalive = keepalive
        self.retries_left = retries_left
        self.deadline = deadline
        self.arrived = 0
        """The number of return values that have arrived. They arrive in order."""
        self.is_late = False
        """Later calls of other wait queues were sent before this one."""
        self.is_held = False
        """It waits in a queue of its own for the commit of its sender, a key of KeyedActors."""
        self.is_timed = False
        """A timer has made the call while it, or another one, lacked an argument."""
        self.sender = b""
        """The `sending_key` of a call that may have had to wait."""


class _StoredCall(NamedTuple):
    number: int
    nbytes: int


class StoredBacklog:
    """The size of the arguments that pending calls to one actor have copied into the store.

    Only a new such call removes the finished ones, so that a reply costs nothing more.
    """

    def __init__(self) -> None:
        self._calls: deque[_StoredCall] = deque()
        self._nbytes = 0
        self._was_exceeded = False

    def add(self, number: int, nbytes: int, pending: Container[int]) -> bool:
        """Count a call. Return whether the size exceeds the bound for the first time."""
        if self._was_exceeded:
            return False
        calls = self._calls
        calls.append(_StoredCall(number, nbytes))
        self._nbytes += nbytes
        while calls and calls[0].number not in pending:
            self._nbytes -= calls.popleft().nbytes
        if self._nbytes > ACTOR_BACKLOG_BYTES_MAX:  # Calls may have finished out of order.
            self._calls = deque(each for each in calls if each.number in pending)
            self._nbytes = sum(each.nbytes for each in self._calls)
            # One large argument is no backlog.
            self._was_exceeded = self._nbytes - nbytes > ACTOR_BACKLOG_BYTES_MAX
        return self._was_exceeded


class ActorRoute:
    """The location and state of one actor, and this process's pending calls to it."""

    __slots__ = (
        "__weakref__",
        "actor",
        "address",
        "batch_size",
        "batch_size_min",
        "bindings",
        "cause",
        "class_name",
        "data_only",
        "durable",
        "end_reason",
        "excused_below",
        "follows_after",
        "has_ended",
        "has_handles",
        "has_order",
        "highest_overtaking",
        "identity",
        "incarnation",
        "is_journaled",
        "is_shard",
        "keepalive",
        "key_calls",
        "last_dead_incarnation",
        "last_interrupted",
        "last_process",
        "max_pending_calls",
        "name",
        "outgoing",
        "owner",
        "pending",
        "pending_bytes",
        "process",
        "resent",
        "returns_after",
        "state",
        "stored_backlog",
        "successor",
        "transferred",
        "wait_queues",
        "was_alive",
        "watch_calls",
        "watched",
        "watches_at_call",
    )

    def __init__(self, actor: ActorId, max_pending_calls: int) -> None:
        self.actor = actor
        self.address: Address | None = None
        """None if the actor ends with its id."""
        self.durable: DurableSpec | None = None
        self.identity: bytes = actor
        """Address.identity, or else the actor's id."""
        self.returns_after: Ends = ()
        """The ends of an id after which the actor may come back."""
        self.has_ended = False
        """The address of an unbound route had ended at the last lookup. A creation may reuse it."""
        self.bindings = 0
        """Counts the ids that the route has had, which identifies an outdated lookup."""
        self.last_interrupted = 0
        """The last call that was in flight when an id ended. Only that journal may get it again."""
        self.has_handles = False
        self.keepalive: object = None
        """A reference to an actor whose handles have only earlier ids."""
        self.name: ActorName | None = None
        """The name under which a handle was created or looked up."""
        self.follows_after: Ends = ()
        """The final ends after which calls go to the next holder of the name."""
        self.successor: ActorRoute | None = None
        """The route that takes this one's calls. All calls to one id need one route, for order."""
        self.is_shard = False
        """Set before a call to a shard of KeyedActors that names no key."""
        self.class_name = ""
        """Set by its handles, for the state API."""
        self.owner = ""
        """The driver or the actor with which the actor ends, in hex, once this process knows."""
        self.excused_below = 0
        """The calls below this number were made before the program itself killed the actor, so
        their failure is no unhandled error."""
        self.state = PENDING
        self.process: ProcessId | None = None
        self.last_process = b""
        """The latest `process`, which stays after its death."""
        self.incarnation = -1
        self.last_dead_incarnation = -1
        """The last incarnation known to be dead. An ACTOR_STATE about it may still arrive."""
        self.cause = b""
        self.end_reason: EndReason | None = None
        """Why the actor has ended, once this process knows."""
        self.max_pending_calls = max_pending_calls
        self.data_only = False
        """The actor accepts only plain data as arguments, not pickles."""
        self.is_journaled = False
        """The actor deduplicates repeated calls (actors/recovery/dedup_table.py)."""
        self.has_order = True
        """Calls run in order within each group, because the actor is neither async nor threaded."""
        self.pending: dict[int, ActorCall] = {}
        self.watch_calls: set[int] = set()
        """The pending calls that watch keys of this shard. They are not work in progress."""
        self.key_calls: dict[bytes, set[int]] = {}
        """For max_pending_calls, the recent calls to each key. Some may have finished."""
        self.pending_bytes = 0
        """The total size of the pending calls' arguments."""
        self.stored_backlog: StoredBacklog | None = None
        self.outgoing: list[MethodCall] = []
        self.wait_queues: dict[QueueKey, deque[ActorCall]] = {}
        """The wait queues, each headed by a call with unresolved arguments."""
        self.highest_overtaking = 0
        """The highest call number that was sent while lower ones were waiting."""
        self.batch_size = self.batch_size_min = CALL_BATCH_SIZE
        """The number of outgoing calls that triggers a flush."""
        self.transferred: list[bytes] = []
        """The large arguments of the last call that had any and was sent alone."""
        self.watched = False
        self.watches_at_call = False
        """The node lets this new actor yield to tasks, until it learns of a first call."""
        self.was_alive = False
        """The node has reported another state than DEAD."""
        self.resent = False
        """Calls of a dead incarnation wait to be resent. A late reply may still complete them."""

    def row(self) -> tuple[Any, ...]:
        """Return the stored RouteFields, from which another process makes a route of its own."""
        # An earlier run's handle needs no other holder once its own actor has answered.
        is_confirmed = self.address is not None and self.was_alive and self.state != DEAD
        has_holder = self.successor is not None and self.successor.is_holder
        follows = has_holder or (self.follows_name and not is_confirmed)
        address: tuple[str, ...] | None = None
        if self.address is None and self.is_journaled and self.name:
            address = NO_ADDRESS
        elif self.address is not None and self.address.kind == REVIVABLE:
            address = (*self.address,)
        served_name, name = (self.name, None) if follows else (None, self.name)
        flags = self.data_only, self.is_journaled, self.has_order
        return RouteFields(*flags, self.durable, served_name, name, address).row()

    @property
    def follows_name(self) -> bool:
        """Whether the actor is a served object, or that of an earlier run."""
        return self.follows_after == ANY_END

    @property
    def is_holder(self) -> bool:
        """Whether the route stands for any holder of a name, and only forwards its calls."""
        return self.address is not None and self.address.kind == HOLDER

    @property
    def is_inferred(self) -> bool:
        return self.address is not None and self.address.kind == INFERRED

    @property
    def may_be_outdated(self) -> bool:
        """Whether the actor may have another id by now."""
        if self.address is None or self.state == DEAD:
            return False
        has_unread_end = self.last_dead_incarnation > self.incarnation
        return self.state == UNBOUND or has_unread_end or not self.was_alive

    def current(self) -> ActorRoute:
        """Return the route that has replaced one with an inferred address, or else this one."""
        successor = self.successor
        return self if successor is None or successor.is_holder else successor.current()

    def next_hop(self) -> ActorRoute | None:
        if self.successor is not None and self.successor.state == DEAD and self.is_holder:
            self.successor = None  # The name must be looked up again.
        return self.successor

    def destination(self) -> ActorRoute:
        """Return the route for a new call, which must not overtake the calls that wait here."""
        successor = self.next_hop()
        if successor is None or self.wait_queues:
            return self
        if successor.is_holder and not successor.pending:
            successor.cause = self.cause  # Handles of several dead actors may share it.
        return successor.destination()

    @property
    def is_gone(self) -> bool:
        """Whether the address has ended, and with it the timers that call the actor."""
        route = self.current()
        if route.state != DEAD:
            return route.has_ended
        return route.successor is None or route.ends_timers or route.successor.has_ended

    @property
    def ends_timers(self) -> bool:
        """Whether timers end with this id while calls follow its name, as for a served object."""
        return self.was_alive and self.follows_name and self.address is None

    def set_fate(self, *, may_return: bool) -> None:
        """Record what the owner node knows about the end of this id, beyond its reason."""
        self.has_ended = not may_return
        if may_return and self.address is not None:
            self.returns_after = ANY_END

    def is_final(self, reason: EndReason) -> bool:
        """Return whether the actor cannot come back after its id has ended for this reason."""
        return self.has_ended or reason not in self.returns_after

    @property
    def work_count(self) -> int:
        return len(self.pending) - len(self.watch_calls)

    def _count_ahead(self, method: MethodField, number: int) -> int:
        """Note a new call, and count the earlier ones that share its max_pending_calls."""
        key, pending = key_of(method), self.pending.keys()
        if name_of(method) in _UNLIMITED:
            return -1
        if key is None:
            if self.key_calls:  # A shard itself has no limit.
                return -1
            if (count := self.work_count) >= self.max_pending_calls and self.address:
                count -= sum(name_of(each.method) in _UNLIMITED for each in self.pending.values())
            return count
        if len(self.key_calls) > 2 * len(pending):
            self.key_calls = {k: v for k, v in self.key_calls.items() if not pending.isdisjoint(v)}
        calls = self.key_calls.setdefault(key, set())
        if len(calls) >= self.max_pending_calls:
            calls = self.key_calls[key] = pending & calls
        if (count := len(calls)) < self.max_pending_calls:
            calls.add(number)
        return count

    def check_limits(self, method: MethodField = "", number: int = 0) -> None:
        """Raise PendingCallsLimitError if another call would exceed a limit."""
        limit = self.max_pending_calls
        if limit >= 0 and (count := self._count_ahead(method, number)) >= limit:
            raise PendingCallsLimitError(
                f"{count} calls wait for this actor and max_pending_calls is"
                f" {limit}: get() some results first, or raise the limit",
                limit=limit,
            )
        if self.pending_bytes > ACTOR_BACKLOG_BYTES_MAX:
            knobs.reached("ACTOR_BACKLOG_BYTES_MAX")
            raise PendingCallsLimitError(
                f"{self.pending_bytes} bytes of arguments wait for this actor and"
                f" the limit is {ACTOR_BACKLOG_BYTES_MAX}: get() some results first, or put()"
                " a shared argument and pass the ref",
                limit=len(self.pending),
            )

    def grow_batch(self) -> None:
        """Grow the batch size with the number of pending calls. Called when a batch is full."""
        if self.process is None or is_external_process(self.process):
            return  # An embedding program handles a whole message in one loop iteration.
        share = len(self.pending) // _BATCH_DIVISOR
        self.batch_size = max(self.batch_size_min, min(share, _BATCH_SIZE_MAX))


class HeldCall(NamedTuple):
    """A call that waits for ActorSubmitter.release()."""

    route: ActorRoute
    call: ActorCall


class HeldCalls(dict[int, HeldCall]):
    """The calls that wait for one commit, by their numbers."""

    is_closed = False
    """Whether the commit has taken them. A thread's later call then leaves at once."""
