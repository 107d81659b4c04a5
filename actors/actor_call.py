"""An actor call in the process that runs it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from zray.protocol.rows import MethodCall

if TYPE_CHECKING:
    from zray.client.task_context import Execution

_actor_of = attrgetter("actor")


class ActorCall:
    """A received actor call."""

    __slots__ = (
        *("actor", "arguments", "client", "incarnation", "method", "number", "oldest", "returns"),
        *("deadline", "execution", "is_answered", "is_cancelled", "members", "retries", "since"),
    )
    actor: bytes
    number: int
    method: str | bytes
    returns: int
    arguments: bytes

    def __init__(
        self, client: bytes, row: MethodCall, incarnation: int, since: float | None = None
    ) -> None:
        self.client = client
        self.since = since
        """The time.monotonic() at which its message arrived, if known."""
        self.incarnation = incarnation
        """The incarnation that the caller addressed, which may not have started here yet."""
        self.oldest = row.oldest
        """For a call that later ones have overtaken: the lowest number that may still arrive."""
        self.deadline: Sequence[Any] | None = row.deadline
        """A Deadline (zray/protocol/deadlines.py)."""
        self.members: list[ActorCall] | None = None
        """The calls of a batch (methods/batches.py)."""
        self.is_cancelled = False
        self.is_answered = False
        """Whether the caller has got the error of a cancellation ahead of the call's turn."""
        self.execution: Execution | None = None
        """Set when the method starts."""
        self.retries = 0
        """The number of retries for retry_exceptions so far."""
        self.actor, self.number, self.method = row.actor, row.number, row.method
        self.returns, self.arguments = row.returns, row.arguments


Delivery = list[ActorCall]
"""One or more consecutive calls from one caller to one incarnation."""


def deliveries_of(
    client: bytes, rows: Sequence[MethodCall], incarnation: int, now: float
) -> list[Delivery]:
    """Return the calls of a message, grouped by actor."""
    if len(rows) == 1:
        return [[ActorCall(client, rows[0], incarnation, now)]]
    calls = [ActorCall(client, row, incarnation, now) for row in rows]
    return [[*delivery] for _actor, delivery in groupby(calls, _actor_of)]
