"""What a process knows of one actor, and of each call to it that has no outcome yet."""

from collections import deque
from collections.abc import Sequence
from typing import Any

from zray.errors import PendingCallsLimitError
from zray.protocol.ids import ActorId, ProcessId, is_guest
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX

CALLS_TOGETHER, CALLS_TOGETHER_FAR = 64, 256
"""In a stream of calls, one message for so many. To another node each wakes six threads."""
_TOGETHER_MAX, _TOGETHER_SHARE = 512, 4
"""The same where four times as many have no outcome: the actor is not idle for want of these."""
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
        keep: object,
        retries_left: int,
    ) -> None:
        self.number = number
        self.method = method
        self.returns = returns
        self.arguments = arguments
        self.keep = keep
        self.retries_left = retries_left
        self.arrived = 0
        """Of several returns, those that are here: they come in order."""
        self.is_late = False
        """Later calls of other lines left before it."""


class ActorRoute:
    """What this process knows of one actor, and its calls under way."""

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
        """Of its handles here, for people who ask what waits."""
        self.state = PENDING
        self.process: ProcessId | None = None
        self.incarnation = -1
        self.over = -1
        """Its last life that has certainly ended. News of that one may come later still."""
        self.cause = b""
        self.pending_calls_max = pending_calls_max
        self.data_only = False
        """It takes calls whose arguments are data (zray/client/data_calls.py)."""
        self.is_journaled = False
        """It knows calls that come again (actors/replay/dedup_table.py)."""
        self.has_order = True
        """Its calls run in the order sent, at least within a group: it is neither async nor
        threaded."""
        self.pending: dict[int, ActorCall] = {}
        self.pending_bytes = 0
        """Of their arguments."""
        self.outgoing: list[Sequence[Any]] = []
        self.unready: dict[str | int, deque[ActorCall]] = {}
        """Lines of calls, each behind one that waits for its arguments."""
        self.overtaker = 0
        """The highest call that has left while lower ones waited."""
        self.together = self.together_min = CALLS_TOGETHER
        """So many leave at once, although more may follow."""
        self.transferred: list[bytes] = []
        """The large arguments of the last call that had some, and left alone."""
        self.watched = False
        self.resent = False
        """Calls of a dead incarnation wait to be sent again: a late reply may still end them."""

    def check_room(self) -> None:
        """Raise PendingCallsLimitError where one more call would be too much."""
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
                f" {ACTOR_BACKLOG_BYTES_MAX} are the most: get() some results first, or put()"
                " what several calls take and pass the ref",
                limit=count,
            )

    def streams_on(self) -> None:
        """As many calls as go together are about to leave: of a long stream more do next time."""
        if self.process is None or is_guest(self.process):
            return  # A program that serves objects reads a message whole, in a turn of its loop.
        share = len(self.pending) // _TOGETHER_SHARE
        self.together = max(self.together_min, min(share, _TOGETHER_MAX))
