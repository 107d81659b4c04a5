"""A caller's record of one actor and of its pending calls."""

from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from zray.errors import PendingCallsLimitError
from zray.protocol import knobs
from zray.protocol.deadlines import Deadline
from zray.protocol.end_reasons import EndReason
from zray.protocol.ids import ActorId, ProcessId, is_external_process
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX
from zray.protocol.method_names import DELETE_KEY, KILL_KEY, MethodField, key_of, name_of
from zray.protocol.rows import MethodCall
from zray.protocol.specs import DurableSpec

CALL_BATCH_SIZE, REMOTE_CALL_BATCH_SIZE = 64, 256
"""The batch size in a stream of calls. A message to another node wakes six threads."""
_BATCH_SIZE_MAX = knobs.tunes(512, tiny=2)
"""The size up to which a batch grows with the number of pending calls."""
_BATCH_DIVISOR = 4
"""A batch may grow to a quarter of the pending calls, because the actor has enough work."""
PENDING, ALIVE, RESTARTING, DEAD = "PENDING", "ALIVE", "RESTARTING", "DEAD"
UNBOUND = "UNBOUND"
"""The state of a route whose calls wait for the lookup of a name. A durable actor's route is then
bound to the new id. Any other stands for the name, and passes its calls to the holder's route."""
ActorName = tuple[str, str]
"""A namespace and a name."""
QueueKey = int | tuple[bytes, str | bytes]
"""A call's number, or its sending key and the key or concurrency group that it calls."""
PERSISTENT = -2
"""A call with this number of retries, or a lower one, waits for a durable actor as long as that has
state. The distance below counts the retries after a listed exception. Checkpoints store both."""
_ENDLESS = 1 << 40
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


class ActorRoute:
    """The location and state of one actor, and this process's pending calls to it."""

    __slots__ = (
        "__weakref__",
        "actor",
        "batch_size",
        "batch_size_min",
        "cause",
        "class_name",
        "data_only",
        "durable",
        "end_reason",
        "excused_below",
        "has_order",
        "highest_overtaking",
        "identity",
        "incarnation",
        "is_journaled",
        "is_served",
        "is_shard",
        "is_stored",
        "keepalive",
        "key_calls",
        "last_dead_incarnation",
        "max_pending_calls",
        "name",
        "outgoing",
        "owner",
        "pending",
        "pending_bytes",
        "process",
        "reconnected",
        "resent",
        "state",
        "successor",
        "transferred",
        "wait_queues",
        "was_alive",
        "watch_calls",
        "watched",
    )

    def __init__(self, actor: ActorId, max_pending_calls: int) -> None:
        self.actor = actor
        self.durable: DurableSpec | None = None
        self.identity: bytes = actor
        """The actor's id, or DurableSpec.identity."""
        self.keepalive: object = None
        """A reference to a durable actor whose handles have only earlier ids."""
        self.name: ActorName | None = None
        """The name under which a handle was created or looked up."""
        self.is_served = False
        """Calls follow the name after a death: the actor is served, or is of an earlier run."""
        self.is_shard = False
        """Set before a call to a shard of KeyedActors that names no key."""
        self.is_stored = False
        """A stored value has a handle of this named actor, which may since have been revived."""
        self.successor: ActorRoute | None = None
        """The unbound route that takes a dead route's calls, or the route that takes those."""
        self.reconnected: tuple[object, ActorRoute] | None = None
        """A later session of this process, and its unbound route for this name."""
        self.class_name = ""
        """Set by its handles, for the state API."""
        self.owner = ""
        """The driver or the actor with which the actor ends, in hex, once this process knows."""
        self.excused_below = 0
        """The calls below this number were made before the program itself killed the actor, so
        their failure is no unhandled error."""
        self.state = PENDING
        self.process: ProcessId | None = None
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
        self.was_alive = False
        """The node has reported another state than DEAD."""
        self.resent = False
        """Calls of a dead incarnation wait to be resent. A late reply may still complete them."""

    def flags(self) -> tuple[Any, ...]:
        """Return the properties of the actor that another process needs for a route of its own."""
        flags = self.data_only, self.is_journaled, self.has_order
        if self.is_served and self.name is not None:
            return (*flags, None, self.name)
        if self.name is not None and self.durable is None:
            return (*flags, None, None, self.name)
        return flags if self.durable is None else (*flags, self.durable)

    def destination(self) -> "ActorRoute":
        """Return the route for a new call, which must not overtake the calls that wait here."""
        successor = self.successor
        if successor is None or self.wait_queues:
            return self
        if successor.state == DEAD:
            self.successor = None  # The name must be looked up again.
            return self
        if successor.state == UNBOUND and successor.durable is None and not successor.pending:
            successor.cause = self.cause  # Handles of several dead actors may share it.
        return successor.destination()

    @property
    def is_gone(self) -> bool:
        """Whether the actor is dead, and no holder of its name is expected to take its calls."""
        by_name = self.successor if self.is_stored else None
        return self.state == DEAD and (by_name is None or by_name.end_reason is not None)

    @property
    def work_count(self) -> int:
        return len(self.pending) - len(self.watch_calls)

    def _count_ahead(self, method: MethodField, number: int) -> int:
        """Note a new call, and count the earlier ones that share its max_pending_calls."""
        key, pending = key_of(method), self.pending.keys()
        if key is None:
            return -1 if self.key_calls else self.work_count  # A shard itself has no limit.
        if name_of(method) in (KILL_KEY, DELETE_KEY):
            return -1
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
