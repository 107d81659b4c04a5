"""A caller's record of one actor and of its pending calls."""

from collections import deque
from collections.abc import Sequence
from typing import Any

from zray.errors import PendingCallsLimitError
from zray.protocol.ids import ActorId, ProcessId, is_guest
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX

CALLS_TOGETHER, CALLS_TOGETHER_FAR = 64, 256
"""The batch size in a stream of calls. A message to another node wakes six threads."""
_TOGETHER_MAX, _TOGETHER_SHARE = 512, 4
"""A batch may grow to a quarter of the pending calls, because the actor has enough work."""
PENDING, ALIVE, RESTARTING, DEAD = "PENDING", "ALIVE", "RESTARTING", "DEAD"


class ActorCall:
    """One call that has no outcome yet."""

    __slots__ = (
        *("arguments", "arrived", "is_late", "keep", "method", "number", "retries_left", "returns"),
    )

    def __init__(
        self,
        number: int,
        method: str | bytes,
        returns: int,
        arguments: bytes | None,
        keepalive: object,
        retries_left: int,
    ) -> None:
        self.number = number
        self.method = method
        self.returns = returns
        self.arguments = arguments
        self.keep = keepalive
        self.retries_left = retries_left
        self.arrived = 0
        """The number of return values that have arrived. They arrive in order."""
        self.is_late = False
        """Later calls of other wait queues were sent before this one."""


class ActorRoute:
    """The location and state of one actor, and this process's pending calls to it."""

    __slots__ = (
        "actor",
        "cause",
        "class_name",
        "data_only",
        "has_order",
        "incarnation",
        "is_journaled",
        "outgoing",
        "over",
        "overtaker",
        "pending",
        "pending_bytes",
        "pending_calls_max",
        "process",
        "resent",
        "state",
        "together",
        "together_min",
        "transferred",
        "unready",
        "watched",
    )

    def __init__(self, actor: ActorId, pending_calls_max: int) -> None:
        self.actor = actor
        self.class_name = ""
        """Set by its handles, for the state API."""
        self.state = PENDING
        self.process: ProcessId | None = None
        self.incarnation = -1
        self.over = -1
        """The last incarnation known to be dead. An ACTOR_STATE about it may still arrive."""
        self.cause = b""
        self.pending_calls_max = pending_calls_max
        self.data_only = False
        """The actor accepts only plain data as arguments, not pickles."""
        self.is_journaled = False
        """The actor deduplicates repeated calls (actors/replay/dedup_table.py)."""
        self.has_order = True
        """Calls run in order within each group, because the actor is neither async nor threaded."""
        self.pending: dict[int, ActorCall] = {}
        self.pending_bytes = 0
        """The total size of the pending calls' arguments."""
        self.outgoing: list[Sequence[Any]] = []
        self.unready: dict[str | int, deque[ActorCall]] = {}
        """The wait queues, each headed by a call with unresolved arguments."""
        self.overtaker = 0
        """The highest call number that was sent while lower ones were waiting."""
        self.together = self.together_min = CALLS_TOGETHER
        """The number of outgoing calls that triggers a flush."""
        self.transferred: list[bytes] = []
        """The large arguments of the last call that had any and was sent alone."""
        self.watched = False
        self.resent = False
        """Calls of a dead incarnation wait to be resent. A late reply may still complete them."""

    def check_room(self) -> None:
        """Raise PendingCallsLimitError if another call would exceed a limit."""
        count, limit = len(self.pending), self.pending_calls_max
        if 0 <= limit <= count:
            raise PendingCallsLimitError(
                f"{count} calls wait for this actor and max_pending_calls is"
                f" {limit}: get() some results first, or raise the limit",
                limit=limit,
            )
        if self.pending_bytes > ACTOR_BACKLOG_BYTES_MAX:
            raise PendingCallsLimitError(
                f"{self.pending_bytes} bytes of arguments wait for this actor and"
                f" the limit is {ACTOR_BACKLOG_BYTES_MAX}: get() some results first, or put()"
                " a shared argument and pass the ref",
                limit=count,
            )

    def streams_on(self) -> None:
        """Grow the batch size with the number of pending calls. Called when a batch is full."""
        if self.process is None or is_guest(self.process):
            return  # An embedding program handles a whole message in one loop iteration.
        share = len(self.pending) // _TOGETHER_SHARE
        self.together = max(self.together_min, min(share, _TOGETHER_MAX))
